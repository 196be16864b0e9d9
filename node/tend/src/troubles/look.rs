//! Gathers what nodes observe, and judges it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::ids::NodeId;
use fabric::model::{Ailing, MachineRecord, Name, RaftRole, Role};
use raft_store::command::TroubleKey;
use raft_store::state::State;
use raft_store::voters;
use smartnode_api::backend::{Liveness, Rights};
use smartnode_api::types::Troubles;
use smartnode_machines::hosting::Hosting;
use smartnode_machines::observed::{Observations, observe};
use smartnode_machines::volumes::wanting;
use smartnode_member::cluster::Cluster;
use smartnode_member::liveness::liveness;

use super::machines::is_wanted;
use super::own::TOLD_AT;
use super::{NodeSeen, Observed, Quorum, Trouble, Unwell, unwell};

/// Most machines whose status is asked for at once.
const ASKED_MAX: usize = 1_024;
/// Most problems in one answer.
const SHOWN_MAX: usize = 100;
/// A node counts as cut off after so long without a leader.
const CUT_OFF: Duration = Duration::from_secs(15);

/// The problems at one moment.
#[derive(Debug, Clone, Default)]
pub struct Look {
    /// All problems that were found.
    pub unwell: Unwell,
    /// Nodes that are alive and did not answer in time.
    pub silent: Vec<Name>,
}

/// The state of a node by membership and gossip, without asking it.
fn node_seen(cluster: &Cluster, hosting: &Hosting, node: NodeId) -> NodeSeen {
    let (mut liveness, since_ms) = liveness(cluster, node);
    if liveness == Liveness::Unknown && !cluster.has_settled() {
        // This daemon has just started, and has not met every node.
        liveness = Liveness::Suspect;
    }
    let said = cluster.gossiped().get(&node).cloned();
    let ailing = match node == cluster.me {
        true => hosting.ailing.borrow().clone(),
        false => cluster.gossip.supplements().ailing(node).cloned().unwrap_or_default(),
    };
    NodeSeen { liveness, since_ms, said, ailing }
}

/// Whether a machine's node has to be asked for its status.
fn is_asked_about(record: &MachineRecord, nodes: &BTreeMap<NodeId, NodeSeen>, feature_level: u32) -> bool {
    let Some(seen) = record.placement.and_then(|placement| nodes.get(&placement.node)) else { return false };
    let Ailing { machines, more_machines, .. } = &seen.ailing;
    // Below this feature level nodes report only how many machines have failed.
    let fails = feature_level < TOLD_AT && seen.said.as_ref().is_some_and(|said| said.machines[3] > 0);
    let is_there = matches!(seen.liveness, Liveness::Alive | Liveness::Suspect);
    is_there && (machines.contains(&record.id) || *more_machines > 0 || fails)
}

fn quorum(cluster: &Cluster, nodes: &BTreeMap<NodeId, NodeSeen>) -> Option<Quorum> {
    if cluster.role == Role::Worker {
        return None;
    }
    let status = cluster.ledger.status();
    let able = cluster.ledger.read(|state| state.nodes.values().filter(|node| node.role == Role::Voter).count());
    let is_alive = |node: &&NodeId| {
        nodes.get(node).is_some_and(|seen| matches!(seen.liveness, Liveness::Alive | Liveness::Suspect))
    };
    let unheard = cluster.ledger.staleness().unwrap_or_else(|| cluster.started.elapsed());
    Some(Quorum {
        tolerance: status.tolerance,
        words: status.tolerance_words,
        wanted: voters::target(able + status.witnesses.len(), &voters::Config::default()),
        alive: status.voters.iter().chain(&status.witnesses).filter(is_alive).count(),
        cut_off_ms: (unheard > CUT_OFF && status.part != RaftRole::Leader).then_some(unheard.as_millis() as u64),
    })
}

/// Finds all problems. Only nodes that report problems by gossip are asked for details, under a deadline.
pub async fn look(cluster: &Cluster, hosting: &Hosting) -> Look {
    let ids: Vec<NodeId> = cluster.ledger.read(|state| state.nodes.keys().copied().collect());
    let nodes: BTreeMap<NodeId, NodeSeen> =
        ids.into_iter().map(|node| (node, node_seen(cluster, hosting, node))).collect();
    let asked: Vec<MachineRecord> = cluster.ledger.read(|state| {
        let level = state.settings.feature_level;
        let suspects =
            state.machines.values().filter(|record| is_wanted(record) && is_asked_about(record, &nodes, level));
        suspects.take(ASKED_MAX).cloned().collect()
    });
    let ails = |(node, seen): (&NodeId, &NodeSeen)| (!seen.ailing.volumes.is_empty()).then_some(*node);
    let homes: BTreeSet<NodeId> = nodes.iter().filter_map(ails).collect();
    let (Observations { statuses, unreachable }, volumes) =
        tokio::join!(observe(cluster, hosting, &asked), wanting::at(cluster, hosting, homes));
    let quorum = quorum(cluster, &nodes);
    let observed = Observed { nodes, machines: statuses, volumes, quorum };
    let now_ms = cluster.ledger.now_ms();
    let unwell = cluster.ledger.read(|state| {
        let mut found = unwell(state, &observed, now_ms);
        found.troubles.iter_mut().for_each(|trouble| date(state, trouble));
        found
    });
    Look { unwell, silent: unreachable }
}

/// Takes from the ledger since when a problem lasts, if nothing else says so.
fn date(state: &State, trouble: &mut Trouble) {
    if trouble.since_ms.is_none() && !state.troubles.is_empty() {
        let key: TroubleKey = trouble.key();
        trouble.since_ms = state.troubles.get(&key).map(|record| record.since_ms);
    }
}

/// The problems that a caller with these rights may see.
pub fn shown(cluster: &Cluster, Look { mut unwell, silent }: Look, rights: &Rights) -> Troubles {
    if let Rights::Tenant(root) = rights {
        cluster.ledger.read(|state| {
            let is_within = |tenant: &Name| state.is_within(tenant, root);
            unwell.troubles.retain(|trouble| trouble.tenant.as_ref().is_some_and(is_within));
            unwell.machines.retain(|tenant, _| is_within(tenant));
        });
    }
    let count = unwell.troubles.len() as u32;
    unwell.troubles.truncate(SHOWN_MAX);
    let some = unwell.troubles.into_iter().map(Trouble::shown).collect();
    Troubles { machines: unwell.machines.values().sum(), some, count, unreachable: silent }
}

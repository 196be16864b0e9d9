//! The migration mode: waits until the cluster's feature level has reached the floor.

use std::time::Duration;

use fabric::Refusal;
use fabric::model::Role;
use raft_store::command::Command;
use raft_store::ledger::{Ledger, StartError as LedgerStartError};
use raft_store::limits::MIN_LEVEL;
use smartnode_cluster::{Cluster, Host, StartError};
use tokio::sync::watch;

use crate::decision::{Blocker, Decision, Facts, LiveNode, decide};
use crate::format::DataFormat;
use crate::presence::gossip_presence;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the node must wait for [`wait_for_floor`] before it starts its other components.
pub fn needs_migration_mode(ledger: &Ledger, format: DataFormat) -> bool {
    match known_level(ledger) {
        // A new node has no level yet. An old one may have no readable view, or no entry that is known to be committed.
        0 => format == DataFormat::UNNUMBERED,
        level => level < MIN_LEVEL,
    }
}

fn known_level(ledger: &Ledger) -> u32 {
    let level = ledger.read(|state| state.settings.feature_level);
    // A former Raft member still has its last replica, which is older than its view.
    if level < MIN_LEVEL { level.max(ledger.local_view().feature_level) } else { level }
}

/// Waits until the feature level has reached the floor, and publishes the reason for the wait in `waiting`. With
/// `is_forced`, this node raises the level to the floor itself, despite a hold or Raft members that are down.
///
/// # Errors
/// A node that is too old is running, this node was removed, or its ledger has halted.
pub async fn wait_for_floor(
    cluster: &Cluster,
    host: &dyn Host,
    is_forced: bool,
    waiting: &watch::Sender<Option<Refusal>>,
) -> Result<(), StartError> {
    let level = known_level(cluster.ledger());
    tracing::info!(level, required = MIN_LEVEL, "starting in migration mode");
    waiting.send_replace(Some(Blocker::NoQuorum.refusal()));
    tokio::select! {
        biased;
        never = gossip_presence(cluster, host) => match never {},
        reason = cluster.ledger().wait_halted() => Err(LedgerStartError::Halted(reason).into()),
        () = cluster.transport().wait_removed() => Err(StartError::Removed),
        outcome = run_decisions(cluster, is_forced, waiting) => outcome,
    }
}

async fn run_decisions(
    cluster: &Cluster,
    is_forced: bool,
    waiting: &watch::Sender<Option<Refusal>>,
) -> Result<(), StartError> {
    let mut reported = None;
    loop {
        match decide(gather_facts(cluster, is_forced).await) {
            Decision::Finish => {
                let level = known_level(cluster.ledger());
                tracing::info!(level, "left migration mode");
                return Ok(());
            }
            Decision::Exit { node, version } => return Err(StartError::OldNode { node, version }),
            Decision::Force => match cluster.submit(Command::SetFeatureLevel { level: MIN_LEVEL }).await {
                Ok(_) => tracing::warn!(level = MIN_LEVEL, "raised the feature level by force"),
                Err(error) => tracing::warn!(%error, "failed to raise the feature level"),
            },
            Decision::Wait(blocker) if reported.as_ref() == Some(&blocker) => {}
            Decision::Wait(blocker) => {
                let refusal = blocker.refusal();
                tracing::warn!(hint = refusal.hint.as_deref(), "{}", refusal.message);
                waiting.send_replace(Some(refusal));
                reported = Some(blocker);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn gather_facts(cluster: &Cluster, is_forced: bool) -> Facts {
    let ledger = cluster.ledger();
    let has_quorum = ledger.linearizable().await.is_ok();
    let gossiped = cluster.gossip_states();
    let mut active = cluster.membership().active();
    active.remove(&cluster.me());
    let live_nodes = active.keys().map(|node| LiveNode {
        name: cluster.node_name(*node),
        version: gossiped.get(node).map(|state| state.version.clone()),
    });
    let status = ledger.status();
    let members = [status.voters, status.witnesses, status.standbys].concat();
    let absent = members.into_iter().filter(|node| *node != cluster.me() && !active.contains_key(node));
    Facts {
        level: known_level(ledger),
        has_quorum,
        is_held: ledger.read(|state| state.is_level_held()),
        live_nodes: live_nodes.collect(),
        absent_members: absent.map(|node| cluster.node_name(node)).collect(),
        may_force: is_forced && cluster.role() == Role::Voter && cluster.has_settled(),
    }
}

//! Recovers from the permanent loss of a quorum, and restores a ledger from a backup.
//!
//! Both start a new cluster epoch with a single voter and a snapshot of all known state. The snapshot's term and index
//! are higher than any in the old epoch, so Raft does the rest: other survivors receive the snapshot like any lagging
//! follower, and a node from the old epoch gets no votes (`types::has_log_of_epoch`). The lost nodes are removed in the
//! same step, so their certificates are revoked before any other write.
//!
//! The snapshot is installed through Raft's normal path, with a placeholder node as the sending leader. The daemon and
//! the ledger's readers keep running. A crash leaves either the old ledger or the new one (`store::log`).
//!
//! Recovery uses the most advanced surviving log. As in a Raft election, that log has every committed entry that any
//! survivor has. Entries not known to be committed are kept too, since they may have been acknowledged. Entries that
//! only the lost nodes had are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use fabric::model::{NodeRecord, Role, Tombstone};
use fabric::{CaKey, CallError, Code, NodeId, Peer, Refusal, RpcKind, Seams, records, wire};
use futures_util::future::{BoxFuture, join_all};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use rkyv::{Archive, Deserialize, Serialize};

use super::{Inner, Ledger, LedgerError, StartError};
use crate::codec::{LogIdV1, VoteV1};
use crate::command::{Actor, Command, Envelope};
use crate::snapshot::CaKeys;
use crate::state::{EntryContext, State};
use crate::store::{HaltKind, HaltReason, Store, encode_state};
use crate::tuning::PARTITIONED_AFTER;
use crate::types::{
    LogId, Member, Membership, Snapshot, SnapshotMeta, StoredMembership, TC, Vote, epoch_of, log_id, next_epoch_start,
    term_of,
};

/// Queries a replica's log position before the ledger is rebuilt.
pub(crate) const LOG_POSITION: RpcKind = 330;
/// A node that does not respond within this time counts as dead.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for this node to elect itself after a rebuild.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogPositionRequestV1 {
    /// Claims the exclusive right to rebuild the ledger. A later request without this flag releases the claim.
    claims_rebuild: bool,
}

/// The response to [`LOG_POSITION`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogPositionV1 {
    /// Epoch of the node's state.
    epoch: u64,
    /// The last entry in the node's log.
    last: Option<LogIdV1>,
    /// Whether the node leads with a quorum, or is in contact with a leader.
    has_leader: bool,
}

records!(LogPositionRequestV1 = (400, 1), LogPositionV1 = (401, 1));

impl LogPositionV1 {
    /// The (term, index) of the last entry. Of two replicas, the one with the greater value has all of the other's
    /// committed entries.
    fn last_entry(&self) -> Option<(u64, u64)> {
        self.last.map(|last| (last.term, last.index))
    }
}

/// Summary of a planned or completed quorum recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The current cluster epoch in a dry run; the new epoch after a rebuild.
    pub epoch: u64,
    /// Index of this node's last entry from the old epoch.
    pub last_index: u64,
    /// Number of entries at the end of the log that are not known to be committed. Recovery keeps them.
    pub uncommitted: u64,
    /// Time of the last entry that was applied here, Unix milliseconds.
    pub last_applied_ms: u64,
    /// Time since the last leader contact; `None` if there has been none since startup.
    pub leaderless_for: Option<Duration>,
    /// Other nodes with a replica. They join the rebuilt ledger automatically.
    pub survivors: Vec<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ProbeResult {
    Position(LogPositionV1),
    /// The node is alive but rejected the request.
    Refused(String),
    NoResponse,
}

/// The status of all replicas, used to decide whether this node may rebuild the ledger.
#[derive(Debug, Clone)]
struct ReplicaSurvey {
    me: NodeId,
    own_position: LogPositionV1,
    /// The voter sets: two during joint consensus, otherwise one. A quorum needs a majority of each.
    voter_sets: Vec<BTreeSet<NodeId>>,
    /// Voters and standbys.
    members: BTreeSet<NodeId>,
    /// Nodes that the operator has declared permanently lost.
    dead: BTreeSet<NodeId>,
    /// Results for all nodes that may have a replica, including those declared dead.
    probes: BTreeMap<NodeId, ProbeResult>,
    names: BTreeMap<NodeId, String>,
}

impl ReplicaSurvey {
    fn name(&self, node: &NodeId) -> String {
        self.names.get(node).cloned().unwrap_or_else(|| node.short())
    }

    fn join_names<'a>(&self, nodes: impl Iterator<Item = &'a NodeId>) -> String {
        nodes.map(|node| self.name(node)).collect::<Vec<_>>().join(", ")
    }

    /// Positions of all replicas, including that of this node.
    fn positions(&self) -> impl Iterator<Item = (&NodeId, &LogPositionV1)> {
        let others = self.probes.iter().filter_map(|(node, probe)| match probe {
            ProbeResult::Position(position) => Some((node, position)),
            ProbeResult::Refused(_) | ProbeResult::NoResponse => None,
        });
        others.chain([(&self.me, &self.own_position)])
    }

    /// Checks that the quorum is lost and that all other nodes have responded.
    fn check_quorum_lost(&self) -> Result<(), Refusal> {
        let refuse = |message: String| Err(Refusal::new(Code::QuorumNotLost, message));
        if self.dead.contains(&self.me) {
            return refuse(format!("cannot declare {} dead: it is the node serving this request", self.name(&self.me)));
        }
        let responded = |node: &&NodeId| self.probes.get(*node).is_some_and(|probe| *probe != ProbeResult::NoResponse);
        if let Some(node) = self.dead.iter().find(responded) {
            return refuse(format!("cannot declare {} dead: it is still responding", self.name(node)));
        }
        if let Some((node, _)) = self.positions().find(|(_, position)| position.has_leader) {
            return refuse(format!("the cluster still has a quorum: {} is in contact with a leader", self.name(node)));
        }
        // Non-voters must respond too. This replica may be stale, and they may since have become a majority of the
        // voters.
        let unreachable =
            self.join_names(self.probes.keys().filter(|node| !self.dead.contains(*node) && !responded(node)));
        if !unreachable.is_empty() {
            return Err(Refusal::new(
                Code::QuorumNotLost,
                format!("unreachable nodes may have a newer ledger replica: {unreachable}"),
            )
            .hint("start those nodes, or list them in --dead if they are permanently lost"));
        }
        let lost = |set: &BTreeSet<NodeId>| set.difference(&self.dead).count() * 2 <= set.len();
        if self.voter_sets.iter().any(lost) {
            return Ok(());
        }
        let voters: BTreeSet<NodeId> = self.voter_sets.iter().flatten().copied().collect();
        let left = self.join_names(voters.difference(&self.dead));
        refuse(format!("quorum is not lost: the remaining voters ({left}) can elect a leader"))
    }

    /// Checks that no surviving replica is ahead of this node's.
    fn check_most_advanced(&self) -> Result<(), Refusal> {
        if self.own_position.epoch == 0 {
            return Err(no_replica_error());
        }
        let mut refusals = self.probes.iter().filter_map(|(node, probe)| match probe {
            ProbeResult::Refused(why) => Some((node, why)),
            ProbeResult::Position(_) | ProbeResult::NoResponse => None,
        });
        if let Some((node, why)) = refusals.next() {
            let message = format!("failed to check how up to date the ledger is on {}: {why}", self.name(node));
            return Err(Refusal::new(Code::RecoverElsewhere, message).hint(
                "try again in a moment; upgrade that node if it runs an older version; if its ledger has failed \
                 permanently, stop the node and list it in --dead",
            ));
        }
        if let Some((node, position)) = self.positions().find(|(_, position)| position.epoch > self.own_position.epoch)
        {
            let message = format!("{} already has a recovered ledger (epoch {})", self.name(node), position.epoch);
            return Err(Refusal::new(Code::RecoverElsewhere, message)
                .hint("this node will fetch it automatically; check progress: smartnode status"));
        }
        let furthest = self.positions().max_by_key(|(_, position)| position.last_entry());
        match furthest.filter(|(_, position)| position.last_entry() > self.own_position.last_entry()) {
            None => Ok(()),
            Some((node, _)) => {
                let (name, dead) =
                    (self.name(node), self.dead.iter().map(|node| format!(" --dead {}", self.name(node))));
                Err(Refusal::new(Code::RecoverElsewhere, format!("{name} has a newer ledger replica than this node"))
                    .hint(format!("on {name}: smartnode recover --quorum-lost{}", dead.collect::<String>())))
            }
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        self.check_quorum_lost()?;
        self.check_most_advanced()
    }
}

impl Ledger {
    /// A dry run of [`Ledger::recover`], with the same errors.
    pub fn plan_recovery(&self, dead: BTreeSet<NodeId>) -> BoxFuture<'_, Result<Recovery, LedgerError>> {
        Box::pin(async move {
            let survey = self.inner.survey_replicas(dead, false).await;
            survey.check()?;
            Ok(self.inner.summarize(&survey))
        })
    }

    /// Recovers from permanent quorum loss, with this node's replica and this node as the only voter. The `dead` nodes
    /// are removed, and entries that only they had are lost.
    ///
    /// # Errors
    /// Fails without changes if a dead node responds, a quorum exists, or another replica is unreachable or more
    /// advanced.
    pub fn recover(&self, actor: Actor, dead: BTreeSet<NodeId>) -> BoxFuture<'_, Result<Recovery, LedgerError>> {
        Box::pin(async move {
            let ledger = &self.inner;
            if !ledger.shared.try_claim_rebuild(ledger.me) {
                return Err(
                    Refusal::new(Code::RecoverElsewhere, "another node is already recovering the ledger").into()
                );
            }
            let rebuilt = ledger.rebuild(&actor, dead).await;
            ledger.shared.release_rebuild(ledger.me);
            rebuilt
        })
    }
}

impl Inner {
    fn log_position(&self) -> LogPositionV1 {
        let last = self.raft.data_metrics().borrow_watched().last_log;
        LogPositionV1 {
            epoch: self.shared.read().state.settings.epoch,
            last: last.map(LogIdV1::from),
            has_leader: self.staleness().is_some_and(|age| age < PARTITIONED_AFTER),
        }
    }

    /// Serves [`LOG_POSITION`].
    pub(super) fn serve_log_position(&self, peer: Peer, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let request: LogPositionRequestV1 =
            wire::decode(body).map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?;
        if peer.role != Role::Voter {
            return Err(Refusal::new(
                Code::Denied,
                "only voters can request a node's ledger position; a worker is not a Raft member",
            ));
        }
        if !request.claims_rebuild {
            self.shared.release_rebuild(peer.id);
        } else if !self.shared.try_claim_rebuild(peer.id) {
            return Err(Refusal::new(Code::RecoverElsewhere, "another node is already recovering the ledger"));
        }
        Ok(wire::encode(&self.log_position()))
    }

    async fn probe(&self, node: NodeId, claims_rebuild: bool) -> (NodeId, ProbeResult) {
        let result = match self
            .rpc
            .call(node, LOG_POSITION, wire::encode(&LogPositionRequestV1 { claims_rebuild }), PROBE_TIMEOUT)
            .await
        {
            Ok(response) => wire::decode(&response)
                .map_or_else(|error| ProbeResult::Refused(error.to_string()), ProbeResult::Position),
            Err(CallError::Refused(refusal)) => ProbeResult::Refused(refusal.message),
            Err(CallError::Malformed { cause, .. }) => ProbeResult::Refused(cause),
            Err(CallError::Unreachable { .. } | CallError::Timeout { .. } | CallError::ConnectionLost { .. }) => {
                ProbeResult::NoResponse
            }
        };
        (node, result)
    }

    /// Probes all nodes that may have a replica, including those known only from gossip.
    async fn survey_replicas(&self, dead: BTreeSet<NodeId>, claims_rebuild: bool) -> ReplicaSurvey {
        let metrics = self.server_metrics();
        let membership = metrics.membership_config.membership();
        let ids = |set: &BTreeSet<Member>| set.iter().map(|member| member.0).collect();
        let voters: Vec<BTreeSet<NodeId>> = membership.get_joint_config().iter().map(ids).collect();
        let members: BTreeSet<NodeId> = membership.nodes().map(|(member, _)| member.0).collect();
        let (names, eligible): (BTreeMap<NodeId, String>, BTreeSet<NodeId>) = {
            let machine = self.shared.read();
            let nodes = &machine.state.nodes;
            let eligible = nodes.values().filter(|node| node.role == Role::Voter).map(|node| node.id);
            (nodes.values().map(|node| (node.id, node.name.to_string())).collect(), eligible.collect())
        };
        let gossiped = self.gossip.possible_replicas().into_iter().filter(|node| !names.contains_key(node));
        let mut targets: BTreeSet<NodeId> = eligible.union(&members).chain(&dead).copied().chain(gossiped).collect();
        targets.remove(&self.me);
        let probes = join_all(targets.into_iter().map(|node| self.probe(node, claims_rebuild))).await;
        let probes = probes.into_iter().collect();
        ReplicaSurvey {
            me: self.me,
            own_position: self.log_position(),
            voter_sets: voters,
            members,
            dead,
            probes,
            names,
        }
    }

    fn summarize(&self, survey: &ReplicaSurvey) -> Recovery {
        let (applied, last_ms) = {
            let machine = self.shared.read();
            (machine.applied_index(), machine.state.now_ms())
        };
        let last = survey.own_position.last.map_or(0, |last| last.index);
        Recovery {
            epoch: survey.own_position.epoch,
            last_index: last,
            uncommitted: last.saturating_sub(applied),
            last_applied_ms: last_ms,
            leaderless_for: self.staleness(),
            survivors: survey.members.difference(&survey.dead).copied().filter(|node| *node != self.me).collect(),
        }
    }

    async fn rebuild(&self, actor: &Actor, dead: BTreeSet<NodeId>) -> Result<Recovery, LedgerError> {
        let halted = |error: Fatal<TC>| LedgerError::Halted { reason: error.to_string() };
        let survey = self.survey_replicas(dead, false).await;
        survey.check()?;
        // Probe again, this time claiming the rebuild, so that no other node can start one.
        let survey = self.survey_replicas(survey.dead, true).await;
        survey.check()?;
        let replayed = self.raft.with_state_machine(|machine| Box::pin(ready(machine.replay_whole_log()))).await;
        let (mut state, last) = replayed.map_err(halted)?.map_err(|error| Refusal::internal(error.to_string()))?;
        let last = last.map_or((0, 0), |id| (term_of(&id), id.index));
        let term = next_epoch_start(last.0.max(self.server_metrics().vote.leader_id.term));
        let now_ms = self.clock.wall().as_millis() as u64;
        let last = begin_epoch(&mut state, actor, &survey.dead, (term, next_epoch_start(last.1)), now_ms)?;
        let recovery = Recovery { epoch: state.settings.epoch, ..self.summarize(&survey) };
        let data = encode_state(&state, CaKeys::With).await;
        drop(state);
        let (vote, snapshot) =
            (leaderless_vote(term), Snapshot { meta: single_voter_meta(self.me, &self.address, last), snapshot: data });
        let response = self.raft.install_full_snapshot(vote, snapshot).await.map_err(halted)?;
        if response.vote != vote {
            return Err(Refusal::new(
                Code::QuorumNotLost,
                "recovery was aborted because the cluster elected a leader in the meantime",
            )
            .hint("smartnode status")
            .into());
        }
        tracing::warn!(epoch = recovery.epoch, "rebuilt the ledger after quorum loss");
        let is_leader = |now: &RaftMetrics<TC>| now.current_leader == Some(Member(self.me));
        match self.raft.wait(Some(ELECTION_TIMEOUT)).metrics(is_leader, "the only voter becomes leader").await {
            Ok(_) => Ok(recovery),
            Err(_) => Err(LedgerError::Timeout { after: ELECTION_TIMEOUT }),
        }
    }
}

/// Initializes the ledger in a new data directory from a backup taken in `term`. `first_node` becomes the only node and
/// voter. Returns all tombstones, old and new.
///
/// # Errors
/// The backup lacks the CA key, or the disk fails.
pub fn restore<'a>(
    seams: &'a Seams,
    backup: State,
    term: u64,
    first_node: &'a NodeRecord,
) -> BoxFuture<'a, Result<Vec<Tombstone>, StartError>> {
    Box::pin(async move {
        let mut state = backup;
        let now_ms = seams.clock.wall().as_millis() as u64;
        let backup_ms = state.now_ms();
        crate::state::usage_gaps::record_gap(&mut state.settings.extension.usage_gaps, backup_ms, now_ms);
        let lost_nodes: BTreeSet<NodeId> = state.nodes.keys().copied().filter(|node| *node != first_node.id).collect();
        let (term, index) = (next_epoch_start(term), next_epoch_start(state.settings.index));
        state.nodes.insert(first_node.id, NodeRecord { admitted_ms: now_ms, revision: index, ..first_node.clone() });
        state.mark_pending_ca(first_node.id);
        state.await_architecture(first_node.id);
        state.start_backup_lineage(first_node.id.short());
        state.pause_site_links();
        state.stop_followers();
        state.remove_level_hold();
        let last = begin_epoch(&mut state, &Actor::system(first_node.id), &lost_nodes, (term, index), now_ms)
            .map_err(|refusal| StartError::Halted(HaltReason { kind: HaltKind::Other, message: refusal.message }))?;
        let data = encode_state(&state, CaKeys::With).await;
        let meta = single_voter_meta(first_node.id, &first_node.address, last);
        Store::create_from_snapshot(&*seams.disk, &*seams.entropy, &leaderless_vote(term), (&meta, data)).await?;
        Ok(state.tombstones.values().cloned().collect())
    })
}

/// Advances the state to the epoch that contains `term`, and removes the lost nodes. Those nodes keep their machines
/// until a takeover, because their leases may still be valid. Returns the last log id of the new state.
fn begin_epoch(
    state: &mut State,
    actor: &Actor,
    lost_nodes: &BTreeSet<NodeId>,
    (term, index): (u64, u64),
    now_ms: u64,
) -> Result<LogId, Refusal> {
    let ca = newest_ca(state)?;
    state.settings.epoch = epoch_of(term).max(state.settings.epoch + 1);
    state.suspend_site_groups();
    let at_ms = now_ms.saturating_add(state.stamp_offset_ms());
    let mut last = log_id(term, index);
    for node in lost_nodes {
        let tombstone = ca.sign_tombstone(*node, now_ms);
        if !state.nodes.contains_key(node) {
            // This replica never saw the node join, so there is no record to remove.
            state.tombstones.insert(*node, tombstone);
            continue;
        }
        last = log_id(term, last.index + 1);
        let command = Command::RemoveNode { node: *node, tombstone, force: true, expected_revision: None };
        let envelope = Envelope { actor: actor.clone(), idempotency: None, at_ms, command };
        state.apply(EntryContext::of(last.index, term, &envelope), &envelope)?;
    }
    Ok(last)
}

/// The CA that currently issues certificates.
///
/// # Errors
/// The state is not a full replica and lacks the CA key.
pub fn newest_ca(state: &State) -> Result<CaKey, Refusal> {
    let with_key = state.cas.values().filter_map(|ca| Some((ca.revision, &ca.cert_der, ca.key_pkcs8.as_ref()?)));
    let Some((_, certificate, key)) = with_key.max_by_key(|(revision, ..)| *revision) else {
        return Err(no_replica_error());
    };
    CaKey::from_parts(certificate.clone(), key).map_err(|error| Refusal::internal(error.to_string()))
}

fn no_replica_error() -> Refusal {
    Refusal::new(Code::RecoverElsewhere, "this node has no full ledger replica")
        .hint("run the command on a voter or standby; to list them: smartnode status")
}

/// A committed vote for a placeholder leader, so that no real node leads in `term`.
fn leaderless_vote(term: u64) -> Vote {
    VoteV1 { term, node: NodeId::default(), committed: true }.into()
}

/// Metadata for a snapshot that ends at `last`, with `me` as the only Raft member.
fn single_voter_meta(me: NodeId, address: &str, last: LogId) -> SnapshotMeta {
    let addresses = BTreeMap::from([(Member(me), address.to_owned())]);
    let membership = Membership::new(vec![BTreeSet::from([Member(me)])], addresses).expect("the voter has an address");
    SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), membership) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::tests::framed;

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    fn position(epoch: u64, term: u64, index: u64) -> LogPositionV1 {
        LogPositionV1 { epoch, last: Some(LogIdV1 { term, index }), has_leader: false }
    }

    /// Nodes 1 to 3 are voters and node 4 is a standby. Nodes 2 and 3 are dead, and node 1 runs the recovery.
    fn survey() -> ReplicaSurvey {
        let probes =
            [(2, ProbeResult::NoResponse), (3, ProbeResult::NoResponse), (4, ProbeResult::Position(position(1, 5, 9)))];
        ReplicaSurvey {
            me: node(1),
            own_position: position(1, 5, 9),
            voter_sets: vec![(1..=3).map(node).collect()],
            members: (1..=4).map(node).collect(),
            dead: BTreeSet::from([node(2), node(3)]),
            probes: probes.map(|(number, probes)| (node(number), probes)).into(),
            names: (1..=4).map(|number| (node(number), format!("n{number}"))).collect(),
        }
    }

    fn check_error_after(change: impl FnOnce(&mut ReplicaSurvey)) -> String {
        let mut survey = survey();
        change(&mut survey);
        let refusal = survey.check().expect_err("it is refused");
        format!("{}; {}", refusal.message, refusal.hint.unwrap_or_default())
    }

    #[test]
    fn only_the_most_advanced_survivor_may_recover() {
        assert_eq!(survey().check(), Ok(()));
        // A higher term wins over a longer log.
        let message =
            check_error_after(|survey| drop(survey.probes.insert(node(4), ProbeResult::Position(position(1, 6, 7)))));
        assert!(message.ends_with("on n4: smartnode recover --quorum-lost --dead n2 --dead n3"), "{message}");
        let message =
            check_error_after(|survey| drop(survey.probes.insert(node(4), ProbeResult::Position(position(2, 5, 9)))));
        assert!(message.contains("n4 already has a recovered ledger (epoch 2)"), "{message}");
        let message =
            check_error_after(|survey| drop(survey.probes.insert(node(4), ProbeResult::Refused("it starts".into()))));
        assert!(message.contains("n4") && message.contains("it starts"), "{message}");
    }

    #[test]
    fn recovery_is_rejected_while_a_quorum_may_exist() {
        let message =
            check_error_after(|survey| drop(survey.probes.insert(node(3), ProbeResult::Refused("no".into()))));
        assert!(message.contains("n3 dead: it is still responding"), "{message}");
        let message = check_error_after(|survey| survey.own_position.has_leader = true);
        assert!(message.contains("in contact with a leader"), "{message}");
        let message = check_error_after(|survey| survey.dead = [node(3)].into());
        assert!(message.contains("newer ledger replica: n2") && message.contains("--dead"), "{message}");
        let message = check_error_after(|survey| {
            survey.dead = [node(3)].into();
            survey.probes.insert(node(2), ProbeResult::Position(position(1, 5, 9)));
        });
        assert!(message.contains("can elect a leader") && message.contains("n1, n2"), "{message}");
        let message = check_error_after(|survey| drop(survey.probes.insert(node(4), ProbeResult::NoResponse)));
        assert!(message.contains("newer ledger replica: n4"), "{message}");
        let message = check_error_after(|survey| drop(survey.probes.insert(node(5), ProbeResult::NoResponse)));
        assert!(
            message.contains(&format!("newer ledger replica: {}", node(5).short())),
            "it may vote since: {message}"
        );
        let message = check_error_after(|survey| survey.dead = [node(1)].into());
        assert!(message.contains("n1 dead: it is the node serving"), "{message}");
    }

    #[test]
    fn losing_either_joint_config_allows_recovery() {
        let mut survey = survey();
        survey.voter_sets = vec![BTreeSet::from([node(1)]), (1..=3).map(node).collect()];
        assert_eq!(survey.check(), Ok(()));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(body in proptest::collection::vec(any::<u8>(), 0..60)) {
            let _ = (wire::decode::<LogPositionRequestV1>(&framed::<LogPositionRequestV1>(&body)), wire::decode::<LogPositionV1>(&framed::<LogPositionV1>(&body)));
        }
    }
}

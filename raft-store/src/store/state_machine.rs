//! openraft's state machine: the in-memory state behind a lock, and the channels that the rest of the node watches.
//!
//! Readers use the state in short closures and never across an await. An entry with an unknown type, version or feature
//! level halts the ledger, because skipping it would make this node's state diverge.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use fabric::wire::WireError;
use fabric::{Clock, Code, NodeId, extension};
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::{broadcast, watch};

use super::applied::AppliedState;
use super::error::{StoreError, damaged};
use super::halt::Halt;
use super::panic_guard::catch_db_panic;
use super::snapshots::{decode_state, encode_state};
use super::{Origin, Revisions, Store};
use crate::append_pacing::Pacing;
use crate::command::{Command, Envelope};
use crate::lease::{self, LeaseTable};
use crate::snapshot::CaKeys;
use crate::state::{EntryContext, State, Topic};
use crate::tuning::{APPLIED_BACKLOG, APPLY_BATCH, LOG_READ_BYTES};
use crate::types::{LogId, Payload, Reply, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, TC, term_of};

/// How long a node's exclusive claim to run quorum recovery stays valid.
const REBUILD_CLAIM_TTL: Duration = Duration::from_secs(30);

/// Summary of an applied entry, broadcast to subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    pub index: u64,
    /// Cluster time of the entry, in Unix milliseconds.
    pub at_ms: u64,
    /// Name of the command, see `Command::verb`.
    pub verb: &'static str,
    /// See `Command::audit_target`.
    pub target: String,
    /// The credential that was used.
    pub subject: String,
    /// The error code, if the command was rejected.
    pub error_code: Option<Code>,
}

/// The state, which openraft writes and the ledger's callers read.
#[derive(Debug)]
pub(crate) struct Shared {
    applied_state: RwLock<AppliedState>,
    leases: Mutex<LeaseTable>,
    /// The node that has claimed quorum recovery, and the time of its claim.
    rebuilder: Mutex<Option<(NodeId, Duration)>>,
    clock: Arc<dyn Clock>,
    pub(crate) max_feature_level: u32,
    pub(crate) applied: watch::Sender<u64>,
    pub(crate) events: broadcast::Sender<AppliedEntry>,
    /// Recorded under the lock of the state, so that no reader sees a change before its revision.
    pub(crate) revisions: Revisions,
    pub(crate) halt: Halt,
    pub(crate) pacing: Arc<Pacing>,
    /// Set on workers and witnesses. A witness has a log, but does not apply its commands.
    is_worker: AtomicBool,
}

impl Shared {
    fn new(applied_state: AppliedState, clock: Arc<dyn Clock>, max_feature_level: u32) -> Self {
        let index = applied_state.applied_index();
        let mut leases = LeaseTable::default();
        restore_leases(&mut leases, clock.boottime(), &applied_state.state);
        let revisions = Revisions::default();
        revisions.record(Origin::Log, &applied_state.state);
        Shared {
            revisions,
            applied_state: RwLock::new(applied_state),
            leases: Mutex::new(leases),
            rebuilder: Mutex::default(),
            clock,
            max_feature_level,
            applied: watch::Sender::new(index),
            events: broadcast::Sender::new(APPLIED_BACKLOG),
            halt: Halt::default(),
            pacing: Arc::default(),
            is_worker: AtomicBool::new(false),
        }
    }

    /// Marks this node as a worker or witness, which applies no commands. Call this before the first entry is applied.
    pub(crate) fn mark_worker(&self) {
        self.is_worker.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_worker(&self) -> bool {
        self.is_worker.load(Ordering::Relaxed)
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, AppliedState> {
        self.applied_state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lease table, updated with each entry in log order.
    pub(crate) fn leases(&self) -> MutexGuard<'_, LeaseTable> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives `node` the exclusive right to run quorum recovery. Returns false if another node has it, since two
    /// recoveries would create two ledgers.
    pub(crate) fn try_claim_rebuild(&self, node: NodeId) -> bool {
        let now = self.clock.boottime();
        let mut rebuilder = self.rebuilder.lock().unwrap_or_else(PoisonError::into_inner);
        let free = rebuilder.is_none_or(|(other, since)| other == node || since + REBUILD_CLAIM_TTL <= now);
        if free {
            *rebuilder = Some((node, now));
        }
        free
    }

    pub(crate) fn release_rebuild(&self, node: NodeId) {
        let mut rebuilder = self.rebuilder.lock().unwrap_or_else(PoisonError::into_inner);
        *rebuilder = rebuilder.filter(|(other, _)| *other != node);
    }

    fn write(&self) -> RwLockWriteGuard<'_, AppliedState> {
        // After a panic in `apply` an entry may be half applied, so the state must not be used again.
        self.applied_state.write().expect("apply does not panic")
    }

    fn apply_one(&self, applied_state: &mut AppliedState, id: LogId, payload: Payload) -> Result<Reply, StoreError> {
        let reply = match payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(_) if self.is_worker() => None,
            EntryPayload::Membership(membership) => {
                applied_state.set_membership(StoredMembership::new(Some(id), membership));
                self.revisions.advance(Topic::Nodes);
                None
            }
            EntryPayload::Normal(proposal) => {
                let envelope = decode_command(id.index, &proposal.0, self.max_feature_level)?;
                let context = EntryContext::of(id.index, term_of(&id), &envelope);
                let result = applied_state.state.apply(context, &envelope);
                self.update_leases(&envelope, result.is_ok());
                if let Ok(outcome) = &result {
                    applied_state.results.record(&applied_state.state, &envelope, outcome);
                }
                if self.events.receiver_count() > 0 {
                    let _ = self.events.send(AppliedEntry {
                        index: id.index,
                        at_ms: applied_state.state.now_ms(),
                        verb: envelope.command.verb(),
                        target: envelope.command.audit_target(),
                        subject: envelope.actor.subject,
                        error_code: result.as_ref().err().map(|refusal| refusal.code.clone()),
                    });
                }
                Some(result)
            }
        };
        applied_state.applied = Some(id);
        let (now, mut leases) = (self.clock.boottime(), self.leases());
        leases.set_ttl(now, lease_ttl(&applied_state.state));
        leases.on_applied(now, term_of(&id));
        Ok(reply)
    }

    /// Updates the lease table with the result of an entry.
    fn update_leases(&self, envelope: &Envelope, succeeded: bool) {
        match &envelope.command {
            Command::PlanAbsence { node, for_ms } if succeeded => {
                self.leases().record_absence(self.clock.boottime(), *node, Duration::from_millis(*for_ms));
            }
            // Shorten the lease only if the absent node ended the absence itself. Otherwise that node may still rely on
            // it.
            Command::EndAbsence { node } if succeeded && envelope.actor.node == *node => {
                self.leases().end_absence(*node)
            }
            Command::Takeover { from, leader_term, .. } | Command::ForgetLost { from, leader_term, .. } => {
                self.leases().end_takeover(*leader_term, *from);
            }
            _ => {}
        }
    }

    fn replace_state(&self, applied_state: AppliedState) {
        let index = applied_state.applied_index();
        restore_leases(&mut self.leases(), self.clock.boottime(), &applied_state.state);
        let mut current = self.write();
        *current = applied_state;
        self.revisions.record(Origin::Log, &current.state);
        drop(current);
        self.applied.send_replace(index);
    }
}

fn lease_ttl(state: &State) -> Duration {
    lease::ttl_for(state.settings.feature_level, state.nodes.len())
}

fn restore_leases(leases: &mut LeaseTable, now: Duration, state: &State) {
    leases.restore_ttl(now, lease_ttl(state));
    for absence in state.absences.values() {
        leases.record_absence(now, absence.node, Duration::from_millis(absence.duration_ms));
    }
}

/// Rejects a state with an unsupported feature level, since this binary would apply entries differently from other
/// nodes.
fn check_feature_level(applied_state: &AppliedState, max_feature_level: u32) -> Result<(), StoreError> {
    let level = applied_state.state.settings.feature_level;
    if level <= max_feature_level {
        return Ok(());
    }
    let cause = format!("feature level {level} is required, but this binary supports up to {max_feature_level}");
    Err(StoreError::Unknown { index: applied_state.applied_index(), cause })
}

/// Decodes a command that is about to be applied.
fn decode_command(index: u64, frame: &[u8], max_feature_level: u32) -> Result<Envelope, StoreError> {
    let envelope: Envelope = match extension::decode(frame) {
        Ok(envelope) => envelope,
        Err(cause @ (WireError::Type { .. } | WireError::Protocol(_))) => {
            return Err(StoreError::Unknown { index, cause: cause.to_string() });
        }
        Err(cause) => return Err(damaged(format!("the command of log entry {index}"), cause)),
    };
    match envelope.command.halt_reason(max_feature_level) {
        Some(cause) => Err(StoreError::Unknown { index, cause }),
        None => Ok(envelope),
    }
}

/// openraft with this state machine.
pub(crate) type Raft = openraft::Raft<TC, StateMachine>;

/// openraft's handle of the state machine.
#[derive(Clone)]
pub(crate) struct StateMachine {
    store: Store,
    pub(crate) shared: Arc<Shared>,
}

impl StateMachine {
    /// Loads the latest snapshot; openraft then replays the committed entries after it.
    pub(crate) fn load(store: Store, clock: Arc<dyn Clock>, max_feature_level: u32) -> Result<Self, StoreError> {
        let applied_state = catch_db_panic(|| store.load_snapshot())?.unwrap_or_default();
        check_feature_level(&applied_state, max_feature_level)?;
        Ok(StateMachine { store, shared: Arc::new(Shared::new(applied_state, clock, max_feature_level)) })
    }

    /// Applies the rest of the log to a copy of the state, including entries not known to be committed. Returns that
    /// state and the last log id.
    pub(crate) fn replay_whole_log(&self) -> Result<(State, Option<LogId>), StoreError> {
        let (mut state, mut last) = {
            let applied_state = self.shared.read();
            (applied_state.state.clone(), applied_state.applied)
        };
        loop {
            let first = last.map_or(0, |id| id.index + 1);
            let entries = self.store.read_entries(first, u64::MAX, LOG_READ_BYTES)?;
            if entries.is_empty() {
                return Ok((state, last));
            }
            for entry in entries {
                let id = entry.log_id;
                if let EntryPayload::Normal(proposal) = entry.payload {
                    let envelope = decode_command(id.index, &proposal.0, self.shared.max_feature_level)?;
                    // A rejected command is a normal result, not a replay error.
                    let _ = state.apply(EntryContext::of(id.index, term_of(&id), &envelope), &envelope);
                }
                last = Some(id);
            }
        }
    }

    fn or_halt<T>(&self, result: Result<T, StoreError>) -> io::Result<T> {
        result.map_err(|error| {
            self.shared.halt.trigger(&error);
            error.into()
        })
    }
}

impl RaftStateMachine<TC> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied_state = self.shared.read();
        Ok((applied_state.applied, applied_state.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TC>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(APPLY_BATCH);
        while let Some(batch) = batches.next().await {
            let mut replies = Vec::with_capacity(batch.len());
            let index = {
                let mut applied_state = self.shared.write();
                for item in batch {
                    let (entry, responder) = item?;
                    let reply = self.or_halt(self.shared.apply_one(&mut applied_state, entry.log_id, entry.payload))?;
                    if let Some(responder) = responder {
                        replies.push((responder, reply));
                    }
                }
                self.shared.revisions.record(Origin::Log, &applied_state.state);
                applied_state.applied_index()
            };
            self.shared.applied.send_replace(index);
            for (responder, reply) in replies {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        // A large ledger takes seconds to decode, during which this node must still respond to probes.
        let applied_state = self.or_halt(super::run_blocking(|| decode_state(meta, &snapshot)))?;
        self.or_halt(check_feature_level(&applied_state, self.shared.max_feature_level))?;
        let installed = self.store.write_snapshot(meta, snapshot).await;
        self.or_halt(installed)?;
        self.shared.replace_state(applied_state);
        tracing::info!(name: "snapshot-installed", last = ?meta.last_log_id, "installed a ledger snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.or_halt(super::run_blocking(|| self.store.current_snapshot()))
    }
}

impl RaftSnapshotBuilder<TC> for StateMachine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        // Clone the records, because encoding them under the lock would block `apply` for too long.
        let (meta, state) = {
            let applied_state = self.shared.read();
            let meta =
                SnapshotMeta { last_log_id: applied_state.applied, last_membership: applied_state.membership.clone() };
            (meta, applied_state.state.clone_records())
        };
        let snapshot = encode_state(&state, CaKeys::With).await;
        drop(state);
        let written = self.store.write_snapshot(&meta, snapshot.clone()).await;
        self.or_halt(written)?;
        tracing::info!(name: "snapshot-made", last = ?meta.last_log_id, bytes = snapshot.len(), "created a ledger snapshot");
        Ok(Snapshot { meta, snapshot })
    }
}

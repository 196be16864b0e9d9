//! A bounded registry of this node's long-running operations, such as moves and drains.
//!
//! An operation's ID starts with bytes of its node's ID, so that any node can route requests for it ([`remote`]).

pub(crate) mod bytes;
pub(crate) mod listing;
pub(crate) mod remote;
mod tenants;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use fabric::limits::OPERATIONS_MAX;
use fabric::model::Name;
use fabric::{Clock, Code, Digest, Entropy, IdempotencyKey, NodeId, OperationId, Refusal, random_bytes};
use parking_lot::Mutex;
use smartnode_api_types::backend::{OperationState, OperationView};
use smartnode_api_types::types::{INITIAL_PHASE, MachineMove, VolumeMove};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::tenants::{TenantIncarnation, TenantLookup};

/// Length of the node ID prefix in an operation ID.
const NODE_PREFIX_BYTES: usize = 5;
/// Maximum number of machines, and of volumes, listed per operation.
const MOVES_MAX: usize = 256;
const NOTES_MAX: usize = 1_000;

/// This node's running and recently finished operations.
#[derive(Debug)]
pub struct Operations {
    node: NodeId,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    entries: Mutex<BTreeMap<OperationId, Entry>>,
    changed: watch::Sender<u64>,
    tenants: OnceLock<TenantLookup>,
}

/// The operations of the cluster.
#[derive(Debug, Clone)]
pub struct ClusterOperations {
    pub by_id: BTreeMap<OperationId, OperationView>,
    /// Nodes whose operations are missing.
    pub unreachable: Vec<Name>,
    /// When the other nodes were queried.
    pub read_at: tokio::time::Instant,
}

#[derive(Debug)]
struct Entry {
    view: OperationView,
    cancel: CancellationToken,
    incarnation: Option<TenantIncarnation>,
    request: Option<IdempotentRequest>,
    /// The number of [`Progress`] handles. A request and its retry can overlap.
    handles: usize,
    /// The operation whose bytes include this one's.
    parent: Option<OperationId>,
}

/// A request with an `Idempotency-Key`. A retry returns the original operation as long as this registry holds it. After
/// eviction, and on other nodes, the ledger detects the retry instead (`migration::idempotency`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotentRequest {
    /// Hash of the idempotency key and the caller, so that different callers' keys do not collide.
    key: Digest,
    /// Hash of the request's parameters.
    params_hash: Digest,
}

impl IdempotentRequest {
    /// `params` are the request's parameters, used to detect a key that is reused for a different request.
    pub fn new(caller: &str, key: IdempotencyKey, params: &[&str]) -> Self {
        let mut hasher = blake3::Hasher::new();
        for param in params {
            hasher.update(&(param.len() as u64).to_le_bytes()).update(param.as_bytes());
        }
        IdempotentRequest {
            key: Digest::of(&[&key.0, caller.as_bytes()].concat()),
            params_hash: Digest(*hasher.finalize().as_bytes()),
        }
    }
}

/// The result of [`Operations::begin_once`].
#[derive(Debug)]
pub enum BeginOutcome {
    New(Progress),
    /// An identical earlier request started the operation.
    Existing(Box<OperationView>),
}

/// The handle through which a task reports on the operation that it runs. Dropping the last handle of an unfinished
/// operation marks it as failed.
#[derive(Debug)]
pub struct Progress {
    id: OperationId,
    operations: Arc<Operations>,
    /// Set when a client cancels the operation; checked between phases.
    pub cancelled: CancellationToken,
    share: Share,
}

/// The part of an operation's progress that one handle reports, in thousandths.
#[derive(Debug, Clone, Copy)]
struct Share {
    start: u32,
    end: u32,
}

impl Share {
    const WHOLE: Share = Share { start: 0, end: 1000 };

    /// Converts progress within this share to progress of the operation.
    fn scale(self, permille: u32) -> u32 {
        self.start + self.end.saturating_sub(self.start) * permille.min(1000) / 1000
    }
}

impl Operations {
    /// An empty registry for this node.
    pub fn new(node: NodeId, clock: Arc<dyn Clock>, entropy: Arc<dyn Entropy>) -> Arc<Self> {
        let entries = Mutex::default();
        Arc::new(Operations { node, clock, entropy, entries, changed: watch::Sender::new(0), tenants: OnceLock::new() })
    }

    /// A new id with this node's prefix.
    pub fn new_id(&self) -> OperationId {
        let mut id: [u8; 16] = random_bytes(&*self.entropy);
        id[..NODE_PREFIX_BYTES].copy_from_slice(&self.node.0[..NODE_PREFIX_BYTES]);
        OperationId(id)
    }

    fn now_ms(&self) -> u64 {
        self.clock.wall().as_millis() as u64
    }

    /// Registers a new operation. A full registry evicts the oldest finished one.
    ///
    /// # Errors
    /// `busy` if all entries are still running.
    pub fn begin(self: &Arc<Self>, kind: &str, tenant: Option<Name>, subject: &str) -> Result<Progress, Refusal> {
        let incarnation = self.incarnation(tenant.as_ref());
        self.insert(&mut self.entries.lock(), (self.new_id(), kind), tenant, incarnation, subject, None)
    }

    /// Like [`Operations::begin`], for an operation whose ID is already in the ledger. If that operation is still
    /// running, the new handle shares it.
    pub fn begin_with_id(
        self: &Arc<Self>,
        id: OperationId,
        kind: &str,
        tenant: Name,
        subject: &str,
    ) -> Result<Progress, Refusal> {
        let incarnation = self.incarnation(Some(&tenant));
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(&id).filter(|entry| entry.view.state == OperationState::Running) {
            entry.handles += 1;
            return Ok(Progress { id, operations: self.clone(), cancelled: entry.cancel.clone(), share: Share::WHOLE });
        }
        self.insert(&mut entries, (id, kind), Some(tenant), incarnation, subject, None)
    }

    /// Like [`Operations::begin`], but a retry with the same idempotency key returns the existing operation. If that
    /// operation failed, a new one is started, and the caller must avoid repeating completed work.
    ///
    /// # Errors
    /// Same as [`Operations::begin`], plus `key-reused` if the key was used for a different request.
    pub fn begin_once(
        self: &Arc<Self>,
        request: Option<IdempotentRequest>,
        kind: &str,
        tenant: Option<Name>,
        subject: &str,
    ) -> Result<BeginOutcome, Refusal> {
        self.detach_deleted_tenants();
        let incarnation = self.incarnation(tenant.as_ref());
        let mut entries = self.entries.lock();
        if let Some(existing) = find_by_request(&entries, request)? {
            if existing.state != OperationState::Failed {
                return Ok(BeginOutcome::Existing(Box::new(existing)));
            }
            entries.get_mut(&existing.id).into_iter().for_each(|entry| entry.request = None);
        }
        self.insert(&mut entries, (self.new_id(), kind), tenant, incarnation, subject, request).map(BeginOutcome::New)
    }

    /// Keeps one caller from filling the registry. Tenants may use three quarters of all slots. Returns `busy` once the
    /// caller's tenants, selected by `is_own`, hold as many slots as remain free in that pool.
    pub fn check_share(&self, is_own: impl Fn(&Name) -> bool) -> Result<(), Refusal> {
        let entries = self.entries.lock();
        let running: Vec<_> = entries
            .values()
            .filter(|it| it.view.state == OperationState::Running)
            .map(|it| it.view.tenant.clone())
            .collect();
        drop(entries);
        if running.iter().flatten().filter(|tenant| is_own(tenant)).count() + running.len() < OPERATIONS_MAX / 4 * 3 {
            return Ok(());
        }
        Err(Refusal::new(Code::Busy, "the tenant has too many operations in progress on this node")
            .hint("wait for an operation to finish, then try again"))
    }

    /// Finds the operation that an earlier attempt of this request started.
    ///
    /// # Errors
    /// `key-reused` if the idempotency key was used for a different request.
    pub fn find_by_request(&self, request: Option<IdempotentRequest>) -> Result<Option<OperationView>, Refusal> {
        self.detach_deleted_tenants();
        find_by_request(&self.entries.lock(), request)
    }

    fn insert(
        self: &Arc<Self>,
        entries: &mut BTreeMap<OperationId, Entry>,
        (id, kind): (OperationId, &str),
        tenant: Option<Name>,
        incarnation: Option<TenantIncarnation>,
        subject: &str,
        request: Option<IdempotentRequest>,
    ) -> Result<Progress, Refusal> {
        let now_ms = self.now_ms();
        if entries.len() >= OPERATIONS_MAX {
            let finished = entries.values().filter(|entry| entry.handles == 0);
            let oldest = finished.min_by_key(|entry| entry.view.updated_ms).map(|entry| entry.view.id);
            let Some(oldest) = oldest else {
                return Err(Refusal::new(
                    Code::Busy,
                    format!("this node has reached the limit of {OPERATIONS_MAX} running operations"),
                )
                .hint("wait for an operation to finish (see GET /v1/operations)"));
            };
            entries.remove(&oldest);
        }
        let view = OperationView {
            id,
            kind: kind.into(),
            tenant,
            subject: subject.into(),
            state: OperationState::Running,
            phase: INITIAL_PHASE.into(),
            progress_permille: 0,
            progress: None,
            predicted_outage_ms: None,
            outage_ms: None,
            moves: Vec::new(),
            volumes: Vec::new(),
            notes: Vec::new(),
            version: None,
            created_ms: now_ms,
            updated_ms: now_ms,
            error: None,
        };
        let cancel = CancellationToken::new();
        let handles = entries.get(&id).map_or(0, |entry| entry.handles) + 1;
        entries.insert(id, Entry { view, cancel: cancel.clone(), incarnation, request, handles, parent: None });
        Ok(Progress { id, operations: self.clone(), cancelled: cancel, share: Share::WHOLE })
    }

    pub fn get(&self, id: OperationId) -> Option<OperationView> {
        self.entries.lock().get(&id).map(|entry| entry.view.clone())
    }

    /// All operations, ordered by id.
    pub fn list(&self) -> Vec<OperationView> {
        self.detach_deleted_tenants();
        self.entries.lock().values().map(|entry| entry.view.clone()).collect()
    }

    /// Requests cancellation, which takes effect when the current phase allows.
    pub fn cancel(&self, id: OperationId) {
        if let Some(entry) = self.entries.lock().get(&id) {
            entry.cancel.cancel();
        }
    }

    /// Subscribes to a counter that is incremented whenever any operation is updated.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    fn update(&self, id: OperationId, change: impl FnOnce(&mut OperationView)) {
        let now_ms = self.now_ms();
        if let Some(entry) = self.entries.lock().get_mut(&id) {
            change(&mut entry.view);
            entry.view.updated_ms = now_ms;
        }
        self.changed.send_modify(|version| *version += 1);
    }
}

fn find_by_request(
    entries: &BTreeMap<OperationId, Entry>,
    request: Option<IdempotentRequest>,
) -> Result<Option<OperationView>, Refusal> {
    let Some(request) = request else { return Ok(None) };
    let same_key = |entry: &&Entry| entry.request.is_some_and(|existing| existing.key == request.key);
    match entries.values().find(same_key) {
        None => Ok(None),
        Some(existing) if existing.request == Some(request) => Ok(Some(existing.view.clone())),
        Some(_) => Err(Refusal::new(Code::IdempotencyKeyReused, "this Idempotency-Key was used for another request")
            .hint("send a new key with each new request")),
    }
}

impl Progress {
    pub fn id(&self) -> OperationId {
        self.id
    }

    /// The operation as clients see it now.
    pub fn view(&self) -> OperationView {
        self.operations.get(self.id).expect("a running operation is never evicted")
    }

    /// A handle for a step that counts from 0 to 1000 itself, and takes the operation from `start` to `end`.
    pub fn within(&self, start: u32, end: u32) -> Progress {
        if let Some(entry) = self.operations.entries.lock().get_mut(&self.id) {
            entry.handles += 1;
        }
        let share = Share { start: self.share.scale(start), end: self.share.scale(end) };
        Progress { id: self.id, operations: self.operations.clone(), cancelled: self.cancelled.clone(), share }
    }

    pub fn set_phase(&self, phase: &str, permille: u32) {
        tracing::debug!(operation = %self.id.short(), phase, permille, "operation");
        let is_new = self.operations.entries.lock().get(&self.id).is_some_and(|entry| entry.view.phase != phase);
        if is_new {
            self.set_bytes(None);
        }
        self.operations.update(self.id, |view| {
            view.phase = phase.into();
            view.progress_permille = self.share.scale(permille);
        });
    }

    pub fn set_predicted_outage(&self, outage_ms: u64) {
        self.operations.update(self.id, |view| view.predicted_outage_ms = Some(outage_ms));
    }

    pub fn set_outage(&self, outage_ms: u64) {
        self.operations.update(self.id, |view| view.outage_ms = Some(outage_ms));
    }

    /// Records the machines that the operation moves, up to `MOVES_MAX`. A new entry for a machine replaces its
    /// previous one.
    pub fn report_moves(&self, moves: impl IntoIterator<Item = MachineMove>) {
        self.operations.update(self.id, |view| {
            for entry in moves {
                view.moves.retain(|earlier| (&earlier.tenant, &earlier.machine) != (&entry.tenant, &entry.machine));
                view.moves.extend((view.moves.len() < MOVES_MAX).then_some(entry));
            }
        });
    }

    /// Records volumes that the operation moves independently of any machine, up to `MOVES_MAX`.
    pub fn report_volumes(&self, volumes: impl IntoIterator<Item = VolumeMove>) {
        self.operations.update(self.id, |view| {
            let free = MOVES_MAX.saturating_sub(view.volumes.len());
            view.volumes.extend(volumes.into_iter().take(free));
        });
    }

    /// Adds a user-facing note, up to a limit.
    pub fn add_note(&self, text: String) {
        self.operations.update(self.id, |view| view.notes.extend((view.notes.len() < NOTES_MAX).then_some(text)));
    }

    pub fn succeed(self) {
        self.set_final_state(OperationState::Done, None);
    }

    /// Marks the operation as cancelled if a client requested that on any node, otherwise as failed.
    pub fn fail(self, error: Refusal) {
        let cancelled = self.cancelled.is_cancelled() || error.code == Code::Cancelled;
        self.set_final_state(if cancelled { OperationState::Cancelled } else { OperationState::Failed }, Some(error));
    }

    /// Completes the operation with its result.
    pub fn finish(self, outcome: Result<(), Refusal>) {
        match outcome {
            Ok(()) => self.succeed(),
            Err(refusal) => self.fail(refusal),
        }
    }

    fn set_final_state(&self, state: OperationState, error: Option<Refusal>) {
        self.set_bytes(None);
        self.operations.update(self.id, |view| {
            if state == OperationState::Done {
                view.progress_permille = 1000;
                view.phase = "done".into();
            }
            view.state = state;
            view.error = error;
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        let mut entries = self.operations.entries.lock();
        let Some(entry) = entries.get_mut(&self.id) else { return };
        entry.handles -= 1;
        if entry.handles == 0 && entry.view.state == OperationState::Running {
            (entry.view.state, entry.view.progress) = (OperationState::Failed, None);
            entry.view.error = Some(Refusal::new(Code::Internal, "the operation was interrupted"));
            drop(entries);
            self.operations.update(self.id, |_| {});
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::{KernelClock, KernelEntropy};

    fn operations() -> Arc<Operations> {
        Operations::new(NodeId([7; 32]), Arc::new(KernelClock), Arc::new(KernelEntropy))
    }

    #[test]
    fn full_registry_evicts_only_finished_operations() {
        let operations = operations();
        let first = operations.begin("move", None, "a").unwrap();
        let first_id = first.id();
        first.succeed();
        let running: Vec<_> = (1..OPERATIONS_MAX).map(|_| operations.begin("move", None, "b").unwrap()).collect();
        assert!(operations.get(first_id).is_some());
        let last = operations.begin("move", None, "c").unwrap();
        assert!(operations.get(first_id).is_none());
        assert_eq!(operations.begin("move", None, "d").unwrap_err().code, Code::Busy);
        drop((running, last));
    }

    #[test]
    fn a_repeated_request_gets_its_operation() {
        let operations = operations();
        let key = IdempotencyKey([7; 16]);
        let request = |caller, to| Some(IdempotentRequest::new(caller, key, &["default", "m", to]));
        let begin = |request| operations.begin_once(request, "move", None, "m");
        let Ok(BeginOutcome::New(first)) = begin(request("root@n1", "n2")) else { panic!("it is new") };
        let id = first.id();
        assert!(matches!(begin(request("root@n1", "n2")), Ok(BeginOutcome::Existing(view)) if view.id == id));
        first.succeed();
        let existing = operations.find_by_request(request("root@n1", "n2")).unwrap().expect("also when it has ended");
        assert_eq!((existing.id, existing.state), (id, OperationState::Done));
        assert_eq!(begin(request("root@n1", "n3")).unwrap_err().code, Code::IdempotencyKeyReused);
        assert!(matches!(begin(request("root@n2", "n3")), Ok(BeginOutcome::New(_))), "another client's key");
        assert!(matches!(begin(None), Ok(BeginOutcome::New(_))));
    }

    #[test]
    fn retry_of_a_failed_request_starts_one_new_operation() {
        let operations = operations();
        let request = Some(IdempotentRequest::new("root@n1", IdempotencyKey([7; 16]), &["default", "m", "n2"]));
        let begin = || match operations.begin_once(request, "move", None, "m").unwrap() {
            BeginOutcome::New(progress) => progress,
            BeginOutcome::Existing(view) => panic!("{view:?}"),
        };
        begin().fail(Refusal::new(Code::Unreachable, "its owner does not answer"));
        let existing = || operations.find_by_request(request).unwrap().unwrap();
        assert_eq!(existing().state, OperationState::Failed);
        let second = begin();
        assert_eq!((existing().id, existing().state), (second.id(), OperationState::Running));
        assert!(matches!(operations.begin_once(request, "move", None, "m"), Ok(BeginOutcome::Existing(_))));
        second.succeed();
        assert_eq!(existing().state, OperationState::Done);
    }

    #[test]
    fn progress_is_published_once_per_percent() {
        let operations = operations();
        let progress = operations.begin("move", None, "a").unwrap();
        let (meter, steps) = (progress.meter(), operations.watch());
        for permille in 1..=1000 {
            meter.set(permille);
        }
        assert_eq!((*steps.borrow(), progress.view().progress_permille), (100, 1000));
        progress.fail(Refusal::new(Code::Cancelled, "at another node"));
        assert_eq!(operations.list()[0].state, OperationState::Cancelled);
    }

    #[test]
    fn a_step_reports_within_its_share_and_does_not_end_the_operation() {
        let progress = operations().begin("unit-restore", None, "a").unwrap();
        let step = progress.within(200, 600);
        step.set_phase("downloading", 0);
        assert_eq!(progress.view().progress_permille, 200);
        step.meter().set(500);
        assert_eq!(progress.view().progress_permille, 400);
        drop(step);
        assert_eq!(progress.view().state, OperationState::Running);
    }

    #[test]
    fn abandoned_attempt_does_not_fail_an_overlapping_one() {
        for abandoned in 0..2 {
            let (operations, id) = (operations(), OperationId([1; 16]));
            let begin = || operations.begin_with_id(id, "up", "default".parse().unwrap(), "shop").unwrap();
            let mut attempts = vec![begin(), begin()];
            drop(attempts.remove(abandoned));
            assert_eq!(attempts[0].view().state, OperationState::Running);
            drop(attempts);
            assert_eq!(operations.get(id).unwrap().state, OperationState::Failed);
            assert_eq!(begin().view().state, OperationState::Running);
        }
    }

    #[test]
    fn dropped_operation_is_marked_failed() {
        let operations = operations();
        let id = operations.begin("move", None, "a").unwrap().id();
        assert_eq!(operations.get(id).unwrap().state, OperationState::Failed);
    }
}

//! The [`VolumeManager`] handle. Most of its methods are defined in the feature modules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use fabric::model::MachineRecord;
use fabric::{Code, NodeId, Refusal, VolumeId};
use smartnode_agent::Agent;
use smartnode_cluster::{Cluster, Progress, Requests};
use smartnode_runtime::traits::{MachineLifecycle, MachineSessions};
use smartnode_volume_store::{Throttle, Volumes};

use crate::copy_lag::CopyTracker;
use crate::replication::ReplicationState;
use crate::server_states::Servers;
use crate::sync_times::SyncTimes;

/// How long after startup a copy may have an unknown age.
const FIRST_SYNC_GRACE_MS: u64 = 30_000;

/// Checks that this site is still the primary of a volume.
type StartGate = Box<dyn Fn(VolumeId) -> fabric::BoxFuture<Result<(), Refusal>> + Send + Sync>;

/// Moves machines to the nodes that have their volume data.
#[async_trait]
pub trait MachineMover: Send + Sync {
    async fn move_machine_to(
        self: Arc<Self>,
        record: &MachineRecord,
        to: NodeId,
        progress: &Progress,
    ) -> Result<(), Refusal>;

    /// Moves the local machines whose volumes exist only on other nodes.
    async fn move_stranded(self: Arc<Self>) -> Result<(), Refusal>;
}

/// Manages the volumes and volume copies of one node.
pub struct VolumeManager {
    pub(crate) cluster: Cluster,
    pub(crate) requests: Requests,
    pub(crate) agent: Arc<Agent>,
    pub(crate) machines: Arc<dyn MachineLifecycle>,
    pub(crate) sessions: Arc<dyn MachineSessions>,
    pub(crate) store: Arc<dyn Volumes>,
    pub(crate) replication: ReplicationState,
    pub(crate) sync_times: SyncTimes,
    pub(crate) servers: Servers,
    /// Only one backup runs at a time, since each reads a whole volume.
    pub(crate) backup_lock: tokio::sync::Mutex<()>,
    pub(crate) backup_relays: crate::store_grants::Grants,
    pub(crate) standby_move_lock: Arc<tokio::sync::Mutex<()>>,
    pub(crate) retained_move_lock: tokio::sync::Mutex<()>,
    /// Wakes the task that reports damage.
    pub(crate) damage_found: tokio::sync::Notify,
    /// The throttled local volumes, as of the last poll.
    pub(crate) throttles: parking_lot::Mutex<BTreeMap<VolumeId, Throttle>>,
    pub(crate) start_gate: OnceLock<StartGate>,
    /// The volumes that have passed the start gate.
    pub(crate) confirmed_starts: parking_lot::Mutex<BTreeSet<VolumeId>>,
    mover: OnceLock<Weak<dyn MachineMover>>,
    this: Weak<Self>,
}

impl VolumeManager {
    pub fn new(
        requests: Requests,
        agent: Arc<Agent>,
        machines: Arc<dyn MachineLifecycle>,
        sessions: Arc<dyn MachineSessions>,
        store: Arc<dyn Volumes>,
    ) -> Arc<Self> {
        let (replication, (sync_times, shortages)) = (ReplicationState::default(), SyncTimes::load(requests.cluster()));
        for (volume, since_ms) in shortages {
            replication.update_copies(volume, |copies| copies.short_since_ms = Some(since_ms));
        }
        Arc::new_cyclic(|this| VolumeManager {
            cluster: requests.cluster().clone(),
            requests,
            agent,
            machines,
            sessions,
            store,
            replication,
            sync_times,
            servers: Servers::default(),
            backup_lock: tokio::sync::Mutex::default(),
            backup_relays: Default::default(),
            standby_move_lock: Arc::default(),
            retained_move_lock: tokio::sync::Mutex::default(),
            damage_found: tokio::sync::Notify::new(),
            throttles: parking_lot::Mutex::default(),
            start_gate: OnceLock::new(),
            confirmed_starts: parking_lot::Mutex::default(),
            mover: OnceLock::new(),
            this: this.clone(),
        })
    }

    /// The copies of a local volume. Every listed copy has its stored age, even if this daemon has never synced it.
    pub(crate) fn tracked_copies(&self, id: VolumeId) -> CopyTracker {
        let mut tracked = self.replication.copies_of(id);
        tracked.all.retain(|copy| !self.cluster.is_removed(copy.node));
        let listed = self.cluster.ledger().read(|state| {
            let volume = state.volumes.get(&id)?;
            let is_periodic = volume.options.sync.is_none();
            volume
                .primary
                .filter(|it| it.node == self.cluster.me() && it.settled && is_periodic)
                .map(|_| volume.copies.clone())
        });
        for copy in listed.unwrap_or_default() {
            // Without a record, as after an upgrade, a copy is at least as old as this daemon.
            let uptime_ms = self.cluster.started_at().elapsed().as_millis() as u64;
            let started =
                (uptime_ms > FIRST_SYNC_GRACE_MS).then(|| self.cluster.ledger().stamp_ms().saturating_sub(uptime_ms));
            if let Some(at_ms) = self.sync_times.synced_ms(id, copy.node, copy.epoch).or(started) {
                tracked.record_stored_age(copy.node, at_ms);
            }
        }
        tracked
    }

    /// Must be called before the tasks start. The reference is weak because the mover owns this manager.
    pub fn bind_mover(&self, mover: Weak<dyn MachineMover>) {
        let _ = self.mover.set(mover);
    }

    pub(crate) fn mover(&self) -> Result<Arc<dyn MachineMover>, Refusal> {
        self.mover.get().and_then(Weak::upgrade).ok_or_else(|| Refusal::new(Code::NotReady, "this node is stopping"))
    }

    /// A strong reference, for work that outlives a request.
    pub(crate) fn shared(&self) -> Arc<Self> {
        self.this.upgrade().expect("only created inside an Arc")
    }
}

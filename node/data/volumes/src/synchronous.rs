//! Synchronous volumes. `smartnode_sync_volumes` has the protocol, and the ledger has each volume's set of copies.
//!
//! | module | subject |
//! |---|---|
//! | `group` | runs a placement group's block servers, and passes them the ledger's sets |
//! | `links` | relays their connections to the copies |
//! | `copies` | proposes which copies to add, admit, drop and remove |
//! | `receive` | a copy's end of a connection |
//! | `mode` | switches unmounted volumes from and to this mode |
//! | `start` | makes machines wait for their volumes' servers |
//! | `transfer` | moves |
//! | `status` | publishes the servers' reports |

mod copies;
mod group;
mod links;
mod mode;
pub(crate) mod receive;
pub(crate) mod start;
mod status;
pub(crate) mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{SyncState, VolumeRecord};
use fabric::{Code, MachineId, NodeId, Refusal, VolumeId};
use futures_util::future::join_all;
use raft_store::state::{State, Topic};
use smartnode_cluster::LEDGER_RETRY_DELAY;
use smartnode_volume_store::SyncVolumes;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::lookup::served_by;
use crate::manager::VolumeManager;
use crate::sets;

/// A server that was starting when its group ended appears within this time.
const CLEANUP_PERIOD: Duration = Duration::from_secs(90);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(2);
/// Together these fit in the 30 s that systemd gives the daemon.
const STOP_GRACE: Duration = Duration::from_secs(10);
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(7);

/// The synchronous volumes of a placement group on their primary, each with its epoch.
type Members = Vec<(VolumeId, u64)>;

/// A volume with its set.
#[derive(Debug, Clone)]
struct Member {
    volume: VolumeRecord,
    sync: SyncState,
}

/// `None` once a volume has left this node or epoch.
fn read_members(manager: &VolumeManager, members: &[(VolumeId, u64)]) -> Option<Vec<Member>> {
    let read = |state: &State, (id, epoch): &(VolumeId, u64)| {
        let volume = state.volumes.get(id)?;
        let sync = served_by(volume, manager.cluster.me()).filter(|sync| sync.epoch == *epoch)?;
        Some(Member { volume: volume.clone(), sync: sync.clone() })
    };
    manager.cluster.ledger().read(|state| members.iter().map(|member| read(state, member)).collect())
}

fn store(manager: &VolumeManager) -> Result<SyncVolumes<'_>, Refusal> {
    manager.store.synchronous().ok_or_else(|| Refusal::new(Code::Volume, "this node has no synchronous volumes"))
}

/// Like [`store`], and checks that this host could serve a volume.
fn checked_store(manager: &VolumeManager) -> Result<SyncVolumes<'_>, Refusal> {
    match manager.agent.host().missing_sync_volume_feature() {
        Some(missing) => Err(Refusal::new(Code::Volume, fabric::MissingRequirement(missing.to_owned()).reason())),
        None => store(manager),
    }
}

fn local_groups(state: &State, me: NodeId) -> BTreeSet<Members> {
    let (mut groups, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for volume in state.volumes_on(me).filter(|volume| served_by(volume, me).is_some()) {
        let mut members =
            if seen.contains(&volume.id) { continue } else { sets::members_on_node(state, volume.id, me) };
        members.retain(|member| served_by(member, me).is_some() && seen.insert(member.id));
        groups.insert(members.iter().filter_map(|it| Some((it.id, served_by(it, me)?.epoch))).collect());
    }
    groups
}

/// Runs until shutdown. The groups run until the process exits, since a machine that stops needs them.
pub(crate) async fn run(manager: &Arc<VolumeManager>) {
    if manager.store.synchronous().is_some() {
        tokio::spawn(supervise(manager.clone()));
        mode::run(manager).await;
    }
}

async fn supervise(manager: Arc<VolumeManager>) {
    let cluster = &manager.cluster;
    // A replica that is still replaying its log would end servers that are in use.
    while cluster.ledger().linearizable().await.is_err() {
        sleep(LEDGER_RETRY_DELAY).await;
    }
    let mut ledger = cluster.ledger().watch(&[Topic::Node(cluster.me())]);
    let mut running: BTreeMap<Members, (CancellationToken, JoinHandle<()>)> = BTreeMap::new();
    let mut cleanup_until = Some(Instant::now());
    loop {
        let wanted = cluster.ledger().read(|state| local_groups(state, cluster.me()));
        for (_, (cancel, task)) in Vec::from_iter(running.extract_if(.., |members, _| !wanted.contains(members))) {
            cancel.cancel();
            let _ = task.await;
            cleanup_until = Some(Instant::now() + CLEANUP_PERIOD);
        }
        if cleanup_until.is_some() {
            clean_up(&manager, &wanted.iter().flatten().copied().collect());
            cleanup_until.take_if(|until| *until <= Instant::now());
        }
        for members in wanted {
            running.entry(members).or_insert_with_key(|members| {
                let cancel = CancellationToken::new();
                (cancel.clone(), tokio::spawn(group::run(manager.clone(), members.clone(), cancel)))
            });
        }
        tokio::select! {
            biased;
            changed = ledger.changed() => if changed.is_err() { return },
            () = sleep(CLEANUP_INTERVAL), if cleanup_until.is_some() => {}
        }
    }
}

/// Ends the servers that are not `wanted`, and releases the stores of primaries that have become asynchronous.
fn clean_up(manager: &Arc<VolumeManager>, wanted: &BTreeSet<(VolumeId, u64)>) {
    let (Ok(volumes), me) = (store(manager), manager.cluster.me()) else { return };
    for (id, _) in volumes.list_served().into_iter().filter(|served| !wanted.contains(served)) {
        volumes.server(id).iter().for_each(|parent| parent.abort());
    }
    manager.servers.retain(wanted);
    let asynchronous: Vec<VolumeId> = manager.cluster.ledger().read(|state| {
        let applies = |it: &&VolumeRecord| it.options.sync.is_none() && it.primary.is_some_and(|it| it.node == me);
        state.volumes_on(me).filter(applies).map(|volume| volume.id).collect()
    });
    for id in asynchronous.into_iter().filter(|id| volumes.has_store(*id)) {
        let manager = manager.clone();
        tokio::spawn(async move {
            match start::release(&manager, id).await {
                Ok(()) => manager.replication.sync_signal().notify_waiters(),
                Err(refusal) => {
                    tracing::warn!(volume = %id.short(), reason = %refusal, "failed to drain a volume's log")
                }
            }
        });
    }
}

impl VolumeManager {
    /// Stops the machines with synchronous volumes before the host shuts down, since their last writes need the daemon.
    /// The caller must keep the reconciler from starting them again.
    pub async fn stop_synchronous_machines(&self) {
        let Ok(volumes) = store(self) else { return };
        let served = volumes.list_served();
        let users: BTreeSet<MachineId> = self.cluster.ledger().read(|state| {
            let records = served.keys().filter_map(|id| state.volumes.get(id));
            records.flat_map(|volume| state.users_of(volume)).map(|user| user.id).collect()
        });
        let running =
            self.machines.list().await.into_iter().flatten().filter(|it| it.is_up() && users.contains(&it.id));
        let stopping = join_all(Vec::from_iter(running.map(|machine| self.machines.stop(machine.id, STOP_GRACE))));
        let _ = timeout(STOP_GRACE + UNMOUNT_TIMEOUT, stopping).await;
        // Writes that are still blocked would delay the shutdown.
        served.into_keys().filter_map(|id| volumes.server(id)).for_each(|parent| parent.abort());
    }
}

/// Ends the servers of unmounted volumes, so that a stopped node leaves processes only for its running machines.
pub(crate) async fn stop_idle_servers(manager: &VolumeManager) {
    let Ok(volumes) = store(manager) else { return };
    for id in volumes.list_served().into_keys() {
        if !volumes.is_busy(id).await {
            volumes.server(id).iter().for_each(|parent| parent.abort());
        }
    }
}

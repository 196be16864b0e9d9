//! Restarts the machines of a volume whose file system has errors, e.g. after the host's disk filled up. The volume
//! stays read-only and its copies stop syncing until it is checked at the next start.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{Restart, VolumeRecord};
use fabric::{MachineId, VolumeId};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::manager::VolumeManager;

/// Minimum time between restarts for one volume. Errors that recur sooner are assumed not to come from a full disk, and
/// are left to operators.
const COOLDOWN: Duration = Duration::from_secs(600);
/// Time between SIGTERM and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// When the machines of each volume were last stopped for its errors.
#[derive(Debug, Default)]
pub(crate) struct FsckRestarts(BTreeMap<VolumeId, Instant>);

impl FsckRestarts {
    /// Stops all of the volume's machines, which the reconciler then restarts. Does nothing if the disk is full, or if
    /// any of them is locked or must not be restarted.
    pub(crate) async fn restart_machines(&mut self, manager: &VolumeManager, volume: &VolumeRecord) {
        self.0.retain(|_, at| at.elapsed() < COOLDOWN);
        if self.0.contains_key(&volume.id) || manager.agent.disk_space().full {
            return;
        }
        let (runtime, me) = (manager.machines.clone(), manager.cluster.me());
        let up: Vec<MachineId> =
            runtime.list().await.into_iter().flatten().filter(|it| it.is_up()).map(|it| it.id).collect();
        let find_users = |view, state: &raft_store::state::State| {
            let users = state.users_of(volume).into_iter().filter(|user| up.contains(&user.id));
            let users = users.filter(|user| user.placement.is_some_and(|placement| placement.node == me));
            users.map(|user| (user.id, view, user.spec.restart != Restart::Never)).collect::<Vec<_>>()
        };
        let users = manager.cluster.ledger().read_at(find_users);
        let locks = users
            .iter()
            .map(|(id, view, may_restart)| manager.agent.locks().lock_for_action(*id, *view).filter(|_| *may_restart));
        let Some(locks) = locks.collect::<Option<Vec<_>>>().filter(|locks| !locks.is_empty()) else { return };
        self.0.insert(volume.id, Instant::now());
        tracing::warn!(volume = %volume.name, "restarting machines to check the volume's file system");
        tokio::spawn(async move {
            join_all(users.iter().map(|(id, ..)| runtime.stop(*id, STOP_GRACE))).await;
            drop(locks);
        });
    }
}

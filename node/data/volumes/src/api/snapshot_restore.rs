//! Checks the snapshot restore preconditions that the ledger cannot: the nodes must be reachable, and the snapshot must
//! be intact and on the volume's node.

use std::time::Duration;

use fabric::model::{Name, SNAPSHOT_HOLD_MS, VolumeRecord};
use fabric::{Code, IdempotencyKey, NodeId};
use raft_store::command::MaintenanceCommand;
use smartnode_api_types::backend::{Liveness, OperationState, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::API_WAIT_MAX;
use smartnode_cluster::{IdempotentRequest, liveness};

use crate::activity::operations::with_move_progress;
use crate::manager::VolumeManager;
use crate::status::{self, VolumeStatus};
use crate::volume_move::{move_volume, wait_settled};

/// Probes are retried, because a busy node may miss the one-second deadline.
const PROBE_ATTEMPTS: usize = 5;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

impl VolumeManager {
    /// Checks that a restore can finish, and moves the snapshot to the volume's node. Returns whether the snapshot was on
    /// another node. A dry run leaves it there.
    pub async fn prepare_restore(&self, write: &Write, tenant: &Name, name: &Name, from: &Name) -> Result<bool> {
        let ledger = self.cluster.ledger();
        ledger.linearizable().await?;
        let (target, source) = ledger.read(|state| state.check_restore((tenant, name), from, write.if_revision))?;
        let snapshot = ledger.read(|state| state.volume_by_name(tenant, from).cloned());
        let snapshot = snapshot.ok_or_else(|| Failure::not_found("snapshot", from))?;
        let report = self.probe_for_restore(source.node, &snapshot).await?;
        if snapshot.damage().is_some() || report.is_none_or(|it| it.epoch == 0) {
            let message = format!("cannot restore snapshot {from}: its data is damaged or missing");
            return Err(Failure::new(Code::Damaged, message).hint("choose another snapshot: smartnode snapshot list"));
        }
        if source.node == target.node {
            return Ok(false);
        }
        self.probe_for_restore(target.node, &snapshot).await?;
        if !write.dry_run {
            self.hold_snapshot(&snapshot).await?;
            self.transfer_snapshot(write, &snapshot, target.node).await?;
        }
        Ok(true)
    }

    /// Keeps a scheduled snapshot from expiring during its transfer. The client's retries renew the hold.
    async fn hold_snapshot(&self, snapshot: &VolumeRecord) -> Result<()> {
        let soon_ms = self.cluster.ledger().now_ms() + SNAPSHOT_HOLD_MS / 2;
        if snapshot.options.scheduled.as_ref().is_some_and(|mark| !mark.is_held(soon_ms)) {
            self.cluster.submit(MaintenanceCommand::HoldSnapshot { snapshot: snapshot.id }.into()).await?;
        }
        Ok(())
    }

    /// Requests the snapshot's status from a node. This also proves that the node is up, whereas membership takes a
    /// while to detect a failure.
    async fn probe_for_restore(&self, node: NodeId, snapshot: &VolumeRecord) -> Result<Option<VolumeStatus>> {
        for _ in 0..PROBE_ATTEMPTS {
            if node != self.cluster.me() && liveness(&self.cluster, node).0 == Liveness::Down {
                break;
            }
            let mut reports = status::query_all(self, [(node, vec![snapshot.id])].into()).await;
            if let Some(mut report) = reports.remove(&node) {
                return Ok(report.pop());
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        let message =
            format!("cannot restore snapshot {}: {} is unreachable", snapshot.name, self.cluster.node_name(node));
        Err(Failure::new(Code::Volume, message)
            .hint("the volume and its copies are unchanged; retry when the node is back"))
    }

    /// Moves the snapshot to node `to`. The transfer outlives the request, and a repeated request waits for the same
    /// transfer.
    async fn transfer_snapshot(&self, write: &Write, snapshot: &VolumeRecord, to: NodeId) -> Result<()> {
        let scope = format!("snapshot transfer from epoch {} to {to}", snapshot.primary.map_or(0, |it| it.epoch));
        let request = IdempotentRequest::new(&scope, IdempotencyKey(snapshot.id.0), &[]);
        let (manager, record) = (self.shared(), snapshot.clone());
        let subject = ("move-volume", Some(&snapshot.tenant), snapshot.name.as_str());
        let started = self.requests.spawn_operation((write, Some(request)), subject, move |progress| async move {
            progress.set_phase("sync", 100);
            let moving = Box::pin(move_volume(&manager, &record, to));
            let result = with_move_progress(&manager, record.id, &progress, moving).await;
            progress.finish(result);
        })?;
        let operations = self.requests.operations();
        let finished = || operations.get(started.id).filter(|view| view.state != OperationState::Running);
        let mut changes = operations.watch();
        let wait = async { while finished().is_none() && changes.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(API_WAIT_MAX, wait).await;
        let Some(operation) = finished() else {
            let message = format!("snapshot {} is still being moved to the volume's node", snapshot.name);
            return Err(
                Failure::new(Code::SnapshotInTransit, message).hint("the volume is unchanged; repeat the restore")
            );
        };
        if let Some(error) = operation.error {
            return Err(error.into());
        }
        // The transfer may have finished before this replica saw the snapshot's new primary.
        self.cluster.ledger().linearizable().await?;
        Ok(wait_settled(&self.cluster, snapshot).await?)
    }
}

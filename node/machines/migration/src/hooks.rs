//! The migration steps that the agent and the volume manager call.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::MachineRecord;
use fabric::{MachineId, NodeId, Refusal};
use smartnode_agent::MigrationHooks;
use smartnode_cluster::Progress;
use smartnode_runtime::Launch;
use smartnode_volumes::MachineMover;

use crate::eviction::{self, Eviction};
use crate::graceful::Policy;
use crate::incoming;
use crate::migrator::Migrator;

#[async_trait]
impl MigrationHooks for Migrator {
    async fn adopt_staged_disk(&self, record: &MachineRecord, launch: &Launch) -> Result<(), Refusal> {
        incoming::adopt_disk(self, record, launch).await
    }

    fn clear_markers(&self, machine: MachineId, epoch: u64) -> Result<(), Refusal> {
        incoming::clear_markers(self, machine, epoch)
    }

    fn guest_resume_command(&self, machine: MachineId) -> Result<String, Refusal> {
        incoming::resume_guest_command(self, machine)
    }

    async fn move_to(self: Arc<Self>, record: &MachineRecord, to: NodeId, progress: &Progress) -> Result<(), Refusal> {
        self.migrate(record, to, progress).await
    }
}

#[async_trait]
impl MachineMover for Migrator {
    async fn move_machine_to(
        self: Arc<Self>,
        record: &MachineRecord,
        to: NodeId,
        progress: &Progress,
    ) -> Result<(), Refusal> {
        self.migrate(record, to, progress).await
    }

    async fn move_stranded(self: Arc<Self>) -> Result<(), Refusal> {
        let cluster = &self.cluster;
        let evictions = cluster.ledger().read(|state| {
            let groups = eviction::migration_groups(state, state.stranded_machines(cluster.me())).into_iter();
            let first = groups.filter_map(|group| group.into_iter().next());
            first.map(|record| Eviction { record, from: cluster.me(), to: None }).collect::<Vec<_>>()
        });
        if evictions.is_empty() {
            return Ok(());
        }
        let progress = self.requests.operations().begin("follow", None, cluster.name().as_str())?;
        let moved =
            eviction::move_all_with(&self, evictions, Policy::forced(Some(0), Some(Duration::ZERO)), &progress).await;
        match &moved {
            Ok(()) => progress.succeed(),
            Err(refusal) => progress.fail(refusal.clone()),
        }
        moved
    }
}

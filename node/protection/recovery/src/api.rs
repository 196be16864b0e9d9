//! The admin API for cluster backups and quorum recovery.

mod handlers;

use std::sync::{Arc, Weak};

use fabric::Code;
use fabric::model::{BackupPlan, BackupSchedule, Retention};
use futures_util::stream::BoxStream;
use raft_store::command::{Command, SettingCommand};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    BackUpCluster, BackupLineage, CreateBackup, Recovery, UpdateBackupSchedule, VolumeBackups,
};
use smartnode_volumes::{
    ScheduleSecrets, backup_lineages, build_backup_plan, check_backup_target, load_cluster_backup_secrets,
};

use crate::backup::{self, ClusterBackups, ImageScope};
use crate::quorum_loss;

fn no_schedule() -> Failure {
    Failure::new(Code::NotFound, "no cluster backup schedule is configured")
        .hint("smartnode backup --to s3://BUCKET/PREFIX --every 1d")
}

impl ClusterBackups {
    fn plan(&self) -> Option<Box<BackupPlan>> {
        self.requests.cluster().ledger().read(|state| state.backup_schedule().map(BackupSchedule::to_plan))
    }

    fn plan_view(&self, plan: &BackupPlan) -> VolumeBackups {
        let cluster = self.requests.cluster();
        let view = VolumeBackups {
            lineage: cluster.ledger().read(backup_lineages).pop(),
            ..BackupSchedule::from_plan(plan).into()
        };
        load_cluster_backup_secrets(cluster, plan).unwrap_or_default().add_to(view)
    }

    async fn save_plan(&self, write: &Write, plan: Option<Box<BackupPlan>>) -> Result<Option<VolumeBackups>> {
        self.requests.write(write, Command::Setting(Box::new(SettingCommand::BackUp { plan: plan.clone() }))).await?;
        // A dry run has not written the plan to the ledger.
        let saved = if write.dry_run { plan } else { self.plan() };
        Ok(saved.map(|plan| self.plan_view(&plan)))
    }
}

impl ClusterBackups {
    /// Recovers from the loss of a majority using this node's ledger replica. The `dead` nodes are removed permanently.
    pub async fn recover(&self, write: &Write, dead: &[String]) -> Result<Recovery> {
        let actor = self.requests.actor(&write.caller)?;
        quorum_loss::recover(self.requests.cluster(), actor, dead, write.dry_run).await
    }

    /// Streams a cluster backup as frames.
    pub async fn backup(&self, request: CreateBackup) -> Result<BoxStream<'static, Vec<u8>>> {
        backup::create(self, ImageScope::new(request.images, request.no_images)?).await
    }

    /// The schedule of the cluster's own backups.
    pub async fn backup_schedule(&self) -> Result<VolumeBackups> {
        self.plan().map(|plan| self.plan_view(&plan)).ok_or_else(no_schedule)
    }
}

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<ClusterBackups>) -> Vec<Route> {
    let mut routes = vec![
        bind_method(ops::SetClusterSchedule, handle, ClusterBackups::set_schedule),
        bind_method(ops::UpdateClusterSchedule, handle, ClusterBackups::update_schedule),
        bind_method(ops::GetLineage, handle, ClusterBackups::get_lineage),
    ];
    routes.extend(handlers::routes(handle));
    routes
}

impl ClusterBackups {
    async fn set_schedule(
        self: Arc<Self>,
        write: Write,
        JsonBody(params): JsonBody<BackUpCluster>,
    ) -> Result<OrNoContent<Json<VolumeBackups>>> {
        require_operator(&write.caller)?;
        let BackUpCluster { place: target, every_ms, keep, keep_hourly, keep_daily, keep_weekly, images, no_images } =
            params;
        ImageScope::new(images, no_images)?;
        let periods = Retention { last: 0, hourly: keep_hourly, daily: keep_daily, weekly: keep_weekly };
        let config = target.clone().map(|target| ScheduleSecrets {
            target,
            images,
            no_images,
            periods,
            ..ScheduleSecrets::default()
        });
        let cluster = self.requests.cluster();
        let plan = config
            .map(|config| build_backup_plan(cluster, &cluster.id().to_string(), config, (every_ms, keep)))
            .transpose()?;
        target.map_or(Ok(()), |target| check_backup_target(cluster, &target))?;
        Ok(OrNoContent(self.save_plan(&write, plan).await?.map(Json)))
    }

    async fn update_schedule(
        self: Arc<Self>,
        write: Write,
        JsonBody(update): JsonBody<UpdateBackupSchedule>,
    ) -> Result<Json<VolumeBackups>> {
        require_operator(&write.caller)?;
        let for_volumes =
            [("group", update.group.is_some()), ("before", update.before.is_some()), ("after", update.after.is_some())];
        if let Some((field, _)) = for_volumes.into_iter().find(|(_, is_set)| *is_set) {
            return Err(Failure::invalid(field, "set", "no value for a cluster backup"));
        }
        ImageScope::new(update.images.unwrap_or_default(), update.no_images)?;
        let cluster = self.requests.cluster();
        cluster.ledger().linearizable().await?;
        let current = self.plan().ok_or_else(no_schedule)?;
        let mut secrets = load_cluster_backup_secrets(cluster, &current)?;
        let sets_target = update.place.is_some();
        let plan = secrets.update(cluster, &cluster.id().to_string(), BackupSchedule::from_plan(&current), update)?;
        if sets_target {
            check_backup_target(cluster, &secrets.target)?;
        }
        self.save_plan(&write, Some(plan)).await?.map(Json).ok_or_else(no_schedule)
    }

    async fn get_lineage(self: Arc<Self>, read: Read) -> Result<Json<BackupLineage>> {
        require_operator(&read.caller)?;
        self.requests.prepare_read(&read).await?;
        let cluster = self.requests.cluster();
        Ok(Json(BackupLineage { cluster: cluster.id().to_string(), lineages: cluster.ledger().read(backup_lineages) }))
    }
}

//! Scheduled cluster backups, run by the leader.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{BackupPlan, BackupSchedule, RaftRole};
use fabric::{BoxFuture, Code, Refusal};
use futures_util::StreamExt;
use raft_store::command::{Command, SettingCommand};
use raft_store::state::Topic;
use smartnode_backup_format::targets::{BackupOptions, StoredBackup, store_backup};
use smartnode_repository::{BackupEnv, LockEpoch, LockHolder};
use smartnode_volumes::{
    BACKUP_POLL_INTERVAL, load_cluster_backup_secrets, next_backup_due_ms, open_backup_target, parse_write_key,
};

use super::{ClusterBackups, ImageScope};

impl ClusterBackups {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![Box::pin(run(self.clone()))]
    }
}

/// Runs scheduled backups whenever this node is the leader. Returns when the node stops.
async fn run(backups: Arc<ClusterBackups>) {
    let cluster = backups.requests.cluster();
    let mut changes = cluster.ledger().watch(&[Topic::Settings]);
    loop {
        let now_ms = cluster.ledger().now_ms();
        let plan = cluster.ledger().read(|state| state.backup_schedule().map(BackupSchedule::to_plan));
        let due_ms = plan.as_deref().and_then(|plan| next_backup_due_ms(BackupSchedule::from_plan(plan), now_ms));
        let wait = due_ms.map_or(BACKUP_POLL_INTERVAL, |due_ms| {
            Duration::from_millis(due_ms.saturating_sub(now_ms)).min(BACKUP_POLL_INTERVAL)
        });
        let is_leader = || cluster.ledger().status().role == RaftRole::Leader;
        if let Some(plan) = plan.filter(|_| wait.is_zero() && is_leader()) {
            if let Err(refusal) = run_due(&backups, &plan).await {
                tracing::info!(reason = %refusal, "failed to run the scheduled cluster backup; retrying");
                tokio::time::sleep(BACKUP_POLL_INTERVAL).await;
            }
            continue;
        }
        tokio::select! {
            biased;
            () = tokio::time::sleep(if wait.is_zero() { BACKUP_POLL_INTERVAL } else { wait }) => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Creates the backup that is due and records the result in the ledger.
async fn run_due(backups: &ClusterBackups, plan: &BackupPlan) -> Result<(), Refusal> {
    let cluster = backups.requests.cluster();
    // Confirm leadership with a quorum first, since this node may have been deposed without noticing.
    cluster.ledger().linearizable().await?;
    let (created_ms, problem) = match create_and_upload(backups, plan).await {
        Ok(StoredBackup { created_ms, warning: rest }) => (Some(created_ms), rest),
        // The repository is locked: a client or a newer leader is writing to it. Retry later instead of recording a
        // failure.
        Err(refusal) if refusal.code == Code::InUse => return Err(refusal),
        Err(refusal) => (None, Some(refusal)),
    };
    if let Some(problem) = &problem {
        tracing::warn!(reason = %problem, "scheduled cluster backup reported an error");
    }
    let report = SettingCommand::BackedUp { created_ms, problem: problem.map(|refusal| refusal.message) };
    let report = cluster.propose(Command::Setting(Box::new(report))).await?;
    // Until this node has applied the result, the same backup would still appear due.
    cluster.wait_for_index(report.index).await;
    Ok(())
}

async fn create_and_upload(backups: &ClusterBackups, plan: &BackupPlan) -> Result<StoredBackup, Refusal> {
    let cluster = backups.requests.cluster();
    let seams = cluster.seams();
    let term = cluster.ledger().status().term;
    let config = load_cluster_backup_secrets(cluster, plan)?;
    let key = parse_write_key(&config.target)?;
    let store = open_backup_target(&config.target, seams.clock.clone())?;
    let env = BackupEnv { clock: seams.clock.clone(), entropy: seams.entropy.clone() };
    let images = ImageScope::new(config.images, config.no_images).map_err(|failure| *failure.refusal)?;
    let frames = super::create(backups, images).await.map_err(|failure| *failure.refusal)?;
    let epoch = Some(LockEpoch { lineage: cluster.ledger().read(|state| state.backup_lineage()), number: term });
    let holder = LockHolder { id: cluster.me().to_string(), name: cluster.name().to_string(), epoch };
    let options = BackupOptions { create_repository: plan.last_ms.is_none(), keep: Some(config.retention(plan)) };
    store_backup(frames.map(Ok::<_, Refusal>), (&store, &key, &env), &holder, options).await
}

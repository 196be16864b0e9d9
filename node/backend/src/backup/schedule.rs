//! Backups of the cluster that the leader makes on a schedule.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{BackupPlan, RaftRole};
use fabric::rpc::Refusal;
use futures_util::StreamExt;
use raft_store::command::{Command, SettingAsk};
use smartnode_backup::places::{Made, Order, put};
use smartnode_kv::Replica;
use smartnode_machines::context::Context;
use smartnode_machines::volumes::backup::{self as volumes, LOOK, secrets};
use smartnode_storage::vault::{Holder, Surroundings};

/// Makes scheduled backups whenever this node is the leader. Returns when the node stops.
pub async fn run(context: Arc<Context>, kv: Replica) {
    let cluster = &context.cluster;
    let mut news = cluster.ledger.changed();
    loop {
        let now_ms = cluster.ledger.now_ms();
        let plan = cluster.ledger.read(|state| state.settings.later.backup.clone());
        let at = plan.as_deref().map(|plan| volumes::due(plan, now_ms));
        let wait = at.map_or(LOOK, |at| Duration::from_millis(at.saturating_sub(now_ms)).min(LOOK));
        let leads = || cluster.ledger.status().part == RaftRole::Leader;
        if let Some(plan) = plan.filter(|_| wait.is_zero() && leads()) {
            if let Err(refusal) = by_schedule(&context, &kv, &plan).await {
                tracing::info!(reason = %refusal, "the cluster is not backed up now");
                tokio::time::sleep(LOOK).await;
            }
            continue;
        }
        tokio::select! {
            biased;
            () = tokio::time::sleep(if wait.is_zero() { LOOK } else { wait }) => {}
            changed = news.changed() => if changed.is_err() { return },
        }
    }
}

/// Makes the backup that is due, and writes the result to the ledger.
async fn by_schedule(context: &Context, kv: &Replica, plan: &BackupPlan) -> Result<(), Refusal> {
    let cluster = &context.cluster;
    // A deposed leader may not know that yet, so a majority is asked first.
    cluster.ledger.linearizable().await?;
    let (made_ms, problem) = match make(context, kv, plan).await {
        Ok(Made { made_ms, rest }) => (Some(made_ms), rest),
        // The previous leader is still writing a backup there.
        Err(refusal) if refusal.code == "in-use" => return Err(refusal),
        Err(refusal) => (None, Some(refusal)),
    };
    if let Some(problem) = &problem {
        tracing::warn!(reason = %problem, "a backup of the cluster is not as it should be");
    }
    let told = SettingAsk::BackedUp { made_ms, problem: problem.map(|refusal| refusal.message) };
    let told = cluster.propose(Command::Setting(Box::new(told))).await?;
    // Until this node has applied the result, it would take the same backup for due again.
    cluster.reached(told.index).await;
    Ok(())
}

async fn make(context: &Context, kv: &Replica, plan: &BackupPlan) -> Result<Made, Refusal> {
    let (cluster, seams) = (&context.cluster, &context.seams);
    let opened = secrets::open_own(cluster, plan)?;
    let key = volumes::keys(&opened.place)?;
    let store = volumes::open(&opened.place, seams.clock.clone())?;
    let around = Surroundings { clock: seams.clock.clone(), entropy: seams.entropy.clone() };
    let frames = super::make((cluster, &context.hosting), kv, opened.images).await;
    let frames = frames.map_err(|failure| *failure.refusal)?;
    let holder = Holder { id: cluster.me.to_string(), name: cluster.name.to_string() };
    let order = Order { first: plan.last_ms.is_none(), keep: Some(plan.keep) };
    put(frames.map(Ok::<_, Refusal>), (&store, &key, &around), &holder, order).await
}

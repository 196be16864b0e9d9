//! Writes the changes that `copies` and `replication` plan, whenever the ledger changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;
use fabric::model::Name;
use raft_store::command::Command;
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::{Liveness, Result, Write};
use smartnode_api_types::failure::Class;
use smartnode_cluster::liveness;
use tokio::time::{Instant, sleep};

use super::copies::{self, CountChange};
use super::replication::{self, ModeChange};
use crate::handle::Protect;

/// Liveness is not in the ledger, so it is polled while a volume waits for a node. Failed writes are retried as often.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The pause after a pass, as a multiple of the time that planning took.
const PAUSE_FACTOR: u32 = 20;

/// Writes the first command that passes a dry run, so that an exhausted quota does not fill the audit log.
async fn submit(protect: &Protect, tenant: &Name, commands: Vec<Command>) -> Result<()> {
    let requests = &protect.parts.requests;
    let caller = protect.controller_caller(tenant);
    let actor = requests.actor(&caller)?;
    let passes = |command: &Command| requests.dry_run_command(actor.clone(), command.clone()).is_ok();
    let Some(command) = commands.into_iter().find(passes) else { return Ok(()) };
    requests.write(&Write { caller, idempotency: None, if_revision: None, dry_run: false }, command).await.map(drop)
}

/// Returns whether a change must be retried.
async fn submit_counts(protect: &Protect, changes: Vec<CountChange>) -> bool {
    let mut is_waiting = false;
    for CountChange { tenant, commands } in changes {
        if let Err(failure) = submit(protect, &tenant, commands).await {
            tracing::debug!(%tenant, reason = %failure.refusal, "failed to set the number of a volume's copies");
            is_waiting = true;
            if matches!(failure.class, Class::Timeout | Class::Unreachable) {
                break;
            }
        }
        tokio::task::yield_now().await;
    }
    is_waiting
}

/// Returns whether a change must be retried.
async fn submit_modes(protect: &Protect, changes: Vec<ModeChange>) -> bool {
    let mut has_hosts: BTreeMap<Vec<String>, bool> = BTreeMap::new();
    let mut is_waiting = false;
    for ModeChange { tenant, constraints, command } in changes {
        // A declaration may be older than the volume, or come from another site.
        if let Some(constraints) = constraints {
            if !has_hosts.contains_key(&constraints) {
                let is_ok = protect.check_sync_hosts(&constraints).await.is_ok();
                has_hosts.insert(constraints.clone(), is_ok);
            }
            if !has_hosts[&constraints] {
                is_waiting = true;
                continue;
            }
        }
        if let Err(failure) = submit(protect, &tenant, vec![command]).await {
            tracing::debug!(%tenant, reason = %failure.refusal, "failed to set a volume's replication mode");
            is_waiting = true;
            if matches!(failure.class, Class::Timeout | Class::Unreachable) {
                break;
            }
        }
        tokio::task::yield_now().await;
    }
    is_waiting
}

fn down_nodes(protect: &Protect, state: &State) -> BTreeSet<NodeId> {
    state.nodes.keys().copied().filter(|node| liveness(&protect.cluster, *node).0 != Liveness::Alive).collect()
}

pub(crate) async fn run(protect: &Arc<Protect>) {
    let topics = [Topic::Policies, Topic::Volumes, Topic::Machines, Topic::Nodes, Topic::Tenants];
    let mut ledger = protect.cluster.ledger().watch(&topics);
    loop {
        ledger.mark_unchanged();
        let started = Instant::now();
        let state = protect.read(State::clone);
        let counts = copies::plan(&state, &down_nodes(protect, &state));
        let modes = replication::plan(&state);
        drop(state);
        let pause = PAUSE_MIN.max(started.elapsed() * PAUSE_FACTOR);
        let mut is_waiting = counts.is_waiting;
        is_waiting |= submit_counts(protect, counts.changes).await;
        is_waiting |= submit_modes(protect, modes).await;
        sleep(pause).await;
        tokio::select! {
            biased;
            changed = ledger.changed() => if changed.is_err() { std::future::pending::<()>().await },
            () = sleep(RETRY_INTERVAL), if is_waiting => {}
        }
    }
}

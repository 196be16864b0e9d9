//! Stops a machine gracefully, unless a forced stop is requested before or during the shutdown.

use std::time::Duration;

use fabric::MachineId;
use raft_store::state::Topic;
use smartnode_runtime::RuntimeError;

use super::launch::STOP_GRACE_PERIOD;
use crate::agent::Agent;

pub(super) async fn stop_machine(agent: &Agent, machine: MachineId) -> Result<(), RuntimeError> {
    let run = agent.runtime.status(machine).await.map_or(u64::MAX, |status| status.requested_restarts);
    tokio::select! {
        biased;
        () = wait_for_kill(agent, machine, run) => agent.runtime.stop(machine, Duration::ZERO).await,
        result = agent.runtime.stop(machine, STOP_GRACE_PERIOD) => result,
    }
}

async fn wait_for_kill(agent: &Agent, machine: MachineId, run: u64) {
    let ledger = agent.cluster.ledger();
    let mut changes = ledger.watch(&[Topic::Machine(machine)]);
    while ledger.read(|state| state.machines.get(&machine)?.spec.options.history.killed_run) < Some(run) {
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

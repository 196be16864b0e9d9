//! Prepares, starts, stops and destroys simulated machines.

use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use smartnode_runtime::traits::MachineLifecycle;
use smartnode_runtime::{FreezeReasons, Launch, RuntimeError};
use tokio::time::sleep;

use super::guests::Stage;
use super::{DiskContent, FakeRuntime, KILL_TIMEOUT, Machine};

const START_LATENCY: Duration = Duration::from_millis(30);
const STOP_LATENCY: Duration = Duration::from_millis(20);

#[async_trait]
impl MachineLifecycle for FakeRuntime {
    async fn prepare(&self, launch: &Launch) -> Result<(), RuntimeError> {
        let id = launch.id;
        self.with_machines(|machines| {
            if machines.get(&id).is_some_and(|machine| machine.up) {
                let hint = "stop it first".to_owned();
                return Err(RuntimeError::State { id, state: "up".to_owned(), hint });
            }
            let (launch, deadline) = (launch.clone(), launch.lease_deadline);
            self.kernel.update_counts(|counts| counts.runs += 1);
            let empty = DiskContent { created_epoch: launch.epoch, writes: 0 };
            let fresh = Machine {
                disk: machines.get(&id).map_or(empty, |machine| machine.disk),
                stage: Stage::of(&launch),
                run_id: self.kernel.counts().runs,
                launch,
                up: false,
                frozen: FreezeReasons::default(),
                deadline,
                started_ms: None,
                reason: None,
                supervisor_lost: false,
                queued_commands: Vec::new(),
            };
            machines.insert(id, fresh);
            Ok(())
        })?;
        self.notify();
        Ok(())
    }

    async fn start(&self, launch: &Launch) -> Result<(), RuntimeError> {
        let id = launch.id;
        let running_epoch = self.with_machines(|machines| {
            let up = machines.get(&id).filter(|machine| machine.up);
            Ok(up.map(|machine| machine.launch.epoch))
        })?;
        match running_epoch {
            Some(epoch) if epoch == launch.epoch => return Ok(()),
            Some(epoch) => {
                let (state, hint) = (format!("up at epoch {epoch}"), "stop it first".to_owned());
                return Err(RuntimeError::State { id, state, hint });
            }
            None => self.prepare(launch).await?,
        }
        sleep(START_LATENCY).await;
        if self.kernel.take_start_failure() {
            self.kernel.update_counts(|counts| counts.failed_starts += 1);
            self.trace(id, "failed to start");
            let reason = "failed to start the process (simulated)".to_owned();
            return Err(RuntimeError::Start { id, reason });
        }
        let started_ms = self.clock.wall().as_millis() as u64;
        self.with_machine(id, |machine| {
            (machine.up, machine.started_ms) = (true, Some(started_ms));
            Ok(())
        })?;
        self.trace(id, format_args!("started in epoch {}", launch.epoch));
        self.notify();
        Ok(())
    }

    async fn stop(&self, id: MachineId, grace: Duration) -> Result<(), RuntimeError> {
        self.wait_for_supervisor(grace + KILL_TIMEOUT).await;
        sleep(STOP_LATENCY).await;
        self.with_machine(id, |machine| {
            if machine.up {
                machine.terminate("stopped");
            }
            Ok(())
        })?;
        self.trace(id, "stopped");
        self.notify();
        Ok(())
    }

    async fn destroy(&self, id: MachineId) -> Result<(), RuntimeError> {
        // A VM has no persistent state outside its volumes, so no data is destroyed.
        if let Some(machine) = self.remove_machine(id).await?.filter(|machine| !machine.launch.spec.options.is_vm()) {
            let mut destroyed = self.kernel.destroyed.lock();
            destroyed.push((id, machine.launch.epoch));
        }
        self.trace(id, "destroyed");
        Ok(())
    }
}

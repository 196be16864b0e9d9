//! Freezes and fences simulated machines, and changes their lease deadlines.

use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use smartnode_runtime::RuntimeError;
use smartnode_runtime::traits::MachineLeases;

use super::{FakeRuntime, SupervisorCommand};

#[async_trait]
impl MachineLeases for FakeRuntime {
    async fn freeze(&self, id: MachineId) -> Result<(), RuntimeError> {
        self.trace(id, "frozen on request");
        self.call_supervisor(id, SupervisorCommand::Freeze, "freeze").await.map(drop)
    }

    async fn thaw(&self, id: MachineId) -> Result<(), RuntimeError> {
        self.trace(id, "thawed on request");
        self.call_supervisor(id, SupervisorCommand::Thaw, "thaw").await.map(drop)
    }

    async fn renew(&self, id: MachineId, deadline: Duration, thaw: bool) -> Result<(), RuntimeError> {
        if self.call_supervisor(id, SupervisorCommand::Renew { deadline, thaw }, "renew").await? {
            self.kernel.update_counts(|counts| counts.thawed += 1);
            self.trace(id, "thawed after lease renewal");
        }
        Ok(())
    }

    async fn shorten_lease(&self, id: MachineId, deadline: Duration) -> Result<(), RuntimeError> {
        self.call_supervisor(id, SupervisorCommand::Shorten(deadline), "shorten").await.map(drop)
    }

    async fn fence(&self, id: MachineId) -> Result<bool, RuntimeError> {
        let killed = self.with_machine(id, |machine| {
            let runs = machine.is_running();
            if runs {
                machine.terminate("its supervisor was killed");
                machine.supervisor_lost = true;
            }
            Ok(runs)
        })?;
        if killed {
            self.kernel.update_counts(|counts| counts.fenced += 1);
            self.trace(id, "fenced");
            self.notify();
        }
        Ok(killed)
    }
}

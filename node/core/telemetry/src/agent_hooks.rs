//! The telemetry operations that the agent calls.

use async_trait::async_trait;
use fabric::MachineId;
use smartnode_agent::TelemetryHooks;

use crate::handle::Telemetry;
use crate::logs::ship::flush_machine;

#[async_trait]
impl TelemetryHooks for Telemetry {
    fn cpu_millis(&self, machine: MachineId) -> Option<u64> {
        self.history.cpu_millis(machine)
    }

    fn has_lost_logs(&self, machine: MachineId) -> bool {
        self.logs.has_lost_lines(machine, self.cluster.clock().boottime())
    }

    async fn flush_logs(&self, machine: MachineId) {
        flush_machine(self, machine).await;
    }
}

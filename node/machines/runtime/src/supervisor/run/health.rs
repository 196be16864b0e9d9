//! The supervisor's health handling: runs checks, determines readiness and restarts an unhealthy process.

use std::time::Duration;

use fabric::model::{Health, MachineState, Restart};

use super::Supervisor;
use crate::limits::READY_UPTIME;
use crate::supervisor::health_checker::NextCheck;
use crate::supervisor::log_error;

/// Default stop grace period for an unhealthy process.
const UNHEALTHY_GRACE: Duration = Duration::from_secs(10);

impl Supervisor {
    /// Starts a health check if one is due. Returns the next wakeup time.
    pub(super) fn poll_health(&mut self, now: Duration) -> Option<Duration> {
        let is_stopping = self.kill_at.or(self.health_kill_at).is_some();
        let checkable = self.status.state == MachineState::Running && !self.should_freeze() && !is_stopping;
        let checks = self.checks.as_mut()?;
        let (Some(machine), Some(namespaces), true) = (&self.machine, &self.namespaces, checkable) else {
            checks.pause(now);
            return None;
        };
        match checks.poll_next_check(now) {
            NextCheck::At(at) => Some(at),
            NextCheck::AfterExit => None,
            NextCheck::Now => {
                if let Err(error) = checks.spawn_check(now, &self.launch, machine.pid, &namespaces.network) {
                    log_error(&error);
                }
                match checks.poll_next_check(now) {
                    NextCheck::At(at) => Some(at),
                    NextCheck::Now | NextCheck::AfterExit => None,
                }
            }
        }
    }

    /// A machine is ready when its health check passes. Without one, it needs a short uptime and its port check, if any.
    /// Returns the next wakeup time.
    pub(super) fn update_readiness(&mut self, now: Duration) -> Option<Duration> {
        let running = self.status.state == MachineState::Running && !self.should_freeze();
        let health = self.checks.as_ref().and_then(|it| it.reported_health(self.status.state == MachineState::Running));
        let ready_at = self.running_since + READY_UPTIME;
        self.status.health = health;
        self.status.ready = Some(running && health.map_or(now >= ready_at, |health| health == Health::Healthy));
        (running && health.is_none() && now < ready_at).then_some(ready_at)
    }

    /// Handles a finished health check. Stops an unhealthy process if its restart policy will start it again.
    pub(super) fn on_check_result(&mut self, now: Duration) {
        let Some(checks) = self.checks.as_ref().filter(|_| self.status.state == MachineState::Running) else { return };
        if checks.health() != Health::Unhealthy {
            self.status.reason = None;
            return;
        }
        self.status.reason = Some(checks.failure_reason());
        let Some(machine) =
            self.machine.as_ref().filter(|_| checks.needs_restart(now) && self.health_kill_at.is_none())
        else {
            return;
        };
        if self.launch.spec.restart != Restart::Never {
            machine.signal(self.launch.stop_signal());
            let configured = self.launch.spec.options.stop_timeout_ms.map(Duration::from_millis);
            self.health_kill_at = Some(now + configured.unwrap_or(UNHEALTHY_GRACE));
        }
    }

    /// Resets the health state after an exit. Returns whether the process was stopped for being unhealthy.
    pub(super) fn reset_health(&mut self) -> bool {
        let was_unhealthy = self.health_kill_at.take().is_some();
        if !was_unhealthy && !self.killed && self.status.health == Some(Health::Unhealthy) {
            // The process exited on its own, so the failed checks are not the reason.
            self.status.reason = None;
        }
        (self.status.health, self.status.ready) = (None, Some(false));
        was_unhealthy
    }
}

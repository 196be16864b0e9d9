//! A machine's init process, health checks and past runs.

use fabric::model;
use serde::{Deserialize, Serialize};

/// The kind of machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MachineKind {
    /// A container that shares the host's kernel.
    #[default]
    Container,
    /// A virtual machine, with a kernel of its own.
    Vm,
}

impl MachineKind {
    pub fn is_default(&self) -> bool {
        *self == MachineKind::default()
    }
}

impl From<MachineKind> for model::MachineKind {
    fn from(kind: MachineKind) -> Self {
        if kind == MachineKind::Vm { Self::Vm } else { Self::Container }
    }
}

impl From<model::MachineKind> for MachineKind {
    fn from(kind: model::MachineKind) -> Self {
        if kind == model::MachineKind::Vm { Self::Vm } else { Self::Container }
    }
}

/// Which process is pid 1 of a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Init {
    /// Uses the built-in init unless the command needs to be pid 1, as systemd does.
    #[default]
    Auto,
    /// The built-in init, which reaps orphans and forwards signals.
    Reaper,
    /// The command itself.
    Program,
    /// The command itself, set up for systemd: with its own cgroups, and `/run` and `/tmp` in memory.
    Systemd,
}

impl Init {
    pub fn is_default(&self) -> bool {
        *self == Init::default()
    }
}

convert_variants!(Init => model::Init, and back: Auto, Reaper, Program, Systemd);

/// A machine's health check. Unset fields use the image's values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// The check to run: `["CMD", PROGRAM, ARG...]`, `["CMD-SHELL", LINE]`, `["TCP", PORT]`, `["HTTP", PORT, PATH]` or
    /// `["NONE"]`. Empty uses the image's check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    /// Interval between checks. 0 uses the image's value, or 30 s.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub interval_ms: u64,
    /// Timeout of one check. 0 uses the image's value, or 30 s.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub timeout_ms: u64,
    /// Failures within this period after the start are ignored.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub start_period_ms: u64,
    /// Consecutive failures that mark the machine unhealthy. 0 uses the image's value, or 3.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub retries: u64,
    /// Leave an unhealthy process running instead of restarting it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub report_only: bool,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl HealthCheck {
    /// Whether no field overrides the image.
    pub fn is_default(&self) -> bool {
        *self == HealthCheck::default()
    }
}

impl From<HealthCheck> for model::HealthCheck {
    fn from(check: HealthCheck) -> Self {
        let HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only } = check;
        model::HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only, port_groups: vec![] }
    }
}

impl From<model::HealthCheck> for HealthCheck {
    fn from(check: model::HealthCheck) -> Self {
        let model::HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only, .. } = check;
        HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only }
    }
}

/// The result of a machine's health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// No check has passed yet.
    Starting,
    /// Recent checks passed.
    Healthy,
    /// Too many consecutive checks failed.
    Unhealthy,
}

convert_variants!(model::Health => Health: Starting, Healthy, Unhealthy);

/// A finished run of a machine's main process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PastRun {
    /// Start time, or 0 if the process did not start.
    pub started_ms: u64,
    /// Exit time.
    pub ended_ms: u64,
    /// Exit code, or 128 + signal.
    pub exit_code: i32,
    /// Why the process exited.
    pub reason: String,
    /// The last lines of output.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_lines: Vec<String>,
}

impl From<model::PastRun> for PastRun {
    fn from(run: model::PastRun) -> Self {
        let model::PastRun { started_ms, ended_ms, exit_code, reason, last_lines } = run;
        PastRun { started_ms, ended_ms, exit_code, reason, last_lines }
    }
}

//! The init process of a machine, and the health and past runs of its program.

use fabric::model;
use serde::{Deserialize, Serialize};

/// What a machine is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MachineKind {
    /// Programs on the kernel of their host.
    #[default]
    Container,
    /// A virtual machine, with a kernel of its own.
    Vm,
}

impl MachineKind {
    /// Whether it is the default.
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
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Init {
    /// One of the fabric's, unless the machine's program is one that has to be pid 1, such as systemd.
    #[default]
    Auto,
    /// One of the fabric's, which reaps what the program leaves behind and passes signals on.
    Reaper,
    /// The program itself.
    Program,
    /// The program itself, which is systemd: with control groups of its own, and `/run` and `/tmp` in memory.
    Systemd,
}

impl Init {
    /// Whether it is the default.
    pub fn is_default(&self) -> bool {
        *self == Init::default()
    }
}

impl From<Init> for model::Init {
    fn from(init: Init) -> Self {
        match init {
            Init::Auto => model::Init::Auto,
            Init::Reaper => model::Init::Reaper,
            Init::Program => model::Init::Program,
            Init::Systemd => model::Init::Systemd,
        }
    }
}

impl From<model::Init> for Init {
    fn from(init: model::Init) -> Self {
        match init {
            model::Init::Auto => Init::Auto,
            model::Init::Reaper => Init::Reaper,
            model::Init::Program => Init::Program,
            model::Init::Systemd => Init::Systemd,
        }
    }
}

/// How a machine's health is checked. Where it is silent, the image decides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// `["CMD", PROGRAM, ARG...]`, `["CMD-SHELL", LINE]`, `["TCP", PORT]`, `["HTTP", PORT, PATH]` or `["NONE"]`; empty means the
    /// image's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    /// Between two checks; 0 means the image's, or 30 s.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub interval_ms: u64,
    /// A check that takes longer has failed; 0 means the image's, or 30 s.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub timeout_ms: u64,
    /// Checks that fail so soon after the start do not count.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub start_period_ms: u64,
    /// So many failures in a row make it unhealthy; 0 means the image's, or 3.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub retries: u64,
    /// An unhealthy program is left running instead of being started again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub report_only: bool,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl HealthCheck {
    /// Whether it leaves everything to the image.
    pub fn is_default(&self) -> bool {
        *self == HealthCheck::default()
    }
}

impl From<HealthCheck> for model::HealthCheck {
    fn from(check: HealthCheck) -> Self {
        let HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only } = check;
        model::HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only }
    }
}

impl From<model::HealthCheck> for HealthCheck {
    fn from(check: model::HealthCheck) -> Self {
        let model::HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only } = check;
        HealthCheck { test, interval_ms, timeout_ms, start_period_ms, retries, report_only }
    }
}

/// What the health checks of a machine say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// No check has passed yet.
    Starting,
    /// The last ones passed.
    Healthy,
    /// Too many failed in a row.
    Unhealthy,
}

impl From<model::Health> for Health {
    fn from(health: model::Health) -> Self {
        match health {
            model::Health::Starting => Health::Starting,
            model::Health::Healthy => Health::Healthy,
            model::Health::Unhealthy => Health::Unhealthy,
        }
    }
}

/// A run of a machine's program that is over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PastRun {
    /// When it began; 0 when the program did not start.
    pub started_ms: u64,
    /// When it ended.
    pub ended_ms: u64,
    /// Exit code, or 128 + signal.
    pub exit_code: i32,
    /// Why it ended.
    pub reason: String,
    /// What it printed last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_lines: Vec<String>,
}

impl From<model::PastRun> for PastRun {
    fn from(run: model::PastRun) -> Self {
        let model::PastRun { started_ms, ended_ms, exit_code, reason, last_lines } = run;
        PastRun { started_ms, ended_ms, exit_code, reason, last_lines }
    }
}

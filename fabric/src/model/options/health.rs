//! Machine health checks and their results.

use std::time::Duration;

use crate::limits::{COMMAND_ARGS_MAX, COMMAND_BYTES_MAX};
use crate::model::check::Invalid;
use crate::model::check::rule::{check_arguments, invalid};
use crate::reason;

/// Upper limit for all health check durations.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// Shortest time between two health checks.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Health check configuration. Unset fields are inherited from the image.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct HealthCheck {
    /// Docker's syntax (`CMD` with arguments, `CMD-SHELL` with a shell command, `NONE`), or `TCP` with a port, or
    /// `HTTP` with a port and path. Empty uses the image's check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    /// 0 uses the image's value, or else 30 s.
    #[serde(skip_serializing_if = "is_zero")]
    pub interval_ms: u64,
    /// 0 uses the image's value, or else 30 s.
    #[serde(skip_serializing_if = "is_zero")]
    pub timeout_ms: u64,
    /// Grace period after the start during which failures are ignored.
    #[serde(skip_serializing_if = "is_zero")]
    pub start_period_ms: u64,
    /// Consecutive failures before the machine is unhealthy; 0 uses the image's value, or else 3.
    #[serde(skip_serializing_if = "is_zero")]
    pub retries: u64,
    /// Keeps an unhealthy machine running instead of restarting it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub report_only: bool,
    /// Replaces `test` with a [`Probe::Ports`]. Set by the node at start; never stored in the ledger.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub port_groups: Vec<Vec<u16>>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// A single health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Runs a command in the machine; healthy on exit code 0.
    Exec(Vec<String>),
    /// Connects to a TCP port of the machine.
    Tcp(u16),
    /// Sends an HTTP request; healthy on status 200 to 399.
    Http(u16, String),
    /// Passes when one TCP port of each group accepts a connection. Ends with its first success.
    Ports(Vec<Vec<u16>>),
}

/// A health check's `test` is malformed. The message lists the accepted forms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(r#"["CMD", PROGRAM, ARG...], ["CMD-SHELL", LINE], ["TCP", PORT], ["HTTP", PORT, PATH] or ["NONE"]"#)]
pub struct InvalidProbe;

impl HealthCheck {
    /// Default time between two checks, and default time-out of a check.
    const DEFAULT_DURATION: Duration = Duration::from_secs(30);
    /// Default number of failures in a row that make a machine unhealthy.
    const DEFAULT_RETRIES: u64 = 3;
    /// Default time for a process to open its ports.
    const PORTS_START_PERIOD_MS: u64 = 120_000;
    /// Interval and time-out of a port check.
    const PORTS_INTERVAL_MS: u64 = 2_000;

    pub fn is_default(&self) -> bool {
        *self == HealthCheck::default()
    }

    /// The check to run; none when there is nothing to check.
    ///
    /// # Errors
    /// When `test` has none of the accepted forms.
    pub fn probe(&self) -> Result<Option<Probe>, InvalidProbe> {
        let args: Vec<&str> = self.test.iter().map(String::as_str).collect();
        let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0).ok_or(InvalidProbe);
        Ok(Some(match args[..] {
            [] if !self.port_groups.is_empty() => Probe::Ports(self.port_groups.clone()),
            [] | ["NONE"] => return Ok(None),
            ["CMD", program, ..] if !program.is_empty() => Probe::Exec(self.test[1..].to_vec()),
            ["CMD-SHELL", line] => Probe::Exec(["/bin/sh", "-c", line].map(str::to_owned).to_vec()),
            ["TCP", number] => Probe::Tcp(port(number)?),
            ["HTTP", number] => Probe::Http(port(number)?, "/".to_owned()),
            ["HTTP", number, path] if path.starts_with('/') && !path.contains(|c: char| c.is_control() || c == ' ') => {
                Probe::Http(port(number)?, path.to_owned())
            }
            _ => return Err(InvalidProbe),
        }))
    }

    /// Fills unset fields from the image, then from the defaults. Returns an empty check if there is nothing to run.
    pub fn with_defaults(&self, image: &HealthCheck) -> HealthCheck {
        if !self.port_groups.is_empty() {
            return self.as_port_check();
        }
        let test = if self.test.is_empty() { &image.test } else { &self.test };
        if matches!(test.first().map(String::as_str), None | Some("NONE")) {
            return HealthCheck::default();
        }
        let default_ms = Self::DEFAULT_DURATION.as_millis() as u64;
        let first_set =
            |own: u64, image: u64, default: u64| [own, image, default].into_iter().find(|n| *n > 0).unwrap_or(0);
        HealthCheck {
            test: test.clone(),
            // Enforce a minimum of one second, so that an image cannot overload the host with checks.
            interval_ms: first_set(self.interval_ms, image.interval_ms, default_ms).max(1_000),
            timeout_ms: first_set(self.timeout_ms, image.timeout_ms, default_ms),
            start_period_ms: first_set(self.start_period_ms, image.start_period_ms, 0),
            retries: first_set(self.retries, image.retries, Self::DEFAULT_RETRIES),
            report_only: self.report_only,
            port_groups: Vec::new(),
        }
    }

    /// A port check never restarts a process, since its owner has not asked for a check.
    fn as_port_check(&self) -> HealthCheck {
        HealthCheck {
            test: Vec::new(),
            interval_ms: Self::PORTS_INTERVAL_MS,
            timeout_ms: Self::PORTS_INTERVAL_MS,
            start_period_ms: if self.start_period_ms > 0 { self.start_period_ms } else { Self::PORTS_START_PERIOD_MS },
            retries: 1,
            report_only: true,
            port_groups: self.port_groups.clone(),
        }
    }

    pub(in crate::model) fn check(&self) -> Result<(), Invalid> {
        check_arguments("health.test", &self.test, COMMAND_ARGS_MAX, COMMAND_BYTES_MAX)?;
        self.probe().map_err(|forms| invalid("health.test", format!("{:?}", self.test), forms.to_string()))?;
        let interval = Duration::from_millis(self.interval_ms);
        if self.interval_ms > 0 && !(INTERVAL_MIN..=DURATION_MAX).contains(&interval) {
            return Err(invalid("health.interval_ms", self.interval_ms, reason!(IntervalRange)));
        }
        let longest = self.timeout_ms.max(self.start_period_ms);
        if Duration::from_millis(longest) > DURATION_MAX {
            return Err(invalid("health", longest, reason!(HealthTimeRange)));
        }
        match self.retries {
            0..=1_000 => Ok(()),
            retries => Err(invalid("health.retries", retries, "at most 1000")),
        }
    }
}

/// Result of the health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// No check has passed yet.
    Starting,
    /// The last checks have passed.
    Healthy,
    /// Too many checks in a row have failed.
    Unhealthy,
}

/// A finished run of a machine's main process.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct PastRun {
    /// Start time, Unix milliseconds; 0 if the process failed to start.
    pub started_ms: u64,
    /// Exit time, Unix milliseconds.
    pub ended_ms: u64,
    /// Exit code, or 128 + signal.
    pub exit_code: i32,
    /// User-facing exit reason.
    pub reason: String,
    /// The last lines of output.
    pub last_lines: Vec<String>,
}

impl PastRun {
    /// Encodes runs as JSON.
    pub fn encode_all(runs: &[PastRun]) -> Vec<u8> {
        serde_json::to_vec(runs).expect("runs serialize to JSON")
    }

    /// Decodes runs from JSON. Returns an empty list if the data is corrupt.
    pub fn decode_all(text: &[u8]) -> Vec<PastRun> {
        serde_json::from_slice(text).unwrap_or_default()
    }
}

/// Why a node could not read a machine's autoscaling metric. Nodes exchange it as a plain string, for display only.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[error("{0}")]
#[serde(transparent)]
pub struct MetricUnavailable(pub String);

/// Extension fields of a machine status.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct StatusDetails {
    /// Whether the machine is ready to serve: it has stayed up briefly, or passes its health check. `None` if the node
    /// does not report readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// Result of its health checks; none when it has no check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Why the process last exited. Unlike the status reason, it remains after a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<String>,
    /// Recent runs, oldest first. Omitted in machine lists.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub past_runs: Vec<PastRun>,
    /// The autoscaling metric reported by the workload, in thousandths, or the reason why it is unavailable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metric: Option<Result<u64, MetricUnavailable>>,
    /// Whether the machine has open client connections. Only tracked while it is being replaced; `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_use: Option<bool>,
    /// CPU usage between the node's last two samples, in thousandths of a core.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u64>,
    /// Whether log lines were recently rotated out before they could be retained.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_logs: bool,
    /// The requested ulimits that exceed the node's own, each as `NAME=LIMIT` with the limit in force.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub capped_ulimits: Vec<String>,
    /// The version of the machine's running supervisor. `None` if it is older than 0.6, or the node older than 0.7.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supervisor_version: Option<String>,
    /// A guest's addresses from the DHCP servers of its LANs, by VNI.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dhcp_addresses: Vec<(u32, std::net::Ipv4Addr)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(args: &[&str]) -> HealthCheck {
        HealthCheck { test: args.iter().map(|word| (*word).to_owned()).collect(), ..HealthCheck::default() }
    }

    #[test]
    fn parses_docker_tcp_and_http_checks() {
        let program = |args: &[&str]| Ok(Some(Probe::Exec(args.iter().map(|word| (*word).to_owned()).collect())));
        assert_eq!(check(&["CMD", "/check", "-v"]).probe(), program(&["/check", "-v"]));
        assert_eq!(check(&["CMD-SHELL", "a || b"]).probe(), program(&["/bin/sh", "-c", "a || b"]));
        assert_eq!(check(&["TCP", "80"]).probe(), Ok(Some(Probe::Tcp(80))));
        assert_eq!(check(&["HTTP", "80", "/up"]).probe(), Ok(Some(Probe::Http(80, "/up".into()))));
        assert_eq!([check(&[]).probe(), check(&["NONE"]).probe()], [Ok(None), Ok(None)]);
        for bad in [&["CMD"][..], &["TCP", "0"], &["HTTP", "80", "up"], &["HTTP", "80", "/a b"], &["true"]] {
            assert!(check(bad).probe().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn unset_fields_are_inherited_from_the_image() {
        let image = HealthCheck { interval_ms: 5_000, retries: 9, ..check(&["CMD", "/image"]) };
        let own = HealthCheck { retries: 2, ..HealthCheck::default() };
        let both = own.with_defaults(&image);
        assert_eq!(
            (both.test[1].as_str(), both.interval_ms, both.timeout_ms, both.retries),
            ("/image", 5_000, 30_000, 2)
        );
        assert!(
            check(&["NONE"]).with_defaults(&image).is_default()
                && own.with_defaults(&HealthCheck::default()).is_default()
        );
    }

    #[test]
    fn port_check_has_a_start_period_and_restarts_nothing() {
        let own = HealthCheck { port_groups: vec![vec![80]], ..HealthCheck::default() };
        let resolved = own.with_defaults(&check(&["NONE"]));
        assert_eq!(resolved.probe(), Ok(Some(Probe::Ports(vec![vec![80]]))));
        assert_eq!((resolved.start_period_ms, resolved.report_only), (120_000, true));
        let slow = HealthCheck { start_period_ms: 600_000, ..own };
        assert_eq!(slow.with_defaults(&HealthCheck::default()).start_period_ms, 600_000);
    }

    #[test]
    fn past_runs_round_trip_and_ignore_corrupt_data() {
        let runs = [PastRun { exit_code: 3, last_lines: vec!["no luck".into()], ..PastRun::default() }];
        assert_eq!(PastRun::decode_all(&PastRun::encode_all(&runs)), runs);
        assert_eq!(PastRun::decode_all(b"[{"), []);
    }

    #[test]
    fn unavailable_metric_is_serialized_as_a_string() {
        let json = r#"{"metric":{"Err":"timeout"}}"#;
        let details: StatusDetails = serde_json::from_str(json).unwrap();
        assert_eq!(details.metric, Some(Err(MetricUnavailable("timeout".into()))));
        assert_eq!(serde_json::to_string(&details).unwrap(), json);
    }
}

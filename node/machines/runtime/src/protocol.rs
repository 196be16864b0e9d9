//! The line protocol between daemon and supervisor. No IO.
//!
//! After an upgrade, a version N+1 daemon talks to version N supervisors, so keys are only ever added and unknown keys
//! are skipped. Each request is one line; the response is `ok`, `err TEXT`, `unknown REQUEST` or a status line. `watch`
//! turns the connection into a stream of status lines.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use fabric::model::{Health, MachineState, Resources, Restart};

use super::FreezeReasons;
use super::limits::{GRACE_MAX, REASON_BYTES_MAX};
use super::record::nanos;

/// A request from the daemon to a supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    /// Return the current status line.
    Status,
    /// Send a status line now and after every change.
    Watch,
    /// Send the signal, then kill after the grace period. Responds once all processes have exited.
    Stop { signal: i32, grace: Duration },
    /// Freeze the machine. Responds once the kernel confirms.
    Freeze,
    /// Undo `Freeze`.
    Thaw,
    /// Extend the lease deadline.
    Renew {
        /// On `CLOCK_BOOTTIME`.
        deadline: Duration,
        /// Also undo a freeze caused by lease expiry.
        thaw: bool,
    },
    /// Shorten the lease deadline. A later deadline is ignored.
    Shorten {
        /// On `CLOCK_BOOTTIME`.
        deadline: Duration,
    },
    /// Write the launch record again: the one on the disk is damaged.
    RewriteRecord,
    /// Notifies the supervisor of new limits that the daemon has already applied.
    Limits {
        /// Guarantees and caps.
        resources: Resources,
        restart: Restart,
    },
    /// Create an unconnected TCP socket in the machine's network namespace. Its descriptor is sent with `ok`.
    Socket {
        /// IPv6 instead of IPv4.
        v6: bool,
    },
    /// Send a descriptor for the machine's network namespace with `ok`. The namespace stays the same for the
    /// supervisor's lifetime.
    Network,
    /// The network interfaces are ready. A machine with networks waits for this before its first run.
    NetworkReady,
    /// Read the launch again, mount its volumes, and end any freeze. The volumes are passed along with `ok`.
    Reload,
    /// Open a console. The `ok` carries a socket that receives the machine's output from now on. The first message on
    /// that socket carries the descriptor of the machine's stdin, if stdin is open.
    Console,
}

/// The response to an invalid request line.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::From)]
pub(crate) enum BadRequest {
    /// This version has no request of that name.
    Unknown(String),
    #[from]
    Malformed(String),
}

impl fmt::Display for BadRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BadRequest::Unknown(name) => write!(f, "unknown {name:?}"),
            BadRequest::Malformed(reason) => write!(f, "err {reason}"),
        }
    }
}

/// Restart policies, indexed by their protocol number.
const RESTART_POLICIES: [Restart; 3] = [Restart::Always, Restart::OnFailure, Restart::Never];

fn saturating_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::Status => f.write_str("status"),
            Request::Watch => f.write_str("watch"),
            Request::Stop { signal, grace } => write!(f, "stop {signal} {}", grace.as_millis()),
            Request::Freeze => f.write_str("freeze"),
            Request::Thaw => f.write_str("thaw"),
            Request::Renew { deadline, thaw } => write!(f, "renew {} {}", nanos(*deadline), u8::from(*thaw)),
            Request::Shorten { deadline } => write!(f, "shorten {}", nanos(*deadline)),
            Request::RewriteRecord => f.write_str("record"),
            Request::Limits { resources, restart } => {
                let Resources { cpu_millis, memory_bytes, burst_cpu_millis, burst_memory_bytes, pids_max } = resources;
                let caps = (burst_cpu_millis.unwrap_or(0), burst_memory_bytes.unwrap_or(0));
                let policy = RESTART_POLICIES.iter().position(|policy| policy == restart).unwrap_or(0);
                write!(f, "limits {cpu_millis} {memory_bytes} {} {} {pids_max} {policy}", caps.0, caps.1)
            }
            Request::Socket { v6 } => write!(f, "socket {}", if *v6 { 6 } else { 4 }),
            Request::Network => f.write_str("network"),
            Request::NetworkReady => f.write_str("go"),
            Request::Reload => f.write_str("reload"),
            Request::Console => f.write_str("console"),
        }
    }
}

impl FromStr for Request {
    type Err = BadRequest;

    fn from_str(line: &str) -> Result<Self, BadRequest> {
        let mut words = line.split(' ');
        let verb = words.next().unwrap_or_default();
        let mut number = |what: &str| {
            let word = words.next().ok_or_else(|| format!("{verb}: {what} is missing"))?;
            word.parse::<u64>().map_err(|_| format!("{verb}: invalid {what} {word:?}"))
        };
        let request = match verb {
            "status" => Request::Status,
            "watch" => Request::Watch,
            "freeze" => Request::Freeze,
            "thaw" => Request::Thaw,
            "record" => Request::RewriteRecord,
            "network" => Request::Network,
            "go" => Request::NetworkReady,
            "reload" => Request::Reload,
            "console" => Request::Console,
            "stop" => {
                let signal = i32::try_from(number("signal")?).unwrap_or(0);
                if !(1..=64).contains(&signal) {
                    return Err(format!("stop: invalid signal {signal}").into());
                }
                Request::Stop { signal, grace: Duration::from_millis(number("grace")?).min(GRACE_MAX) }
            }
            "renew" => {
                Request::Renew { deadline: Duration::from_nanos(number("deadline")?), thaw: number("thaw")? == 1 }
            }
            "limits" => Request::Limits {
                resources: Resources {
                    cpu_millis: saturating_u32(number("guarantee")?),
                    memory_bytes: number("guarantee")?,
                    burst_cpu_millis: Some(saturating_u32(number("cap")?)).filter(|cap| *cap > 0),
                    burst_memory_bytes: Some(number("cap")?).filter(|cap| *cap > 0),
                    pids_max: saturating_u32(number("cap")?),
                },
                restart: RESTART_POLICIES.get(number("policy")? as usize).copied().unwrap_or_default(),
            },
            "shorten" => Request::Shorten { deadline: Duration::from_nanos(number("deadline")?) },
            "socket" => Request::Socket { v6: number("version")? == 6 },
            other => return Err(BadRequest::Unknown(other.to_owned())),
        };
        match words.next() {
            Some(_) => Err(format!("{verb}: too many arguments").into()),
            None => Ok(request),
        }
    }
}

/// The status of a machine, as its supervisor sends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StatusLine {
    /// State, ignoring freezes.
    pub state: MachineState,
    /// Host PID of the machine's PID 1.
    pub pid: Option<u32>,
    /// Start time, in Unix milliseconds.
    pub started_ms: Option<u64>,
    /// Number of restarts by the restart policy.
    pub restarts: u32,
    /// Exit code of the last run, or 128 + signal.
    pub exit_code: Option<i32>,
    /// Why it is frozen, if it is.
    pub frozen: FreezeReasons,
    pub deadline: Option<Duration>,
    /// Whether the machine is ready. `None` from older supervisors.
    pub ready: Option<bool>,
    pub health: Option<Health>,
    /// The start failed because the lease had expired.
    pub lease_expired: bool,
    /// A subset of the machine's network addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether client source addresses can be preserved. False from older supervisors.
    pub preserves_client_ip: bool,
    /// The supervisor's version. `None` from those before 0.7.
    pub version: Option<String>,
    /// User-facing reason for the state.
    pub reason: Option<String>,
}

impl StatusLine {
    /// The status of a machine without running processes.
    pub(crate) fn down(state: MachineState, reason: Option<String>) -> Self {
        StatusLine {
            state,
            pid: None,
            started_ms: None,
            restarts: 0,
            exit_code: None,
            frozen: FreezeReasons::default(),
            deadline: None,
            ready: None,
            health: None,
            lease_expired: false,
            addresses: vec![],
            preserves_client_ip: false,
            version: None,
            reason,
        }
    }

    /// The state as users see it: a frozen machine is not shown as running.
    pub(crate) fn display_state(&self) -> MachineState {
        let frozen = self.frozen.by_lease || self.frozen.by_request;
        match self.state {
            MachineState::Running | MachineState::Restarting | MachineState::Preparing if frozen => {
                MachineState::Frozen
            }
            // Report this as stopped and not failed: the machine restarts once the node has a lease again, so clients
            // should keep waiting.
            MachineState::Failed if self.lease_expired => MachineState::Stopped,
            state => state,
        }
    }
}

const STATE_NAMES: [(&str, MachineState); 8] = [
    ("pending", MachineState::Pending),
    ("preparing", MachineState::Preparing),
    ("running", MachineState::Running),
    ("frozen", MachineState::Frozen),
    ("restarting", MachineState::Restarting),
    ("stopped", MachineState::Stopped),
    ("exited", MachineState::Exited),
    ("failed", MachineState::Failed),
];

const HEALTH_NAMES: [(&str, Health); 3] =
    [("starting", Health::Starting), ("healthy", Health::Healthy), ("unhealthy", Health::Unhealthy)];

impl fmt::Display for StatusLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = STATE_NAMES.iter().find(|(_, state)| *state == self.state).map_or("failed", |(word, _)| word);
        write!(f, "status v=1 state={state} restarts={}", self.restarts)?;
        write!(f, " by_lease={} by_order={}", u8::from(self.frozen.by_lease), u8::from(self.frozen.by_request))?;
        if let Some(pid) = self.pid {
            write!(f, " pid={pid}")?;
        }
        if let Some(at) = self.started_ms {
            write!(f, " started_ms={at}")?;
        }
        if let Some(code) = self.exit_code {
            write!(f, " exit={code}")?;
        }
        if let Some(deadline) = self.deadline {
            write!(f, " deadline={}", nanos(deadline))?;
        }
        if let Some(ready) = self.ready {
            write!(f, " ready={}", u8::from(ready))?;
        }
        if let Some((word, _)) = HEALTH_NAMES.iter().find(|(_, health)| Some(*health) == self.health) {
            write!(f, " health={word}")?;
        }
        if self.lease_expired {
            f.write_str(" lease_over=1")?;
        }
        if !self.addresses.is_empty() {
            let addresses: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
            write!(f, " addresses={}", addresses.join(","))?;
        }
        if self.preserves_client_ip {
            f.write_str(" clients=1")?;
        }
        if let Some(version) = &self.version {
            write!(f, " release={version}")?;
        }
        match &self.reason {
            // The reason is last, so that it may hold spaces.
            Some(reason) => write!(f, " reason={}", one_line(reason)),
            None => Ok(()),
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParseStatusError {
    #[error("invalid status line {line:?}")]
    NotStatus { line: String },
    #[error("invalid {key} {value:?}: expected a number")]
    InvalidNumber { key: &'static str, value: String },
    #[error("status line has no state")]
    MissingState,
}

impl FromStr for StatusLine {
    type Err = ParseStatusError;

    fn from_str(line: &str) -> Result<Self, ParseStatusError> {
        let rest = line.strip_prefix("status ").ok_or_else(|| ParseStatusError::NotStatus { line: line.to_owned() })?;
        let (fields, reason) = match rest.split_once(" reason=") {
            Some((fields, reason)) => (fields, Some(reason.to_owned())),
            None => (rest, None),
        };
        let get = |key: &str| {
            fields.split(' ').find_map(|field| field.split_once('=').filter(|(k, _)| *k == key).map(|(_, v)| v))
        };
        fn parse_number<T: FromStr>(key: &'static str, value: Option<&str>) -> Result<Option<T>, ParseStatusError> {
            value
                .map(|v| v.parse().map_err(|_| ParseStatusError::InvalidNumber { key, value: v.to_owned() }))
                .transpose()
        }
        let word = get("state").ok_or(ParseStatusError::MissingState)?;
        // An unknown state comes from a newer version. The machine counts as up, since its supervisor responds.
        let state =
            STATE_NAMES.iter().find(|(name, _)| *name == word).map_or(MachineState::Running, |(_, state)| *state);
        Ok(StatusLine {
            state,
            pid: parse_number("pid", get("pid"))?,
            started_ms: parse_number("started_ms", get("started_ms"))?,
            restarts: parse_number("restarts", get("restarts"))?.unwrap_or(0),
            exit_code: parse_number("exit", get("exit"))?,
            frozen: FreezeReasons { by_lease: get("by_lease") == Some("1"), by_request: get("by_order") == Some("1") },
            deadline: parse_number("deadline", get("deadline"))?.map(Duration::from_nanos),
            ready: get("ready").map(|word| word == "1"),
            health: HEALTH_NAMES.iter().find(|(word, _)| Some(*word) == get("health")).map(|(_, health)| *health),
            lease_expired: get("lease_over") == Some("1"),
            addresses: get("addresses").unwrap_or_default().split(',').filter_map(|word| word.parse().ok()).collect(),
            preserves_client_ip: get("clients") == Some("1"),
            version: get("release").map(str::to_owned),
            reason,
        })
    }
}

/// Replaces control characters and truncates `text` to fit a protocol line.
pub(crate) fn one_line(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars().map(|c| if c.is_control() { ' ' } else { c }) {
        if out.len() + c.len_utf8() > REASON_BYTES_MAX {
            break;
        }
        out.push(c);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn requests_round_trip() {
        let second = Duration::from_secs(1);
        let resources =
            Resources { burst_cpu_millis: Some(2_000), burst_memory_bytes: Some(1 << 40), ..Resources::default() };
        for request in [
            Request::Status,
            Request::Watch,
            Request::Stop { signal: 15, grace: second },
            Request::Freeze,
            Request::Thaw,
            Request::RewriteRecord,
            Request::Limits { resources: Resources::default(), restart: Restart::OnFailure },
            Request::Limits { resources, restart: Restart::Never },
            Request::Renew { deadline: second, thaw: true },
            Request::Shorten { deadline: second },
            Request::Socket { v6: true },
            Request::Network,
            Request::NetworkReady,
            Request::Console,
        ] {
            assert_eq!(request.to_string().parse(), Ok(request));
        }
    }

    #[test]
    fn bad_requests_report_the_problem() {
        for (line, part) in [
            ("", "unknown"),
            ("stop", "missing"),
            ("stop 0 5", "invalid signal"),
            ("stop 99999999999 5", "invalid signal"),
            ("renew x 1", "invalid deadline"),
            ("freeze now", "too many"),
        ] {
            let error = line.parse::<Request>().unwrap_err().to_string();
            assert!(error.contains(part), "{line}: {error}");
        }
    }

    fn sample_status() -> StatusLine {
        StatusLine {
            state: MachineState::Restarting,
            pid: Some(42),
            started_ms: Some(1),
            restarts: 3,
            exit_code: Some(137),
            frozen: FreezeReasons { by_lease: true, by_request: false },
            deadline: Some(Duration::from_nanos(77)),
            ready: Some(false),
            health: Some(Health::Unhealthy),
            lease_expired: true,
            addresses: vec!["10.0.0.2".parse().unwrap(), "fd00::2".parse().unwrap()],
            preserves_client_ip: true,
            version: Some("0.7.0".into()),
            reason: Some("out of memory (cap 64 MiB)".into()),
        }
    }

    #[test]
    fn status_round_trips_and_skips_unknown_keys() {
        assert_eq!(sample_status().to_string().parse(), Ok(sample_status()));
        let newer = sample_status().to_string().replace("status v=1", "status v=2 colour=blue");
        assert_eq!(newer.parse(), Ok(sample_status()));
        let down = StatusLine::down(MachineState::Stopped, None);
        assert_eq!(down.to_string().parse(), Ok(down));
    }

    #[test]
    fn frozen_state_is_displayed_unless_exited() {
        assert_eq!(sample_status().display_state(), MachineState::Frozen);
        let exited = StatusLine { state: MachineState::Exited, ..sample_status() };
        assert_eq!(exited.display_state(), MachineState::Exited);
    }

    proptest! {
        #[test]
        fn parsing_never_panics(line in ".{0,200}") {
            let _ = line.parse::<Request>();
            let _ = line.parse::<StatusLine>();
            let _ = format!("status {line}").parse::<StatusLine>();
        }

        #[test]
        fn a_reason_is_one_bounded_line(text in ".{0,400}") {
            let line = one_line(&text);
            prop_assert!(line.len() <= REASON_BYTES_MAX && !line.contains('\n'));
        }
    }
}

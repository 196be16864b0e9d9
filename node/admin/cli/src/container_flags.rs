//! The `machine create` flags that mirror `docker run`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use smartnode_api_types::types::{HealthCheck, Init, MachineSpec, Restart};
use smartnode_settings::units;

use super::flags::millis;
use super::secret;
use crate::arg_error::ArgError;

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Container options (as in docker run)")]
pub struct ContainerArgs {
    /// Allocate a terminal, for use with machine console
    #[arg(short, long)]
    pub tty: bool,
    /// Keep standard input open, for use with machine console
    #[arg(short, long)]
    pub interactive: bool,
    /// User and group to run as, by name or ID [default: from the image]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Override the image's entrypoint; '' removes it
    #[arg(long, value_name = "COMMAND")]
    pub entrypoint: Option<String>,
    /// Host name inside the machine [default: the machine's name]
    #[arg(long, value_name = "NAME")]
    pub hostname: Option<String>,
    /// Unset an environment variable that the image defines (repeatable)
    #[arg(long, value_name = "NAME")]
    pub unset_env: Vec<String>,
    /// Process to run as PID 1: a minimal init (reaper), the machine's command (program), or systemd; auto chooses by
    /// the command's name
    #[arg(long, value_name = "MODE", value_enum, default_value = "auto")]
    pub init: InitArg,
    /// Signal that stops the machine [default: from the image, or SIGTERM]
    #[arg(long, value_name = "SIGNAL")]
    pub stop_signal: Option<String>,
    /// Time to wait for a clean stop before killing the machine [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    pub stop_timeout: Option<Duration>,
    /// Size of /dev/shm [default: 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    pub shm_size: Option<u64>,
    /// Set a ulimit, such as nofile=1024:2048; capped at the host's limit (repeatable)
    #[arg(long = "ulimit", value_name = "NAME=SOFT[:HARD]")]
    pub ulimits: Vec<String>,
    /// Set a network or IPC kernel parameter for the machine (repeatable)
    #[arg(long = "sysctl", value_name = "NAME=VALUE", value_parser = units::parse_key_value)]
    pub sysctls: Vec<(String, String)>,
    /// Add an entry to /etc/hosts (repeatable)
    #[arg(long = "add-host", value_name = "NAME:IP")]
    pub hosts: Vec<String>,
    /// Mount the root file system read-only
    #[arg(long)]
    pub read_only: bool,
    /// Mount a volume, creating it if needed; machines that share a volume run on the same node (repeatable)
    #[arg(short, long = "volume", value_name = "NAME:/PATH[:ro]", value_parser = units::parse_volume)]
    pub volumes: Vec<String>,
    /// Mount a secret at /run/secrets/NAME; =FILE sets its value first, and =- reads it from standard input
    /// (repeatable)
    #[arg(long = "secret", value_name = "NAME[=FILE]", value_parser = secret::parse_arg)]
    pub secrets: Vec<secret::SecretArg>,
    /// Mount a tmpfs, such as /run:size=64m (repeatable)
    #[arg(long, value_name = "PATH[:OPTIONS]")]
    pub tmpfs: Vec<String>,
    /// Add a Linux capability; operators only (repeatable)
    #[arg(long, value_name = "CAP")]
    pub cap_add: Vec<String>,
    /// Drop a Linux capability, or ALL (repeatable)
    #[arg(long, value_name = "CAP")]
    pub cap_drop: Vec<String>,
    /// Pass a host device through; operators only (repeatable)
    #[arg(long = "device", value_name = "/dev/NAME[:/dev/NAME[:rwm]]")]
    pub devices: Vec<String>,
    /// Prevent processes from gaining privileges through setuid files
    #[arg(long, value_name = "OPTION", value_enum)]
    pub security_opt: Vec<SecurityOpt>,
    /// Check health by running this shell command in the machine
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["health_tcp", "health_http", "no_healthcheck"])]
    pub health_cmd: Option<String>,
    /// Check health by connecting to this TCP port
    #[arg(long, value_name = "PORT", conflicts_with_all = ["health_http", "no_healthcheck"])]
    pub health_tcp: Option<u16>,
    /// Check health with an HTTP request
    #[arg(long, value_name = "PORT[/PATH]", conflicts_with = "no_healthcheck")]
    pub health_http: Option<String>,
    /// Time between health checks [default: from the image, or 30s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    pub health_interval: Option<Duration>,
    /// Timeout of each health check [default: from the image, or 30s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    pub health_timeout: Option<Duration>,
    /// Ignore failed checks for this long after a start [default: from the image, or 0s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    pub health_start_period: Option<Duration>,
    /// Consecutive failures before the machine is unhealthy [default: from the image, or 3]
    #[arg(long, value_name = "N")]
    pub health_retries: Option<u64>,
    /// Action when the machine is unhealthy; "none" only reports it
    #[arg(long, value_name = "ACTION", value_enum, default_value = "restart")]
    pub health_on_failure: OnFailure,
    /// Disable the image's health check
    #[arg(long)]
    pub no_healthcheck: bool,
}

/// Which process is pid 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum InitArg {
    /// Choose by the command's name
    #[default]
    Auto,
    /// A minimal init that reaps zombie processes
    Reaper,
    /// The machine's command
    Program,
    /// The machine's command, with the setup that systemd needs
    Systemd,
}

/// What `--security-opt` may say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SecurityOpt {
    /// Prevent processes from gaining privileges through setuid files
    NoNewPrivileges,
}

/// What becomes of an unhealthy program.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum OnFailure {
    /// Restart the machine
    #[default]
    Restart,
    /// Only report the failure
    None,
}

/// Parses a restart policy. Also accepts Docker's names.
pub(crate) fn parse_restart_policy(text: &str) -> Result<Restart, ArgError> {
    match text {
        "always" | "unless-stopped" => Ok(Restart::Always),
        "on-failure" => Ok(Restart::OnFailure),
        "never" | "no" => Ok(Restart::Never),
        _ => Err(ArgError::Expected("always, on-failure or never")),
    }
}

/// Parses a duration with a unit, or seconds without one, as docker does.
fn seconds(text: &str) -> Result<Duration, units::ParseValueError> {
    text.parse().map(Duration::from_secs).or_else(|_| units::parse_duration(text))
}

impl ContainerArgs {
    /// Applies all flags except `--secret` to a machine spec. The caller must already have added the secrets to `spec`.
    pub fn apply_to(self, spec: MachineSpec) -> MachineSpec {
        let health = self.health_check();
        MachineSpec {
            tty: self.tty,
            stdin: self.interactive,
            user: self.user.unwrap_or_default(),
            entrypoint: self.entrypoint.map(|program| Some(program).filter(|it| !it.is_empty()).into_iter().collect()),
            init: match self.init {
                InitArg::Auto => Init::Auto,
                InitArg::Reaper => Init::Reaper,
                InitArg::Program => Init::Program,
                InitArg::Systemd => Init::Systemd,
            },
            hostname: self.hostname.unwrap_or_default(),
            unset_env: self.unset_env,
            stop_signal: self.stop_signal.unwrap_or_default(),
            stop_timeout_ms: self.stop_timeout.map(millis),
            health,
            shm_bytes: self.shm_size,
            ulimits: self.ulimits,
            sysctls: self.sysctls.into_iter().collect(),
            hosts: self.hosts,
            read_only: self.read_only,
            volumes: self.volumes,
            tmpfs: self.tmpfs,
            cap_add: self.cap_add,
            cap_drop: self.cap_drop,
            devices: self.devices,
            no_new_privileges: !self.security_opt.is_empty(),
            ..spec
        }
    }

    fn health_check(&self) -> HealthCheck {
        let strings = |strings: &[&str]| strings.iter().map(|word| (*word).to_owned()).collect();
        let test = match (&self.health_cmd, self.health_tcp, &self.health_http) {
            _ if self.no_healthcheck => strings(&["NONE"]),
            (Some(line), ..) => strings(&["CMD-SHELL", line]),
            (_, Some(port), _) => strings(&["TCP", &port.to_string()]),
            (.., Some(target)) => match target.split_once('/') {
                Some((port, path)) => strings(&["HTTP", port, &format!("/{path}")]),
                None => strings(&["HTTP", target]),
            },
            _ => vec![],
        };
        HealthCheck {
            test,
            interval_ms: self.health_interval.map_or(0, millis),
            timeout_ms: self.health_timeout.map_or(0, millis),
            start_period_ms: self.health_start_period.map_or(0, millis),
            retries: self.health_retries.unwrap_or(0),
            report_only: self.health_on_failure == OnFailure::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        inside: ContainerArgs,
    }

    fn spec(args: &[&str]) -> MachineSpec {
        let line = TestCli::try_parse_from([&["x"][..], args].concat()).unwrap();
        line.inside.apply_to(MachineSpec::with_image("i"))
    }

    #[test]
    fn flags_match_docker_semantics() {
        assert_eq!(spec(&[]), MachineSpec::with_image("i"));
        let parsed = spec(&[
            "-it",
            "-u",
            "1000:1000",
            "--entrypoint",
            "",
            "--stop-timeout",
            "30",
            "--shm-size",
            "1GiB",
            "--cap-drop=ALL",
        ]);
        assert_eq!(
            (parsed.user.as_str(), parsed.entrypoint, parsed.stop_timeout_ms),
            ("1000:1000", Some(vec![]), Some(30_000))
        );
        assert!(parsed.tty && parsed.stdin);
        assert_eq!((parsed.shm_bytes, parsed.cap_drop), (Some(1 << 30), vec!["ALL".to_owned()]));
        assert_eq!(spec(&["--hostname", "mail.example.org"]).hostname, "mail.example.org");
        assert_eq!(spec(&["--unset-env", "TZ"]).unset_env, ["TZ"]);
        let sysctl = spec(&["--sysctl", "net.core.somaxconn=9"]).sysctls;
        assert_eq!(sysctl.get("net.core.somaxconn").map(String::as_str), Some("9"));
        let health = |args: &[&str]| spec(args).health.test.join(" ");
        assert_eq!(health(&["--health-cmd", "true || false"]), "CMD-SHELL true || false");
        assert_eq!(health(&["--health-http", "8080/up"]), "HTTP 8080 /up");
        assert_eq!([health(&["--health-tcp", "80"]), health(&["--no-healthcheck"])], ["TCP 80", "NONE"]);
        assert!(TestCli::try_parse_from(["x", "--health-tcp", "80", "--no-healthcheck"]).is_err());
    }
}

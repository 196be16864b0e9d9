//! Global flags, and flags shared by list commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use smartnode_api_types::client::Address;
use smartnode_api_types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use smartnode_settings::config::{PathArgs, text};
use smartnode_settings::units;

use crate::arg_error::ArgError;

/// Format of the data on stdout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text
    #[default]
    Table,
    /// JSON, as returned by the API
    Json,
    /// YAML, with the same values as JSON
    Yaml,
    /// Names only, one per line
    Name,
    /// CSV, for `usage` only
    #[value(hide = true)]
    Csv,
    /// CSV with FOCUS columns, for `usage` only
    #[value(hide = true)]
    Focus,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    #[command(flatten)]
    pub place: PathArgs,
    #[command(flatten)]
    pub project: ProjectFlags,
    /// Cluster context to use, from context login or ~/.config/smartnode/contexts.toml
    #[arg(long, global = true, env = "SMARTNODE_CONTEXT", value_name = "NAME")]
    pub context: Option<String>,
    /// The directory of an explicitly selected compose project. Its context binding precedes the working directory's.
    #[arg(skip)]
    pub compose_directory: Option<PathBuf>,
    /// Whether the command is about this host's daemon, if there is one, regardless of a context binding.
    #[arg(skip)]
    pub prefers_local_node: bool,
    /// API address: unix:PATH, http://HOST:PORT or https://HOST:PORT[/PATH] [default: the local node's socket]
    #[arg(long, global = true, env = "SMARTNODE_ADMIN", value_name = "URL")]
    pub admin: Option<Address>,
    /// The context's other addresses.
    #[arg(skip)]
    pub fallbacks: Vec<Address>,
    /// Read the API token from this file; - reads standard input [default: admin.token in the data directory, if
    /// needed]
    #[arg(long, global = true, env = "SMARTNODE_TOKEN_FILE", value_name = "PATH", value_parser = text::path_parser())]
    pub token_file: Option<PathBuf>,
    /// CA certificate for HTTPS; "system" uses the host's trust store [default: ca.pem in the data directory]
    #[arg(long, global = true, env = "SMARTNODE_CA", value_name = "PATH", value_parser = text::path_parser())]
    pub ca: Option<PathBuf>,
    /// Tenant to act on [default: the token's tenant, or "default"; for events and top, all tenants]
    #[arg(long, global = true, env = "SMARTNODE_TENANT", value_name = "NAME")]
    pub tenant: Option<String>,
    /// Whether `--tenant` came from the command line, rather than from the environment or a context.
    #[arg(skip)]
    pub tenant_is_typed: bool,
    /// The token's own tenant, looked up if none is selected.
    #[arg(skip)]
    pub default_tenant: Option<String>,
    /// Linked site to act on; "all" combines a list from all sites. For machine move and standby, the destination
    #[arg(long, global = true, value_name = "NAME")]
    pub site: Option<String>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value = "table", value_name = "FORMAT")]
    pub output: Output,
    /// Suppress progress and informational messages
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Wait until the change has taken effect, and fail if it does not
    #[arg(long, global = true)]
    pub wait: bool,
    /// Maximum time to wait
    #[arg(long, global = true, value_name = "DURATION", value_parser = units::parse_duration, default_value = "60s")]
    pub timeout: Duration,
    /// The default timeout, unless the command line has `--timeout`.
    #[arg(skip)]
    pub default_timeout: Option<Duration>,
    /// Skip confirmation prompts
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Validate the request without changing anything; commands that have no dry run reject this option
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Make a change safe to retry: repeats with the same key within a day are applied only once, on any node [default:
    /// a random key]
    #[arg(long, global = true, value_name = "KEY", value_parser = parse_idempotency_key)]
    pub idempotency_key: Option<String>,
}

// The flags that `docker compose` takes before its command. They are not global in clap's sense, since `-f` and `-p`
// have other meanings after a command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct ProjectFlags {
    /// Compose file
    #[arg(short, long = "file", value_name = "FILE", hide = true)]
    pub files: Vec<String>,
    /// Compose profile
    #[arg(long = "profile", value_name = "NAME", hide = true)]
    pub profiles: Vec<String>,
    /// File with variables for the compose file
    #[arg(long = "env-file", value_name = "FILE", hide = true)]
    pub env_files: Vec<String>,
    /// Name of the project
    #[arg(short, long, value_name = "NAME", hide = true)]
    pub project_name: Option<String>,
    /// Base directory of the project
    #[arg(long, value_name = "PATH", hide = true)]
    pub project_directory: Option<String>,
}

impl ProjectFlags {
    pub(crate) fn is_set(&self) -> bool {
        *self != Self::default()
    }

    /// The flags as command-line arguments.
    pub(crate) fn to_arguments(&self) -> Vec<String> {
        let flags = [
            ("file", self.files.as_slice()),
            ("profile", self.profiles.as_slice()),
            ("env-file", self.env_files.as_slice()),
            ("project-name", self.project_name.as_slice()),
            ("project-directory", self.project_directory.as_slice()),
        ];
        flags
            .into_iter()
            .flat_map(|(flag, values)| values.iter().map(move |value| format!("--{flag}={value}")))
            .collect()
    }
}

fn parse_idempotency_key(text: &str) -> Result<String, ArgError> {
    let is_valid =
        (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| text.to_owned()).ok_or(ArgError::IdempotencyKey)
}

/// The value of `--tail`. `None` means `all`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tail(pub Option<u64>);

pub(crate) fn parse_tail(text: &str) -> Result<Tail, ArgError> {
    match text {
        "all" => Ok(Tail(None)),
        lines => {
            lines.parse().map(|lines| Tail(Some(lines))).map_err(|_| ArgError::Expected("a number of lines, or all"))
        }
    }
}

/// Converts a flag's duration to the API's milliseconds.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Global {
    /// Extends the default timeout by the time that a machine may take to shut down.
    pub fn allow_for_shutdown(&mut self, stop_timeout_ms: Option<u64>) {
        if let Some((default, extra_ms)) = self.default_timeout.zip(stop_timeout_ms) {
            self.timeout = self.timeout.max(default + Duration::from_millis(extra_ms));
        }
    }

    /// The selected tenant, else the token's tenant, else `default`.
    pub fn tenant(&self) -> &str {
        self.tenant.as_deref().or(self.default_tenant.as_deref()).unwrap_or("default")
    }
}

#[derive(Debug, Default, Args)]
pub struct ListArgs {
    /// Filter by label (repeatable; all must match)
    #[arg(short, long = "label", value_name = "K[=V]")]
    pub labels: Vec<String>,
}

#[derive(Debug, Args)]
pub struct PlainListArgs {
    /// No effect: these resources have no labels
    #[arg(short, long = "label", value_name = "K[=V]", hide = true)]
    labels: Vec<String>,
}

#[cfg(test)]
impl Global {
    /// Parses global flags without a command.
    pub(crate) fn from_flags(flags: &[&str]) -> Self {
        let parser = Self::augment_args(clap::Command::new("smartnode").no_binary_name(true));
        clap::FromArgMatches::from_arg_matches(&parser.try_get_matches_from(flags).unwrap()).unwrap()
    }
}

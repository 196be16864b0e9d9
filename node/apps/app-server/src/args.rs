//! Arguments of `app-server`. `app dev` and `app deploy` share the engine, the limits and the address.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, FromArgMatches, ValueEnum};
use smartnode_api_types::types::AppLimits;
use smartnode_js_engine::limits::Limits;
use smartnode_js_engine::server::Listen;
use smartnode_settings::units;
use thiserror::Error;

/// A JavaScript engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Engine {
    /// The embedded engine
    Quickjs,
    /// The Cloudflare Workers runtime
    Workerd,
    /// Deno.
    Deno,
    /// Bun.
    Bun,
}

// Per-request resource limits.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Per-request limits")]
pub struct LimitArgs {
    /// Maximum CPU time until the response starts, and for each later chunk [default: 1s; 10s on workerd]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    pub cpu_time: Option<Duration>,
    /// Maximum memory of the app, shared by all its requests [default: 128MiB; 1.5GiB on workerd]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    pub memory: Option<u64>,
    /// Maximum time until the response starts, and for background work after it [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    pub run_time: Option<Duration>,
    /// Maximum size of the request body [default: 10MiB]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    pub body: Option<u64>,
    /// Maximum number of fetch() calls [default: 50]
    #[arg(long, value_name = "N")]
    pub subrequests: Option<u32>,
}

impl LimitArgs {
    /// Replaces those of the `current` limits that have a flag.
    pub fn applied_to(&self, current: AppLimits) -> AppLimits {
        let millis = |time: Duration| time.as_millis() as u64;
        AppLimits {
            cpu_ms: self.cpu_time.map_or(current.cpu_ms, millis),
            memory_bytes: self.memory.unwrap_or(current.memory_bytes),
            run_ms: self.run_time.map_or(current.run_ms, millis),
            body_bytes: self.body.unwrap_or(current.body_bytes),
            subrequests: self.subrequests.unwrap_or(current.subrequests),
        }
    }

    /// The limits for the engine.
    pub fn limits(&self) -> Limits {
        self.limits_over(AppLimits::default())
    }

    /// The limits for the engine, with the `current` ones in place of omitted flags.
    pub fn limits_over(&self, current: AppLimits) -> Limits {
        let limits = self.applied_to(current);
        Limits {
            cpu: Duration::from_millis(limits.cpu_ms),
            memory_bytes: usize::try_from(limits.memory_bytes).unwrap_or(usize::MAX),
            wall_time: Duration::from_millis(limits.run_ms),
            body_bytes: usize::try_from(limits.body_bytes).unwrap_or(usize::MAX),
            subrequests: limits.subrequests,
        }
    }

    /// Formats the limits as `app-server` flags.
    pub fn to_flags(&self) -> Vec<String> {
        let AppLimits { cpu_ms, memory_bytes, run_ms, body_bytes, subrequests } = self.applied_to(AppLimits::default());
        vec![
            format!("--cpu-time={cpu_ms}ms"),
            format!("--memory={memory_bytes}"),
            format!("--run-time={run_ms}ms"),
            format!("--body={body_bytes}"),
            format!("--subrequests={subrequests}"),
        ]
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenAddress {
    /// The address as it was typed.
    pub text: String,
    pub listen: Listen,
}

#[derive(Debug, PartialEq, Eq, Error)]
#[error("expected PORT, ADDRESS:PORT or unix:PATH")]
pub struct InvalidListenAddress;

pub fn parse_listen(text: &str) -> Result<ListenAddress, InvalidListenAddress> {
    let listen = match (text.strip_prefix("unix:"), text.parse::<u16>()) {
        (Some(path), _) if !path.is_empty() => Listen::Unix(path.into()),
        (_, Ok(port)) => Listen::Tcp(SocketAddr::from(([127, 0, 0, 1], port))),
        _ => Listen::Tcp(text.parse().map_err(|_| InvalidListenAddress)?),
    };
    Ok(ListenAddress { text: text.to_owned(), listen })
}

#[derive(Debug, Args)]
pub struct AppServerArgs {
    /// Source directory to serve and watch
    #[arg(long, required_unless_present = "packed", value_name = "DIR")]
    pub folder: Option<PathBuf>,
    /// Packed app to serve
    #[arg(long, conflicts_with = "folder", value_name = "FILE")]
    pub packed: Option<PathBuf>,
    /// Directory of the manifest for --folder
    #[arg(long, requires = "folder", value_name = "DIR")]
    pub manifest_dir: Option<PathBuf>,
    /// Address to listen on
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen, default_value = "8787")]
    pub listen: ListenAddress,
    /// Call the scheduled() handler once with this schedule, and exit
    #[arg(long, value_name = "CRON")]
    pub once: Option<String>,
    /// Socket of the app's key-value store
    #[arg(long, value_name = "SOCKET")]
    pub kv: Option<PathBuf>,
    /// Database file of the app
    #[arg(long, value_name = "FILE")]
    pub db: Option<PathBuf>,
    /// Use the stores on this app's volume over the network
    #[arg(long, value_name = "APP", conflicts_with = "db")]
    pub home: Option<String>,
    /// Consume no queues
    #[arg(long)]
    pub preview: bool,
    /// Consume only the queues on the app's own volume
    #[arg(long)]
    pub copy: bool,
    /// Serve the stores beside the database file, and run no code
    #[arg(long, requires = "db")]
    pub serve_stores: bool,
    /// With --serve-stores, give an unused directory Miniflare's behaviour
    #[arg(long)]
    pub follows_miniflare: bool,
    /// Call the scheduled() handler on this cron schedule (repeatable)
    #[arg(long = "cron", value_name = "SCHEDULE", conflicts_with = "once")]
    pub schedules: Vec<String>,
    /// Use another JavaScript engine
    #[arg(long, value_name = "ENGINE", requires = "engine_program")]
    pub engine: Option<Engine>,
    /// Path to the engine's binary
    #[arg(long, value_name = "FILE")]
    pub engine_program: Option<PathBuf>,
    /// Directory containing the app's secrets
    #[arg(long, value_name = "DIR")]
    pub secrets: Option<PathBuf>,
    /// Allow fetch() to reach loopback addresses
    #[arg(long)]
    pub loopback: bool,
    #[command(flatten)]
    pub limits: LimitArgs,
}

/// Fast path for `app-server`, which starts often: parses its arguments without building the other commands'
/// definitions. Returns `None` for any other or invalid command line.
pub fn parse_server_args(line: impl Iterator<Item = OsString>) -> Option<AppServerArgs> {
    let mut line = line.skip(1).peekable();
    line.next_if(|word| word == "app-server")?;
    let command = AppServerArgs::augment_args(clap::Command::new("app-server").no_binary_name(true));
    AppServerArgs::from_arg_matches(&command.try_get_matches_from(line).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_listen_addresses() {
        let parse = |text: &str| parse_listen(text).map(|address| address.listen);
        assert_eq!(parse("8787"), Ok(Listen::Tcp(([127, 0, 0, 1], 8787).into())));
        assert_eq!(parse("[::]:80"), Ok(Listen::Tcp("[::]:80".parse().unwrap())));
        assert_eq!(parse("unix:/run/a.sock"), Ok(Listen::Unix("/run/a.sock".into())));
        for wrong in ["", "unix:", "70000", "localhost"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn server_args_parses_only_valid_app_server_lines() {
        let read = |line: &str| parse_server_args(line.split(' ').map(OsString::from));
        assert_eq!(read("x app-server --packed a.json").and_then(|args| args.packed), Some("a.json".into()));
        assert!(["x", "x app list", "x app-server --help", "x app-server"].iter().all(|line| read(line).is_none()));
    }
}

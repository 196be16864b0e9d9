//! Arguments of `app`, and of `app-server`, the hidden command that runs an app.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, FromArgMatches, Subcommand, ValueEnum};
use fabric::model::{Domain, Schedule};
use smartnode_api_types::types::{APP_PORT, AppLimits, Attachment};
use smartnode_js_engine::limits::Limits;
use smartnode_js_engine::server::Listen;
use smartnode_js_engine::template::EXAMPLES;
use smartnode_settings::config::text;
use smartnode_settings::units;

use super::db::DbCommand;
use super::installed::EngineCommand;
use super::kv::KvCommand;
use super::r2::R2Command;
use super::view::AppLogsArgs;
use crate::arg_error::ArgError;
use crate::flags::ListArgs;
use crate::update_helpers::{OrNone, or_none};
use crate::volume::settings::Mode;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum AppCommand {
    /// Create an app from an example, with tests
    Init {
        /// Directory to create
        #[arg(value_name = "DIR", value_parser = text::path_parser())]
        folder: PathBuf,
        /// Example to start from: hello world, a URL shortener (env.KV), a chat (env.DB), a caching proxy or a
        /// scheduled report
        #[arg(long, value_name = "EXAMPLE", value_parser = example_parser(), default_value = "hello")]
        example: String,
    },
    /// Run an app locally, and reload it when its source changes
    Dev(Box<DevArgs>),
    /// Run an app's tests
    ///
    /// Each function exported by a *.test.js or *.test.ts file is a test.
    Test(SourceArgs),
    /// Export an app to run on workerd, Deno or Bun
    Export {
        #[command(flatten)]
        source: SourceArgs,
        /// Directory to create
        #[arg(long, value_name = "DIR", value_parser = text::path_parser())]
        to: PathBuf,
    },
    /// Deploy an app or a new version of it
    ///
    /// An app keeps the settings and limits that you omit.
    Deploy(Box<DeployArgs>),
    /// List apps
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Show an app's URL, machines and versions
    Inspect(AppName),
    /// Show an app's logs
    Logs(AppLogsArgs),
    /// Roll an app back to an earlier version
    Rollback {
        /// Name of the app.
        name: String,
        /// Version to roll back to [default: the previous one]
        #[arg(long, value_name = "VERSION")]
        to: Option<u32>,
    },
    /// Split the traffic to an app's domains between versions
    Traffic {
        /// Name of the app.
        name: String,
        /// A version and its share of the requests; versions that are not listed are stopped
        #[arg(required = true, value_name = "VERSION=PERCENT", value_parser = parse_traffic_share)]
        parts: Vec<(u32, u8)>,
    },
    /// Manage an app's secrets
    ///
    /// The app reads its secrets from the env argument.
    #[command(subcommand)]
    Secrets(SecretsCommand),
    /// Read and write an app's key-value store (env.KV)
    #[command(subcommand)]
    Kv(Box<KvCommand>),
    /// Query, import and export an app's database (env.DB)
    #[command(subcommand)]
    Db(DbCommand),
    /// Upload, download and list the objects of an app's R2 buckets
    #[command(subcommand)]
    R2(R2Command),
    /// Manage workerd, the engine of Workers projects
    #[command(subcommand)]
    Engine(EngineCommand),
    /// Delete an app and all its versions
    #[command(visible_alias = "rm")]
    Delete(AppName),
}

#[derive(Debug, Args)]
pub struct AppName {
    /// Name of the app.
    pub name: String,
}

#[derive(Debug, Args)]
pub struct SourceArgs {
    /// Directory or main module of the app
    #[arg(value_name = "DIR", default_value = ".", value_parser = text::path_parser())]
    pub folder: PathBuf,
    /// Set a variable in the app's env argument (repeatable)
    #[arg(short, long = "env", value_name = "K=V", value_parser = units::parse_key_value)]
    pub environment: Vec<(String, String)>,
    /// Environment of the wrangler file to use
    #[arg(long, env = "CLOUDFLARE_ENV", value_name = "NAME")]
    pub wrangler_env: Option<String>,
}

#[cfg(test)]
impl SourceArgs {
    pub(crate) fn for_folder(folder: &std::path::Path) -> Self {
        SourceArgs { folder: folder.to_owned(), environment: vec![], wrangler_env: None }
    }
}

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

#[derive(Debug, Args)]
pub struct DevArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Address to listen on: PORT, IP:PORT or unix:PATH
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen, default_value = "8787")]
    pub listen: ListenAddress,
    /// JavaScript engine; deno and bun must be installed, and lack request limits, env.DB and scheduled() [default:
    /// workerd if the app has a wrangler file, otherwise quickjs]
    #[arg(long, value_name = "ENGINE")]
    pub engine: Option<Engine>,
    /// Run without the project's database migrations
    #[arg(long)]
    pub skip_migrations: bool,
    #[command(flatten)]
    pub limits: LimitArgs,
}

#[derive(Debug, Args)]
pub struct DeployArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Name of the app [default: the name in the wrangler file, or the directory name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// TCP port to publish on every node, or "none" [default: unchanged; for a new app without --domain, the first free
    /// port from 8080, until it gets a domain]
    #[arg(short, long, value_name = "PORT", value_parser = |text: &str| or_none(text, str::parse::<NonZeroU16>))]
    pub(super) port: Option<OrNone<NonZeroU16>>,
    /// Remove a variable (repeatable)
    #[arg(long, value_name = "KEY", conflicts_with = "preview")]
    pub remove_env: Vec<String>,
    /// Set the secrets in this file with the new version: NAME=value lines or a JSON object; - reads standard input
    #[arg(long, value_name = "FILE", value_parser = text::path_parser(), conflicts_with = "preview")]
    pub secrets_file: Option<PathBuf>,
    /// Route this domain and path to the app, or "none"; replaces the current list (repeatable) [default: unchanged]
    ///
    /// Options follow in the same argument, as in 'example.org sticky timeout=5m': protocol=https|grpc|grpcs|h2c|h2,
    /// timeout=TIME, sticky, redirect=HOST, strip-prefix, header="NAME: VALUE", compress, slash-redirect=off,
    /// request-header="NAME: VALUE", keep-header=NAME, buffer, keep-alive=off|TIME, allow-http, access-log=off,
    /// source=network|loopback; access: allow=CIDR, rate=N/s|m|h, burst=N, max-body=SIZE, basic-auth=USER:HASH,
    /// forward-auth=URL, auth-header=NAME; TLS backends: verify, verify=NAME, verify-ca=PEM, verify-pin=SHA256; behind
    /// a login: bearer, open=/PATH, preflight
    #[arg(long = "domain", value_name = "HOST[/PATH]", value_parser = |text: &str| or_none(text, parse_domain))]
    pub(super) domains: Vec<OrNone<String>>,
    /// Number of instances, or a range for autoscaling; 0..10 scales to zero while the ingress receives no requests
    /// [default: unchanged, or up to 10]
    #[arg(long, value_name = "N|MIN..MAX", value_parser = parse_instances)]
    pub instances: Option<Instances>,
    /// Call the app's scheduled() handler on this cron schedule, once per cluster; "none" removes all (repeatable)
    /// [default: unchanged]
    #[arg(long = "cron", value_name = "SCHEDULE", value_parser = |text: &str| or_none(text, parse_schedule))]
    pub(super) schedules: Vec<OrNone<String>>,
    /// Add a database (env.DB) on a volume with one copy on another node; on quickjs, limits the app to one instance
    /// [default: unchanged]
    #[arg(long)]
    pub db: bool,
    /// Copy the app's volume at an interval (async) or before each write is acknowledged (sync); strict also blocks
    /// writes while no copy is in sync; sync and strict are experimental [default: unchanged, or async]
    #[arg(long, value_name = "MODE", value_enum, conflicts_with = "preview")]
    pub(super) replication: Option<Mode>,
    #[command(flatten)]
    pub sites: crate::site::deployments::SitesArgs,
    /// Merge the app's key-value store between its sites; the last write wins [default: unchanged]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub shared_kv: Option<bool>,
    /// JavaScript engine; deno and bun are uploaded from this host, and lack request limits and env.DB [default:
    /// unchanged; for a new app, workerd if it has a wrangler file]
    #[arg(long, value_name = "ENGINE")]
    pub engine: Option<Engine>,
    /// Deploy without this binding of the wrangler file, such as an optional one that is unsupported (repeatable)
    #[arg(long = "without-binding", value_name = "NAME")]
    pub omitted_bindings: Vec<String>,
    /// Deploy this version without the project's database migrations
    #[arg(long)]
    pub skip_migrations: bool,
    /// Deploy although the data of this binding or Durable Object class is no longer bound; it is not deleted (repeatable)
    #[arg(long, value_name = "NAME")]
    pub unbind: Vec<String>,
    /// Keep the app's new KV namespaces, databases and buckets separate from those of other apps with the same ids
    /// [default: unchanged; true for a second app of one project]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub private_stores: Option<bool>,
    /// Deploy the new code beside the current version, with the same settings, and at its own port if the app has one
    #[arg(
        long,
        conflicts_with_all = ["environment", "port", "domains", "instances", "schedules", "db", "networks", "cpu_time", "memory", "run_time", "body", "subrequests", "sites", "shared_kv"]
    )]
    pub preview: bool,
    /// Path that must return a status below 400 for an instance to be healthy, or "none" [default: unchanged]
    #[arg(long, value_name = "PATH", conflicts_with = "preview")]
    #[arg(value_parser = |text: &str| or_none(text, str::parse::<String>))]
    pub(super) health_path: Option<OrNone<String>>,
    /// Time the instances must stay healthy before the version succeeds [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, conflicts_with = "preview")]
    pub stable_for: Option<Duration>,
    /// Connect the app to a network, so that fetch() can reach other machines and the internet; "none" removes all
    /// (repeatable) [default: unchanged]
    #[arg(long = "network", value_name = "NET[:IP[,IP]]")]
    #[arg(value_parser = |text: &str| or_none(text, units::parse_attachment))]
    pub(super) networks: Vec<OrNone<Attachment>>,
    #[command(flatten)]
    pub(super) commit: crate::git::CommitArgs,
    #[command(flatten)]
    pub(super) isolation: crate::git::PreviewArgs,
    /// Use the variables of the app's git source, and add --domain to the current ones
    #[arg(long, hide = true, requires = "name", conflicts_with = "preview")]
    pub(super) from_source: bool,
    #[command(flatten)]
    pub limits: LimitArgs,
}

fn example_parser() -> PossibleValuesParser {
    PossibleValuesParser::new(EXAMPLES.map(|(name, _)| name))
}

/// Parses a domain for an app, and appends the port of the app.
fn parse_domain(text: &str) -> Result<String, ArgError> {
    match Domain::parse(text) {
        Some(domain) if domain.port.is_none() => {
            Ok(units::parse_domain(&Domain { port: Some(APP_PORT), ..domain }.to_string())?)
        }
        None if Domain::has_invalid_path(text) => Ok(units::parse_domain(text)?),
        _ => Err(ArgError::Expected("a domain with an optional path, such as shop.example.org or example.org/shop")),
    }
}

/// Minimum and maximum instance count.
pub(crate) type Instances = (u32, u32);

/// Parses `3` or `1..10`.
fn parse_instances(text: &str) -> Result<Instances, ArgError> {
    let (min, max) = text.split_once("..").unwrap_or((text, text));
    let bounds = min.parse::<u32>().ok().zip(max.parse::<u32>().ok());
    let bounds = bounds.filter(|(min, max)| min <= max && *max > 0);
    bounds.ok_or(ArgError::Expected("an instance count or range, such as 3 or 1..10"))
}

fn parse_schedule(text: &str) -> Result<String, fabric::model::ScheduleError> {
    text.parse::<Schedule>().map(|_| text.to_owned())
}

/// Parses `4=10`: a version and its percentage of the requests.
fn parse_traffic_share(text: &str) -> Result<(u32, u8), ArgError> {
    let parts = text
        .split_once('=')
        .and_then(|(version, percent)| Some((version.parse().ok()?, percent.trim_end_matches('%').parse().ok()?)));
    parts.ok_or(ArgError::Expected("VERSION=PERCENT, such as 4=10"))
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SecretsCommand {
    /// Set a secret from standard input, or several from a file
    ///
    /// Reads up to 64 KiB of text. A single line is stored without its line end.
    Set {
        /// Name of the app.
        app: String,
        /// Name of the secret.
        #[arg(required_unless_present = "secrets_file")]
        key: Option<String>,
        /// Set all secrets in this file with one restart: NAME=value lines, or a JSON object in which null deletes a
        /// secret; - reads standard input
        #[arg(long, value_name = "FILE", value_parser = text::path_parser(), conflicts_with = "key")]
        secrets_file: Option<PathBuf>,
        /// Store the secrets for the first deployment, if the app does not exist yet
        #[arg(long)]
        new: bool,
    },
    /// List an app's secrets, without their values
    #[command(visible_alias = "ls")]
    List {
        /// Name of the app.
        app: String,
    },
    /// Delete a secret
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the app.
        app: String,
        /// Name of the secret.
        key: String,
    },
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

fn parse_listen(text: &str) -> Result<ListenAddress, ArgError> {
    let listen = match (text.strip_prefix("unix:"), text.parse::<u16>()) {
        (Some(path), _) if !path.is_empty() => Listen::Unix(path.into()),
        (_, Ok(port)) => Listen::Tcp(SocketAddr::from(([127, 0, 0, 1], port))),
        _ => Listen::Tcp(text.parse().map_err(|_| ArgError::Expected("PORT, ADDRESS:PORT or unix:PATH"))?),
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
pub(crate) fn parse_server_args(line: impl Iterator<Item = OsString>) -> Option<AppServerArgs> {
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

    #[test]
    fn parses_traffic_shares() {
        assert_eq!((parse_traffic_share("4=10"), parse_traffic_share("12=90%")), (Ok((4, 10)), Ok((12, 90))));
        assert!(
            parse_traffic_share("4").is_err()
                && parse_traffic_share("4=x").is_err()
                && parse_traffic_share("v4=10").is_err()
        );
    }

    #[test]
    fn parses_instance_count_or_range() {
        assert_eq!((parse_instances("3"), parse_instances("0..10")), (Ok((3, 3)), Ok((0, 10))));
        assert!(["0", "3..2", "..", "many"].iter().all(|wrong| parse_instances(wrong).is_err()));
    }

    #[test]
    fn invalid_schedule_is_rejected_at_parse_time() {
        assert_eq!(parse_schedule("0 3 * * *").as_deref(), Ok("0 3 * * *"));
        assert!(parse_schedule("at night").unwrap_err().to_string().contains("MINUTE HOUR DAY"));
    }

    #[test]
    fn domain_is_routed_to_the_app_port() {
        assert_eq!(parse_domain("Shop.example.org/a/").as_deref(), Ok("shop.example.org/a=8080"));
        assert!(parse_domain("shop.example.org=80").is_err() && parse_domain("https://shop.example.org").is_err());
    }
}

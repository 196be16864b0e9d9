//! Arguments of `app`.

use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use fabric::model::{Domain, Schedule};
use smartnode_api_types::types::{APP_PORT, Attachment};
pub(crate) use smartnode_app_server::Engine;
use smartnode_app_server::{LimitArgs, ListenAddress, parse_listen};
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

#[cfg(test)]
mod tests {
    use super::*;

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

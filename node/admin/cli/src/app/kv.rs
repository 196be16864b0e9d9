//! `app kv`: shows and changes the key-value stores of an app.

mod bulk;
mod bulk_file;
mod connection;
mod import;
mod namespaces;
mod restore;

use std::fmt;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand, ValueEnum};
use fabric::human;
use fabric::model::KvLink;
use serde_json::json;
use smartnode_api_types::ops::content::Binary;
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{KvDurability, KvSettings, StoredKey};
use smartnode_kv::limits::{LARGE_REQUEST_TIMEOUT, LIST_MAX, VALUE_BYTES_MAX};
use smartnode_kv::namespace::{DEFAULT_BINDING, store_name};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use self::bulk::BulkCommand;
pub(super) use self::namespaces::report_kept_stores;
use super::view::get_app;
use crate::backup::SourceArgs;
use crate::flags::Output;
use crate::lists::{list_all, print_all};
use crate::output::{self, Row};
use crate::session::Session;

/// Prints a stored value. By default, files and pipes receive it unchanged.
fn print_value(format: Output, key: &str, value: &[u8]) -> Result<()> {
    if output::is_structured(format) {
        let fields = match str::from_utf8(value) {
            Ok(text) => json!({ "key": key, "value": text }),
            Err(_) => json!({ "key": key, "value_base64": STANDARD.encode(value) }),
        };
        output::print_details(format, &fields, key)
    } else if io::stdout().is_terminal() {
        output::print(&String::from_utf8_lossy(value))
    } else {
        output::try_write(io::stdout().lock(), value).map(drop)
    }
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum KvCommand {
    /// List an app's keys
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        store: StoreArgs,
        /// List only keys with this prefix
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Print the value of a key
    Get {
        #[command(flatten)]
        store: StoreArgs,
        /// Key to read
        key: String,
    },
    /// Set the value of a key
    Put(PutArgs),
    #[command(flatten)]
    Bulk(BulkCommand),
    /// Restore an app's keys from a cluster backup
    Restore(RestoreArgs),
    /// Delete keys
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        store: StoreArgs,
        /// Keys to delete
        #[arg(required_unless_present = "prefix")]
        keys: Vec<String>,
        /// Delete all keys with this prefix; '' matches every key
        #[arg(long, conflicts_with = "keys")]
        prefix: Option<String>,
    },
    /// Show or set when a write is acknowledged
    Durability {
        #[command(flatten)]
        store: StoreArgs,
        /// New setting [default: show the current one]
        durability: Option<Durability>,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Durability {
    /// A second node must have the write, unless a quorum confirms that the others are down
    Replicated,
    /// A node that is cut off accepts writes, which are lost if it never returns
    Local,
}

#[derive(Debug, Args)]
pub struct StoreArgs {
    /// Name of the app.
    app: String,
    /// Binding name of the KV namespace [default: KV, or the only one that the app has]
    #[arg(long, value_name = "BINDING")]
    namespace: Option<String>,
    /// The store that the binding refers to, if that has another name or app.
    #[arg(skip)]
    link: Option<KvLink>,
}

impl StoreArgs {
    fn new(app: &str, namespace: &str) -> Self {
        StoreArgs { app: app.to_owned(), namespace: Some(namespace.to_owned()), link: None }
    }

    fn binding(&self) -> &str {
        self.namespace.as_deref().unwrap_or(DEFAULT_BINDING)
    }

    /// The store's name in the API and in backups.
    fn name(&self) -> Result<String> {
        // The node reports an invalid app name.
        let Ok(app) = self.app.parse() else { return Ok(self.app.clone()) };
        let (home, binding) = self.link.as_ref().map_or((&app, self.binding()), |link| (&link.home, &link.binding));
        store_name(home, binding).map(String::from).map_err(|error| CliError::new(Exit::Usage, error.message))
    }
}

impl fmt::Display for StoreArgs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.binding() {
            DEFAULT_BINDING => formatter.write_str(&self.app)?,
            namespace => write!(formatter, "namespace {namespace} of {}", self.app)?,
        }
        match self.link.as_ref().filter(|link| link.home.as_str() != self.app) {
            Some(link) => write!(formatter, " (shared with app {})", link.home),
            None => Ok(()),
        }
    }
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    source: SourceArgs,
    /// Restore the keys of another app, such as acme/shop [default: the same app]
    #[arg(long = "source-app", value_name = "[TENANT/]APP")]
    of: Option<String>,
    /// Overwrite the current data, and delete keys that are not in the backup
    #[arg(long)]
    replace: bool,
}

#[derive(Debug, Args)]
pub struct PutArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// Key to write
    key: String,
    /// Value to store [default: read from standard input]
    value: Option<String>,
    /// Expire the key after this time (at least 1m)
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    ttl: Option<Duration>,
    /// JSON metadata to store with the value
    #[arg(long, value_name = "JSON")]
    metadata: Option<String>,
}

impl Row for StoredKey {
    const COLUMNS: &'static [&'static str] = &["key", "size", "expires", "metadata"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let left = |ms: u64| format!("in {}", human::duration(Duration::from_millis(ms.saturating_sub(now_ms))));
        let metadata = self.metadata.as_ref().map(ToString::to_string);
        vec![
            self.key.clone(),
            human::bytes(self.bytes.into()),
            self.expires_ms.map(left).unwrap_or_default(),
            metadata.unwrap_or_default(),
        ]
    }
}

fn list_keys(session: &Session, store: &str) -> Call<ops::ListKeys> {
    ops::ListKeys::at(session.tenant(), store).with(ops::ListKeysQuery::LIMIT, LIST_MAX)
}

fn put_key(
    session: &Session,
    (store, key): (&str, &str),
    ttl_secs: Option<u64>,
    metadata: Option<&str>,
) -> Call<ops::PutKey, Binary> {
    let call = ops::PutKey::at(session.tenant(), store).with(ops::PutKeyQuery::KEY, key);
    call.with_each(ops::PutKeyQuery::TTL, ttl_secs).with_each(ops::PutKeyQuery::METADATA, metadata)
}

fn delete_key(session: &Session, store: &str, key: &str) -> Call<ops::DeleteKey> {
    ops::DeleteKey::at(session.tenant(), store).with(ops::DeleteKeyQuery::KEY, key)
}

pub(crate) async fn run(session: &mut Session, command: KvCommand) -> Result<()> {
    if matches!(command, KvCommand::Get { .. } | KvCommand::Put(_) | KvCommand::Bulk(_) | KvCommand::Restore(_)) {
        session.client.timeout = session.client.timeout.max(LARGE_REQUEST_TIMEOUT);
    }
    match command {
        KvCommand::List { store, prefix } => {
            let store = namespaces::resolve(session, store).await?;
            namespaces::check_app(session, &store).await?;
            let call = list_keys(session, &store.name()?).with(ops::ListKeysQuery::PREFIX, &prefix);
            print_all(session, call).await
        }
        KvCommand::Get { store, key } => {
            let store = namespaces::resolve(session, store).await?;
            let call = ops::GetKey::at(session.tenant(), &store.name()?).with(ops::GetKeyQuery::KEY, &key);
            let value = session.client.call_bytes(call).await?;
            print_value(session.global.output, &key, &value)
        }
        KvCommand::Put(args) => put(session, args).await,
        KvCommand::Bulk(command) => {
            let target = command.target();
            let store = StoreArgs {
                app: target.app.clone().unwrap_or_default(),
                namespace: target.namespace.clone(),
                link: None,
            };
            let store = namespaces::resolve(session, store).await?;
            match command {
                BulkCommand::Import { .. } => get_app(session, &store.app).await.map(drop)?,
                BulkCommand::Export { .. } => namespaces::check_app(session, &store).await?,
            }
            command.run_in_cluster(session, &store.name()?).await
        }
        KvCommand::Restore(args) => restore::run(session, args).await,
        KvCommand::Delete { store, keys, prefix } => delete(session, store, keys, prefix).await,
        KvCommand::Durability { store, durability } => show_or_set_durability(session, store, durability).await,
    }
}

async fn show_or_set_durability(session: &mut Session, store: StoreArgs, new: Option<Durability>) -> Result<()> {
    let store = namespaces::resolve(session, store).await?;
    namespaces::check_app(session, &store).await?;
    let name = store.name()?;
    let (durability, label) = match new {
        Some(Durability::Replicated) => (KvDurability::Replicated, "replicated"),
        Some(Durability::Local) => (KvDurability::Local, "local"),
        None => {
            let settings = session.client.call(ops::GetKvSettings::at(session.tenant(), &name)).await?;
            return output::print_details(session.global.output, &settings, &name);
        }
    };
    let call = ops::SetKvSettings::at(session.tenant(), &name).dry_run(session.global.dry_run);
    session.client.call_only(call.body(&KvSettings { durability })).await?;
    session.report_dry_run();
    session.report_done(&format!("{store}: durability set to {label}"))
}

async fn put(session: &mut Session, mut args: PutArgs) -> Result<()> {
    // The app must exist: a value under a mistyped name would never be read.
    get_app(session, &args.store.app).await?;
    args.store = namespaces::resolve(session, args.store).await?;
    let value = match args.value {
        Some(value) => value.into_bytes(),
        None => {
            let mut value = Vec::new();
            io::stdin().lock().take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value)?;
            value
        }
    };
    if value.len() > VALUE_BYTES_MAX {
        let message = format!("the value exceeds the limit of {}", human::bytes(VALUE_BYTES_MAX as u64));
        return Err(CliError::new(Exit::Usage, message));
    }
    let ttl_secs = args.ttl.map(|ttl| ttl.as_secs());
    let call = put_key(session, (&args.store.name()?, &args.key), ttl_secs, args.metadata.as_deref());
    session.client.call_only(call.dry_run(session.global.dry_run).bytes(value)).await?;
    session.report_done(&format!("{}: key {} set", args.store, args.key))
}

async fn delete(session: &mut Session, store: StoreArgs, mut keys: Vec<String>, prefix: Option<String>) -> Result<()> {
    let store = namespaces::resolve(session, store).await?;
    let name = store.name()?;
    if let Some(prefix) = prefix {
        let call = list_keys(session, &name).with(ops::ListKeysQuery::PREFIX, &prefix);
        let found = list_all(session, call).await?;
        keys = found.items.into_iter().map(|key| key.key).collect();
        session.confirm(&format!("Delete {} from {store}", human::count(keys.len(), "key")))?;
    }
    for key in &keys {
        session.client.call_only(delete_key(session, &name, key).dry_run(session.global.dry_run)).await?;
    }
    session.report_dry_run();
    session.report_done(&format!("deleted {} from {store}", human::count(keys.len(), "key")))
}

//! `app kv import` and `app kv export`.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use fabric::human;
use futures_util::future::try_join_all;
use smartnode_js_engine::worker::Binding;
use smartnode_kv::limits::SMALL_VALUE_BYTES_MAX;
use smartnode_kv::namespace::DEFAULT_BINDING;
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use super::bulk_file::Entry;
use super::connection::Connection;
use super::{import, namespaces};
use crate::app::data_files;
use crate::app::local_data::LocalData;
use crate::flags::Global;
use crate::session::Session;

/// Number of concurrent reads.
const CONCURRENCY: usize = 32;

#[derive(Debug, Subcommand)]
pub enum BulkCommand {
    /// Set many keys from a JSON file
    ///
    /// Reads the output of app kv export, or the input of wrangler kv bulk put. An import that is invalid, too large or
    /// interrupted changes nothing. Keys that the file omits are kept.
    Import {
        #[command(flatten)]
        target: TargetArgs,
        /// File to read, or - for standard input
        #[arg(short, long, value_name = "FILE", value_parser = text::path_parser())]
        file: PathBuf,
    },
    /// Write all keys as JSON for wrangler kv bulk put
    Export {
        #[command(flatten)]
        target: TargetArgs,
        /// File to write [default: standard output]
        #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
        to: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub struct TargetArgs {
    /// Name of the app.
    #[arg(required_unless_present = "local", conflicts_with = "local")]
    pub(super) app: Option<String>,
    /// Binding name of the KV namespace [default: KV, or the only one that the app has]
    #[arg(long, value_name = "BINDING")]
    pub(super) namespace: Option<String>,
    /// Use the data that app dev keeps in this directory, and omit APP
    #[arg(long, value_name = "DIR", value_parser = text::path_parser())]
    local: Option<PathBuf>,
}

impl BulkCommand {
    pub(super) fn target(&self) -> &TargetArgs {
        let (BulkCommand::Import { target, .. } | BulkCommand::Export { target, .. }) = self;
        target
    }

    /// The command's name, if it needs no cluster.
    pub(in crate::app) fn local_name(&self) -> Option<&'static str> {
        self.target().local.as_ref().map(|_| match self {
            BulkCommand::Import { .. } => "app kv import --local",
            BulkCommand::Export { .. } => "app kv export --local",
        })
    }

    pub(super) async fn run_in_cluster(&self, session: &Session, store: &str) -> Result<()> {
        let tenant = session.tenant();
        let connect = |_| Connection::Cluster { client: Box::new(session.client.duplicate()), tenant, store };
        self.run(&session.global, &mut (0..CONCURRENCY).map(connect).collect::<Vec<_>>()).await
    }

    pub(in crate::app) async fn run_local(&self, global: &Global) -> Result<()> {
        let data = LocalData::open(&self.target().local.clone().unwrap_or_default())?;
        let declared = data.manifest.bindings.iter().filter(|(_, binding)| matches!(binding, Binding::Kv));
        let declared: Vec<&str> = declared.map(|(name, _)| name.as_str()).collect();
        let binding = match self.target().namespace.as_deref() {
            None if data.manifest.follows_miniflare => namespaces::choose("the project", &declared)?,
            namespace => namespace.unwrap_or(DEFAULT_BINDING),
        };
        if binding != DEFAULT_BINDING && !declared.contains(&binding) {
            return Err(CliError::new(Exit::NotFound, format!("the project has no KV namespace {binding:?}")));
        }
        let connect = |_| Connection::Local { store: &data.store, binding };
        self.run(global, &mut (0..CONCURRENCY).map(connect).collect::<Vec<_>>()).await
    }

    async fn run(&self, global: &Global, connections: &mut [Connection<'_>]) -> Result<()> {
        match self {
            BulkCommand::Import { file, .. } => import::run(global, file, &mut connections[0]).await,
            BulkCommand::Export { to, .. } => {
                data_files::export(global, to.as_deref(), async |output| export(connections, output).await).await
            }
        }
    }
}

async fn export(connections: &mut [Connection<'_>], output: &mut dyn Write) -> Result<String> {
    let (mut output, mut cursor, mut count) = (BufWriter::new(output), None, 0);
    output.write_all(b"[")?;
    loop {
        let (keys, next) = connections[0].list(cursor).await?;
        // Large values are read one at a time.
        let runs = keys.chunk_by(|left, right| left.bytes.max(right.bytes) as usize <= SMALL_VALUE_BYTES_MAX);
        for batch in runs.flat_map(|run| run.chunks(CONCURRENCY)) {
            let reads = connections.iter_mut().zip(batch).map(|(connection, stored)| connection.get(&stored.key));
            for (stored, value) in batch.iter().zip(try_join_all(reads).await?) {
                // The key was deleted, or has expired, since it was listed.
                let Some(value) = value else { continue };
                write!(output, "{}\n  ", if count == 0 { "" } else { "," })?;
                serde_json::to_writer(&mut output, &Entry::new(stored.clone(), value)).map_err(io::Error::from)?;
                count += 1;
            }
        }
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    output.write_all(b"\n]\n")?;
    output.flush()?;
    Ok(format!("exported {}", human::count(count, "key")))
}

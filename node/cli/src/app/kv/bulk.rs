//! `app kv import` and `app kv export`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use fabric::human;
use futures_util::future::try_join_all;
use smartnode_kv::limits::{KEY_OVERHEAD_BYTES, STORE_BYTES_MAX};
use smartnode_kv::namespace::DEFAULT_BINDING;
use smartnode_platform::worker::Binding;
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use super::bulk_file::{BulkFile, BulkFileError, Entry, KeyWrite};
use super::connection::Connection;
use crate::app::data_files::{self, Metered};
use crate::app::local_data::LocalData;
use crate::flags::Global;
use crate::output;
use crate::session::Session;

/// Number of concurrent requests. The store commits simultaneous writes together.
const CONCURRENCY: usize = 32;

#[derive(Debug, Subcommand)]
pub enum BulkCommand {
    /// Set many keys from a JSON file
    ///
    /// Reads the output of app kv export, or the input of wrangler kv bulk put. The whole file is checked before the
    /// first write. Keys that the file omits are kept.
    Import {
        #[command(flatten)]
        target: TargetArgs,
        /// File to read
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
    /// Binding name of the KV namespace
    #[arg(long, value_name = "BINDING", default_value = DEFAULT_BINDING)]
    pub(super) namespace: String,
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
        let binding = self.target().namespace.as_str();
        if binding != DEFAULT_BINDING && !matches!(data.manifest.bindings.get(binding), Some(Binding::Kv)) {
            return Err(CliError::new(Exit::NotFound, format!("the project has no KV namespace {binding:?}")));
        }
        let connect = |_| Connection::Local { store: &data.store, binding };
        self.run(global, &mut (0..CONCURRENCY).map(connect).collect::<Vec<_>>()).await
    }

    async fn run(&self, global: &Global, connections: &mut [Connection<'_>]) -> Result<()> {
        match self {
            BulkCommand::Import { file: path, .. } => {
                let (file, Some(size)) = data_files::open_file(path)? else {
                    let message = format!("{} is not a regular file; an import reads it twice", path.display());
                    return Err(CliError::new(Exit::Usage, message));
                };
                data_files::report_done(global, &import(global, &file, size, connections).await?)
            }
            BulkCommand::Export { to, .. } => {
                data_files::export(global, to.as_deref(), async |output| export(connections, output).await).await
            }
        }
    }
}

fn stored_bytes(key: &str, value_bytes: usize, metadata: Option<&str>) -> u64 {
    KEY_OVERHEAD_BYTES + (key.len() + value_bytes + metadata.map_or(0, str::len)) as u64
}

/// Checks all entries, and the size that the store will have. Returns a summary of the keys to write.
async fn check(mut file: BulkFile<impl io::BufRead>, connection: &mut Connection<'_>) -> Result<String> {
    let invalid = |error: BulkFileError| CliError::new(Exit::Usage, format!("{error}; nothing was written"));
    let too_large = || {
        let message = format!("the keys would exceed the store's limit of {}", human::bytes(STORE_BYTES_MAX));
        CliError::new(Exit::Usage, format!("{message}; nothing was written"))
    };
    let (mut sizes, mut total_bytes, mut expired) = (BTreeMap::new(), 0, 0);
    while let Some(write) = file.next_write().map_err(invalid)? {
        if write.has_expired(output::now_ms()) {
            expired += 1;
            continue;
        }
        let bytes = stored_bytes(&write.key, write.value.len(), write.metadata.as_deref());
        total_bytes = total_bytes + bytes - sizes.insert(write.key, bytes).unwrap_or(0);
        if total_bytes > STORE_BYTES_MAX {
            return Err(too_large());
        }
    }
    let mut cursor = None;
    loop {
        let (keys, next) = connection.list(cursor).await?;
        for kept in keys.iter().filter(|stored| !sizes.contains_key(&stored.key)) {
            let metadata = kept.metadata.as_ref().map(ToString::to_string);
            total_bytes += stored_bytes(&kept.key, kept.bytes as usize, metadata.as_deref());
        }
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    if total_bytes > STORE_BYTES_MAX {
        return Err(too_large());
    }
    let skipped =
        if expired > 0 { format!("; skipped {}", human::count(expired, "expired key")) } else { String::new() };
    Ok(format!("{}{skipped}", human::count(sizes.len(), "key")))
}

async fn import(global: &Global, mut file: &File, size: u64, connections: &mut [Connection<'_>]) -> Result<String> {
    let open = |label, file| BulkFile::new(BufReader::new(Metered::new(global, label, Some(size), file)));
    let summary = check(open("checking", file), &mut connections[0]).await?;
    if global.dry_run {
        return Ok(format!("dry run: checked {summary}; nothing was changed"));
    }
    file.rewind()?;
    let mut entries = open("importing", file);
    loop {
        // Concurrent writes have distinct keys, so that the last entry for a key wins.
        let mut batch: BTreeMap<String, KeyWrite> = BTreeMap::new();
        let mut has_ended = false;
        while !has_ended && batch.len() < connections.len() {
            let next = entries.next_write().map_err(|error| CliError::new(Exit::Failed, error.to_string()))?;
            has_ended = next.is_none();
            batch.extend(next.filter(|it| !it.has_expired(output::now_ms())).map(|it| (it.key.clone(), it)));
        }
        let writes = connections.iter_mut().zip(batch.into_values()).map(|(connection, write)| connection.put(write));
        try_join_all(writes).await.map_err(|error| CliError {
            cause: format!("the import stopped, and may have written some keys: {}", error.cause),
            ..error
        })?;
        if has_ended {
            return Ok(format!("imported {summary}"));
        }
    }
}

async fn export(connections: &mut [Connection<'_>], output: &mut dyn Write) -> Result<String> {
    let (mut output, mut cursor, mut count) = (BufWriter::new(output), None, 0);
    output.write_all(b"[")?;
    loop {
        let (keys, next) = connections[0].list(cursor).await?;
        for batch in keys.chunks(connections.len()) {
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

//! Archives the audit log on this node's disk, since the ledger holds only the latest entries. Also exports the full
//! log.
//!
//! Appends are not flushed: entries lost in a crash are still in the ledger.
#![expect(clippy::disallowed_methods, reason = "no decision depends on these files: simulated hosts have none")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fabric::limits::AUDIT_ENTRIES_MAX;
use fabric::model::Role;
use futures_util::stream::{self, BoxStream, StreamExt};
use smartnode_api_types::backend::{self, AuditBackend, Result};
use smartnode_api_types::failure::Failure;
use smartnode_backup::audit::{index_of, to_line};
use smartnode_cluster::{Cluster, poll_delay, wait_for_ledger};
use smartnode_storage::stream::blocking;

use crate::handle::Telemetry;

/// Relative to the data directory.
pub const DIRECTORY: &str = "audit";
pub const FILES: [&str; 2] = ["older.jsonl", "newer.jsonl"];
/// The newer file is rotated at this size, about 350,000 entries.
const FILE_BYTES_MAX: u64 = 128 << 20;
/// A file's last complete line lies within this many bytes of its end.
const TAIL_BYTES: u64 = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// This many new entries are archived at once. A busy ledger can drop entries in less than [`POLL_INTERVAL`].
const BURST_ENTRIES: u64 = AUDIT_ENTRIES_MAX as u64 / 4;

/// Held while the files are changed or opened.
static FILE_LOCK: Mutex<()> = Mutex::new(());

/// Returns the file's length up to its last complete line, and that line's ledger index.
fn scan_tail(file: &mut File) -> io::Result<(u64, u64)> {
    let begin = file.metadata()?.len().saturating_sub(TAIL_BYTES);
    let mut tail = Vec::new();
    file.seek(SeekFrom::Start(begin))?;
    file.read_to_end(&mut tail)?;
    let mut length = begin + tail.len() as u64;
    for text in tail.split_inclusive(|byte| *byte == b'\n').rev() {
        match index_of(text) {
            Some(last) if text.ends_with(b"\n") => return Ok((length, last)),
            _ => length -= text.len() as u64,
        }
    }
    Ok((length, 0))
}

/// An open file positioned at its start, and the length of its complete lines.
type AuditFile = (File, u64);

/// Opens the existing files. Also returns the index of their last entry.
fn open_files(directory: &Path) -> io::Result<(Vec<AuditFile>, u64)> {
    let (mut files, mut last) = (Vec::new(), 0);
    for mut file in FILES.iter().filter_map(|name| File::open(directory.join(name)).ok()) {
        let (length, index) = scan_tail(&mut file)?;
        file.rewind()?;
        files.push((file, length));
        last = last.max(index);
    }
    Ok((files, last))
}

/// Returns the next chunk and the reader for the rest.
async fn read_chunk(mut file: io::Take<File>) -> io::Result<Option<(Bytes, io::Take<File>)>> {
    let read = move || {
        let mut bytes = Vec::new();
        file.by_ref().take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok((!bytes.is_empty()).then(|| (bytes.into(), file)))
    };
    blocking(read).await.map_err(io::Error::other)?
}

fn audit_directory(cluster: &Cluster) -> Option<PathBuf> {
    cluster.seams().disk.path().map(|path| path.join(DIRECTORY)).filter(|_| cluster.role() == Role::Voter)
}

/// Formats the ledger's audit entries after `index` as JSON lines.
fn audit_after(cluster: &Cluster, index: u64) -> String {
    let audit = cluster.ledger().read(|state| state.audit.clone());
    let new = audit.iter().rev().take_while(|entry| entry.index > index).count();
    audit.iter().skip(audit.len() - new).map(|entry| to_line(entry)).collect()
}

fn append_audit(cluster: &Cluster, directory: &Path) -> io::Result<()> {
    let _guard = FILE_LOCK.lock();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let ([older, newer], last) = (FILES.map(|name| directory.join(name)), open_files(directory)?.1);
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&newer)?;
    let length = scan_tail(&mut file)?.0;
    file.set_len(length)?;
    file.write_all(audit_after(cluster, last).as_bytes())?;
    if length > FILE_BYTES_MAX {
        file.sync_all()?;
        fs::rename(newer, older)?;
    }
    Ok(())
}

#[async_trait]
impl AuditBackend for Telemetry {
    /// Streams the whole audit log: the archived files, then newer entries from the ledger.
    async fn export_audit_log(&self) -> Result<BoxStream<'static, io::Result<Bytes>>> {
        self.requests.prepare_read(&backend::Read { caller: self.requests.root_caller(), linearizable: false }).await?;
        let (cluster, directory) = (self.cluster.clone(), audit_directory(&self.cluster));
        let read = move || {
            let _guard = FILE_LOCK.lock();
            let (files, last) = directory.as_deref().map(open_files).transpose()?.unwrap_or_default();
            Ok((files, audit_after(&cluster, last)))
        };
        let read = blocking(read).await.map_err(io::Error::other).and_then(|read| read);
        let (files, rest) =
            read.map_err(|error| Failure::internal(format!("failed to read the audit log: {error}")))?;
        let archived = stream::iter(files).flat_map(|(file, length)| stream::try_unfold(file.take(length), read_chunk));
        Ok(archived.chain(stream::iter([Ok(Bytes::from(rest))])).boxed())
    }
}

/// Adds new entries to the files until the node stops.
pub(crate) async fn run_archiver(telemetry: Arc<Telemetry>) {
    let (Some(directory), mut archived) = (audit_directory(&telemetry.cluster), 0) else { return };
    let (cluster, mut count) = (&telemetry.cluster, 0);
    loop {
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            () = poll_delay(cluster, POLL_INTERVAL) => {}
            () = wait_for_ledger(cluster, |state| state.settings.audit_count >= count + BURST_ENTRIES) => {}
        }
        count = cluster.ledger().read(|state| state.settings.audit_count);
        if count != archived && !telemetry.agent.disk_space().full {
            let (telemetry, directory) = (telemetry.clone(), directory.clone());
            match blocking(move || append_audit(&telemetry.cluster, &directory)).await {
                Ok(Ok(())) => archived = count,
                failed => tracing::debug!(?failed, "failed to archive the audit log; retrying"),
            }
        }
    }
}

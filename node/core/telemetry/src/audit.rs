//! Archives the audit log on this node's disk, since the ledger holds only the latest entries. Also exports the full
//! log.

use std::fs::File;
use std::io::{self, Read};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fabric::limits::AUDIT_ENTRIES_MAX;
use fabric::model::Role;
use futures_util::stream::{self, StreamExt};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{self, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_backup_format::audit::to_line;
use smartnode_cluster::{Cluster, poll_delay, wait_for_ledger};
use smartnode_data_io::stream::blocking;

use crate::audit_archive::AuditArchive;
use crate::handle::Telemetry;

const CHUNK_BYTES: u64 = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// This many new entries are archived at once. A busy ledger can drop entries in less than [`POLL_INTERVAL`].
const BURST_ENTRIES: u64 = AUDIT_ENTRIES_MAX as u64 / 4;

/// Returns the next chunk and the reader for the rest.
async fn read_chunk(mut file: io::Take<File>) -> io::Result<Option<(Bytes, io::Take<File>)>> {
    let read = move || {
        let mut bytes = Vec::new();
        file.by_ref().take(CHUNK_BYTES).read_to_end(&mut bytes)?;
        Ok((!bytes.is_empty()).then(|| (bytes.into(), file)))
    };
    blocking(read).await.map_err(io::Error::other)?
}

pub(crate) fn open_archive(cluster: &Cluster) -> Option<Arc<AuditArchive>> {
    cluster.seams().disk.path().filter(|_| cluster.role() == Role::Voter).map(|data| Arc::new(AuditArchive::new(data)))
}

/// Formats the ledger's audit entries after `index` as JSON lines.
pub(crate) fn audit_after(cluster: &Cluster, index: u64) -> String {
    let audit = cluster.ledger().read(|state| state.audit.clone());
    let new = audit.iter().rev().take_while(|entry| entry.index > index).count();
    audit.iter().skip(audit.len() - new).map(|entry| to_line(entry)).collect()
}

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![bind_method(ops::ExportAudit, handle, Telemetry::export_audit)]
}

impl Telemetry {
    /// Streams the whole audit log: the archived files, then newer entries from the ledger.
    async fn export_audit(self: Arc<Self>, api: ApiState, read: backend::Read) -> Result<Response> {
        require_operator(&read.caller)?;
        let slot = api.stream_slot(&read.caller)?;
        self.requests.prepare_read(&backend::Read { caller: self.requests.root_caller(), linearizable: false }).await?;
        let (cluster, archive) = (self.cluster.clone(), self.audit.clone());
        let read = move || {
            let (files, last) = archive.as_deref().map(AuditArchive::open).transpose()?.unwrap_or_default();
            Ok((files, audit_after(&cluster, last)))
        };
        let read = blocking(read).await.map_err(io::Error::other).and_then(|read| read);
        let (files, rest) =
            read.map_err(|error| Failure::internal(format!("failed to read the audit log: {error}")))?;
        let archived = stream::iter(files).flat_map(|(file, length)| stream::try_unfold(file.take(length), read_chunk));
        Ok(download("application/x-ndjson", archived.chain(stream::iter([Ok(Bytes::from(rest))])).boxed(), slot))
    }
}

/// Adds new entries to the files until the node stops.
pub(crate) async fn run_archiver(telemetry: Arc<Telemetry>) {
    let (Some(archive), mut archived) = (&telemetry.audit, 0) else { return };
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
            let (cluster, archive) = (cluster.clone(), archive.clone());
            match blocking(move || archive.append(|last| audit_after(&cluster, last))).await {
                Ok(Ok(())) => archived = count,
                failed => tracing::debug!(?failed, "failed to archive the audit log; retrying"),
            }
        }
    }
}

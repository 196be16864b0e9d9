//! The part of the registry that exists only in memory: new connections, and blobs that no manifest refers to yet.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fabric::model::Name;
use fabric::{Share, Shares};
use parking_lot::Mutex;
use smartnode_api::LocalServer;
use smartnode_api::handler::StatusCode;
use smartnode_api::registry::RegistryError;
use smartnode_api_types::backend::Duplex;
use smartnode_image_store::images::service::{Blob, BlobWriter};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Connections that wait for their task to start.
const QUEUED_CONNECTIONS_MAX: usize = 256;
/// Open uploads of all tenants. Each holds up to 3 MiB of memory.
const UPLOADS_MAX: usize = 256;
/// Open uploads of a top-level tenant with its descendants.
const TENANT_UPLOADS_MAX: usize = 64;
/// Finished blobs of a top-level tenant with its descendants.
const TENANT_BLOBS_MAX: usize = 4_096;
/// How long an upload waits for its next request, and a request for its next MiB.
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a finished blob waits for its manifest after its last use.
const BLOB_TTL: Duration = Duration::from_secs(3_600);

pub(crate) struct Registry {
    pub api: OnceLock<Weak<LocalServer>>,
    pub uploads: Uploads,
    /// Moves connections off the threads that carry the traffic of machines.
    connections: mpsc::Sender<Duplex>,
    pub accepted: tokio::sync::Mutex<mpsc::Receiver<Duplex>>,
}

impl Registry {
    pub(crate) fn new() -> Self {
        let (connections, accepted) = mpsc::channel(QUEUED_CONNECTIONS_MAX);
        Registry { api: OnceLock::new(), uploads: Uploads::new(), connections, accepted: accepted.into() }
    }

    pub(crate) fn accept(&self, stream: Duplex) {
        if self.connections.try_send(stream).is_err() {
            tracing::debug!("closed a registry connection, because too many are waiting");
        }
    }
}

/// The tenant that may see a blob.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub tenant: Name,
    /// Tells it from an earlier tenant with the same name.
    pub created_ms: u64,
    /// Its top-level tenant.
    pub root: Name,
}

/// The size of an upload or a blob, which counts towards its tenant's limit until it is dropped.
pub(crate) struct Charge {
    pub owner: Owner,
    pub bytes: AtomicU64,
}

pub(crate) struct Upload {
    pub id: String,
    pub writer: BlobWriter,
    pub charge: Arc<Charge>,
    _slot: Share<Name>,
}

struct Finished {
    blob: Blob,
    used_at: Instant,
    _charge: Arc<Charge>,
}

pub(crate) struct Uploads {
    slots: Arc<Shares<Name>>,
    /// By id. A request takes its upload out, so a request that breaks off discards it.
    idle: Mutex<BTreeMap<(Owner, String), (Upload, Instant)>>,
    /// By digest.
    finished: Mutex<BTreeMap<(Owner, String), Finished>>,
    charges: Mutex<Vec<Weak<Charge>>>,
}

fn unknown_upload() -> RegistryError {
    RegistryError::unknown("BLOB_UPLOAD_UNKNOWN", "the upload has expired or was interrupted; push again")
}

fn too_many(what: &str) -> RegistryError {
    let message = format!("the tenant has too many {what}; retry after its other pushes have finished");
    RegistryError::new(StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS", message)
}

impl Uploads {
    pub(crate) fn new() -> Self {
        let (idle, finished, charges) = Default::default();
        Uploads { slots: Shares::new(UPLOADS_MAX, TENANT_UPLOADS_MAX), idle, finished, charges }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.idle.lock().is_empty() && self.finished.lock().is_empty()
    }

    pub(crate) fn expire(&self, now: Instant) {
        self.idle.lock().retain(|_, (_, since)| now < *since + UPLOAD_TIMEOUT);
        self.finished.lock().retain(|_, it| now < it.used_at + BLOB_TTL);
    }

    pub(crate) fn open(&self, owner: Owner, id: String, writer: BlobWriter) -> Result<Upload, RegistryError> {
        if self.finished.lock().keys().filter(|(other, _)| other.root == owner.root).count() >= TENANT_BLOBS_MAX {
            return Err(too_many("blobs without a manifest"));
        }
        let slot = self.slots.try_acquire(&owner.root).ok_or_else(|| too_many("open uploads"))?;
        let (charge, mut charges) = (Arc::new(Charge { owner, bytes: AtomicU64::new(0) }), self.charges.lock());
        charges.retain(|it| it.strong_count() > 0);
        charges.push(Arc::downgrade(&charge));
        Ok(Upload { id, writer, charge, _slot: slot })
    }

    /// The bytes of a tenant, or of all tenants below a top-level one.
    pub(crate) fn charged_bytes(&self, tenant: &Name) -> u64 {
        let charges = self.charges.lock();
        let own = charges
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| it.owner.tenant == *tenant || it.owner.root == *tenant);
        own.map(|charge| charge.bytes.load(Ordering::Relaxed)).sum()
    }

    pub(crate) fn size_of(&self, owner: &Owner, id: &str) -> Result<u64, RegistryError> {
        let idle = self.idle.lock();
        idle.get(&(owner.clone(), id.to_owned())).map(|(upload, _)| upload.writer.size()).ok_or_else(unknown_upload)
    }

    /// Takes an upload for one request, if it has exactly `offset` bytes.
    pub(crate) fn take(&self, owner: &Owner, id: &str, offset: Option<u64>) -> Result<Upload, RegistryError> {
        let (mut idle, key) = (self.idle.lock(), (owner.clone(), id.to_owned()));
        let size = idle.get(&key).ok_or_else(unknown_upload)?.0.writer.size();
        if offset.is_some_and(|offset| offset != size) {
            let message = format!("the next chunk must start at byte {size}");
            return Err(RegistryError::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", message));
        }
        idle.remove(&key).map(|(upload, _)| upload).ok_or_else(unknown_upload)
    }

    /// Keeps an upload for its next request.
    pub(crate) fn put_back(&self, upload: Upload) {
        self.idle.lock().insert((upload.charge.owner.clone(), upload.id.clone()), (upload, Instant::now()));
    }

    pub(crate) fn add_blob(&self, digest: String, blob: Blob, charge: Arc<Charge>) {
        let key = (charge.owner.clone(), digest);
        self.finished.lock().insert(key, Finished { blob, used_at: Instant::now(), _charge: charge });
    }

    pub(crate) fn blob(&self, owner: &Owner, digest: &str) -> Option<Blob> {
        let mut finished = self.finished.lock();
        let found = finished.get_mut(&(owner.clone(), digest.to_owned()))?;
        found.used_at = Instant::now();
        Some(found.blob.clone())
    }

    /// Forgets the blobs that a registered bundle now contains.
    pub(crate) fn forget(&self, owner: &Owner, is_contained: impl Fn(&str) -> bool) {
        self.finished.lock().retain(|(other, digest), _| other != owner || !is_contained(digest));
    }
}

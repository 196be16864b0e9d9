//! Blobs that no manifest refers to yet: open uploads, and finished ones. They exist only until the daemon stops.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::limits::CHUNK_BYTES;
use fabric::model::Name;
use fabric::{Digest, Share, Shares, human};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use parking_lot::Mutex;
use raft_store::command::{Actor, ImageAction, ImageContent};
use smartnode_api::handler::{Body, StatusCode};
use smartnode_api::registry::{RegistryError, Reply, Repository};
use smartnode_api_types::backend::Caller;
use smartnode_storage::PartKind;
use smartnode_storage::images::service::{Blob, BlobWriter};
use tokio::time::{Instant, timeout};

use super::pull::Lookup;
use crate::pruning::image_command;
use crate::service::ImageService;

const BLOB_BYTES_MAX: u64 = 10 << 30;
/// Open uploads of all tenants. Each holds up to 3 MiB of memory.
const UPLOADS_MAX: usize = 256;
/// Open uploads of a top-level tenant with its descendants.
const TENANT_UPLOADS_MAX: usize = 64;
/// Finished blobs of a top-level tenant with its descendants.
const TENANT_BLOBS_MAX: usize = 4_096;
/// How long an upload waits for its next request, and a request for its next MiB.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a finished blob waits for its manifest after its last use.
const BLOB_TTL: Duration = Duration::from_secs(3_600);
/// The tenant's limit is checked again after this many bytes.
const LIMIT_CHECK_BYTES: u64 = 16 << 20;

/// The tenant that may see a blob.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    tenant: Name,
    /// Tells it from an earlier tenant with the same name.
    created_ms: u64,
    /// Its top-level tenant.
    root: Name,
}

/// The size of an upload or a blob, which counts towards its tenant's limit until it is dropped.
struct Charge {
    owner: Owner,
    bytes: AtomicU64,
}

pub(super) struct Upload {
    id: String,
    writer: BlobWriter,
    charge: Arc<Charge>,
    _slot: Share<Name>,
}

struct Finished {
    blob: Blob,
    used_at: Instant,
    _charge: Arc<Charge>,
}

pub(super) struct Uploads {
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
    pub(super) fn new() -> Self {
        let (idle, finished, charges) = Default::default();
        Uploads { slots: Shares::new(UPLOADS_MAX, TENANT_UPLOADS_MAX), idle, finished, charges }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.idle.lock().is_empty() && self.finished.lock().is_empty()
    }

    pub(super) fn expire(&self, now: Instant) {
        self.idle.lock().retain(|_, (_, since)| now < *since + UPLOAD_TIMEOUT);
        self.finished.lock().retain(|_, it| now < it.used_at + BLOB_TTL);
    }

    fn open(&self, owner: Owner, id: String, writer: BlobWriter) -> Result<Upload, RegistryError> {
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
    fn charged_bytes(&self, tenant: &Name) -> u64 {
        let charges = self.charges.lock();
        let own = charges
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| it.owner.tenant == *tenant || it.owner.root == *tenant);
        own.map(|charge| charge.bytes.load(Ordering::Relaxed)).sum()
    }

    pub(super) fn size_of(&self, owner: &Owner, id: &str) -> Result<u64, RegistryError> {
        let idle = self.idle.lock();
        idle.get(&(owner.clone(), id.to_owned())).map(|(upload, _)| upload.writer.size()).ok_or_else(unknown_upload)
    }

    /// Takes an upload for one request, if it has exactly `offset` bytes.
    pub(super) fn take(&self, owner: &Owner, id: &str, offset: Option<u64>) -> Result<Upload, RegistryError> {
        let (mut idle, key) = (self.idle.lock(), (owner.clone(), id.to_owned()));
        let size = idle.get(&key).ok_or_else(unknown_upload)?.0.writer.size();
        if offset.is_some_and(|offset| offset != size) {
            let message = format!("the next chunk must start at byte {size}");
            return Err(RegistryError::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", message));
        }
        idle.remove(&key).map(|(upload, _)| upload).ok_or_else(unknown_upload)
    }

    pub(super) fn blob(&self, owner: &Owner, digest: &str) -> Option<Blob> {
        let mut finished = self.finished.lock();
        let found = finished.get_mut(&(owner.clone(), digest.to_owned()))?;
        found.used_at = Instant::now();
        Some(found.blob.clone())
    }

    /// Forgets the blobs that a registered bundle now contains.
    pub(super) fn forget(&self, owner: &Owner, is_contained: impl Fn(&str) -> bool) {
        self.finished.lock().retain(|(other, digest), _| other != owner || !is_contained(digest));
    }
}

/// Reads until the body ends or `bytes` have arrived. Returns fewer only at the end.
pub(super) async fn read_at_least(body: &mut Body, bytes: usize, code: &'static str) -> Result<Vec<u8>, RegistryError> {
    let read = async {
        let mut buffer = Vec::with_capacity(body.size_hint().lower().min(bytes as u64) as usize);
        while buffer.len() < bytes
            && let Some(frame) = body.frame().await
        {
            let frame = frame.map_err(|_| RegistryError::invalid(code, "the request body was interrupted"))?;
            buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(buffer)
    };
    timeout(UPLOAD_TIMEOUT, read).await.unwrap_or_else(|_| {
        let message = format!("the request body stalled for {}", human::duration(UPLOAD_TIMEOUT));
        Err(RegistryError::new(StatusCode::REQUEST_TIMEOUT, code, message))
    })
}

impl ImageService {
    pub(super) fn owner(&self, repository: &Repository) -> Owner {
        let tenant = repository.tenant.clone();
        let root = self.cluster.ledger().bounds_of(&tenant).map_or_else(|| tenant.clone(), |bounds| bounds.root);
        Owner { created_ms: self.tenant_created_ms(&tenant), tenant, root }
    }

    pub(super) async fn start_upload(
        &self,
        caller: &Caller,
        repository: &Repository,
        mount: Option<String>,
        digest: Option<String>,
        body: &mut Body,
    ) -> Result<Reply, RegistryError> {
        if let Some(mount) = mount
            && let Ok(Some(_)) = Lookup::new(self, repository).find(PartKind::Blob, &mount).await
        {
            return Ok(Reply::BlobStored(mount));
        }
        let id = Digest(fabric::random_bytes(&*self.cluster.seams().entropy)).to_string();
        let upload = self.registry.uploads.open(self.owner(repository), id, self.store.on_disk()?.blob_writer())?;
        self.continue_upload(caller, upload, digest, body).await
    }

    /// Raises an upload's charge to `size`, and checks the limits.
    fn charge(&self, actor: &Actor, charge: &Charge, size: u64) -> Result<(), RegistryError> {
        if size > BLOB_BYTES_MAX {
            let message = format!("the blob exceeds the limit of {}", human::bytes(BLOB_BYTES_MAX));
            return Err(RegistryError::new(StatusCode::PAYLOAD_TOO_LARGE, "SIZE_INVALID", message));
        }
        charge.bytes.fetch_max(size, Ordering::Relaxed);
        let Owner { tenant, root, .. } = &charge.owner;
        for scope in std::iter::once(tenant).chain((root != tenant).then_some(root)) {
            let (content, size_bytes) = (ImageContent::default(), self.registry.uploads.charged_bytes(scope));
            let action =
                ImageAction::Register { content, size_bytes, reference: String::new(), resolved_digest: String::new() };
            let name = "manifest-pending".parse().expect("a valid name");
            let actor = Actor { tenant: actor.tenant.as_ref().map(|_| scope.clone()), ..actor.clone() };
            let checked = self.check_limits(&actor, &image_command(scope, &name, action));
            // A tenant must not learn the usage of its ancestors.
            checked.map_err(|refusal| match scope == tenant {
                true => refusal.into(),
                false => {
                    RegistryError::new(StatusCode::FORBIDDEN, "DENIED", "a parent tenant has reached its image limit")
                }
            })?;
        }
        Ok(())
    }

    /// Appends the body to an upload. With `digest`, completes it.
    pub(super) async fn continue_upload(
        &self,
        caller: &Caller,
        mut upload: Upload,
        digest: Option<String>,
        body: &mut Body,
    ) -> Result<Reply, RegistryError> {
        let actor = self.requests.actor(caller)?;
        let mut checked = upload.writer.size().saturating_add(body.size_hint().lower());
        if checked > upload.writer.size() {
            self.charge(&actor, &upload.charge, checked)?;
        }
        let mut next = read_at_least(body, CHUNK_BYTES, "BLOB_UPLOAD_INVALID").await?;
        while !next.is_empty() {
            let (size, is_last) = (upload.writer.size() + next.len() as u64, next.len() < CHUNK_BYTES);
            if size > checked + LIMIT_CHECK_BYTES {
                self.charge(&actor, &upload.charge, size)?;
                checked = size;
            }
            let read = async {
                if is_last { Ok(Vec::new()) } else { read_at_least(body, CHUNK_BYTES, "BLOB_UPLOAD_INVALID").await }
            };
            let (writer, read) = tokio::join!(upload.writer.append(next), read);
            (upload.writer, next) = (writer?, read?);
        }
        let size = upload.writer.size();
        if size > checked {
            self.charge(&actor, &upload.charge, size)?;
        }
        let (uploads, owner) = (&self.registry.uploads, upload.charge.owner.clone());
        let Some(expected) = digest else {
            let id = upload.id.clone();
            uploads.idle.lock().insert((owner, id.clone()), (upload, Instant::now()));
            return Ok(Reply::Upload { id, size, is_status: false });
        };
        let (digest, blob) = upload.writer.finish().await?;
        if digest != expected {
            return Err(RegistryError::invalid(
                "DIGEST_INVALID",
                format!("the blob has digest {digest}, not {expected}"),
            ));
        }
        let finished = Finished { blob, used_at: Instant::now(), _charge: upload.charge };
        uploads.finished.lock().insert((owner, digest.clone()), finished);
        Ok(Reply::BlobStored(digest))
    }
}

//! Receives blobs, within the limits of their tenant.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use fabric::limits::CHUNK_BYTES;
use fabric::{Digest, human};
use http_body_util::BodyExt;
use raft_store::command::{Actor, ImageAction, ImageContent};
use smartnode_api::handler::{Body, StatusCode};
use smartnode_api::registry::{RegistryError, Reply, Repository};
use smartnode_api_types::backend::Caller;
use smartnode_image_store::PartKind;
use tokio::time::timeout;

use super::pull::Lookup;
use crate::pruning::image_command;
use crate::registry_state::{Charge, Owner, UPLOAD_TIMEOUT, Upload};
use crate::service::ImageService;

const BLOB_BYTES_MAX: u64 = 10 << 30;
/// The tenant's limit is checked again after this many bytes.
const LIMIT_CHECK_BYTES: u64 = 16 << 20;

/// The unread bytes according to `Content-Length`, or else 0.
fn declared_bytes(body: &impl BodyExt) -> u64 {
    body.size_hint().lower()
}

/// Cuts a request's body into parts of exact sizes.
pub(super) struct BodyReader<'a> {
    body: &'a mut Body,
    /// The unread part of the last frame.
    rest: Bytes,
    /// The error code for an incomplete body.
    code: &'static str,
}

impl<'a> BodyReader<'a> {
    pub(super) fn new(body: &'a mut Body, code: &'static str) -> Self {
        BodyReader { body, rest: Bytes::new(), code }
    }

    /// Returns fewer than `bytes` only at the end.
    pub(super) async fn read(&mut self, bytes: usize) -> Result<Vec<u8>, RegistryError> {
        let (mut buffer, code) = (Vec::new(), self.code);
        let read = async {
            while buffer.len() < bytes {
                if self.rest.is_empty() {
                    let Some(frame) = self.body.frame().await else { break };
                    let frame = frame.map_err(|_| RegistryError::invalid(code, "the request body was interrupted"))?;
                    self.rest = frame.into_data().unwrap_or_default();
                }
                buffer.reserve_exact(bytes - buffer.len());
                buffer.extend_from_slice(&self.rest.split_to(self.rest.len().min(bytes - buffer.len())));
            }
            Ok(buffer)
        };
        timeout(UPLOAD_TIMEOUT, read).await.unwrap_or_else(|_| {
            let message = format!("the request body stalled for {}", human::duration(UPLOAD_TIMEOUT));
            Err(RegistryError::new(StatusCode::REQUEST_TIMEOUT, code, message))
        })
    }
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
        let mut checked = upload.writer.size().saturating_add(declared_bytes(&*body));
        if checked > upload.writer.size() {
            self.charge(&actor, &upload.charge, checked)?;
        }
        let mut body = BodyReader::new(body, "BLOB_UPLOAD_INVALID");
        let mut next = body.read(CHUNK_BYTES).await?;
        while !next.is_empty() {
            let (size, is_last) = (upload.writer.size() + next.len() as u64, next.len() < CHUNK_BYTES);
            if size > checked + LIMIT_CHECK_BYTES {
                self.charge(&actor, &upload.charge, size)?;
                checked = size;
            }
            let read = async { if is_last { Ok(Vec::new()) } else { body.read(CHUNK_BYTES).await } };
            let (writer, read) = tokio::join!(upload.writer.append(next), read);
            (upload.writer, next) = (writer?, read?);
        }
        let size = upload.writer.size();
        if size > checked {
            self.charge(&actor, &upload.charge, size)?;
        }
        let Some(expected) = digest else {
            let id = upload.id.clone();
            self.registry.uploads.put_back(upload);
            return Ok(Reply::Upload { id, size, is_status: false });
        };
        let (digest, blob) = upload.writer.finish().await?;
        if digest != expected {
            let message = format!("the blob has digest {digest}, not {expected}");
            return Err(RegistryError::invalid("DIGEST_INVALID", message));
        }
        self.registry.uploads.add_blob(digest.clone(), blob, upload.charge);
        Ok(Reply::BlobStored(digest))
    }
}

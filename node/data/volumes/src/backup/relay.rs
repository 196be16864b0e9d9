//! Gives a worker access to its volumes' folders in a named target, for one backup and without the credentials.
//!
//! All tenants and the cluster itself may share the target. The voter that runs the unit's backup therefore performs
//! each of the worker's requests, one per stream. A request's content follows its header. A response is one line of
//! JSON, followed by the content.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Role, VolumeRecord};
use fabric::{Code, ConnectionClass, Refusal, RpcKind, Stream, StreamRequest, VolumeId, random_bytes, wire};
use serde::{Deserialize, Serialize};
use smartnode_api_types::types::BackupTarget;
use smartnode_cluster::{Cluster, Starting, accept_or_refuse, decode_message, require_started};
use smartnode_repository::{Object, ObjectStore, StoreError, tenant_folder_prefix};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Semaphore;

use super::remote::BackupRequestV1;
use super::{open_backup_target, parse_write_key};
use crate::manager::VolumeManager;
use crate::store_grants::{Grant, Grants, Relay, Scope, StoreRequest};

/// One request to a target. The header is a [`BackupRequestV1`] with the grant's id and a [`StoreRequest`].
pub(crate) const RELAY_STORE: RpcKind = 1110;

/// Bounds the voter's memory for one grant.
const PARALLEL_REQUESTS_MAX: usize = 4;

#[derive(Debug, Serialize, Deserialize)]
enum StoreResponse {
    /// Also the response for an object that does not exist.
    Done,
    Content {
        bytes: u64,
    },
    Objects(Vec<ListedObject>),
    Protected {
        name: String,
        message: String,
    },
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
struct ListedObject {
    name: String,
    bytes: u64,
    modified_ms: u64,
}

/// Revokes a grant when it is dropped.
pub(super) struct GrantGuard<'a> {
    grants: &'a Grants,
    pub relay: Relay,
}

impl Drop for GrantGuard<'_> {
    fn drop(&mut self) {
        self.grants.0.lock().remove(&self.relay.grant);
    }
}

/// Returns `None` if the volumes' primary may hold the credentials itself.
pub(super) fn grant_to_worker<'a>(
    manager: &'a VolumeManager,
    volumes: &[VolumeRecord],
    target: &BackupTarget,
) -> Result<Option<GrantGuard<'a>>, Refusal> {
    let (cluster, first) = (&manager.cluster, &volumes[0]);
    let worker = first.primary.map(|primary| primary.node).unwrap_or_default();
    if cluster.ledger().read(|state| state.nodes.get(&worker).is_some_and(|node| node.role == Role::Voter)) {
        return Ok(None);
    }
    let scope = Scope {
        writable: volumes.iter().map(|volume| volume.id.to_string()).collect(),
        readable_prefix: tenant_folder_prefix(&parse_write_key(target)?, first.tenant.as_str()),
    };
    let store = open_backup_target(target, cluster.seams().clock.clone())?;
    let relay = Relay { voter: cluster.me(), grant: VolumeId(random_bytes(&*cluster.seams().entropy)) };
    let grant = Grant { worker, scope, store, slots: Semaphore::new(PARALLEL_REQUESTS_MAX) };
    manager.backup_relays.0.lock().insert(relay.grant, Arc::new(grant));
    Ok(Some(GrantGuard { grants: &manager.backup_relays, relay }))
}

/// A target without its location and credentials.
pub(super) fn keys_only(target: &BackupTarget) -> BackupTarget {
    BackupTarget { recipient: target.recipient.clone(), write_key: target.write_key.clone(), ..BackupTarget::default() }
}

async fn read_content(reader: impl AsyncRead + Unpin, bytes: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    reader.take(bytes).read_to_end(&mut content).await?;
    if content.len() as u64 == bytes { Ok(content) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

impl Grant {
    async fn respond(&self, request: StoreRequest, stream: &mut Stream) -> io::Result<()> {
        let _slot = self.slots.acquire().await.map_err(io::Error::other)?;
        let mut content = Vec::new();
        let result = match request {
            StoreRequest::Put { name, bytes } => {
                let received = read_content(&mut *stream, bytes).await?;
                self.store.put(&name, received).await.map(|()| StoreResponse::Done)
            }
            StoreRequest::Get { name, part } => self.store.get(&name, part).await.map(|found| {
                let Some(found) = found else { return StoreResponse::Done };
                content = found;
                StoreResponse::Content { bytes: content.len() as u64 }
            }),
            StoreRequest::List { folder } => self.store.list(&folder).await.map(|objects| {
                let listed = |Object { name, bytes, modified_ms }| ListedObject { name, bytes, modified_ms };
                StoreResponse::Objects(objects.into_iter().map(listed).collect())
            }),
            StoreRequest::Remove { name } => self.store.remove(&name).await.map(|()| StoreResponse::Done),
        };
        let response = result.unwrap_or_else(|error| match error {
            StoreError::Protected { name, message } => StoreResponse::Protected { name, message },
            error => StoreResponse::Failed(with_causes(&error)),
        });
        let line = serde_json::to_string(&response)? + "\n";
        stream.write_all(line.as_bytes()).await?;
        stream.write_all(&content).await?;
        stream.shutdown().await
    }
}

/// Serves [`RELAY_STORE`] on the voter.
pub(crate) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let prepare = || {
        let BackupRequestV1 { volume: id, json } = decode_message(&request.header)?;
        let wanted = serde_json::from_slice(&json).map_err(|error| Refusal::new(Code::Garbled, error.to_string()))?;
        let grant = require_started(&starting)?.backup_relays.0.lock().get(&id).cloned();
        let grant = grant.filter(|grant| grant.worker == request.peer.id && grant.scope.allows(&wanted));
        let denied = || Refusal::new(Code::Denied, "the backup has ended, or does not include this object");
        Ok::<_, Refusal>((grant.ok_or_else(denied)?, wanted))
    };
    let prepared = prepare();
    let Some((mut stream, (grant, wanted))) = accept_or_refuse(request, prepared).await else { return };
    if let Err(error) = grant.respond(wanted, &mut stream).await {
        tracing::debug!(%error, "failed to relay a request to a backup target");
    }
}

/// The worker's view of the target.
struct RelayedStore {
    cluster: Cluster,
    relay: Relay,
}

impl Relay {
    pub(super) fn open(self, cluster: &Cluster) -> Arc<dyn ObjectStore> {
        Arc::new(RelayedStore { cluster: cluster.clone(), relay: self })
    }
}

fn relay_error(source: io::Error) -> StoreError {
    StoreError::Io { what: "access the backup target through a voter".to_owned(), source }
}

impl RelayedStore {
    async fn exchange(&self, request: &StoreRequest, content: &[u8]) -> io::Result<(StoreResponse, Vec<u8>)> {
        let header = wire::encode(&BackupRequestV1 { volume: self.relay.grant, json: serde_json::to_vec(request)? });
        let opening =
            self.cluster.open_stream(self.relay.voter, ConnectionClass::Bulk, RELAY_STORE, header, CALL_TIMEOUT);
        let mut stream = opening.await.map_err(|refusal| io::Error::other(refusal.message))?;
        stream.write_all(content).await?;
        let (mut reader, mut line) = (BufReader::new(stream), String::new());
        reader.read_line(&mut line).await?;
        let response: StoreResponse = serde_json::from_str(&line)?;
        let bytes = if let StoreResponse::Content { bytes } = response { bytes } else { 0 };
        Ok((response, read_content(reader, bytes).await?))
    }

    async fn call(&self, request: StoreRequest, content: &[u8]) -> Result<(StoreResponse, Vec<u8>), StoreError> {
        match self.exchange(&request, content).await.map_err(relay_error)? {
            (StoreResponse::Protected { name, message }, _) => Err(StoreError::Protected { name, message }),
            (StoreResponse::Failed(message), _) => Err(relay_error(io::Error::other(message))),
            response => Ok(response),
        }
    }
}

#[async_trait]
impl ObjectStore for RelayedStore {
    async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), StoreError> {
        self.call(StoreRequest::Put { name: name.to_owned(), bytes: content.len() as u64 }, &content).await.map(drop)
    }

    async fn get(&self, name: &str, part: Option<Range<u64>>) -> Result<Option<Vec<u8>>, StoreError> {
        let (response, content) = self.call(StoreRequest::Get { name: name.to_owned(), part }, &[]).await?;
        Ok(matches!(response, StoreResponse::Content { .. }).then_some(content))
    }

    async fn list(&self, folder: &str) -> Result<Vec<Object>, StoreError> {
        let (StoreResponse::Objects(objects), _) =
            self.call(StoreRequest::List { folder: folder.to_owned() }, &[]).await?
        else {
            return Err(relay_error(io::ErrorKind::InvalidData.into()));
        };
        let object = |ListedObject { name, bytes, modified_ms }| Object { name, bytes, modified_ms };
        Ok(objects.into_iter().map(object).collect())
    }

    async fn list_folders(&self) -> Result<Vec<String>, StoreError> {
        Err(relay_error(io::ErrorKind::PermissionDenied.into()))
    }

    async fn remove(&self, name: &str) -> Result<(), StoreError> {
        self.call(StoreRequest::Remove { name: name.to_owned() }, &[]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncated_content_is_an_error() {
        assert_eq!(read_content(&b"abc"[..], 2).await.unwrap(), b"ab");
        assert_eq!(read_content(&b"abc"[..], 4).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}

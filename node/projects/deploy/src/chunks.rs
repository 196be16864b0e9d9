//! Storage for uploaded chunks. Each is stored on the receiving node and on one other voter, so that a deployment
//! survives the loss of the receiving node.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Name, Role};
use fabric::{Code, Digest, NodeId, Peer, Refusal, RpcKind, RpcRouter, StreamRouter, records, wire};
use futures_util::{StreamExt, stream};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};
use smartnode_data_io::stream::blocking;
use smartnode_image_store::uploads::{self, Uploads};
use tokio::time::Instant;
use tokio_util::io::StreamReader;

use crate::deployer::Deployer;

/// RPC that stores a chunk on a voter, or fetches one from it.
pub(crate) const CHUNK: RpcKind = 376;
/// RPC that returns those of the listed chunks that a voter lacks.
const MISSING_CHUNKS: RpcKind = 862;
/// Maximum number of chunks in a [`ChunkListV1`].
const LISTED_CHUNKS_MAX: usize = 4_096;
/// The directory of all chunks, in the data directory.
const UPLOADS_DIR: &str = "uploads";
/// How long a measurement of a tenant's uploads is used.
const USAGE_TTL: Duration = Duration::from_secs(60);

/// Request and response of `CHUNK`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct UploadedChunkV1 {
    pub tenant: Name,
    pub digest: Digest,
    /// `None` in a fetch request and in the response to a store request.
    pub content: Option<Vec<u8>>,
}

/// Request and response of `MISSING_CHUNKS`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ChunkListV1 {
    pub tenant: Name,
    pub chunks: Vec<Digest>,
}

records!(UploadedChunkV1 = (570, 1), ChunkListV1 = (862, 1));

/// Registers the RPCs for chunks.
pub fn register(router: &mut RpcRouter, _streams: &mut StreamRouter, starting: &Starting<Deployer>) {
    router.on_with(CHUNK, starting, serve);
    router.on_with(MISSING_CHUNKS, starting, serve_missing);
}

async fn serve(starting: Starting<Deployer>, peer: Peer, body: Vec<u8>) -> std::result::Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let UploadedChunkV1 { tenant, digest, content } = decode_message(&body)?;
    let deployer = require_started(&starting)?;
    let response = match content {
        Some(content) => {
            let stored = deployer.store_local_chunk(&tenant, content).await;
            deployer.cluster.data_stores().check_unsealed()?;
            stored.map(|_| None)
        }
        None => deployer.read_local_chunk(&tenant, digest).await,
    };
    Ok(wire::encode(&UploadedChunkV1 { tenant, digest, content: response.map_err(|failure| *failure.refusal)? }))
}

async fn serve_missing(
    starting: Starting<Deployer>,
    peer: Peer,
    body: Vec<u8>,
) -> std::result::Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let ChunkListV1 { tenant, chunks } = decode_message(&body)?;
    if chunks.len() > LISTED_CHUNKS_MAX {
        return Err(Refusal::new(Code::Limit, format!("too many chunks: expected at most {LISTED_CHUNKS_MAX}")));
    }
    let chunks = require_started(&starting)?.chunks_missing_locally(&tenant, chunks).await.map_err(|it| *it.refusal)?;
    Ok(wire::encode(&ChunkListV1 { tenant, chunks }))
}

impl Deployer {
    pub(crate) async fn remove_expired_chunks(&self) {
        let Some(root) = self.uploads_root() else { return };
        let retention = if self.agent.disk_space().full { uploads::LOW_SPACE_RETENTION } else { uploads::RETENTION };
        // Add the clock skew, since a wrong host clock can make files appear older than they are.
        let retention = retention + Duration::from_millis(self.cluster.ledger().clock_skew_ms().unsigned_abs());
        let _ = blocking(move || uploads::remove_expired(&root, retention)).await;
    }

    pub(crate) fn uploads_root(&self) -> Option<PathBuf> {
        self.cluster.seams().disk.path().map(|path| path.join(UPLOADS_DIR))
    }

    /// Runs blocking work on a tenant's chunks. A recreated tenant with the same name gets a separate store.
    async fn with_uploads<T: Send + 'static>(
        &self,
        tenant: &Name,
        work: impl FnOnce(Uploads) -> T + Send + 'static,
    ) -> Result<T> {
        let created_ms = self.cluster.ledger().read(|state| state.tenants.get(tenant).map(|tenant| tenant.created_ms));
        let owner = format!("{tenant}.{}", created_ms.ok_or_else(|| Failure::not_found("tenant", tenant))?);
        let root =
            self.uploads_root().ok_or_else(|| Failure::internal("this node has no directory for storing uploads"))?;
        blocking(move || work(Uploads::new(&root, &owner))).await.map_err(|error| Failure::internal(error.to_string()))
    }

    /// Adds to a restricted tenant's upload usage. Fails if that would exceed its share of this node's disk.
    async fn charge_upload_quota(&self, tenant: &Name, added: u64) -> Result<()> {
        let Some(limit) = self.cluster.ledger().bounds_of(tenant).and_then(|bounds| bounds.node_disk_bytes) else {
            return Ok(());
        };
        let mut usage = self.upload_usage.lock().await;
        usage.retain(|_, (_, at)| at.elapsed() < USAGE_TTL);
        if !usage.contains_key(tenant) {
            usage.insert(
                tenant.clone(),
                (self.with_uploads(tenant, |uploads| uploads.disk_usage()).await?, Instant::now()),
            );
        }
        let Some((bytes, _)) = usage.get_mut(tenant).filter(|(bytes, _)| bytes + added <= limit) else {
            let message = format!(
                "uploads of tenant {tenant} would exceed the daily limit of {} (node_disk_bytes)",
                fabric::human::bytes(limit)
            );
            return Err(Failure::new(Code::Quota, message).hint("ask an operator to raise the limit"));
        };
        *bytes += added;
        Ok(())
    }

    async fn store_local_chunk(&self, tenant: &Name, content: Vec<u8>) -> Result<Digest> {
        self.charge_upload_quota(tenant, (content.len() as u64).next_multiple_of(4_096)).await?;
        self.with_uploads(tenant, move |uploads| uploads.put(&content)).await?.map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => {
                Failure::new(Code::DiskFull, "not enough free space on the node for the upload")
            }
            _ => Failure::internal(format!("failed to write chunk: {error}")),
        })
    }

    pub(crate) async fn read_local_chunk(&self, tenant: &Name, digest: Digest) -> Result<Option<Vec<u8>>> {
        self.with_uploads(tenant, move |uploads| uploads.read(&digest)).await
    }

    /// The other live voters, in a stable order per tenant.
    pub(crate) fn chunk_peers(&self, tenant: &Name) -> Vec<NodeId> {
        let alive = self.cluster.membership().active();
        let mut nodes: Vec<NodeId> = self.cluster.ledger().read(|state| {
            let voters = state.nodes.values().filter(|node| node.role == Role::Voter && node.id != self.cluster.me());
            voters.map(|node| node.id).filter(|node| alive.contains_key(node)).collect()
        });
        nodes.sort_by_cached_key(|node| Digest::of(&[&node.0, tenant.as_str().as_bytes()].concat()));
        nodes
    }

    /// Stores a chunk on the first of `nodes` that accepts it.
    pub(crate) async fn send_chunk(
        &self,
        tenant: &Name,
        content: Vec<u8>,
        nodes: &[NodeId],
    ) -> std::result::Result<(), Refusal> {
        let digest = Digest::of(&content);
        let request = wire::encode(&UploadedChunkV1 { tenant: tenant.clone(), digest, content: Some(content) });
        let mut error = Refusal::new(Code::Unreachable, "no other voter is available");
        for node in nodes {
            match self.cluster.call(*node, CHUNK, request.clone(), CALL_TIMEOUT).await {
                Ok(_) => return Ok(()),
                Err(refusal) => error = refusal,
            }
        }
        Err(error)
    }

    /// Stores a chunk locally and on one other voter. Tries up to two voters, and needs neither unless this node is
    /// sealed.
    pub(crate) async fn replicate_chunk(&self, tenant: &Name, content: Vec<u8>) -> Result<Digest> {
        let mut peers = self.chunk_peers(tenant);
        peers.truncate(2);
        let remote = self.send_chunk(tenant, content.clone(), &peers);
        let (local, remote) = tokio::join!(self.store_local_chunk(tenant, content), remote);
        remote.or_else(|_| self.cluster.data_stores().check_unsealed())?;
        local
    }

    /// Those of `chunks` that a node lacks, or all of them if it may be too old to tell. Restarts the retention of the
    /// others.
    pub(crate) async fn chunks_missing_on(
        &self,
        node: NodeId,
        tenant: &Name,
        chunks: &[Digest],
    ) -> std::result::Result<Vec<Digest>, Refusal> {
        if node == self.cluster.me() {
            return self.chunks_missing_locally(tenant, chunks.to_vec()).await.map_err(|it| *it.refusal);
        }
        let mut missing = Vec::new();
        for batch in chunks.chunks(LISTED_CHUNKS_MAX) {
            let request = wire::encode(&ChunkListV1 { tenant: tenant.clone(), chunks: batch.to_vec() });
            let response = self.cluster.call(node, MISSING_CHUNKS, request, CALL_TIMEOUT).await?;
            missing.extend(decode_message::<ChunkListV1>(&response)?.chunks);
        }
        Ok(missing)
    }

    /// Copies a newly built image to another voter, so that it survives the loss of this node.
    pub(crate) async fn copy_image(&self, tenant: &Name, digest: Digest) {
        if let Some(node) = self.chunk_peers(tenant).first() {
            let fetch = self.images.prefetch_on(*node, digest);
            let _ = tokio::time::timeout(CALL_TIMEOUT, fetch).await;
        }
    }

    pub(crate) async fn chunks_missing_locally(&self, tenant: &Name, mut chunks: Vec<Digest>) -> Result<Vec<Digest>> {
        self.with_uploads(tenant, move |uploads| {
            chunks.retain(|digest| !uploads.has(digest));
            chunks
        })
        .await
    }

    /// Reads a chunk. If it is missing locally, fetches it from another voter and stores it.
    pub(crate) async fn read_or_fetch_chunk(&self, tenant: &Name, digest: Digest) -> Result<Vec<u8>> {
        if let Some(content) = self.read_local_chunk(tenant, digest).await? {
            return Ok(content);
        }
        let request = wire::encode(&UploadedChunkV1 { tenant: tenant.clone(), digest, content: None });
        for node in self.chunk_peers(tenant) {
            let response = self.cluster.call(node, CHUNK, request.clone(), CALL_TIMEOUT).await;
            let content = response
                .and_then(|response| decode_message::<UploadedChunkV1>(&response))
                .ok()
                .and_then(|it| it.content);
            if let Some(content) = content.filter(|content| Digest::of(content) == digest) {
                self.store_local_chunk(tenant, content.clone()).await?;
                return Ok(content);
            }
        }
        let message = format!("chunk {} not found on any reachable node", digest.short());
        Err(Failure::new(Code::NotFound, message).hint("retry the command to upload the missing data"))
    }

    /// The file paths of these chunks, fetching any that are missing.
    pub(crate) async fn fetch_chunk_files(&self, tenant: &Name, chunks: Vec<Digest>) -> Result<Vec<PathBuf>> {
        for digest in &chunks {
            self.read_or_fetch_chunk(tenant, *digest).await?;
        }
        self.with_uploads(tenant, move |uploads| chunks.iter().map(|digest| uploads.path(digest)).collect()).await
    }

    /// Streams the concatenated chunks.
    pub(crate) fn concat_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> smartnode_api_types::backend::Archive {
        let (deployer, tenant) = (self.to_arc(), tenant.clone());
        let read = move |digest| {
            let (deployer, tenant) = (deployer.clone(), tenant.clone());
            async move { deployer.read_or_fetch_chunk(&tenant, digest).await.map(Bytes::from).map_err(io::Error::other) }
        };
        Box::new(StreamReader::new(stream::iter(chunks).then(read).boxed()))
    }
}

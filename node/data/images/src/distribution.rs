//! Cluster-wide image operations: listing which node has which image, prefetching, and streaming archives from other
//! nodes.
//!
//! Gossip announces at most `GOSSIPED_IMAGES_MAX` images per node, so nodes at that limit are queried directly.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fabric::human::with_causes;
use fabric::{
    Code, ConnectionClass, Digest, NodeId, Peer, Refusal, Rpc, RpcKind, RpcRouter, Stream, StreamRequest, StreamRouter,
    wire,
};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, BoxStream};
use smartnode_cluster::{
    GOSSIPED_IMAGES_MAX, IMAGE_REFS_MAX, ImageRefsRequestV1, ImageRefsResponseV1, Starting, decode_message,
    require_started, require_voter,
};
use smartnode_data_io::stream::{read_frame, write_record};
use smartnode_image_store::images::service::Images;
use tokio_util::io::ReaderStream;

use crate::references::used_images;
use crate::service::ImageService;

/// Queries which of the given images a node stores. Uses the same messages as `IMAGE_REFS_RPC`.
pub(crate) const STORED_IMAGES_RPC: RpcKind = 315;
/// Asks a node to download an image. The header is an `ImageRefsRequestV1`, of which only the first digest is used. The
/// stream closes on success and carries the error on failure.
pub(crate) const PREFETCH_STREAM: RpcKind = 358;
/// Like [`PREFETCH_STREAM`], but the node fetches the image from the sender, and does not unpack it.
pub(crate) const COPY_IMAGE_STREAM: RpcKind = 1441;
/// Streams an image as an archive. The header is an `ImageRefsRequestV1`, of which only the first digest is used.
pub(crate) const ARCHIVE_STREAM: RpcKind = 359;

const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long fetching an image may take: enough for the largest one.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// How long a peer may take to open a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nodes tried for an archive, not counting those that lack the image.
const ATTEMPTS_MAX: usize = 4;
/// Bytes of an archive that are sent at once.
const CHUNK_BYTES: usize = 64 << 10;
/// Size of the in-memory pipe between the task that exports an archive and the stream that reads it.
const PIPE_BYTES: usize = 4 * CHUNK_BYTES;

/// A streamed image archive. A truncated stream ends with an error.
pub(crate) type Archive = BoxStream<'static, io::Result<Bytes>>;

/// Registers the image RPC handlers.
pub(crate) fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<ImageService>) {
    router.on_with(STORED_IMAGES_RPC, starting, |handle, _, body| serve_stored(handle, body));
    streams.on_with(PREFETCH_STREAM, starting, |handle, request| serve_fetch(handle, request, PREFETCH_STREAM));
    streams.on_with(COPY_IMAGE_STREAM, starting, |handle, request| serve_fetch(handle, request, COPY_IMAGE_STREAM));
    streams.on_with(ARCHIVE_STREAM, starting, serve_archive);
}

/// Authorizes and decodes a peer's request.
fn parse_request(
    starting: &Starting<ImageService>,
    peer: Peer,
    request: &[u8],
) -> Result<(Arc<ImageService>, Vec<Digest>), Refusal> {
    require_voter(peer)?;
    let ImageRefsRequestV1 { images } = decode_message(request)?;
    Ok((require_started(starting)?, images))
}

fn first_image(images: &[Digest]) -> Result<Digest, Refusal> {
    images.first().copied().ok_or_else(|| Refusal::new(Code::Garbled, "the request specifies no image"))
}

/// Also serves workers, which check for other copies before they leave.
async fn serve_stored(starting: Starting<ImageService>, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let (service, ImageRefsRequestV1 { images }) = (require_started(&starting)?, decode_message(&body)?);
    // The copies of a departing node do not count.
    service.cluster.data_stores().check_unsealed()?;
    let stored: BTreeSet<Digest> = service.store.local_images().into_iter().collect();
    let images = images.into_iter().take(IMAGE_REFS_MAX).filter(|image| stored.contains(image)).collect();
    Ok(wire::encode(&ImageRefsResponseV1 { images }))
}

async fn serve_fetch(starting: Starting<ImageService>, request: StreamRequest, kind: RpcKind) {
    let prepared = parse_request(&starting, request.peer, &request.header);
    let prepared = prepared.and_then(|(service, images)| Ok((service, first_image(&images)?)));
    let (service, digest) = match prepared {
        Ok(prepared) => prepared,
        Err(refusal) => return request.refuse(refusal).await,
    };
    let source = request.peer.id;
    let Ok(mut stream) = request.accept().await else { return };
    // The fetch completes even if the peer stops waiting.
    if let Err(refusal) = fetch_local(&service, digest, (kind == COPY_IMAGE_STREAM).then_some(source)).await {
        let _ = write_record(&mut stream.writer, &refusal).await;
    }
    let _ = stream.writer.finish().await;
}

async fn serve_archive(starting: Starting<ImageService>, request: StreamRequest) {
    let prepared = parse_request(&starting, request.peer, &request.header).and_then(|(service, images)| {
        let (images, digest) = (service.store.clone(), first_image(&images)?);
        match images.local_images().contains(&digest) {
            true => Ok((images, digest)),
            false => Err(Refusal::new(Code::ImageNotHere, "image not found on this node")),
        }
    });
    let (images, digest) = match prepared {
        Ok(prepared) => prepared,
        Err(refusal) => return request.refuse(refusal).await,
    };
    let Ok(Stream { reader: _reader, writer }) = request.accept().await else { return };
    if let Err(refusal) = images.export(digest, None, Box::new(writer)).await {
        tracing::debug!(image = %digest, reason = %refusal, "failed to send an image archive");
    }
}

/// Downloads an image to this node if it is missing, and unpacks it unless it is a copy. Fails if the disk is full.
async fn fetch_local(service: &ImageService, digest: Digest, copy_from: Option<NodeId>) -> Result<(), Refusal> {
    let space = service.disk_space();
    if space.full {
        return Err(space.full_error(service.cluster.name()));
    }
    if let Some(source) = copy_from {
        service.cluster.data_stores().check_unsealed()?;
        return service.store.download(digest, vec![source]).await;
    }
    service.ensure_image(digest).await.map(drop)
}

impl ImageService {
    /// Downloads an image to `node`, unless that node already has it.
    pub fn prefetch_on(&self, node: NodeId, digest: Digest) -> BoxFuture<'_, Result<(), Refusal>> {
        self.fetch_on(node, digest, PREFETCH_STREAM)
    }

    pub(crate) fn fetch_on(&self, node: NodeId, digest: Digest, kind: RpcKind) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let cluster = &self.cluster;
            if node == cluster.me() {
                return fetch_local(self, digest, (kind == COPY_IMAGE_STREAM).then_some(node)).await;
            }
            let header = wire::encode(&ImageRefsRequestV1 { images: vec![digest] });
            let mut stream = cluster.open_stream(node, ConnectionClass::Bulk, kind, header, OPEN_TIMEOUT).await?;
            match read_frame(&mut stream.reader, PREFETCH_TIMEOUT).await {
                Ok(None) => Ok(()),
                Ok(Some(frame)) => {
                    Err(cluster
                        .with_node_names(decode_message::<Refusal>(&frame).unwrap_or_else(|unreadable| unreadable)))
                }
                Err(error) => Err(Refusal::new(Code::Unreachable, with_causes(&error))),
            }
        })
    }
}

impl ImageService {
    /// The nodes that store each image. Empty if gossip already lists the images of all nodes.
    pub async fn holders_beyond_gossip(&self) -> BTreeMap<Digest, BTreeSet<NodeId>> {
        let mut holders = BTreeMap::new();
        if self.cluster.gossip_states().values().any(|state| state.images.len() >= GOSSIPED_IMAGES_MAX) {
            let images = Vec::from_iter(used_images(&self.cluster.ledger().image_uses()));
            for batch in images.chunks(IMAGE_REFS_MAX) {
                let batch: BTreeSet<Digest> = batch.iter().copied().collect();
                holders.extend(locate_images(self, &batch).await.0);
            }
        }
        holders
    }
}

/// The nodes that store each image, and the nodes that did not respond.
pub(crate) async fn locate_images(
    service: &ImageService,
    images: &BTreeSet<Digest>,
) -> (BTreeMap<Digest, BTreeSet<NodeId>>, Vec<NodeId>) {
    let cluster = &service.cluster;
    let admitted: Vec<NodeId> = cluster.ledger().read(|state| state.nodes.keys().copied().collect());
    let (gossiped, alive) = (cluster.gossip_states(), cluster.membership().active());
    let (mut by_node, mut to_query) = (vec![(cluster.me(), service.store.local_images())], Vec::new());
    // Skip dead nodes, whose gossip is stale.
    for node in admitted.into_iter().filter(|node| *node != cluster.me() && alive.contains_key(node)) {
        match gossiped.get(&node) {
            Some(state) if state.images.len() < GOSSIPED_IMAGES_MAX => by_node.push((node, state.images.clone())),
            _ => to_query.push(node),
        }
    }
    let request = wire::encode(&ImageRefsRequestV1 { images: images.iter().copied().take(IMAGE_REFS_MAX).collect() });
    let calls = to_query.into_iter().map(|node| {
        let request = request.clone();
        async move { (node, cluster.transport().call(node, STORED_IMAGES_RPC, request, LIST_TIMEOUT).await) }
    });
    let mut unresponsive = Vec::new();
    for (node, response) in join_all(calls).await {
        match response.ok().and_then(|response| wire::decode::<ImageRefsResponseV1>(&response).ok()) {
            Some(response) => by_node.push((node, response.images)),
            None => unresponsive.push(node),
        }
    }
    let mut copies: BTreeMap<Digest, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, stored) in by_node {
        for digest in stored.into_iter().filter(|digest| images.contains(digest)) {
            copies.entry(digest).or_default().insert(node);
        }
    }
    (copies, unresponsive)
}

/// Streams an image archive from any node that has the image.
pub(crate) async fn open_archive(service: &ImageService, digest: Digest) -> Result<Archive, Refusal> {
    if service.store.local_images().contains(&digest) {
        return Ok(open_local_archive(service.store.clone(), digest));
    }
    let header = wire::encode(&ImageRefsRequestV1 { images: vec![digest] });
    let (mut failure, mut tried) = (Refusal::new(Code::Image, format!("image {digest} not found on any node")), 0);
    for node in service.cluster.image_sources(digest) {
        match service
            .cluster
            .open_stream(node, ConnectionClass::Bulk, ARCHIVE_STREAM, header.clone(), OPEN_TIMEOUT)
            .await
        {
            Ok(stream) => return Ok(ReaderStream::with_capacity(stream, CHUNK_BYTES).boxed()),
            Err(refusal) if refusal.code == Code::ImageNotHere => {}
            Err(refusal) => (failure, tried) = (refusal, tried + 1),
        }
        if tried == ATTEMPTS_MAX {
            break;
        }
    }
    Err(failure.hint("check that a node with the image is up: smartnode image inspect NAME"))
}

/// Streams the archive of a local image. If the export fails, the stream ends with an error, so that it is not mistaken
/// for a complete archive.
fn open_local_archive(images: Arc<dyn Images>, digest: Digest) -> Archive {
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let writing = tokio::spawn(async move { images.export(digest, None, Box::new(writer)).await });
    let end = stream::once(async move {
        match writing.await {
            Ok(Ok(())) => None,
            Ok(Err(refusal)) => Some(Err(io::Error::other(refusal))),
            Err(error) => Some(Err(io::Error::other(error))),
        }
    });
    ReaderStream::with_capacity(reader, CHUNK_BYTES).chain(end.filter_map(std::future::ready)).boxed()
}

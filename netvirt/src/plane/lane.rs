//! A lane sends frames to one peer. It has a short queue per tenant and a task that splits frames into datagrams. While
//! the queue is empty, callers send directly, because waking the task would dominate the cost of a small packet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Bytes, BytesMut};
use fabric::model::{Mac, Vni};
use fabric::{DataError, DataPath, NodeId, PathState};
use parking_lot::Mutex as SyncMutex;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::fair_queue::FairQueue;
use super::loss::LossTracker;
use super::{Plane, Port};
use crate::directory::Tenant;
use crate::drops::Reason;
use crate::frame::{Frame, HEADER_BYTES, Packet};
use crate::limits::{
    LANE_BYTES_MAX, LANE_IDLE_TIMEOUT, LANE_REFRESH_INTERVAL, LANE_RETRY, LANE_SCALE_MAX, LANE_SCALE_RTT,
    LANE_SHARE_BYTES, LANE_WAIT_MAX,
};
use crate::replies;
use crate::superframe::{self, CHUNK_HEADER_BYTES, ChunkHeader, SplitError};
use crate::vnet::{VNET_BYTES, Vnet};

/// A frame to be sent.
pub(super) struct Outgoing {
    pub(super) port: Arc<Port>,
    /// The destination network. Differs from `port`'s network only for routed frames.
    pub(super) vni: Vni,
    /// The epoch of the sending machine's placement.
    pub(super) epoch: u64,
    /// The frame came from another node and is being forwarded to a moved machine.
    pub(super) forwarded: bool,
    /// The frame with its vnet header.
    pub(super) bytes: Bytes,
}

impl Outgoing {
    /// Wraps an already validated frame from a local machine. Returns `None` if the source MAC is unknown.
    pub(super) fn from_local(port: &Arc<Port>, bytes: Bytes) -> Option<Self> {
        let source = bytes.get(VNET_BYTES + 6..VNET_BYTES + 12)?;
        let sender = port.network.endpoint(Mac(source.try_into().ok()?))?;
        Some(Outgoing { port: port.clone(), vni: port.network.vni, epoch: sender.epoch, forwarded: false, bytes })
    }

    fn tenant(&self) -> Tenant {
        self.port.network.tenant
    }

    /// Bytes charged against the queue limits for this frame.
    fn queue_bytes(&self, lane: &Lane) -> u32 {
        (self.bytes.len().min(LANE_SHARE_BYTES) as u32).div_ceil(lane.0.scale.load(Ordering::Relaxed))
    }
}

/// The factor by which a path needs a larger queue than a LAN. Congestion control moves the bottleneck's queue into the
/// lane, where TCP needs room for a few windows, as it does in a router.
fn queue_scale(path: &PathState) -> u32 {
    let by_rtt = path.min_rtt.div_duration_f32(LANE_SCALE_RTT) as u64;
    let by_window = 1 + 3 * path.window_bytes / LANE_SHARE_BYTES as u64;
    by_rtt.min(by_window).clamp(1, LANE_SCALE_MAX.into()) as u32
}

/// Queue space reserved from the tenant's share and from the total.
type Permits = (OwnedSemaphorePermit, OwnedSemaphorePermit);

/// The lane to a peer. Clones share it.
#[derive(Clone)]
pub(super) struct Lane(Arc<Shared>);

struct Shared {
    queue: SyncMutex<Queue>,
    /// Bytes that may still be queued.
    capacity: Arc<Semaphore>,
    /// Divides the bytes that a frame is charged; see [`queue_scale`].
    scale: AtomicU32,
    frame_queued: Notify,
    /// Locked while a frame is sent, so that frames leave in order.
    sender: Mutex<Sender>,
}

#[derive(Default)]
struct Queue {
    frames: FairQueue<Tenant, (Outgoing, Permits)>,
    /// Bytes that each tenant may still queue.
    tenant_capacity: BTreeMap<Tenant, Arc<Semaphore>>,
    /// Tenants whose last wait for queue space timed out. Until one of their queued frames is sent, new frames that do
    /// not fit are dropped without waiting.
    congested_tenants: BTreeSet<Tenant>,
    closed: bool,
}

impl Lane {
    fn new() -> Self {
        let capacity = Arc::new(Semaphore::new(LANE_BYTES_MAX));
        let (queue, sender) = Default::default();
        Lane(Arc::new(Shared { queue, capacity, scale: AtomicU32::new(1), frame_queued: Notify::new(), sender }))
    }

    /// The tenant's share of the queue, and whether its last wait for space timed out.
    fn tenant_capacity(&self, tenant: Tenant) -> (Arc<Semaphore>, bool) {
        let mut queue = self.0.queue.lock();
        let full = || Arc::new(Semaphore::new(LANE_SHARE_BYTES));
        (queue.tenant_capacity.entry(tenant).or_insert_with(full).clone(), queue.congested_tenants.contains(&tenant))
    }

    fn try_reserve(&self, tenant: Tenant, bytes: u32) -> Option<Permits> {
        let (own, _) = self.tenant_capacity(tenant);
        let own = own.try_acquire_many_owned(bytes).ok()?;
        Some((own, self.0.capacity.clone().try_acquire_many_owned(bytes).ok()?))
    }

    /// Reserves queue space, waiting briefly on a short path unless the tenant's last wait timed out.
    async fn reserve(&self, tenant: Tenant, bytes: u32) -> Option<Permits> {
        if let Some(permits) = self.try_reserve(tenant, bytes) {
            return Some(permits);
        }
        let (own, stuck) = self.tenant_capacity(tenant);
        // A long path keeps its lane full for seconds. Waiting would stall the network's frames to all other peers.
        if stuck || self.0.scale.load(Ordering::Relaxed) > 1 {
            return None;
        }
        let both = async {
            let own = own.acquire_many_owned(bytes).await.ok()?;
            Some((own, self.0.capacity.clone().acquire_many_owned(bytes).await.ok()?))
        };
        let permits = timeout(LANE_WAIT_MAX, both).await.ok().flatten();
        if permits.is_none() {
            self.0.queue.lock().congested_tenants.insert(tenant);
        }
        permits
    }

    /// Queues a frame with its permits, or returns it if the lane is closed.
    fn enqueue(&self, frame: Outgoing, permits: Permits) -> Result<(), Outgoing> {
        let mut queue = self.0.queue.lock();
        if queue.closed {
            return Err(frame);
        }
        queue.frames.push(frame.tenant(), frame.bytes.len(), (frame, permits));
        drop(queue);
        self.0.frame_queued.notify_one();
        Ok(())
    }

    fn pop(&self) -> Option<(Outgoing, Permits)> {
        let mut queue = self.0.queue.lock();
        let next = queue.frames.pop()?;
        queue.congested_tenants.remove(&next.0.tenant());
        Some(next)
    }

    /// Returns when a frame is queued.
    async fn wait_for_frame(&self) {
        while self.0.queue.lock().frames.is_empty() {
            self.0.frame_queued.notified().await;
        }
    }

    /// Sends a frame immediately if the queue is empty and the path has buffer space; otherwise returns it.
    async fn send_now(&self, frame: Outgoing) -> Option<Outgoing> {
        let Ok(mut sender) = self.0.sender.try_lock() else { return Some(frame) };
        // Leave a margin for the header that each chunk adds.
        let fits = |path: &DataPath| {
            path.send_buffer_space() >= frame.bytes.len() + frame.bytes.len() / 8 + CHUNK_HEADER_BYTES
        };
        if !self.0.queue.lock().frames.is_empty() || !sender.path().is_some_and(fits) {
            return Some(frame);
        }
        sender.send(&frame).await;
        None
    }
}

/// Returns the lane to a peer, creating it if needed.
fn get_or_create(plane: &Plane, to: NodeId) -> Lane {
    let mut lanes = plane.lanes();
    if let Some(lane) = lanes.get(&to) {
        return lane.clone();
    }
    let lane = Lane::new();
    lanes.insert(to, lane.clone());
    tokio::spawn(run(plane.clone(), to, lane.clone()));
    lane
}

/// Sends or queues a frame, waiting briefly if the queue is full. Returns `false` if the frame was dropped.
pub(super) async fn push(plane: &Plane, to: NodeId, frame: Outgoing) -> bool {
    let lane = get_or_create(plane, to);
    let Some(frame) = lane.send_now(frame).await else { return true };
    match lane.reserve(frame.tenant(), frame.queue_bytes(&lane)).await {
        None => false,
        // `enqueue` fails if the lane has just been closed and removed. Retrying creates a new lane.
        Some(permits) => lane.enqueue(frame, permits).map_or_else(|frame| try_push(plane, to, frame), |()| true),
    }
}

/// As [`push`], but without waiting.
pub(super) fn try_push(plane: &Plane, to: NodeId, frame: Outgoing) -> bool {
    let lane = get_or_create(plane, to);
    let permits = lane.try_reserve(frame.tenant(), frame.queue_bytes(&lane));
    permits.is_some_and(|permits| lane.enqueue(frame, permits).is_ok())
}

/// The sending side of a lane.
#[derive(Default)]
struct Sender {
    /// The connection in use, and when it was selected.
    current: Option<(DataPath, Instant)>,
    loss: LossTracker,
    frame_number: u16,
}

impl Sender {
    /// The current connection, unless it is closed or due for a refresh.
    fn path(&self) -> Option<&DataPath> {
        self.current
            .as_ref()
            .filter(|(path, at)| path.is_live() && at.elapsed() <= LANE_REFRESH_INTERVAL)
            .map(|(path, _)| path)
    }

    async fn send(&mut self, frame: &Outgoing) {
        let Some((path, _)) = &self.current else { return frame.port.count_drop(Reason::Unreachable) };
        let per_segment = Vnet::parse(&frame.bytes).is_some_and(|(vnet, _)| vnet.is_gso()) && {
            let state = path.state();
            self.loss.update(state.sent_packets, state.lost_packets)
                && !must_not_split(&frame.bytes, frame.port.network.mtu)
        };
        if let Err(error) = send(path, frame, per_segment, &mut self.frame_number).await {
            error.report(frame);
        }
    }
}

async fn run(plane: Plane, to: NodeId, lane: Lane) {
    loop {
        let waited = timeout(LANE_IDLE_TIMEOUT, lane.wait_for_frame()).await;
        // The timeout means that the lane is really idle: even direct sends fall back to the queue whenever the
        // connection is due for a refresh.
        if waited.is_err() {
            if close_if_empty(&plane, to, &lane) {
                return;
            }
            continue;
        }
        let mut sender = lane.0.sender.lock().await;
        if sender.path().is_none() {
            sender.current = connect(&plane, to).await.map(|path| (path, Instant::now()));
        }
        if let Some((path, _)) = &sender.current {
            lane.0.scale.store(queue_scale(&path.state()), Ordering::Relaxed);
        }
        let Some((frame, _permits)) = lane.pop() else { continue };
        sender.send(&frame).await;
        if sender.current.is_none() {
            drop(sender);
            discard_until_retry(&lane).await;
        }
    }
}

/// Drops queued and new frames for `LANE_RETRY`. The peer is unreachable, and they would be stale by the time it
/// recovers.
async fn discard_until_retry(lane: &Lane) {
    let discard = async {
        loop {
            lane.wait_for_frame().await;
            lane.pop().into_iter().for_each(|(frame, _permits)| frame.port.count_drop(Reason::Unreachable));
        }
    };
    let _result = timeout(LANE_RETRY, discard).await;
}

/// Removes a lane whose queue is empty.
fn close_if_empty(plane: &Plane, to: NodeId, lane: &Lane) -> bool {
    let mut lanes = plane.lanes();
    let mut queue = lane.0.queue.lock();
    queue.closed = queue.frames.is_empty();
    if queue.closed {
        lanes.remove(&to);
    }
    queue.closed
}

async fn connect(plane: &Plane, to: NodeId) -> Option<DataPath> {
    let path = plane.0.paths.get()?.upgrade()?.path(to).await;
    path.inspect_err(
        |error| tracing::debug!(peer = %to.short(), error = error.to_string(), "failed to open a data connection"),
    )
    .ok()
}

enum SendError {
    /// The packet exceeds the MTU and may not be split, so the sending machine must use smaller ones.
    TooBig,
    Other(Reason),
}

impl SendError {
    fn report(&self, frame: &Outgoing) {
        match self {
            SendError::Other(reason) => frame.port.count_drop(*reason),
            SendError::TooBig => {
                frame.port.count_drop(Reason::TooBig);
                reply_too_big(frame);
            }
        }
    }
}

/// Sends a frame whole or, if `per_segment`, one segment at a time.
async fn send(path: &DataPath, frame: &Outgoing, per_segment: bool, number: &mut u16) -> Result<(), SendError> {
    let chunk_bytes = || path.datagram_bytes().saturating_sub(CHUNK_HEADER_BYTES);
    let segments = if per_segment { superframe::split_into_segments(&frame.bytes, chunk_bytes()) } else { None };
    match segments {
        None => send_one(path, frame, &frame.bytes, number).await,
        Some(segments) => {
            for segment in segments {
                send_one(path, frame, &segment, number).await?;
            }
            Ok(())
        }
    }
}

/// Sends one frame, retrying once if the path MTU shrank meanwhile.
async fn send_one(path: &DataPath, frame: &Outgoing, bytes: &[u8], number: &mut u16) -> Result<(), SendError> {
    for _ in 0..2 {
        *number = number.wrapping_add(1);
        match send_chunks(path, frame, bytes, *number).await? {
            Ok(()) => return Ok(()),
            Err(DataError::TooBig) => {}
            Err(DataError::Closed(_)) => return Err(SendError::Other(Reason::Unreachable)),
        }
    }
    Err(SendError::Other(Reason::Congested))
}

async fn send_chunks(
    path: &DataPath,
    frame: &Outgoing,
    bytes: &[u8],
    number: u16,
) -> Result<Result<(), DataError>, SendError> {
    let chunk_bytes = path.datagram_bytes().saturating_sub(CHUNK_HEADER_BYTES);
    let network = &frame.port.network;
    let ranges =
        superframe::split(bytes, chunk_bytes, must_not_split(bytes, network.mtu)).map_err(|error| match error {
            SplitError::TooBig => SendError::TooBig,
            SplitError::Malformed => SendError::Other(Reason::Malformed),
        })?;
    let chunks = ranges.len() as u8; // `split` returns at most 255 chunks
    let mut buffer = BytesMut::with_capacity(bytes.len() + ranges.len() * CHUNK_HEADER_BYTES);
    for (index, range) in ranges.into_iter().enumerate() {
        let (index, &Outgoing { vni, epoch, forwarded, .. }) = (index as u8, frame);
        ChunkHeader { forwarded, vni, epoch, frame_number: number, index, chunk_count: chunks }.write(&mut buffer);
        buffer.extend_from_slice(&bytes[range]);
        if let Err(error) = path.send(buffer.split().freeze()).await {
            return Ok(Err(error));
        }
    }
    Ok(Ok(()))
}

/// Whether a packet exceeds the network's MTU and forbids fragmentation, so that the sender must use smaller packets.
/// Packets within the MTU are always delivered, in chunks if needed, which hides a temporarily smaller path MTU from
/// machines.
fn must_not_split(bytes: &[u8], mtu: u16) -> bool {
    let Some((vnet, inner)) = Vnet::parse(bytes) else { return false };
    let gso = vnet.gso_layout(inner, inner.len());
    let length = gso.map_or(inner.len(), |gso| gso.header_bytes + gso.segment_bytes);
    let dont_fragment =
        || matches!(Frame::parse(inner).map(|frame| frame.packet), Ok(Packet::Ip(ip)) if ip.dont_fragment);
    length > HEADER_BYTES + usize::from(mtu) && dont_fragment()
}

/// Sends a "packet too big" error with the network MTU to the frame's sender.
fn reply_too_big(frame: &Outgoing) {
    let network = &frame.port.network;
    let Some(inner) = frame.bytes.get(VNET_BYTES..).filter(|_| !frame.forwarded) else { return };
    let Ok(parsed) = Frame::parse(inner) else { return };
    let reply = replies::too_big(network, parsed.source, &inner[HEADER_BYTES..], network.mtu);
    reply.into_iter().for_each(|reply| frame.port.inject(&reply));
}

//! A lane carries frames to one peer: it has a short queue for each tenant, and a task that cuts frames into datagrams and
//! sends them. While the queue is empty, callers send their frames themselves: for a small packet, waking the task would
//! take most of the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex as StdMutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use fabric::ids::NodeId;
use fabric::model::{Mac, Vni};
use fabric::transport::data::{DataError, DataPath};
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::fair::Fair;
use super::health::Health;
use super::{Plane, Port};
use crate::answers;
use crate::directory::Tenant;
use crate::drops::Reason;
use crate::frame::{Frame, HEADER_BYTES, Packet};
use crate::limits::{LANE_BYTES_MAX, LANE_IDLE, LANE_LOOK, LANE_RETRY, LANE_SHARE_BYTES, LANE_WAIT};
use crate::superframe::{self, CutError, PIECE_HEADER_BYTES, PieceHeader};
use crate::vnet::{VNET_BYTES, Vnet};

/// Frames between two checks of the path's loss.
const HEALTH_LOOK: u16 = 64;

/// A frame to be sent.
pub(super) struct Outgoing {
    pub(super) port: Arc<Port>,
    /// The network that it is for: that of the port, unless a route leads it to another one.
    pub(super) vni: Vni,
    /// The epoch of the sending machine's placement.
    pub(super) epoch: u64,
    /// It came from another node and is forwarded.
    pub(super) forwarded: bool,
    /// The frame with its vnet header.
    pub(super) bytes: Bytes,
}

impl Outgoing {
    /// A frame from a machine of this node, whose source was checked.
    pub(super) fn of(port: &Arc<Port>, bytes: Bytes) -> Option<Self> {
        let source = bytes.get(VNET_BYTES + 6..VNET_BYTES + 12)?;
        let sender = port.network.endpoint(Mac(source.try_into().ok()?))?;
        Some(Outgoing { port: port.clone(), vni: port.network.vni, epoch: sender.epoch, forwarded: false, bytes })
    }

    fn tenant(&self) -> Tenant {
        self.port.network.tenant
    }

    /// Bytes that it occupies in the queue.
    fn share(&self) -> u32 {
        self.bytes.len().min(LANE_SHARE_BYTES) as u32
    }
}

/// Reserved bytes in the queue: of the tenant's part, and of the whole.
type Reserved = (OwnedSemaphorePermit, OwnedSemaphorePermit);

/// The lane to a peer. Clones share it.
#[derive(Clone)]
pub(super) struct Lane(Arc<Shared>);

struct Shared {
    queue: StdMutex<Queue>,
    /// Bytes that may still be queued.
    room: Arc<Semaphore>,
    came: Notify,
    /// Locked while a frame is sent, so that frames leave in order.
    sender: Mutex<Sender>,
}

#[derive(Default)]
struct Queue {
    frames: Fair<Tenant, (Outgoing, Reserved)>,
    /// Bytes that each tenant may still queue.
    rooms: BTreeMap<Tenant, Arc<Semaphore>>,
    /// Tenants whose last wait for room timed out. They do not wait again until one of their frames was sent.
    stuck: BTreeSet<Tenant>,
    closed: bool,
}

impl Lane {
    fn new() -> Self {
        let room = Arc::new(Semaphore::new(LANE_BYTES_MAX));
        let (queue, sender) = Default::default();
        Lane(Arc::new(Shared { queue, room, came: Notify::new(), sender }))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The tenant's own part of the queue, and whether its last wait for room timed out.
    fn room(&self, tenant: Tenant) -> (Arc<Semaphore>, bool) {
        let mut queue = self.queue();
        let full = || Arc::new(Semaphore::new(LANE_SHARE_BYTES));
        (queue.rooms.entry(tenant).or_insert_with(full).clone(), queue.stuck.contains(&tenant))
    }

    fn try_places(&self, tenant: Tenant, share: u32) -> Option<Reserved> {
        let (own, _) = self.room(tenant);
        let own = own.try_acquire_many_owned(share).ok()?;
        Some((own, self.0.room.clone().try_acquire_many_owned(share).ok()?))
    }

    /// Reserves room in the queue. Waits for it briefly, unless the tenant's last wait timed out.
    async fn places(&self, tenant: Tenant, share: u32) -> Option<Reserved> {
        if let Some(places) = self.try_places(tenant, share) {
            return Some(places);
        }
        let (own, stuck) = self.room(tenant);
        if stuck {
            return None;
        }
        let both = async {
            let own = own.acquire_many_owned(share).await.ok()?;
            Some((own, self.0.room.clone().acquire_many_owned(share).await.ok()?))
        };
        let places = timeout(LANE_WAIT, both).await.ok().flatten();
        if places.is_none() {
            self.queue().stuck.insert(tenant);
        }
        places
    }

    /// Queues a frame with its reserved room; returns the frame when the lane is closed.
    fn add(&self, frame: Outgoing, places: Reserved) -> Result<(), Outgoing> {
        let mut queue = self.queue();
        if queue.closed {
            return Err(frame);
        }
        queue.frames.push(frame.tenant(), frame.bytes.len(), (frame, places));
        drop(queue);
        self.0.came.notify_one();
        Ok(())
    }

    fn pop(&self) -> Option<(Outgoing, Reserved)> {
        let mut queue = self.queue();
        let next = queue.frames.pop()?;
        queue.stuck.remove(&next.0.tenant());
        Some(next)
    }

    /// Returns when a frame is queued.
    async fn wait(&self) {
        while self.queue().frames.is_empty() {
            self.0.came.notified().await;
        }
    }

    /// Sends a frame at once if none is queued and the path has room for it; otherwise returns the frame.
    async fn send_now(&self, frame: Outgoing) -> Option<Outgoing> {
        let Ok(mut sender) = self.0.sender.try_lock() else { return Some(frame) };
        // Each piece of a cut frame gets a header of its own.
        let fits = |path: &DataPath| path.room() >= frame.bytes.len() + frame.bytes.len() / 8 + PIECE_HEADER_BYTES;
        if !self.queue().frames.is_empty() || !sender.path().is_some_and(fits) {
            return Some(frame);
        }
        sender.send(&frame).await;
        None
    }
}

/// The lane to a peer; a new one when there is none.
fn open(plane: &Plane, to: NodeId) -> Lane {
    let mut lanes = plane.lanes();
    if let Some(lane) = lanes.get(&to) {
        return lane.clone();
    }
    let lane = Lane::new();
    lanes.insert(to, lane.clone());
    tokio::spawn(run(plane.clone(), to, lane.clone()));
    lane
}

/// Sends or queues a frame. Waits briefly for room; `false` when there is none.
pub(super) async fn push(plane: &Plane, to: NodeId, frame: Outgoing) -> bool {
    let lane = open(plane, to);
    let Some(frame) = lane.send_now(frame).await else { return true };
    match lane.places(frame.tenant(), frame.share()).await {
        None => false,
        // The lane has just closed and is off the list: the second try opens a new one.
        Some(places) => lane.add(frame, places).map_or_else(|frame| push_now(plane, to, frame), |()| true),
    }
}

/// As [`push`], but without waiting.
pub(super) fn push_now(plane: &Plane, to: NodeId, frame: Outgoing) -> bool {
    let lane = open(plane, to);
    let places = lane.try_places(frame.tenant(), frame.share());
    places.is_some_and(|places| lane.add(frame, places).is_ok())
}

/// The connection by which frames leave.
#[derive(Default)]
struct Sender {
    /// The chosen connection, and when it was chosen.
    chosen: Option<(DataPath, Instant)>,
    health: Health,
    /// Segments travel one by one, since the path loses many packets.
    alone: bool,
    number: u16,
}

impl Sender {
    /// The connection, unless it has ended or it is time to look for a better one.
    fn path(&self) -> Option<&DataPath> {
        self.chosen.as_ref().filter(|(path, at)| path.is_live() && at.elapsed() <= LANE_LOOK).map(|(path, _)| path)
    }

    async fn send(&mut self, frame: &Outgoing) {
        let Some((path, _)) = &self.chosen else { return frame.port.count(Reason::Unreachable) };
        if self.number.is_multiple_of(HEALTH_LOOK) {
            let state = path.state();
            self.alone = self.health.judge(state.sent, state.lost);
        }
        if let Err(unsent) = send(path, frame, self.alone, &mut self.number).await {
            unsent.count(frame);
        }
    }
}

async fn run(plane: Plane, to: NodeId, lane: Lane) {
    loop {
        let waited = timeout(LANE_IDLE, lane.wait()).await;
        // Frames that bypass the queue need this task as well: it renews the choice of the connection.
        if waited.is_err() {
            if forget(&plane, to, &lane) {
                return;
            }
            continue;
        }
        let mut sender = lane.0.sender.lock().await;
        if sender.path().is_none() {
            sender.chosen = choose(&plane, to).await.map(|path| (path, Instant::now()));
        }
        let Some((frame, _places)) = lane.pop() else { continue };
        sender.send(&frame).await;
        if sender.chosen.is_none() {
            drop(sender);
            drain(&lane).await;
        }
    }
}

/// Drops all frames for a while, queued and new: the peer cannot be reached, and by the time it can be, they would be too
/// old.
async fn drain(lane: &Lane) {
    let all = async {
        loop {
            lane.wait().await;
            lane.pop().into_iter().for_each(|(frame, _places)| frame.port.count(Reason::Unreachable));
        }
    };
    let _over = timeout(LANE_RETRY, all).await;
}

/// Removes a lane whose queue is empty.
fn forget(plane: &Plane, to: NodeId, lane: &Lane) -> bool {
    let mut lanes = plane.lanes();
    let mut queue = lane.queue();
    queue.closed = queue.frames.is_empty();
    if queue.closed {
        lanes.remove(&to);
    }
    queue.closed
}

async fn choose(plane: &Plane, to: NodeId) -> Option<DataPath> {
    let path = plane.0.paths.get()?.upgrade()?.path(to).await;
    path.inspect_err(|error| tracing::debug!(peer = %to.short(), error, "no way for frames")).ok()
}

/// Why a frame was not sent.
enum Unsent {
    /// Its sender has to send smaller packets.
    TooBig,
    Other(Reason),
}

impl Unsent {
    fn count(&self, frame: &Outgoing) {
        match self {
            Unsent::Other(reason) => frame.port.count(*reason),
            Unsent::TooBig => {
                frame.port.count(Reason::TooBig);
                tell_too_big(frame);
            }
        }
    }
}

/// Sends a frame whole or, if `alone`, segment by segment.
async fn send(path: &DataPath, frame: &Outgoing, alone: bool, number: &mut u16) -> Result<(), Unsent> {
    let segments = if alone { superframe::segments(&frame.bytes) } else { None };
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

/// Sends one frame; once more when the path's packet size shrank meanwhile.
async fn send_one(path: &DataPath, frame: &Outgoing, bytes: &[u8], number: &mut u16) -> Result<(), Unsent> {
    for _ in 0..2 {
        *number = number.wrapping_add(1);
        match send_pieces(path, frame, bytes, *number).await? {
            Ok(()) => return Ok(()),
            Err(DataError::TooBig) => {}
            Err(DataError::Ended(_)) => return Err(Unsent::Other(Reason::Unreachable)),
        }
    }
    Err(Unsent::Other(Reason::Congested))
}

async fn send_pieces(
    path: &DataPath,
    frame: &Outgoing,
    bytes: &[u8],
    number: u16,
) -> Result<Result<(), DataError>, Unsent> {
    let room = path.datagram_bytes().saturating_sub(PIECE_HEADER_BYTES);
    let network = &frame.port.network;
    let ranges = superframe::cut(bytes, room, may_not_be_cut(bytes, network.mtu)).map_err(|error| match error {
        CutError::TooBig => Unsent::TooBig,
        CutError::Malformed => Unsent::Other(Reason::Malformed),
    })?;
    let pieces = ranges.len() as u8; // `cut` returns at most 255 pieces
    let mut buffer = BytesMut::with_capacity(bytes.len() + ranges.len() * PIECE_HEADER_BYTES);
    for (index, range) in ranges.into_iter().enumerate() {
        let (index, &Outgoing { vni, epoch, forwarded, .. }) = (index as u8, frame);
        PieceHeader { forwarded, vni, epoch, number, index, pieces }.write(&mut buffer);
        buffer.extend_from_slice(&bytes[range]);
        if let Err(error) = path.send(buffer.split().freeze()).await {
            return Ok(Err(error));
        }
    }
    Ok(Ok(()))
}

/// Whether a packet is larger than the network's MTU and must not be fragmented: then its sender has to send smaller ones.
/// Packets within the MTU always get through, in pieces if need be: a path that is narrow for a moment is the overlay's
/// concern.
fn may_not_be_cut(bytes: &[u8], mtu: u16) -> bool {
    let Some((vnet, inner)) = Vnet::parse(bytes) else { return false };
    let train = vnet.train(inner, inner.len());
    let length = train.map_or(inner.len(), |train| train.head + train.segment);
    let says_so = || matches!(Frame::parse(inner).map(|frame| frame.packet), Ok(Packet::Ip(ip)) if ip.dont_fragment);
    length > HEADER_BYTES + usize::from(mtu) && says_so()
}

/// Tells the sender of a frame the network's MTU.
fn tell_too_big(frame: &Outgoing) {
    let network = &frame.port.network;
    let Some(inner) = frame.bytes.get(VNET_BYTES..).filter(|_| !frame.forwarded) else { return };
    let Ok(parsed) = Frame::parse(inner) else { return };
    let told = answers::too_big(network, parsed.source, &inner[HEADER_BYTES..], network.mtu);
    told.into_iter().for_each(|told| frame.port.tell(&told));
}

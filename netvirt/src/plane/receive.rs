//! Receives from one peer: reassembles datagrams into frames, validates them and delivers them to local machines.
//! Delivery is slower than receiving, so frames are queued per tenant, and a flooding tenant loses only its own frames.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fabric::{DatagramHandler, NodeId};

use super::fair_queue::FairQueue;
use super::lane::{self, Outgoing};
use super::{Plane, Port};
use crate::directory::Tenant;
use crate::drops::Reason;
use crate::forward::{self, FrameOrigin, InboundAction};
use crate::limits::{INBOX_BURST, INBOX_BYTES_MAX, INBOX_SHARE_BYTES};
use crate::superframe::{Assembler, ChunkHeader, Reassembled};
use crate::vnet::{VNET_BYTES, Vnet};

/// The receiver of one connection's datagrams.
pub(super) struct PeerReceiver {
    plane: Plane,
    peer: NodeId,
    assembler: Assembler,
    assembled: Vec<Reassembled>,
    /// Reassembled frames that await validation and delivery.
    queue: FairQueue<Tenant, Reassembled>,
    /// When the current burst of datagrams began. The clock is read once per burst, and only for reassembly.
    burst_time: Option<Duration>,
    /// Whether a datagram was handled since the last [`DatagramHandler::on_idle`].
    is_in_burst: bool,
}

impl PeerReceiver {
    pub(super) fn new(plane: Plane, peer: NodeId) -> Self {
        let (assembler, assembled, waiting) = Default::default();
        PeerReceiver { plane, peer, assembler, assembled, queue: waiting, burst_time: None, is_in_burst: false }
    }

    /// Moves reassembled frames into the per-tenant queues.
    fn enqueue_assembled(&mut self) {
        for frame in std::mem::take(&mut self.assembled) {
            let (header, cost) = (frame.header(), frame.memory_bytes());
            let Some(port) = self.plane.port(header.vni) else {
                self.plane.count_unattributed(Reason::UnknownNetwork);
                continue;
            };
            let tenant = port.network.tenant;
            let (tenant_bytes, total_bytes) = self.queue.queued_bytes(tenant);
            if tenant_bytes + cost > INBOX_SHARE_BYTES || total_bytes + cost > INBOX_BYTES_MAX {
                self.count_drop(header, Reason::Congested);
            } else {
                self.queue.push(tenant, cost, frame);
            }
        }
    }

    fn process(&self, frame: Reassembled) {
        match frame {
            Reassembled::Whole(header, chunks) => {
                let chunks: Vec<&[u8]> = chunks.iter().map(|chunk| &chunk[..]).collect();
                self.check_and_deliver(header, &chunks);
            }
            Reassembled::Parts(header, parts) => {
                self.count_drop(header, Reason::Incomplete);
                parts.iter().for_each(|part| self.check_and_deliver(header, &[part]));
            }
            Reassembled::Lost(header) => self.count_drop(header, Reason::Incomplete),
        }
    }

    fn count_drop(&self, header: ChunkHeader, reason: Reason) {
        match self.plane.port(header.vni) {
            Some(port) => port.count_drop(reason),
            None => self.plane.count_unattributed(reason),
        }
    }

    fn check_and_deliver(&self, header: ChunkHeader, chunks: &[&[u8]]) {
        let Some(port) = self.plane.port(header.vni) else {
            return self.plane.count_unattributed(Reason::UnknownNetwork);
        };
        let Some(head) = chunks.first().and_then(|first| first.get(VNET_BYTES..)) else {
            return port.count_drop(Reason::Malformed);
        };
        let length = chunks.iter().map(|chunk| chunk.len()).sum::<usize>() - VNET_BYTES;
        let origin = FrameOrigin { peer: self.peer, epoch: header.epoch, forwarded: header.forwarded };
        match forward::decide_inbound(&port.network, self.plane.0.me, origin, head, length) {
            InboundAction::Deliver => port.bridge.deliver(chunks),
            InboundAction::Drop(reason) => port.count_drop(reason),
            InboundAction::Forward(to) => self.forward(port, header.epoch, to, chunks),
        }
    }

    /// Forwards a frame to the new node of a machine that has migrated away from this one.
    fn forward(&self, port: Arc<Port>, epoch: u64, to: NodeId, chunks: &[&[u8]]) {
        let mut bytes = BytesMut::new();
        chunks.iter().for_each(|chunk| bytes.extend_from_slice(chunk));
        let frame =
            Outgoing { port: port.clone(), vni: port.network.vni, epoch, forwarded: true, bytes: bytes.freeze() };
        if !lane::try_push(&self.plane, to, frame) {
            port.count_drop(Reason::Congested);
        }
    }
}

impl DatagramHandler for PeerReceiver {
    fn handle(&mut self, datagram: Bytes) {
        let Some((header, chunk)) = ChunkHeader::parse(&datagram) else {
            return self.plane.count_unattributed(Reason::Malformed);
        };
        // A lone packet has nothing to be fair to, so it skips the queue.
        let is_first = !std::mem::replace(&mut self.is_in_burst, true);
        if is_first && header.chunk_count == 1 && self.queue.is_empty() && self.assembler.is_idle() {
            return match Vnet::parse(&chunk).is_some_and(|(vnet, frame)| vnet.is_valid(frame, frame.len())) {
                true => self.check_and_deliver(header, &[&chunk]),
                false => self.count_drop(header, Reason::Incomplete),
            };
        }
        let now = *self.burst_time.get_or_insert_with(|| self.plane.0.clock.boottime());
        self.assembler.push(now, header, chunk, &mut self.assembled);
        self.enqueue_assembled();
    }

    fn on_idle(&mut self) -> Option<Duration> {
        (self.burst_time, self.is_in_burst) = (None, false);
        if self.queue.is_empty() && self.assembler.is_idle() {
            return None;
        }
        let now = self.plane.0.clock.boottime();
        self.assembler.expire(now, &mut self.assembled);
        self.enqueue_assembled();
        for _ in 0..INBOX_BURST {
            let Some(frame) = self.queue.pop() else { break };
            self.process(frame);
        }
        if !self.queue.is_empty() {
            return Some(Duration::ZERO);
        }
        self.assembler.deadline().map(|at| at.saturating_sub(now).max(Duration::from_millis(1)))
    }
}

impl Drop for PeerReceiver {
    fn drop(&mut self) {
        self.assembler.finish(&mut self.assembled);
        self.enqueue_assembled();
        while let Some(frame) = self.queue.pop() {
            self.process(frame);
        }
    }
}

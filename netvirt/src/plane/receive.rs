//! Receives from one peer: puts datagrams together to frames, checks these and delivers them to the machines here. Checking
//! and delivering takes longer than receiving, so frames wait in a queue for each tenant: a tenant that floods loses only
//! its own frames.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fabric::ids::NodeId;
use fabric::transport::data::DataTaker;

use super::fair::Fair;
use super::lane::{self, Outgoing};
use super::{Plane, Port};
use crate::directory::Tenant;
use crate::drops::Reason;
use crate::forward::{self, Egress, Sent};
use crate::limits::{INBOX_BURST, INBOX_BYTES_MAX, INBOX_SHARE_BYTES};
use crate::superframe::{Arrived, Assembler, PieceHeader};
use crate::vnet::VNET_BYTES;

/// The receiver of one connection's datagrams.
pub(super) struct Taker {
    plane: Plane,
    peer: NodeId,
    assembler: Assembler,
    came: Vec<Arrived>,
    /// Frames that wait to be checked.
    waiting: Fair<Tenant, Arrived>,
}

impl Taker {
    pub(super) fn new(plane: Plane, peer: NodeId) -> Self {
        let (assembler, came, waiting) = Default::default();
        Taker { plane, peer, assembler, came, waiting }
    }

    /// Queues the frames that have arrived.
    fn queue(&mut self) {
        for arrived in std::mem::take(&mut self.came) {
            let (header, cost) = (arrived.header(), arrived.cost());
            let Some(port) = self.plane.port(header.vni) else {
                self.plane.stray(Reason::UnknownNetwork);
                continue;
            };
            let tenant = port.network.tenant;
            let (own, all) = self.waiting.bytes(tenant);
            if own + cost > INBOX_SHARE_BYTES || all + cost > INBOX_BYTES_MAX {
                self.count(header, Reason::Congested);
            } else {
                self.waiting.push(tenant, cost, arrived);
            }
        }
    }

    fn arrived(&self, arrived: Arrived) {
        match arrived {
            Arrived::Whole(header, pieces) => {
                let pieces: Vec<&[u8]> = pieces.iter().map(|piece| &piece[..]).collect();
                self.judge(header, &pieces);
            }
            Arrived::Parts(header, parts) => {
                self.count(header, Reason::Incomplete);
                parts.iter().for_each(|part| self.judge(header, &[part]));
            }
            Arrived::Lost(header) => self.count(header, Reason::Incomplete),
        }
    }

    fn count(&self, header: PieceHeader, reason: Reason) {
        match self.plane.port(header.vni) {
            Some(port) => port.count(reason),
            None => self.plane.stray(reason),
        }
    }

    fn judge(&self, header: PieceHeader, pieces: &[&[u8]]) {
        let Some(port) = self.plane.port(header.vni) else { return self.plane.stray(Reason::UnknownNetwork) };
        let Some(head) = pieces.first().and_then(|first| first.get(VNET_BYTES..)) else {
            return port.count(Reason::Malformed);
        };
        let length = pieces.iter().map(|piece| piece.len()).sum::<usize>() - VNET_BYTES;
        let sent = Sent { by: self.peer, epoch: header.epoch, forwarded: header.forwarded };
        match forward::egress(&port.network, self.plane.0.me, sent, head, length) {
            Egress::Deliver => port.bridge.deliver(pieces),
            Egress::Drop(reason) => port.count(reason),
            Egress::Forward(to) => self.forward(port, header.epoch, to, pieces),
        }
    }

    /// Forwards a frame to the node to which its target machine has moved from here.
    fn forward(&self, port: Arc<Port>, epoch: u64, to: NodeId, pieces: &[&[u8]]) {
        let mut bytes = BytesMut::new();
        pieces.iter().for_each(|piece| bytes.extend_from_slice(piece));
        let frame =
            Outgoing { port: port.clone(), vni: port.network.vni, epoch, forwarded: true, bytes: bytes.freeze() };
        if !lane::push_now(&self.plane, to, frame) {
            port.count(Reason::Congested);
        }
    }
}

impl DataTaker for Taker {
    fn take(&mut self, datagram: Bytes) {
        let Some((header, piece)) = PieceHeader::parse(&datagram) else { return self.plane.stray(Reason::Malformed) };
        let now = self.plane.0.clock.boottime();
        self.assembler.push(now, header, piece, &mut self.came);
        self.queue();
    }

    fn rest(&mut self) -> Option<Duration> {
        let now = self.plane.0.clock.boottime();
        self.assembler.expire(now, &mut self.came);
        self.queue();
        for _ in 0..INBOX_BURST {
            let Some(arrived) = self.waiting.pop() else { break };
            self.arrived(arrived);
        }
        if !self.waiting.is_empty() {
            return Some(Duration::ZERO);
        }
        self.assembler.deadline().map(|at| at.saturating_sub(now).max(Duration::from_millis(1)))
    }
}

impl Drop for Taker {
    fn drop(&mut self) {
        self.assembler.end(&mut self.came);
        self.queue();
        while let Some(arrived) = self.waiting.pop() {
            self.arrived(arrived);
        }
    }
}

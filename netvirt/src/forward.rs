//! Decides where a frame goes. Pure: the directory and the frame decide, nothing is learned from traffic.
//!
//! A frame is checked twice. Where it enters the tunnel, its sender must be a machine of this node that uses only its own
//! addresses; questions that the network answers go no further. Where it leaves the tunnel, the node that sent it must own
//! the sending machine, in the epoch that the frame carries. The exception is a frame forwarded after a machine that moved:
//! the target's former node may send it, and is trusted to have checked it. Between machines of one node the bridge
//! forwards frames by itself; the rules of its ports enforce the same.
//!
//! A packet for another network leaves the gateway towards [`ROUTER`], and enters that network from there, on the node of its
//! target. Both checks go by its IP address then.

use std::net::{IpAddr, Ipv6Addr};

use fabric::ids::NodeId;
use fabric::model::Mac;

use crate::answers;
use crate::directory::{Distant, Endpoint, Network, ROUTER};
use crate::drops::Reason;
use crate::frame::{Arp, Discovery, Frame, Ip, Message, Packet};

/// Where a frame from a machine of this node goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ingress {
    /// It is not forwarded; its sender gets this answer.
    Answer(Vec<u8>),
    /// To the node of its target.
    To(NodeId),
    /// To every other node that has machines in the network, within the sender's rate limit.
    All(Vec<NodeId>),
    /// To an endpoint of another network, from a sender of this epoch.
    Routed(Distant, u64),
    /// Not to another node: its target is on this one, where the bridge delivers it.
    Here,
    /// Nowhere: it is dropped.
    Drop(Reason),
}

/// Where a frame from another node goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Egress {
    /// To the machines here: the bridge finds the target.
    Deliver,
    /// To the node to which the target has moved from here.
    Forward(NodeId),
    /// Nowhere: it is dropped.
    Drop(Reason),
}

/// How a frame arrived from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    /// The node at the other end of the connection.
    pub by: NodeId,
    /// The epoch of the sending machine's placement, as that node knows it.
    pub epoch: u64,
    /// The node received the frame from another node and forwarded it, since its target has moved.
    pub forwarded: bool,
}

/// Decides where a frame from a machine of this node goes.
pub fn ingress(network: &Network, me: NodeId, bytes: &[u8]) -> Ingress {
    let Ok(frame) = Frame::parse(bytes) else { return Ingress::Drop(Reason::Malformed) };
    if frame.target == ROUTER && matches!(frame.packet, Packet::Ip(Ip { message: Message::Data, .. })) {
        return route(network, me, &frame).unwrap_or_else(Ingress::Drop);
    }
    if frame.source == network.gateway() {
        return from_gateway(network, me, &frame);
    }
    let Some(sender) = network.endpoint(frame.source) else { return Ingress::Drop(Reason::SpoofedMac) };
    if sender.node != me {
        return Ingress::Drop(Reason::NotOwner);
    }
    if let Err(reason) = check_source(network, sender, &frame) {
        return Ingress::Drop(reason);
    }
    match frame.packet {
        Packet::Arp(arp) if arp.asks => resolve_v4(network, me, sender, &arp),
        Packet::Arp(_) => tell(network, me, frame.target),
        Packet::Ip(Ip { source, message, .. }) => match (message, source) {
            (Message::DhcpAsks(asked), _) => answered(answers::dhcp(network, sender, asked)),
            (Message::Discovery(discovery), IpAddr::V6(source)) => match discovery {
                Discovery::RouterSolicit { .. } => answered(answers::router(network, sender, source)),
                Discovery::Solicit { target, .. } => resolve_v6(network, me, (sender, source), target),
                Discovery::Advertise { .. } | Discovery::RouterSpeaks => tell(network, me, frame.target),
            },
            (Message::Data, _) => carry(network, me, &frame),
            _ => Ingress::Drop(Reason::Answered),
        },
        Packet::Tagged | Packet::Other(_) => Ingress::Drop(Reason::Protocol),
    }
}

/// A packet for another network. It comes from the gateway, or with its sender's own hardware address if a service leads it there.
fn route(network: &Network, me: NodeId, frame: &Frame<'_>) -> Result<Ingress, Reason> {
    let Packet::Ip(ip) = frame.packet else { return Err(Reason::Protocol) };
    let sender = network.owner_of(ip.source).filter(|sender| sender.node == me).ok_or(Reason::NotOwner)?;
    if ![sender.mac, network.gateway()].contains(&frame.source) {
        return Err(Reason::SpoofedAddress);
    }
    let target = network.routes.endpoints.get(&ip.target).ok_or(Reason::UnknownTarget)?;
    Ok(Ingress::Routed(*target, sender.epoch))
}

/// Checks a packet from another network.
fn routed(network: &Network, me: NodeId, sent: Sent, frame: &Frame<'_>) -> Result<(), Reason> {
    let Packet::Ip(ip @ Ip { message: Message::Data, .. }) = frame.packet else { return Err(Reason::Protocol) };
    let sender = network.routes.endpoints.get(&ip.source).filter(|sender| sender.node == sent.by && !sent.forwarded);
    if sender.ok_or(Reason::NotOwner)?.epoch != sent.epoch {
        return Err(Reason::StaleEpoch);
    }
    let target = network.endpoint(frame.target).filter(|target| target.addresses.contains(&ip.target));
    if target.ok_or(Reason::UnknownTarget)?.node == me { Ok(()) } else { Err(Reason::NotHere) }
}

/// The gateway of each node speaks only to the machines there, and no machine may use its hardware address. But it leads
/// connections of machines here to those of a service on other nodes, so it is told the hardware addresses of these.
fn from_gateway(network: &Network, me: NodeId, frame: &Frame<'_>) -> Ingress {
    let elsewhere = |address: IpAddr| {
        let owner = network.owner_of(address).filter(|owner| owner.node != me).map(|owner| owner.mac);
        owner.or_else(|| network.routes.lead_to(address).then_some(ROUTER))
    };
    answered(match frame.packet {
        Packet::Arp(arp) if arp.asks => {
            let owner = elsewhere(arp.target_ip.into());
            owner.map(|owner| answers::arp((arp.sender, arp.sender_ip), arp.target_ip, owner))
        }
        Packet::Ip(Ip {
            source: IpAddr::V6(asker),
            message: Message::Discovery(Discovery::Solicit { target, .. }),
            ..
        }) => {
            let owner = elsewhere(target.into());
            owner.map(|owner| answers::neighbor((frame.source, asker), target, owner))
        }
        _ => None,
    })
}

/// An answer to a machine here is delivered. Machines elsewhere cannot have asked: their own node answers them.
fn tell(network: &Network, me: NodeId, target: Mac) -> Ingress {
    let here = network.endpoint(target).is_some_and(|target| target.node == me) || target == network.gateway();
    if here { Ingress::Here } else { Ingress::Drop(Reason::Answered) }
}

fn answered(answer: Option<Vec<u8>>) -> Ingress {
    answer.map_or(Ingress::Drop(Reason::Answered), Ingress::Answer)
}

fn carry(network: &Network, me: NodeId, frame: &Frame<'_>) -> Ingress {
    if !frame.target.is_unicast() {
        let others: Vec<NodeId> = network.nodes().iter().copied().filter(|node| *node != me).collect();
        return if others.is_empty() { Ingress::Here } else { Ingress::All(others) };
    }
    match network.endpoint(frame.target) {
        Some(target) if target.node == me => Ingress::Here,
        Some(target) => Ingress::To(target.node),
        None if frame.target == network.gateway() => Ingress::Here,
        None => Ingress::Drop(Reason::UnknownTarget),
    }
}

/// The machine that has an address in question.
enum Holder<'a> {
    /// The asker itself: it announces the address or checks that it is free.
    Asker,
    /// A machine on this node or the gateway, which answers itself.
    Here,
    /// A machine on another node.
    Elsewhere(&'a Endpoint),
    Nobody,
}

fn holder<'a>(network: &'a Network, me: NodeId, asker: &Endpoint, address: IpAddr) -> Holder<'a> {
    if asker.owns(address) {
        return Holder::Asker;
    }
    match network.owner_of(address) {
        Some(owner) if owner.node == me => Holder::Here,
        Some(owner) => Holder::Elsewhere(owner),
        None if network.is_gateway(address) => Holder::Here,
        None => Holder::Nobody,
    }
}

fn resolve_v4(network: &Network, me: NodeId, asker: &Endpoint, arp: &Arp) -> Ingress {
    match holder(network, me, asker, arp.target_ip.into()) {
        Holder::Asker => Ingress::Drop(Reason::Answered),
        Holder::Here => Ingress::Here,
        Holder::Elsewhere(owner) => {
            Ingress::Answer(answers::arp((arp.sender, arp.sender_ip), arp.target_ip, owner.mac))
        }
        Holder::Nobody => Ingress::Drop(Reason::UnknownTarget),
    }
}

fn resolve_v6(network: &Network, me: NodeId, (asker, source): (&Endpoint, Ipv6Addr), target: Ipv6Addr) -> Ingress {
    match holder(network, me, asker, target.into()) {
        Holder::Asker => Ingress::Drop(Reason::Answered),
        Holder::Here => Ingress::Here,
        Holder::Elsewhere(owner) => Ingress::Answer(answers::neighbor((asker.mac, source), target, owner.mac)),
        Holder::Nobody => Ingress::Drop(Reason::UnknownTarget),
    }
}

/// Checks that a frame uses only its sender's addresses and claims no service of the network.
fn check_source(network: &Network, sender: &Endpoint, frame: &Frame<'_>) -> Result<(), Reason> {
    let own_mac = |mac| if mac == sender.mac { Ok(()) } else { Err(Reason::SpoofedMac) };
    let own_ip = |own: bool| if own { Ok(()) } else { Err(Reason::SpoofedAddress) };
    match frame.packet {
        Packet::Arp(Arp { sender: mac, sender_ip, .. }) => {
            own_mac(mac)?;
            own_ip(sender_ip.is_unspecified() || sender.owns(sender_ip.into()))
        }
        Packet::Ip(Ip { source, message, .. }) => {
            own_ip(sender.owns(source) || may_say_without(network, source, &message))?;
            match message {
                Message::DhcpAnswers | Message::Discovery(Discovery::RouterSpeaks) => Err(Reason::RogueService),
                Message::Discovery(Discovery::Solicit { own, .. } | Discovery::RouterSolicit { own }) => {
                    own.map_or(Ok(()), own_mac)
                }
                Message::Discovery(Discovery::Advertise { target, own }) => {
                    own.map_or(Ok(()), own_mac)?;
                    own_ip(sender.owns(target.into()))
                }
                _ => Ok(()),
            }
        }
        Packet::Tagged => Err(Reason::Tagged),
        Packet::Other(_) => Err(Reason::Protocol),
    }
}

/// Whether a machine may send this message from an address that it was not assigned. Before it has an address, it may use
/// none (`::` or `0.0.0.0`). It may also use a link-local address that it made itself (RFC 7217) and that nobody else has,
/// but only for messages that its own node answers.
fn may_say_without(network: &Network, source: IpAddr, message: &Message<'_>) -> bool {
    let nobody = source.is_unspecified();
    match message {
        Message::DhcpAsks(_) => nobody,
        Message::Groups => nobody || is_free_link_local(network, source),
        // A solicitation from the unspecified address names no hardware address (RFC 4861, 4.3 and 6.1.1).
        Message::Discovery(Discovery::Solicit { own, .. } | Discovery::RouterSolicit { own }) => {
            (nobody && own.is_none()) || is_free_link_local(network, source)
        }
        _ => false,
    }
}

fn is_free_link_local(network: &Network, source: IpAddr) -> bool {
    let link_local = matches!(source, IpAddr::V6(source) if source.is_unicast_link_local());
    link_local && !network.is_gateway(source) && network.owner_of(source).is_none()
}

/// Decides where a frame of `length` bytes from another node goes; `head` is its beginning.
pub fn egress(network: &Network, me: NodeId, sent: Sent, head: &[u8], length: usize) -> Egress {
    let Ok(frame) = Frame::parse_head(head, length) else { return Egress::Drop(Reason::Malformed) };
    if frame.source == ROUTER {
        return routed(network, me, sent, &frame).map_or_else(Egress::Drop, |()| Egress::Deliver);
    }
    let target = network.endpoint(frame.target);
    if let Err(reason) = check_sender(network, sent, target, &frame) {
        return Egress::Drop(reason);
    }
    match target {
        None if !frame.target.is_unicast() && !sent.forwarded => Egress::Deliver,
        None => Egress::Drop(Reason::UnknownTarget),
        Some(target) if target.node == me => Egress::Deliver,
        // The frame follows a target that has moved away from here: once, and never back to its sender.
        Some(target) if sent.forwarded || target.node == sent.by || target.previous != Some(me) => {
            Egress::Drop(Reason::NotHere)
        }
        Some(target) => Egress::Forward(target.node),
    }
}

/// Checks that the node which sent a frame may speak for its sender, and that the sender may send it.
fn check_sender(network: &Network, sent: Sent, target: Option<&Endpoint>, frame: &Frame<'_>) -> Result<(), Reason> {
    let sender = network.endpoint(frame.source).ok_or(Reason::NotOwner)?;
    if sent.epoch < sender.epoch {
        return Err(Reason::StaleEpoch);
    }
    if sent.epoch > sender.epoch {
        return Err(Reason::NewerEpoch);
    }
    // A forwarded frame comes from the node that had the target before it moved here. That node has checked the sender.
    let speaks = match sent.forwarded {
        false => sender.node == sent.by,
        true => target.is_some_and(|target| target.previous == Some(sent.by)),
    };
    if !speaks {
        return Err(Reason::NotOwner);
    }
    check_source(network, sender, frame)?;
    match frame.packet {
        Packet::Ip(Ip { message: Message::Data, .. }) => Ok(()),
        _ => Err(Reason::Answered), // the sender's own node answers these
    }
}

#[cfg(test)]
mod tests;

//! Forwarding decisions, based only on the frame and the network's endpoint directory. No IO, and nothing is learned
//! from traffic.
//!
//! Each frame is checked twice:
//!
//! - On the sending node, the source must be a local machine that uses only its own addresses. ARP, neighbor discovery
//!   and DHCP are answered locally and never tunneled.
//! - On the receiving node, the source machine must be placed on the sending node at the frame's epoch. As an
//!   exception, the previous node of a migrated target may forward frames, and is trusted to have checked them.
//!
//! Frames between local machines are forwarded by the bridge, whose port rules enforce the same checks.
//!
//! A packet for another network is addressed to [`ROUTER_MAC`], and enters the target network with that MAC as its
//! source. For such packets, both checks identify the sender by IP address.

use std::net::{IpAddr, Ipv6Addr};

use fabric::NodeId;
use fabric::model::Mac;

use crate::directory::{Endpoint, Network, ROUTER_MAC, RoutedEndpoint};
use crate::drops::Reason;
use crate::frame::{Arp, Discovery, Frame, Ip, Message, Packet};
use crate::replies;

/// The forwarding decision for a frame from a local machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutboundAction {
    /// Send this reply to the sender instead of forwarding.
    Reply(Vec<u8>),
    /// Send to the node that runs the target machine.
    Unicast(NodeId),
    /// Send to every other node that has machines in the network, within the sender's rate limit.
    Broadcast(Vec<NodeId>),
    /// Route to an endpoint in another network. Carries the sender's placement epoch.
    Routed(RoutedEndpoint, u64),
    /// The target is local, so the bridge delivers the frame.
    Local,
    Drop(Reason),
}

/// The forwarding decision for a frame from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InboundAction {
    /// Hand the frame to the local bridge.
    Deliver,
    /// The target machine has moved; forward the frame to its new node.
    Forward(NodeId),
    Drop(Reason),
}

/// How a frame arrived from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameOrigin {
    /// The node at the other end of the connection.
    pub peer: NodeId,
    /// The source machine's placement epoch, according to the peer.
    pub epoch: u64,
    /// Whether the peer is forwarding another node's frame, because the target machine has migrated away from the peer.
    pub forwarded: bool,
}

/// Decides where a frame from a machine of this node goes.
pub fn decide_outbound(network: &Network, me: NodeId, bytes: &[u8]) -> OutboundAction {
    let Ok(frame) = Frame::parse(bytes) else { return OutboundAction::Drop(Reason::Malformed) };
    if frame.target == ROUTER_MAC && matches!(frame.packet, Packet::Ip(Ip { message: Message::Data, .. })) {
        return route(network, me, &frame).unwrap_or_else(OutboundAction::Drop);
    }
    if frame.source == network.gateway_mac() {
        return decide_gateway_frame(network, me, &frame);
    }
    let Some(sender) = network.endpoint(frame.source) else { return OutboundAction::Drop(Reason::SpoofedMac) };
    if sender.node != me {
        return OutboundAction::Drop(Reason::NotOwner);
    }
    if let Err(reason) = check_source(network, sender, &frame) {
        return OutboundAction::Drop(reason);
    }
    match frame.packet {
        Packet::Arp(arp) if arp.is_request => resolve_v4(network, me, sender, &arp),
        Packet::Arp(_) => deliver_reply(network, me, frame.target),
        Packet::Ip(Ip { source, message, .. }) => match (message, source) {
            (Message::DhcpRequest(request), _) => reply_or_drop(replies::dhcp(network, sender, request)),
            (Message::Discovery(discovery), IpAddr::V6(source)) => match discovery {
                Discovery::RouterSolicit { .. } => {
                    reply_or_drop(replies::router_advertisement(network, sender, source))
                }
                Discovery::Solicit { target, .. } => resolve_v6(network, me, (sender, source), target),
                Discovery::Advertise { .. } | Discovery::RouterAdvert => deliver_reply(network, me, frame.target),
            },
            (Message::Data, _) => forward_data(network, me, &frame),
            _ => OutboundAction::Drop(Reason::Answered),
        },
        Packet::Tagged | Packet::Other(_) => OutboundAction::Drop(Reason::UnsupportedProtocol),
    }
}

/// Routes a packet to another network. The frame's source MAC is normally the gateway's. It is the sending machine's if
/// the packet was addressed to a service.
fn route(network: &Network, me: NodeId, frame: &Frame<'_>) -> Result<OutboundAction, Reason> {
    let Packet::Ip(ip) = frame.packet else { return Err(Reason::UnsupportedProtocol) };
    let sender = network.owner_of(ip.source).filter(|sender| sender.node == me).ok_or(Reason::NotOwner)?;
    if ![sender.mac, network.gateway_mac()].contains(&frame.source) {
        return Err(Reason::SpoofedAddress);
    }
    let target = network.routes.endpoints.get(&ip.target).ok_or(Reason::UnknownTarget)?;
    Ok(OutboundAction::Routed(*target, sender.epoch))
}

/// Checks a packet from another network.
fn check_routed(network: &Network, me: NodeId, origin: FrameOrigin, frame: &Frame<'_>) -> Result<(), Reason> {
    let Packet::Ip(ip @ Ip { message: Message::Data, .. }) = frame.packet else {
        return Err(Reason::UnsupportedProtocol);
    };
    let sender =
        network.routes.endpoints.get(&ip.source).filter(|sender| sender.node == origin.peer && !origin.forwarded);
    if sender.ok_or(Reason::NotOwner)?.epoch != origin.epoch {
        return Err(Reason::StaleEpoch);
    }
    let target = network.endpoint(frame.target).filter(|target| target.addresses.contains(&ip.target));
    if target.ok_or(Reason::UnknownTarget)?.node == me { Ok(()) } else { Err(Reason::NotHere) }
}

/// Handles a frame from the local gateway, whose MAC no machine may use. Such frames are never tunneled. ARP and
/// neighbor solicitations for remote machines are answered, because the gateway needs their MACs to forward service
/// connections.
fn decide_gateway_frame(network: &Network, me: NodeId, frame: &Frame<'_>) -> OutboundAction {
    let remote_mac = |address: IpAddr| {
        let owner = network.owner_of(address).filter(|owner| owner.node != me).map(|owner| owner.mac);
        owner.or_else(|| network.routes.covers(address).then_some(ROUTER_MAC))
    };
    reply_or_drop(match frame.packet {
        Packet::Arp(arp) if arp.is_request => {
            let owner = remote_mac(arp.target_ip.into());
            owner.map(|owner| replies::arp((arp.sender, arp.sender_ip), arp.target_ip, owner))
        }
        Packet::Ip(Ip {
            source: IpAddr::V6(requester),
            message: Message::Discovery(Discovery::Solicit { target, .. }),
            ..
        }) => {
            let owner = remote_mac(target.into());
            owner.map(|owner| replies::neighbor_advert((frame.source, requester), target, owner))
        }
        _ => None,
    })
}

/// Delivers an ARP reply or neighbor advertisement only to local targets. Remote machines get such replies from their
/// own node.
fn deliver_reply(network: &Network, me: NodeId, target: Mac) -> OutboundAction {
    let is_local = network.endpoint(target).is_some_and(|target| target.node == me) || target == network.gateway_mac();
    if is_local { OutboundAction::Local } else { OutboundAction::Drop(Reason::Answered) }
}

fn reply_or_drop(reply: Option<Vec<u8>>) -> OutboundAction {
    reply.map_or(OutboundAction::Drop(Reason::Answered), OutboundAction::Reply)
}

fn forward_data(network: &Network, me: NodeId, frame: &Frame<'_>) -> OutboundAction {
    if !frame.target.is_unicast() {
        let others: Vec<NodeId> = network.nodes().iter().copied().filter(|node| *node != me).collect();
        return if others.is_empty() { OutboundAction::Local } else { OutboundAction::Broadcast(others) };
    }
    match network.endpoint(frame.target) {
        Some(target) if target.node == me => OutboundAction::Local,
        Some(target) => OutboundAction::Unicast(target.node),
        None if frame.target == network.gateway_mac() => OutboundAction::Local,
        None => OutboundAction::Drop(Reason::UnknownTarget),
    }
}

/// The owner of an address being resolved.
enum AddressOwner<'a> {
    /// The requester itself, which is announcing or probing the address.
    Requester,
    /// A local machine or the gateway, which replies by itself.
    Local,
    /// A machine on another node.
    Remote(&'a Endpoint),
    Unknown,
}

fn address_owner<'a>(network: &'a Network, me: NodeId, requester: &Endpoint, address: IpAddr) -> AddressOwner<'a> {
    if requester.owns(address) {
        return AddressOwner::Requester;
    }
    match network.owner_of(address) {
        Some(owner) if owner.node == me => AddressOwner::Local,
        Some(owner) => AddressOwner::Remote(owner),
        None if network.is_gateway(address) => AddressOwner::Local,
        None => AddressOwner::Unknown,
    }
}

fn resolve_v4(network: &Network, me: NodeId, requester: &Endpoint, arp: &Arp) -> OutboundAction {
    match address_owner(network, me, requester, arp.target_ip.into()) {
        AddressOwner::Requester => OutboundAction::Drop(Reason::Answered),
        AddressOwner::Local => OutboundAction::Local,
        AddressOwner::Remote(owner) => {
            OutboundAction::Reply(replies::arp((arp.sender, arp.sender_ip), arp.target_ip, owner.mac))
        }
        AddressOwner::Unknown => OutboundAction::Drop(Reason::UnknownTarget),
    }
}

fn resolve_v6(
    network: &Network,
    me: NodeId,
    (requester, source): (&Endpoint, Ipv6Addr),
    target: Ipv6Addr,
) -> OutboundAction {
    match address_owner(network, me, requester, target.into()) {
        AddressOwner::Requester => OutboundAction::Drop(Reason::Answered),
        AddressOwner::Local => OutboundAction::Local,
        AddressOwner::Remote(owner) => {
            OutboundAction::Reply(replies::neighbor_advert((requester.mac, source), target, owner.mac))
        }
        AddressOwner::Unknown => OutboundAction::Drop(Reason::UnknownTarget),
    }
}

/// Checks that a frame uses only its sender's addresses and does not impersonate a router or DHCP server.
fn check_source(network: &Network, sender: &Endpoint, frame: &Frame<'_>) -> Result<(), Reason> {
    let check_mac = |mac| if mac == sender.mac { Ok(()) } else { Err(Reason::SpoofedMac) };
    let check_ip = |own: bool| if own { Ok(()) } else { Err(Reason::SpoofedAddress) };
    match frame.packet {
        Packet::Arp(Arp { sender: mac, sender_ip, .. }) => {
            check_mac(mac)?;
            check_ip(sender_ip.is_unspecified() || sender.owns(sender_ip.into()))
        }
        Packet::Ip(Ip { source, message, .. }) => {
            check_ip(sender.owns(source) || allows_unassigned_source(network, source, &message))?;
            match message {
                Message::DhcpReply | Message::Discovery(Discovery::RouterAdvert) => Err(Reason::RogueService),
                Message::Discovery(
                    Discovery::Solicit { lladdr: own, .. } | Discovery::RouterSolicit { lladdr: own },
                ) => own.map_or(Ok(()), check_mac),
                Message::Discovery(Discovery::Advertise { target, lladdr: own }) => {
                    own.map_or(Ok(()), check_mac)?;
                    check_ip(sender.owns(target.into()))
                }
                _ => Ok(()),
            }
        }
        Packet::Tagged => Err(Reason::VlanTagged),
        Packet::Other(_) => Err(Reason::UnsupportedProtocol),
    }
}

/// Whether this message may come from an unassigned address. A machine may use the unspecified address before it has
/// one. It may also use an unused, self-generated link-local address (RFC 7217), but only for messages that its own
/// node handles.
fn allows_unassigned_source(network: &Network, source: IpAddr, message: &Message<'_>) -> bool {
    let is_unspecified = source.is_unspecified();
    match message {
        Message::DhcpRequest(_) => is_unspecified,
        Message::GroupMembership => is_unspecified || is_free_link_local(network, source),
        // A solicitation from the unspecified address must not include a link-layer address (RFC 4861, 4.3 and 6.1.1).
        Message::Discovery(Discovery::Solicit { lladdr: own, .. } | Discovery::RouterSolicit { lladdr: own }) => {
            (is_unspecified && own.is_none()) || is_free_link_local(network, source)
        }
        _ => false,
    }
}

fn is_free_link_local(network: &Network, source: IpAddr) -> bool {
    let link_local = matches!(source, IpAddr::V6(source) if source.is_unicast_link_local());
    link_local && !network.is_gateway(source) && network.owner_of(source).is_none()
}

/// Decides what to do with a frame from another node. `head` holds the frame's first bytes, and `length` is its full
/// size.
pub fn decide_inbound(network: &Network, me: NodeId, origin: FrameOrigin, head: &[u8], length: usize) -> InboundAction {
    let Ok(frame) = Frame::parse_head(head, length) else { return InboundAction::Drop(Reason::Malformed) };
    if frame.source == ROUTER_MAC {
        return check_routed(network, me, origin, &frame).map_or_else(InboundAction::Drop, |()| InboundAction::Deliver);
    }
    let target = network.endpoint(frame.target);
    if let Err(reason) = check_sender(network, origin, target, &frame) {
        return InboundAction::Drop(reason);
    }
    match target {
        None if !frame.target.is_unicast() && !origin.forwarded => InboundAction::Deliver,
        None => InboundAction::Drop(Reason::UnknownTarget),
        Some(target) if target.node == me => InboundAction::Deliver,
        // Forward only if the target has moved away from this node, at most once, and never back to the sending node.
        Some(target) if origin.forwarded || target.node == origin.peer || target.previous != Some(me) => {
            InboundAction::Drop(Reason::NotHere)
        }
        Some(target) => InboundAction::Forward(target.node),
    }
}

/// Checks that the peer node may send frames for the source machine, and that the machine may send this frame.
fn check_sender(
    network: &Network,
    origin: FrameOrigin,
    target: Option<&Endpoint>,
    frame: &Frame<'_>,
) -> Result<(), Reason> {
    let sender = network.endpoint(frame.source).ok_or(Reason::NotOwner)?;
    if origin.epoch < sender.epoch {
        return Err(Reason::StaleEpoch);
    }
    if origin.epoch > sender.epoch {
        return Err(Reason::NewerEpoch);
    }
    // A forwarded frame must come from the target's previous node, which has already checked the original sender.
    let is_authorized = match origin.forwarded {
        false => sender.node == origin.peer,
        true => target.is_some_and(|target| target.previous == Some(origin.peer)),
    };
    if !is_authorized {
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

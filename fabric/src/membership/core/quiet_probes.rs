//! Probes to and from quiet nodes, which run at a lower rate.
//!
//! foca probes all members alike, so its probes of these peers are acknowledged locally. Two checks replace them. A
//! quiet node and its anchor ping each other after two seconds of silence, and raise an ordinary suspicion if that goes
//! unanswered. All other pairs occasionally probe through an anchor, in case they have missed the news of a death.

use std::time::Duration;

use bytes::BytesMut;
use foca::{Codec, Header, Member as FocaMember, Message, PostcardCodec, Timer as FocaTimer, TimerToken};

use super::{MembershipCore, MembershipTime};
use crate::ids::NodeId;
use crate::membership::MemberState;
use crate::membership::identity::Identity;
use crate::membership::quiet::{PeerContact, QuietNodes};

/// Silence after which a quiet node pings its anchor.
const QUIET_SILENCE: Duration = Duration::from_millis(2_000);
/// Silence after which an anchor pings a quiet node. Longer, so that normally only one of them pings.
const ANCHOR_SILENCE: Duration = Duration::from_millis(2_600);
/// Unanswered pings, one per probe period, that raise a suspicion.
const PINGS_MAX: u8 = 4;
/// One in this many skipped probes goes through an anchor instead.
const INDIRECT_EVERY: u32 = 31;
/// A peer that has not answered such a probe for this long is probed directly.
const INDIRECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A skipped probe takes this fraction of a period, so that quiet nodes do not slow down the probing of the others.
const SKIP_SPEEDUP: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct QuietProbes {
    nodes: QuietNodes,
    anchored: Vec<AnchoredPeer>,
    skipped_count: u32,
    /// Peers that have not answered a probe through an anchor, each with its deadline.
    unconfirmed: Vec<(NodeId, Duration)>,
}

#[derive(Debug, Clone, Copy)]
struct AnchoredPeer {
    node: NodeId,
    next_ping_at: Duration,
    unanswered: u8,
}

fn header_of(datagram: &[u8]) -> Option<Header<Identity>> {
    PostcardCodec.decode_header(datagram).ok()
}

impl QuietProbes {
    pub(super) fn set_nodes(&mut self, now: MembershipTime, nodes: QuietNodes) {
        let state_of = |node| {
            let existing = self.anchored.iter().find(|peer| peer.node == node).copied();
            existing.unwrap_or(AnchoredPeer { node, next_ping_at: now.elapsed, unanswered: 0 })
        };
        self.anchored = nodes.anchored_peers().into_iter().map(state_of).collect();
        self.nodes = nodes;
    }

    pub(super) fn record_datagram(&mut self, now: MembershipTime, from: NodeId, datagram: &[u8]) {
        if let Some(peer) = self.anchored.iter_mut().find(|peer| peer.node == from) {
            let silence = if self.nodes.own_anchor().is_some() { QUIET_SILENCE } else { ANCHOR_SILENCE };
            (peer.next_ping_at, peer.unanswered) = (now.elapsed + silence, 0);
        }
        if !self.unconfirmed.is_empty() {
            let confirmed = match header_of(datagram).map(|header| header.message) {
                Some(Message::ForwardedAck { origin, .. }) => origin.node,
                _ => from,
            };
            self.unconfirmed.retain(|(node, _)| *node != confirmed);
        }
    }
}

impl MembershipCore {
    /// Passes a timer to foca, and adapts the resulting actions to quiet nodes.
    pub(super) fn fire_foca_timer(
        &mut self,
        now: MembershipTime,
        timer: FocaTimer<Identity>,
    ) -> Result<(), foca::Error> {
        let is_announcement = matches!(timer, FocaTimer::PeriodicAnnounce(_));
        let has_updates = self.foca.updates_backlog() > 0;
        let result = self.foca.handle_timer(timer, &mut self.actions);
        if is_announcement {
            self.redirect_announcement();
        }
        if let Some(&(period, FocaTimer::ProbeRandomMember(token))) = self.actions.timers.last() {
            self.skip_quiet_probe(now, has_updates);
            self.ping_anchored_peers(now, period, token);
        }
        result
    }

    /// Requests the member list from an anchor, instead of from a peer behind it.
    fn redirect_announcement(&mut self) {
        if let Some((to, _)) = self.actions.outgoing.last()
            && let PeerContact::Via(anchor) = self.quiet.nodes.contact(to.node)
            && let Some(anchor) = self.alive_identity(anchor)
        {
            self.actions.outgoing.pop();
            self.announce_to(anchor.node, anchor.address);
        }
    }

    fn alive_identity(&self, node: NodeId) -> Option<Identity> {
        let member = self.members.get(&node).filter(|member| member.state == MemberState::Alive)?;
        Some(Identity { node, address: member.address, incarnation: member.incarnation })
    }

    /// Acknowledges the probe that foca has just started, if another check covers its target.
    fn skip_quiet_probe(&mut self, now: MembershipTime, has_updates: bool) {
        let Some((target, ping)) = self.actions.outgoing.last() else { return };
        let contact = self.quiet.nodes.contact(target.node);
        if contact == PeerContact::Regular || self.alive_identity(target.node).is_none() {
            return;
        }
        let Some(Header { src, dst, message: Message::Ping(number), .. }) = header_of(ping) else { return };
        if let PeerContact::Via(anchor) = contact
            && !self.probe_through(now, anchor, &dst)
        {
            return;
        }
        // foca counts the updates in the ping as sent.
        if !has_updates {
            self.actions.outgoing.pop();
        }
        let is_probed = |node: &NodeId| self.quiet.nodes.contact(*node) == PeerContact::Regular;
        if self.members.iter().any(|(node, member)| member.is_active() && is_probed(node)) {
            for (after, timer) in &mut self.actions.timers {
                if matches!(timer, FocaTimer::ProbeRandomMember(_) | FocaTimer::SendIndirectProbe { .. }) {
                    *after /= SKIP_SPEEDUP;
                }
            }
        }
        self.guard.lock().sender = dst.node;
        // With the lowest counter, the acknowledgement refutes no suspicion.
        let ack = Header { src: dst, src_incarnation: 0, dst: src, message: Message::Ack(number) };
        let mut bytes = BytesMut::new();
        if PostcardCodec.encode_header(&ack, &mut bytes).is_ok() {
            let _ = self.foca.handle_data(&bytes, &mut self.actions);
        }
    }

    /// Occasionally probes `target` through an anchor. Returns `false` if it needs a direct probe.
    fn probe_through(&mut self, now: MembershipTime, anchor: NodeId, target: &Identity) -> bool {
        let Some(anchor) = self.alive_identity(anchor) else { return false };
        self.quiet.unconfirmed.retain(|(node, _)| self.members.contains_key(node));
        if let Some((_, deadline)) = self.quiet.unconfirmed.iter().find(|(node, _)| *node == target.node) {
            return now.elapsed < *deadline;
        }
        self.quiet.skipped_count = (self.quiet.skipped_count + 1) % INDIRECT_EVERY;
        if self.quiet.skipped_count == 0 {
            self.quiet.unconfirmed.push((target.node, now.elapsed + INDIRECT_TIMEOUT));
            self.send_updates(&anchor, Message::PingReq { target: target.clone(), probe_number: 0 }, &[]);
        }
        true
    }

    /// Counts pings instead of time, so that this node's own pauses raise no suspicion.
    fn ping_anchored_peers(&mut self, now: MembershipTime, period: Duration, token: TimerToken) {
        for at in 0..self.quiet.anchored.len() {
            let AnchoredPeer { node, next_ping_at, unanswered } = self.quiet.anchored[at];
            if now.elapsed < next_ping_at {
                continue;
            }
            let mut next = AnchoredPeer { node, next_ping_at: now.elapsed + period, unanswered: 0 };
            match self.alive_identity(node) {
                Some(peer) if unanswered < PINGS_MAX => {
                    self.send_updates(&peer, Message::Ping(0), &[]);
                    next.unanswered = unanswered + 1;
                }
                Some(peer) => self.suspect(peer, token),
                None => {}
            }
            self.quiet.anchored[at] = next;
        }
    }

    /// Does what foca does after a failed probe.
    fn suspect(&mut self, member_id: Identity, token: TimerToken) {
        let member = self.foca.iter_members().find(|member| *member.id() == member_id);
        let Some(incarnation) = member.map(FocaMember::incarnation) else { return };
        let update = FocaMember::new(member_id.clone(), incarnation, foca::State::Suspect);
        if self.foca.apply_many(std::iter::once(update), true, &mut self.actions).is_ok() {
            let expiry = (self.suspicion_timeout(), FocaTimer::ChangeSuspectToDown { member_id, incarnation, token });
            self.actions.timers.push(expiry);
        }
    }
}

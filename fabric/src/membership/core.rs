//! The membership state machine, without IO: takes time and datagrams, and returns datagrams and member changes.
//!
//! The core owns foca, its timers, and the features added on top of it (see [`super`]). It reads no clock: every input
//! carries [`MembershipTime`]. It is deterministic for a given seed, so tests can run a thousand nodes in virtual time.

mod idle_timers;
mod member_list;
mod quiet_probes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use foca::{Codec, Foca, Header, Member as FocaMember, Message, NoCustomBroadcast, PostcardCodec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::idle_timers::IdleTimers;
use self::quiet_probes::QuietProbes;
use super::health::Health;
use super::identity::{GuardedCodec, INCARNATION_SKEW_MAX, Identity};
use super::quiet::QuietNodes;
use super::round_trips::RoundTrips;
use super::timing::*;
use super::{Change, Member, MemberState, MembershipCounters};
use crate::Backoff;
use crate::ids::NodeId;
use crate::limits::NODES_MAX;

/// Soft limit on pending timers. Beyond it, foca's `RemoveDown` timers are dropped; other timers are still scheduled.
const TIMERS_MAX: usize = 1 << 16;

/// The time of an input.
#[derive(Debug, Clone, Copy, Default)]
pub struct MembershipTime {
    /// Monotonic time since an arbitrary fixed origin.
    pub elapsed: Duration,
    /// Unix milliseconds.
    pub wall_ms: u64,
}

/// An input to the state machine, other than a timer.
#[derive(Debug, Clone)]
pub enum MembershipInput {
    /// A datagram and its sender, as the transport authenticated it.
    Datagram(NodeId, Bytes),
    /// A peer to contact when this node lacks members.
    AddPeer(NodeId, SocketAddr),
    /// This node's new address.
    SetAddress(SocketAddr),
    /// Peers have recorded the given incarnation for this node. Rejoin with a higher one.
    Supersede(u64),
    /// The nodes that are probed at a lower rate.
    SetQuiet(QuietNodes),
    /// The node was removed from the cluster.
    Remove(NodeId),
    /// Announce the departure and stop sending.
    Leave,
}

/// A datagram to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    pub to: NodeId,
    pub address: SocketAddr,
    /// At most `DATAGRAM_BYTES_MAX`.
    pub bytes: Bytes,
}

#[derive(Debug)]
enum Timer {
    Foca(foca::Timer<Identity>),
    /// A suspect-to-down transition that has been postponed once.
    PostponedDown(foca::Timer<Identity>),
    /// Notify a suspect so that it can refute the suspicion. The last field is the number of notifications left.
    NotifySuspect(Identity, foca::Incarnation, u8),
    /// Contact known peers that are not members.
    Discover,
    /// Gossip updates that were held back by the rate limit.
    Gossip,
}

/// Collects the actions requested by foca.
#[derive(Debug, Default)]
struct Actions {
    outgoing: Vec<(Identity, Bytes)>,
    timers: Vec<(Duration, foca::Timer<Identity>)>,
    touched_nodes: BTreeSet<NodeId>,
    has_updates: bool,
    idle: bool,
    rejoined: bool,
}

impl foca::Runtime<Identity> for Actions {
    fn notify(&mut self, notification: foca::Notification<'_, Identity>) {
        use foca::Notification::*;
        match notification {
            Idle => self.idle = true,
            Rejoin(_) => self.rejoined = true,
            MemberUp(id) | MemberDown(id) | Rename(id, _) => drop(self.touched_nodes.insert(id.node)),
            Active | Defunct => {}
        }
        self.has_updates = true;
    }
    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.outgoing.push((to, Bytes::copy_from_slice(data)));
    }
    fn submit_after(&mut self, event: foca::Timer<Identity>, after: Duration) {
        self.timers.push((after, event));
    }
}

/// The state machine of one node's membership.
pub struct MembershipCore {
    foca: Foca<Identity, GuardedCodec, StdRng, NoCustomBroadcast>,
    guard: GuardedCodec,
    actions: Actions,
    rng: StdRng,
    timers: BTreeMap<(Duration, u64), Timer>,
    timer_sequence: u64,
    discovery_timer: (Duration, u64),
    discovery_backoff: Backoff,
    discovery_count: u32,
    next_gossip_at: Option<Duration>,
    last_gossip_at: Duration,
    next_reminder_at: Duration,
    members: BTreeMap<NodeId, Member>,
    suspects: BTreeMap<NodeId, (Identity, foca::Incarnation)>,
    address_book: BTreeMap<NodeId, SocketAddr>,
    health: Health,
    round_trips: RoundTrips,
    foca_config_inputs: (usize, u8),
    suspicion_counter: foca::Incarnation,
    quiet: QuietProbes,
    idle_timers: IdleTimers,
    has_left: bool,
    outgoing: Vec<Outgoing>,
    changes: Vec<Change>,
    counters: MembershipCounters,
}

impl std::fmt::Debug for MembershipCore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("identity", self.foca.identity()).field("members", &self.members).finish()
    }
}

impl MembershipCore {
    /// Creates the state machine for `node`, which listens at `address` and contacts `peers` until it has members.
    /// `incarnation` must be greater than in any earlier run of the node (see [`super::boot_stamp`]).
    pub fn new(
        node: NodeId,
        address: SocketAddr,
        incarnation: u64,
        peers: impl IntoIterator<Item = (NodeId, SocketAddr)>,
        seed: [u8; 32],
        now: MembershipTime,
    ) -> Self {
        let own = Identity { node, address, incarnation };
        let guard = GuardedCodec::new(own.clone());
        let mut rng = StdRng::from_seed(seed);
        let foca_rng = StdRng::from_seed(rng.random());
        let mut core = MembershipCore {
            foca: Foca::new(own, foca_config(1, 0), foca_rng, guard.clone()),
            guard,
            actions: Actions::default(),
            rng,
            timers: BTreeMap::new(),
            timer_sequence: 0,
            discovery_timer: (now.elapsed, 0),
            discovery_backoff: Backoff::new(DISCOVERY_DELAY_MIN, DISCOVERY_DELAY_MAX),
            discovery_count: 0,
            next_gossip_at: None,
            last_gossip_at: Duration::ZERO,
            next_reminder_at: Duration::ZERO,
            members: BTreeMap::new(),
            suspects: BTreeMap::new(),
            address_book: peers.into_iter().filter(|(peer, _)| *peer != node).take(NODES_MAX).collect(),
            health: Health::default(),
            round_trips: RoundTrips::default(),
            foca_config_inputs: (1, 0),
            suspicion_counter: 0,
            quiet: QuietProbes::default(),
            idle_timers: IdleTimers::default(),
            has_left: false,
            outgoing: Vec::new(),
            changes: Vec::new(),
            counters: MembershipCounters::default(),
        };
        core.discovery_timer = core.schedule_timer(now.elapsed, Timer::Discover);
        core
    }

    /// Members as of the last input, without this node.
    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }
    /// This node's current incarnation. It grows when the node comes back after having been declared dead.
    pub fn incarnation(&self) -> u64 {
        self.foca.identity().incarnation
    }
    pub fn counters(&self) -> MembershipCounters {
        let refused = self.counters.refused + self.guard.lock().refused_updates;
        MembershipCounters { health: self.health.multiplier(), refused, ..self.counters }
    }
    /// When [`Self::fire_timers`] must next be called.
    pub fn next_timer(&self) -> Option<Duration> {
        self.timers.keys().next().map(|(due, _)| *due)
    }
    /// Datagrams to send, in order.
    pub fn take_outgoing(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outgoing)
    }
    /// Changes of members, in order.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Records the measured round trip to a member, which its timeouts follow.
    pub fn set_round_trip(&mut self, node: NodeId, rtt: Duration) {
        if self.members.contains_key(&node) {
            self.round_trips.record(node, rtt);
        }
    }

    pub fn handle(&mut self, now: MembershipTime, input: MembershipInput) {
        match input {
            MembershipInput::Datagram(from, bytes) => self.handle_datagram(now, from, &bytes),
            MembershipInput::AddPeer(node, address) => self.add_peer(node, address),
            MembershipInput::SetAddress(address) => {
                let own = self.foca.identity();
                if address != own.address {
                    let moved = Identity { address, incarnation: own.incarnation + 1, ..own.clone() };
                    self.rejoin_as(now, moved);
                }
            }
            MembershipInput::Supersede(observed) => {
                let own = self.foca.identity();
                // Cap the incarnation: `observed` is untrusted, and peers would reject this node if it exceeded
                // `limit`.
                let limit = now.wall_ms.saturating_add(INCARNATION_SKEW_MAX.as_millis() as u64);
                if (own.incarnation + 1..limit).contains(&observed) {
                    let renewed = Identity { incarnation: observed + 1, ..own.clone() };
                    self.rejoin_as(now, renewed);
                }
            }
            MembershipInput::SetQuiet(nodes) => self.quiet.set_nodes(now, nodes),
            MembershipInput::Remove(node) => self.remove(now, node),
            MembershipInput::Leave => self.leave(now),
        }
    }

    fn rejoin_as(&mut self, now: MembershipTime, identity: Identity) {
        if !self.has_left {
            let result = self.foca.change_identity(identity, &mut self.actions);
            // foca stops probing until its next update, which never comes if all peers are unreachable.
            let resumed = self.foca.apply_many(std::iter::empty(), false, &mut self.actions);
            self.apply_actions(now, result.and(resumed), true);
            self.discover_now(now);
        }
    }

    /// Fires every timer that is due.
    pub fn fire_timers(&mut self, now: MembershipTime) {
        // This loop terminates because foca's periods are nonzero, so any timer scheduled inside it is not due yet.
        while let Some(entry) = self.timers.first_entry() {
            let due = entry.key().0;
            if due > now.elapsed {
                break;
            }
            let timer = entry.remove();
            let late = now.elapsed.saturating_sub(due) > TIMER_LAG_MAX;
            if late && !matches!(timer, Timer::Foca(foca::Timer::RemoveDown(_))) {
                self.health.mark_degraded();
            }
            if !self.has_left {
                self.fire_one(now, timer, late);
            }
        }
    }

    fn fire_one(&mut self, now: MembershipTime, timer: Timer, late: bool) {
        match timer {
            // Drop timers of refuted suspicions. foca would keep the node alive but still notify it that it is down,
            // causing a needless rejoin.
            Timer::Foca(ref timer) | Timer::PostponedDown(ref timer) if self.is_refuted(timer) => {}
            Timer::Foca(expiry @ foca::Timer::ChangeSuspectToDown { .. }) if late => {
                if let foca::Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &expiry {
                    self.notify_suspect(now, &member_id.clone(), *incarnation, 1);
                }
                self.schedule_timer(now.elapsed + SUSPICION_GRACE, Timer::PostponedDown(expiry));
            }
            Timer::Foca(timer) | Timer::PostponedDown(timer) => {
                let probe = matches!(timer, foca::Timer::ProbeRandomMember(_));
                let removes_member = matches!(timer, foca::Timer::RemoveDown(_));
                let result = self.fire_foca_timer(now, timer);
                if probe {
                    let failed = self.actions.timers.iter().find_map(|(_, timer)| match timer {
                        foca::Timer::ChangeSuspectToDown { member_id, .. } => Some(member_id.node),
                        _ => None,
                    });
                    self.counters.probes += 1;
                    self.counters.probes_failed += u64::from(failed.is_some());
                    self.health.end_period(failed);
                }
                self.apply_actions(now, result, removes_member);
            }
            Timer::NotifySuspect(suspect, counter, remaining) => self.notify_suspect(now, &suspect, counter, remaining),
            Timer::Discover => self.discover(now),
            Timer::Gossip => {
                self.next_gossip_at = None;
                self.gossip_updates(now);
            }
        }
    }

    /// Whether the timer belongs to a suspicion that has been refuted.
    fn is_refuted(&self, timer: &foca::Timer<Identity>) -> bool {
        let foca::Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        !self.is_suspected(member_id, *incarnation)
    }

    fn is_suspected(&self, id: &Identity, counter: foca::Incarnation) -> bool {
        let suspect = FocaMember::new(id.clone(), counter, foca::State::Suspect);
        self.foca.iter_members().any(|member| *member == suspect)
    }

    fn handle_datagram(&mut self, now: MembershipTime, from: NodeId, bytes: &[u8]) {
        self.counters.datagrams_in += 1;
        self.counters.bytes_in += bytes.len() as u64;
        if self.has_left {
            return;
        }
        {
            let mut guard = self.guard.lock();
            (guard.sender, guard.wall_ms) = (from, now.wall_ms);
        }
        self.quiet.record_datagram(now, from, bytes);
        let old_incarnation = self.members.get(&from).map(|member| member.incarnation);
        let result = self.foca.handle_data(bytes, &mut self.actions);
        let suspect = self.members.get(&from).is_some_and(|member| member.state == MemberState::Suspect);
        if suspect {
            self.actions.touched_nodes.insert(from);
        }
        self.apply_actions(now, result, false);
        if suspect {
            self.remind_suspect(now, from);
        }
        if self.members.get(&from).map(|member| member.incarnation) > old_incarnation {
            self.send_member_list(bytes);
        }
        self.finish_answered_probe(now, from, bytes);
    }

    /// Reminds a suspect that has just sent a datagram to refute the suspicion. A suspicion only ends by refutation or
    /// timeout, and the timeout never fires if the node that raised it has died or changed its identity.
    fn remind_suspect(&mut self, now: MembershipTime, node: NodeId) {
        let is_suspect =
            |member: &&FocaMember<Identity>| member.id().node == node && member.state() == foca::State::Suspect;
        let Some(member) = self.foca.iter_members().find(is_suspect).cloned() else { return };
        // Rate-limited, so that a member that replies without refuting cannot cause an endless exchange.
        if now.elapsed >= self.next_reminder_at {
            self.next_reminder_at = now.elapsed + PROBE_PERIOD;
            self.send_updates(&member.id().clone(), Message::Ping(0), &[member]);
        }
    }

    /// Runs the actions from a foca call and publishes member changes.
    fn apply_actions(&mut self, now: MembershipTime, result: Result<(), foca::Error>, sync_all: bool) {
        if let Err(error) = result {
            self.counters.refused += 1;
            tracing::debug!(%error, "failed to process a membership datagram or timer");
        }
        for (to, bytes) in std::mem::take(&mut self.actions.outgoing) {
            self.enqueue_datagram(to.node, to.address, bytes);
        }
        self.round_trips.extend(&mut self.actions.timers);
        let mut touched = std::mem::take(&mut self.actions.touched_nodes);
        for (after, timer) in std::mem::take(&mut self.actions.timers) {
            if let foca::Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &timer {
                touched.insert(member_id.node);
                self.start_suspicion(now, member_id, *incarnation);
            }
            if self.timers.len() < TIMERS_MAX || !matches!(timer, foca::Timer::RemoveDown(_)) {
                self.schedule_foca_timer(now, after, timer);
            }
        }
        let counter = {
            let mut guard = self.guard.lock();
            // Most updates change nothing. Scanning all members for each would dominate CPU time in a large cluster.
            let updates = guard
                .updates
                .drain(..)
                .filter(|(id, state)| !is_published(&self.members, id, MemberState::from(*state)));
            touched.extend(updates.map(|(id, _)| id.node));
            guard.suspicion_counter
        };
        if counter > self.suspicion_counter {
            self.health.mark_degraded();
            self.idle_timers.record_urgent_update(now);
        }
        self.suspicion_counter = counter;
        let (has_updates, idle, rejoined) = (self.actions.has_updates, self.actions.idle, self.actions.rejoined);
        (self.actions.has_updates, self.actions.idle, self.actions.rejoined) = (false, false, false);
        self.counters.rejoins += u64::from(rejoined);
        match sync_all {
            true => self.sync_all_members(now),
            false if touched.is_empty() => {}
            false => self.sync_members(now, touched),
        }
        if has_updates {
            self.gossip_updates(now);
        }
        if idle || rejoined {
            self.discover_now(now);
        }
        self.resume_gossip(now);
        self.update_foca_config();
    }

    /// Publishes foca's current view of all nodes.
    fn sync_all_members(&mut self, now: MembershipTime) {
        let members: Vec<FocaMember<Identity>> = self.foca.iter_membership_state().cloned().collect();
        let mut all: BTreeSet<NodeId> = members.iter().map(|member| member.id().node).collect();
        all.retain(|node| self.is_peer(node));
        let forgotten: Vec<NodeId> = self.members.keys().filter(|node| !all.contains(node)).copied().collect();
        // Reset the guard's member set, which may include nodes that the codec decoded but foca never added.
        self.guard.lock().members = all;
        members.iter().for_each(|member| self.publish_member(now, member));
        forgotten.into_iter().for_each(|node| self.unpublish_member(node));
    }

    /// Publishes foca's current view of these nodes.
    fn sync_members(&mut self, now: MembershipTime, mut nodes: BTreeSet<NodeId>) {
        let mut found = Vec::with_capacity(nodes.len());
        for member in self.foca.iter_membership_state() {
            if nodes.remove(&member.id().node) {
                found.push(member.clone());
                if nodes.is_empty() {
                    break;
                }
            }
        }
        found.iter().for_each(|member| self.publish_member(now, member));
        nodes.into_iter().for_each(|node| self.unpublish_member(node));
    }

    fn publish_member(&mut self, now: MembershipTime, member: &FocaMember<Identity>) {
        let (id, state) = (member.id(), MemberState::from(member.state()));
        if !self.is_peer(&id.node) {
            return self.unpublish_member(id.node);
        }
        if self.suspects.get(&id.node).is_some_and(|suspect| (&suspect.0, MemberState::Suspect) != (id, state)) {
            self.suspects.remove(&id.node);
        }
        if is_published(&self.members, id, state) {
            return;
        }
        let old = self.members.get(&id.node);
        let since_ms = old.filter(|old| old.state == state).map_or(now.wall_ms, |old| old.since_ms);
        let from = old.map(|old| old.state);
        if state == MemberState::Down || old.is_some_and(|old| old.incarnation != id.incarnation) {
            self.idle_timers.record_urgent_update(now);
        }
        self.changes.push(Change { node: id.node, from, to: Some(state), incarnation: id.incarnation });
        let member = Member { address: id.address, incarnation: id.incarnation, state, since_ms };
        self.members.insert(id.node, member);
        let probability = CATCH_UP_SENDERS / self.members.len() as f64;
        if from == Some(MemberState::Down) && state != MemberState::Down && self.rng.random_bool(probability.min(1.0)) {
            self.send_recent_deaths(id);
        }
    }

    /// Sends the most recently failed members to a member that has rejoined. It may have missed these failures, and the
    /// member lists that foca exchanges only include live nodes.
    fn send_recent_deaths(&mut self, rejoined: &Identity) {
        let since =
            |member: &FocaMember<Identity>| self.members.get(&member.id().node).map(|published| published.since_ms);
        let dead = |member: &&FocaMember<Identity>| {
            member.state() == foca::State::Down && member.id().node != rejoined.node && self.is_peer(&member.id().node)
        };
        let mut dead: Vec<FocaMember<Identity>> = self.foca.iter_membership_state().filter(dead).cloned().collect();
        dead.sort_by_key(|member| std::cmp::Reverse(since(member)));
        dead.truncate(CATCH_UP_DEATHS_MAX);
        if !dead.is_empty() {
            self.send_updates(rejoined, Message::Gossip, &dead);
        }
    }

    /// Whether `node` is neither this node nor a removed one. foca's member list may contain both.
    fn is_peer(&self, node: &NodeId) -> bool {
        *node != self.foca.identity().node && !self.guard.lock().removed.contains(node)
    }

    /// Removes a node that foca no longer tracks and records the change.
    fn unpublish_member(&mut self, node: NodeId) {
        self.suspects.remove(&node);
        self.round_trips.forget(node);
        if let Some(old) = self.members.remove(&node) {
            self.changes.push(Change { node, from: Some(old.state), to: None, incarnation: old.incarnation });
        }
    }

    /// Gossips pending updates to three members, subject to the rate limit.
    fn gossip_updates(&mut self, now: MembershipTime) {
        let allowed_at = self.last_gossip_at + GOSSIP_INTERVAL_MIN;
        if self.foca.updates_backlog() == 0 || self.next_gossip_at.is_some() {
            return;
        }
        if now.elapsed < allowed_at && self.last_gossip_at > Duration::ZERO {
            self.next_gossip_at = Some(allowed_at);
            self.schedule_timer(allowed_at, Timer::Gossip);
            return;
        }
        self.last_gossip_at = now.elapsed;
        // Gossiping changes no member, so no view has to be published.
        if self.foca.gossip(&mut self.actions).is_ok() {
            for (to, bytes) in std::mem::take(&mut self.actions.outgoing) {
                self.enqueue_datagram(to.node, to.address, bytes);
            }
        }
    }

    /// Handles a failed probe: notifies the suspect repeatedly so that it can refute the suspicion.
    fn start_suspicion(&mut self, now: MembershipTime, suspect: &Identity, counter: foca::Incarnation) {
        let previous = self.suspects.insert(suspect.node, (suspect.clone(), counter));
        if previous.is_none_or(|previous| previous != (suspect.clone(), counter)) {
            self.idle_timers.record_urgent_update(now);
            self.notify_suspect(now, suspect, counter, SUSPECT_PINGS);
        }
    }

    /// Pings the suspect with the suspicion attached, so that its reply carries a refutation. foca alone would only
    /// reach the suspect through random gossip.
    fn notify_suspect(&mut self, now: MembershipTime, suspect: &Identity, counter: foca::Incarnation, remaining: u8) {
        if remaining == 0 || !self.is_suspected(suspect, counter) {
            return;
        }
        let update = FocaMember::new(suspect.clone(), counter, foca::State::Suspect);
        self.send_updates(suspect, Message::Ping(0), &[update]);
        let pause = self.suspicion_timeout() / (u32::from(SUSPECT_PINGS) + 1);
        self.schedule_timer(now.elapsed + pause, Timer::NotifySuspect(suspect.clone(), counter, remaining - 1));
    }

    /// Sends a message with exactly these member updates, instead of those that foca would pick.
    fn send_updates(&mut self, to: &Identity, message: Message<Identity>, updates: &[FocaMember<Identity>]) {
        let (src, src_incarnation) = (self.foca.identity().clone(), self.suspicion_counter);
        let header = Header { src, src_incarnation, dst: to.clone(), message };
        let mut bytes = BytesMut::new();
        let encoded = PostcardCodec.encode_header(&header, &mut bytes).and_then(|()| {
            bytes.put_u16(updates.len() as u16);
            updates.iter().try_for_each(|update| PostcardCodec.encode_member(update, &mut bytes))
        });
        if encoded.is_ok() {
            self.enqueue_datagram(to.node, to.address, bytes.freeze());
        }
    }

    fn add_peer(&mut self, node: NodeId, address: SocketAddr) {
        let has_capacity = self.address_book.len() < NODES_MAX || self.address_book.contains_key(&node);
        if !self.is_peer(&node) || !has_capacity {
            return;
        }
        let changed = self.address_book.insert(node, address) != Some(address);
        if changed && self.foca.num_members() == 0 && !self.has_left {
            self.announce_to(node, address);
        }
    }

    fn announce_to(&mut self, node: NodeId, address: SocketAddr) {
        // The node's incarnation is not known, and not needed: a node accepts any announcement that names its id.
        let result = self.foca.announce(Identity { node, address, incarnation: 0 }, &mut self.actions);
        debug_assert!(result.is_ok(), "an announcement fits in a datagram");
        for (to, bytes) in std::mem::take(&mut self.actions.outgoing) {
            self.enqueue_datagram(to.node, to.address, bytes);
        }
    }

    fn discover_now(&mut self, now: MembershipTime) {
        self.timers.remove(&self.discovery_timer);
        self.discovery_backoff.reset();
        self.discovery_timer = self.schedule_timer(now.elapsed, Timer::Discover);
    }

    /// Contacts known peers that are not active members. An isolated node contacts several, with backoff. Otherwise it
    /// periodically contacts one, so that partitions that have forgotten each other can merge.
    fn discover(&mut self, now: MembershipTime) {
        let alone = self.foca.num_members() == 0;
        // A full sync is expensive in a large cluster. Run it only when this node is isolated, when the codec has
        // counted nodes that never became members, and occasionally to catch any other missed change.
        let out_of_sync = self.guard.lock().members.len() != self.members.len();
        self.discovery_count = self.discovery_count.wrapping_add(1);
        if alone || out_of_sync || self.discovery_count.is_multiple_of(FULL_SYNC_EVERY) {
            self.sync_all_members(now);
        }
        let active = |node: &NodeId| self.members.get(node).is_some_and(|member| member.state != MemberState::Down);
        let mut candidates: Vec<(NodeId, SocketAddr)> = self
            .address_book
            .iter()
            .filter(|(node, _)| !active(node))
            .map(|(node, address)| (*node, *address))
            .collect();
        for _ in 0..if alone { FAN_OUT } else { 1 } {
            if !candidates.is_empty() {
                let (node, address) = candidates.swap_remove(self.rng.random_range(0..candidates.len()));
                self.announce_to(node, address);
            }
        }
        let pause = if alone { self.discovery_backoff.advance() } else { DISCOVERY_DELAY_MAX };
        if !alone {
            self.discovery_backoff.reset();
        }
        // Add up to 25 % jitter so that nodes that started together do not stay in lockstep.
        let jitter = pause.mul_f64(self.rng.random_range(0.0..0.25));
        self.discovery_timer = self.schedule_timer(now.elapsed + pause + jitter, Timer::Discover);
    }

    fn remove(&mut self, now: MembershipTime, node: NodeId) {
        if node == self.foca.identity().node || !self.guard.lock().removed.insert(node) {
            return;
        }
        self.address_book.remove(&node);
        let entry = self.foca.iter_membership_state().find(|member| member.id().node == node).cloned();
        let Some(entry) = entry else { return };
        let down = FocaMember::new(entry.id().clone(), entry.incarnation(), foca::State::Down);
        let result = self.foca.apply_many(std::iter::once(down), true, &mut self.actions);
        self.apply_actions(now, result, true);
    }

    fn leave(&mut self, now: MembershipTime) {
        if self.has_left {
            return;
        }
        let result = self.foca.leave_cluster(&mut self.actions);
        // Gossip once more to spread the departure, since this node stops responding now. Members that miss it detect
        // it by probing.
        let gossip_result = self.foca.gossip(&mut self.actions);
        self.apply_actions(now, result.and(gossip_result), true);
        self.has_left = true;
        self.timers.clear();
    }

    fn suspicion_timeout(&self) -> Duration {
        SUSPICION_TIMEOUT * (1 + u32::from(self.health.multiplier()))
    }

    /// Adapts foca to the size of the fabric and to this node's health.
    fn update_foca_config(&mut self) {
        let want = ((self.foca.num_members() + 1).next_power_of_two(), self.health.multiplier());
        if want != self.foca_config_inputs {
            self.foca_config_inputs = want;
            let accepted = self.foca.set_config(foca_config(want.0, want.1));
            debug_assert!(accepted.is_ok(), "foca allows changing these settings at runtime");
        }
    }

    fn enqueue_datagram(&mut self, to: NodeId, address: SocketAddr, bytes: Bytes) {
        self.counters.datagrams_out += 1;
        self.counters.bytes_out += bytes.len() as u64;
        self.outgoing.push(Outgoing { to, address, bytes });
    }

    fn schedule_timer(&mut self, due: Duration, timer: Timer) -> (Duration, u64) {
        self.timer_sequence += 1;
        let key = (due, self.timer_sequence);
        self.timers.insert(key, timer);
        key
    }

    /// Preloads members (id, address, incarnation) as if the cluster had converged. Used to simulate large clusters,
    /// even above the supported size.
    pub fn preload(&mut self, now: MembershipTime, members: impl ExactSizeIterator<Item = (NodeId, SocketAddr, u64)>) {
        let capacity = members.len().max(NODES_MAX);
        self.guard.lock().members_max = capacity;
        let alive =
            members.map(|(node, address, incarnation)| FocaMember::alive(Identity { node, address, incarnation }));
        let result = self.foca.apply_many(alive, false, &mut self.actions);
        self.apply_actions(now, result, true);
        // Rebuilding the map compacts it, which saves gigabytes with thousands of simulated nodes.
        self.members = std::mem::take(&mut self.members).into_iter().collect();
    }
}

/// Whether the published member has this state, incarnation and address.
fn is_published(members: &BTreeMap<NodeId, Member>, id: &Identity, state: MemberState) -> bool {
    let same =
        |member: &Member| (member.state, member.incarnation, member.address) == (state, id.incarnation, id.address);
    members.get(&id.node).is_some_and(same)
}

impl From<foca::State> for MemberState {
    fn from(state: foca::State) -> Self {
        match state {
            foca::State::Alive => MemberState::Alive,
            foca::State::Suspect => MemberState::Suspect,
            foca::State::Down => MemberState::Down,
        }
    }
}

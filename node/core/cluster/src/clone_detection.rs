//! Prevents two daemons with the same node key from participating in the cluster at once.
//!
//! This can happen when a host's disk is cloned, as with a VM. Peers identify a node by its key, so both daemons would
//! share one vote and one lease, and both would run the node's exclusive machines.
//!
//! Each run of a daemon is an *incarnation* of its node. If the host has rebooted or the data directory was copied, the
//! daemon searches for another incarnation before it participates. It probes the node's previous address, and has each
//! peer probe the node's last known address.
//!
//! That check misses clones that start simultaneously or on different sides of a partition. Each daemon therefore
//! repeats the probe through a few peers periodically, and through more peers after it has been declared dead. The
//! results also show whether peers can connect to this node.
//!
//! Clones with the same address cannot probe each other, since packets reach only one of them at a time. In that case a
//! peer acts as a mailbox: it reports each incarnation to the other, and relays their signed responses.
//!
//! Other nodes cannot forge a clone to force a daemon out of the cluster: each response is signed with the node's key,
//! and the signature covers the requester's incarnation.

pub(crate) mod detector;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fabric::{CallError, Clock, Disk, NodeId, NodeKey, Refusal, RpcKind, Transport, records, verify_signature, wire};
use futures_util::future::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_settings::error::{CliError, Exit};
use tokio::sync::watch::Sender;
use tokio::time::{Instant, timeout};

use super::address::{AdvertisedAddress, StartupAddress};
use super::rpc;
use crate::start::StartError;

/// Requests the incarnation that listens at an address.
const IDENTIFY: RpcKind = 320;
/// Asks a peer to send [`IDENTIFY`] to the requester's last known address.
const PROBE: RpcKind = 321;
/// Stores a signed response with a peer, for another incarnation to pick up.
const DEPOSIT: RpcKind = 322;

/// A signature covers this prefix and the requester's and responder's incarnations.
const SIGNATURE_PREFIX: &[u8] = b"smartnode life v1";
/// Timeout for probes through peers, and for the whole check at startup.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a direct request to an address.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum number of peers queried at startup and after a rejoin.
const PEERS_MAX: usize = 16;
/// How long a peer remembers an incarnation that contacted it. Long enough to see both clones with a shared address,
/// since traffic switches between them within a minute.
const CONTACT_TTL: Duration = Duration::from_secs(300);
/// Maximum number of incarnations remembered per node.
const CONTACTS_MAX: usize = 3;
/// Minimum interval between reports of the same cloned node.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// One run of a node's daemon.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct IncarnationV1 {
    /// Boot stamp of the daemon's start.
    pub boot: u64,
    /// Host uptime at the start, since two clones may start in the same millisecond.
    pub uptime_ns: u64,
    pub address: SocketAddr,
    /// False until the startup check has passed.
    pub is_active: bool,
}
pub(crate) type Incarnation = IncarnationV1;

/// The response to `IDENTIFY` and the request of `DEPOSIT`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct SignedIncarnationV1 {
    requester: IncarnationV1,
    responder: IncarnationV1,
    /// Signature with the node's key.
    signature: Vec<u8>,
}

/// The response to `PROBE`. The request is the requester's incarnation.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ProbeResponseV1 {
    /// Whether the peer was able to probe an address for the requesting node.
    probed: bool,
    /// The response from that address, or one deposited by another incarnation.
    response: Option<SignedIncarnationV1>,
    /// The node's membership protocol counter, as seen by the peer, or 0 if the peer does not list the node. Unrelated
    /// to [`IncarnationV1`].
    membership_incarnation: u64,
    /// Another incarnation of the node that recently contacted the peer.
    other: Option<IncarnationV1>,
}

records!(IncarnationV1 = (391, 1), SignedIncarnationV1 = (392, 1), ProbeResponseV1 = (393, 1));

impl IncarnationV1 {
    fn is_same(&self, other: &Incarnation) -> bool {
        (self.boot, self.uptime_ns) == (other.boot, other.uptime_ns)
    }

    /// Whether this incarnation keeps running in a conflict with `other`. An active incarnation beats an inactive one;
    /// otherwise the earlier start wins. Both sides reach the same decision.
    fn wins_over(&self, other: &Incarnation) -> bool {
        let rank = |run: &Incarnation| (!run.is_active, run.boot, run.uptime_ns);
        rank(self) < rank(other)
    }
}

fn signed_bytes(requester: &Incarnation, responder: &Incarnation) -> Vec<u8> {
    [SIGNATURE_PREFIX, &wire::encode(requester), &wire::encode(responder)].concat()
}

/// The result of probing one of this node's addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeResult {
    /// The address was not probed, or the response is invalid.
    Unknown,
    Unreachable,
    Itself,
    Other(Incarnation),
}

/// An incarnation of another node that contacted this one, with any response deposited for it.
#[derive(Debug)]
struct Contact {
    incarnation: Incarnation,
    at: Instant,
    deposited: Option<SignedIncarnationV1>,
}

/// Detects other incarnations of this node. Cloning the handle shares the state.
#[derive(Debug, Clone)]
pub struct CloneDetector(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    key: NodeKey,
    boot: u64,
    uptime_ns: u64,
    address: AdvertisedAddress,
    is_active: AtomicBool,
    /// The clone that won a conflict with this daemon. Once it is set, this daemon must stop.
    winner: Sender<Option<Incarnation>>,
    /// When each cloned node was last reported.
    reported: Mutex<BTreeMap<NodeId, Instant>>,
    contacts: Mutex<BTreeMap<NodeId, Vec<Contact>>>,
}

impl CloneDetector {
    pub fn new(key: &NodeKey, boot: u64, clock: &dyn Clock, address: AdvertisedAddress) -> Self {
        let (uptime_ns, key) = (clock.boottime().as_nanos() as u64, key.clone());
        let (is_active, winner, reported, contacts) = Default::default();
        CloneDetector(Arc::new(Inner { key, boot, uptime_ns, address, is_active, winner, reported, contacts }))
    }

    fn current(&self) -> Incarnation {
        let Inner { boot, uptime_ns, address, is_active, .. } = &*self.0;
        let is_active = is_active.load(Ordering::Relaxed);
        Incarnation { boot: *boot, uptime_ns: *uptime_ns, address: address.current(), is_active }
    }

    /// Serves [`IDENTIFY`]. A request authenticated with this node's own key (`from_clone`) comes from another
    /// incarnation, to which this one may have to yield.
    fn serve_identify(&self, from_clone: bool, request: &[u8]) -> Result<Vec<u8>, Refusal> {
        let requester: Incarnation = rpc::decode_message(request)?;
        if from_clone {
            self.resolve_conflict(&requester);
        }
        Ok(wire::encode(&self.sign_for(requester)))
    }

    fn sign_for(&self, requester: Incarnation) -> SignedIncarnationV1 {
        let responder = self.current();
        SignedIncarnationV1 { signature: self.0.key.sign(&signed_bytes(&requester, &responder)), requester, responder }
    }

    /// If `other` is a clone that takes precedence, records it as the winner, which stops this daemon.
    fn resolve_conflict(&self, other: &Incarnation) {
        let own = self.current();
        if !own.is_same(other) && !own.wins_over(other) {
            self.0.winner.send_replace(Some(*other));
        }
    }

    fn winner(&self) -> Option<Incarnation> {
        *self.0.winner.borrow()
    }

    /// Waits until this daemon has yielded to another incarnation, and returns it.
    pub async fn wait_until_replaced(&self) -> Incarnation {
        let mut winner = self.0.winner.subscribe();
        loop {
            let current = *winner.borrow_and_update();
            if let Some(other) = current {
                return other;
            }
            // The sender lives as long as `self`.
            let _ = winner.changed().await;
        }
    }

    fn verify(&self, response: &SignedIncarnationV1) -> ProbeResult {
        let SignedIncarnationV1 { requester, responder, signature } = response;
        let own = self.current();
        let is_signed = verify_signature(&self.0.key.public_key(), &signed_bytes(requester, responder), signature);
        match (is_signed && own.is_same(requester), own.is_same(responder)) {
            (false, _) => ProbeResult::Unknown,
            (true, true) => ProbeResult::Itself,
            (true, false) => ProbeResult::Other(*responder),
        }
    }

    /// Identifies the incarnation of this node at an address.
    async fn identify(&self, transport: &Transport, at: SocketAddr) -> ProbeResult {
        match transport.call_at(transport.id(), at, IDENTIFY, &wire::encode(&self.current()), IDENTIFY_TIMEOUT).await {
            Ok(response) => match wire::decode::<SignedIncarnationV1>(&response) {
                Ok(response) => self.verify(&response),
                Err(_) => ProbeResult::Unknown,
            },
            Err(CallError::Refused(_)) => ProbeResult::Unknown,
            Err(_) => ProbeResult::Unreachable,
        }
    }

    /// Asks a peer to probe this node's last known address. Also returns this node's membership incarnation number as
    /// seen by that peer.
    async fn probe_via(&self, transport: &Transport, (peer, at): (NodeId, SocketAddr)) -> (ProbeResult, u64) {
        let response = transport.call_at(peer, at, PROBE, &wire::encode(&self.current()), PROBE_TIMEOUT).await;
        // A peer that is starting cannot probe.
        let Some(probe) = response.ok().and_then(|response| wire::decode::<ProbeResponseV1>(&response).ok()) else {
            return (ProbeResult::Unknown, 0);
        };
        if let Some(other) = probe.other {
            // Leave a signed response with the peer. If the other incarnation is still running, its next probe picks it
            // up.
            let _ = transport.call_at(peer, at, DEPOSIT, &wire::encode(&self.sign_for(other)), IDENTIFY_TIMEOUT).await;
        }
        let result = match &probe.response {
            Some(response) => self.verify(response),
            None if probe.probed => ProbeResult::Unreachable,
            None => ProbeResult::Unknown,
        };
        (result, probe.membership_incarnation)
    }

    /// Searches for another active incarnation of this node. `before` is the previous incarnation's address.
    async fn find_clone(
        &self,
        transport: &Transport,
        before: SocketAddr,
        peers: &[(NodeId, SocketAddr)],
    ) -> Option<Incarnation> {
        let mut probes = FuturesUnordered::new();
        probes.push(self.identify(transport, before).boxed());
        for peer in peers.iter().take(PEERS_MAX) {
            probes.push(self.probe_via(transport, *peer).map(|(result, _)| result).boxed());
        }
        // Finish all probes even after finding a clone, so that each peer records a `node-cloned` event.
        let collect = async {
            while let Some(result) = probes.next().await {
                if let ProbeResult::Other(other) = result {
                    self.resolve_conflict(&other);
                }
            }
        };
        // A timeout is not an error: only dead peers take that long.
        let _ = timeout(PROBE_TIMEOUT, collect).await;
        self.winner()
    }

    /// Activates this incarnation and records the data directory's location.
    ///
    /// # Errors
    /// [`StartError::Cloned`] if another incarnation is already active. This one then closes its transport.
    pub async fn check_and_activate(
        &self,
        transport: &Transport,
        startup: &StartupAddress,
        peers: &[(NodeId, SocketAddr)],
        disk: &dyn Disk,
    ) -> Result<(), StartError> {
        if startup.host_changed
            && let Some(other) = self.find_clone(transport, startup.previous, peers).await
        {
            transport.close().await;
            return Err(StartError::Cloned { other: other.address });
        }
        self.activate();
        startup.host_record.as_ref().map_or(Ok(()), |note| Ok(note.save(disk)?))
    }

    fn activate(&self) {
        self.0.is_active.store(true, Ordering::Relaxed);
    }

    /// Records that `requester`, an incarnation of `node`, has contacted this node. Returns the response deposited for
    /// `requester`, if any, and the most recently seen other incarnation of `node`.
    fn record_contact(
        &self,
        node: NodeId,
        requester: &Incarnation,
    ) -> (Option<SignedIncarnationV1>, Option<Incarnation>) {
        let mut all = self.0.contacts.lock();
        all.retain(|_, contacts| {
            contacts.retain(|contact| contact.at.elapsed() < CONTACT_TTL);
            !contacts.is_empty()
        });
        let contacts = all.entry(node).or_default();
        let index = contacts.iter().position(|contact| contact.incarnation.is_same(requester));
        let deposited = index.and_then(|at| contacts.remove(at).deposited);
        let other = contacts.last().map(|contact| contact.incarnation);
        if contacts.len() == CONTACTS_MAX {
            contacts.remove(0);
        }
        contacts.push(Contact { incarnation: *requester, at: Instant::now(), deposited: None });
        (deposited, other)
    }

    /// Serves [`DEPOSIT`]: stores a signed response until its addressee contacts this node.
    fn serve_deposit(&self, node: NodeId, deposited: &[u8]) -> Result<Vec<u8>, Refusal> {
        let deposited: SignedIncarnationV1 = rpc::decode_message(deposited)?;
        let mut all = self.0.contacts.lock();
        let mut contacts = all.get_mut(&node).into_iter().flatten();
        if let Some(contact) = contacts.find(|contact| contact.incarnation.is_same(&deposited.requester)) {
            contact.deposited = Some(deposited);
        }
        Ok(Vec::new())
    }

    /// Rate-limits reports of a cloned node.
    fn should_report(&self, node: NodeId) -> bool {
        let mut reported = self.0.reported.lock();
        reported.retain(|_, at| at.elapsed() < REPORT_INTERVAL);
        reported.insert(node, Instant::now()).is_none()
    }
}

/// The error of a daemon that yields to another incarnation.
pub fn cloned_error(other: SocketAddr, data_dir: &Path) -> CliError {
    let data = data_dir.display();
    CliError::new(
        Exit::Denied,
        format!("a node with the same identity is already running at {other}; this host may be a clone"),
    )
    .hint(format!(
        "to join as a new node, make sure this host has its own address, move {data} away (or rm -rf {data}), and \
         run `smartnode join PEER --token T`; to run the existing node here, first run `smartnode stop` on the other \
         host"
    ))
}

#[cfg(test)]
mod tests {
    use fabric::{Entropy, KernelClock};

    use super::*;

    #[derive(Debug)]
    struct FixedEntropy(u8);
    impl Entropy for FixedEntropy {
        fn fill(&self, out: &mut [u8]) {
            out.fill(self.0);
        }
    }

    fn incarnation(boot: u64, uptime_ns: u64, is_active: bool) -> Incarnation {
        Incarnation { boot, uptime_ns, address: ([10, 0, 0, 1], 7420).into(), is_active }
    }

    fn detector(key: u8, boot: u64) -> CloneDetector {
        let address = AdvertisedAddress::new(([10, 0, 0, key], 7420).into());
        CloneDetector::new(&NodeKey::generate(&FixedEntropy(key)), boot, &KernelClock, address)
    }

    #[test]
    fn exactly_one_of_two_incarnations_wins() {
        let all = [
            incarnation(5, 1, false),
            incarnation(5, 2, false),
            incarnation(6, 1, false),
            incarnation(7, 1, true),
            incarnation(7, 2, true),
        ];
        for one in &all {
            for other in &all {
                assert_eq!(one.wins_over(other), !one.is_same(other) && !other.wins_over(one), "{one:?} {other:?}");
            }
        }
        assert!(
            incarnation(9, 1, true).wins_over(&incarnation(5, 1, false)),
            "who runs stays, whatever the clocks say"
        );
        assert!(incarnation(5, 1, true).wins_over(&incarnation(9, 1, true)), "who was first stays");
    }

    #[test]
    fn new_incarnation_yields_to_the_active_one() {
        let (running, newcomer) = (detector(1, 9), detector(1, 5));
        running.activate();
        let request = wire::encode(&newcomer.current());
        let response: SignedIncarnationV1 = wire::decode(&running.serve_identify(true, &request).unwrap()).unwrap();
        assert_eq!(newcomer.verify(&response), ProbeResult::Other(running.current()));
        newcomer.resolve_conflict(&response.responder);
        assert_eq!((newcomer.winner(), running.winner()), (Some(running.current()), None));
        // A request forwarded by a peer never stops an incarnation.
        newcomer.activate();
        running.serve_identify(false, &wire::encode(&newcomer.current())).unwrap();
        assert_eq!(running.winner(), None);
        running.serve_identify(true, &wire::encode(&newcomer.current())).unwrap();
        assert_eq!(running.winner(), Some(newcomer.current()), "it has run longer");
    }

    #[test]
    fn only_responses_signed_for_this_incarnation_are_accepted() {
        let (own, other, stranger) = (detector(1, 5), detector(1, 4), detector(2, 4));
        let query = |responder: &CloneDetector, request: &Incarnation| -> SignedIncarnationV1 {
            wire::decode(&responder.serve_identify(false, &wire::encode(request)).unwrap()).unwrap()
        };
        let now = own.current();
        assert_eq!(own.verify(&query(&own, &now)), ProbeResult::Itself);
        assert_eq!(own.verify(&query(&other, &now)), ProbeResult::Other(other.current()));
        assert_eq!(own.verify(&query(&stranger, &now)), ProbeResult::Unknown);
        let former = query(&other, &incarnation(3, 3, true));
        assert_eq!(own.verify(&former), ProbeResult::Unknown, "an answer of former times");
        assert_eq!(own.verify(&SignedIncarnationV1 { requester: now, ..former }), ProbeResult::Unknown, "a forged one");
    }

    #[test]
    fn clones_sharing_an_address_are_detected_through_a_peer() {
        let (peer, node) = (detector(2, 1), NodeId([1; 32]));
        let (running, copy) = (detector(1, 5), detector(1, 9));
        let contact = |daemon: &CloneDetector| peer.record_contact(node, &daemon.current());
        let deposit = |daemon: &CloneDetector, other| {
            drop(peer.serve_deposit(node, &wire::encode(&daemon.sign_for(other))).unwrap())
        };
        running.activate();
        assert_eq!(contact(&running), (None, None));
        // The clone has taken over the address and receives the peers' packets.
        assert_eq!(contact(&copy), (None, Some(running.current())));
        copy.activate();
        deposit(&copy, running.current());
        let (deposited, other) = contact(&running);
        assert_eq!(running.verify(&deposited.unwrap()), ProbeResult::Other(copy.current()));
        deposit(&running, other.unwrap());
        let (deposited, _) = contact(&copy);
        assert_eq!(copy.verify(&deposited.unwrap()), ProbeResult::Other(running.current()));
        // A restarted daemon never detects its previous incarnation, which no longer signs anything.
        let restarted = detector(1, 12);
        assert!(contact(&restarted).0.is_none() && contact(&restarted).0.is_none());
    }
}

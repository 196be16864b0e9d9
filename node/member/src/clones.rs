//! Keeps two daemons with the same key from taking part at once.
//!
//! The disk of a host may be copied, as that of a virtual machine, and both hosts may start. Peers identify a node by
//! its key, so both daemons would be one node: with one vote and one lease, but with an exclusive machine on each host.
//! Each run of a daemon is called a *life* of its node. If the directory is not where it was at the last start
//! ([`fabric::seams::Disk::place`]), the daemon first looks for another life: it asks at the address where the last
//! life listened, and it asks peers, each of which asks at the address that it knows for the node. The daemon takes
//! part in the cluster only after this.
//!
//! Two lives may take part all the same, if they start in the same moment or in different parts of a partition. So each
//! daemon asks some peers from time to time, and more of them at once when other nodes have declared it dead. The same
//! answers tell whether peers can open connections to this node at all.
//!
//! Hosts that also have the same address hide each other: packets to it reach one or the other, by turns. So a peer
//! tells each life which other one has asked it, and keeps what one life has signed for the other until that one asks
//! again.
//!
//! No other node can make a daemon leave the cluster: a life signs its answers with the node's key, together with the
//! life that has asked.

mod detector;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use fabric::identity::{NodeKey, verify_signature};
use fabric::ids::NodeId;
use fabric::rpc::{CallError, Kind, Refusal};
use fabric::seams::{Clock, Disk};
use fabric::transport::Transport;
use fabric::{records, wire};
use futures_util::future::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_settings::error::{CliError, Exit};
use tokio::sync::watch::Sender;
use tokio::time::{Instant, timeout};

use super::address::{AdvertisedAddress, StartupAddress};
use super::rpc;
use crate::start::StartError;

pub use detector::watch;

/// Asks which life of a node answers at an address.
const IDENTIFY: Kind = 320;
/// Asks a peer which life answers at the address that the peer knows for this node.
const PROBE: Kind = 321;
/// Leaves a signed answer with a peer, for another life of the node that asks there.
const DEPOSIT: Kind = 322;

/// A signature covers this and two lives: the one that has asked, and the one that answers.
const CONTEXT: &[u8] = b"smartnode life v1";
/// How long a start waits for answers.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer waits for an answer at the address that it knows for a node.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Most peers that are asked at a start, and when something is wrong.
const PEERS_MAX: usize = 16;
/// How long a peer remembers the lives that have asked it: hosts with the same address take turns of less than a
/// minute.
const CONTACT_TTL: Duration = Duration::from_secs(300);
/// Most lives of one node that a peer remembers.
const CONTACTS_MAX: usize = 3;
/// A copied node is reported at most once in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// A life of a node: from a start of its daemon to its end.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct IncarnationV1 {
    /// The boot stamp of its start.
    pub boot: u64,
    /// How long its host was up then, in nanoseconds: two copies may start in the same millisecond.
    pub uptime_ns: u64,
    /// Where it listens.
    pub address: SocketAddr,
    /// It takes part in the cluster, and does not only ask whether it may.
    pub is_active: bool,
}
/// Current version of a life.
pub type Incarnation = IncarnationV1;

/// The answer to [`LIFE`], and the request of [`LEAVE`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct SignedIncarnationV1 {
    /// The life that has asked.
    requester: IncarnationV1,
    /// The life that answers.
    responder: IncarnationV1,
    /// Signature with the node's key.
    signature: Vec<u8>,
}

/// The answer to [`SIGHT`]. The request is the life that asks.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ProbeResponseV1 {
    /// The peer knows an address of the node, and has asked there.
    probed: bool,
    /// The answer that came from there, or that another life has left.
    response: Option<SignedIncarnationV1>,
    /// The incarnation by which the peer's membership knows the node; 0 when it does not.
    incarnation: u64,
    /// Another life of the node that has asked the peer lately.
    other: Option<IncarnationV1>,
}

records!(IncarnationV1 = (391, 1), SignedIncarnationV1 = (392, 1), ProbeResponseV1 = (393, 1));

impl IncarnationV1 {
    fn is_same(&self, other: &Incarnation) -> bool {
        (self.boot, self.uptime_ns) == (other.boot, other.uptime_ns)
    }

    /// Whether this life of a node goes on rather than the other one: the one that takes part, or else the one that
    /// started first. Both lives decide alike.
    fn wins_over(&self, other: &Incarnation) -> bool {
        let rank = |run: &Incarnation| (!run.is_active, run.boot, run.uptime_ns);
        rank(self) < rank(other)
    }
}

fn signed_bytes(requester: &Incarnation, responder: &Incarnation) -> Vec<u8> {
    [CONTEXT, &wire::encode(requester), &wire::encode(responder)].concat()
}

/// The life that answers at an address of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Occupant {
    /// Nothing was asked there, or the answer is invalid.
    Unknown,
    Unreachable,
    Itself,
    Other(Incarnation),
}

/// A life of another node that has asked here, with the answer that one more life has left for it.
#[derive(Debug)]
struct Contact {
    incarnation: Incarnation,
    at: Instant,
    deposited: Option<SignedIncarnationV1>,
}

/// This daemon among the lives of its node. Clones share it.
#[derive(Debug, Clone)]
pub struct CloneDetector(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    key: NodeKey,
    boot: u64,
    uptime_ns: u64,
    address: AdvertisedAddress,
    is_active: AtomicBool,
    /// The life to which this one gives way.
    winner: Sender<Option<Incarnation>>,
    /// When this daemon last reported that other nodes were copied.
    reported: Mutex<BTreeMap<NodeId, Instant>>,
    contacts: Mutex<BTreeMap<NodeId, Vec<Contact>>>,
}

impl CloneDetector {
    /// The life that begins now, with this boot stamp.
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

    /// Serves [`LIFE`]. Only another life of this node can ask with the node's own key (`by_other_life`). This life
    /// then gives way if it has to.
    fn serve_identify(&self, from_clone: bool, request: &[u8]) -> Result<Vec<u8>, Refusal> {
        let requester: Incarnation = rpc::read(request)?;
        if from_clone {
            self.resolve_conflict(&requester);
        }
        Ok(wire::encode(&self.sign_for(requester)))
    }

    fn sign_for(&self, requester: Incarnation) -> SignedIncarnationV1 {
        let responder = self.current();
        SignedIncarnationV1 { signature: self.0.key.sign(&signed_bytes(&requester, &responder)), requester, responder }
    }

    /// Gives way to another life if that is to go on.
    fn resolve_conflict(&self, other: &Incarnation) {
        let own = self.current();
        if !own.is_same(other) && !own.wins_over(other) {
            self.0.winner.send_replace(Some(*other));
        }
    }

    fn winner(&self) -> Option<Incarnation> {
        *self.0.winner.borrow()
    }

    /// Waits until this daemon has given way to another life of its node. Returns that life.
    pub async fn replaced(&self) -> Incarnation {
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

    fn verify(&self, response: &SignedIncarnationV1) -> Occupant {
        let SignedIncarnationV1 { requester, responder, signature } = response;
        let own = self.current();
        let is_signed = verify_signature(&self.0.key.public_key(), &signed_bytes(requester, responder), signature);
        match (is_signed && own.is_same(requester), own.is_same(responder)) {
            (false, _) => Occupant::Unknown,
            (true, true) => Occupant::Itself,
            (true, false) => Occupant::Other(*responder),
        }
    }

    /// Asks which life of this node answers at an address.
    async fn identify(&self, transport: &Transport, at: SocketAddr) -> Occupant {
        match transport.call_at(transport.id(), at, IDENTIFY, &wire::encode(&self.current()), IDENTIFY_TIMEOUT).await {
            Ok(response) => match wire::decode::<SignedIncarnationV1>(&response) {
                Ok(response) => self.verify(&response),
                Err(_) => Occupant::Unknown,
            },
            Err(CallError::Refused(_)) => Occupant::Unknown,
            Err(_) => Occupant::Unreachable,
        }
    }

    /// Asks a peer which life of this node answers at the address that the peer knows, and by which incarnation it
    /// knows the node.
    async fn probe_via(&self, transport: &Transport, (peer, at): (NodeId, SocketAddr)) -> (Occupant, u64) {
        let response = transport.call_at(peer, at, PROBE, &wire::encode(&self.current()), PROBE_TIMEOUT).await;
        // A peer that is starting, or that runs an earlier version, cannot tell.
        let Some(probe) = response.ok().and_then(|response| wire::decode::<ProbeResponseV1>(&response).ok()) else {
            return (Occupant::Unknown, 0);
        };
        if let Some(other) = probe.other {
            // The other life gets this when it next asks the peer, if it still runs.
            let _ = transport.call_at(peer, at, DEPOSIT, &wire::encode(&self.sign_for(other)), IDENTIFY_TIMEOUT).await;
        }
        let occupant = match &probe.response {
            Some(response) => self.verify(response),
            None if probe.probed => Occupant::Unreachable,
            None => Occupant::Unknown,
        };
        (occupant, probe.incarnation)
    }

    /// Looks for another life of this node that takes part already, and returns it. `before` is the address where the
    /// last life listened.
    async fn find_clone(
        &self,
        transport: &Transport,
        before: SocketAddr,
        peers: &[(NodeId, SocketAddr)],
    ) -> Option<Incarnation> {
        let mut probes = FuturesUnordered::new();
        probes.push(self.identify(transport, before).boxed());
        for peer in peers.iter().take(PEERS_MAX) {
            probes.push(self.probe_via(transport, *peer).map(|(occupant, _)| occupant).boxed());
        }
        // Runs to the end, even when another life was found: the peers that look report the copy.
        let collect = async {
            while let Some(occupant) = probes.next().await {
                if let Occupant::Other(other) = occupant {
                    self.resolve_conflict(&other);
                }
            }
        };
        // Peers that are gone do not answer, and the others have answered by then.
        let _ = timeout(PROBE_TIMEOUT, collect).await;
        self.winner()
    }

    /// Lets this node take part, and notes where its directory is now.
    ///
    /// # Errors
    /// [`StartError::Cloned`] when another life of the node takes part already. This one then sends nothing more.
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
        startup.note.as_ref().map_or(Ok(()), |note| Ok(note.save(disk)?))
    }

    fn activate(&self) {
        self.0.is_active.store(true, Ordering::Relaxed);
    }

    fn contacts(&self) -> MutexGuard<'_, BTreeMap<NodeId, Vec<Contact>>> {
        self.0.contacts.lock().expect("no holder of this lock panics")
    }

    /// Notes that a life of another node has asked here. Returns the answer that one more life has left for it, and the
    /// last other life that has asked.
    fn contact(&self, node: NodeId, requester: &Incarnation) -> (Option<SignedIncarnationV1>, Option<Incarnation>) {
        let mut all = self.contacts();
        all.retain(|_, contacts| {
            contacts.retain(|visit| visit.at.elapsed() < CONTACT_TTL);
            !contacts.is_empty()
        });
        let contacts = all.entry(node).or_default();
        let index = contacts.iter().position(|visit| visit.incarnation.is_same(requester));
        let deposited = index.and_then(|at| contacts.remove(at).deposited);
        let other = contacts.last().map(|visit| visit.incarnation);
        if contacts.len() == CONTACTS_MAX {
            contacts.remove(0);
        }
        contacts.push(Contact { incarnation: *requester, at: Instant::now(), deposited: None });
        (deposited, other)
    }

    /// Serves [`LEAVE`]: keeps what a life of another node has signed for one more life, until that one asks here.
    fn serve_deposit(&self, node: NodeId, deposited: &[u8]) -> Result<Vec<u8>, Refusal> {
        let deposited: SignedIncarnationV1 = rpc::read(deposited)?;
        let mut all = self.contacts();
        let mut contacts = all.get_mut(&node).into_iter().flatten();
        if let Some(contact) = contacts.find(|contact| contact.incarnation.is_same(&deposited.requester)) {
            contact.deposited = Some(deposited);
        }
        Ok(Vec::new())
    }

    /// Whether this daemon has not reported lately that the node was copied.
    fn should_report(&self, node: NodeId) -> bool {
        let mut reported = self.0.reported.lock().expect("no holder of this lock panics");
        reported.retain(|_, at| at.elapsed() < REPORT_INTERVAL);
        reported.insert(node, Instant::now()).is_none()
    }
}

/// Why a daemon gives way to another life of its node, and what to do about it.
pub fn cloned_error(other: SocketAddr, data_dir: &Path) -> CliError {
    let data = data_dir.display();
    CliError::new(Exit::Denied, format!("this node runs already at {other}: is this host a clone?")).hint(format!(
        "to make this host a node of its own, give it another address if it has that one, too, and move {data} aside (or \
         rm -rf {data}), then: smartnode join PEER --token T; to run the node here instead, stop it there first: smartnode stop"
    ))
}

#[cfg(test)]
mod tests {
    use fabric::seams::Entropy;
    use fabric::seams::real::KernelClock;

    use super::*;

    #[derive(Debug)]
    struct Fixed(u8);
    impl Entropy for Fixed {
        fn fill(&self, out: &mut [u8]) {
            out.fill(self.0);
        }
    }

    fn incarnation(boot: u64, uptime_ns: u64, is_active: bool) -> Incarnation {
        Incarnation { boot, uptime_ns, address: ([10, 0, 0, 1], 7420).into(), is_active }
    }

    fn detector(key: u8, boot: u64) -> CloneDetector {
        let address = AdvertisedAddress::new(([10, 0, 0, key], 7420).into());
        CloneDetector::new(&NodeKey::generate(&Fixed(key)), boot, &KernelClock, address)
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
        assert_eq!(newcomer.verify(&response), Occupant::Other(running.current()));
        newcomer.resolve_conflict(&response.responder);
        assert_eq!((newcomer.winner(), running.winner()), (Some(running.current()), None));
        // A peer that passes on the question of another life ends no life.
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
        assert_eq!(own.verify(&query(&own, &now)), Occupant::Itself);
        assert_eq!(own.verify(&query(&other, &now)), Occupant::Other(other.current()));
        assert_eq!(own.verify(&query(&stranger, &now)), Occupant::Unknown);
        let former = query(&other, &incarnation(3, 3, true));
        assert_eq!(own.verify(&former), Occupant::Unknown, "an answer of former times");
        assert_eq!(own.verify(&SignedIncarnationV1 { requester: now, ..former }), Occupant::Unknown, "a forged one");
    }

    #[test]
    fn clones_sharing_an_address_are_detected_through_a_peer() {
        let (peer, node) = (detector(2, 1), NodeId([1; 32]));
        let (running, copy) = (detector(1, 5), detector(1, 9));
        let contact = |daemon: &CloneDetector| peer.contact(node, &daemon.current());
        let deposit = |daemon: &CloneDetector, other| {
            drop(peer.serve_deposit(node, &wire::encode(&daemon.sign_for(other))).unwrap())
        };
        running.activate();
        assert_eq!(contact(&running), (None, None));
        // The copy has taken its address, and with it what peers send there.
        assert_eq!(contact(&copy), (None, Some(running.current())));
        copy.activate();
        deposit(&copy, running.current());
        let (deposited, other) = contact(&running);
        assert_eq!(running.verify(&deposited.unwrap()), Occupant::Other(copy.current()));
        deposit(&running, other.unwrap());
        let (deposited, _) = contact(&copy);
        assert_eq!(copy.verify(&deposited.unwrap()), Occupant::Other(running.current()));
        // A daemon that was only restarted never hears of its former life, which signs nothing any more.
        let restarted = detector(1, 12);
        assert!(contact(&restarted).0.is_none() && contact(&restarted).0.is_none());
    }
}

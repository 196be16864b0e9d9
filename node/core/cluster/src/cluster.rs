//! This node as a member of its cluster: its identity, and its requests to other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{MachineRecord, Name, Role};
use fabric::wire::{Readable, Record};
use fabric::{
    CallError, Clock, ClusterId, Code, Digest, Events, Gossip, GossipStates, IdempotencyKey, MachineId, Membership,
    NodeId, Refusal, Rpc, RpcKind, Seams, SharedTrust, Transport,
};
use raft_store::command::{Actor, Command, Outcome};
use raft_store::ledger::{Applied, Ledger};
use raft_store::state::{State, Topic};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::address::AdvertisedAddress;
use super::clone_detection::CloneDetector;
use super::rpc;
use crate::host::Host;
use crate::last_copy::DataStores;
use crate::merge_store::{MergeStore, NodeEnv};

/// Time after startup during which nodes that have not been seen yet do not count as dead.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// Timeout for trying a request on all voters, so that a node that is cut off still responds to its clients.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a voter that membership reports as down. It is still tried, since membership may be out of date.
const DOWN_VOTER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a committed write waits to be applied to the local replica.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts to learn the outcome of a ledger write.
pub const LEDGER_RETRY_DELAY: Duration = Duration::from_millis(500);

pub const GOSSIPED_IMAGES_MAX: usize = 64;

/// The IP addresses of all nodes. Machines are blocked from reaching them.
#[derive(Debug, Clone, Default)]
pub struct NodeAddresses {
    /// Addresses from the ledger, the membership list and this host's interfaces.
    pub trusted: BTreeSet<IpAddr>,
    /// Additional addresses that each node gossips about itself, at most
    /// [`HOST_ADDRESSES_MAX`](fabric::limits::HOST_ADDRESSES_MAX) + 1.
    pub gossiped: BTreeMap<NodeId, Vec<IpAddr>>,
}

impl NodeAddresses {
    /// Whether an address belongs to a node.
    pub fn contains(&self, ip: &IpAddr) -> bool {
        self.trusted.contains(ip) || self.gossiped.values().any(|ips| ips.contains(ip))
    }
}

/// The components from which a [`Cluster`] is built.
pub struct ClusterParts {
    /// This node.
    pub me: NodeId,
    pub name: Name,
    /// Version of the running binary.
    pub version: &'static str,
    /// The role of this daemon. A promotion or demotion restarts it.
    pub role: Role,
    pub id: ClusterId,
    /// The address at which peers reach this node.
    pub advertise: AdvertisedAddress,
    /// Detects other daemons with this node's key.
    pub clone_detector: CloneDetector,
    /// The state on which all nodes must agree.
    pub ledger: Ledger,
    /// Connections to peers.
    pub transport: Transport,
    /// Which nodes are alive.
    pub membership: Membership,
    /// The state that each node gossips about itself.
    pub gossip: Gossip,
    /// The trusted CAs, and the nodes that were removed.
    pub trust: SharedTrust,
    pub events: Events,
    pub seams: Seams,
}

/// This node's handle to the cluster: ledger, transport, membership and gossip. Cheap to clone.
#[derive(Clone)]
pub struct Cluster(Arc<Inner>);

struct Inner {
    parts: ClusterParts,
    merge_store: MergeStore,
    data_stores: Arc<DataStores>,
    started: Instant,
    started_ms: u64,
    booting: watch::Sender<Option<BTreeSet<NodeId>>>,
    shutdown: CancellationToken,
}

/// Sleeps. Returns false if the node shuts down first.
///
/// A duration of whole seconds is rounded by up to half a second, so that all polling loops wake together.
pub async fn sleep_or_shutdown(cluster: &Cluster, duration: Duration) -> bool {
    cluster.unless_shutdown(poll_delay(cluster, duration)).await.is_some()
}

/// The timer of [`sleep_or_shutdown`], for loops that also wait for other events.
pub fn poll_delay(cluster: &Cluster, interval: Duration) -> tokio::time::Sleep {
    tokio::time::sleep_until(cluster.transport().timer_grid().after(interval))
}

/// Waits until the ledger meets a condition, which is checked after every write. Only for the steps of an operation.
pub async fn wait_for_ledger(cluster: &Cluster, condition: impl Fn(&State) -> bool) {
    wait_for_topics(cluster, &[Topic::Any], condition).await;
}

/// Waits until the ledger meets a condition that depends only on `topics`.
pub async fn wait_for_topics(cluster: &Cluster, topics: &[Topic], condition: impl Fn(&State) -> bool) {
    let mut changed = cluster.ledger().watch(topics);
    while !cluster.ledger().read(&condition) {
        if changed.changed().await.is_err() {
            return;
        }
    }
}

impl Cluster {
    pub fn new(parts: ClusterParts) -> Self {
        let data_stores = Arc::<DataStores>::default();
        let env = NodeEnv {
            data_stores: data_stores.clone(),
            ledger: parts.ledger.clone(),
            transport: parts.transport.clone(),
            membership: parts.membership.clone(),
            started: Instant::now(),
        };
        let incarnation = u64::from_le_bytes(fabric::random_bytes(&*parts.seams.entropy));
        Cluster(Arc::new(Inner {
            merge_store: MergeStore::new(Box::new(env), parts.seams.disk.clone(), incarnation),
            started: Instant::now(),
            started_ms: parts.seams.clock.wall().as_millis() as u64,
            booting: watch::Sender::default(),
            data_stores,
            shutdown: CancellationToken::new(),
            parts,
        }))
    }

    pub fn me(&self) -> NodeId {
        self.0.parts.me
    }

    pub fn merge_store(&self) -> &MergeStore {
        &self.0.merge_store
    }

    pub fn data_stores(&self) -> &DataStores {
        &self.0.data_stores
    }

    pub fn name(&self) -> &Name {
        &self.0.parts.name
    }

    pub fn version(&self) -> &'static str {
        self.0.parts.version
    }

    pub fn role(&self) -> Role {
        self.0.parts.role
    }

    pub fn id(&self) -> ClusterId {
        self.0.parts.id
    }

    pub fn advertise(&self) -> &AdvertisedAddress {
        &self.0.parts.advertise
    }

    pub fn clone_detector(&self) -> &CloneDetector {
        &self.0.parts.clone_detector
    }

    pub fn ledger(&self) -> &Ledger {
        &self.0.parts.ledger
    }

    pub fn transport(&self) -> &Transport {
        &self.0.parts.transport
    }

    pub fn membership(&self) -> &Membership {
        &self.0.parts.membership
    }

    pub fn gossip(&self) -> &Gossip {
        &self.0.parts.gossip
    }

    pub fn trust(&self) -> &SharedTrust {
        &self.0.parts.trust
    }

    pub fn events(&self) -> &Events {
        &self.0.parts.events
    }

    pub fn seams(&self) -> &Seams {
        &self.0.parts.seams
    }

    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.0.parts.seams.clock
    }

    /// When this daemon started.
    pub fn started_at(&self) -> Instant {
        self.0.started
    }

    /// Start time in Unix milliseconds.
    pub fn started_ms(&self) -> u64 {
        self.0.started_ms
    }

    /// Nodes that may still be booting after a cold start; `None` until this daemon has reached a quorum.
    pub(crate) fn booting_nodes(&self) -> &watch::Sender<Option<BTreeSet<NodeId>>> {
        &self.0.booting
    }

    /// Cancelled when the node stops.
    pub fn shutdown(&self) -> &CancellationToken {
        &self.0.shutdown
    }

    /// Runs `work`, or returns `None` once the node shuts down. If both are ready, the shutdown wins.
    pub async fn unless_shutdown<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.shutdown().cancelled() => None,
            output = work => Some(output),
        }
    }

    /// The wall clock, Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.clock().wall().as_millis() as u64
    }

    /// Whether this daemon has been up long enough to have seen all live nodes.
    pub fn has_settled(&self) -> bool {
        self.started_at().elapsed() > STARTUP_GRACE
    }

    /// Writes a command to the ledger on the node's own behalf, rather than for an API client.
    ///
    /// # Errors
    /// The ledger refuses the command, no leader is reachable, or the write times out. After a timeout the outcome is
    /// unknown.
    pub async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        Ok(self.propose(command).await?.outcome)
    }

    /// Like [`Cluster::submit`], but also returns the command's ledger index.
    pub async fn propose(&self, command: Command) -> Result<Applied, Refusal> {
        self.propose_once(None, command).await
    }

    /// Like [`Cluster::propose`], but idempotent: a command with a repeated key returns the earlier outcome.
    pub async fn propose_once(&self, key: Option<IdempotencyKey>, command: Command) -> Result<Applied, Refusal> {
        let applied = self.ledger().write(Actor::system(self.me()), key, command).await?;
        self.catch_up(applied.index).await;
        Ok(applied)
    }

    /// Waits, without a timeout, until the local ledger replica has applied `index`. Returns false if the node shuts
    /// down first.
    pub async fn wait_for_index(&self, index: u64) -> bool {
        while self.ledger().wait_applied(index).await.is_err() {
            if self.unless_shutdown(tokio::time::sleep(LEDGER_RETRY_DELAY)).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Waits briefly for the local replica to apply `index`, so that a writer can read its own write. If that takes
    /// longer, reads are stale until the replica catches up.
    pub async fn catch_up(&self, index: u64) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.ledger().wait_applied(index)).await;
    }

    /// Sends a request to the other voters in turn, live ones first, until one responds.
    ///
    /// # Errors
    /// Returns the first refusal other than `not-ready`, or `unreachable` if no voter handles the request.
    pub async fn call_voters<T: Record>(&self, kind: RpcKind, request: Vec<u8>) -> Result<T, Refusal>
    where
        T::Archived: Readable<T>,
    {
        let alive = self.membership().active();
        let mut voters = self.ledger().status().voters;
        voters.retain(|voter| *voter != self.me());
        voters.sort_by_key(|voter| !alive.contains_key(voter));
        let deadline = Instant::now() + VOTERS_TIMEOUT;
        for voter in voters {
            let Some(remaining) = deadline.checked_duration_since(Instant::now()) else { break };
            let limit = if alive.contains_key(&voter) { CALL_TIMEOUT } else { DOWN_VOTER_TIMEOUT };
            match self.transport().call(voter, kind, request.clone(), limit.min(remaining)).await {
                Ok(response) => return rpc::decode_message(&response),
                // Only `not-ready` is worth retrying on another voter: it means that this one is starting or lagging.
                Err(CallError::Refused(refusal)) if refusal.code != Code::NotReady => {
                    return Err(self.with_node_names(refusal));
                }
                Err(_) => {}
            }
        }
        Err(Refusal::new(Code::Unreachable, "no voter is available")
            .hint("check the voters with `smartnode status`, then try again"))
    }

    /// Nodes to fetch an image from, starting with those that advertise the image in gossip.
    pub fn image_sources(&self, digest: Digest) -> Vec<NodeId> {
        let states = self.gossip_states();
        let announced: Vec<NodeId> =
            states.values().filter(|state| state.images.contains(&digest)).map(|state| state.node).collect();
        // Gossip covers only some images and lags by seconds, so try the other nodes too.
        let others = self.membership().active().into_keys().filter(|node| !announced.contains(node));
        announced.iter().copied().chain(others).filter(|node| *node != self.me()).collect()
    }

    /// Returns the ledger index and the records of all machines that are on this node, moving to it, or listed in
    /// `others`. Returns `None` if the readable state lags behind the index announced by `Ledger::changed`, since
    /// callers must not act on stale state.
    pub fn local_machines(
        &self,
        others: impl Iterator<Item = MachineId>,
    ) -> Option<(u64, BTreeMap<MachineId, MachineRecord>)> {
        let me = self.me();
        let published = *self.ledger().changed().borrow();
        self.ledger().read_at(|index, state| {
            let own = state.machines_on(me).chain(state.machines_reserved_on(me));
            let requested = others.filter_map(|id| state.machines.get(&id));
            let records = own.chain(requested).map(|record| (record.id, record.clone()));
            (index >= published).then(|| (index, records.collect()))
        })
    }

    /// Whether any machine is placed on this node or is moving to it. Incoming machines count because they start as
    /// soon as they arrive.
    pub fn has_machines(&self) -> bool {
        self.ledger()
            .read(|state| state.machines_on(self.me()).chain(state.machines_reserved_on(self.me())).next().is_some())
    }

    /// Like [`Cluster::has_machines`], for exclusive machines only.
    pub fn has_exclusive_machines(&self) -> bool {
        self.ledger().read(|state| {
            let mut machines = state.machines_on(self.me()).chain(state.machines_reserved_on(self.me()));
            machines.any(|record| record.spec.exclusive)
        })
    }

    /// Whether a linearizable read finds no record of the machine. A worker sees only its own machines, so on a worker
    /// this is also true for machines on other nodes.
    ///
    /// # Errors
    /// Fails if no leader is reachable.
    pub async fn is_machine_absent(&self, machine: MachineId) -> Result<bool, Refusal> {
        self.ledger().linearizable().await?;
        Ok(self.ledger().read(|state| !state.machines.contains_key(&machine)))
    }

    /// The name of a current or recently removed node, or else its short ID.
    pub fn node_name(&self, node: NodeId) -> String {
        self.ledger().read(|state| state.name_of(node))
    }

    /// Whether a node was removed from the cluster. Always false on a worker, which has no records of other nodes.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.role() == Role::Voter && self.ledger().read(|state| !state.nodes.contains_key(&node))
    }

    /// The addresses of all known nodes, including those that they gossip.
    pub fn node_addresses(&self, host: &dyn Host) -> NodeAddresses {
        self.node_addresses_with(&host.addresses())
    }

    /// Like [`Cluster::node_addresses`], for a caller that already has this host's addresses.
    pub fn node_addresses_with(&self, host_addresses: &[IpAddr]) -> NodeAddresses {
        let recorded = self.ledger().read(|state| {
            let addresses = state.nodes.values().filter_map(|node| node.address.parse::<SocketAddr>().ok());
            addresses.map(|address| address.ip()).collect::<Vec<_>>()
        });
        let active = self.membership().active().into_values().map(|address| address.ip());
        let own = host_addresses.iter().copied().chain([self.advertise().current().ip()]);
        let gossiped = self.gossip_states();
        NodeAddresses {
            trusted: recorded.into_iter().chain(active).chain(own).collect(),
            gossiped: gossiped
                .iter()
                .map(|(node, state)| (*node, [&[state.address.ip()], &state.host_addresses[..]].concat()))
                .collect(),
        }
    }

    /// The state that every node gossips.
    pub fn gossip_states(&self) -> Arc<GossipStates> {
        self.gossip().states()
    }
}

//! A test cluster of ledgers in one process, with an in-memory network that can be partitioned and disks that can lose
//! power.
#![allow(dead_code, reason = "each test binary uses a part of it")]

pub(crate) mod disk;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use disk::MemoryDisk;
use fabric::model::{Capacity, MachineSpec, Name, NodeRecord, Quota, Role};
use fabric::{
    CallError, Clock, ClusterId, Digest, Entropy, HostUdp, KernelClock, MachineId, NodeId, Peer, Rpc, RpcKind,
    RpcRouter, Seams, TokenId, testing,
};
use parking_lot::Mutex;
use raft_store::command::{Actor, Ca, Command, PlaceItem};
use raft_store::ledger::{
    GossipHints, Ledger, LedgerConfig, LedgerError, LedgerRole, LedgerStatus, Registration, StartError,
};
use raft_store::limits::FEATURE_LEVEL;
use raft_store::state::State;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// Runs a test on one thread, in real time.
/// Pauses between two checks.
pub(crate) async fn poll_pause() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}

/// Waits until `check` returns a value.
pub(crate) async fn eventually<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = tokio::time::Instant::now() + testing::deadline();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(tokio::time::Instant::now() < deadline, "timed out: {what}");
        poll_pause().await;
    }
}

/// Simulated network. Calls from or to a stopped node, or across a partition, never get a response.
#[derive(Default)]
pub(crate) struct Net {
    routers: Mutex<BTreeMap<NodeId, RpcRouter>>,
    roles: Mutex<BTreeMap<NodeId, Role>>,
    /// One-way partitions, as `(from, to)`.
    cut_links: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// Calls that are dropped, as `(sender, RPC kind)`.
    pub muted: Mutex<BTreeSet<(NodeId, RpcKind)>>,
    /// `(sender, recipient)` pairs without a connection: a call fails before it is sent.
    pub unreachable: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// Calls that were delivered, as `(recipient, RPC kind)`.
    pub called: Mutex<BTreeSet<(NodeId, RpcKind)>>,
    /// Number of calls and total bytes, by kind.
    pub traffic: Mutex<BTreeMap<RpcKind, (u64, u64)>>,
}

impl Net {
    fn route(&self, from: NodeId, to: NodeId) -> Option<RpcRouter> {
        if self.cut_links.lock().contains(&(from, to)) {
            return None;
        }
        self.routers.lock().get(&to).cloned()
    }

    /// Cuts all links between `one` and the others.
    pub(crate) fn isolate(&self, one: NodeId, others: &[NodeId]) {
        let mut cut = self.cut_links.lock();
        for other in others.iter().filter(|other| **other != one) {
            cut.insert((one, *other));
            cut.insert((*other, one));
        }
    }

    /// Drops all traffic from `from` to `to`.
    pub(crate) fn cut_direction(&self, from: NodeId, to: NodeId) {
        self.cut_links.lock().insert((from, to));
    }

    pub(crate) fn heal(&self) {
        self.cut_links.lock().clear();
    }
}

/// One node's connection to the network.
pub(crate) struct Link {
    pub net: Arc<Net>,
    pub me: NodeId,
}

#[async_trait]
impl Rpc for Link {
    async fn call(&self, to: NodeId, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, CallError> {
        if self.net.unreachable.lock().contains(&(self.me, to)) {
            return Err(CallError::Unreachable { node: to, cause: "no connection".into() });
        }
        let lost = || CallError::Timeout { node: to, after: timeout };
        let serve = async {
            let muted = || self.net.muted.lock().contains(&(self.me, kind));
            let Some(router) = self.net.route(self.me, to).filter(|_| !muted()) else {
                return std::future::pending().await;
            };
            self.net.called.lock().insert((to, kind));
            {
                let mut traffic = self.net.traffic.lock();
                let count = traffic.entry(kind).or_default();
                *count = (count.0 + 1, count.1 + body.len() as u64);
            }
            tokio::task::yield_now().await;
            let role = self.net.roles.lock().get(&self.me).copied().unwrap_or(Role::Voter);
            // A handler continues after its caller has given up, as on a real network.
            let peer = Peer { id: self.me, role };
            let response = tokio::spawn(async move { router.serve(peer, kind, body).await }).await;
            // The response needs a working link too.
            if muted() || self.net.route(to, self.me).is_none() {
                return std::future::pending().await;
            }
            response.map_err(|_| lost())?.map_err(CallError::Refused)
        };
        tokio::time::timeout(timeout, serve).await.unwrap_or_else(|_| Err(lost()))
    }
}

#[derive(Debug)]
struct SeededEntropy(Mutex<SmallRng>);

impl Entropy for SeededEntropy {
    fn fill(&self, out: &mut [u8]) {
        self.0.lock().fill_bytes(out);
    }
}

struct TestGossip {
    net: Arc<Net>,
}

impl GossipHints for TestGossip {
    fn alive(&self) -> BTreeSet<NodeId> {
        self.net.routers.lock().keys().copied().collect()
    }
    fn ledger_nodes(&self) -> Vec<NodeId> {
        self.alive().into_iter().collect()
    }
    fn possible_replicas(&self) -> BTreeSet<NodeId> {
        self.alive()
    }
    fn feature_level(&self, _: NodeId) -> Option<u32> {
        Some(FEATURE_LEVEL)
    }
}

pub(crate) struct Host {
    pub id: NodeId,
    pub disk: MemoryDisk,
    pub ledger: Option<Ledger>,
    pub role: Role,
    pub seed: u64,
    /// Wall clock lag, effective from the host's next start.
    pub clock_lag: Duration,
}

/// A wall clock that lags by a fixed duration.
#[derive(Debug)]
struct LaggingClock(Duration);

impl Clock for LaggingClock {
    fn boottime(&self) -> Duration {
        KernelClock.boottime()
    }
    fn wall(&self) -> Duration {
        KernelClock.wall() - self.0
    }
}

pub(crate) struct Cluster {
    pub net: Arc<Net>,
    pub hosts: Vec<Host>,
}

pub(crate) fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub(crate) fn node_record(number: u8, role: Role) -> NodeRecord {
    // The state checks that the id matches the key.
    let public_key = key_of(number);
    NodeRecord {
        capacity: Capacity { cpu_millis: 64_000, memory_bytes: 64 << 30, disk_bytes: 1 << 40 },
        address: format!("10.0.0.{number}:7420"),
        ..NodeRecord::new((NodeId::from_public_key(&public_key), public_key), name(&format!("n{number}")), role)
    }
}

fn key_of(number: u8) -> [u8; 32] {
    [number; 32]
}

pub(crate) fn id_of(number: u8) -> NodeId {
    NodeId::from_public_key(&key_of(number))
}

pub(crate) fn init_command(number: u8) -> Command {
    Command::InitCluster {
        cluster_id: ClusterId([7; 16]),
        feature_level: 1,
        ca: Ca { cert_der: vec![1; 64], key_pkcs8: vec![2; 64] },
        node: Box::new(node_record(number, Role::Voter)),
        tenant: name("default"),
    }
}

pub(crate) fn create_tenant(number: usize) -> Command {
    Command::CreateTenant { name: name(&format!("t{number}")), parent: None, quota: Quota::default() }
}

pub(crate) fn machine_id(number: u8) -> MachineId {
    MachineId([number; 16])
}

/// The commands that create an image, and a machine that uses it.
pub(crate) fn machine_commands(number: u8, exclusive: bool) -> [Command; 2] {
    let image = Command::PutImage {
        tenant: name("default"),
        name: name("web"),
        digest: Digest([9; 32]),
        size_bytes: 1,
        expected_revision: None,
    };
    let spec = MachineSpec { command: vec!["run".into()], exclusive, ..MachineSpec::new(name("web")) };
    let create = Command::CreateMachine {
        id: machine_id(number),
        tenant: name("default"),
        name: name(&format!("m{number}")),
        spec: Box::new(spec),
        desired: fabric::model::Desired::Running,
    };
    [image, create]
}

pub(crate) fn place(machine: MachineId, expected_epoch: u64, on: NodeId) -> Command {
    Command::Place { items: vec![PlaceItem { machine, expected_epoch, candidates: vec![on], reason: None }] }
}

impl Cluster {
    /// Starts `count` connected hosts, numbered from 1, without initializing a cluster.
    pub(crate) async fn new(count: u8) -> Self {
        Cluster::with_roles(&vec![Role::Voter; count.into()]).await
    }

    async fn with_roles(roles: &[Role]) -> Self {
        let mut cluster = Cluster { net: Arc::default(), hosts: Vec::new() };
        for (number, role) in (1..).zip(roles) {
            let seed = u64::from(number);
            let disk = MemoryDisk::new(seed);
            cluster.hosts.push(Host {
                id: id_of(number),
                disk,
                ledger: None,
                role: *role,
                seed,
                clock_lag: Duration::ZERO,
            });
        }
        for at in 0..cluster.hosts.len() {
            cluster.start(at).await.unwrap();
        }
        cluster
    }

    /// Starts `count` hosts, initializes a cluster on the first, admits the others and waits until `voters` vote.
    pub(crate) async fn bootstrap(count: u8, voters: usize) -> Self {
        let cluster = Cluster::new(count).await;
        cluster.init().await;
        for number in 2..=count {
            cluster.admit(number, Role::Voter).await;
        }
        cluster.wait_for_voters(voters).await;
        cluster
    }

    /// Three voters and a worker (the last host), which never becomes a member of the Raft group.
    pub(crate) async fn with_worker() -> Self {
        let cluster = Cluster::with_roles(&[Role::Voter, Role::Voter, Role::Voter, Role::Worker]).await;
        cluster.init().await;
        for number in 2..=3 {
            cluster.admit(number, Role::Voter).await;
        }
        cluster.admit(4, Role::Worker).await;
        cluster.wait_for_voters(3).await;
        cluster
    }

    /// Two voters, and a witness (the last host) that is not admitted yet.
    pub(crate) async fn with_two_voters() -> Self {
        let cluster = Cluster::with_roles(&[Role::Voter, Role::Voter, Role::Worker]).await;
        cluster.init().await;
        cluster.admit(2, Role::Voter).await;
        eventually("the level is raised", || {
            cluster.read(0, |it| (it.settings.feature_level == FEATURE_LEVEL).then_some(()))
        })
        .await;
        cluster
    }

    pub(crate) async fn init(&self) {
        let first = self.ledger(0);
        first.init(Actor::system(first.node()), init_command(1)).await.unwrap();
    }

    pub(crate) async fn admit(&self, number: u8, role: Role) {
        let certified = if role == Role::Witness { Role::Worker } else { role };
        self.net.roles.lock().insert(id_of(number), certified);
        let first = self.ledger(0);
        let token = TokenId([number; 8]);
        let secret_hash = fabric::Digest([number; 32]);
        let actor = Actor::system(first.node());
        let create = Command::CreateToken { id: token, secret_hash, role, uses: 1, ttl_ms: 60_000 };
        first.write(actor.clone(), None, create).await.unwrap();
        let admit = Command::AdmitNode { token, secret_hash, node: Box::new(node_record(number, role)) };
        first.write(actor, None, admit).await.unwrap();
    }

    pub(crate) fn ledger(&self, at: usize) -> &Ledger {
        self.hosts[at].ledger.as_ref().expect("the host is up")
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.hosts.iter().map(|host| host.id).collect()
    }

    pub(crate) fn isolate(&self, at: usize) {
        self.net.isolate(self.hosts[at].id, &self.ids());
    }

    /// Starts a host with the data on its disk.
    pub(crate) async fn start(&mut self, at: usize) -> Result<(), StartError> {
        let net = self.net.clone();
        let host = &mut self.hosts[at];
        host.disk = host.disk.reboot();
        host.seed += 1_000;
        let seams = Seams {
            clock: Arc::new(LaggingClock(host.clock_lag)),
            entropy: Arc::new(SeededEntropy(Mutex::new(SmallRng::seed_from_u64(host.seed)))),
            disk: Arc::new(host.disk.clone()),
            udp: Arc::new(HostUdp),
        };
        let mut router = RpcRouter::default();
        let registration: Registration = Ledger::register(&mut router).snapshot_every(300);
        net.routers.lock().insert(host.id, router);
        let config = LedgerConfig {
            node: host.id,
            address: format!("10.0.0.{}:7420", at + 1),
            role: host.role,
            must_exist: false,
            max_feature_level: FEATURE_LEVEL,
        };
        let rpc = Arc::new(Link { net: net.clone(), me: host.id });
        let started = registration.start(config, seams, rpc, Arc::new(TestGossip { net: net.clone() })).await;
        match started {
            Ok(ledger) => {
                host.ledger = Some(ledger);
                Ok(())
            }
            Err(error) => {
                net.routers.lock().remove(&host.id);
                Err(error)
            }
        }
    }

    /// Stops a host as SIGKILL would: unsynced writes stay in the kernel, so nothing is lost.
    pub(crate) async fn kill(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        self.net.routers.lock().remove(&host.id);
        if let Some(ledger) = host.ledger.take() {
            ledger.close().await;
        }
    }

    /// Waits for a leader and returns its host index.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader is elected", || self.current_leader()).await
    }

    fn current_leader(&self) -> Option<usize> {
        let mut best = None;
        for (at, host) in self.hosts.iter().enumerate() {
            let Some(ledger) = &host.ledger else { continue };
            let status = ledger.status();
            if status.leader == Some(host.id) && best.is_none_or(|(_, term)| term < status.term) {
                best = Some((at, status.term));
            }
        }
        best.map(|(at, _)| at)
    }

    /// Waits until there are `count` voters, according to the leader.
    pub(crate) async fn wait_for_voters(&self, count: usize) {
        eventually(&format!("{count} voters"), || {
            let mut up = self.hosts.iter().filter_map(|host| host.ledger.as_ref()).map(Ledger::status);
            let settled = |status: &LedgerStatus| !status.is_reconfiguring && status.voters.len() == count;
            up.all(|status| status.role == LedgerRole::Spare || settled(&status)).then_some(())?;
            let status = self.hosts[self.current_leader()?].ledger.as_ref()?.status();
            settled(&status).then_some(())
        })
        .await;
    }

    pub(crate) async fn write(&self, at: usize, command: Command) -> Result<u64, LedgerError> {
        let ledger = self.ledger(at);
        ledger.write(Actor::system(ledger.node()), None, command).await.map(|applied| applied.index)
    }

    /// Writes the commands in order, and asserts that each succeeds.
    pub(crate) async fn write_all(&self, at: usize, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.write(at, command).await.unwrap();
        }
    }

    pub(crate) fn read<T>(&self, at: usize, query: impl FnOnce(&State) -> T) -> T {
        self.ledger(at).read(query)
    }
}

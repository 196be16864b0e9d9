//! Whole nodes, as `main` starts them except for the seams: founding, joining, membership, gossip, ledger, machines.
//!
//! The first host creates the cluster and then a join token. The other hosts join through any node that answers. Every
//! step is repeated after a crash, as an operator's start script would do.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use fabric::identity::NodeKey;
use fabric::ids::{Digest, NodeId, TokenId};
use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Capacity, DISK_FORMAT_LABEL, Hypervisor, Labels, Role};
use fabric::rpc::{BoxFuture, Refusal};
use fabric::seams::draw;
use fabric::token::JoinToken;
use fabric::transport::Stream;
use netvirt::plane::Plane;
use raft_store::command::{Actor, Command};
use raft_store::ledger::Ledger;
use raft_store::limits::{FEATURE_LEVEL, feature_level_of};
use smartnode_daemon::{Node, Parts};
use smartnode_machines::context::Context;
use smartnode_member::founding::{self, Own};
use smartnode_member::host::{Host, Usage};
use smartnode_member::start::{NodeConfig, member};
use smartnode_settings::dir::ClusterFile;
use smartnode_storage::images::Packed;
use smartnode_storage::images::config::ImageConfig;
use smartnode_storage::images::service::{ImageDetails, Images, Ready};
use smartnode_storage::space::DiskSpace;
use smartnode_traffic::overlay::driver::Overlay;
use tokio::time::sleep;

use crate::actor::{Boot, Ending, HostId, Moment, Software};
use crate::disk::HostDisk;
use crate::invariants::converged::{self, View};
use crate::invariants::moved::Destroyed;
use crate::invariants::takeovers::Takeover;
use crate::invariants::trusted_cas;
use crate::invariants::{last_copies, volumes, wishes};
use crate::kernel::Running;
use crate::net::address;
use crate::ports::FakePorts;
use crate::scenario::{Expectation, Strike};
use crate::software::admins::Admins;
use crate::software::budget::Budget;
use crate::software::clocks::Clocks;
use crate::software::cluster::PORT;
use crate::software::database::{self, Database};
use crate::software::greedy::{self, Greedy};
use crate::software::gremlins::Gremlins;
use crate::software::history::{History, WRITES_IN_CALM_US, is_whole};
use crate::software::operators::Operators;
use crate::software::projects;
use crate::software::roster::Roster;
use crate::software::rotations::Rotations;
use crate::software::sinks::Listener;
use crate::switches::{Air, FakeSwitches};
use crate::volumes::{FakeVolumes, Vaults};

/// Pause between two attempts of any step.
const RETRY: Duration = Duration::from_millis(300);
/// Time after which a running node has read all that it needs from its disk.
const PROVEN: Duration = Duration::from_secs(3);
/// Entries between two snapshots of a ledger: so few that a run creates, sends and starts from several.
const SNAPSHOT_EVERY: std::ops::Range<u64> = 100..400;
/// Time for which a failed disk operation explains the exit of a node.
const EXPLAINS: Duration = Duration::from_secs(2);
/// The host that founds the cluster.
const FOUNDER: HostId = HostId(1);

/// A host of fixed size that is never busy, but whose disk can become full.
#[derive(Debug)]
struct QuietHost(HostDisk);

impl Host for QuietHost {
    fn total(&self) -> Capacity {
        Capacity { cpu_millis: 8_000, memory_bytes: 16 << 30, disk_bytes: 1 << 40 }
    }
    fn usage(&self) -> Usage {
        Usage { memory_available_bytes: 8 << 30, load_millis: 100 }
    }
    fn disk(&self) -> Option<DiskSpace> {
        let (total_bytes, free_bytes) = self.0.space();
        Some(DiskSpace { total_bytes, free_bytes })
    }
    fn hypervisor(&self) -> Poll<Option<Hypervisor>> {
        Poll::Ready(Some(Hypervisor::default()))
    }
}

/// Images that exist on every node, and serve as disks, too.
#[derive(Debug)]
struct AllImages;

#[async_trait]
impl Images for AllImages {
    async fn fetch(&self, _: Digest, _: Vec<NodeId>) -> Result<Ready, Refusal> {
        let (command, env, workdir) = (vec!["simulated".to_owned()], Vec::new(), String::new());
        let config = ImageConfig { labels: [(DISK_FORMAT_LABEL.into(), "raw".into())].into(), ..Default::default() };
        Ok(Ready { rootfs: PathBuf::from("simulated"), command, env, workdir, config })
    }
    async fn pack(&self, _: Vec<String>, _: bool) -> Result<Packed, Refusal> {
        Err(Refusal::internal("simulated hosts have no files to pack"))
    }
    async fn pack_program(&self, _: Vec<PathBuf>) -> Result<Packed, Refusal> {
        Ok(Packed { digest: Digest::of(b"monitor"), size_bytes: 1, manifest: Default::default(), skipped: 0 })
    }
    async fn inspect(&self, digest: Digest) -> Result<ImageDetails, Refusal> {
        Ok(ImageDetails { digest, size_bytes: 1, entries: 1, config: ImageConfig::default(), origin: None })
    }
    fn held(&self) -> Vec<Digest> {
        Vec::new()
    }
    async fn collect(&self, _: BTreeSet<Digest>, _: Duration) -> Result<Option<Digest>, Refusal> {
        Ok(None)
    }
    async fn serve(&self, stream: Stream, _: BTreeSet<Digest>) {
        drop(stream);
    }
}

/// Hosts that run nodes.
#[derive(Clone)]
pub struct Nodes {
    history: History,
    operators: Operators,
    budget: Budget,
    greedy: Greedy,
    listener: Listener,
    /// The running nodes.
    running: Arc<Mutex<BTreeMap<HostId, Arc<Context>>>>,
    roster: Roster,
    admins: Admins,
    gremlins: Gremlins,
    air: Air,
    vaults: Vaults,
    database: Option<Database>,
    rotations: Option<Rotations>,
    clocks: Clocks,
    calm_us: u64,
    /// See [`Roster::version`].
    upgrades: Option<u64>,
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nodes").field("history", &self.history).finish_non_exhaustive()
    }
}

impl Nodes {
    /// Nodes whose calm begins at `calm_us`. Clients and operators together may start as many operations as `budget`
    /// allows. For `upgrades` see [`Roster::version`].
    pub fn new(calm_us: u64, budget: Budget, upgrades: Option<u64>) -> Self {
        let roster = Roster::default();
        let (history, operators) = (History::new(budget.clone()), Operators::new(budget.clone()));
        let (admins, gremlins) = (Admins::new(roster.clone(), budget.clone()), Gremlins::new(roster.clone()));
        let (running, air, vaults) = (Arc::default(), Air::default(), Vaults::default());
        let (greedy, listener) = (Greedy::default(), Listener::default());
        Nodes {
            history,
            operators,
            budget,
            greedy,
            listener,
            running,
            roster,
            admins,
            gremlins,
            air,
            vaults,
            database: None,
            rotations: None,
            clocks: Clocks::default(),
            calm_us,
            upgrades,
        }
    }

    /// Adds the database workload of the run with this seed.
    pub fn with_database(self, seed: u64) -> Self {
        Nodes { database: Some(Database::new(seed, self.vaults.clone(), self.budget.clone())), ..self }
    }

    /// Adds CA rotations to the runs of even seeds.
    pub fn with_rotations(self, seed: u64) -> Self {
        Nodes { rotations: seed.is_multiple_of(2).then(Rotations::default), ..self }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<HostId, Arc<Context>>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn version(&self, boot: &Boot) -> &'static str {
        self.roster.version(boot.host, self.upgrades)
    }

    /// The views that the hosts in `up` have of the other nodes.
    fn views(&self, up: &[HostId]) -> BTreeMap<HostId, View> {
        let running = self.running();
        let view = |host: &HostId| {
            let context = running.get(host)?;
            let nodes =
                context.cluster.ledger.read(|state| state.nodes.iter().map(|(id, node)| (*id, node.role)).collect());
            let nodes = is_whole(&context.cluster.ledger).then_some(nodes);
            let alive = context.cluster.membership.active().into_keys().collect();
            let heard = context.cluster.gossip.states().keys().copied().collect();
            let voters = context.cluster.ledger.status().voters.into_iter().collect();
            Some((*host, View { node: context.cluster.me, alive, heard, voters, nodes }))
        };
        up.iter().filter_map(view).collect()
    }

    /// Describes how an expectation is violated, if it is. Returns an error if it names a role that no host has.
    fn judge(&self, expectation: &Expectation, moment: &Moment<'_>) -> Result<Option<String>, String> {
        let Moment { now_us, up, cast, last_leader } = *moment;
        Ok(match expectation {
            Expectation::Leader(other) => match cast.leader {
                _ if *other && last_leader.is_none() => {
                    return Err("no step before this one did anything to a leader".to_owned());
                }
                None => Some("nobody leads".to_owned()),
                Some(leader) if *other && Some(leader) == last_leader => Some(format!("{leader} leads still")),
                Some(_) => None,
            },
            Expectation::Writes(who, wanted) => {
                if now_us > self.calm_us + WRITES_IN_CALM_US {
                    return Err("clients write until 7 s before the end, and then no more".to_owned());
                }
                let hosts = cast.hosts(who, None)?;
                let wrong = hosts.into_iter().find(|host| self.history.has_written(*host, now_us) != *wanted);
                wrong.map(|host| format!("{host} {}", if *wanted { "writes nothing" } else { "writes" }))
            }
            Expectation::Voters(count) => {
                let voters = self.history.ledger(up).map_or(0, |ledger| ledger.status().voters.len());
                (voters != *count).then(|| format!("{voters} vote"))
            }
            Expectation::Term(most) => {
                let term = self.history.ledger(up).map_or(0, |ledger| ledger.status().term);
                (term > *most).then(|| format!("the term is {term}"))
            }
            Expectation::Sees(who, whom, wanted) => {
                let views = self.views(up);
                let pairs = cast.pairs(who, whom)?;
                if let Some((down, _)) = pairs.iter().find(|(one, _)| !views.contains_key(one)) {
                    return Ok(Some(format!("{down} is down and sees nobody")));
                }
                // A host that is down is identified by its last node id.
                let sees =
                    |one: &HostId, other: &HostId| Some(views.get(one)?.alive.contains(&self.roster.node(*other)?));
                let mut wrong = pairs.iter().filter(|(one, other)| sees(one, other) != Some(*wanted));
                wrong.next().map(|(one, other)| format!("{one} {} {other}", if *wanted { "misses" } else { "sees" }))
            }
            Expectation::Machines => {
                let ledger = self.history.ledger(up).ok_or("nobody has a ledger")?;
                self.machine_violations(up, &ledger).into_iter().next()
            }
            Expectation::Volumes => {
                let ledger = self.history.ledger(up).ok_or("nobody has a ledger")?;
                self.operators.spared().or_else(|| ledger.read(|state| self.vaults.lacks(state)))
            }
        })
    }

    /// The database has to run only if the faults have left one node with all its volumes and with room for it.
    /// Copies reserve no CPU, so other machines can fill that node.
    fn machine_violations(&self, up: &[HostId], ledger: &Ledger) -> Vec<String> {
        let must_run = ledger.read(|state| {
            let machines = || state.machines.values().filter(|machine| database::owns(&machine.tenant));
            let is_on = |node| machines().any(|machine| machine.placement.is_some_and(|at| at.node == node));
            self.vaults.intact_nodes(state).into_iter().any(|node| is_on(node) || state.free(node).cpu_millis > 0)
        });
        self.operators.verdict(up, ledger, &|tenant| must_run || !database::owns(tenant))
    }

    /// Creates or joins a cluster, until this host's directory is that of a member.
    async fn enter(&self, boot: &Boot) -> anyhow::Result<()> {
        let installs = self.roster.installs(boot.host);
        let name = if installs == 0 { boot.host.to_string() } else { format!("{}-{installs}", boot.host) };
        let own = Own {
            name: name.parse()?,
            advertise: SocketAddr::new(address(boot.host), PORT),
            zone: String::new(),
            labels: Labels::new(),
            feature_level: feature_level_of(self.version(boot)).unwrap_or(FEATURE_LEVEL),
        };
        if boot.host == FOUNDER && installs == 0 {
            founding::init(&boot.seams, &QuietHost(boot.disk.clone()), &own)?;
            return Ok(());
        }
        let peers: Vec<SocketAddr> = (1..=boot.hosts)
            .map(HostId)
            .filter(|host| *host != boot.host)
            .map(|host| SocketAddr::new(address(host), PORT))
            .collect();
        loop {
            let member = ClusterFile::load(&*boot.seams.disk)?.is_some();
            if member {
                return Ok(());
            }
            let node = NodeKey::load_or_generate(&*boot.seams.disk, &*boot.seams.entropy)?.id();
            self.roster.is(boot.host, node);
            if let Some(token) = self.roster.token(boot.host) {
                let (host, once) = (QuietHost(boot.disk.clone()), Duration::ZERO);
                match founding::join(&boot.seams, &host, &own, &peers, &token, once).await {
                    Ok(_) => {
                        let found = self.roster.admitted(&token, node);
                        found.into_iter().for_each(|found| boot.recorder.violation(&found));
                        return Ok(());
                    }
                    Err(error) => boot.recorder.event(format_args!("not joined: {error}")),
                }
            }
            sleep(RETRY).await;
        }
    }

    /// Creates the join token, unless there is one.
    async fn make_token(&self, boot: &Boot, node: &Node) {
        let context = node.context();
        let ca = { context.cluster.trust.read().unwrap_or_else(PoisonError::into_inner).cas().next().map(Digest::of) };
        let Some(ca) = ca else { return boot.recorder.violation("a founder trusts no CA") };
        let uses = boot.hosts.saturating_sub(1).max(1);
        while !self.roster.has_first() {
            let token = JoinToken { id: TokenId(draw(&*boot.seams.entropy)), secret: draw(&*boot.seams.entropy), ca };
            let create = Command::CreateToken {
                id: token.id,
                secret_hash: token.secret_hash(),
                role: Role::Voter,
                uses: uses as u32,
                ttl_ms: CERTIFICATE_TTL.as_millis() as u64,
            };
            match context.cluster.ledger.write(Actor::fabric(context.cluster.me), None, create).await {
                Ok(_) => self.roster.give_first(token, uses as usize),
                Err(error) => boot.recorder.event(format_args!("no token: {error}")),
            }
        }
    }

    /// Runs a node until its daemon ends. Returns how the world reacts to that.
    async fn run(&self, boot: &Boot) -> anyhow::Result<Ending> {
        self.enter(boot).await?;
        let me = member(&*boot.seams.disk)?;
        let switches = FakeSwitches::new(boot, &self.air);
        let parts = Parts {
            host: Arc::new(QuietHost(boot.disk.clone())),
            runtime: boot.machines.clone(),
            layers: boot.layers.clone(),
            volumes: Arc::new(FakeVolumes::new(self.vaults.clone(), me, boot.recorder.clone(), boot.machines.clone())),
            ports: Arc::new(FakePorts::default()),
            overlay: Overlay::new(me, Plane::new(me, boot.seams.clock.clone()), Box::new(switches)),
            images: Box::new(|_| Arc::new(AllImages)),
            post: Arc::new(self.listener.clone()),
        };
        let listen = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), PORT);
        let snapshot_every = Some(SNAPSHOT_EVERY.start + boot.seed % (SNAPSHOT_EVERY.end - SNAPSHOT_EVERY.start));
        let config = NodeConfig {
            version: self.version(boot),
            listen,
            advertise: None,
            zone: None,
            labels: None,
            ports_kept: BTreeSet::new(),
            snapshot_every,
        };
        let node = Node::start(boot.seams.clone(), parts, config).await?;
        boot.recorder.event(format_args!("node {:?} runs", node.context().cluster.me));
        self.roster.is(boot.host, node.context().cluster.me);
        if boot.host == FOUNDER && self.roster.installs(boot.host) == 0 {
            self.make_token(boot, &node).await;
        }
        self.running().insert(boot.host, node.context().clone());
        let ledger = node.context().cluster.ledger.clone();
        let life = async {
            let ending = self.live(boot, &node).await?;
            if let Ending::Stopped(_) = ending {
                node.stop().await;
            }
            Ok(ending)
        };
        // The ledger is watched until it has stopped, since a stopping node still acts on the entries that it applies.
        tokio::select! {
            biased;
            never = self.history.watch(boot, &ledger) => never,
            ending = life => ending,
        }
    }

    /// Runs clients, operators and the other software at a node until its daemon ends.
    async fn live(&self, boot: &Boot, node: &Node) -> anyhow::Result<Ending> {
        let ledger = &node.context().cluster.ledger;
        let database = async {
            if let Some(database) = &self.database {
                database.work(boot, ledger, &self.roster).await;
            }
        };
        let rotations = async {
            if let Some(rotations) = &self.rotations {
                rotations.work(boot, node, &self.budget, &self.roster).await;
            }
        };
        let work = async {
            tokio::join!(
                self.history.work(boot, ledger),
                self.operators.work(boot, node),
                projects::work(boot, node, &self.budget),
                self.greedy.work(boot, node, (&self.budget, &self.roster)),
                self.listener.work(boot, node),
                self.admins.work(boot, node),
                self.gremlins.work(boot, node),
                self.prove(boot),
                self.clocks.watch(boot, ledger, &self.roster),
                database,
                rotations,
            );
            std::future::pending::<()>().await;
        };
        // The daemon exits when its ledger has stopped, and is restarted.
        Ok(tokio::select! {
            biased;
            reason = ledger.halted() => anyhow::bail!("the ledger has stopped: {reason}"),
            () = self.admins.leave(boot, node) => {
                let me = node.context().cluster.me;
                anyhow::ensure!(self.roster.has_left(me), "{} was removed, and nobody had asked for that", me.short());
                self.roster.reached("left");
                let others = self.roster.others(boot.host).into_iter().filter_map(|(host, _)| self.history.ledger(&[host]));
                let found = others.into_iter().find_map(|ledger| ledger.read(|state| last_copies::left(state, me)));
                found.into_iter().for_each(|found| boot.recorder.violation(&found));
                Ending::Reinstall
            }
            down_us = self.admins.stop(boot, node) => Ending::Stopped(down_us),
            () = work => Ending::Restart,
        })
    }

    /// Notes that a disk's content is good, once a node has run with it for a while.
    async fn prove(&self, boot: &Boot) {
        sleep(PROVEN).await;
        self.roster.is_well(boot.host);
    }
}

/// Keeps in `failures` how many disk operations had failed a while ago: they no longer explain an exit. Never returns.
async fn forget<T>(boot: &Boot, failures: &AtomicU64) -> T {
    loop {
        let now = boot.disk.counts().failures();
        sleep(EXPLAINS).await;
        failures.store(now, Ordering::Relaxed);
    }
}

impl Software for Nodes {
    fn boot(&self, boot: Boot) -> BoxFuture<()> {
        let this = self.clone();
        self.roster.boots(boot.host);
        Box::pin(async move {
            let failures = AtomicU64::new(boot.disk.counts().failures());
            let running = async {
                tokio::select! {
                    biased;
                    ending = this.run(&boot) => ending,
                    never = forget(&boot, &failures) => never,
                }
            };
            let ending = running.await.unwrap_or_else(|error| {
                boot.recorder.event(format_args!("the daemon ends: {error:#}"));
                // A failing disk is a reason for a node to exit. Without such a reason it must keep running.
                if !boot.has_power() || boot.disk.counts().failures() > failures.load(Ordering::Relaxed) {
                    return Ending::Restart;
                }
                let told = format!("{error:#}");
                // A node must refuse corrupted data with a message that says so. Its operator then reinstalls it.
                if this.roster.is_rotten(boot.host) && ["damaged", "corrupted"].iter().any(|word| told.contains(word)) {
                    this.roster.reached("rot-refused");
                    return Ending::Reinstall;
                }
                // The operator follows this advice.
                if told.contains("upgrade this node") {
                    this.roster.is_outdated(boot.host);
                    this.roster.reached("outdated");
                    return Ending::Restart;
                }
                // A panic has already been reported as such.
                if !told.contains("panicked") {
                    boot.recorder.violation(&format!("I8: the node ends: {told}"));
                }
                Ending::Restart
            });
            boot.exit.leave(ending);
        })
    }

    fn ended(&self, host: HostId) {
        self.operators.ended(host);
        self.history.ended(host);
        let gone = self.running().remove(&host);
        drop(gone);
    }

    fn verdict(&self, up: &[HostId]) -> Vec<String> {
        let mut failed = self.history.verdict(up, self.calm_us);
        if up.is_empty() {
            failed.push("I9: no host is up at the end of the calm".to_owned());
        }
        let views = self.views(up);
        let newcomer =
            |(host, view): &(&HostId, &View)| self.roster.installs(**host) > 0 && view.voters.contains(&view.node);
        views.iter().filter(newcomer).for_each(|_| self.roster.reached("voter-replaced"));
        failed.extend(self.gremlins.verdict(up));
        failed.extend(converged::check(&views));
        if let Some(ledger) = self.history.ledger(up) {
            failed.extend(self.machine_violations(up, &ledger));
            failed.extend(self.operators.settled(&ledger));
            for cluster in self.running().values().map(|context| &context.cluster) {
                let trust = cluster.trust.read().unwrap_or_else(PoisonError::into_inner);
                failed.extend(ledger.read(|state| trusted_cas::converged(state, cluster.me, &trust)));
            }
            failed.extend(ledger.read(wishes::check));
            failed.extend(ledger.read(greedy::check));
            failed.extend(ledger.read(|state| self.listener.verdict(state)));
            let alive: BTreeSet<NodeId> = up.iter().filter_map(|host| self.roster.node(*host)).collect();
            failed.extend(ledger.read(|state| self.vaults.spoilt(state, |node| alive.contains(&node))));
            failed.extend(ledger.read(|state| volumes::apart(state, |node| alive.contains(&node))));
        }
        if let Some(first) = failed.first_mut() {
            first.push_str(&self.vaults.explain());
        }
        failed
    }

    fn may_lose(&self, host: HostId, up: &[HostId]) -> bool {
        let gone = self.roster.gone();
        if self.roster.has_others_without_data(host) || up.len() < 3 {
            return false;
        }
        // All lost nodes must have been replaced in every view, so that at most one is missing at a time.
        let ledgers = up.iter().map(|host| self.history.ledger(&[*host]));
        ledgers.into_iter().all(|ledger| {
            ledger.is_some_and(|ledger| {
                let (voters, learned) =
                    (ledger.status().voters, ledger.read(|state| !state.nodes.keys().any(|id| gone.contains(id))));
                learned && voters.len() >= 3 && !voters.iter().any(|id| gone.contains(id))
            })
        })
    }

    fn clock_jumped(&self, host: HostId) {
        self.clocks.record_jump(host, self.history.ledger(&[host]).as_ref());
    }

    fn rotted(&self, host: HostId) {
        self.roster.rotted(host);
        self.roster.node(host).into_iter().for_each(|node| self.vaults.rot(node));
    }

    fn wiped(&self, host: HostId) {
        self.roster.node(host).into_iter().for_each(|node| self.vaults.lose(node));
        self.roster.wiped(host);
    }

    fn leaves(&self, host: HostId) {
        self.roster.leaves(host);
    }

    fn stops(&self, host: HostId, down_us: u64) {
        self.roster.stops(host, down_us);
    }

    fn strikes(&self, strike: Strike) {
        self.operators.expect_strike(strike);
    }

    fn takeovers(&self) -> Vec<Takeover> {
        self.history.takeovers()
    }

    fn judge(&self, running: &[(HostId, Running)], destroyed: &[Destroyed], takeovers: &[Takeover]) -> Option<String> {
        let violation = self.operators.judge(running, destroyed, (takeovers, &self.history.told()));
        violation.or_else(|| self.database.as_ref()?.write(running, &self.roster))
    }

    fn leader(&self, up: &[HostId]) -> Option<HostId> {
        self.history.leader(up)
    }

    fn expect(&self, expectation: &Expectation, moment: &Moment<'_>) -> Option<String> {
        self.judge(expectation, moment).unwrap_or_else(Some)
    }

    fn facts(&self, up: &[HostId]) -> String {
        let leads = self.views(self.history.leader(up).as_slice()).into_iter().next();
        let leads = leads.map_or("nobody leads".to_owned(), |(host, view)| {
            let others = view.alive.iter().filter(|node| **node != view.node).count();
            format!("{host} leads, others alive to it: {others}, voters: {}", view.voters.len())
        });
        let takeovers = self.history.counts().get("takeovers").copied().unwrap_or_default();
        format!("{leads}, takeovers so far: {takeovers}")
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let mut counts = self.history.counts();
        counts.extend(self.operators.counts());
        counts.extend(self.roster.counts());
        counts.extend(self.vaults.counts());
        counts.extend(self.listener.counts());
        counts.insert("garbage".to_owned(), self.gremlins.played());
        counts.insert("frames".to_owned(), self.air.delivered());
        counts
    }
}

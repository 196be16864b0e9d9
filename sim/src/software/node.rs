//! Runs full nodes (bootstrap, join, membership, gossip, ledger, machines), started as the real `main` does but with a
//! simulated clock, disk, network and entropy.
//!
//! The first host creates the cluster and a join token. The others join through any reachable node. Every step is
//! repeated after a crash, as an operator's start script would do.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Labels, Role};
use fabric::{BoxFuture, Digest, JoinToken, NodeId, NodeKey, TokenId, random_bytes};
use netvirt::plane::Plane;
use parking_lot::Mutex;
use raft_store::command::{Actor, Command};
use raft_store::ledger::{HaltKind, Ledger};
use raft_store::limits::{FEATURE_LEVEL, feature_level_of};
use smartnode_cluster::{Cluster, MemberOptions, NodeConfig, init_cluster, join_cluster, member_id};
use smartnode_daemon::{HostServices, Node};
use smartnode_network::Overlay;
use smartnode_settings::cluster_file::ClusterFile;
use tokio::time::sleep;

use crate::actor::{Boot, CheckContext, ExitAction, HostId, Software};
use crate::coverage::LoggedSituations;
use crate::faults::Action;
use crate::invariants::converged::{self, View};
use crate::invariants::migrated_disks::DestroyedCopy;
use crate::invariants::takeovers::Takeover;
use crate::invariants::{deployments, held_level, last_copies, roles, trusted_cas, volumes};
use crate::kernel::RunningMachine;
use crate::net::address;
use crate::ports::FakePorts;
use crate::scenario::{Expectation, Layout, MoveKill, Step, StepError};
use crate::software::admins::Admins;
use crate::software::bills::BillObserver;
use crate::software::budget::Budget;
use crate::software::clocks::ClockObserver;
use crate::software::cluster::PORT;
use crate::software::credits::Credits;
use crate::software::database::{self, Database, ScriptedOperator};
use crate::software::delivery::Delivery;
use crate::software::exits::{exit_kind, expire_failures};
use crate::software::fake_host::{FakeImages, IdleHost};
use crate::software::fuzzer::Fuzzer;
use crate::software::greedy_tenant::{self, GreedyTenant};
use crate::software::held_upgrade::HeldUpgrade;
use crate::software::history::{History, WRITES_IN_CALM_US, is_full_replica};
use crate::software::kv::KvWorkload;
use crate::software::operators::Operators;
use crate::software::projects;
use crate::software::protection::Protection;
use crate::software::role_changes;
use crate::software::roster::Roster;
use crate::software::rotations::Rotations;
use crate::software::sinks::FakeSink;
use crate::software::sites::SiteWorkload;
use crate::software::stationary::{self, Stationary};
use crate::switches::{FakeSwitches, OverlayNet};
use crate::trace_events::NodeStarted;
use crate::volumes::{FakeVolumes, VolumeStore};

const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Time after which a running node has read all that it needs from its disk.
const DISK_VERIFIED_AFTER: Duration = Duration::from_secs(3);
/// Entries between ledger snapshots. Kept small so that each run creates, sends and restores several.
const SNAPSHOT_EVERY: std::ops::Range<u64> = 100..400;
/// How far `expect relayed` looks back.
const RELAYED_WITHIN_US: u64 = 10_000_000;

/// Software that runs a full node and all workloads on each host.
#[derive(Clone)]
pub struct Nodes {
    history: History,
    operators: Operators,
    budget: Budget,
    greedy: GreedyTenant,
    sink: FakeSink,
    running: Arc<Mutex<BTreeMap<HostId, Cluster>>>,
    roster: Roster,
    admins: Admins,
    fuzzer: Fuzzer,
    overlay_net: OverlayNet,
    volume_store: VolumeStore,
    database: Option<Database>,
    stationary: Option<Stationary>,
    rotations: Option<Rotations>,
    held_upgrade: Option<HeldUpgrade>,
    protection: Option<Protection>,
    /// Replaces all other workloads if the cluster is one of several sites.
    site: Option<SiteWorkload>,
    /// Replaces the random operators.
    script: Option<ScriptedOperator>,
    delivery: Option<Delivery>,
    has_streams: bool,
    is_mixed: bool,
    logged: LoggedSituations,
    clocks: ClockObserver,
    bills: BillObserver,
    credits: Credits,
    kv: KvWorkload,
    calm_us: u64,
    /// Selects the restart at which each host is upgraded. See [`Roster::version`].
    upgrade_seed: Option<u64>,
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nodes").field("history", &self.history).finish_non_exhaustive()
    }
}

impl Nodes {
    /// `calm_us` is the start of the fault-free phase. `budget` limits the operations of all workloads. For
    /// `upgrade_seed`, see [`Roster::version`].
    pub fn new(calm_us: u64, budget: Budget, upgrade_seed: Option<u64>) -> Self {
        let roster = Roster::default();
        let (history, operators) = (History::new(budget.clone()), Operators::new(budget.clone()));
        let (admins, fuzzer) = (Admins::new(roster.clone(), budget.clone()), Fuzzer::new(roster.clone()));
        let (running, overlay_net, volume_store) = (Arc::default(), OverlayNet::default(), VolumeStore::default());
        let (greedy, sink) = (GreedyTenant::default(), FakeSink::default());
        Nodes {
            history,
            operators,
            budget,
            greedy,
            sink,
            running,
            roster,
            admins,
            fuzzer,
            overlay_net,
            volume_store,
            database: None,
            stationary: None,
            rotations: None,
            held_upgrade: None,
            protection: None,
            site: None,
            script: None,
            delivery: None,
            has_streams: false,
            is_mixed: false,
            logged: LoggedSituations::default(),
            clocks: ClockObserver::default(),
            bills: BillObserver::default(),
            credits: Credits::default(),
            kv: KvWorkload::default(),
            calm_us,
            upgrade_seed,
        }
    }

    /// Adds the workload of machines without leases if `seed` is odd.
    pub fn with_stationary(self, seed: u64) -> Self {
        Nodes { stationary: (seed % 2 == 1).then(|| Stationary::new(seed, self.budget.clone())), ..self }
    }

    /// Adds the database workload, with its random choices derived from `seed`.
    pub fn with_database(self, seed: u64) -> Self {
        Nodes { database: Some(Database::new(seed, self.volume_store.clone(), self.budget.clone())), ..self }
    }

    /// Prepares the run of a scenario. With a `database`, the script is the only operator.
    pub fn with_script(mut self, database: Option<Layout>, logged: LoggedSituations) -> Self {
        self.admins.adds_workers = false;
        let script = database.map(|it| ScriptedOperator::new(it, self.roster.clone(), self.volume_store.clone()));
        let nodes = if script.is_some() { self.with_database(0) } else { self };
        Nodes { script, logged, ..nodes }
    }

    /// Adds the workloads whose counters a step expects.
    pub fn with_expected_workloads(self, steps: &[Step]) -> Self {
        let expects = |prefix: &str| steps.iter().any(|step| step.expects_counter(prefix));
        let is_mixed = expects(super::architectures::COUNTER_PREFIX);
        let nodes = Nodes { has_streams: expects(super::streams::COUNTER_PREFIX), is_mixed, ..self };
        nodes.with_delivery(expects(super::delivery::COUNTER_PREFIX))
    }

    pub fn with_delivery(self, is_enabled: bool) -> Self {
        Nodes { delivery: is_enabled.then(Delivery::default), ..self }
    }

    pub fn with_hosts(mut self, is_mixed: bool, has_lan: bool) -> Self {
        self.operators.has_lan = has_lan;
        Nodes { is_mixed, ..self }
    }

    /// Adds the CA rotation and role change workloads if `seed` is even.
    pub fn with_rotations(self, seed: u64) -> Self {
        Nodes { rotations: seed.is_multiple_of(2).then(Rotations::default), ..self }
    }

    /// Runs the cluster at the previous release's feature level, while hosts change between both versions.
    pub fn with_held_upgrade(self) -> Self {
        Nodes { held_upgrade: Some(HeldUpgrade::default()), ..self }
    }

    pub fn with_protection(self, has_long_ending: bool) -> Self {
        let (budget, roster, store) = (self.budget.clone(), self.roster.clone(), self.volume_store.clone());
        Nodes { protection: Some(Protection::new(has_long_ending, budget, roster, store)), ..self }
    }

    /// Makes the cluster one of several sites, which share `volume_store`.
    pub(super) fn into_site(self, workload: SiteWorkload, volume_store: VolumeStore) -> Self {
        Nodes { site: Some(workload), volume_store, ..self }
    }

    /// The hosts of this cluster. The first one creates it.
    fn hosts(&self, boot: &Boot) -> Vec<HostId> {
        let all = || (1..=boot.host_count).map(HostId).collect();
        self.site.as_ref().map_or_else(all, |site| site.cluster_hosts(boot.host))
    }

    fn version(&self, boot: &Boot) -> &'static str {
        match &self.held_upgrade {
            Some(upgrade) => upgrade.version(boot),
            None => self.roster.version(boot.host, self.upgrade_seed),
        }
    }

    fn is_upgrade_final(&self) -> bool {
        self.held_upgrade.as_ref().map_or_else(|| self.roster.are_all_upgraded(), HeldUpgrade::is_finalized)
    }

    /// Shares a branch with the disk check, since another branch of `join!` would change the schedule of every seed.
    async fn confirm_disk_and_upgrade(&self, boot: &Boot, cluster: &Cluster) {
        let Some(upgrade) = &self.held_upgrade else { return self.confirm_disk(boot).await };
        tokio::join!(self.confirm_disk(boot), upgrade.run(boot, cluster, &self.roster));
    }

    /// The views that the hosts in `up` have of the other nodes.
    fn views(&self, up: &[HostId]) -> BTreeMap<HostId, View> {
        let running = self.running.lock();
        let view = |host: &HostId| {
            let cluster = running.get(host)?;
            let nodes = cluster.ledger().read(|state| state.nodes.iter().map(|(id, node)| (*id, node.role)).collect());
            let nodes = is_full_replica(cluster.ledger()).then_some(nodes);
            let alive = cluster.membership().active().into_keys().collect();
            let gossiped = cluster.gossip().states().keys().copied().collect();
            let voters = cluster.ledger().status().voters.into_iter().collect();
            Some((*host, View { node: cluster.me(), alive, gossiped, voters, nodes }))
        };
        up.iter().filter_map(view).collect()
    }

    fn has_reached(&self, situation: &str) -> bool {
        self.counts().into_iter().chain(self.logged.counts()).any(|(name, count)| name == situation && count > 0)
    }

    /// Describes how an expectation is violated, if it is. Returns an error if it names a role that no host has.
    fn check_expectation(
        &self,
        expectation: &Expectation,
        context: &CheckContext<'_>,
    ) -> Result<Option<String>, StepError> {
        let CheckContext { now_us, up, roles, last_leader, net } = *context;
        Ok(match expectation {
            Expectation::Leader(other) => match roles.leader {
                _ if *other && last_leader.is_none() => {
                    return Err(StepError::NoPreviousLeader);
                }
                None => Some("no leader".to_owned()),
                Some(leader) if *other && Some(leader) == last_leader => Some(format!("{leader} is still the leader")),
                Some(_) => None,
            },
            Expectation::Writes(group, expected) => {
                if now_us > self.calm_us + WRITES_IN_CALM_US {
                    return Err(StepError::WritesEnded);
                }
                let hosts = roles.resolve(group, None)?;
                let wrong = hosts.into_iter().find(|host| self.history.has_recent_write(*host, now_us) != *expected);
                wrong.map(|host| {
                    format!("{host} {}", if *expected { "has no recent writes" } else { "is still writing" })
                })
            }
            Expectation::Voters(count) => {
                let voters = self.history.first_full_replica(up).map_or(0, |ledger| ledger.status().voters.len());
                (voters != *count).then(|| format!("the voter count is {voters}"))
            }
            Expectation::Term(max) => {
                let term = self.history.first_full_replica(up).map_or(0, |ledger| ledger.status().term);
                (term > *max).then(|| format!("the term is {term}"))
            }
            Expectation::Sees(group, targets, expected) => {
                let views = self.views(up);
                let pairs = roles.pairs(group, targets)?;
                if let Some((down, _)) = pairs.iter().find(|(one, _)| !views.contains_key(one)) {
                    return Ok(Some(format!("observer {down} is down")));
                }
                // A host that is down is identified by its last node id.
                let sees =
                    |one: &HostId, other: &HostId| Some(views.get(one)?.alive.contains(&self.roster.node(*other)?));
                let mut wrong = pairs.iter().filter(|(one, other)| sees(one, other) != Some(*expected));
                wrong
                    .next()
                    .map(|(one, other)| format!("{one} {} {other}", if *expected { "does not see" } else { "sees" }))
            }
            Expectation::Relayed(group) => {
                let since_us = now_us.saturating_sub(RELAYED_WITHIN_US);
                let missing = roles.resolve(group, None)?.into_iter().find(|host| !net.has_relayed_to(*host, since_us));
                missing.map(|host| format!("{host} has no active relay channel"))
            }
            Expectation::Reached(name) => (!self.has_reached(name)).then(|| "it has not occurred".to_owned()),
            Expectation::Database(group) => {
                let expected = group.as_ref().map(|group| roles.resolve(group, None)).transpose()?;
                self.database.as_ref().ok_or(StepError::NoEffect)?.check_host(expected.as_deref())
            }
            Expectation::Primary(_) => Some("the run has no sites".to_owned()),
            Expectation::Machines => {
                let ledger = self.history.first_full_replica(up).ok_or(StepError::NoLedger)?;
                self.machine_violations(up, &ledger).into_iter().next()
            }
            Expectation::Volumes => {
                let ledger = self.history.first_full_replica(up).ok_or(StepError::NoLedger)?;
                self.operators
                    .pending_kill()
                    .or_else(|| ledger.read(|state| self.volume_store.check_latest_writes(state)))
            }
        })
    }

    /// Returns all machine violations. The database is required to run only if some node has all its volumes and enough
    /// capacity. That can fail legitimately: volume copies reserve no CPU, so other machines can fill those nodes.
    fn machine_violations(&self, up: &[HostId], ledger: &Ledger) -> Vec<String> {
        let must_run = ledger.read(|state| {
            let machines = || state.machines.values().filter(|machine| database::owns(&machine.tenant));
            let is_on = |node| machines().any(|machine| machine.placement.is_some_and(|at| at.node == node));
            self.volume_store
                .intact_nodes(state)
                .into_iter()
                .any(|node| is_on(node) || state.free_capacity(node).cpu_millis > 0)
        });
        let is_alive = |node| up.iter().any(|host| self.roster.node(*host) == Some(node));
        let is_blocked = ledger.read(|state| stationary::is_blocked(state, &is_alive));
        self.operators.final_violations(up, ledger, &|tenant| match stationary::owns(tenant) {
            true => !is_blocked,
            false => must_run || !database::owns(tenant),
        })
    }

    /// Bootstraps or joins a cluster, retrying until this host is a member.
    async fn ensure_member(&self, boot: &Boot) -> anyhow::Result<()> {
        let installs = self.roster.reinstall_count(boot.host);
        let name = if installs == 0 { boot.host.to_string() } else { format!("{}-{installs}", boot.host) };
        let identity = MemberOptions {
            name: name.parse()?,
            advertise: SocketAddr::new(address(boot.host), PORT),
            zone: String::new(),
            labels: Labels::new(),
            feature_level: feature_level_of(self.version(boot)).unwrap_or(FEATURE_LEVEL),
        };
        if boot.host == self.hosts(boot)[0] && installs == 0 {
            init_cluster(&boot.seams, &IdleHost::new(boot, false), &identity, 0)?;
            return Ok(());
        }
        let peers: Vec<SocketAddr> = self
            .hosts(boot)
            .into_iter()
            .filter(|host| *host != boot.host)
            .map(|host| SocketAddr::new(address(host), PORT))
            .collect();
        loop {
            let is_member = ClusterFile::load(&*boot.seams.disk)?.is_some();
            if is_member {
                return Ok(());
            }
            let node = NodeKey::load_or_generate(&*boot.seams.disk, &*boot.seams.entropy)?.id();
            self.roster.set_node(boot.host, node);
            if let Some(token) = self.roster.token(boot.host) {
                let (host, no_retry) = (IdleHost::new(boot, false), Duration::ZERO);
                match join_cluster(&boot.seams, &host, &identity, &peers, &token, no_retry).await {
                    Ok(_) => {
                        let violation = self.roster.record_admission(&token, node);
                        violation.into_iter().for_each(|violation| boot.recorder.violation(&violation));
                        return Ok(());
                    }
                    Err(error) => boot.recorder.event(format_args!("failed to join: {error}")),
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Creates the join token, unless there is one.
    async fn create_token(&self, boot: &Boot, node: &Node) {
        let cluster = node.cluster();
        let ca = { cluster.trust().read().cas().next().map(Digest::of) };
        let Some(ca) = ca else { return boot.recorder.violation("the bootstrap node has no trusted CA") };
        let uses = (self.hosts(boot).len() - 1).max(1);
        while !self.roster.has_initial_token() {
            let token = JoinToken {
                id: TokenId(random_bytes(&*boot.seams.entropy)),
                secret: random_bytes(&*boot.seams.entropy),
                ca,
            };
            let create = Command::CreateToken {
                id: token.id,
                secret_hash: token.secret_hash(),
                role: Role::Voter,
                uses: uses as u32,
                ttl_ms: CERTIFICATE_TTL.as_millis() as u64,
            };
            match cluster.ledger().write(Actor::system(cluster.me()), None, create).await {
                Ok(_) => self.roster.set_initial_token(token, uses),
                Err(error) => boot.recorder.event(format_args!("failed to create a token: {error}")),
            }
        }
    }

    /// Runs a node until its daemon exits. Returns what the simulator should do next.
    async fn run(&self, boot: &Boot) -> anyhow::Result<ExitAction> {
        self.ensure_member(boot).await?;
        let me = member_id(&*boot.seams.disk)?;
        let switches = FakeSwitches::new(boot, &self.overlay_net);
        let listed = self.protection.as_ref().and_then(|protection| protection.images.clone());
        let parts = HostServices {
            host: Arc::new(IdleHost::new(boot, self.is_mixed)),
            runtime: boot.machines.clone(),
            layers: boot.layers.clone(),
            volumes: Arc::new(FakeVolumes::new(
                self.volume_store.clone(),
                me,
                boot.recorder.clone(),
                boot.machines.clone(),
            )),
            ports: Arc::new(FakePorts::default()),
            overlay: Overlay::new(me, Plane::new(me, boot.seams.clock.clone()), Box::new(switches)),
            images: Box::new(|_| Arc::new(FakeImages { listed })),
            sink_transport: Arc::new(self.sink.clone()),
        };
        let listen = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), PORT);
        let snapshot_every = Some(SNAPSHOT_EVERY.start + boot.seed % (SNAPSHOT_EVERY.end - SNAPSHOT_EVERY.start));
        let config = NodeConfig {
            version: self.version(boot),
            listen,
            advertise: None,
            zone: None,
            labels: None,
            reserved_ports: BTreeSet::new(),
            transfer_rate: if boot.seed.is_multiple_of(4) { 1 << 20 } else { 0 },
            uses_dnat: !boot.seed.is_multiple_of(7),
            snapshot_every,
            force_upgrade: false,
            waiting: Default::default(),
        };
        self.kv.discard_if_corrupted(boot, &self.roster)?;
        let node = Node::start(boot.seams.clone(), parts, config).await?;
        boot.recorder.event(format_args!("{}", NodeStarted::format(node.cluster().me())));
        self.roster.set_node(boot.host, node.cluster().me());
        if boot.host == self.hosts(boot)[0] && self.roster.reinstall_count(boot.host) == 0 {
            self.create_token(boot, &node).await;
        }
        self.running.lock().insert(boot.host, node.cluster().clone());
        let ledger = node.cluster().ledger().clone();
        let daemon = async {
            let exit_action = self.run_workloads(boot, &node).await?;
            if let ExitAction::Stopped(_) = exit_action {
                node.stop().await;
            }
            Ok(exit_action)
        };
        // The ledger is watched until it has stopped, since a stopping node still acts on the entries that it applies.
        tokio::select! {
            biased;
            never = self.history.watch(boot, &ledger) => never,
            exit_action = daemon => exit_action,
        }
    }

    /// Runs the workloads that this kind of run has.
    async fn drive(&self, boot: &Boot, node: &Node) {
        if let Some(site) = &self.site {
            site.run(boot, node).await;
            return;
        }
        let ledger = node.cluster().ledger();
        let stationary = async {
            if let Some(stationary) = &self.stationary {
                stationary.run(boot, ledger, &self.roster).await;
            }
        };
        let database = async {
            if let Some(database) = &self.database {
                database.run(boot, ledger, &self.roster).await;
            }
        };
        let rotations = async {
            if let Some(rotations) = &self.rotations {
                let (budget, roster) = (&self.budget, &self.roster);
                tokio::join!(
                    rotations.run(boot, node, budget, roster),
                    role_changes::run(boot, node, budget, roster),
                    super::routes::run(boot, ledger, budget, roster),
                    super::domains::run(boot, ledger, budget, roster),
                    super::folders::run(boot, ledger, budget),
                    self.credits.run(boot, ledger, budget),
                    super::constraints::run(boot, ledger, budget, roster)
                );
            }
        };
        self.operators.register(boot, node);
        let operators = async {
            if let (Some(script), Some(database)) = (&self.script, &self.database) {
                tokio::join!(
                    script.run(boot, node),
                    script.watch_switches(ledger),
                    database.check_new_states(boot, ledger),
                    self.admins.watch(boot, node),
                    self.admins.readmit(boot, node)
                );
                return;
            }
            tokio::join!(
                self.operators.run(boot, node),
                projects::run(boot, node, &self.budget, &self.roster),
                self.greedy.run(boot, node, (&self.budget, &self.roster)),
                self.sink.run(boot, node),
                self.admins.run(boot, node),
                super::kernel_ports::run(boot, ledger, &self.roster),
                database,
                stationary,
                rotations,
            );
        };
        tokio::join!(
            self.history.run(boot, ledger),
            operators,
            self.observe_volumes(ledger),
            self.fuzzer.run(boot, node),
            self.confirm_disk_and_upgrade(boot, node.cluster()),
            self.bills.watch(boot, node.cluster()),
            self.sink.watch_run_times(boot),
            self.kv.run(boot, node, &self.roster),
            self.clocks.watch(boot, ledger, &self.roster),
        );
    }

    /// Runs all workloads on a node until its daemon exits.
    async fn run_workloads(&self, boot: &Boot, node: &Node) -> anyhow::Result<ExitAction> {
        let ledger = node.cluster().ledger();
        let streams = async {
            if self.has_streams {
                super::streams::run(boot, node, &self.roster).await;
            } else if self.is_mixed {
                super::architectures::run(boot, ledger, &self.budget, &self.roster).await;
            } else if let Some(delivery) = &self.delivery {
                delivery.run(boot, node, &self.budget, &self.roster).await;
            }
        };
        // Shares a branch too, so that runs without protection keep their schedule.
        let optional = async {
            let Some(protection) = &self.protection else { return streams.await };
            tokio::join!(streams, protection.run(boot, node, &self.admins.drains));
        };
        let work = async {
            tokio::join!(self.drive(boot, node), optional);
            std::future::pending::<()>().await;
        };
        // The daemon exits when its ledger has stopped, and is restarted.
        Ok(tokio::select! {
            biased;
            reason = ledger.wait_halted() => return Err(anyhow::Error::new(reason).context("ledger stopped")),
            () = self.admins.leave_on_request(boot, node) => {
                let me = node.cluster().me();
                anyhow::ensure!(self.roster.was_leave_requested(me), "node {} was removed unexpectedly", me.short());
                self.roster.record_coverage("left");
                self.kv.checker().record_leave(me);
                let others = self.roster.others(boot.host).into_iter().filter_map(|(host, _)| self.history.first_full_replica(&[host]));
                let violation = others.into_iter().find_map(|ledger| ledger.read(|state| last_copies::check_leave(state, me)));
                let violation = violation.or_else(|| crate::invariants::usage_handover::check(node));
                violation.into_iter().for_each(|violation| boot.recorder.violation(&violation));
                ExitAction::Reinstall
            }
            down_us = self.admins.wait_for_stop(boot, node) => ExitAction::Stopped(down_us),
            () = work => ExitAction::Restart,
        })
    }

    async fn observe_volumes(&self, ledger: &Ledger) {
        let mut changes = ledger.changed();
        while changes.changed().await.is_ok() {
            if is_full_replica(ledger) {
                ledger.read(|state| self.volume_store.observe(state));
            }
        }
    }

    /// Marks the disk as healthy once the node has run with it for a while.
    async fn confirm_disk(&self, boot: &Boot) {
        sleep(DISK_VERIFIED_AFTER).await;
        self.roster.mark_healthy(boot.host);
    }
}

impl Software for Nodes {
    fn boot(&self, boot: Boot) -> BoxFuture<()> {
        let this = self.clone();
        self.roster.record_boot(boot.host);
        self.held_upgrade.iter().for_each(|upgrade| upgrade.install(&boot, &self.roster));
        Box::pin(async move {
            let failures = AtomicU64::new(boot.disk.counts().failures());
            let running = async {
                tokio::select! {
                    biased;
                    exit_action = this.run(&boot) => exit_action,
                    never = expire_failures(&boot, &failures) => never,
                }
            };
            let exit_action = running.await.unwrap_or_else(|error| {
                boot.recorder.event(format_args!("daemon exited: {error:#}"));
                // A power cut or a recent disk failure is a valid reason to exit.
                if !boot.has_power() || boot.disk.counts().failures() > failures.load(Ordering::Relaxed) {
                    return ExitAction::Restart;
                }
                let kind = exit_kind(&error);
                // A node must refuse corrupted data with an error that says so. Its operator then reinstalls it.
                if this.roster.is_corrupted(boot.host) && kind == HaltKind::Corrupt {
                    this.roster.record_coverage("rot-refused");
                    return ExitAction::Reinstall;
                }
                // The error asks for an upgrade, so upgrade the host as an operator would.
                if kind == HaltKind::Outdated {
                    this.roster.upgrade(boot.host);
                    this.roster.record_coverage("outdated");
                    return ExitAction::Restart;
                }
                // The panic hook has already reported any panic.
                if kind != HaltKind::Panicked {
                    boot.recorder.violation(&format!("I8: daemon exited unexpectedly: {error:#}"));
                }
                ExitAction::Restart
            });
            boot.exit.request(exit_action);
        })
    }

    fn on_boot_ended(&self, host: HostId) {
        self.operators.on_exit(host);
        self.history.on_exit(host);
        self.admins.drains.on_exit(host);
        let removed = self.running.lock().remove(&host);
        drop(removed);
    }

    fn due_actions(&self, now_us: u64) -> Vec<Action> {
        let scripted = self.script.iter().flat_map(ScriptedOperator::take_faults);
        scripted.chain(self.protection.as_ref().and_then(|protection| protection.due_action(now_us))).collect()
    }

    fn on_action(&self, action: &Action) {
        if let (Action::Request(request), Some(script)) = (action, &self.script) {
            script.enqueue(*request);
        }
    }

    fn earliest_end_us(&self) -> u64 {
        let protection_us = self.protection.as_ref().map_or(0, |protection| protection.end_us(self.calm_us));
        self.admins.drains.running().end_us(self.calm_us).max(protection_us)
    }

    fn final_violations(&self, up: &[HostId]) -> Vec<String> {
        let mut violations = Vec::from_iter(self.admins.drains.running().check());
        violations.extend(self.history.final_violations(up, self.calm_us));
        if up.is_empty() {
            violations.push("I9: no host is up after the fault-free phase".to_owned());
        }
        let views = self.views(up);
        let is_reinstalled_voter = |(host, view): &(&HostId, &View)| {
            self.roster.reinstall_count(**host) > 0 && view.voters.contains(&view.node)
        };
        views.iter().filter(is_reinstalled_voter).for_each(|_| self.roster.record_coverage("voter-replaced"));
        violations.extend(self.fuzzer.final_violations(up));
        violations.extend(converged::check(&views));
        violations.extend(self.kv.checker().check());
        if let Some(ledger) = self.history.first_full_replica(up) {
            violations.extend(self.machine_violations(up, &ledger));
            violations.extend(self.operators.check_final(&ledger));
            for cluster in self.running.lock().values() {
                violations.extend(self.bills.final_violation(cluster));
                let trust = cluster.trust().read();
                violations.extend(ledger.read(|state| roles::check_converged(state, cluster.me(), cluster.role())));
                violations.extend(ledger.read(|state| trusted_cas::check_converged(state, cluster.me(), &trust)));
            }
            violations.extend(ledger.read(|state| self.script.as_ref()?.final_violation(state)));
            let level = ledger.read(|state| state.settings.feature_level);
            self.roster.record_coverage(&format!("feature-level-{level}"));
            if self.is_upgrade_final() {
                violations.extend(ledger.read(|state| held_level::check_final(state, self.held_upgrade.is_some())));
            }
            violations.extend(ledger.read(|state| self.volume_store.check_lost_writes(state)));
            violations.extend(ledger.read(deployments::check));
            violations.extend(ledger.read(crate::invariants::needed_images::check));
            violations.extend(ledger.read(greedy_tenant::check));
            violations.extend(ledger.read(|state| self.credits.final_violation(state)));
            violations.extend(ledger.read(|state| self.delivery.as_ref()?.final_violation(state)));
            let replica = self.running.lock().values().find(|cluster| cluster.me() == ledger.node()).cloned();
            violations.extend(replica.iter().flat_map(|cluster| self.sink.final_violations(cluster)));
            let alive: BTreeSet<NodeId> = up.iter().filter_map(|host| self.roster.node(*host)).collect();
            violations.extend(ledger.read(|state| self.volume_store.check_copies(state, |node| alive.contains(&node))));
            violations.extend(ledger.read(|state| volumes::check_colocation(state, |node| alive.contains(&node))));
        }
        if let Some(first) = violations.first_mut() {
            first.push_str(&self.volume_store.diagnostics());
        }
        violations
    }

    fn can_lose_disk(&self, host: HostId, up: &[HostId]) -> bool {
        let lost = self.roster.lost_nodes();
        if self.roster.has_others_without_data(host) || up.len() < 3 {
            return false;
        }
        // Every replica must have removed all previously lost nodes, so that at most one node is missing at a time.
        let ledgers = up.iter().map(|host| self.history.first_full_replica(&[*host]));
        ledgers.into_iter().all(|ledger| {
            ledger.is_some_and(|ledger| {
                let (voters, all_removed) =
                    (ledger.status().voters, ledger.read(|state| !state.nodes.keys().any(|id| lost.contains(id))));
                all_removed && voters.len() >= 3 && !voters.iter().any(|id| lost.contains(id))
            })
        })
    }

    fn clock_jumped(&self, host: HostId) {
        self.clocks.record_jump(host, self.history.first_full_replica(&[host]).as_ref());
    }

    fn disk_corrupted(&self, host: HostId) {
        self.kv.checker().record_disk_loss(self.roster.node(host));
        self.roster.mark_corrupted(host);
        self.roster.node(host).into_iter().for_each(|node| self.volume_store.inject_bit_rot(node));
    }

    fn disk_wiped(&self, host: HostId) {
        self.kv.checker().record_disk_loss(self.roster.node(host));
        self.roster.node(host).into_iter().for_each(|node| self.volume_store.lose_disk(node));
        self.roster.record_wipe(host);
    }

    fn request_leave(&self, host: HostId) {
        self.roster.request_leave(host);
    }

    fn request_stop(&self, host: HostId, down_us: u64) {
        self.roster.request_stop(host, down_us);
    }

    fn kill_during_move(&self, kill: MoveKill) {
        self.operators.queue_kill(kill);
    }

    fn takeovers(&self) -> Vec<Takeover> {
        self.history.drain_takeovers()
    }

    fn check_machines(
        &self,
        running: &[(HostId, RunningMachine)],
        destroyed: &[DestroyedCopy],
        takeovers: &[Takeover],
    ) -> Option<String> {
        let violation = self.operators.check_step(running, destroyed, (takeovers, &self.history.drain_disk_events()));
        let violation = violation.or_else(|| self.stationary.as_ref()?.check(running, &self.roster));
        let torn = self.database.as_ref().and_then(|database| database.check(running, &self.roster));
        self.volume_store.write_all(running, |host| self.roster.node(host));
        violation.or(torn).or_else(|| self.protection.as_ref()?.check_machines(running))
    }

    fn leader(&self, up: &[HostId]) -> Option<HostId> {
        self.history.leader(up)
    }

    fn check_expectation(&self, expectation: &Expectation, context: &CheckContext<'_>) -> Option<String> {
        self.check_expectation(expectation, context).unwrap_or_else(|error| Some(error.to_string()))
    }

    fn state_summary(&self, up: &[HostId]) -> String {
        let leader = self.views(self.history.leader(up).as_slice()).into_iter().next();
        let leader = leader.map_or("no leader".to_owned(), |(host, view)| {
            let others = view.alive.iter().filter(|node| **node != view.node).count();
            format!("leader: {host}, live peers: {others}, voters: {}", view.voters.len())
        });
        let takeovers = self.history.counts().get("takeovers").copied().unwrap_or_default();
        format!("{leader}, takeovers: {takeovers}")
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let mut counts = self.history.counts();
        counts.extend(self.operators.counts().into_iter().chain(self.roster.counts()));
        counts.extend(self.volume_store.counts());
        counts.extend(self.sink.counts());
        counts.insert("garbage".to_owned(), self.fuzzer.sent_count());
        counts.extend(self.overlay_net.counts());
        counts
    }
}

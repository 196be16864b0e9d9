//! Simulates an administrator on every node, using the same methods as the admin port. Administrators create tokens for
//! reinstalled hosts, remove those hosts' old nodes, drain and uncordon nodes, make nodes leave, and retry exhausted
//! tokens.

use std::sync::Arc;
use std::time::Duration;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Capacity, NodeRecord, Role};
use fabric::{Code, JoinToken, NodeId, TokenId, random_bytes};
use parking_lot::Mutex;
use raft_store::command::{Actor, Command, SettingCommand};
use raft_store::ledger::LedgerError;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use smartnode_api_types::backend::{NewToken, OperationState};
use smartnode_api_types::types::{DrainNode, LeaveCluster};
use smartnode_daemon::Node;
use tokio::time::{sleep, timeout};

use crate::actor::{Boot, HostId};
use crate::invariants::disruption_budget::BudgetChecker;
use crate::invariants::drains::due_steps;
use crate::software::budget::Budget;
use crate::software::drains::Drains;
use crate::software::handles::{has_stale_view, root_write};
use crate::software::roster::Roster;

/// Delay between an administrator's iterations.
const PAUSE_MS: std::ops::Range<u64> = 300..1_200;
/// Probability per iteration of draining a node.
const DRAIN_CHANCE: f64 = 0.02;
const CONCURRENT_DRAIN_CHANCE: f64 = 0.3;
const FORCE_CHANCE: f64 = 0.3;
const TOKEN_REUSE_CHANCE: f64 = 0.05;
/// Downtime that a stopping daemon announces. Must be shorter than the fault-free phase, because each new leader waits
/// the full time again.
const ANNOUNCED_DOWNTIME: Duration = Duration::from_secs(10);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Probability that a reinstalled host rejoins as a worker, given at least `VOTERS_MIN` other voters.
const WORKER_CHANCE: f64 = 0.3;
const VOTERS_MIN: usize = 3;
/// Downtime of a daemon that restarts in a new role.
const RESTART_US: u64 = 200_000;
/// Probability of removing a cordon before the fault-free phase.
const UNCORDON_CHANCE: f64 = 0.2;
/// Automatic balancing is enabled if the boot's seed is a multiple of this number.
const BALANCE_ONE_IN: u64 = 3;
const BALANCE_AFTER_MS: u64 = 2_000;

/// The administrator workload. Clones share state.
#[derive(Debug, Clone)]
pub struct Admins {
    roster: Roster,
    budget: Budget,
    /// Whether a reinstalled host may rejoin as a worker. A script's expectations must not depend on that chance.
    pub(super) adds_workers: bool,
    pub(super) drains: Drains,
    disruptions: Arc<Mutex<BudgetChecker>>,
}

impl Admins {
    /// `budget` limits the total number of operations.
    pub fn new(roster: Roster, budget: Budget) -> Self {
        Admins { roster, budget, adds_workers: true, drains: Drains::default(), disruptions: Arc::default() }
    }

    /// Runs on one node until its daemon exits.
    pub async fn run(&self, boot: &Boot, node: &Node) {
        tokio::join!(self.administer(boot, node), self.watch(boot, node));
    }

    /// Follows the drains that others start.
    pub async fn watch(&self, boot: &Boot, node: &Node) {
        tokio::join!(self.drains.run(boot, node), self.follow_ledger(boot, node));
    }

    /// Only lets the hosts that have left join again.
    pub async fn readmit(&self, boot: &Boot, node: &Node) {
        loop {
            sleep(Duration::from_secs(1)).await;
            self.issue_token(boot, node, false).await;
        }
    }

    /// Records the machine steps that become due, and checks the disruption budgets.
    async fn follow_ledger(&self, boot: &Boot, node: &Node) {
        let ledger = node.cluster().ledger();
        let mut changes = ledger.changed();
        while changes.changed().await.is_ok() {
            let steps = ledger.read(due_steps);
            self.drains.running().record_steps(steps, boot.recorder.world_us());
            if ledger.read(|state| state.services.values().any(|service| !service.options.evictions.is_empty())) {
                self.roster.record_coverage("replica-evicted");
            }
            let mut checker = self.disruptions.lock();
            if let Some(violation) = ledger.read(|state| checker.check(state, &super::service::tenant())) {
                return boot.recorder.violation(&violation);
            }
        }
    }

    /// Steps that let other hosts rejoin continue in the fault-free phase.
    async fn administer(&self, boot: &Boot, node: &Node) {
        let mut rng = StdRng::seed_from_u64(boot.seed ^ 2);
        loop {
            sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
            if has_stale_view(node) {
                self.roster.record_coverage("stale-view");
            }
            self.remove_lost_node(boot, node, &mut rng).await;
            let as_worker = rng.random_bool(WORKER_CHANCE) && self.adds_workers;
            self.issue_token(boot, node, as_worker).await;
            let is_fault_free = boot.recorder.world_us() >= boot.calm_us;
            let uncordons = match is_fault_free {
                true => !self.drains.running().contains(node.cluster().name().as_str()),
                false => rng.random_bool(UNCORDON_CHANCE),
            };
            if uncordons && self.has_stale_cordon(boot, node) {
                let result = node.requests().cordon(&root_write(node), node.cluster().name().as_str(), false).await;
                boot.recorder.event(format_args!("admin uncordon: {:?}", result.map(drop).map_err(|f| f.refusal.code)));
            }
            self.toggle_balancing(boot, node, is_fault_free).await;
            if !is_fault_free && rng.random_bool(DRAIN_CHANCE) && self.budget.try_spend() {
                for _ in 0..=u8::from(rng.random_bool(CONCURRENT_DRAIN_CHANCE)) {
                    self.drain(boot, node, &mut rng).await;
                }
            }
            if !is_fault_free && rng.random_bool(TOKEN_REUSE_CHANCE) && self.budget.try_spend() {
                self.reuse_token(boot, node).await;
            }
        }
    }

    /// With 50% probability, removes one node whose data is lost from the cluster.
    async fn remove_lost_node(&self, boot: &Boot, node: &Node, rng: &mut StdRng) {
        let lost = self.roster.lost_nodes();
        let member = node
            .cluster()
            .ledger()
            .read(|state| lost.into_iter().filter(|id| state.nodes.contains_key(id)).choose(rng));
        let Some(id) = member.filter(|_| rng.random_bool(0.5)) else { return };
        let result = node.requests().remove_node(&root_write(node), &id.to_string(), true).await;
        boot.recorder.event(format_args!("admin remove node {}: {:?}", id.short(), result.map_err(|f| f.refusal.code)));
    }

    /// Creates a token for a host that waits for one.
    async fn issue_token(&self, boot: &Boot, node: &Node, as_worker: bool) {
        let Some(host) = self.roster.take_waiting_host() else { return };
        let role =
            if as_worker && self.roster.other_voter_count(host) >= VOTERS_MIN { Role::Worker } else { Role::Voter };
        self.roster.set_role(host, role);
        let token = NewToken { role, ttl_ms: CERTIFICATE_TTL.as_millis() as u64, uses: 1 };
        let created = node.requests().create_token(&root_write(node), token).await;
        boot.recorder.event(format_args!(
            "admin create token for {host}: {:?}",
            created.as_ref().map(|created| created.id.parse::<TokenId>().expect("a valid token id"))
        ));
        match created.map(|created| created.token.parse::<JoinToken>()) {
            Ok(Ok(token)) => self.roster.set_token(host, token),
            Ok(Err(error)) => boot.recorder.violation(&format!("failed to parse a newly created token: {error}")),
            Err(_) => {}
        }
    }

    /// Whether this node is still cordoned although it is not leaving and runs no operation other than moves.
    fn has_stale_cordon(&self, boot: &Boot, node: &Node) -> bool {
        let cordoned = node
            .cluster()
            .ledger()
            .read(|state| state.nodes.get(&node.cluster().me()).is_some_and(|node| node.cordoned));
        let operations = node.requests().operations().list();
        let busy = operations.iter().any(|view| view.state == OperationState::Running && view.kind != "move");
        cordoned && !busy && !self.roster.is_leaving(boot.host)
    }

    /// Enables automatic balancing in some runs, and disables it in the fault-free phase, because a machine still
    /// moving at the end of the run would count as missing.
    async fn toggle_balancing(&self, boot: &Boot, node: &Node, is_fault_free: bool) {
        let ledger = node.cluster().ledger();
        let is_on = ledger.read(|state| state.settings.extension.balance_after_ms.is_some());
        let enable = !is_fault_free && !is_on && boot.host == HostId(1) && boot.seed.is_multiple_of(BALANCE_ONE_IN);
        let disable = is_fault_free && is_on;
        if !(enable || disable) {
            return;
        }
        let command = SettingCommand::Balance { after_ms: enable.then_some(BALANCE_AFTER_MS) };
        let result = ledger.write(Actor::system(node.cluster().me()), None, Command::Setting(Box::new(command))).await;
        boot.recorder.event(format_args!("admin set balancing to {enable}: {:?}", result.map(|applied| applied.index)));
    }

    /// Drains a random node.
    async fn drain(&self, boot: &Boot, node: &Node, rng: &mut StdRng) {
        let target =
            node.cluster().ledger().read(|state| state.nodes.values().map(|node| node.name.clone()).choose(rng));
        let Some(name) = target else { return };
        let force = rng.random_bool(FORCE_CHANCE);
        let options = DrainNode { force, cold: force, ..DrainNode::default() };
        let started = node.migrator().drain(&root_write(node), name.as_str(), options).await;
        boot.recorder.event(format_args!("admin drain {name}: {:?}", started.map(drop).map_err(|f| f.refusal.code)));
    }

    /// Tries to admit a fake node with an exhausted token, which must fail.
    async fn reuse_token(&self, boot: &Boot, node: &Node) {
        let Some(token) = self.roster.exhausted_token() else { return };
        let public_key: [u8; 32] = random_bytes(&*boot.seams.entropy);
        let id = NodeId::from_public_key(&public_key);
        let name = format!("nobody-{}", id.short()).parse().expect("a valid name");
        let record = NodeRecord {
            capacity: Capacity { cpu_millis: 1_000, memory_bytes: 1 << 30, disk_bytes: 1 << 30 },
            address: node.cluster().advertise().to_string(),
            cordoned: true,
            ..NodeRecord::new((id, public_key), name, Role::Worker)
        };
        let admit = Command::AdmitNode { token: token.id, secret_hash: token.secret_hash(), node: Box::new(record) };
        let result = node.cluster().ledger().write(Actor::system(node.cluster().me()), None, admit).await;
        boot.recorder
            .event(format_args!("join with an exhausted token: {:?}", result.as_ref().map(|applied| applied.index)));
        match result {
            Err(LedgerError::Refused(refusal)) if refusal.code == Code::TokenUsedUp => {
                self.roster.record_coverage("used-token-refused");
            }
            Err(_) => {}
            Ok(_) => self
                .roster
                .record_admission(&token, id)
                .into_iter()
                .for_each(|violation| boot.recorder.violation(&violation)),
        }
    }

    /// Makes this node leave on request. Returns once it has left or was removed.
    pub async fn leave_on_request(&self, boot: &Boot, node: &Node) {
        let poll_requests = async {
            loop {
                sleep(Duration::from_millis(200)).await;
                if self.roster.is_leaving(boot.host) {
                    self.try_leaving(boot, node).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = node.cluster().shutdown().cancelled() => {}
            () = node.cluster().transport().wait_removed() => {}
            () = poll_requests => {}
        }
    }

    /// Waits for a stop request or a role change, and announces the downtime. Returns the downtime in microseconds.
    pub async fn wait_for_stop(&self, boot: &Boot, node: &Node) -> u64 {
        let mut role_changed = node.change_role();
        loop {
            let restart = timeout(Duration::from_millis(200), &mut role_changed).await.ok().map(|()| RESTART_US);
            let Some(down_us) = restart.or_else(|| self.roster.requested_stop(boot.host)) else { continue };
            let announced = timeout(ANNOUNCE_TIMEOUT, node.agent().lease().begin_absence(ANNOUNCED_DOWNTIME)).await;
            boot.recorder
                .event(format_args!("daemon stop requested; downtime announced: {}", matches!(announced, Ok(Ok(())))));
            return down_us;
        }
    }

    /// Makes one attempt to leave the cluster. Returns only if the attempt fails, after cancelling the leave request.
    async fn try_leaving(&self, boot: &Boot, node: &Node) {
        let started = node.migrator().leave(&root_write(node), LeaveCluster::default()).await;
        boot.recorder.event(format_args!(
            "admin leave: {:?}",
            started.as_ref().map(|view| view.id).map_err(|f| &f.refusal.code)
        ));
        let Ok(view) = started else { return self.roster.cancel_leave(boot.host) };
        loop {
            sleep(Duration::from_millis(100)).await;
            let current = node.requests().operations().list().into_iter().find(|other| other.id == view.id);
            if let Some(failed) =
                current.filter(|view| matches!(view.state, OperationState::Failed | OperationState::Cancelled))
            {
                boot.recorder.event(format_args!("failed to leave: {:?}", failed.error));
                return self.roster.cancel_leave(boot.host);
            }
        }
    }
}

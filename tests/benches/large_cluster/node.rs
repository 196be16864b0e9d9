//! A light node: the real ledger and scheduler, and an agent that confirms its machines without running them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use fabric::limits::LEASE_RENEW_INTERVAL;
use fabric::model::{MachineRecord, NodeRecord, Role};
use fabric::{
    Clock, Disk, GossipStates, HostUdp, KernelClock, KernelEntropy, Members, NodeId, Peer, Reason, Refusal, RpcRouter,
    Seams, Supplements,
};
use futures_util::future::join_all;
use raft_store::command::{Actor, Command, Outcome};
use raft_store::ledger::{Ledger, LedgerConfig};
use raft_store::limits::FEATURE_LEVEL;
use raft_store::state::Topic;
use smartnode_cluster::{LEDGER_RETRY_DELAY, OwnerState};
use smartnode_scheduler::{ClusterView, Inventory, Scheduler, VolumeLocality};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};

use super::network::{Link, Network};

pub(super) struct Node {
    pub ledger: Ledger,
    pub runtime: Handle,
    role: Role,
    locality: Arc<dyn VolumeLocality>,
    tasks: JoinSet<()>,
}

impl Node {
    pub(super) fn start(
        record: &NodeRecord,
        network: &Arc<Network>,
        disk: Arc<dyn Disk>,
        runtime: Handle,
    ) -> Result<Self> {
        let (id, role, address) = (record.id, record.role, record.address.clone());
        let seams =
            Seams { clock: Arc::new(KernelClock), entropy: Arc::new(KernelEntropy), disk, udp: Arc::new(HostUdp) };
        let config = LedgerConfig { node: id, address, role, must_exist: false, max_feature_level: FEATURE_LEVEL };
        let mut router = RpcRouter::default();
        let registration = Ledger::register(&mut router);
        network.connect(id, router, runtime.clone());
        let link = Arc::new(Link { network: network.clone(), me: Peer { id, role } });
        let ledger = runtime.block_on(registration.start(config, seams, link, network.clone()))?;
        Ok(Node { ledger, runtime, role, locality: Arc::new(NoVolumes), tasks: JoinSet::new() })
    }

    pub(super) fn start_tasks(&mut self, network: &Arc<Network>) {
        let view = LightView { ledger: self.ledger.clone(), network: network.clone() };
        self.tasks.spawn_on(confirm_machines(view.clone()), &self.runtime);
        self.tasks.spawn_on(renew_leases(self.ledger.clone()), &self.runtime);
        if self.role == Role::Voter {
            let scheduler = Scheduler::new(view);
            scheduler.set_locality(Arc::downgrade(&self.locality));
            for task in scheduler.tasks() {
                self.tasks.spawn_on(task, &self.runtime);
            }
        }
    }

    /// Stops the node's work. Its memory is freed only on drop, which would otherwise slow down the failover.
    pub(super) fn halt(&mut self) {
        self.tasks.abort_all();
        let ledger = self.ledger.clone();
        self.tasks.spawn_on(async move { ledger.close().await }, &self.runtime);
    }

    /// Waits until [`Node::halt`] has closed the ledger's files.
    pub(super) fn join(mut self) {
        while self.runtime.block_on(self.tasks.join_next()).is_some() {}
    }
}

fn ticks(first: Duration, period: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + first, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

async fn confirm_machines(view: LightView) {
    let me = view.ledger.node();
    let mut changes = view.ledger.watch(&[Topic::Node(me)]);
    let mut retries = ticks(Duration::ZERO, LEDGER_RETRY_DELAY);
    loop {
        let confirm = |machine: &MachineRecord| {
            let placement = machine.placement.filter(|placement| !placement.confirmed)?;
            Some(Command::Confirm { machine: machine.id, epoch: placement.epoch })
        };
        let commands: Vec<Command> = view.ledger.read(|state| state.machines_on(me).filter_map(confirm).collect());
        let mut writes = Vec::new();
        for command in commands {
            writes.push(view.ledger.write(Actor::system(me), None, command));
        }
        let results = join_all(writes).await;
        let last = results.iter().flatten().map(|applied| applied.index).max();
        while let Some(index) = last
            && view.ledger.wait_applied(index).await.is_err()
        {
            retries.tick().await;
        }
        if results.iter().any(Result::is_err) {
            retries.tick().await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn renew_leases(ledger: Ledger) {
    // Real nodes do not all start at once.
    let mut renewals = ticks(LEASE_RENEW_INTERVAL * u32::from(ledger.node().0[0]) / 256, LEASE_RENEW_INTERVAL);
    loop {
        renewals.tick().await;
        let _ = ledger.renew_lease().await;
    }
}

#[derive(Clone)]
struct LightView {
    ledger: Ledger,
    network: Arc<Network>,
}

#[async_trait]
impl ClusterView for LightView {
    fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.network.members.subscribe()
    }

    fn gossiped(&self) -> (Arc<GossipStates>, Arc<Supplements>) {
        Default::default()
    }

    fn owner_states(&self) -> BTreeMap<NodeId, OwnerState> {
        let members = self.network.members.borrow().clone();
        let state_of = |node: &NodeId| if members.contains_key(node) { OwnerState::Alive } else { OwnerState::Dead };
        self.ledger.read(|state| state.nodes.keys().map(|node| (*node, state_of(node))).collect())
    }

    fn boottime(&self) -> Duration {
        KernelClock.boottime()
    }

    async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        let applied = self.ledger.write(Actor::system(self.ledger.node()), None, command).await?;
        let _ = timeout(Duration::from_secs(1), self.ledger.wait_applied(applied.index)).await;
        Ok(applied.outcome)
    }

    async fn stopped(&self) {
        std::future::pending::<()>().await;
    }
}

/// The benchmark's machines have no volumes.
struct NoVolumes;

#[async_trait]
impl VolumeLocality for NoVolumes {
    fn nodes_with_volumes(&self, _: &MachineRecord, inventory: &Inventory) -> Inventory {
        inventory.clone()
    }

    async fn nodes_in_sync(&self, _: &MachineRecord, inventory: &Inventory) -> Inventory {
        inventory.clone()
    }

    fn waiting_reason(&self, _: &MachineRecord, _: &Inventory) -> Option<Reason> {
        None
    }

    async fn newest_first(&self, _: &MachineRecord, candidates: Vec<NodeId>) -> Vec<NodeId> {
        candidates
    }
}

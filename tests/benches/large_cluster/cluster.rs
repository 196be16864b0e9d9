//! Starts, fills and observes a cluster of light nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use fabric::model::{Desired, MachineRecord};
use fabric::{Disk, HostDirectory, MachineId, NodeId};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use raft_store::command::{Actor, Command};
use raft_store::ledger::LedgerRole;
use raft_store::state::State;
use smartnode_tests::poll;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::disk::MemoryDisk;
use super::network::Network;
use super::node::Node;
use super::workload::{self, REPLICA_NODES, REPLICAS, SERVICES_PER_TENANT};
use crate::ProgressLog;

pub(super) const WORKER_THREAD: &str = "workers";
/// Each node with a replica has its own thread, like a daemon. The workers share these.
const WORKER_THREADS: usize = 8;
/// Workers that download their first view at the same time.
const STARTING_WORKERS: usize = 8;
const CLIENTS: usize = 64;
const WAIT_LIMIT: Duration = Duration::from_secs(300);

fn new_runtime(name: &str, threads: usize) -> Result<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build()?)
}

pub(super) struct LightCluster {
    /// The live nodes by number.
    pub nodes: BTreeMap<usize, Node>,
    pub network: Arc<Network>,
    halted: BTreeMap<usize, Node>,
    runtimes: BTreeMap<usize, Runtime>,
    worker_runtime: Runtime,
    directory: TempDir,
}

impl LightCluster {
    /// Forms a cluster with `services` services, of which the first `running` have their machines.
    pub(super) fn new(log: &ProgressLog, nodes: usize, services: usize, running: usize) -> Result<Self> {
        let mut cluster = LightCluster {
            nodes: BTreeMap::new(),
            network: Arc::default(),
            halted: BTreeMap::new(),
            runtimes: BTreeMap::new(),
            worker_runtime: new_runtime(WORKER_THREAD, WORKER_THREADS)?,
            directory: tempfile::Builder::new().prefix("smartnode-test-").tempdir()?,
        };
        cluster.start(0)?;
        cluster.fill(nodes, services, running)?;
        log.info(&format!("recorded {} machines", running * REPLICAS));
        (1..REPLICA_NODES).try_for_each(|at| cluster.start(at))?;
        cluster.wait_for_raft();
        (0..REPLICA_NODES).for_each(|at| cluster.wait_current(at));
        log.info("all replicas are current");
        for at in REPLICA_NODES..nodes {
            cluster.start(at)?;
            let earlier = &cluster.nodes[&(at - STARTING_WORKERS)].ledger;
            let has_view = || earlier.read(|state| state.nodes.contains_key(&earlier.node()));
            poll::within("a worker has its view", WAIT_LIMIT, || has_view().then_some(()));
        }
        (REPLICA_NODES..nodes).for_each(|at| cluster.wait_current(at));
        cluster.nodes.values_mut().for_each(|node| node.start_tasks(&cluster.network));
        Ok(cluster)
    }

    /// Writes the initial records while the first node is alone, which saves applying them on every replica.
    fn fill(&self, nodes: usize, services: usize, running: usize) -> Result<()> {
        let Node { ledger, runtime, .. } = &self.nodes[&0];
        runtime.block_on(ledger.init(Actor::system(ledger.node()), workload::init_cluster()))?;
        self.write_all((1..nodes).map(workload::admit_node).collect())?;
        self.write_all((0..services / SERVICES_PER_TENANT).map(workload::create_tenant).collect::<Result<_>>()?)?;
        let ids: Vec<NodeId> = (0..nodes).map(|at| workload::node_record(at).id).collect();
        let placed = (0..running).zip(ids.chunks(REPLICAS).cycle());
        self.write_all(placed.map(|(service, nodes)| vec![workload::add_replicas(service, nodes)]).collect())?;
        let state = self.state();
        let confirm = |machine: &MachineRecord| {
            let command = Command::Confirm { machine: machine.id, epoch: machine.epoch };
            Some(ledger.write(Actor::system(machine.placement?.node), None, command))
        };
        let writes = stream::iter(state.machines.values().filter_map(confirm)).buffer_unordered(4 * CLIENTS);
        let confirmed: Vec<_> = runtime.block_on(writes.try_collect())?;
        ensure!(confirmed.len() == running * REPLICAS, "only {} machines were placed", confirmed.len());
        let index = self.state().settings.index;
        Ok(runtime.block_on(ledger.checkpoint(index, Some(index)))?)
    }

    pub(super) fn start(&mut self, at: usize) -> Result<()> {
        let (disk, runtime): (Arc<dyn Disk>, _) = if at < REPLICA_NODES {
            let path = self.directory.path().join(at.to_string());
            std::fs::create_dir_all(&path)?;
            self.runtimes.insert(at, new_runtime(&format!("replica{at}"), 1)?);
            (Arc::new(HostDirectory::open(&path)?), self.runtimes[&at].handle().clone())
        } else {
            (Arc::new(MemoryDisk::default()), self.worker_runtime.handle().clone())
        };
        self.nodes.insert(at, Node::start(&workload::node_record(at), &self.network, disk, runtime)?);
        Ok(())
    }

    /// Starts a node that was killed, and waits until its ledger is current.
    pub(super) fn restart(&mut self, at: usize) -> Result<()> {
        self.start(at)?;
        self.wait_current(at);
        self.nodes.get_mut(&at).context("the node is not running")?.start_tasks(&self.network);
        Ok(())
    }

    /// Fails nodes at once. Returns their machines.
    pub(super) fn kill(&mut self, numbers: &[usize]) -> Vec<MachineId> {
        let (state, ids) = (self.state(), numbers.iter().map(|at| self.nodes[at].ledger.node()).collect::<Vec<_>>());
        self.network.disconnect(&ids);
        for (at, mut node) in numbers.iter().filter_map(|at| self.nodes.remove_entry(at)) {
            node.halt();
            self.halted.insert(at, node);
        }
        ids.iter().flat_map(|node| state.machines_on(*node)).map(|machine| machine.id).collect()
    }

    /// Frees the memory and files of the nodes that were killed.
    pub(super) fn release_killed(&mut self) {
        for (at, node) in std::mem::take(&mut self.halted) {
            node.join();
            self.runtimes.remove(&at);
        }
    }

    /// Waits for a leader, and announces the Raft members as gossip would.
    pub(super) fn leader(&self) -> usize {
        let leads = |(_, node): &(&usize, &Node)| node.ledger.raft_role() == LedgerRole::Leader;
        let ((at, node), _) = poll::within("a node leads", WAIT_LIMIT, || {
            // A deposed leader may not have noticed yet.
            self.nodes.range(..REPLICA_NODES).filter(leads).max_by_key(|(_, node)| node.ledger.status().term)
        });
        let (status, alive) = (node.ledger.status(), self.network.members.borrow().clone());
        let mut members = [status.voters, status.standbys].concat();
        members.retain(|member| alive.contains_key(member));
        members.sort_by_key(|member| *member != node.ledger.node());
        *self.network.ledger_nodes.lock() = members;
        *at
    }

    pub(super) fn state(&self) -> State {
        self.nodes[&self.leader()].ledger.read(State::clone)
    }

    /// Unlike [`LightCluster::state`], includes every acknowledged write even if the leader has just changed.
    pub(super) fn current_state(&self) -> State {
        let at = self.leader();
        self.wait_current(at);
        self.nodes[&at].ledger.read(State::clone)
    }

    pub(super) fn term(&self) -> u64 {
        self.nodes[&self.leader()].ledger.status().term
    }

    /// Sends the sequences concurrently, and the commands of each in order.
    pub(super) fn write_all(&self, sequences: Vec<Vec<Command>>) -> Result<()> {
        let Node { ledger, runtime, .. } = &self.nodes[&self.leader()];
        let send = |commands: Vec<Command>| async move {
            for command in commands {
                ledger.write(Actor::system(ledger.node()), None, command).await?;
            }
            anyhow::Ok(())
        };
        runtime.block_on(stream::iter(sequences).map(send).buffer_unordered(CLIENTS).try_collect::<()>())
    }

    pub(super) fn wait_for_raft(&self) {
        poll::within("Raft has five voters and two standbys", WAIT_LIMIT, || {
            let status = self.nodes[&self.leader()].ledger.status();
            (!status.is_reconfiguring && (status.voters.len(), status.standbys.len()) == (5, 2)).then_some(())
        });
    }

    /// Waits for a linearizable read, as a daemon does at startup.
    pub(super) fn wait_current(&self, at: usize) {
        let Node { ledger, runtime, .. } = &self.nodes[&at];
        poll::within("a node's ledger is current", WAIT_LIMIT, || runtime.block_on(ledger.linearizable()).ok());
    }

    /// Waits until live nodes have confirmed these machines.
    pub(super) fn wait_confirmed(&self, mut machines: Vec<MachineId>) {
        let alive = self.network.members.borrow().clone();
        let is_done = |machine: &MachineRecord| {
            machine.desired != Desired::Running
                || machine.placement.is_some_and(|at| at.confirmed && alive.contains_key(&at.node))
        };
        poll::within("the machines are confirmed", WAIT_LIMIT, || {
            let state = self.state();
            while machines.last().and_then(|id| state.machines.get(id)).is_some_and(is_done) {
                machines.pop();
            }
            machines.is_empty().then_some(())
        });
    }
}

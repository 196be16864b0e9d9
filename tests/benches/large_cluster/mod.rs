//! The real ledger, feed and scheduler on 500 light nodes in one process, with 100 machines per node.
//! `SMARTNODE_BENCH_NODES` sets a smaller size.

mod cluster;
mod disk;
mod network;
mod node;
mod workload;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use fabric::MachineId;
use fabric::model::Desired;
use raft_store::command::{Actor, Command, LabelPatch};
use raft_store::ledger::Ledger;
use smartnode_tests::report::{Row, Summary};
use tokio::task::JoinSet;

use self::cluster::{LightCluster, WORKER_THREAD};
use self::workload::{MACHINES_PER_NODE, REPLICA_NODES, REPLICAS, SERVICES_PER_TENANT, ZONES};
use crate::ProgressLog;
use crate::growth::{cpu_ms, size_from_env};
use crate::idle::pause;

const SETTLE_TIME: Duration = Duration::from_secs(2);
const IDLE_WINDOW: Duration = Duration::from_secs(5);
const SINGLE_CREATES: usize = 40;
const FAILOVER_ROUNDS: usize = 2;
/// The default `requests` limit admits 20 writes per second at each node.
const TENANT_WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The resources that the whole cluster used during one phase.
struct Cost {
    seconds: f64,
    writes: f64,
    kilobytes: f64,
    cpu_ms: f64,
    /// The part of `cpu_ms` that workers used.
    worker_cpu_ms: f64,
}

fn worker_cpu_ms() -> Result<f64> {
    let mut nanoseconds = 0.0;
    for task in std::fs::read_dir("/proc/self/task")?.flatten() {
        let read = |name: &str| std::fs::read_to_string(task.path().join(name)).unwrap_or_default();
        if read("comm").trim() == WORKER_THREAD {
            nanoseconds +=
                read("schedstat").split(' ').next().unwrap_or_default().parse::<f64>().context("schedstat")?;
        }
    }
    Ok(nanoseconds / 1e6)
}

struct Run<'a> {
    log: &'a ProgressLog,
    cluster: LightCluster,
    nodes: usize,
    rows: Vec<Row>,
}

impl Run<'_> {
    fn measure(&mut self, phase: &str, work: impl FnOnce(&mut LightCluster) -> Result<()>) -> Result<Cost> {
        let (index, worker_before) = (self.cluster.state().settings.index, worker_cpu_ms()?);
        self.cluster.network.traffic.lock().clear();
        let (before, start) = (cpu_ms(std::process::id())?, Instant::now());
        work(&mut self.cluster)?;
        let (seconds, cpu_ms) = (start.elapsed().as_secs_f64(), cpu_ms(std::process::id())? - before);
        let traffic = self.cluster.network.traffic.lock().clone();
        let kilobytes = traffic.values().map(|it| it.bytes as f64 / 1e3).sum();
        let (writes, worker_cpu_ms) =
            ((self.cluster.state().settings.index - index) as f64, worker_cpu_ms()? - worker_before);
        let kinds = traffic.iter().map(|(kind, it)| format!("{kind}: {} calls, {} kB", it.calls, it.bytes / 1000));
        self.log.info(&format!(
            "{phase}: {seconds:.2} s, {writes} writes, CPU {cpu_ms:.0} ms (workers {worker_cpu_ms:.0}), term {}; RPC {}",
            self.cluster.term(),
            kinds.collect::<Vec<_>>().join("; ")
        ));
        Ok(Cost { seconds, writes, kilobytes, cpu_ms, worker_cpu_ms })
    }

    fn add_row(&mut self, id: &str, title: &str, unit: &str, samples: Vec<f64>, note: String) {
        let title = format!("{} light nodes, {} machines: {title}", self.nodes, self.nodes * MACHINES_PER_NODE);
        let mut row = Row::new(&format!("large-{id}"), &title, unit, &[]);
        row.ours = samples;
        row.add_note(note);
        self.rows.push(row);
    }

    fn place_machines(&mut self, services: std::ops::Range<usize>) -> Result<()> {
        let (count, total) = (services.len() * REPLICAS, services.end * REPLICAS);
        let cost = self.measure("place", |cluster| {
            cluster.write_all(services.map(|service| vec![workload::add_replicas(service, &[])]).collect())?;
            let machines: Vec<MachineId> = cluster.current_state().machines.keys().copied().collect();
            ensure!(machines.len() == total, "only {} machines were created", machines.len());
            cluster.wait_confirmed(machines);
            Ok(())
        })?;
        let note = format!(
            "{}. All light nodes share one process, without QUIC, gossip or containers. {REPLICA_NODES} have a full \
             replica, and the rest are workers. Each network has {} machines",
            self.describe_spread(),
            SERVICES_PER_TENANT * REPLICAS
        );
        let title = format!("time to create, place and confirm the last {count}");
        self.add_row("place", &title, "s", vec![cost.seconds], note);
        Ok(())
    }

    fn describe_spread(&self) -> String {
        let state = self.cluster.state();
        let counts = self.cluster.nodes.values().map(|node| state.machine_count_on(node.ledger.node()) as f64);
        let Summary { min, max, .. } = Summary::of(&counts.collect::<Vec<_>>());
        format!("Nodes end with {min} to {max} machines")
    }

    fn measure_writes(&mut self) -> Result<()> {
        (0..self.nodes).for_each(|at| self.cluster.wait_current(at));
        pause("the nodes settle", SETTLE_TIME);
        let idle = self.measure("idle", |_| {
            pause("the cluster is idle", IDLE_WINDOW);
            Ok(())
        })?;
        let busy = self.measure("single creates", |cluster| {
            for number in 0..SINGLE_CREATES {
                let (id, create) = workload::create_machine(number, workload::tenant(number), Desired::Running);
                cluster.write_all(vec![vec![create]])?;
                cluster.wait_confirmed(vec![id]);
            }
            pause("the feed delivers the last changes", SETTLE_TIME);
            Ok(())
        })?;
        let per_write = |of: fn(&Cost) -> f64| (of(&busy) - of(&idle) * busy.seconds / idle.seconds) / busy.writes;
        let note = format!(
            "Machines are created, placed and confirmed one at a time. Excludes {:.0} kB/s of idle traffic",
            idle.kilobytes / idle.seconds
        );
        self.add_row("bytes", "payload that all nodes send per write", "kB", vec![per_write(|it| it.kilobytes)], note);
        let note = format!(
            "Workers use {:.1} ms of it. Excludes the idle usage of all nodes, {:.0} % of a core",
            per_write(|it| it.worker_cpu_ms),
            idle.cpu_ms / 10.0 / idle.seconds
        );
        self.add_row("cpu", "CPU time of all nodes per write", "ms", vec![per_write(|it| it.cpu_ms)], note);
        Ok(())
    }

    fn fail_nodes(&mut self, phase: &str, numbers: &[usize]) -> Result<(f64, usize)> {
        let mut count = 0;
        let cost = self.measure(phase, |cluster| {
            let lost = cluster.kill(numbers);
            count = lost.len();
            cluster.wait_confirmed(lost);
            Ok(())
        })?;
        ensure!(count > 0, "the failed nodes had no machines");
        Ok((cost.seconds, count))
    }

    /// Fails the leader and a worker in each round. In every second round, a tenant writes at its limit.
    fn measure_failovers(&mut self) -> Result<()> {
        let (machine, create) = workload::create_machine(SINGLE_CREATES, workload::tenant(0), Desired::Stopped);
        self.cluster.write_all(vec![vec![create]])?;
        let (mut quiet, mut busy, mut restarts) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..2 * FAILOVER_ROUNDS {
            let (leader, worker, is_busy) = (self.cluster.leader(), REPLICA_NODES + round, round % 2 == 1);
            let (mut writers, accepted) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
            for (_, node) in self.cluster.nodes.range(..REPLICA_NODES).filter(|(at, _)| is_busy && **at != leader) {
                writers.spawn_on(write_as_tenant(node.ledger.clone(), machine, accepted.clone()), &node.runtime);
            }
            pause("the load builds up", SETTLE_TIME / 2);
            let (seconds, _) =
                self.fail_nodes(if is_busy { "busy failover" } else { "failover" }, &[leader, worker])?;
            let samples = if is_busy { &mut busy } else { &mut quiet };
            samples.push(seconds);
            ensure!(!is_busy || accepted.load(Ordering::Relaxed) > 0, "the tenant's writes were rejected");
            drop(writers);
            self.cluster.release_killed();
            restarts.push(self.measure("restart", |cluster| cluster.restart(leader))?.seconds);
            self.cluster.restart(worker)?;
            self.cluster.wait_for_raft();
        }
        let note = "Until other nodes have confirmed their machines. Excludes failure detection".to_owned();
        self.add_row("failover", "time to recover from losing the leader and a worker", "s", quiet, note);
        let note = format!("The tenant sends 20 writes per second through each of {} nodes", REPLICA_NODES - 1);
        self.add_row("failover-busy", "the same beside a tenant that writes at its limit", "s", busy, note);
        let note = "From opening its files to its first linearizable read. A voter that was replaced meanwhile also \
                    downloads the ledger"
            .to_owned();
        self.add_row("restart", "time to restart a voter", "s", restarts, note);
        Ok(())
    }

    fn lose_zone(&mut self) -> Result<()> {
        let zone: Vec<usize> = (self.cluster.leader() % ZONES..self.nodes).step_by(ZONES).collect();
        let (seconds, count) = self.fail_nodes("zone", &zone)?;
        let title = format!("time to recover from losing the leader's zone of {} nodes", zone.len());
        let note = format!("{count} machines move. {}. Excludes failure detection", self.describe_spread());
        self.add_row("zone", &title, "s", vec![seconds], note);
        Ok(())
    }
}

/// Writes at a fixed rate without waiting for responses, so that writes pile up during an election.
async fn write_as_tenant(ledger: Ledger, machine: MachineId, accepted: Arc<AtomicU64>) {
    let (mut ticks, mut writes) = (tokio::time::interval(TENANT_WRITE_INTERVAL), JoinSet::new());
    for number in 0..u64::MAX {
        ticks.tick().await;
        let actor = Actor { node: ledger.node(), subject: "token".into(), tenant: Some(workload::tenant(0)) };
        let value = format!("{}-{number}", ledger.node().short());
        let patch = LabelPatch { set: [("version".to_owned(), value)].into(), remove: Vec::new() };
        let (ledger, accepted) = (ledger.clone(), accepted.clone());
        writes.spawn(async move {
            let result =
                ledger.write(actor, None, Command::UpdateLabels { machine, patch, expected_revision: None }).await;
            accepted.fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
        });
    }
}

pub(crate) fn bench_large_cluster(log: &ProgressLog) -> Result<Vec<Row>> {
    let nodes = size_from_env("SMARTNODE_BENCH_NODES", 500)?;
    ensure!(
        (20..=500).contains(&nodes) && nodes.is_multiple_of(REPLICAS),
        "SMARTNODE_BENCH_NODES must be 20, 30, ... or 500"
    );
    let services = nodes * MACHINES_PER_NODE / REPLICAS;
    let running = services - services / 5;
    let mut run = Run { log, cluster: LightCluster::new(log, nodes, services, running)?, nodes, rows: Vec::new() };
    log.info(&format!("{nodes} nodes are running"));
    run.place_machines(running..services)?;
    run.measure_writes()?;
    run.measure_failovers()?;
    run.lose_zone()?;
    let (state, created) = (run.cluster.current_state(), services * REPLICAS + SINGLE_CREATES + 1);
    ensure!(state.machines.len() == created, "{} of {created} machines remain", state.machines.len());
    state.check_invariants()?;
    let survivors: Vec<usize> = run.cluster.nodes.keys().copied().collect();
    run.cluster.kill(&survivors);
    run.cluster.release_killed();
    Ok(run.rows)
}

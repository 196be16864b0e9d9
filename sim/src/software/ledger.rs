//! Tests the ledger and transport without the membership layer. Every node counts as alive, and the ledger chooses its
//! voters itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Capacity, NodeRecord, Role};
use fabric::{BoxFuture, ClusterId, Digest, NodeId, RpcRouter, TokenId, Transport};
use raft_store::command::{Actor, Ca, Command};
use raft_store::ledger::{GossipHints, Ledger, LedgerConfig, LedgerError, StartError};
use raft_store::limits::FEATURE_LEVEL;

use crate::actor::{Boot, ExitAction, HostId, Software};
use crate::invariants::takeovers::Takeover;
use crate::software::budget::Budget;
use crate::software::cluster::Cluster;
use crate::software::history::History;

/// Reports every node as alive.
struct AllAlive(BTreeSet<NodeId>);

impl GossipHints for AllAlive {
    fn alive(&self) -> BTreeSet<NodeId> {
        self.0.clone()
    }
    fn ledger_nodes(&self) -> Vec<NodeId> {
        self.0.iter().copied().collect()
    }
    fn possible_replicas(&self) -> BTreeSet<NodeId> {
        self.0.clone()
    }
    fn feature_level(&self, _: NodeId) -> Option<u32> {
        Some(FEATURE_LEVEL)
    }
}

/// Software that runs only a ledger replica and its client on each host.
#[derive(Debug)]
pub struct Ledgers {
    cluster: Arc<Cluster>,
    history: History,
    calm_us: u64,
}

impl Ledgers {
    /// `calm_us` is the start of the fault-free phase. `budget` limits the clients' operations.
    pub fn new(cluster: Cluster, calm_us: u64, budget: Budget) -> Self {
        Ledgers { cluster: Arc::new(cluster), history: History::new(budget), calm_us }
    }
}

fn node_record(cluster: &Cluster, host: HostId) -> Option<NodeRecord> {
    let credentials = cluster.credentials.get(&host)?;
    let key = (credentials.id(), credentials.key.public_key());
    Some(NodeRecord {
        capacity: Capacity { cpu_millis: 4_000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 },
        address: cluster.address(host).to_string(),
        ..NodeRecord::new(key, host.to_string().parse().ok()?, Role::Voter)
    })
}

/// The first host creates the cluster and admits the others. Each step may be repeated after a crash.
async fn bootstrap(cluster: &Cluster, boot: &Boot, ledger: &Ledger) -> Result<(), LedgerError> {
    let actor = Actor::system(ledger.node());
    let Some(node) = node_record(cluster, boot.host) else { return Ok(()) };
    let (token, secret_hash) = (TokenId([1; 8]), Digest([1; 32]));
    let ttl_ms = CERTIFICATE_TTL.as_millis() as u64;
    let init = Command::InitCluster {
        cluster_id: ClusterId([1; 16]),
        feature_level: FEATURE_LEVEL,
        ca: Ca { cert_der: cluster.ca.cert_der().to_vec(), key_pkcs8: cluster.ca.key_pkcs8() },
        node: Box::new(node),
        tenant: "default".parse().expect("a valid name"),
    };
    ledger.init(actor.clone(), init).await?;
    let create =
        Command::CreateToken { id: token, secret_hash, role: Role::Voter, uses: boot.host_count as u32, ttl_ms };
    let created = ledger.write(actor.clone(), None, create).await;
    boot.recorder.event(format_args!("token: {:?}", created.map(|created| created.index)));
    for host in (2..=boot.host_count).map(HostId) {
        let Some(node) = node_record(cluster, host) else { continue };
        let admit = Command::AdmitNode { token, secret_hash, node: Box::new(node) };
        let admitted = ledger.write(actor.clone(), None, admit).await?;
        boot.recorder.event(format_args!("admitted {host} at {}", admitted.index));
    }
    Ok(())
}

async fn start(cluster: &Cluster, boot: &Boot) -> anyhow::Result<(Transport, Ledger)> {
    let mut router = RpcRouter::default();
    let registration = Ledger::register(&mut router);
    let transport = cluster.start_transport(boot, router)?;
    let address = cluster.address(boot.host).to_string();
    let config = LedgerConfig {
        node: transport.id(),
        address,
        role: Role::Voter,
        must_exist: false,
        max_feature_level: FEATURE_LEVEL,
    };
    let environment = Arc::new(AllAlive(cluster.ids().into_values().collect()));
    let started = registration.start(config, boot.seams.clone(), Arc::new(transport.clone()), environment).await;
    Ok((transport, started.map_err(|error: StartError| anyhow::Error::from(error))?))
}

impl Software for Ledgers {
    fn boot(&self, boot: Boot) -> BoxFuture<()> {
        let (cluster, history) = (self.cluster.clone(), self.history.clone());
        Box::pin(async move {
            let failures = boot.disk.counts().failures();
            let (_transport, ledger) = match start(&cluster, &boot).await {
                Ok(started) => started,
                Err(error) if !boot.has_power() => {
                    return boot.recorder.event(format_args!("lost power during startup: {error:#}"));
                }
                // A disk failure makes the process exit, and systemd would restart it.
                Err(error) if boot.disk.counts().failures() > failures => {
                    boot.recorder.event(format_args!("failed to start: {error:#}"));
                    return boot.exit.request(ExitAction::Restart);
                }
                Err(error) => return boot.recorder.violation(&format!("failed to start: {error:#}")),
            };
            if boot.host == HostId(1) {
                while let Err(error) = bootstrap(&cluster, &boot, &ledger).await {
                    boot.recorder.event(format_args!("failed to bootstrap the cluster: {error}"));
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                }
            }
            let work = async { tokio::join!(history.watch::<()>(&boot, &ledger), history.run(&boot, &ledger)).0 };
            tokio::select! {
                biased;
                reason = ledger.wait_halted() => {
                    boot.recorder.event(format_args!("ledger stopped: {reason}"));
                    boot.exit.request(ExitAction::Restart);
                }
                () = work => {}
            }
        })
    }

    fn on_boot_ended(&self, host: HostId) {
        self.history.on_exit(host);
    }

    fn final_violations(&self, up: &[HostId]) -> Vec<String> {
        self.history.final_violations(up, self.calm_us)
    }

    fn takeovers(&self) -> Vec<Takeover> {
        self.history.drain_takeovers()
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        self.history.counts()
    }
}

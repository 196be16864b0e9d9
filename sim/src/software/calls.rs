//! Tests the transport alone: hosts with known addresses send each other RPCs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::{BoxFuture, Rpc, RpcKind, RpcRouter, Transport};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::actor::{Boot, HostId, Software};
use crate::report::tally;
use crate::software::cluster::Cluster;

/// An RPC number that smartnode itself does not use.
const ECHO: RpcKind = 60_000;

#[derive(Debug, Default)]
struct CallCounts {
    calls: u64,
    succeeded: u64,
    /// Time of the last successful call for each (from, to) pair, in microseconds.
    last_success_us: BTreeMap<(HostId, HostId), u64>,
}

/// Hosts that call each other.
#[derive(Debug)]
pub struct EchoCalls {
    cluster: Arc<Cluster>,
    counts: Arc<Mutex<CallCounts>>,
    calm_us: u64,
}

impl EchoCalls {
    /// `calm_us` is the start of the fault-free phase.
    pub fn new(cluster: Cluster, calm_us: u64) -> Self {
        EchoCalls { cluster: Arc::new(cluster), counts: Arc::default(), calm_us }
    }
}

async fn run_echo_client(cluster: &Cluster, transport: &Transport, boot: &Boot, counts: &Mutex<CallCounts>) {
    let ids = cluster.ids();
    for count in 0..=u64::MAX {
        let to = HostId((boot.host.0 + count) % boot.host_count + 1);
        let request = vec![count as u8; 1 + (count as usize * 97) % 5_000];
        let response = transport.call(ids[&to], ECHO, request.clone(), Duration::from_secs(2)).await;
        boot.recorder.event(format_args!("call {count} to {to}: {:?}", response.as_ref().map(Vec::len)));
        counts.lock().calls += 1;
        match response {
            Ok(response) if response == request => {
                let mut counts = counts.lock();
                counts.succeeded += 1;
                counts.last_success_us.insert((boot.host, to), boot.recorder.world_us());
            }
            Ok(_) => boot.recorder.violation(&format!("echo response from {to} differs from the request")),
            Err(_) => {}
        }
        sleep(Duration::from_millis(70)).await;
    }
}

impl Software for EchoCalls {
    fn boot(&self, boot: Boot) -> BoxFuture<()> {
        let (cluster, counts) = (self.cluster.clone(), self.counts.clone());
        Box::pin(async move {
            let mut router = RpcRouter::default();
            router.on(ECHO, |_, body| async move { Ok(body) });
            match cluster.start_transport(&boot, router) {
                Ok(transport) => run_echo_client(&cluster, &transport, &boot, &counts).await,
                Err(error) => boot.recorder.violation(&format!("failed to start the transport: {error}")),
            }
        })
    }

    fn on_boot_ended(&self, _: HostId) {}

    fn final_violations(&self, up: &[HostId]) -> Vec<String> {
        let counts = self.counts.lock();
        let pairs = up.iter().flat_map(|from| up.iter().map(move |to| (*from, *to)));
        let silent =
            |pair: &(HostId, HostId)| counts.last_success_us.get(pair).is_none_or(|at_us| *at_us <= self.calm_us);
        pairs
            .filter(silent)
            .map(|(from, to)| format!("no call from {from} to {to} succeeded in the fault-free phase"))
            .collect()
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let counts = self.counts.lock();
        tally([("calls", counts.calls), ("answered", counts.succeeded)])
    }
}

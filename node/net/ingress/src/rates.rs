//! Request rates. Ingress nodes report them to voters and standbys, which use them for autoscaling and show them in
//! lists.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::Role;
use fabric::{MachineId, NodeId, Peer, Refusal, Rpc, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Cluster, Starting, decode_message, require_started};
use smartnode_http_proxy::table::Table;
use tokio::time::Instant;

use crate::handle::Ingress;

/// Reports an ingress node's request rates to a voter or standby. The response holds the sum over all ingress nodes.
pub(crate) const RATES: RpcKind = 335;
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a report stays valid.
const REPORT_TTL: Duration = Duration::from_secs(16);
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// A report lists at most this many machines and at most this many domains.
const ENTRIES_MAX: usize = 10_000;

/// Requests per 1,000 seconds, for the machines and domains that received any.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct RatesV1 {
    /// Whether this message carries rates. False in a read-only request, or a response sent before any report arrived.
    pub has_data: bool,
    pub machines: Vec<(MachineId, u64)>,
    pub hosts: Vec<(String, u64)>,
}
pub type Rates = RatesV1;

records!(RatesV1 = (397, 1));

impl RatesV1 {
    pub(crate) fn sum(reports: &[&Rates]) -> Self {
        let machines = reports.iter().flat_map(|rates| rates.machines.iter().copied());
        let hosts = reports.iter().flat_map(|rates| rates.hosts.iter().cloned());
        Rates { has_data: true, machines: sum_by_key(machines), hosts: sum_by_key(hosts) }
    }

    /// Total requests per 1,000 seconds to the given machines. Used for autoscaling.
    pub fn total_for_machines<'a>(&self, machines: impl Iterator<Item = &'a MachineId>) -> u64 {
        let rate = |machine: &MachineId| self.machines.binary_search_by_key(machine, |(key, _)| *key).ok();
        machines.filter_map(rate).map(|at| self.machines[at].1).sum()
    }

    /// Sets every machine's rate to 1. Workers are trusted to report which machines are in use, but not how heavily.
    fn with_activity_only(mut self) -> Self {
        self.machines.iter_mut().for_each(|(_, rate)| *rate = 1);
        self
    }

    /// Requests per 1,000 seconds to a domain.
    pub fn rate_for_host(&self, host: &str) -> u64 {
        let found = self.hosts.binary_search_by(|(key, _)| key.as_str().cmp(host));
        found.map_or(0, |at| self.hosts[at].1)
    }
}

/// The latest report from each ingress node.
#[derive(Debug, Default)]
pub struct RateReports(Mutex<BTreeMap<NodeId, (Instant, Rates)>>);

impl RateReports {
    pub fn record(&self, node: NodeId, rates: Rates) {
        let mut reports = self.0.lock();
        reports.retain(|_, (at, _)| at.elapsed() < REPORT_TTL);
        if rates.has_data {
            reports.insert(node, (Instant::now(), rates));
        }
    }

    /// Per-machine rates at one ingress node.
    pub fn rates_at_node(&self, node: NodeId) -> Vec<(MachineId, u64)> {
        let reports = self.0.lock();
        reports
            .get(&node)
            .filter(|(at, _)| at.elapsed() < REPORT_TTL)
            .map_or_else(Vec::new, |(_, it)| it.machines.clone())
    }

    /// The sum over all ingress nodes, sorted by machine and by host. `None` if this node has no unexpired report.
    pub fn total(&self) -> Option<Rates> {
        let reports = self.0.lock();
        let valid: Vec<&Rates> =
            reports.values().filter(|(at, _)| at.elapsed() < REPORT_TTL).map(|(_, rates)| rates).collect();
        (!valid.is_empty()).then(|| Rates::sum(&valid))
    }
}

fn sum_by_key<K: Ord>(rates: impl Iterator<Item = (K, u64)>) -> Vec<(K, u64)> {
    let mut sums = BTreeMap::new();
    for (key, rate) in rates {
        let sum: &mut u64 = sums.entry(key).or_default();
        *sum = sum.saturating_add(rate);
    }
    sums.into_iter().collect()
}

/// Converts counters to rates.
#[derive(Debug)]
pub(crate) struct RateMeter<K> {
    since: Instant,
    counts: BTreeMap<K, u64>,
}

impl<K: Ord + Clone> Default for RateMeter<K> {
    fn default() -> Self {
        RateMeter { since: Instant::now(), counts: BTreeMap::new() }
    }
}

impl<K: Ord + Clone> RateMeter<K> {
    /// The increase per 1,000 seconds since the last call, for the counters that increased.
    pub(crate) fn sample(&mut self, counts: BTreeMap<K, u64>) -> Vec<(K, u64)> {
        let millis = self.since.elapsed().as_millis().max(1) as u64;
        let increase = counts.iter().filter_map(|(key, count)| {
            let before = self.counts.get(key).copied().unwrap_or(0);
            let increase = count.saturating_sub(before);
            (increase > 0).then(|| (key.clone(), increase.saturating_mul(1_000_000) / millis))
        });
        let increase = increase.take(ENTRIES_MAX).collect();
        *self = RateMeter { since: Instant::now(), counts };
        increase
    }
}

/// Serves [`RATES`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Ingress>) {
    router.on_with(RATES, starting, serve);
}

async fn serve(starting: Starting<Ingress>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let rates: Rates = decode_message(&body)?;
    let ingress = require_started(&starting)?;
    let reports = &ingress.rates;
    if peer.role == Role::Worker {
        reports.record(peer.id, rates.with_activity_only());
        return Ok(wire::encode(&Rates::default()));
    }
    reports.record(peer.id, rates);
    Ok(wire::encode(&reports.total().unwrap_or_default()))
}

/// Converts the counters of a routing table to rates.
#[derive(Debug, Default)]
pub(crate) struct TableMeter {
    machines: RateMeter<MachineId>,
    hosts: RateMeter<String>,
}

impl TableMeter {
    pub(crate) fn sample(&mut self, table: &Table) -> Rates {
        let requests = table.targets().map(|it| (it.endpoint.machine, it.load.total_requests())).collect();
        // Count machines with open requests as in use: a WebSocket is a single request that may last for days.
        let busy = table.targets().filter(|it| it.load.in_flight() > 0).map(|it| (it.endpoint.machine, 1));
        let machines = sum_by_key(self.machines.sample(requests).into_iter().chain(busy));
        let responses = table.hosts.iter().map(|(host, vhost)| (host.clone(), vhost.metrics.total())).collect();
        Rates { has_data: true, machines, hosts: self.hosts.sample(responses) }
    }
}

/// Sends the local rates to all voters and standbys.
pub(crate) async fn broadcast(cluster: &Cluster, reports: &RateReports, rates: Rates) {
    reports.record(cluster.me(), rates.clone());
    let (status, body) = (cluster.ledger().status(), wire::encode(&rates));
    let members = status.voters.iter().chain(&status.standbys).filter(|member| **member != cluster.me());
    // A node that misses this report soon gets the next one.
    join_all(members.map(|member| cluster.transport().call(*member, RATES, body.clone(), RPC_TIMEOUT))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_are_summed_and_expire() {
        let reports = RateReports::default();
        let machine = |n: u8| MachineId([n; 16]);
        let rates = |rate| Rates {
            has_data: true,
            machines: vec![(machine(1), rate), (machine(2), 1)],
            hosts: vec![("a.example".into(), rate)],
        };
        let total = |reports: &RateReports, machines: &[MachineId]| {
            reports.total().map(|rates| rates.total_for_machines(machines.iter()))
        };
        assert_eq!(total(&reports, &[machine(1)]), None);
        reports.record(NodeId([1; 32]), rates(1_000));
        reports.record(NodeId([2; 32]), rates(500));
        reports.record(NodeId([3; 32]), Rates::default());
        assert_eq!(total(&reports, &[machine(1), machine(3)]), Some(1_500));
        assert_eq!(["a.example", "b.example"].map(|host| reports.total().unwrap().rate_for_host(host)), [1_500, 0]);
        reports.record(NodeId([2; 32]), rates(0));
        assert_eq!(total(&reports, &[machine(1)]), Some(1_000));
        tokio::time::advance(REPORT_TTL).await;
        assert_eq!(reports.total(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn rate_covers_increase_since_last_sample() {
        let mut meter = RateMeter::default();
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(meter.sample([("a", 10), ("b", 0)].into()), [("a", 2_000)]);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(meter.sample([("a", 10), ("b", 1)].into()), [("b", 100)]);
    }
}

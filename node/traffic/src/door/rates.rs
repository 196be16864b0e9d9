//! Rates of requests. Front doors report them to the voters and standbys, whose caretakers scale services by them;
//! lists show them, too.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fabric::ids::{MachineId, NodeId};
use fabric::model::Role;
use fabric::rpc::{Kind, Peer, Refusal, Router, Rpc};
use fabric::{records, wire};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_door::table::{Table, Target};
use smartnode_member::asks;
use smartnode_member::cluster::Cluster;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::context::{Starting, started};

/// Reports the rates of a front door to a voter or standby. The answer has the sum of all front doors.
pub const RATES: Kind = 335;
/// How often front doors report.
const TOLD_EVERY: Duration = Duration::from_secs(5);
/// How long a report counts.
const HOLDS: Duration = Duration::from_secs(16);
/// Time-out for a report.
const DEADLINE: Duration = Duration::from_secs(2);
/// Most machines, and most domains, in a report.
const TOLD_MAX: usize = 10_000;

/// Requests in a thousand seconds, of machines and of domains that have any.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct RatesV1 {
    /// True in a front door's report of its own rates, and in an answer with the sum of all. False in a mere question,
    /// and when no front door has reported.
    pub tells: bool,
    /// By machine.
    pub machines: Vec<(MachineId, u64)>,
    /// By the name of the host.
    pub hosts: Vec<(String, u64)>,
}
/// Current version of rates.
pub type Rates = RatesV1;

records!(RatesV1 = (397, 1));

impl RatesV1 {
    /// Sum of the requests that some machines get in a thousand seconds. Services scale by it.
    pub fn of_machines<'a>(&self, machines: impl Iterator<Item = &'a MachineId>) -> u64 {
        let rate = |machine: &MachineId| self.machines.binary_search_by_key(machine, |(known, _)| *known).ok();
        machines.filter_map(rate).map(|at| self.machines[at].1).sum()
    }

    /// Reduces a worker's report to what it is trusted with: that machines are in use.
    fn of_worker(mut self) -> Self {
        self.machines.iter_mut().for_each(|(_, rate)| *rate = 1);
        self
    }

    /// Requests that a domain gets in a thousand seconds.
    pub fn of_host(&self, host: &str) -> u64 {
        let found = self.hosts.binary_search_by(|(known, _)| known.as_str().cmp(host));
        found.map_or(0, |at| self.hosts[at].1)
    }
}

/// The last report of each front door to this node.
#[derive(Debug, Default)]
pub struct AllRates(Mutex<BTreeMap<NodeId, (Instant, Rates)>>);

impl AllRates {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Instant, Rates)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the report of a front door.
    pub fn hear(&self, node: NodeId, rates: Rates) {
        let mut told = self.lock();
        told.retain(|_, (at, _)| at.elapsed() < HOLDS);
        if rates.tells {
            told.insert(node, (Instant::now(), rates));
        }
    }

    /// The rates of machines at one front door.
    pub fn of_door(&self, node: NodeId) -> Vec<(MachineId, u64)> {
        let told = self.lock();
        told.get(&node).filter(|(at, _)| at.elapsed() < HOLDS).map_or_else(Vec::new, |(_, it)| it.machines.clone())
    }

    /// The sum of all front doors, sorted by key. None when there is no front door, or none reports to this node.
    pub fn all(&self) -> Option<Rates> {
        let told = self.lock();
        let valid: Vec<&Rates> = told.values().filter(|(at, _)| at.elapsed() < HOLDS).map(|(_, rates)| rates).collect();
        let machines = valid.iter().flat_map(|rates| rates.machines.iter().copied());
        let hosts = valid.iter().flat_map(|rates| rates.hosts.iter().cloned());
        let sum = Rates { tells: true, machines: summed(machines), hosts: summed(hosts) };
        (!valid.is_empty()).then_some(sum)
    }
}

fn summed<K: Ord>(rates: impl Iterator<Item = (K, u64)>) -> Vec<(K, u64)> {
    let mut sums = BTreeMap::new();
    for (key, rate) in rates {
        let sum: &mut u64 = sums.entry(key).or_default();
        *sum = sum.saturating_add(rate);
    }
    sums.into_iter().collect()
}

/// How fast counters grow.
#[derive(Debug)]
pub struct Growth<K> {
    since: Instant,
    counts: BTreeMap<K, u64>,
}

impl<K: Ord + Clone> Default for Growth<K> {
    fn default() -> Self {
        Growth { since: Instant::now(), counts: BTreeMap::new() }
    }
}

impl<K: Ord + Clone> Growth<K> {
    /// Growth in a thousand seconds since the last call, of those that have grown.
    pub fn of(&mut self, counts: BTreeMap<K, u64>) -> Vec<(K, u64)> {
        let millis = self.since.elapsed().as_millis().max(1) as u64;
        let grown = counts.iter().filter_map(|(key, count)| {
            let before = self.counts.get(key).copied().unwrap_or(0);
            let grown = count.saturating_sub(before);
            (grown > 0).then(|| (key.clone(), grown.saturating_mul(1_000_000) / millis))
        });
        let grown = grown.take(TOLD_MAX).collect();
        *self = Growth { since: Instant::now(), counts };
        grown
    }
}

/// Serves [`RATES`].
pub fn register(router: &mut Router, starting: &Starting) {
    let here = starting.clone();
    router.on(RATES, move |peer, body| serve(here.clone(), peer, body));
}

async fn serve(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let rates: Rates = asks::read(&body)?;
    let context = started(&starting)?;
    let told = &context.door.told;
    if peer.role == Role::Worker {
        told.hear(peer.id, rates.of_worker());
        return Ok(wire::encode(&Rates::default()));
    }
    told.hear(peer.id, rates);
    Ok(wire::encode(&told.all().unwrap_or_default()))
}

/// Reports the rates of a front door's table as long as the door is open.
pub async fn run(cluster: &Cluster, told: &AllRates, tables: watch::Receiver<Arc<Table>>) {
    let (mut machines, mut hosts) = (Growth::default(), Growth::default());
    loop {
        sleep(TOLD_EVERY).await;
        let table = tables.borrow().clone();
        let targets: Vec<&Target> = table.sites.values().flat_map(|site| site.paths.values()).flatten().collect();
        let asked = targets.iter().map(|target| (target.place.machine, target.load.asked())).collect();
        // A websocket is one request, and may last for days.
        let busy = targets.iter().filter(|target| target.load.busy() > 0).map(|target| (target.place.machine, 1));
        let machines = summed(machines.of(asked).into_iter().chain(busy));
        let answered = table.sites.iter().map(|(host, site)| (host.clone(), site.measured.answered())).collect();
        tell(cluster, told, Rates { tells: true, machines, hosts: hosts.of(answered) }).await;
    }
}

/// Reports the rates of this front door to all voters and standbys.
async fn tell(cluster: &Cluster, told: &AllRates, rates: Rates) {
    told.hear(cluster.me, rates.clone());
    let (status, body) = (cluster.ledger.status(), wire::encode(&rates));
    let members = status.voters.iter().chain(&status.standbys).filter(|member| **member != cluster.me);
    // A node that misses this report soon gets the next one.
    join_all(members.map(|member| cluster.transport.call(*member, RATES, body.clone(), DEADLINE))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rates_of_all_front_doors_are_one_and_get_old() {
        let told = AllRates::default();
        let machine = |n: u8| MachineId([n; 16]);
        let rates = |rate| Rates {
            tells: true,
            machines: vec![(machine(1), rate), (machine(2), 1)],
            hosts: vec![("a.example".into(), rate)],
        };
        let of = |told: &AllRates, machines: &[MachineId]| told.all().map(|rates| rates.of_machines(machines.iter()));
        assert_eq!(of(&told, &[machine(1)]), None);
        told.hear(NodeId([1; 32]), rates(1_000));
        told.hear(NodeId([2; 32]), rates(500));
        told.hear(NodeId([3; 32]), Rates::default());
        assert_eq!(of(&told, &[machine(1), machine(3)]), Some(1_500));
        assert_eq!(["a.example", "b.example"].map(|host| told.all().unwrap().of_host(host)), [1_500, 0]);
        told.hear(NodeId([2; 32]), rates(0));
        assert_eq!(of(&told, &[machine(1)]), Some(1_000));
        tokio::time::advance(HOLDS).await;
        assert_eq!(told.all(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_is_what_was_counted_since_the_last_look() {
        let mut growth = Growth::default();
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(growth.of([("a", 10), ("b", 0)].into()), [("a", 2_000)]);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(growth.of([("a", 10), ("b", 1)].into()), [("b", 100)]);
    }
}

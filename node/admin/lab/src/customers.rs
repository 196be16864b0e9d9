//! Load generator for the demo's shop. One customer per node continuously sends requests, some of them orders, and
//! records the responses.
#![expect(clippy::disallowed_methods, reason = "uses real threads and clocks; never part of a node")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::external_client::spawn_in_netns;

/// Interval between two requests of a customer.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Request timeout. Long, so that a slow response on a busy host does not count as a failure.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Request timeout during an outage, when a response may never arrive.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// One request in this many is an order.
const REQUESTS_PER_ORDER: u64 = 10;
/// Maximum number of recorded requests, enough for several minutes.
const VISITS_MAX: usize = 100_000;
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// A request and its result.
#[derive(Debug, Clone, Copy)]
struct Visit {
    /// Index of the target node.
    node: usize,
    finished_at: Instant,
    ok: bool,
}

#[derive(Debug, Default)]
struct CustomerRecords {
    visits: VecDeque<Visit>,
    /// Orders that the shop has confirmed.
    orders: BTreeSet<String>,
    /// The last response body from each node.
    last_response: BTreeMap<usize, String>,
    /// Whether [`OUTAGE_TIMEOUT`] applies.
    outage: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestStats {
    /// Number of requests, including orders.
    pub total: u64,
    /// Number of requests without a successful response.
    pub failed: u64,
    /// The longest gap between successful responses at any single node.
    pub longest_gap: Duration,
}

/// All customers. They stop when this value is dropped.
#[derive(Debug)]
pub struct Customers {
    namespace: String,
    nodes: Vec<SocketAddr>,
    records: Arc<Mutex<CustomerRecords>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Customers {
    /// Starts one customer thread for each of `nodes`, inside the network namespace `namespace`.
    pub fn start(namespace: String, nodes: Vec<SocketAddr>) -> io::Result<Self> {
        let (records, stop) = (Arc::default(), Arc::default());
        let mut customers = Customers { namespace, nodes, records, stop, threads: Vec::new() };
        for (node, address) in customers.nodes.clone().into_iter().enumerate() {
            let (records, stop) = (customers.records.clone(), customers.stop.clone());
            customers
                .threads
                .push(spawn_in_netns(&customers.namespace, move || run_customer(node, address, &records, &stop))?);
        }
        Ok(customers)
    }

    /// Shortens the timeout of all requests, including those in flight.
    pub fn expect_outage(&self) {
        self.records.lock().outage = true;
    }

    /// Statistics for the given nodes since `since`.
    pub fn stats(&self, since: Instant, nodes: &[usize]) -> RequestStats {
        let records = self.records.lock();
        let mut tally = RequestStats::default();
        for node in nodes {
            let mut previous = None::<Instant>;
            for visit in records.visits.iter().filter(|visit| visit.node == *node) {
                let in_range = visit.finished_at > since;
                tally.total += u64::from(in_range);
                tally.failed += u64::from(in_range && !visit.ok);
                if visit.ok {
                    let gap = previous.replace(visit.finished_at).map(|previous| visit.finished_at - previous);
                    tally.longest_gap = tally.longest_gap.max(gap.filter(|_| in_range).unwrap_or_default());
                }
            }
        }
        tally
    }

    /// Whether `expected` was the last response from each of these nodes.
    pub fn all_responded(&self, nodes: &[usize], expected: &str) -> bool {
        let records = self.records.lock();
        nodes.iter().all(|node| records.last_response.get(node).is_some_and(|body| body == expected))
    }

    /// The orders that the shop has confirmed.
    pub fn orders(&self) -> BTreeSet<String> {
        self.records.lock().orders.clone()
    }

    /// Sends a GET request to a node and returns the body.
    pub fn get(&self, node: usize, path: &str) -> io::Result<String> {
        let (address, request, response) = (self.nodes[node], format!("GET {path}"), Arc::new(Mutex::new(None)));
        let slot = response.clone();
        let thread = spawn_in_netns(&self.namespace, move || {
            *slot.lock() = Some(send_request(address, &request, &|| true));
        })?;
        let _ = thread.join();
        let response = response.lock().take();
        response.unwrap_or_else(|| Err(io::ErrorKind::Other.into()))
    }
}

impl Drop for Customers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.expect_outage();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn run_customer(node: usize, address: SocketAddr, records: &Mutex<CustomerRecords>, stop: &AtomicBool) {
    let (mut next, mut number) = (Instant::now(), 0_u64);
    let outage = || records.lock().outage;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let order = number.is_multiple_of(REQUESTS_PER_ORDER).then(|| format!("{node}-{number}"));
        let response = match &order {
            Some(order) => send_request(address, &format!("POST /{order}"), &outage),
            None => send_request(address, "GET /", &outage),
        };
        let mut records = records.lock();
        if records.visits.len() == VISITS_MAX {
            records.visits.pop_front();
        }
        records.visits.push_back(Visit { node, finished_at: Instant::now(), ok: response.is_ok() });
        match (response, order) {
            (Ok(_), Some(order)) => {
                records.orders.insert(order);
            }
            (Ok(body), None) => {
                records.last_response.insert(node, body);
            }
            (Err(_), _) => {}
        }
        drop(records);
        next = (next + REQUEST_INTERVAL).max(Instant::now());
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
}

/// Returns the body of a 2xx response.
fn send_request(address: SocketAddr, request: &str, outage: &dyn Fn() -> bool) -> io::Result<String> {
    let started = Instant::now();
    let mut stream = TcpStream::connect_timeout(&address, OUTAGE_TIMEOUT)?;
    stream.set_read_timeout(Some(OUTAGE_TIMEOUT))?;
    let head = format!("{request} HTTP/1.1\r\nHost: shop\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    let (mut stream, mut bytes) = (stream.take(RESPONSE_BYTES_MAX), Vec::new());
    while let Err(error) = stream.read_to_end(&mut bytes) {
        if error.kind() != io::ErrorKind::WouldBlock || outage() || started.elapsed() >= TIMEOUT {
            return Err(error);
        }
    }
    let text = String::from_utf8_lossy(&bytes);
    let response = text.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1.1 2"));
    response.map(|(_, body)| body.to_owned()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_stats_are_filtered_by_node_and_time() {
        let start = Instant::now();
        let visit = |node, millis, ok| Visit { node, finished_at: start + Duration::from_millis(millis), ok };
        let visits = [
            visit(0, 10, true),
            visit(1, 20, false),
            visit(0, 30, true),
            visit(0, 40, false),
            visit(0, 90, true),
            visit(1, 95, true),
        ];
        let records = CustomerRecords { visits: visits.into(), ..CustomerRecords::default() };
        let records = Arc::new(Mutex::new(records));
        let (namespace, nodes, stop, threads) = Default::default();
        let customers = Customers { namespace, nodes, records, stop, threads };
        let since = start + Duration::from_millis(25);
        let stats = customers.stats(since, &[0]);
        assert_eq!(stats, RequestStats { total: 3, failed: 1, longest_gap: Duration::from_millis(60) });
        assert_eq!(customers.stats(since, &[1]), RequestStats { total: 1, failed: 0, longest_gap: Duration::ZERO });
        assert_eq!(customers.stats(since, &[0, 1]).total, 4);
    }
}

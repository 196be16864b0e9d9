//! Customers of the demo's shop. One customer per node sends requests all the time, some of them orders, and records
//! the answers.
#![expect(clippy::disallowed_methods, reason = "clients of their own threads and clock; never part of a node")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::outside::thread_in;

/// Interval between two requests of a customer.
const PERIOD: Duration = Duration::from_millis(20);
/// Timeout of a request. It is long, so that a slow answer on a busy host is not counted as a failure.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout during an outage, when the answer to a request may never come.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// One request in this many is an order.
const ORDERS_EVERY: u64 = 10;
/// Most visits that are recorded, enough for minutes.
const VISITS_MAX: usize = 100_000;
/// Most bytes of an answer.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// A request and its result.
#[derive(Debug, Clone, Copy)]
struct Visit {
    /// Index of the node that was asked.
    node: usize,
    ended: Instant,
    good: bool,
}

#[derive(Debug, Default)]
struct CustomerRecords {
    visits: VecDeque<Visit>,
    /// Orders that the shop has confirmed.
    orders: BTreeSet<String>,
    /// The last answer of each node.
    said: BTreeMap<usize, String>,
    /// Whether [`OUTAGE_TIMEOUT`] applies.
    outage: bool,
}

/// The results of requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Number of requests, including orders.
    pub asked: u64,
    /// Number of requests without a good answer.
    pub failed: u64,
    /// The longest time without a good answer at any single node.
    pub silence: Duration,
}

/// All customers. They stop when this value is dropped.
#[derive(Debug)]
pub struct Customers {
    namespace: String,
    nodes: Vec<SocketAddr>,
    seen: Arc<Mutex<CustomerRecords>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

fn lock(seen: &Mutex<CustomerRecords>) -> MutexGuard<'_, CustomerRecords> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Customers {
    /// Starts the customers of `nodes` in this network namespace.
    ///
    /// # Errors
    /// When the namespace does not exist, or may not be entered.
    pub fn start(namespace: String, nodes: Vec<SocketAddr>) -> io::Result<Self> {
        let (seen, stop) = (Arc::default(), Arc::default());
        let mut customers = Customers { namespace, nodes, seen, stop, threads: Vec::new() };
        for (node, address) in customers.nodes.clone().into_iter().enumerate() {
            let (seen, stop) = (customers.seen.clone(), customers.stop.clone());
            customers.threads.push(thread_in(&customers.namespace, move || visit(node, address, &seen, &stop))?);
        }
        Ok(customers)
    }

    /// Shortens the timeout of all requests, including those in flight.
    pub fn expect_outage(&self) {
        lock(&self.seen).outage = true;
    }

    /// The results at some nodes since a moment.
    pub fn tally(&self, since: Instant, nodes: &[usize]) -> Tally {
        let seen = lock(&self.seen);
        let mut tally = Tally::default();
        for node in nodes {
            let mut before = None::<Instant>;
            for visit in seen.visits.iter().filter(|visit| visit.node == *node) {
                let counts = visit.ended > since;
                tally.asked += u64::from(counts);
                tally.failed += u64::from(counts && !visit.good);
                if visit.good {
                    let silence = before.replace(visit.ended).map(|before| visit.ended - before);
                    tally.silence = tally.silence.max(silence.filter(|_| counts).unwrap_or_default());
                }
            }
        }
        tally
    }

    /// Whether this was the last answer of each of these nodes.
    pub fn are_told(&self, nodes: &[usize], words: &str) -> bool {
        let seen = lock(&self.seen);
        nodes.iter().all(|node| seen.said.get(node).is_some_and(|said| said == words))
    }

    /// The orders that the shop has confirmed.
    pub fn orders(&self) -> BTreeSet<String> {
        lock(&self.seen).orders.clone()
    }

    /// The answer of a node for a path.
    ///
    /// # Errors
    /// When there is no good answer.
    pub fn read(&self, node: usize, path: &str) -> io::Result<String> {
        let (address, request, answer) = (self.nodes[node], format!("GET {path}"), Arc::new(Mutex::new(None)));
        let told = answer.clone();
        let thread = thread_in(&self.namespace, move || {
            *told.lock().unwrap_or_else(PoisonError::into_inner) = Some(ask(address, &request, &|| true));
        })?;
        let _ = thread.join();
        let answer = answer.lock().unwrap_or_else(PoisonError::into_inner).take();
        answer.unwrap_or_else(|| Err(io::ErrorKind::Other.into()))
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

fn visit(node: usize, address: SocketAddr, seen: &Mutex<CustomerRecords>, stop: &AtomicBool) {
    let (mut next, mut number) = (Instant::now(), 0_u64);
    let outage = || lock(seen).outage;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let order = number.is_multiple_of(ORDERS_EVERY).then(|| format!("{node}-{number}"));
        let answer = match &order {
            Some(order) => ask(address, &format!("POST /{order}"), &outage),
            None => ask(address, "GET /", &outage),
        };
        let mut seen = lock(seen);
        if seen.visits.len() == VISITS_MAX {
            seen.visits.pop_front();
        }
        seen.visits.push_back(Visit { node, ended: Instant::now(), good: answer.is_ok() });
        match (answer, order) {
            (Ok(_), Some(order)) => {
                seen.orders.insert(order);
            }
            (Ok(said), None) => {
                seen.said.insert(node, said);
            }
            (Err(_), _) => {}
        }
        drop(seen);
        next = (next + PERIOD).max(Instant::now());
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
}

/// Sends a request, and returns the body of a good answer.
fn ask(address: SocketAddr, request: &str, outage: &dyn Fn() -> bool) -> io::Result<String> {
    let started = Instant::now();
    let mut stream = TcpStream::connect_timeout(&address, OUTAGE_TIMEOUT)?;
    stream.set_read_timeout(Some(OUTAGE_TIMEOUT))?;
    let head = format!("{request} HTTP/1.1\r\nHost: shop\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    let (mut stream, mut bytes) = (stream.take(ANSWER_BYTES_MAX), Vec::new());
    while let Err(error) = stream.read_to_end(&mut bytes) {
        if error.kind() != io::ErrorKind::WouldBlock || outage() || started.elapsed() >= TIMEOUT {
            return Err(error);
        }
    }
    let text = String::from_utf8_lossy(&bytes);
    let answer = text.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1.1 2"));
    answer.map(|(_, body)| body.to_owned()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_customers_meet_is_counted_by_node_and_moment() {
        let begun = Instant::now();
        let visit = |node, millis, good| Visit { node, ended: begun + Duration::from_millis(millis), good };
        let visits = [
            visit(0, 10, true),
            visit(1, 20, false),
            visit(0, 30, true),
            visit(0, 40, false),
            visit(0, 90, true),
            visit(1, 95, true),
        ];
        let seen = CustomerRecords { visits: visits.into(), ..CustomerRecords::default() };
        let seen = Arc::new(Mutex::new(seen));
        let (namespace, nodes, stop, threads) = Default::default();
        let customers = Customers { namespace, nodes, seen, stop, threads };
        let since = begun + Duration::from_millis(25);
        let tally = customers.tally(since, &[0]);
        assert_eq!(tally, Tally { asked: 3, failed: 1, silence: Duration::from_millis(60) });
        assert_eq!(customers.tally(since, &[1]), Tally { asked: 1, failed: 0, silence: Duration::ZERO });
        assert_eq!(customers.tally(since, &[0, 1]).asked, 4);
    }
}

//! A client outside the cluster that requests every node's published port every 10 ms and records the successful
//! responses.
//!
//! It runs in the switch's network namespace, with one thread per node so that an unresponsive node does not delay the
//! others.
#![expect(clippy::disallowed_methods, reason = "uses real threads and clocks; never part of a node")]

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;

/// Interval between two requests to a node.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of recorded responses, enough for several minutes.
const RESPONSES_MAX: usize = 50_000;
const RESPONSE_BYTES_MAX: u64 = 4096;

/// A successful response.
#[derive(Debug, Clone, Copy)]
pub struct CounterResponse {
    pub sent_at: Instant,
    pub received_at: Instant,
    /// The value of the machine's counter.
    pub count: u64,
}

/// Successful responses in order of arrival.
type Responses = Arc<Mutex<VecDeque<CounterResponse>>>;

/// Handle to the polling threads, which stop when it is dropped.
#[derive(Debug)]
pub struct ExternalClient {
    responses: Responses,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

/// Runs `work` on a new thread inside the network namespace `namespace`.
pub fn spawn_in_netns(namespace: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    let network = File::open(format!("/run/netns/{namespace}"))?;
    let (sender, receiver) = mpsc::channel();
    let thread = std::thread::spawn(move || {
        let entered = setns(&network, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
        let inside = entered.is_ok();
        let _ = sender.send(entered);
        if inside {
            work();
        }
    });
    receiver.recv().map_err(io::Error::other)??;
    Ok(thread)
}

impl ExternalClient {
    /// Starts polling `nodes` from the network namespace `namespace`.
    pub fn start(namespace: &str, nodes: Vec<SocketAddr>) -> io::Result<Self> {
        let mut client = ExternalClient { responses: Responses::default(), stop: Arc::default(), threads: Vec::new() };
        for address in nodes {
            let (responses, stop) = (client.responses.clone(), client.stop.clone());
            client.threads.push(spawn_in_netns(namespace, move || poll_node(address, &responses, &stop))?);
        }
        Ok(client)
    }

    /// The first successful response to a request sent after `since`. Use this to detect a replacement machine. The
    /// counter value is unreliable for that, because a slow machine also counts requests that timed out.
    pub fn first_response_after(&self, since: Instant) -> Option<CounterResponse> {
        let responses = self.responses.lock();
        responses.iter().find(|response| response.sent_at > since).copied()
    }

    /// The latest successful response.
    pub fn last_response(&self) -> Option<CounterResponse> {
        self.responses.lock().back().copied()
    }

    /// The two responses around the longest gap that ended after `since`.
    pub fn longest_gap(&self, since: Instant) -> Option<(CounterResponse, CounterResponse)> {
        ExternalClient::longest_gap_of(std::slice::from_ref(self), since)
    }

    /// Like [`ExternalClient::longest_gap`], for the responses of several clients together.
    pub fn longest_gap_of(clients: &[Self], since: Instant) -> Option<(CounterResponse, CounterResponse)> {
        let recorded = |client: &Self| client.responses.lock().clone();
        let mut responses: Vec<_> = clients.iter().flat_map(recorded).collect();
        responses.sort_by_key(|response| response.received_at);
        let gaps = responses.iter().zip(responses.iter().skip(1)).filter(|(_, after)| after.received_at > since);
        gaps.max_by_key(|(before, after)| after.received_at - before.received_at)
            .map(|(before, after)| (*before, *after))
    }
}

impl Drop for ExternalClient {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn poll_node(address: SocketAddr, responses: &Responses, stop: &AtomicBool) {
    let mut next = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let sent_at = Instant::now();
        if let Ok(count) = request_count(address) {
            let mut responses = responses.lock();
            if responses.len() == RESPONSES_MAX {
                responses.pop_front();
            }
            responses.push_back(CounterResponse { sent_at, received_at: Instant::now(), count });
        }
        next = (next + REQUEST_INTERVAL).max(Instant::now());
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
}

fn request_count(address: SocketAddr) -> io::Result<u64> {
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(REQUEST)?;
    let mut text = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut text)?;
    parse_count(&text).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

pub const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: counter\r\nConnection: close\r\n\r\n";

/// Extracts the counter value from a 200 response.
pub fn parse_count(response: &str) -> Option<u64> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let is_ok = head.starts_with("HTTP/1.1 200 ");
    body.split_whitespace().next().filter(|_| is_ok)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::parse_count;

    #[test]
    fn only_complete_200_responses_are_parsed() {
        assert_eq!(parse_count("HTTP/1.1 200 OK\r\nA: b\r\n\r\n42 web\n"), Some(42));
        assert_eq!(parse_count("HTTP/1.1 500 No\r\n\r\n42 web\n"), None);
        assert_eq!(parse_count("HTTP/1.1 200 OK\r\nA: b\r\n\r\n"), None);
        assert_eq!(parse_count("HTTP/1.1 200 OK\r\n"), None);
    }
}

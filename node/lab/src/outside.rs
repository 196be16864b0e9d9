//! A client outside the cluster: requests the published port of every node each 10 ms, and records the good answers.
//!
//! It runs in the network namespace of the switch. Each node has its own thread, since a node that does not answer must
//! not delay the requests to others.
#![expect(clippy::disallowed_methods, reason = "a client of its own threads and clock; never part of a node")]

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

/// Interval between two requests to a node.
const PERIOD: Duration = Duration::from_millis(10);
/// Time-out for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);
/// Time-out for the answer of the machine.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Most good answers that are kept, enough for minutes.
const ANSWERS_MAX: usize = 50_000;
/// Most bytes of an answer.
const ANSWER_BYTES_MAX: u64 = 4096;

/// A good answer.
#[derive(Debug, Clone, Copy)]
pub struct Answer {
    /// Time of the request.
    pub asked: Instant,
    /// Time of the answer.
    pub at: Instant,
    /// The value of the machine's counter.
    pub count: u64,
}

/// Good answers, in the order of their arrival.
type Answers = Arc<Mutex<VecDeque<Answer>>>;

/// The client. It stops when dropped.
#[derive(Debug)]
pub struct Outside {
    answers: Answers,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

/// Runs `work` on a new thread in this network namespace.
///
/// # Errors
/// When the namespace does not exist, or may not be entered.
pub fn thread_in(namespace: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    let network = File::open(format!("/run/netns/{namespace}"))?;
    let (tell, told) = mpsc::channel();
    let thread = std::thread::spawn(move || {
        let entered = setns(&network, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
        let inside = entered.is_ok();
        let _ = tell.send(entered);
        if inside {
            work();
        }
    });
    told.recv().map_err(io::Error::other)??;
    Ok(thread)
}

impl Outside {
    /// Starts to send requests to `nodes` from this network namespace.
    ///
    /// # Errors
    /// When the namespace does not exist, or may not be entered.
    pub fn start(namespace: &str, nodes: Vec<SocketAddr>) -> io::Result<Self> {
        let mut outside = Outside { answers: Answers::default(), stop: Arc::default(), threads: Vec::new() };
        for address in nodes {
            let (answers, stop) = (outside.answers.clone(), outside.stop.clone());
            outside.threads.push(thread_in(namespace, move || ask_on(address, &answers, &stop))?);
        }
        Ok(outside)
    }

    /// The first good answer to a request that was sent after `since`. The counter cannot tell a new machine from its
    /// predecessor, since a slow machine also counts requests whose clients have given up.
    pub fn first(&self, since: Instant) -> Option<Answer> {
        let answers = self.answers.lock().expect("no holder of this lock panics");
        answers.iter().find(|answer| answer.asked > since).copied()
    }

    /// The latest good answer.
    pub fn last(&self) -> Option<Answer> {
        self.answers.lock().expect("no holder of this lock panics").back().copied()
    }

    /// The longest gap between answers that ended after `since`: the answers before and after it.
    pub fn silence(&self, since: Instant) -> Option<(Answer, Answer)> {
        let answers = self.answers.lock().expect("no holder of this lock panics");
        let gaps = answers.iter().zip(answers.iter().skip(1)).filter(|(_, after)| after.at > since);
        gaps.max_by_key(|(before, after)| after.at - before.at).map(|(before, after)| (*before, *after))
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn ask_on(address: SocketAddr, answers: &Answers, stop: &AtomicBool) {
    let mut next = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let asked = Instant::now();
        if let Ok(count) = ask(address) {
            let mut answers = answers.lock().expect("no holder of this lock panics");
            if answers.len() == ANSWERS_MAX {
                answers.pop_front();
            }
            answers.push_back(Answer { asked, at: Instant::now(), count });
        }
        next = (next + PERIOD).max(Instant::now());
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
}

fn ask(address: SocketAddr) -> io::Result<u64> {
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.write_all(REQUEST)?;
    let mut text = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut text)?;
    count(&text).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The request to the machine.
pub const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: counter\r\nConnection: close\r\n\r\n";

/// The counter's value in an answer.
pub fn count(answer: &str) -> Option<u64> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let good = head.starts_with("HTTP/1.1 200 ");
    body.split_whitespace().next().filter(|_| good)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::count;

    #[test]
    fn only_a_whole_answer_counts() {
        assert_eq!(count("HTTP/1.1 200 OK\r\nA: b\r\n\r\n42 web\n"), Some(42));
        assert_eq!(count("HTTP/1.1 500 No\r\n\r\n42 web\n"), None);
        assert_eq!(count("HTTP/1.1 200 OK\r\nA: b\r\n\r\n"), None);
        assert_eq!(count("HTTP/1.1 200 OK\r\n"), None);
    }
}

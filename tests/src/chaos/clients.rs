//! The clients under chaos, and what they have seen.
#![expect(clippy::disallowed_methods, reason = "real clients, with sockets and clocks")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::Scope;
use std::time::{Duration, Instant, UNIX_EPOCH};

use fabric::testing::deadline;

use super::hosts::{HOSTS, Hosts};
use super::page::Span;
use super::schedule::Dice;
use super::workload::{EXCLUSIVE, JOURNALS, WEB_PORT};
use crate::poll;
use crate::tenants::words;

/// What the clients have seen.
#[derive(Default)]
pub struct Seen {
    spans: Vec<Span>,
    /// The acknowledged writes of each journal, with their Unix time in milliseconds.
    pub written: BTreeMap<&'static str, Vec<(u64, u64)>>,
    /// Tenants whose creation was acknowledged.
    pub tenants: Vec<String>,
    /// Those that a later read of the leader's state lacked.
    pub stale: Vec<String>,
    /// The first and the last sign of each run of each machine.
    pub runs: BTreeMap<(String, String), (Instant, Instant)>,
    /// Who has heard whom.
    pub heard: BTreeSet<(String, String)>,
    /// Moves, scalings and updates that were acknowledged.
    pub changes: usize,
}

/// The clients of a run.
pub struct Clients<'a> {
    hosts: &'a dyn Hosts,
    socket: UdpSocket,
    begun: Mutex<Instant>,
    seen: Mutex<Seen>,
    rests: AtomicBool,
    is_over: AtomicBool,
    busy: AtomicUsize,
}

impl<'a> Clients<'a> {
    pub fn new(hosts: &'a dyn Hosts) -> Self {
        let socket = UdpSocket::bind((hosts.outside(), 0)).expect("a socket for the witness");
        socket.set_read_timeout(Some(Duration::from_millis(200))).expect("a time-out");
        let (rests, is_over, busy) = Default::default();
        Clients { hosts, socket, begun: Mutex::new(Instant::now()), seen: Mutex::default(), rests, is_over, busy }
    }

    pub fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The time since the clients began.
    pub fn now(&self) -> Duration {
        self.begun.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    pub fn witness_address(&self) -> SocketAddr {
        self.socket.local_addr().expect("an address")
    }

    /// Adds a span, or lengthens the last one of its lane.
    pub fn note(&self, span: Span) {
        let spans = &mut self.seen().spans;
        match spans.iter_mut().rfind(|last| last.lane == span.lane) {
            Some(last) if last.words == span.words && !span.lane.starts_with("faults") => last.until = span.until,
            _ => spans.push(span),
        }
    }

    pub fn spans(&self) -> Vec<Span> {
        self.seen().spans.clone()
    }

    /// Listens to the machines, from outside of the cluster.
    pub fn witness(&self) {
        let mut bytes = [0; 200];
        while !self.is_over.load(Ordering::Relaxed) {
            let Ok(length) = self.socket.recv(&mut bytes) else { continue };
            let (now, said) = (Instant::now(), String::from_utf8_lossy(&bytes[..length]).into_owned());
            match words(&said)[..] {
                ["runs", name, run] => self.seen().runs.entry((name.into(), run.into())).or_insert((now, now)).1 = now,
                ["hears", name, whom] => _ = self.seen().heard.insert((name.into(), whom.into())),
                _ => {}
            }
        }
    }

    /// Sends a line to a published port of a host, and returns all that comes back.
    pub fn ask(&self, (at, port): (usize, u16), line: &str) -> io::Result<String> {
        let patience = Duration::from_secs(1) * self.hosts.slowness();
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(self.hosts.address(at), port), patience)?;
        stream.set_read_timeout(Some(patience))?;
        stream.write_all(line.as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    }

    /// Starts all clients.
    pub fn begin<'s>(&'s self, scope: &'s Scope<'s, '_>, seed: u64) {
        *self.begun.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        for (name, port) in JOURNALS.into_iter().chain([("web", WEB_PORT)]) {
            let mut at = 0;
            self.repeat(scope, 100, move |number| at = self.write((name, port), at, number));
        }
        self.repeat(scope, 700, |number| self.write_to_ledger(number));
        let mut dice = Dice(!seed);
        self.repeat(scope, 2_500, move |number| self.change(&mut dice, number));
        self.repeat(scope, 500, |number| self.look(number as usize % HOSTS));
    }

    fn repeat<'s>(&'s self, scope: &'s Scope<'s, '_>, pause_ms: u64, mut step: impl FnMut(u64) + Send + 's) {
        self.busy.fetch_add(1, Ordering::SeqCst);
        scope.spawn(move || {
            let (pause, mut number) = (Duration::from_millis(pause_ms) * self.hosts.slowness(), 0);
            let turn = || {
                number += 1;
                step(number);
                self.rests.load(Ordering::SeqCst).then_some(())
            };
            poll::until_every(pause, Duration::MAX, turn, String::new);
            self.busy.fetch_sub(1, Ordering::SeqCst);
        });
    }

    /// Waits until no client asks any more.
    pub fn rest(&self) {
        self.rests.store(true, Ordering::SeqCst);
        poll::within("the clients rest", 3 * deadline(), || (self.busy.load(Ordering::SeqCst) == 0).then_some(()));
    }

    pub fn end(&self) {
        self.rests.store(true, Ordering::SeqCst);
        self.is_over.store(true, Ordering::SeqCst);
    }

    fn outcome(&self, client: &str, from: Duration, is_served: bool) {
        let words = if is_served { "served" } else { "outage" }.to_owned();
        self.note(Span { lane: format!("client of {client}"), from, until: self.now(), words, is_bad: !is_served });
    }

    /// Returns the host to ask next: another one after a failure.
    fn write(&self, (name, port): (&'static str, u16), at: usize, number: u64) -> usize {
        let (from, line) = (self.now(), format!("{number}\n"));
        let is_served = self.ask((at, port), &line).is_ok_and(|answer| answer == line);
        if is_served {
            let now_ms = UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64;
            self.seen().written.entry(name).or_default().push((number, now_ms));
        }
        self.outcome(name, from, is_served);
        (at + usize::from(!is_served)) % HOSTS
    }

    fn cli(&self, at: usize, line: &str) -> crate::Reply {
        self.hosts.cli(at % HOSTS, &words(&format!("{line} --timeout {}s", 2 * self.hosts.slowness())))
    }

    fn write_to_ledger(&self, number: u64) {
        let (from, name, first) = (self.now(), format!("t{number}"), number as usize);
        // A host that has failed refuses at once. Then the next one is asked.
        let served = (first..first + 2).find(|at| self.cli(*at, &format!("tenant create {name}-{at}")).code == 0);
        self.outcome(
            "the ledger",
            from,
            served.is_some() && self.now() - from < Duration::from_secs(1) * self.hosts.slowness(),
        );
        let Some(at) = served else { return };
        let name = format!("{name}-{at}");
        let read =
            self.hosts.get((at + 1) % HOSTS, &format!("/v1/tenants/{name}?consistency=linearizable&timeout_ms=1000"));
        let mut seen = self.seen();
        seen.stale.extend(read.is_some_and(|(status, _)| status == 404).then(|| name.clone()));
        seen.tenants.push(name);
    }

    fn change(&self, dice: &mut Dice, number: u64) {
        let line = match dice.below(5) {
            0 => format!("service scale web={}", 1 + dice.below(4)),
            1 => format!("service update web -e TURN={number}"),
            _ => format!("machine move {} --to n{}", EXCLUSIVE[dice.below(EXCLUSIVE.len())], 1 + dice.below(HOSTS)),
        };
        let from = self.now();
        if self.cli(dice.below(HOSTS), &line).code == 0 {
            self.seen().changes += 1;
            self.note(Span { lane: "changes".into(), from, until: self.now(), words: line, is_bad: false });
        }
    }

    /// Notes who leads, and where machines are, as one host has it.
    fn look(&self, at: usize) {
        let from = self.now();
        let read = |path| self.hosts.get(at, path).unwrap_or_default().1;
        let Some(leader) = read("/v1/status")["leader"].as_str().map(str::to_owned) else { return };
        self.note(Span { lane: "leader".into(), from, until: self.now(), words: leader, is_bad: false });
        for machine in read("/v1/tenants/default/machines")["items"].as_array().into_iter().flatten() {
            let (Some(name), Some(node)) = (machine["name"].as_str(), machine["placement"]["node"].as_str()) else {
                continue;
            };
            if EXCLUSIVE.contains(&name) {
                self.note(Span {
                    lane: format!("machine {name}"),
                    from,
                    until: self.now(),
                    words: node.into(),
                    is_bad: false,
                });
            }
        }
    }
}

//! The clients of a chaos run, and their observations.
#![expect(clippy::disallowed_methods, reason = "real clients, with sockets and clocks")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::Scope;
use std::time::{Duration, Instant, UNIX_EPOCH};

use fabric::testing::deadline;
use parking_lot::{Mutex, MutexGuard};

use super::hosts::{HOSTS, Hosts};
use super::report::{Lane, Span};
use super::schedule::SplitMix;
use super::workload::{EXCLUSIVE, JOURNALS, WEB_PORT};
use crate::poll;
use crate::tenants::words;

#[derive(Default)]
pub(crate) struct Observations {
    spans: Vec<Span>,
    /// Acknowledged writes by machine name, as (sequence number, Unix time in milliseconds).
    pub acked_writes: BTreeMap<&'static str, Vec<(u64, u64)>>,
    /// Tenants whose creation was acknowledged.
    pub tenants: Vec<String>,
    /// Acknowledged tenants that a later linearizable read did not find.
    pub stale_reads: Vec<String>,
    /// Times of the first and last heartbeat, by (machine name, run id). Each start of a machine has a new run id.
    pub runs: BTreeMap<(String, String), (Instant, Instant)>,
    /// (receiver, sender) pairs of machines that exchanged a datagram.
    pub contacts: BTreeSet<(String, String)>,
    /// Number of acknowledged move, scale and update commands.
    pub change_count: usize,
}

pub(crate) struct Clients<'a> {
    hosts: &'a dyn Hosts,
    socket: UdpSocket,
    started_at: Mutex<Instant>,
    observations: Mutex<Observations>,
    stopping: AtomicBool,
    is_shut_down: AtomicBool,
    active_clients: AtomicUsize,
}

impl<'a> Clients<'a> {
    pub(crate) fn new(hosts: &'a dyn Hosts) -> Self {
        let socket = UdpSocket::bind((hosts.client_address(), 0)).expect("bind the monitor socket");
        socket.set_read_timeout(Some(Duration::from_millis(200))).expect("set the timeout");
        let (stopping, is_over, busy) = Default::default();
        Clients {
            hosts,
            socket,
            started_at: Mutex::new(Instant::now()),
            observations: Mutex::default(),
            stopping,
            is_shut_down: is_over,
            active_clients: busy,
        }
    }

    pub(crate) fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock()
    }

    /// Time since the clients started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started_at.lock().elapsed()
    }

    pub(crate) fn monitor_address(&self) -> SocketAddr {
        self.socket.local_addr().expect("an address")
    }

    /// Adds a span to the report's timeline. If the lane's previous span has the same label, extends that one instead,
    /// except in fault lanes.
    pub(crate) fn record(&self, span: Span) {
        let spans = &mut self.observations().spans;
        match spans.iter_mut().rfind(|last| last.lane == span.lane) {
            Some(last) if last.label == span.label && !span.lane.shows_faults() => last.until = span.until,
            _ => spans.push(span),
        }
    }

    pub(crate) fn spans(&self) -> Vec<Span> {
        self.observations().spans.clone()
    }

    /// Records the machines' heartbeats and traffic reports until shutdown.
    pub(crate) fn receive_heartbeats(&self) {
        let mut bytes = [0; 200];
        while !self.is_shut_down.load(Ordering::Relaxed) {
            let Ok(length) = self.socket.recv(&mut bytes) else { continue };
            let (now, message) = (Instant::now(), String::from_utf8_lossy(&bytes[..length]).into_owned());
            match words(&message)[..] {
                ["runs", name, run] => {
                    self.observations().runs.entry((name.into(), run.into())).or_insert((now, now)).1 = now
                }
                ["hears", name, sender] => _ = self.observations().contacts.insert((name.into(), sender.into())),
                _ => {}
            }
        }
    }

    /// Sends a line to a host's published port and returns the whole response.
    pub(crate) fn request(&self, (at, port): (usize, u16), line: &str) -> io::Result<String> {
        let timeout = Duration::from_secs(1) * self.hosts.slowdown();
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(self.hosts.address(at), port), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(line.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    }

    pub(crate) fn start<'s>(&'s self, scope: &'s Scope<'s, '_>, seed: u64) {
        *self.started_at.lock() = Instant::now();
        for (name, port) in JOURNALS.into_iter().chain([("web", WEB_PORT)]) {
            let mut at = 0;
            self.spawn_loop(scope, 100, move |number| at = self.write((name, port), at, number));
        }
        self.spawn_loop(scope, 700, |number| self.write_to_ledger(number));
        let mut rng = SplitMix(!seed);
        self.spawn_loop(scope, 2_500, move |number| self.make_random_change(&mut rng, number));
        self.spawn_loop(scope, 500, |number| self.sample_status(number as usize % HOSTS));
    }

    fn spawn_loop<'s>(&'s self, scope: &'s Scope<'s, '_>, pause_ms: u64, mut step: impl FnMut(u64) + Send + 's) {
        self.active_clients.fetch_add(1, Ordering::SeqCst);
        scope.spawn(move || {
            let (pause, mut number) = (Duration::from_millis(pause_ms) * self.hosts.slowdown(), 0);
            let iteration = || {
                number += 1;
                step(number);
                self.stopping.load(Ordering::SeqCst).then_some(())
            };
            poll::until_every(pause, Duration::MAX, iteration, String::new);
            self.active_clients.fetch_sub(1, Ordering::SeqCst);
        });
    }

    /// Stops the clients and waits for their pending requests.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        poll::within("the clients are idle", 3 * deadline(), || {
            (self.active_clients.load(Ordering::SeqCst) == 0).then_some(())
        });
    }

    pub(crate) fn shut_down(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.is_shut_down.store(true, Ordering::SeqCst);
    }

    fn record_outcome(&self, client: &str, from: Duration, is_served: bool) {
        let label = if is_served { "served" } else { "outage" }.to_owned();
        self.record(Span {
            lane: Lane::Client(client.to_owned()),
            from,
            until: self.elapsed(),
            label,
            is_bad: !is_served,
        });
    }

    /// Sends one numbered write to a machine. Returns the host to use next: the same one, unless the write failed.
    fn write(&self, (name, port): (&'static str, u16), at: usize, number: u64) -> usize {
        let (from, line) = (self.elapsed(), format!("{number}\n"));
        let is_served = self.request((at, port), &line).is_ok_and(|response| response == line);
        if is_served {
            let now_ms = UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64;
            self.observations().acked_writes.entry(name).or_default().push((number, now_ms));
        }
        self.record_outcome(name, from, is_served);
        (at + usize::from(!is_served)) % HOSTS
    }

    fn cli(&self, at: usize, line: &str) -> crate::CommandOutput {
        self.hosts.cli(at % HOSTS, &words(&format!("{line} --timeout {}s", 2 * self.hosts.slowdown())))
    }

    fn write_to_ledger(&self, number: u64) {
        let (from, name, first) = (self.elapsed(), format!("t{number}"), number as usize);
        // A failed host rejects the request at once, so try the next one.
        let served = (first..first + 2).find(|at| self.cli(*at, &format!("tenant create {name}-{at}")).code == 0);
        self.record_outcome(
            "the ledger",
            from,
            served.is_some() && self.elapsed() - from < Duration::from_secs(1) * self.hosts.slowdown(),
        );
        let Some(at) = served else { return };
        let name = format!("{name}-{at}");
        let read =
            self.hosts.get((at + 1) % HOSTS, &format!("/v1/tenants/{name}?consistency=linearizable&timeout_ms=1000"));
        let mut observed = self.observations();
        observed.stale_reads.extend(read.is_some_and(|(status, _)| status == 404).then(|| name.clone()));
        observed.tenants.push(name);
    }

    fn make_random_change(&self, rng: &mut SplitMix, number: u64) {
        let line = match rng.below(5) {
            0 => format!("service scale web={}", 1 + rng.below(4)),
            1 => format!("service update web -e TURN={number}"),
            _ => format!("machine move {} --to n{}", EXCLUSIVE[rng.below(EXCLUSIVE.len())], 1 + rng.below(HOSTS)),
        };
        let from = self.elapsed();
        if self.cli(rng.below(HOSTS), &line).code == 0 {
            self.observations().change_count += 1;
            self.record(Span { lane: Lane::Changes, from, until: self.elapsed(), label: line, is_bad: false });
        }
    }

    /// Records the leader and the machine placements that one host reports.
    fn sample_status(&self, at: usize) {
        let from = self.elapsed();
        let read = |path| self.hosts.get(at, path).unwrap_or_default().1;
        let Some(leader) = read("/v1/status")["leader"].as_str().map(str::to_owned) else { return };
        self.record(Span { lane: Lane::Leader, from, until: self.elapsed(), label: leader, is_bad: false });
        for machine in read("/v1/tenants/default/machines")["items"].as_array().into_iter().flatten() {
            let (Some(name), Some(node)) = (machine["name"].as_str(), machine["placement"]["node"].as_str()) else {
                continue;
            };
            if EXCLUSIVE.contains(&name) {
                self.record(Span {
                    lane: Lane::Machine(name.to_owned()),
                    from,
                    until: self.elapsed(),
                    label: node.into(),
                    is_bad: false,
                });
            }
        }
    }
}

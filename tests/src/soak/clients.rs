//! The clients of a chaos run, which use the ledger and the published ports while the steps run.
#![expect(clippy::disallowed_methods, reason = "real clients, with sockets and clocks")]

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fabric::testing::scaled;
use parking_lot::{Mutex, MutexGuard};

use super::background::Background;
use super::hosts::Hosts;

/// Starts the names of the tenants that the ledger's client creates.
pub(super) const LEDGER_TENANT_PREFIX: &str = "ledger-";
/// The ports that `chaos.txt` publishes, each with the response of its machines.
pub(super) const PORTS: [(u16, &str); 3] = [(8_001, "single"), (8_002, "copied"), (8_003, "web")];
const LEDGER_PAUSE: Duration = Duration::from_millis(700);
const LEDGER_TIMEOUT: Duration = Duration::from_secs(2);
const PORT_PAUSE: Duration = Duration::from_millis(100);
const PORT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Observations {
    pub has_started: bool,
    /// The tenants whose creation was acknowledged.
    pub tenants: Vec<String>,
    /// Acknowledged tenants that a linearizable read at another node did not find.
    pub stale_reads: Vec<String>,
    /// For each published port, the longest time between two responses.
    pub longest_outages: BTreeMap<u16, Duration>,
}

#[derive(Default)]
pub(super) struct Clients {
    threads: Vec<Background>,
    observations: Arc<Mutex<Observations>>,
}

impl Clients {
    pub(super) fn start(&mut self, hosts: &Arc<dyn Hosts>) {
        self.observations().has_started = true;
        self.threads.push(start_ledger_client(Arc::clone(hosts), Arc::clone(&self.observations)));
        for (port, expected) in PORTS {
            self.threads.push(start_port_client(Arc::clone(hosts), Arc::clone(&self.observations), port, expected));
        }
    }

    /// Waits for the pending requests.
    pub(super) fn stop(&mut self) {
        self.threads.drain(..).for_each(Background::stop);
    }

    pub(super) fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock()
    }
}

/// Connects to a published port of a host, and returns the whole response.
pub(super) fn request(hosts: &dyn Hosts, at: usize, port: u16) -> io::Result<String> {
    let timeout = scaled(PORT_TIMEOUT);
    let stream = TcpStream::connect_timeout(&SocketAddr::new(hosts.address(at), port), timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    io::read_to_string(stream)
}

/// Stays with one host until a request fails.
fn start_port_client(
    hosts: Arc<dyn Hosts>,
    observations: Arc<Mutex<Observations>>,
    port: u16,
    expected: &'static str,
) -> Background {
    let mut at = 0;
    let mut last_served = Instant::now();
    Background::repeat(scaled(PORT_PAUSE), move || {
        let is_served = request(&*hosts, at, port).is_ok_and(|response| response == expected);
        let outage = last_served.elapsed();
        if is_served {
            last_served = Instant::now();
        } else {
            at = (at + 1) % hosts.count();
        }
        let mut observations = observations.lock();
        let longest = observations.longest_outages.entry(port).or_default();
        *longest = outage.max(*longest);
    })
}

fn create_tenant(hosts: &dyn Hosts, at: usize, name: &str) -> bool {
    let timeout = format!("--timeout={}s", scaled(LEDGER_TIMEOUT).as_secs());
    let mut command = hosts.client(at);
    command.args(["tenant", "create", name]).arg(timeout).stdin(Stdio::null());
    command.output().expect("the CLI runs").status.success()
}

/// Writes through each host in turn, and reads every acknowledged write at the next one.
fn start_ledger_client(hosts: Arc<dyn Hosts>, observations: Arc<Mutex<Observations>>) -> Background {
    let mut number = 0;
    Background::repeat(scaled(LEDGER_PAUSE), move || {
        number += 1;
        let at = number % hosts.count();
        let name = format!("{LEDGER_TENANT_PREFIX}{number}");
        if !create_tenant(&*hosts, at, &name) {
            return;
        }
        let path = format!("/v1/tenants/{name}?consistency=linearizable&timeout_ms=1000");
        let response = hosts.get((at + 1) % hosts.count(), &path);
        let mut observations = observations.lock();
        if response.is_some_and(|(status, _)| status == 404) {
            observations.stale_reads.push(name.clone());
        }
        observations.tenants.push(name);
    })
}

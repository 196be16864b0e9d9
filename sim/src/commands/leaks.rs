//! Software that breaks determinism on purpose, so that tests can check that the simulator rejects it.
//!
//! The paths used here do not exist, so a call that the simulator fails to catch does no harm.
#![expect(clippy::disallowed_methods, reason = "breaks determinism on purpose")]

use std::collections::BTreeMap;
use std::fs;
use std::net::ToSocketAddrs as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use fabric::BoxFuture;
use smartnode_sim::actor::{Boot, HostId, Software};

const MISSING_PATH: &str = "/nonexistent/leak";

/// Software that makes this forbidden call when it boots.
#[derive(Debug)]
pub(crate) struct Leak(fn());

pub(crate) const WALL_CLOCK: Leak = Leak(|| _ = std::time::SystemTime::now());
pub(crate) const THREAD: Leak = Leak(|| drop(std::thread::spawn(|| {})));
/// Spawns a process by std's default method.
pub(crate) const PROCESS: Leak = Leak(|| drop(Command::new(MISSING_PATH).spawn()));
/// Spawns a process with a uid set, which makes std fork.
pub(crate) const FORK: Leak = Leak(|| drop(Command::new(MISSING_PATH).uid(0).spawn()));
pub(crate) const SOCKET: Leak = Leak(|| drop(std::net::UdpSocket::bind("127.0.0.1:0")));
/// A host name lookup.
pub(crate) const DNS_LOOKUP: Leak = Leak(|| drop(("localhost", 1).to_socket_addrs()));
pub(crate) const FILE: Leak = Leak(|| drop(fs::read(MISSING_PATH)));
pub(crate) const METADATA: Leak = Leak(|| drop(fs::metadata(MISSING_PATH)));
pub(crate) const RENAME: Leak = Leak(|| drop(fs::rename(MISSING_PATH, "/nonexistent/other")));
pub(crate) const REMOVAL: Leak = Leak(|| drop(fs::remove_file(MISSING_PATH)));
pub(crate) const DIRECTORY: Leak = Leak(|| drop(fs::create_dir(MISSING_PATH)));
pub(crate) const LISTING: Leak = Leak(|| drop(fs::read_dir(MISSING_PATH)));

impl Software for Leak {
    fn boot(&self, _: Boot) -> BoxFuture<()> {
        let leak = self.0;
        Box::pin(async move { leak() })
    }

    fn on_boot_ended(&self, _: HostId) {}

    fn final_violations(&self, _: &[HostId]) -> Vec<String> {
        vec!["the determinism leak was not detected".to_owned()]
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }
}

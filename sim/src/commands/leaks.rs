//! Software that breaks determinism on purpose, so that a test can see the simulator refuse it.
//!
//! No path here names an existing file: if a leak is not refused, it does no harm.
#![expect(clippy::disallowed_methods, reason = "this is what must not be done")]

use std::collections::BTreeMap;
use std::fs;
use std::net::ToSocketAddrs as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use fabric::rpc::BoxFuture;
use smartnode_sim::actor::{Boot, HostId, Software};

const MISSING_PATH: &str = "/nonexistent/leak";

/// Software that makes this forbidden call when it boots.
#[derive(Debug)]
pub struct Leak(fn());

/// The host's wall clock.
pub const WALL_CLOCK: Leak = Leak(|| _ = std::time::SystemTime::now());
/// A thread.
pub const THREAD: Leak = Leak(|| drop(std::thread::spawn(|| {})));
/// A process, as std usually starts one.
pub const PROCESS: Leak = Leak(|| drop(Command::new(MISSING_PATH).spawn()));
/// A process of another user, for which std forks.
pub const FORK: Leak = Leak(|| drop(Command::new(MISSING_PATH).uid(0).spawn()));
/// A socket of the host.
pub const SOCKET: Leak = Leak(|| drop(std::net::UdpSocket::bind("127.0.0.1:0")));
/// A query of the host's name service.
pub const DNS_LOOKUP: Leak = Leak(|| drop(("localhost", 1).to_socket_addrs()));
/// A file of the host.
pub const FILE: Leak = Leak(|| drop(fs::read(MISSING_PATH)));
/// Metadata of a file of the host.
pub const METADATA: Leak = Leak(|| drop(fs::metadata(MISSING_PATH)));
/// Renaming a file of the host.
pub const RENAME: Leak = Leak(|| drop(fs::rename(MISSING_PATH, "/nonexistent/other")));
/// Removing a file of the host.
pub const REMOVAL: Leak = Leak(|| drop(fs::remove_file(MISSING_PATH)));
/// Creating a directory on the host.
pub const DIRECTORY: Leak = Leak(|| drop(fs::create_dir(MISSING_PATH)));
/// Listing a directory of the host.
pub const LISTING: Leak = Leak(|| drop(fs::read_dir(MISSING_PATH)));

impl Software for Leak {
    fn boot(&self, _: Boot) -> BoxFuture<()> {
        let leak = self.0;
        Box::pin(async move { leak() })
    }

    fn on_boot_ended(&self, _: HostId) {}

    fn final_violations(&self, _: &[HostId]) -> Vec<String> {
        vec!["nobody stopped the leak".to_owned()]
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }
}

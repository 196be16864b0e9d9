//! What chaos needs of its hosts, and the faults that are the same on all.

use std::net::IpAddr;
use std::time::Duration;

pub use super::schedule::{HOSTS, Kind};
use crate::Reply;

/// Three hosts that form a cluster.
pub trait Hosts: Sync {
    /// The faults that they can have.
    fn kinds(&self) -> &'static [Kind];
    /// How many times slower they are than real ones.
    fn slowness(&self) -> u32;
    /// The address of one.
    fn address(&self, at: usize) -> IpAddr;
    /// The address at which they reach the clients.
    fn outside(&self) -> IpAddr;
    /// The interface by which one reaches the others, and the file system of its data directory.
    fn places(&self, at: usize) -> (&'static str, String);
    /// Runs `smartnode` on one.
    fn cli(&self, at: usize, arguments: &[&str]) -> Reply;
    /// The status with which its admin port answers a `GET`, and the body; none without an answer.
    fn get(&self, at: usize, path: &str) -> Option<(u16, serde_json::Value)>;
    /// Runs a script on one.
    fn shell(&self, at: usize, script: &str) -> Reply;
    /// Begins a fault of a daemon or a whole host.
    fn strike(&self, kind: Kind, at: usize);
    /// Ends it.
    fn mend(&self, kind: Kind, at: usize);
}

const HEAL: &str = "nft add table ip chaos && nft delete table ip chaos";

/// Begins a fault. One that comes and goes takes all of its `length`.
pub(super) fn strike(hosts: &dyn Hosts, kind: Kind, at: usize, length: Duration) {
    let [next, last] = [1, 2].map(|step| hosts.address((at + step) % HOSTS));
    let drop = |heard: &str, said: &str| {
        format!(
            "nft 'table ip chaos {{ chain heard {{ type filter hook input priority 0; {heard} drop; }}; \
             chain said {{ type filter hook output priority 0; {said}; }}; }}'"
        )
    };
    let others = format!("ip saddr {{ {next}, {last} }}");
    let cut = drop(&others, &format!("ip daddr {{ {next}, {last} }} drop"));
    let (turns, (interface, disk)) = (length.as_secs().div_ceil(3), hosts.places(at));
    let script = match kind {
        Kind::Cut => cut,
        Kind::Deaf => drop(&others, "accept"),
        Kind::HalfCut => drop(&format!("ip saddr {next}"), &format!("ip daddr {next} drop")),
        Kind::Flapping => format!("for turn in $(seq {turns}); do {cut}; sleep 2; {HEAL}; sleep 1; done"),
        Kind::Loss => drop(&format!("{others} numgen random mod 3 == 0"), "accept"),
        Kind::Delay => format!("tc qdisc add dev {interface} root tbf rate 400kbit burst 4kb latency 400ms"),
        // It fails when the disk is full.
        Kind::FullDisk => format!("fallocate -l 1T {disk}/filling; test -s {disk}/filling"),
        Kind::SlowDisk => {
            format!("for turn in $(seq {turns}); do fsfreeze -f {disk}; sleep 2.5; fsfreeze -u {disk}; sleep 0.5; done")
        }
        _ => return hosts.strike(kind, at),
    };
    hosts.shell(at, &script).ok();
}

/// Ends a fault.
pub(super) fn mend(hosts: &dyn Hosts, kind: Kind, at: usize) {
    let (interface, disk) = hosts.places(at);
    let script = match kind {
        Kind::Cut | Kind::Deaf | Kind::HalfCut | Kind::Flapping | Kind::Loss => HEAL.to_owned(),
        Kind::Delay => format!("tc qdisc del dev {interface} root"),
        Kind::FullDisk => format!("rm {disk}/filling"),
        Kind::SlowDisk => return,
        _ => return hosts.mend(kind, at),
    };
    hosts.shell(at, &script).ok();
}

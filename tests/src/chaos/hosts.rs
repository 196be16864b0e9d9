//! The host interface for chaos runs, and the faults that work the same on all hosts.

use std::net::IpAddr;
use std::time::Duration;

pub use super::schedule::{FaultKind, HOSTS};
use crate::CommandOutput;

/// The hosts under test.
pub trait Hosts: Sync {
    fn count(&self) -> usize {
        HOSTS
    }
    /// The supported faults.
    fn fault_kinds(&self) -> &'static [FaultKind];
    /// Factor by which timeouts and delays are multiplied on these hosts.
    fn slowdown(&self) -> u32;
    fn address(&self, at: usize) -> IpAddr;
    /// The address at which the hosts reach the clients.
    fn client_address(&self) -> IpAddr;
    /// The name of a host's cluster NIC, and the mount point that holds its data directory.
    fn nic_and_disk(&self, at: usize) -> (&'static str, String);
    /// Runs `smartnode` on a host.
    fn cli(&self, at: usize, arguments: &[&str]) -> CommandOutput;
    /// Status and body of a `GET` on a host's admin port, or `None` without a response.
    fn get(&self, at: usize, path: &str) -> Option<(u16, serde_json::Value)>;
    /// Runs a script on a host.
    fn shell(&self, at: usize, script: &str) -> CommandOutput;
    /// Injects a daemon or whole-host fault.
    fn inject(&self, kind: FaultKind, at: usize);
    /// Clears an injected fault.
    fn heal(&self, kind: FaultKind, at: usize);
}

const REMOVE_RULES: &str = "nft add table ip chaos && nft delete table ip chaos";

/// Injects a fault. Intermittent faults (flapping, slow disk) block for their whole `length`.
pub(crate) fn inject(hosts: &dyn Hosts, kind: FaultKind, at: usize, length: Duration) {
    let count = hosts.count();
    let peers: Vec<String> = (1..count).map(|step| hosts.address((at + step) % count).to_string()).collect();
    let (next, all) = (&peers[0], peers.join(", "));
    let drop_rules = |input: &str, output: &str| {
        format!(
            "nft 'table ip chaos {{ chain heard {{ type filter hook input priority 0; {input} drop; }}; \
             chain said {{ type filter hook output priority 0; {output}; }}; }}'"
        )
    };
    let others = format!("ip saddr {{ {all} }}");
    let cut = drop_rules(&others, &format!("ip daddr {{ {all} }} drop"));
    let (cycles, (interface, disk)) = (length.as_secs().div_ceil(3), hosts.nic_and_disk(at));
    let script = match kind {
        FaultKind::Cut => cut,
        FaultKind::InboundCut => drop_rules(&others, "accept"),
        FaultKind::PartialCut => drop_rules(&format!("ip saddr {next}"), &format!("ip daddr {next} drop")),
        FaultKind::Flapping => format!("for turn in $(seq {cycles}); do {cut}; sleep 2; {REMOVE_RULES}; sleep 1; done"),
        FaultKind::Loss => drop_rules(&format!("{others} numgen random mod 3 == 0"), "accept"),
        FaultKind::Delay => format!("tc qdisc add dev {interface} root tbf rate 400kbit burst 4kb latency 400ms"),
        // fallocate is expected to fail once the disk is full, so only check that it allocated something.
        FaultKind::FullDisk => format!("fallocate -l 1T {disk}/filling; test -s {disk}/filling"),
        FaultKind::SlowDisk => {
            format!(
                "for turn in $(seq {cycles}); do fsfreeze -f {disk}; sleep 2.5; fsfreeze -u {disk}; sleep 0.5; done"
            )
        }
        _ => return hosts.inject(kind, at),
    };
    hosts.shell(at, &script).ok();
}

/// Clears a fault.
pub(crate) fn heal(hosts: &dyn Hosts, kind: FaultKind, at: usize) {
    let (interface, disk) = hosts.nic_and_disk(at);
    let script = match kind {
        FaultKind::Cut | FaultKind::InboundCut | FaultKind::PartialCut | FaultKind::Flapping | FaultKind::Loss => {
            REMOVE_RULES.to_owned()
        }
        FaultKind::Delay => format!("tc qdisc del dev {interface} root"),
        FaultKind::FullDisk => format!("rm {disk}/filling"),
        FaultKind::SlowDisk => return,
        _ => return hosts.heal(kind, at),
    };
    hosts.shell(at, &script).ok();
}

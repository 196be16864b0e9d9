//! The faults of one host. Those of its network and disk are scripts, which work on every kind of host.

use std::sync::Arc;
use std::time::Duration;

use super::background::Background;
use super::hosts::{HostFault, Hosts};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Isolated from all other hosts.
    Cut,
    /// Incoming packets are dropped; outgoing ones still arrive.
    OneWayCut,
    /// Isolated from one other host.
    PartialCut,
    /// Alternately isolated and connected.
    Flapping,
    /// A third of incoming packets are lost.
    PacketLoss,
    /// Outgoing packets queue behind a slow link.
    SlowLink,
    FullDisk,
    /// The disk stalls for seconds at a time.
    SlowDisk,
    Host(HostFault),
}

/// The names in the step `fault KIND NODE`.
pub(super) const FAULTS: [(&str, Fault); 14] = [
    ("cut", Fault::Cut),
    ("one-way-cut", Fault::OneWayCut),
    ("partial-cut", Fault::PartialCut),
    ("flapping", Fault::Flapping),
    ("packet-loss", Fault::PacketLoss),
    ("slow-link", Fault::SlowLink),
    ("full-disk", Fault::FullDisk),
    ("slow-disk", Fault::SlowDisk),
    ("kill", Fault::Host(HostFault::Kill)),
    ("pause", Fault::Host(HostFault::Pause)),
    ("power-cut", Fault::Host(HostFault::PowerCut)),
    ("kernel-panic", Fault::Host(HostFault::KernelPanic)),
    ("clock-jump", Fault::Host(HostFault::ClockJump)),
    ("upgrade", Fault::Host(HostFault::Upgrade)),
];

const REMOVE_RULES: &str = "nft add table ip faults && nft delete table ip faults";

/// A script that drops the incoming packets that match `input`, and applies the rule `output` to outgoing ones.
fn add_rules(input: &str, output: &str) -> String {
    format!(
        "nft 'table ip faults {{ chain incoming {{ type filter hook input priority 0; {input} drop; }}; \
         chain outgoing {{ type filter hook output priority 0; {output}; }}; }}'"
    )
}

fn repeat(hosts: &Arc<dyn Hosts>, at: usize, script: String) -> Background {
    let hosts = Arc::clone(hosts);
    Background::repeat(Duration::ZERO, move || {
        hosts.shell(at, &script).ok();
    })
}

/// A fault that has been injected.
pub(super) struct ActiveFault {
    kind: Fault,
    /// Repeats an intermittent fault. Each repetition ends with a healthy host.
    cycle: Option<Background>,
}

impl ActiveFault {
    /// Records a fault that a command has caused, or that is already in effect.
    pub(super) fn existing(fault: HostFault) -> Self {
        ActiveFault { kind: Fault::Host(fault), cycle: None }
    }

    pub(super) fn inject(hosts: &Arc<dyn Hosts>, kind: Fault, at: usize) -> Self {
        let count = hosts.count();
        let peers: Vec<String> = (1..count).map(|step| hosts.address((at + step) % count).to_string()).collect();
        let next = &peers[0];
        let all = peers.join(", ");
        let from_peers = format!("ip saddr {{ {all} }}");
        let cut = add_rules(&from_peers, &format!("ip daddr {{ {all} }} drop"));
        let disk = hosts.disk(at);
        let script = match kind {
            Fault::Cut => cut,
            Fault::OneWayCut => add_rules(&from_peers, "accept"),
            Fault::PartialCut => add_rules(&format!("ip saddr {next}"), &format!("ip daddr {next} drop")),
            Fault::Flapping => format!("{cut} && sleep 2 && {REMOVE_RULES} && sleep 1"),
            Fault::PacketLoss => add_rules(&format!("{from_peers} numgen random mod 3 == 0"), "accept"),
            Fault::SlowLink => "tc qdisc add dev eth0 root tbf rate 400kbit burst 4kb latency 400ms".to_owned(),
            // fallocate fails once the disk is full, so only check that it allocated something.
            Fault::FullDisk => format!("fallocate -l 1T {disk}/filling || test -s {disk}/filling"),
            Fault::SlowDisk => format!("fsfreeze -f {disk} && sleep 2.5 && fsfreeze -u {disk} && sleep 0.5"),
            Fault::Host(fault) => {
                hosts.inject(fault, at);
                return ActiveFault::existing(fault);
            }
        };
        if matches!(kind, Fault::Flapping | Fault::SlowDisk) {
            return ActiveFault { kind, cycle: Some(repeat(hosts, at, script)) };
        }
        hosts.shell(at, &script).ok();
        ActiveFault { kind, cycle: None }
    }

    /// Whether a request to the daemon would hang instead of failing.
    pub(super) fn blocks_requests(&self) -> bool {
        matches!(self.kind, Fault::Host(HostFault::Pause | HostFault::KernelPanic))
    }

    pub(super) fn heal(self, hosts: &dyn Hosts, at: usize) {
        if let Some(cycle) = self.cycle {
            cycle.stop();
        }
        let script = match self.kind {
            Fault::Cut | Fault::OneWayCut | Fault::PartialCut | Fault::PacketLoss => REMOVE_RULES.to_owned(),
            Fault::SlowLink => "tc qdisc del dev eth0 root".to_owned(),
            Fault::FullDisk => format!("rm {}/filling", hosts.disk(at)),
            Fault::Flapping | Fault::SlowDisk => return,
            Fault::Host(fault) => return hosts.heal(fault, at),
        };
        hosts.shell(at, &script).ok();
    }
}

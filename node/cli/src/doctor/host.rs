//! Findings about this host. Pure: [`facts`](super::facts) provides the data.

use std::path::Path;
use std::time::Duration;

use fabric::human;
use fabric::limits::CLOCK_SKEW_MAX;
use netvirt::switch;
use smartnode_runtime::preflight::{Check, RIGHTS};
use smartnode_storage::space::{DiskSpace, marks};

use super::facts::{CertificateExpiry, Loadable, Rules};
use super::{Finding, Level};

/// Duration from which on a sync slows down every write of the cluster.
const SYNC_SLOW: Duration = Duration::from_millis(50);
/// Duration from which on voters miss their deadlines.
const SYNC_TOO_SLOW: Duration = Duration::from_millis(500);
/// Difference between clocks that is reported, since it confuses people. Nodes tolerate up to [`CLOCK_SKEW_MAX`].
const CLOCK_AHEAD_MS: u64 = 1_000;
/// Least packet size that QUIC needs (RFC 9000, section 14).
const MTU_MIN: u32 = 1_280;
/// Packet size that carries a usual Ethernet frame whole.
const MTU_GOOD: u32 = 1_500;

/// The requirements of machines on the kernel.
pub fn kernel(checks: &[Check]) -> Vec<Finding> {
    let finding = |check: &Check| {
        let message = format!("{}: {}", check.what, check.found);
        match check.ok {
            true => Finding::ok("kernel", message),
            // This program lacks the rights, not necessarily the daemon: the daemon reports itself whether it can run
            // machines.
            false if check.what == RIGHTS => Finding::warning(
                "rights",
                format!("doctor sees only a part ({})", check.found),
                "sudo smartnode doctor",
            ),
            false => Finding::problem("kernel", message, check.fix),
        }
    };
    checks.iter().map(finding).collect()
}

/// The kernel modules that networks need.
pub fn modules((missing, loadable): &(Vec<&'static str>, Loadable)) -> Finding {
    let names = missing.join(", ");
    match loadable {
        _ if missing.is_empty() => Finding::ok("modules", "networks have the kernel modules that they need"),
        Loadable::Own => {
            let words = format!("this host has no kernel module {names}: networks need it");
            Finding::problem("modules", words, "apt install linux-modules-extra-$(uname -r)")
        }
        Loadable::Others => {
            let words = format!("{names} cannot be loaded: the kernel was upgraded, and the old one still runs");
            Finding::problem("modules", words, "systemctl reboot")
        }
        Loadable::None => Finding::ok("modules", format!("this kernel loads no modules; {names} may be built in")),
    }
}

/// The devices that networks need. `missing` has the solution after a colon.
pub fn devices(missing: Option<&str>) -> Finding {
    match missing.map(|missing| missing.split_once(": ").unwrap_or((missing, "ls -l /dev/net/tun"))) {
        None => Finding::ok("devices", "networks have the devices that they need"),
        Some((lack, next)) => {
            Finding::problem("devices", format!("{lack}: machines have no networks, and some do not start"), next)
        }
    }
}

/// The programs that a node uses.
pub fn programs(missing: &[&'static str]) -> Finding {
    match missing {
        [] => Finding::ok("programs", "nft and modprobe are installed"),
        // modprobe is only needed if a kernel module must be loaded.
        ["modprobe"] => Finding::warning("programs", "modprobe is not installed", "apt install kmod"),
        _ => {
            let words = format!("not installed: {}. Networks need it", missing.join(", "));
            Finding::problem("programs", words, "apt install nftables kmod")
        }
    }
}

/// How this host runs virtual machines. A node needs none.
pub fn hypervisor(probe: &smartnode_vm::host::Probe) -> Finding {
    if let Some((major, minor)) = probe.outdated_qemu {
        let message =
            format!("virtual machines: unavailable: found QEMU {major}.{minor}, but 7.2 or later is required");
        return Finding::ok("guests", message);
    }
    let words = match &probe.hypervisor {
        None => "none run here: they need x86-64, and apt install qemu-system-x86 qemu-utils ovmf".to_owned(),
        Some(it) if it.has_kvm => it.to_string(),
        Some(it) if probe.timed_out => format!("{it}. The KVM probe timed out; the daemon retries it periodically"),
        Some(it) => format!("{it}. They are slow: there is no KVM that starts a kernel from /boot"),
    };
    Finding::ok("guests", format!("virtual machines: {words}"))
}

/// The speed of syncs on the data directory's disk. None if it could not be measured.
pub fn disk(syncs: &[Duration], data_dir: &Path) -> Option<Finding> {
    let mut sorted = syncs.to_vec();
    sorted.sort_unstable();
    let middle = *sorted.get(sorted.len() / 2)?;
    let words = format!("a sync of the disk of {} takes {}", data_dir.display(), human::duration(middle));
    Some(match middle {
        fast if fast < SYNC_SLOW => Finding::ok("disk", words),
        slow if slow < SYNC_TOO_SLOW => {
            Finding::warning("disk", format!("{words}, and so does every write to the cluster"), "iostat -x 1")
        }
        _ => Finding::problem("disk", format!("{words}: too long for a voter"), "iostat -x 1"),
    })
}

/// The free disk space.
pub fn space(disk: DiskSpace, data_dir: &Path) -> Finding {
    let (marks, directory) = (marks(disk.total_bytes), data_dir.display());
    let words = format!("{} of {} are free", human::bytes(disk.free_bytes), human::bytes(disk.total_bytes));
    let look = || format!("du -xhd1 {directory} | sort -h");
    match disk.free_bytes {
        free if free < marks.low => {
            Finding::problem("space", format!("{words}: no machine starts here, and the largest is stopped"), look())
        }
        free if free < marks.high => Finding::warning("space", words, look()),
        _ => Finding::ok("space", words),
    }
}

/// The validity of the node's certificate at the time `now`.
pub fn certificate(ends: CertificateExpiry, now: Duration) -> Finding {
    let left = ends.at.saturating_sub(now);
    match (left.is_zero(), ends.is_due) {
        (true, _) => {
            let words = format!(
                "the certificate ended {} ago: only a daemon that reaches a voter renews it",
                human::duration(now - ends.at)
            );
            Finding::problem("certificate", words, "smartnode start --detach")
        }
        (_, true) => {
            let words =
                format!("the certificate ends in {} and was not renewed: no voter was reached", human::duration(left));
            Finding::warning("certificate", words, "smartnode status")
        }
        _ => Finding::ok("certificate", format!("valid for {}", human::duration(left))),
    }
}

/// This host's clock: whether it is synchronized, and its difference to the clocks of other nodes.
pub fn clock(is_kept: Option<bool>, ahead_ms: Option<i64>) -> Finding {
    const SYNCHRONISE: &str = "timedatectl set-ntp true";
    if let Some(ahead_ms) = ahead_ms.filter(|ahead| ahead.unsigned_abs() > CLOCK_AHEAD_MS) {
        let by = Duration::from_millis(ahead_ms.unsigned_abs());
        let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
        let words = format!("this host's clock is {} {side} that of other nodes", human::duration(by));
        return match by > CLOCK_SKEW_MAX {
            true => Finding::problem("clock", format!("{words}: too far to join a cluster"), SYNCHRONISE),
            false => Finding::warning("clock", words, SYNCHRONISE),
        };
    }
    match (is_kept, ahead_ms) {
        (Some(false), _) => Finding::warning("clock", "nothing keeps this host's clock right", SYNCHRONISE),
        (_, Some(_)) => Finding::ok("clock", "agrees with other nodes"),
        (Some(true), None) => Finding::ok("clock", "synchronised"),
        (None, None) => Finding::ok("clock", "no other clock to compare with"),
    }
}

/// The ports of a node, with the processes that use them. `is_up` says that this host's daemon is running, and uses
/// them itself.
pub fn ports(ports: [(u16, &str); 2], holders: &[Option<String>; 2], is_up: bool) -> Vec<Finding> {
    let finding = |((port, protocol), holder): ((u16, &str), &Option<String>)| {
        let name = format!("{port}/{protocol}");
        let flag = if protocol == "udp" { "--listen 0.0.0.0" } else { "--admin-listen 127.0.0.1" };
        match holder {
            Some(_) if is_up => Finding::ok("ports", format!("{name} is this node's")),
            Some(holder) => Finding::problem(
                "ports",
                format!("{name} is taken by {holder}"),
                format!("smartnode start --detach {flag}:{}", port.saturating_add(10)),
            ),
            None => Finding::ok("ports", format!("{name} is free")),
        }
    };
    // If the daemon runs but the ports look free, the daemon is in another network namespace.
    let seen = ports.into_iter().zip(holders).filter(|(_, holder)| holder.is_some() || !is_up);
    seen.map(finding).collect()
}

/// The smallest packet size on the way to a peer; none without peers.
pub fn mtu(found: &[(String, u32)]) -> Option<Finding> {
    let (peer, least) = found.iter().min_by_key(|(_, mtu)| *mtu)?;
    let words = format!("packets to {peer} have at most {least} bytes");
    Some(match *least {
        least if least < MTU_MIN => {
            let words = format!("{words}, and nodes need {MTU_MIN}");
            Finding::problem("mtu", words, "ip link set dev INTERFACE mtu 1500")
        }
        least if least < MTU_GOOD => {
            let create = format!("smartnode network create NAME --mtu {}", least - 100);
            Finding::warning("mtu", format!("{words}: full packets of networks are split"), create)
        }
        _ => Finding::ok("mtu", format!("packets to other nodes may have {least} bytes")),
    })
}

/// Firewall rules of other programs that drop packets of machines, or those of other nodes to `port`. `is_reached` says
/// that other nodes are alive, so their packets do arrive.
pub fn firewalls(rules: &Rules, port: u16, is_reached: bool) -> Vec<Finding> {
    let Some(ruleset) = &rules.nft else { return vec![] };
    let mut findings = vec![];
    for chain in switch::in_the_way(ruleset) {
        findings.push(match switch::is_opened(&chain) {
            true => {
                Finding::ok("firewall", format!("{chain} drops what is forwarded; this node lets its networks pass"))
            }
            false => {
                let words = format!("{chain} drops what machines send to the outside");
                Finding::warning("firewall", words, switch::remedy(&chain))
            }
        });
    }
    if !is_reached {
        let named = port.to_string();
        let closed = switch::closed(ruleset, "input", &named).into_iter();
        let legacy = rules.legacy.lines().any(|line| line == "-P INPUT DROP") && !rules.legacy.contains(&named);
        for chain in closed.chain(legacy.then(|| "ip filter INPUT".to_owned())) {
            let words = format!(
                "{chain} drops what comes in and does not name port {port}: other nodes may not reach this one"
            );
            findings.push(Finding::warning("firewall", words, allow(&chain, ruleset, port)));
        }
    }
    if findings.iter().all(|finding| finding.result == Level::Ok) {
        findings.push(Finding::ok("firewall", "no rule of another program is in the way"));
    }
    findings
}

/// The command that admits other nodes, for the firewall that owns the chain.
fn allow(chain: &str, ruleset: &[u8], port: u16) -> String {
    let is_ufw = || String::from_utf8_lossy(ruleset).contains("ufw-user-input");
    match chain {
        _ if chain.starts_with("inet firewalld ") => {
            format!("firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload")
        }
        "ip filter INPUT" | "ip6 filter INPUT" if is_ufw() => format!("ufw allow {port}/udp"),
        "ip filter INPUT" => format!("iptables -I INPUT -p udp --dport {port} -j ACCEPT"),
        "ip6 filter INPUT" => format!("ip6tables -I INPUT -p udp --dport {port} -j ACCEPT"),
        _ => format!("nft 'insert rule {chain} udp dport {port} accept'"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is(finding: &Finding, result: Level, words: &str) {
        let text = format!("{} {}", finding.message, finding.next.as_deref().unwrap_or_default());
        assert!(finding.result == result && text.contains(words), "{words:?} in {finding:?}");
        assert_eq!(finding.next.is_none(), result == Level::Ok, "{finding:?}");
    }

    const DATA: &str = "/var/lib/smartnode";

    #[test]
    fn what_the_kernel_lacks_is_a_problem_and_what_this_program_may_not_see_is_none() {
        let check = |what, ok| Check { what, ok, found: "uid 1000".into(), fix: "modprobe overlay" };
        let found = kernel(&[check(RIGHTS, false), check("overlayfs", false), check("user namespaces", true)]);
        is(&found[0], Level::Warning, "sudo smartnode doctor");
        is(&found[1], Level::Problem, "modprobe overlay");
        is(&found[2], Level::Ok, "user namespaces");
    }

    #[test]
    fn modules_and_programs_that_are_missing_are_named() {
        is(&modules(&(vec![], Loadable::Own)), Level::Ok, "");
        is(&modules(&(vec!["tun"], Loadable::Own)), Level::Problem, "no kernel module tun");
        is(&modules(&(vec!["tun", "bridge"], Loadable::Others)), Level::Problem, "reboot");
        is(&modules(&(vec!["nf_tables"], Loadable::None)), Level::Ok, "nf_tables may be built in");
        is(&devices(None), Level::Ok, "");
        is(
            &devices(Some("this host has no /dev/net/tun: mknod")),
            Level::Problem,
            "networks, and some do not start mknod",
        );
        is(&programs(&[]), Level::Ok, "nft");
        is(&programs(&["nft"]), Level::Problem, "apt install nftables");
        is(&programs(&["modprobe"]), Level::Warning, "kmod");
    }

    #[test]
    fn a_slow_or_full_disk_is_told() {
        let takes = |ms: u64| disk(&[3_000, ms, 1].map(Duration::from_millis), Path::new(DATA)).unwrap();
        is(&takes(4), Level::Ok, "4ms");
        is(&takes(80), Level::Warning, "80ms");
        is(&takes(900), Level::Problem, "too long");
        assert_eq!(disk(&[], Path::new(DATA)), None);
        let free = |gib: u64| space(DiskSpace { total_bytes: 100 << 30, free_bytes: gib << 30 }, Path::new(DATA));
        is(&free(50), Level::Ok, "50 GiB of 100 GiB");
        is(&free(2), Level::Warning, "du -xhd1 /var/lib/smartnode");
        is(&free(0), Level::Problem, "no machine starts");
    }

    #[test]
    fn a_certificate_is_renewed_in_time_or_told() {
        let day = |days: u64| Duration::from_secs(days * 86_400);
        let at = |now, is_due| certificate(CertificateExpiry { at: day(100), is_due }, day(now));
        is(&at(80, false), Level::Ok, "20d");
        is(&at(95, true), Level::Warning, "5d");
        is(&at(103, true), Level::Problem, "3d");
    }

    #[test]
    fn a_clock_is_compared_with_others_first() {
        is(&clock(Some(true), Some(12)), Level::Ok, "agrees");
        is(&clock(Some(false), Some(-12)), Level::Warning, "nothing keeps");
        is(&clock(None, Some(-5_000)), Level::Warning, "5.0s behind");
        is(&clock(Some(true), Some(3_600_000)), Level::Problem, "1h 0m ahead of");
        is(&clock(None, None), Level::Ok, "");
    }

    #[test]
    fn a_port_is_this_nodes_or_free_or_taken() {
        let own = [(7420, "udp"), (7421, "tcp")];
        let nginx = [None, Some("nginx (process 12)".to_owned())];
        let found = ports(own, &nginx, false);
        is(&found[0], Level::Ok, "7420/udp is free");
        is(
            &found[1],
            Level::Problem,
            "taken by nginx (process 12) smartnode start --detach --admin-listen 127.0.0.1:7431",
        );
        let found = ports(own, &nginx, true);
        assert_eq!(found.len(), 1, "the other one is not to be seen from here");
        is(&found[0], Level::Ok, "7421/tcp is this node's");
    }

    #[test]
    fn the_narrowest_way_counts() {
        let to = |mtus: &[u32]| mtu(&mtus.iter().map(|mtu| (format!("n{mtu}"), *mtu)).collect::<Vec<_>>());
        assert_eq!(to(&[]), None);
        is(&to(&[9_000, 1_500]).unwrap(), Level::Ok, "1500");
        is(&to(&[1_500, 1_420]).unwrap(), Level::Warning, "--mtu 1320");
        is(&to(&[1_500, 1_200]).unwrap(), Level::Problem, "n1200");
    }

    #[test]
    fn other_firewalls_are_told_with_their_own_commands() {
        let chain = |family: &str, table: &str, name: &str, hook: &str| {
            format!(
                r#"{{"chain": {{"family": "{family}", "table": "{table}", "name": "{name}", "hook": "{hook}", "policy": "drop"}}}}"#
            )
        };
        let rules = |chains: &[String]| Rules {
            nft: Some(format!(r#"{{"nftables": [{}]}}"#, chains.join(", ")).into_bytes()),
            legacy: String::new(),
        };
        let docker = rules(&[chain("ip", "filter", "FORWARD", "forward")]);
        is(&firewalls(&docker, 7420, false)[0], Level::Ok, "lets its networks pass");
        let own = rules(&[chain("inet", "filter", "forward", "forward"), chain("inet", "filter", "input", "input")]);
        let found = firewalls(&own, 7420, false);
        is(&found[0], Level::Warning, "nft 'insert rule inet filter forward iifname");
        is(&found[1], Level::Warning, "nft 'insert rule inet filter input udp dport 7420 accept'");
        assert_eq!(firewalls(&own, 7420, true).len(), 1, "other nodes reach this one");
        let ufw = r#"{"chain": {"family": "ip", "table": "filter", "name": "ufw-user-input"}}"#;
        let found = firewalls(&rules(&[chain("ip", "filter", "INPUT", "input"), ufw.into()]), 7420, false);
        is(&found[0], Level::Warning, "ufw allow 7420/udp");
        let legacy = Rules { legacy: "-P INPUT DROP\n-P FORWARD ACCEPT\n".into(), ..rules(&[]) };
        is(&firewalls(&legacy, 7420, false)[0], Level::Warning, "iptables -I INPUT");
        assert!(firewalls(&Rules::default(), 7420, false).is_empty(), "nothing is known");
    }

    #[test]
    fn an_outdated_qemu_is_reported_with_its_version() {
        let finding = hypervisor(&smartnode_vm::host::Probe { outdated_qemu: Some((6, 2)), ..Default::default() });
        assert!(finding.message.contains("found QEMU 6.2") && !finding.message.contains("apt install"));
    }
}

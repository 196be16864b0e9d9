//! `doctor` checks for this host. These functions do no I/O: [`facts`](super::facts) collects the data.

use std::path::Path;
use std::time::Duration;

use fabric::human;
use fabric::limits::CLOCK_SKEW_MAX;
use smartnode_data_io::space::{DiskSpace, watermarks};
use smartnode_runtime::preflight::{AppArmorState, Check, PRIVILEGE_CHECK};

use super::Finding;
use super::facts::{CertificateExpiry, LoadableModules, REQUIRED_BINARIES};

/// Warning threshold for fsync latency, which delays every cluster write.
const SYNC_SLOW: Duration = Duration::from_millis(50);
/// At this fsync latency, a voter misses its deadlines.
const SYNC_TOO_SLOW: Duration = Duration::from_millis(500);
/// Clock skew above this value causes a warning, because it confuses operators. Nodes keep working up to
/// [`CLOCK_SKEW_MAX`].
const CLOCK_SKEW_WARN_MS: u64 = 1_000;
/// Minimum MTU for QUIC (RFC 9000, section 14).
const MTU_MIN: u32 = 1_280;
const ETHERNET_MTU: u32 = 1_500;

/// Checks the kernel features that machines need.
pub(crate) fn check_kernel(checks: &[Check]) -> Vec<Finding> {
    let finding = |check: &Check| {
        let message = format!("{}: {}", check.requirement, check.found);
        match check.ok {
            true => Finding::ok("kernel", message),
            // Only a warning: `doctor` runs without root, but the daemon may have it. The daemon's status reports
            // whether it can run machines.
            false if check.requirement == PRIVILEGE_CHECK => Finding::warning(
                "rights",
                format!("some checks require root ({})", check.found),
                "sudo smartnode doctor",
            ),
            false => Finding::problem("kernel", message, check.fix),
        }
    };
    checks.iter().map(finding).collect()
}

/// Checks the kernel modules that networks need.
pub(crate) fn check_modules((missing, loadable): &(Vec<&'static str>, LoadableModules)) -> Finding {
    let names = missing.join(", ");
    match loadable {
        LoadableModules::RunningKernel if missing.is_empty() => {
            Finding::ok("modules", "the kernel modules for bridges, NAT and volumes are installed")
        }
        _ if missing.is_empty() => Finding::skipped("modules", "the running kernel has no module list; use --probe"),
        LoadableModules::RunningKernel => {
            let next = "install linux-modules-extra-$(uname -r) on Ubuntu, or kernel-modules-extra on Fedora and RHEL";
            Finding::problem("modules", format!("missing kernel modules: {names}"), next)
        }
        LoadableModules::OtherKernels => {
            let message = format!("cannot load {names} until the host reboots into its upgraded kernel");
            Finding::problem("modules", message, "systemctl reboot")
        }
        LoadableModules::None => {
            Finding::skipped("modules", format!("this kernel has no loadable modules; {names} may be built in"))
        }
    }
}

/// Checks the devices that networks need. `missing` has the form `problem: fix`.
pub(crate) fn check_devices(missing: Option<&str>, is_root: bool) -> Finding {
    match missing.map(|missing| missing.split_once(": ").unwrap_or((missing, "ls -l /dev/net/tun"))) {
        None if is_root => Finding::ok("devices", "/dev/net/tun is available"),
        None => Finding::skipped("devices", "opening /dev/net/tun may require root"),
        Some((problem, next)) => Finding::problem(
            "devices",
            format!("{problem}; machine networking is unavailable, and some machines cannot start"),
            next,
        ),
    }
}

pub(crate) fn check_loop_devices(has_control: bool) -> Option<Finding> {
    let message = "this host has no /dev/loop-control, so machines cannot use volumes";
    (!has_control).then(|| Finding::warning("devices", message, "modprobe loop"))
}

/// Checks the external binaries that a node needs.
pub(crate) fn check_binaries(missing: &[&'static str], package_manager: &str) -> Finding {
    if missing.is_empty() {
        return Finding::ok("programs", format!("installed: {}", REQUIRED_BINARIES.map(|(name, _)| name).join(", ")));
    }
    let needed = REQUIRED_BINARIES.into_iter().filter(|(name, _)| missing.contains(name));
    let mut packages: Vec<_> = needed.map(|(_, package)| package).collect();
    packages.dedup();
    let message = format!("not installed: {}", missing.join(", "));
    let next = format!("{package_manager} install {}", packages.join(" "));
    // The others are needed only for volumes, or if a kernel module must be loaded.
    match missing.contains(&"nft") {
        true => Finding::problem("programs", message, next),
        false => Finding::warning("programs", message, next),
    }
}

pub(crate) fn check_apparmor(state: AppArmorState, runs_machines: bool) -> Option<Finding> {
    let risk = |state: &str| format!("the profile for machines is {state}, so the host's profiles may restrict them");
    match state {
        AppArmorState::NotNeeded => None,
        AppArmorState::Loaded => Some(Finding::ok("apparmor", "the profile for machines is loaded")),
        AppArmorState::Unknown => Some(Finding::skipped("apparmor", "listing profiles requires root and securityfs")),
        AppArmorState::Disabled => Some(Finding::info("apparmor", risk("disabled"))),
        AppArmorState::NotLoaded => runs_machines.then(|| {
            Finding::warning("apparmor", risk("not loaded"), "install the apparmor package, and restart the daemon")
        }),
    }
}

/// Reports virtual machine support, which is optional.
pub(crate) fn check_hypervisor(probe: &smartnode_vm::host::Probe) -> Finding {
    if let Some((major, minor)) = probe.outdated_qemu {
        let message =
            format!("virtual machines: unavailable (found QEMU {major}.{minor}, but 7.2 or later is required)");
        return Finding::info("guests", message);
    }
    let support = match &probe.hypervisor {
        None => {
            let needs = "x86-64, QEMU and qemu-img: `apt install qemu-system-x86 qemu-utils ovmf`";
            return Finding::info("guests", format!("virtual machines: unavailable (requires {needs})"));
        }
        Some(it) => match probe.kvm_unavailable {
            Some(cause) => format!("{it}. VMs will be slow: {}", cause.describe()),
            None => it.to_string(),
        },
    };
    Finding::ok("guests", format!("virtual machines: {support}"))
}

/// Reports how volumes on btrfs are written. `buffered` is the number of volume files without the NOCOW attribute.
pub(crate) fn check_btrfs(buffered: usize) -> Finding {
    if buffered == 0 {
        return Finding::ok("btrfs", "volume files on btrfs use the NOCOW attribute");
    }
    let message = format!(
        "volume files on btrfs without the NOCOW attribute: {buffered}; they use slower buffered I/O, and a power cut \
         before version 0.6 may have left unreadable blocks in them"
    );
    Finding::warning("btrfs", message, "smartnode volume clone NAME NEW")
}

/// Reports whether files in the data directory can share blocks. Volumes work either way.
pub(crate) fn check_reflinks(is_supported: bool) -> Finding {
    if is_supported {
        return Finding::ok("reflinks", "snapshots and clones share blocks with their source");
    }
    let message = "the data directory has no reflinks (XFS and btrfs do, ext4 does not): snapshots and clones are full \
                   copies that take time and space, and a returning primary needs space for its retained data and \
                   the new copy";
    Finding::info("reflinks", message)
}

/// Checks the median fsync latency of the data directory's disk. Returns `None` if there are no samples.
pub(crate) fn check_sync_latency(syncs: &[Duration], data_dir: &Path) -> Option<Finding> {
    let mut sorted = syncs.to_vec();
    sorted.sort();
    let median = *sorted.get(sorted.len() / 2)?;
    let message = format!("fsync in {} takes {}", data_dir.display(), human::duration(median));
    Some(match median {
        fast if fast < SYNC_SLOW => Finding::ok("disk", message),
        slow if slow < SYNC_TOO_SLOW => {
            Finding::warning("disk", format!("{message}, which delays every cluster write"), "iostat -x 1")
        }
        _ => Finding::problem("disk", format!("{message}, which is too slow for a voter"), "iostat -x 1"),
    })
}

pub(crate) fn check_disk_space(disk: DiskSpace, data_dir: &Path) -> Finding {
    let (marks, directory) = (watermarks(disk.total_bytes), data_dir.display());
    let message = format!("{} of {} free", human::bytes(disk.free_bytes), human::bytes(disk.total_bytes));
    let next = || format!("du -xhd1 {directory} | sort -h");
    match disk.free_bytes {
        free if free < marks.low => Finding::problem(
            "space",
            format!("{message}; machines cannot start here, and the machine using the most space will be stopped"),
            next(),
        ),
        free if free < marks.high => Finding::warning("space", message, next()),
        _ => Finding::ok("space", message),
    }
}

/// Checks whether the node's certificate has expired or is overdue for renewal.
pub(crate) fn check_certificate(expiry: CertificateExpiry, now: Duration) -> Finding {
    let left = expiry.at.saturating_sub(now);
    match (left.is_zero(), expiry.is_renewal_due) {
        (true, _) => {
            let message = format!(
                "the certificate expired {} ago; to renew it, the daemon must run and reach a voter",
                human::duration(now - expiry.at)
            );
            Finding::problem("certificate", message, "smartnode start --detach")
        }
        (_, true) => {
            let message = format!(
                "the certificate expires in {} and was not renewed; the daemon must run and reach a voter",
                human::duration(left)
            );
            Finding::warning("certificate", message, "smartnode status")
        }
        _ => Finding::ok("certificate", format!("valid for {}", human::duration(left))),
    }
}

/// Checks this host's NTP synchronization and its clock skew relative to the other nodes.
pub(crate) fn check_clock(is_synced: Option<bool>, ahead_ms: Option<i64>) -> Finding {
    const ENABLE_NTP: &str = "timedatectl set-ntp true";
    if let Some(ahead_ms) = ahead_ms.filter(|ahead| ahead.unsigned_abs() > CLOCK_SKEW_WARN_MS) {
        let skew = Duration::from_millis(ahead_ms.unsigned_abs());
        let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
        let message = format!("this host's clock is {} {side} the other nodes", human::duration(skew));
        return match skew > CLOCK_SKEW_MAX {
            true => Finding::problem("clock", format!("{message}, which prevents joining a cluster"), ENABLE_NTP),
            false => Finding::warning("clock", message, ENABLE_NTP),
        };
    }
    match (is_synced, ahead_ms) {
        (Some(false), _) => Finding::warning("clock", "the clock is not synchronized with NTP", ENABLE_NTP),
        (_, Some(_)) => Finding::ok("clock", "in sync with the other nodes"),
        (Some(true), None) => Finding::ok("clock", "synchronized"),
        (None, None) => Finding::skipped("clock", "no other node's clock is available for comparison"),
    }
}

/// Checks the node's ports for conflicts.
pub(crate) fn check_ports(
    ports: [(u16, &str); 2],
    holders: &[Option<String>; 2],
    daemon_is_up: bool,
    is_ipv6: bool,
) -> Vec<Finding> {
    let finding = |((port, protocol), holder): ((u16, &str), &Option<String>)| {
        let name = format!("{port}/{protocol}");
        let flag = match protocol {
            "udp" if is_ipv6 => "--listen [::]",
            "udp" => "--listen 0.0.0.0",
            _ => "--admin-listen 127.0.0.1",
        };
        match holder {
            Some(holder) if daemon_is_up && holder.starts_with("smartnode") => {
                Finding::ok("ports", format!("{name} is in use by {holder}"))
            }
            Some(holder) if daemon_is_up => Finding::info("ports", format!("{name} is in use by {holder}")),
            Some(holder) => Finding::problem(
                "ports",
                format!("{name} is in use by {holder}"),
                format!("smartnode start --detach {flag}:{}", port.saturating_add(10)),
            ),
            None => Finding::ok("ports", format!("{name} is free")),
        }
    };
    // If the daemon runs but the ports look free, the daemon is in another network namespace.
    let visible = ports.into_iter().zip(holders).filter(|(_, holder)| holder.is_some() || !daemon_is_up);
    visible.map(finding).collect()
}

/// Checks the smallest path MTU to any peer; `None` without peers.
pub(crate) fn check_mtu(path_mtus: &[(String, u32)]) -> Option<Finding> {
    let (peer, smallest) = path_mtus.iter().min_by_key(|(_, mtu)| *mtu)?;
    let message = format!("path MTU to {peer} is {smallest}");
    Some(match *smallest {
        smallest if smallest < MTU_MIN => {
            let message = format!("{message}, below the required {MTU_MIN}");
            Finding::problem("mtu", message, "ip link set dev INTERFACE mtu 1500")
        }
        smallest if smallest < ETHERNET_MTU => {
            let create = format!("smartnode network create NAME --mtu {}", smallest - 100);
            Finding::warning("mtu", format!("{message}, so full-size packets between machines are fragmented"), create)
        }
        _ => Finding::ok("mtu", format!("the smallest known path MTU to another node is {smallest}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Level;

    fn assert_finding(finding: &Finding, result: Level, expected: &str) {
        let text = format!("{} {}", finding.message, finding.next.as_deref().unwrap_or_default());
        assert!(finding.result == result && text.contains(expected), "{expected:?} in {finding:?}");
        assert_eq!(finding.next.is_some(), matches!(result, Level::Warning | Level::Problem), "{finding:?}");
    }

    const DATA: &str = "/var/lib/smartnode";

    #[test]
    fn missing_feature_is_a_problem_missing_privilege_a_warning() {
        let check = |what, ok| Check { requirement: what, ok, found: "uid 1000".into(), fix: "modprobe overlay" };
        let found =
            check_kernel(&[check(PRIVILEGE_CHECK, false), check("overlayfs", false), check("user namespaces", true)]);
        assert_finding(&found[0], Level::Warning, "sudo smartnode doctor");
        assert_finding(&found[1], Level::Problem, "modprobe overlay");
        assert_finding(&found[2], Level::Ok, "user namespaces");
    }

    #[test]
    fn missing_modules_and_binaries_are_reported() {
        assert_finding(&check_modules(&(vec![], LoadableModules::RunningKernel)), Level::Ok, "");
        assert_finding(
            &check_modules(&(vec!["tun"], LoadableModules::RunningKernel)),
            Level::Problem,
            "missing kernel modules: tun",
        );
        assert_finding(
            &check_modules(&(vec!["tun", "bridge"], LoadableModules::OtherKernels)),
            Level::Problem,
            "reboot",
        );
        assert_finding(
            &check_modules(&(vec!["nf_tables"], LoadableModules::None)),
            Level::Skipped,
            "nf_tables may be built in",
        );
        assert_finding(&check_devices(None, true), Level::Ok, "");
        assert_finding(&check_devices(None, false), Level::Skipped, "root");
        assert_finding(
            &check_devices(Some("this host has no /dev/net/tun: mknod"), true),
            Level::Problem,
            "networking is unavailable, and some machines cannot start mknod",
        );
        assert_finding(&check_binaries(&[], "apt"), Level::Ok, "nft");
        assert_finding(&check_binaries(&["nft"], "apt"), Level::Problem, "apt install nftables");
        assert_finding(&check_binaries(&["modprobe", "e2fsck"], "dnf"), Level::Warning, "dnf install kmod e2fsprogs");
    }

    #[test]
    fn slow_or_full_disk_is_reported() {
        let takes = |ms: u64| check_sync_latency(&[3_000, ms, 1].map(Duration::from_millis), Path::new(DATA)).unwrap();
        assert_finding(&takes(4), Level::Ok, "4ms");
        assert_finding(&takes(80), Level::Warning, "80ms");
        assert_finding(&takes(900), Level::Problem, "too slow");
        assert_eq!(check_sync_latency(&[], Path::new(DATA)), None);
        let free =
            |gib: u64| check_disk_space(DiskSpace { total_bytes: 100 << 30, free_bytes: gib << 30 }, Path::new(DATA));
        assert_finding(&free(50), Level::Ok, "50 GiB of 100 GiB");
        assert_finding(&free(2), Level::Warning, "du -xhd1 /var/lib/smartnode");
        assert_finding(&free(0), Level::Problem, "machines cannot start");
    }

    #[test]
    fn missing_reflinks_are_only_information() {
        assert_finding(&check_reflinks(false), Level::Info, "full copies");
        assert_finding(&check_reflinks(true), Level::Ok, "share blocks");
    }

    #[test]
    fn overdue_or_expired_certificate_is_reported() {
        let day = |days: u64| Duration::from_secs(days * 86_400);
        let at = |now, is_due| check_certificate(CertificateExpiry { at: day(100), is_renewal_due: is_due }, day(now));
        assert_finding(&at(80, false), Level::Ok, "20d");
        assert_finding(&at(95, true), Level::Warning, "5d");
        assert_finding(&at(103, true), Level::Problem, "3d");
    }

    #[test]
    fn clock_skew_takes_precedence_over_sync_status() {
        assert_finding(&check_clock(Some(true), Some(12)), Level::Ok, "in sync");
        assert_finding(&check_clock(Some(false), Some(-12)), Level::Warning, "not synchronized");
        assert_finding(&check_clock(None, Some(-5_000)), Level::Warning, "5.0s behind");
        assert_finding(&check_clock(Some(true), Some(3_600_000)), Level::Problem, "1h 0m ahead of");
        assert_finding(&check_clock(None, None), Level::Skipped, "");
    }

    #[test]
    fn ports_are_reported_as_own_free_or_taken() {
        let own = [(7420, "udp"), (7421, "tcp")];
        let nginx = [None, Some("nginx (process 12)".to_owned())];
        let found = check_ports(own, &nginx, false, false);
        assert_finding(&found[0], Level::Ok, "7420/udp is free");
        assert_finding(
            &found[1],
            Level::Problem,
            "in use by nginx (process 12) smartnode start --detach --admin-listen 127.0.0.1:7431",
        );
        let found = check_ports(own, &nginx, true, false);
        assert_eq!(found.len(), 1, "the other one is not to be seen from here");
        assert_finding(&found[0], Level::Info, "7421/tcp is in use by nginx");
        assert_finding(
            &check_ports(own, &[None, Some("smartnode (pid 7)".into())], true, false)[0],
            Level::Ok,
            "pid 7",
        );
    }

    #[test]
    fn smallest_mtu_determines_the_finding() {
        let to = |mtus: &[u32]| check_mtu(&mtus.iter().map(|mtu| (format!("n{mtu}"), *mtu)).collect::<Vec<_>>());
        assert_eq!(to(&[]), None);
        assert_finding(&to(&[9_000, 1_500]).unwrap(), Level::Ok, "1500");
        assert_finding(&to(&[1_500, 1_420]).unwrap(), Level::Warning, "--mtu 1320");
        assert_finding(&to(&[1_500, 1_200]).unwrap(), Level::Problem, "n1200");
    }

    #[test]
    fn an_outdated_qemu_is_reported_with_its_version() {
        let finding =
            check_hypervisor(&smartnode_vm::host::Probe { outdated_qemu: Some((6, 2)), ..Default::default() });
        assert!(finding.message.contains("found QEMU 6.2") && !finding.message.contains("apt install"));
        assert_finding(&check_hypervisor(&Default::default()), Level::Info, "qemu-utils");
    }
}

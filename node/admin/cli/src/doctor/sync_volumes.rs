//! `doctor` checks for hosts that hold synchronous volumes.
#![expect(clippy::disallowed_methods, reason = "inspects the host directly, without a node")]

use std::fs;
use std::path::Path;

use smartnode_runtime::block_servers;

use super::Finding;
use super::isolation::read_sysctl;

const CHECK: &str = "sync-volumes";
/// The kernel aborts a FUSE connection once a request has waited for this many seconds. 0 disables the limit.
const TIMEOUT_SYSCTLS: [&str; 2] = ["fs.fuse.max_request_timeout", "fs.fuse.default_request_timeout"];

/// Returns nothing for a host without synchronous volumes. `is_waived` is the option `unprotected_sync_volumes`.
pub(super) fn inspect(data_dir: &Path, is_waived: bool) -> Vec<Finding> {
    let mut volumes = fs::read_dir(data_dir.join("volumes")).into_iter().flatten().flatten();
    if !volumes.any(|volume| volume.path().join("log").is_file()) {
        return Vec::new();
    }
    let mut findings = check_timeouts(read_sysctl);
    if nix::unistd::geteuid().is_root() {
        findings.extend(check_access(
            block_servers::missing_fuse(),
            block_servers::has_resource_capability(),
            is_waived,
        ));
    } else {
        findings.push(Finding::skipped(CHECK, "FUSE and CAP_SYS_RESOURCE, which require root"));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "FUSE and CAP_SYS_RESOURCE are available, and FUSE requests have no timeout"));
    }
    findings
}

fn check_timeouts(setting: impl Fn(&str) -> Option<String>) -> Vec<Finding> {
    let check = |name: &str| {
        let seconds = setting(name)?.parse::<u64>().ok().filter(|seconds| *seconds > 0)?;
        let message = format!("{name} is {seconds}, so a synchronous volume fails if a flush waits for {seconds} s");
        let next = format!("sysctl -w {name}=0, persist it in /etc/sysctl.d, and restart the volumes' machines");
        Some(Finding::warning(CHECK, message, next))
    };
    TIMEOUT_SYSCTLS.into_iter().filter_map(check).collect()
}

fn check_access(missing_fuse: Option<&str>, has_capability: bool, is_waived: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some((problem, next)) = missing_fuse.and_then(|text| text.split_once(": ")) {
        findings.push(Finding::warning(CHECK, format!("{problem}, so it cannot serve synchronous volumes"), next));
    }
    if !has_capability {
        let message = if is_waived {
            "CAP_SYS_RESOURCE is missing and unprotected_sync_volumes is set, so low memory can hang this host"
        } else {
            "CAP_SYS_RESOURCE is missing, so this host cannot serve synchronous volumes"
        };
        findings.push(Finding::warning(CHECK, message, "grant CAP_SYS_RESOURCE in the daemon's unit or container"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_with_a_synchronous_volume_are_checked() {
        let data = tempfile::tempdir().unwrap();
        let volume = data.path().join("volumes/01");
        fs::create_dir_all(&volume).unwrap();
        assert!(inspect(data.path(), false).is_empty());
        fs::write(volume.join("log"), "").unwrap();
        assert!(!inspect(data.path(), false).is_empty());
    }

    #[test]
    fn timeouts_and_missing_requirements_are_warnings() {
        assert!(check_timeouts(|_| None).is_empty() && check_timeouts(|_| Some("0".into())).is_empty());
        assert_eq!(check_timeouts(|_| Some("60".into())).len(), 2);
        assert!(check_access(None, true, false).is_empty());
        let findings = check_access(Some("no FUSE: modprobe fuse"), false, true);
        assert_eq!(findings[0].next.as_deref(), Some("modprobe fuse"));
        assert!(findings[1].message.contains("unprotected_sync_volumes"));
    }
}

//! Checks whether this host can run machines. Used by `doctor`, `status` and node startup.
#![expect(clippy::disallowed_methods, reason = "inspects the kernel and probes the file system in a child process")]

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, XFS_SUPER_MAGIC, statfs};

use super::cgroup::Host;
pub use super::confine::apparmor::AppArmorState;
use super::supervisor::{ARGV0_PROBE, PROBE_UNSUPPORTED};
use super::sys;

/// Name of the privilege check, which concerns this process rather than the host.
pub const PRIVILEGE_CHECK: &str = "root with CAP_SYS_ADMIN";

/// A requirement of machines, and whether the host meets it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    pub requirement: &'static str,
    pub ok: bool,
    /// The value found on the host.
    pub found: String,
    /// Advice shown if the check fails.
    pub fix: &'static str,
}

/// The results of all checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preflight {
    /// In the order in which to fix them.
    pub checks: Vec<Check>,
}

impl Preflight {
    /// Whether machines can run here.
    pub fn ok(&self) -> bool {
        self.checks.iter().all(|check| check.ok)
    }

    /// The requirements that are not met, in one line. None if all are met.
    pub fn unmet_requirements(&self) -> Option<String> {
        let missing: Vec<String> = self
            .checks
            .iter()
            .filter(|check| !check.ok)
            .map(|check| format!("{} ({}): {}", check.requirement, check.found, check.fix))
            .collect();
        if missing.is_empty() { None } else { Some(missing.join("; ")) }
    }
}

const CAP_SYS_ADMIN: u32 = 21;

pub(crate) fn effective_capabilities() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let hex = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    hex.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
}

const KERNEL_FIX: &str = "install a kernel with overlayfs on idmapped mounts: Linux 5.19 or later, or a vendor kernel \
    with that backport; on Ubuntu 22.04, apt install linux-generic-hwe-22.04";

/// Runs all checks and mounts a machine's root on the file system of `data`, leaving no files behind. The kernel's
/// version is ignored, since vendors backport features. `data` need not exist yet. `exe` is the path of this binary.
pub fn preflight_in(data: &Path, exe: &Path) -> Preflight {
    let mut report = preflight();
    if report.ok() {
        let dir = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
        let file_system = statfs(dir).ok().map(|it| it.filesystem_type());
        report.checks.push(mount_check(dir, file_system, probe_file_system(dir, exe)));
    }
    report
}

/// The kernel returns the same errors for its own missing support as for an unsuitable file system.
fn mount_check(dir: &Path, file_system: Option<FsType>, result: Result<(), ProbeError>) -> Check {
    let is_suitable =
        file_system.is_some_and(|it| [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&it));
    let (requirement, fix) = match result {
        Err(ProbeError::Failed { is_unsupported: true, .. }) if is_suitable => {
            ("overlayfs on idmapped mounts", KERNEL_FIX)
        }
        _ => ("file system for machine disks", "use a writable --data-dir with free space on ext4, xfs or btrfs"),
    };
    let found = result.as_ref().map_or_else(ToString::to_string, |()| "supported".into());
    Check { requirement, ok: result.is_ok(), found: format!("{}: {found}", dir.display()), fix }
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("failed to run the probe: {0}")]
    Spawn(std::io::Error),
    #[error("{}", String::from_utf8_lossy(.stderr).trim())]
    Failed { stderr: Vec<u8>, is_unsupported: bool },
}

fn probe_file_system(data: &Path, exe: &Path) -> Result<(), ProbeError> {
    let mut command = Command::new(exe);
    command.arg0(ARGV0_PROBE).arg(data).stdin(Stdio::null()).stdout(Stdio::null());
    let output = command.output().map_err(ProbeError::Spawn)?;
    match output.status.success() {
        true => Ok(()),
        false => Err(ProbeError::Failed {
            stderr: output.stderr,
            is_unsupported: output.status.code() == Some(PROBE_UNSUPPORTED),
        }),
    }
}

/// Whether the kernel has overlayfs. Loads the module if needed, since Debian only loads it on first use.
fn has_overlay() -> bool {
    let is_listed = || {
        let file_systems = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
        file_systems.split_whitespace().any(|name| name == "overlay")
    };
    if is_listed() {
        return true;
    }
    // A failure of modprobe shows when the list is read again.
    let is_loaded = Command::new(fabric::find_binary("modprobe")).arg("overlay").output().is_ok() && is_listed();
    if is_loaded {
        fabric::host_changes::record("kernel module overlay", "not loaded", "loaded");
    }
    is_loaded
}

/// Whether the wall clock is synchronized, e.g. by NTP. `None` if unknown.
pub fn clock_is_synced() -> Option<bool> {
    sys::clock_is_synced().ok()
}

/// Returns advice for fixing unusable cgroups. Also checks the kernel command line, because kernels without cgroup v1
/// may omit controllers from `/proc/cgroups`.
fn cgroup_fix(proc_cgroups: &str, cmdline: &str) -> &'static str {
    let has_option = |prefix: &str| {
        cmdline.split_whitespace().any(|option| option.strip_prefix(prefix).is_some_and(|list| list.contains("memory")))
    };
    let is_listed_as_disabled = proc_cgroups.lines().any(|line| line.starts_with("memory\t") && line.ends_with("\t0"));
    if is_listed_as_disabled || (has_option("cgroup_disable=") && !has_option("cgroup_enable=")) {
        "enable the memory controller and reboot: on a Raspberry Pi, add cgroup_enable=memory to \
         /boot/firmware/cmdline.txt; elsewhere, remove the boot option cgroup_disable=memory"
    } else {
        "mount cgroup v2 with the cpu, memory and pids controllers (cgroup v1 also needs freezer)"
    }
}

/// Runs the checks of the host. Changes nothing, except that the kernel may load its module for overlayfs.
pub fn preflight() -> Preflight {
    let root = nix::unistd::geteuid().is_root();
    let admin = effective_capabilities() & (1 << CAP_SYS_ADMIN) != 0;
    let has_idmap = sys::has_mount_setattr();
    let namespaces = std::fs::read_to_string("/proc/sys/user/max_user_namespaces");
    let namespaces: u64 = namespaces.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    let overlay = has_overlay();
    let groups = Host::detect();
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let release = read("/proc/sys/kernel/osrelease");
    let check = |what, ok, found: String, fix| Check { requirement: what, ok, found, fix };
    Preflight {
        checks: vec![
            check(
                PRIVILEGE_CHECK,
                root && admin,
                format!("uid {}{}", nix::unistd::geteuid(), if admin { "" } else { ", no CAP_SYS_ADMIN" }),
                "run the node as root",
            ),
            check(
                "mount_setattr system call",
                has_idmap,
                format!("{} in Linux {}", if has_idmap { "available" } else { "missing" }, release.trim()),
                KERNEL_FIX,
            ),
            check(
                "user namespaces",
                namespaces > 0,
                format!("{namespaces} allowed"),
                "sysctl user.max_user_namespaces=15000",
            ),
            check("overlayfs", overlay, if overlay { "available" } else { "missing" }.into(), "modprobe overlay"),
            check(
                "control groups",
                groups.is_ok(),
                groups.as_ref().map_or_else(ToString::to_string, |host| host.describe().to_owned()),
                cgroup_fix(&read("/proc/cgroups"), &read("/proc/cmdline")),
            ),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disabled_memory_controller_needs_a_boot_option() {
        assert!(cgroup_fix("cpu\t0\t9\t1\nmemory\t0\t9\t0\n", "").contains("cgroup_enable=memory"));
        assert!(cgroup_fix("", "quiet cgroup_disable=memory\n").contains("cgroup_enable=memory"));
        assert!(cgroup_fix("memory\t0\t9\t1\n", "cgroup_disable=memory cgroup_enable=memory").starts_with("mount"));
    }

    #[test]
    fn a_refused_mount_on_a_suitable_file_system_needs_another_kernel() {
        let fix = |file_system, is_unsupported| {
            mount_check(Path::new("/"), Some(file_system), Err(ProbeError::Failed { stderr: vec![], is_unsupported }))
                .fix
        };
        assert_eq!(fix(XFS_SUPER_MAGIC, true), KERNEL_FIX);
        assert!(fix(XFS_SUPER_MAGIC, false).contains("free space"));
        assert!(fix(nix::sys::statfs::NFS_SUPER_MAGIC, true).contains("--data-dir"));
    }

    #[test]
    fn failed_checks_are_listed_with_their_fix() {
        let check = |ok| Check { requirement: "a thing", ok, found: "absent".into(), fix: "get it" };
        assert_eq!(Preflight { checks: vec![check(true)] }.unmet_requirements(), None);
        let report = Preflight { checks: vec![check(true), check(false)] };
        assert!(!report.ok());
        assert_eq!(report.unmet_requirements().unwrap(), "a thing (absent): get it");
    }
}

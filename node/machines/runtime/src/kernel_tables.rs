//! Limits of kernel tables shared by all machines.
//!
//! The kernel charges every machine's inotify usage to the host's root user (see `inc_ucount` and user_namespaces(7)).
//! The default limit is 128 instances, which one machine could exhaust.
#![expect(clippy::disallowed_methods, reason = "accesses sysctls, not the data directory")]

use std::fs;

/// Host sysctl path and value, then per-machine sysctl path and value.
type NestedLimit = (&'static str, u64, &'static str, u64);

const INOTIFY_LIMITS: [NestedLimit; 2] = [
    ("/proc/sys/fs/inotify/max_user_instances", 1 << 16, "/proc/sys/user/max_inotify_instances", 128),
    ("/proc/sys/fs/inotify/max_user_watches", 1 << 22, "/proc/sys/user/max_inotify_watches", 1 << 17),
];

/// Other host tables and their target sizes. The defaults allow only 1,024 neighbours across all networks, and 4,096
/// PTYs.
const HOST_TABLE_LIMITS: [(&str, u64); 5] = [
    ("/proc/sys/net/ipv4/neigh/default/gc_thresh2", 1 << 15),
    ("/proc/sys/net/ipv4/neigh/default/gc_thresh3", 1 << 16),
    ("/proc/sys/net/ipv6/neigh/default/gc_thresh2", 1 << 15),
    ("/proc/sys/net/ipv6/neigh/default/gc_thresh3", 1 << 16),
    ("/proc/sys/kernel/pty/max", 1 << 18),
];

/// The paths of the host's limits, each with the value to which the daemon raises it.
pub fn host_limits() -> impl Iterator<Item = (&'static str, u64)> {
    INOTIFY_LIMITS.map(|(host, wanted, ..)| (host, wanted)).into_iter().chain(HOST_TABLE_LIMITS)
}

/// Raises the limits of the host if they are too low for many machines.
pub(crate) fn raise_host_limits() {
    for (host, wanted) in host_limits() {
        let current = fs::read_to_string(host).ok().and_then(|text| text.trim().parse::<u64>().ok());
        if current.is_some_and(|current| current < wanted)
            && let Err(error) = fabric::host_changes::write(host, &wanted.to_string())
        {
            tracing::warn!(%error, "failed to raise the kernel limit {host}; all machines on this host share this limit and may reach it");
        }
    }
}

/// Sets the per-machine limits. Must run as root of the machine's user namespace.
pub(crate) fn set_machine_limits() {
    for (.., machine, max) in INOTIFY_LIMITS {
        // The file is absent from a kernel without inotify, which needs no limit.
        let _ = fs::write(machine, max.to_string());
    }
}

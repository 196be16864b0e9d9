//! Tables of the kernel that all machines share. It counts their use of inotify together as that of the host's root
//! (`inc_ucount`, and user_namespaces(7) for how limits nest). It allows 128 instances by default, so that one machine
//! could take them all.
#![expect(clippy::disallowed_methods, reason = "kernel settings are not the data directory")]

use std::fs;

/// A limit of the host and its new value, then the same limit of a machine and its value.
type NestedLimit = (&'static str, u64, &'static str, u64);

const INOTIFY_LIMITS: [NestedLimit; 2] = [
    ("/proc/sys/fs/inotify/max_user_instances", 1 << 16, "/proc/sys/user/max_inotify_instances", 128),
    ("/proc/sys/fs/inotify/max_user_watches", 1 << 22, "/proc/sys/user/max_inotify_watches", 1 << 17),
];

/// Further tables, each with the size that a host gets: by default they have room for 1,024 neighbours in all networks, and for
/// 4,096 terminals.
const TABLES: [(&str, u64); 5] = [
    ("/proc/sys/net/ipv4/neigh/default/gc_thresh2", 1 << 15),
    ("/proc/sys/net/ipv4/neigh/default/gc_thresh3", 1 << 16),
    ("/proc/sys/net/ipv6/neigh/default/gc_thresh2", 1 << 15),
    ("/proc/sys/net/ipv6/neigh/default/gc_thresh3", 1 << 16),
    ("/proc/sys/kernel/pty/max", 1 << 18),
];

/// Raises the limits of the host if they are too low for many machines.
pub fn raise_host_limits() {
    for (host, wanted) in INOTIFY_LIMITS.map(|(host, wanted, ..)| (host, wanted)).into_iter().chain(TABLES) {
        let current = fs::read_to_string(host).ok().and_then(|text| text.trim().parse::<u64>().ok());
        if current.is_some_and(|current| current < wanted)
            && let Err(error) = fs::write(host, wanted.to_string())
        {
            tracing::warn!(%error, "{host} stays as it was: machines may run out of what they share");
        }
    }
}

/// Limits the share of a machine. Called in its user namespace, by its root.
pub fn set_machine_limits() {
    for (.., machine, max) in INOTIFY_LIMITS {
        // The file is absent from a kernel without inotify, which needs no limit.
        let _ = fs::write(machine, max.to_string());
    }
}

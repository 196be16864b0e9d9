//! Finds and kills the processes started by a lab's nodes: supervisors by data directory, machines by cgroup.
#![expect(clippy::disallowed_methods, reason = "reads /proc and waits for real processes to exit")]

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fabric::{NodeId, NodeKey};
use nix::sys::signal::{Signal, kill as send};
use nix::unistd::Pid;
use smartnode_runtime::block_servers;
use smartnode_runtime::cgroup::{Group, Host};

/// Time after which a killed process counts as stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Process ids of the supervisors of all machines under `data_dir`, which is either a node's data directory or one
/// machine's directory.
pub fn supervisors_of(data_dir: &Path) -> Vec<i32> {
    find_processes("supervis", data_dir)
}

/// Process ids of a node's current proxy and of those that are draining.
pub fn proxies_of(data_dir: &Path) -> Vec<i32> {
    find_processes("smartnode-proxy", data_dir)
}

/// Process ids of a node's DNS standby and of its predecessor, if that is still exiting.
pub fn dns_standbys_of(data_dir: &Path) -> Vec<i32> {
    find_processes("smartnode-dns", data_dir)
}

/// Process ids of a node's block servers and their parents.
pub fn block_servers_of(data_dir: &Path) -> Vec<i32> {
    block_servers::find(data_dir)
}

fn find_processes(name: &str, data_dir: &Path) -> Vec<i32> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let is_match = |pid: &i32| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let args: Vec<_> = command.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
        args.iter().any(|arg| arg.contains(name)) && args.iter().any(|arg| Path::new(&**arg).starts_with(data_dir))
    };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(is_match).collect()
}

/// Sends SIGKILL.
pub fn kill(pid: i32) {
    let _ = send(Pid::from_raw(pid), Signal::SIGKILL);
}

/// Kills all these processes before any of them can react to the death of another.
pub fn kill_together(pids: &[i32]) {
    for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
        for pid in pids {
            let _ = send(Pid::from_raw(*pid), signal);
        }
    }
}

/// Reads the node id from the key stored in a data directory.
fn read_node_id(data_dir: &Path) -> Option<NodeId> {
    fs::exists(data_dir).ok().filter(|exists| *exists)?;
    let seams = fabric::host_seams(data_dir).ok()?;
    Some(NodeKey::load(&*seams.disk).ok()??.id())
}

/// The cgroups of all machines on the node with this data directory.
fn machine_cgroups(data_dir: &Path) -> Vec<Box<dyn Group>> {
    let (Some(node), Ok(host)) = (read_node_id(data_dir), Host::detect()) else { return Vec::new() };
    let prefix = format!("smartnode-{}", node.short());
    host.group_names(&prefix).iter().map(|name| host.group(&prefix, name)).collect()
}

/// Kills all processes of the node's machines. Their control groups stay, as after a crash without a reboot.
pub fn kill_machines(data_dir: &Path) {
    for group in machine_cgroups(data_dir) {
        group.kill();
    }
}

/// Kills the node's remaining processes and machines, waits for them to exit, removes their cgroups and networks, and
/// unmounts everything at or below the data directory.
pub fn remove_leftovers(data_dir: &Path) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    let pids = || {
        [
            supervisors_of(data_dir),
            proxies_of(data_dir),
            dns_standbys_of(data_dir),
            block_servers_of(data_dir),
            find_processes("smartnode-nursery", data_dir),
        ]
        .concat()
    };
    loop {
        pids().into_iter().for_each(kill);
        let groups = machine_cgroups(data_dir);
        let remaining = groups.iter().filter(|group| {
            group.kill();
            group.remove().is_err()
        });
        if (remaining.count() == 0 && pids().is_empty()) || Instant::now() > deadline {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    if let Some(node) = read_node_id(data_dir) {
        netvirt::switch::remove_all(node);
    }
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for mount in mounts.lines().rev().filter_map(|line| line.split(' ').nth(1)) {
        if Path::new(mount).starts_with(data_dir) {
            let _ = nix::mount::umount2(mount, nix::mount::MntFlags::MNT_DETACH);
        }
    }
}

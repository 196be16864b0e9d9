//! Synchronous volumes on two hosts and a witness, with CAP_SYS_RESOURCE and without the waiver.

mod database;
mod fio;
mod journal;

pub(super) use database::power_cuts;
pub(super) use fio::fio_under_memory_pressure;
pub(super) use journal::{server_crash, strict_power_off};
use serde_json::Value;

use crate::cluster::{Cluster, NODES, WITNESS};
use crate::host::Host;
use crate::shell::until;

/// Console messages that no fault may cause. The last one is from a shutdown that systemd had to force.
const HANGS: &[&str] = &["blocked for more than", "BUG:", "Oops", "Kernel panic", "block devices - timed out"];
/// Expected only if a volume's I/O is aborted.
const IO_ERRORS: &[&str] = &["I/O error", "EXT4-fs error", "Aborting journal"];
/// `PF_MEMALLOC_NOIO | PF_LOCAL_THROTTLE`, the task flags that `PR_SET_IO_FLUSHER` sets.
const IO_FLUSHER_FLAGS: u32 = 0x18_0000;

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

fn other_voter(index: usize) -> usize {
    1 - index
}

fn inspect(host: &Host, volume: &str) -> Value {
    host.json(&format!("volume inspect {volume}"))
}

fn is_in_sync(volume: &Value) -> bool {
    volume["copies"][0]["in_sync"] == true
}

/// Waits until both voters report the same primary and an in-sync copy for all volumes. Returns the primary.
#[track_caller]
fn until_in_sync(cluster: &Cluster, volumes: &[&str]) -> usize {
    let observe = || {
        let mut views: Vec<Value> = Vec::new();
        for host in &cluster.hosts[..WITNESS] {
            views.extend(volumes.iter().map(|volume| inspect(host, volume)));
        }
        views
    };
    let views = until("the copies are in sync", observe, |views| {
        views.iter().all(|view| is_in_sync(view) && view["node"].is_string() && view["node"] == views[0]["node"])
    });
    NODES.iter().position(|node| views[0]["node"] == *node).unwrap()
}

fn volume_directory(host: &Host, volume: &str) -> String {
    let view = until(&format!("{volume} is listed"), || inspect(host, volume), |view| view["id"].is_string());
    format!("/var/lib/smartnode/volumes/{}", view["id"].as_str().unwrap())
}

/// A script that sets `$server` to the pid of the block server in a volume's directory, and fails if there is none.
fn find_server(directory: &str) -> String {
    format!("parent=$(grep -oE '^[0-9]+' {directory}/server.pid | sed -n 1p); server=$(pgrep --parent $parent)")
}

/// Checks that the block server has the protection from memory pressure that needs CAP_SYS_RESOURCE.
#[track_caller]
fn assert_server_is_protected(host: &Host, directory: &str) {
    let output = host.run(&format!(
        "{}; cat /proc/$server/oom_score_adj; cut -d ' ' -f 9 /proc/$server/stat",
        find_server(directory)
    ));
    let (oom_score, flags) = output.split_once('\n').unwrap();
    assert_eq!(oom_score, "-1000");
    assert_eq!(flags.parse::<u32>().unwrap() & IO_FLUSHER_FLAGS, IO_FLUSHER_FLAGS, "the server is not an I/O flusher");
    let locks = r"for pid in $server $(systemctl show -p MainPID --value smartnode); do
        grep -E '^VmLck:\s+[1-9]' /proc/$pid/status; done";
    host.run(&format!("{}; {locks}", find_server(directory)));
}

/// Stops a machine, checks the file systems of its volumes, and deletes them all.
fn check_and_delete(cluster: &Cluster, machine: &str, volumes: &[&str]) {
    let host = &cluster.hosts[until_in_sync(cluster, volumes)];
    host.run(&format!("sn machine stop {machine} --wait"));
    // Leaving the mode drains the log into the image.
    for volume in volumes {
        host.run(&format!("sn volume copies {volume} 1 --replication async"));
    }
    for volume in volumes {
        let is_async = |mode: &Value| mode.is_null() || *mode == "async";
        until(
            &format!("{volume} is asynchronous"),
            || inspect(host, volume),
            |view| view.is_object() && is_async(&view["replication"]) && is_async(&view["active_replication"]),
        );
    }
    host.until("the block servers have exited", "! pgrep --full '^smartnode-block-'");
    for volume in volumes {
        let directory = volume_directory(host, volume);
        host.until("the log is drained", &format!("test ! -e {directory}/log"));
        println!("{}", host.run(&format!("e2fsck -fn {directory}/image")));
    }
    host.run(&format!("sn machine delete {machine} --wait"));
    for volume in volumes {
        host.run(&format!("sn volume delete {volume}"));
    }
}

/// Paces a load or a fault, which no condition can time.
fn sleep_until(time: std::time::Instant) {
    std::thread::sleep(time.saturating_duration_since(std::time::Instant::now()));
}

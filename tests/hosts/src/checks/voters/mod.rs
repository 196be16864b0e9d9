//! Three voters with a real clock and two CPUs each. Each test deletes its machines, and leaves all hosts running.

mod chaos;
mod clones;
mod guarantees;
mod host_changes;
mod isolation;
mod neighbours;
mod systemd;

pub(super) use chaos::chaos_run;
pub(super) use clones::cloned_host;
pub(super) use guarantees::cpu_guarantee;
pub(super) use host_changes::{address_change, power_cut, power_off, reboot};
pub(super) use isolation::tenant_isolation;
pub(super) use neighbours::docker_and_firewalld;
use serde_json::Value;
pub(super) use systemd::{systemd_in_a_machine, unit_without_the_package};

use crate::cluster::{Cluster, NODES};
use crate::host::Host;

const TOOLS: &str = "/bin/{sh,cat,sleep} /usr/bin/perl";

/// Creates the image `tools` on all nodes.
fn ensure_tools(cluster: &Cluster) {
    cluster.ensure_image("tools", TOOLS);
    cluster.hosts[2].run("sn image prefetch tools --node n3 --wait; sync");
}

/// A machine that fails over, and has a file on its own disk.
struct Marked<'a> {
    name: &'static str,
    /// The index of the host on which it started.
    home: usize,
    /// Another host, which the test leaves alone.
    observer: &'a Host,
}

impl<'a> Marked<'a> {
    fn create(cluster: &'a Cluster, name: &'static str, options: &str) -> Self {
        ensure_tools(cluster);
        let first = &cluster.hosts[0];
        first.run(&format!(
            "sn machine create {name} --image tools --on-loss restart {options} --wait -- /bin/sleep infinity
            sn machine exec {name} -- /bin/sh -c 'echo kept > /kept'"
        ));
        let machine = first.json(&format!("machine inspect {name}"));
        let home = NODES.iter().position(|node| machine["placement"]["node"] == *node).expect("a scheduled machine");
        Self { name, home, observer: &cluster.hosts[(home + 1) % NODES.len()] }
    }

    fn inspect(&self) -> Value {
        self.observer.json(&format!("machine inspect {}", self.name))
    }

    #[track_caller]
    fn until_disk_is_intact(&self) {
        let read = format!("timeout 60 smartnode machine exec {} -- /bin/cat /kept", self.name);
        assert_eq!(self.observer.until("the machine's file is readable", &read), "kept");
    }

    fn delete(self) {
        self.observer.run(&format!("sn machine delete {} --wait", self.name));
    }
}

//! A machine whose host reboots, powers off, loses power or gets another address.

use std::time::{Duration, Instant};

use super::Marked;
use crate::cluster::{Cluster, NODES};
use crate::fixtures::until_running;
use crate::host::Host;
use crate::network::{CLUSTER_HOSTS, CLUSTER_ROUTER};
use crate::shell::until;

/// Both are below the ten minutes for which machines wait for a host that reboots.
const HANDOVER_MAX: Duration = Duration::from_secs(120);
const FAILOVER_MAX: Duration = Duration::from_secs(300);
const NEW_ADDRESS: &str = "10.76.0.33";

#[track_caller]
fn assert_runs_elsewhere(machine: &Marked<'_>, limit: Duration) {
    let started = Instant::now();
    until(
        "the machine runs on another host",
        || machine.inspect(),
        |it| it["status"]["state"] == "running" && it["placement"]["node"] != NODES[machine.home],
    );
    assert!(started.elapsed() <= limit, "the machine was down for {:?}", started.elapsed());
}

pub(crate) fn reboot(cluster: &Cluster) {
    let machine = Marked::create(cluster, "reboot", "");
    let epoch = machine.inspect()["placement"]["epoch"].as_u64().expect("an epoch");
    cluster.hosts[machine.home].reboot();
    until_running(machine.observer, machine.name, NODES[machine.home]);
    machine.until_disk_is_intact();
    assert_eq!(machine.inspect()["placement"]["epoch"], epoch, "the machine was rescheduled during the reboot");
    cluster.until_tolerant();
    machine.delete();
}

pub(crate) fn power_off(cluster: &Cluster) {
    let machine = Marked::create(cluster, "power-off", "");
    cluster.hosts[machine.home].power_off();
    assert_runs_elsewhere(&machine, HANDOVER_MAX);
    machine.until_disk_is_intact();
    cluster.boot(&[machine.home]);
    cluster.until_tolerant();
    machine.delete();
}

pub(crate) fn power_cut(cluster: &Cluster) {
    let machine = Marked::create(cluster, "power-cut", "");
    cluster.cut_power(&[machine.home]);
    assert_runs_elsewhere(&machine, FAILOVER_MAX);
    cluster.boot(&[machine.home]);
    cluster.hosts[machine.home].until("the old disk is listed", "timeout 60 smartnode disk list | grep -w power-cut");
    cluster.until_tolerant();
    machine.delete();
}

fn set_address(host: &Host, ip: &str) {
    host.run(&format!(
        "ip address flush dev eth0 scope global; ip address add {ip}/24 dev eth0
        ip route replace default via {CLUSTER_ROUTER}"
    ));
}

/// As with DHCP, the node is not told.
pub(crate) fn address_change(cluster: &Cluster) {
    let machine = Marked::create(cluster, "address", "--node n3");
    for ip in [NEW_ADDRESS, CLUSTER_HOSTS[machine.home]] {
        set_address(&cluster.hosts[machine.home], ip);
        machine.until_disk_is_intact();
        let is_listed = format!("sn -o json node inspect n3 | grep -F '\"{ip}:7420\"'");
        machine.observer.until(&format!("n3 is listed at {ip}"), &is_listed);
    }
    cluster.until_tolerant();
    machine.delete();
}

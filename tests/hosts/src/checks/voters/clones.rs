//! A clone of a running host, which has the original's disk, keys and lease.

use super::Marked;
use crate::cluster::Cluster;
use crate::fixtures::until_running;
use crate::host::{cut_power, monitor};
use crate::shell::local;

pub(crate) fn cloned_host(cluster: &Cluster) {
    let machine = Marked::create(cluster, "clone", "--node n3 --exclusive");
    let original = &cluster.hosts[machine.home];
    let clone = cluster.create_extra_host();
    original.run("sync");
    assert!(monitor(original.directory(), "stop"));
    local(&format!("cp --sparse=always {}/disk {}/disk", original.directory(), clone.directory()));
    assert!(monitor(original.directory(), "cont"));

    clone.power_on();
    clone.until("the cloned node has stopped permanently", "systemctl is-failed smartnode");
    println!("{}", clone.run("journalctl --no-pager --output=cat --unit=smartnode --boot --lines=5"));
    assert_eq!(clone.run("pgrep --list-full smartnode-sup || true"), "", "a machine runs on the clone");
    original.run("systemctl is-active smartnode");
    until_running(machine.observer, machine.name, "n3");
    machine.until_disk_is_intact();
    cut_power(clone.directory());
    cluster.until_tolerant();
    machine.delete();
}

//! systemd as a machine's first process, and the unit of a binary that was installed without the package.

use std::path::Path;

use crate::cluster::Cluster;
use crate::host::cut_power;

const INSIDE: &str = "timeout 60 smartnode machine exec systemd --";

/// The image is the hosts' own Debian.
pub(crate) fn systemd_in_a_machine(cluster: &Cluster) {
    let host = &cluster.hosts[0];
    host.upload(Path::new("system.tar"), "system.tar");
    host.run("sn image import system.tar --name system; rm system.tar");
    host.run("sn machine create systemd --image system --init systemd --node n1 --memory 384MiB --wait");
    let is_running = format!("{INSIDE} systemctl is-system-running");
    host.until("all units in the machine have started", &is_running);
    host.run(&format!("{INSIDE} systemd-run --quiet --wait --property=User=nobody /bin/sh -c 'echo test output'"));
    host.until("the journal has the service's output", &format!("{INSIDE} journalctl --quiet | grep -F 'test output'"));

    host.run(&format!("{INSIDE} journalctl --flush; sn machine stop systemd --wait; sn machine start systemd --wait"));
    host.until("all units in the machine have started again", &is_running);
    // Both starts have the host's boot id, so this also shows the shutdown.
    host.run(&format!("{INSIDE} journalctl --quiet | grep -E 'Stopped target.*Multi-User'"));
    host.run("sn machine delete systemd --wait");
}

/// Runs on the extra host, as a cluster of its own.
pub(crate) fn unit_without_the_package(cluster: &Cluster) {
    let host = cluster.create_extra_host();
    host.power_on();
    host.upload(&host.package, "smartnode.deb");
    host.run("dpkg-deb --extract smartnode.deb package; mv package/usr/bin/smartnode /usr/local/bin");
    host.run("sn unit install; systemctl enable --now smartnode");
    host.run("sn init --detach --name alone; sn stop; systemctl start smartnode");
    host.reboot();
    host.until("the unit has started at boot", "systemctl is-active smartnode");

    let refused = host.try_run("smartnode unit uninstall");
    assert!(!refused.success, "the active unit was uninstalled: {refused:?}");
    host.run("systemctl is-active smartnode; systemctl stop smartnode; smartnode unit uninstall");
    assert_eq!(host.run("find /etc/systemd/system -name 'smartnode*'"), "");
    cut_power(host.directory());
}

//! The tests for every host.

use crate::fixtures::{
    WEB_BODY, WEB_DOMAIN, WEB_PORT, assert_web_works, disconnect_n2, ensure_node, ensure_second_node, ensure_web,
    until_running, until_synced,
};
use crate::host::Host;
use crate::network::{EXTERNAL_V4, HOST_V4, assert_serves, get};

pub(super) fn container(host: &Host) {
    ensure_web(host);
    host.run("systemctl is-enabled smartnode; systemctl is-active smartnode");
    assert_eq!(host.run("stat --file-system --format=%T /sys/fs/cgroup"), "cgroup2fs");
    assert_eq!(host.run("sn machine exec web -- /bin/busybox hostname"), "web");
    let pid = host.json("machine inspect web")["status"]["pid"].clone();
    host.run(&format!("grep '^0::/smartnode-' /proc/{pid}/cgroup"));
}

pub(super) fn port_ingress_and_egress(host: &Host) {
    ensure_web(host);
    assert_web_works(host, HOST_V4, EXTERNAL_V4);
}

pub(super) fn app(host: &Host) {
    ensure_node(host);
    host.defer("sn app delete sum");
    host.run("mkdir -p sum; echo 'export default { fetch: () => new Response(`${40 + 2}`) }' > sum/index.js");
    host.run("sn app deploy sum --port 8081 --instances 1 --cpu-time 20s --wait");
    assert_serves(HOST_V4, 8081, HOST_V4, "42");
}

/// Reads the data from the copy, after cutting off the node that wrote it.
pub(super) fn volume_copy(host: &Host) {
    host.use_clock(host.slow_clock());
    ensure_second_node(host);
    host.defer("sn node uncordon n1; sn machine delete db --wait; sn volume delete db");
    host.run(
        "sn node cordon n1; sn volume create db --size 64MiB --copies 1 --every 2s
        sn machine create db --image busybox -v db:/data --wait -- /bin/busybox sleep 1d
        sn node uncordon n1",
    );
    until_running(host, "db", "n2");
    host.run("sn machine exec db -- /bin/busybox sh -c 'echo copied > /data/file; sync'");
    assert_eq!(until_synced(host, "db"), "n1");
    disconnect_n2(host);
    until_running(host, "db", "n1");
    assert_eq!(host.run("sn machine exec db -- /bin/busybox cat /data/file"), "copied");
}

pub(super) fn reboot(host: &Host) {
    ensure_web(host);
    let unsynced = host.run("sn machine exec web -- /bin/busybox sh -c 'date | /bin/busybox tee /data/last'");
    host.reboot();
    assert_web_works(host, HOST_V4, EXTERNAL_V4);
    assert_eq!(host.run("sn machine exec web -- /bin/busybox cat /data/last"), unsynced);
}

/// Purges the package while a machine runs, and then installs it again.
pub(super) fn purge(host: &Host) {
    // A second node's processes would count as leftovers.
    if host.try_run("test -e /run/netns/n2").success {
        host.reboot();
    }
    ensure_web(host);
    assert_serves(HOST_V4, WEB_PORT, WEB_DOMAIN, WEB_BODY);
    host.run("dpkg --purge smartnode; test ! -e /usr/bin/smartnode");
    for port in [WEB_PORT, 80] {
        assert!(get(HOST_V4, port, WEB_DOMAIN).is_err(), "port {port} is still open");
    }
    let leftovers = host.run(
        "set +e; pgrep -a busybox; ip netns list; ip -brief link show type veth; losetup --list
        nft list tables | grep smartnode; grep /var/lib/smartnode/ /proc/mounts; tc qdisc | grep clsact
        grep -H 1 /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding
        find /etc/systemd /sys/fs/cgroup -name 'smartnode-*' -o -type l -name smartnode.service; true",
    );
    assert_eq!(leftovers, "");
    host.until("no smartnode process remains", "! pgrep -a smartnode");
    ensure_web(host);
    assert_serves(HOST_V4, WEB_PORT, WEB_DOMAIN, WEB_BODY);
}

//! Nodes and machines that tests share. The `ensure` functions create only what is missing, so tests run in any order.

use std::net::SocketAddr;

use crate::host::{Clock, Host};
use crate::network::{HOST_V4, PEER_NAMESPACE, assert_serves, serve_once};
use crate::shell::{local, quote_path, try_local, until};

pub(crate) const WEB_PORT: u16 = 8080;
pub(crate) const WEB_DOMAIN: &str = "web.example.test";
pub(crate) const WEB_BODY: &str = "hello";
/// The CLI of the node `n2`.
pub(crate) const N2: &str = "nsenter --net=/run/netns/n2 smartnode --data-dir /srv/n2 --timeout 10m";
pub(crate) const RECONNECT_N2: &str =
    "tc qdisc replace dev to-n2 root pfifo limit 1000; tc -n n2 qdisc replace dev eth0 root pfifo limit 1000";
/// Removes all nodes from the host, but keeps the package.
pub(crate) const REMOVE_NODES: &str = "if [ -e /var/lib/smartnode/cluster ]; then
        systemctl start smartnode
        for name in $(sn machine list -o name); do sn machine delete $name --wait; done
        if [ -e /srv/n2/cluster ]; then
            systemctl stop n2 || true; sn node remove n2 --force; rm -rf /srv/n2
        fi
        sn leave --force --purge; systemctl stop smartnode
    fi";

pub(crate) fn ensure_package(host: &Host) {
    let checksum = local(&format!("cksum < {}", quote_path(&host.package)));
    if host.try_run("test -x /usr/bin/smartnode; cat installed").stdout != checksum {
        host.upload(&host.package, "/dev/shm/smartnode.deb");
        host.run(&format!("dpkg --install /dev/shm/smartnode.deb; rm /dev/shm/*.deb; echo {checksum} > installed"));
    }
}

/// The node `n1` under the package's unit: the only voter, with the ingress and the image `busybox`.
pub(crate) fn ensure_node(host: &Host) {
    ensure_package(host);
    if !host.try_run("test -e /var/lib/smartnode/cluster").success {
        if host.run("smartnode version -o name").starts_with("0.5.") {
            host.run("sn init --detach --name n1 --ingress; sn stop; systemctl start smartnode");
        } else {
            host.run("sn init --systemd --name n1 --ingress");
        }
    }
    host.until("n1 is ready", "sn image inspect busybox || sn image from-host busybox /bin/busybox");
}

/// The container `web` on `n1`, which serves its volume on a published port and through the ingress.
pub(crate) fn ensure_web(host: &Host) {
    ensure_node(host);
    if !host.try_run("sn machine inspect web").success {
        host.run(&format!(
            "sn volume create web --size 64MiB
            sn machine create web --image busybox --node n1 -v web:/data -p {WEB_PORT}:80 --domain {WEB_DOMAIN}=80 \
                --wait -- /bin/busybox httpd -f -h /data
            sn machine exec web -- /bin/busybox sh -c 'echo {WEB_BODY} > /data/index.html; sync'"
        ));
    }
    until_running(host, "web", "n1");
}

pub(crate) fn join_token(host: &Host, role: &str) -> String {
    host.run(&format!("sn token create --role {role} 2>&1 | grep -o 'sn1-[^ ]*' | sed -n 1p"))
}

/// The worker `n2`, in a network namespace of the host and under the transient unit `n2`. Only `n1` tests KVM.
pub(crate) fn ensure_second_node(host: &Host) {
    ensure_node(host);
    host.run(
        "if [ ! -e /run/netns/n2 ]; then
            ip netns add n2; ip link add to-n2 up type veth peer name eth0 netns n2
            ip address add 10.78.0.1/24 dev to-n2
            ip -n n2 -batch - <<< 'link set lo up
                link set eth0 up
                address add 10.78.0.2/24 dev eth0
                route add default via 10.78.0.1'
        fi",
    );
    let command = if host.try_run("test -e /srv/n2/cluster").success {
        "start".to_owned()
    } else {
        format!("join {HOST_V4} --name n2 --token {}", join_token(host, "worker"))
    };
    host.run(&format!(
        "systemctl is-active n2 || systemd-run --collect --unit n2 -p Type=notify -p Delegate=yes {N2} {command} \
        --kvm skip-test"
    ));
    until("n2 is alive", || host.json("node inspect n2"), |node| node["liveness"] == "alive");
}

/// Drops all packets to and from `n2`, until [`RECONNECT_N2`] runs or the test ends.
pub(crate) fn disconnect_n2(host: &Host) {
    host.defer(RECONNECT_N2);
    host.run("tc qdisc replace dev to-n2 root pfifo limit 0; tc -n n2 qdisc replace dev eth0 root pfifo limit 0");
}

/// The x86-64 standby `peer`, which runs without emulation behind the router. It leaves the cluster when dropped.
pub(crate) struct Peer;

impl Peer {
    fn command() -> String {
        let options = format!("--data-dir /var/tmp/{PEER_NAMESPACE} --yes");
        format!("nsenter --net=/run/netns/{PEER_NAMESPACE} run/native/usr/bin/smartnode {options}")
    }

    /// Call this before changing the host, since it may restart it.
    pub(crate) fn prepare(host: &Host) {
        host.use_clock(Clock::Real);
        host.set_real_time();
        local(&format!("dpkg-deb --extract {} run/native", quote_path(&host.native_package)));
    }

    /// Joins `n1` at the address `ip`.
    pub(crate) fn join(host: &Host, ip: &str) -> Self {
        let (peer, address) = (Self, SocketAddr::new(ip.parse().unwrap(), 7420));
        host.defer("! sn node inspect peer || sn node remove peer --force");
        peer.cli(&format!("join {address} --detach --name peer --token {}", join_token(host, "voter")));
        until("the peer is alive", || host.json("node inspect peer"), |node| node["liveness"] == "alive");
        peer
    }

    pub(crate) fn cli(&self, arguments: &str) -> String {
        local(&format!("{} --timeout 10m {arguments}", Self::command()))
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let output = try_local(&format!("{0} leave --force --purge || {{ {0} stop; false; }}", Self::command()));
        if !output.success {
            println!("    failed to remove the peer: {}", output.stderr);
        }
    }
}

#[track_caller]
pub(crate) fn until_running(host: &Host, machine: &str, node: &str) {
    until(
        &format!("{machine} runs on {node}"),
        || host.json(&format!("machine inspect {machine}")),
        |it| it["status"]["state"] == "running" && it["placement"]["node"] == node,
    );
}

/// Waits until the volume's copy has all writes so far, and returns its node.
#[track_caller]
pub(crate) fn until_synced(host: &Host, volume: &str) -> String {
    let now_ms: u64 = host.run("date +%s%3N").parse().unwrap();
    let copy = until(
        &format!("the copy of {volume} is synced"),
        || host.json(&format!("volume inspect {volume}"))["copies"][0].clone(),
        |copy| copy["complete"] == true && copy["as_of_ms"].as_u64() > Some(now_ms),
    );
    copy["node"].as_str().unwrap().to_owned()
}

/// Whether the machine `web` can connect to `ip`, an address of the router.
pub(crate) fn has_egress(host: &Host, ip: &str) -> bool {
    let port = serve_once(ip, &b"external"[..]).port();
    host.try_run(&format!("sn machine exec web -- /bin/busybox nc -w 10 {ip} {port}")).stdout == "external"
}

/// Checks the port and the route of `web` at the host's address `ip`, and its egress to `external`.
#[track_caller]
pub(crate) fn assert_web_works(host: &Host, ip: &str, external: &str) {
    assert_serves(ip, WEB_PORT, WEB_DOMAIN, WEB_BODY);
    assert_serves(ip, 80, WEB_DOMAIN, WEB_BODY);
    until(&format!("web reaches {external}"), || has_egress(host, external), |reached| *reached);
}

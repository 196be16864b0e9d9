//! A host without an IPv4 address.

use crate::fixtures::{Peer, REMOVE_NODES, assert_web_works, ensure_package, ensure_web};
use crate::host::Host;
use crate::network::{EXTERNAL_V6, HOST_V6};

pub(super) fn without_ipv4(host: &Host) {
    ensure_package(host);
    host.run(REMOVE_NODES);
    Peer::prepare(host);
    host.defer("mv eth0.network /etc/systemd/network/; systemctl restart systemd-networkd");
    host.defer(REMOVE_NODES);
    host.run(
        "cp /etc/systemd/network/eth0.network .; sed -i /=10.77/d /etc/systemd/network/eth0.network
        networkctl reload; ip -4 address flush dev eth0
        if [ -e /run/netns/n2 ]; then ip link delete to-n2; ip netns delete n2; fi",
    );
    assert_eq!(host.run("ip -4 route"), "");
    ensure_web(host);
    assert_eq!(host.json("node inspect n1")["address"], format!("[{HOST_V6}]:7420"));
    assert_web_works(host, HOST_V6, EXTERNAL_V6);
    Peer::join(host, HOST_V6);
}

//! The emulated host's network: a namespace without an uplink, in which the tests act as router, client and server.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use crate::shell::{local, until};

pub(crate) const NAMESPACE: &str = "smartnode-hosts";
/// A node outside the host needs its own namespace, since machines cannot use a node's addresses as external ones.
pub(crate) const PEER_NAMESPACE: &str = "smartnode-hosts-peer";
pub(crate) const HOST_V4: &str = "10.77.0.11";
pub(crate) const HOST_V6: &str = "fd77::11";
pub(crate) const ROUTER_V4: &str = "10.77.0.1";
pub(crate) const ROUTER_V6: &str = "fd77::1";
/// Addresses of the router that stand in for the internet.
pub(crate) const EXTERNAL_V4: &str = "198.51.100.1";
pub(crate) const EXTERNAL_V6: &str = "2001:db8::1";
/// The router's address on the bridge that connects the hosts of a cluster.
pub(crate) const CLUSTER_ROUTER: &str = "10.76.0.1";
pub(crate) const CLUSTER_HOSTS: [&str; 3] = ["10.76.0.11", "10.76.0.12", "10.76.0.13"];

pub(crate) fn create() {
    if !Path::new("/run/netns").join(NAMESPACE).exists() {
        local(&format!(
            "ip netns add {NAMESPACE}; ip -n {NAMESPACE} -batch - <<< 'link set lo up
            tuntap add tap0 mode tap
            address add {ROUTER_V4}/24 dev tap0
            address add {ROUTER_V6}/64 dev tap0 nodad
            address add {EXTERNAL_V4}/32 dev lo
            address add {EXTERNAL_V6}/128 dev lo
            link set tap0 up
            route add 10.78.0.0/24 via {HOST_V4}'"
        ));
    }
    if !Path::new("/run/netns").join(PEER_NAMESPACE).exists() {
        local(&format!(
            "ip netns add {PEER_NAMESPACE}
            ip netns exec {NAMESPACE} sysctl net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
            ip -n {NAMESPACE} -batch - <<< 'link add to-peer up type veth peer name eth0 netns {PEER_NAMESPACE}
            address add 10.79.0.1/24 dev to-peer
            address add fd79::1/64 dev to-peer nodad'
            ip -n {PEER_NAMESPACE} -batch - <<< 'link set lo up
            link set eth0 up
            address add 10.79.0.2/24 dev eth0
            address add fd79::2/64 dev eth0 nodad
            route add default via 10.79.0.1
            route add ::/0 via fd79::1'"
        ));
    }
}

/// Creates the bridge of a cluster, with the ports `tap1` to `tap4`. Call this inside the namespace.
pub(crate) fn ensure_bridge() {
    local(&format!(
        "if ! ip link show cluster; then
            ip link add cluster up type bridge; ip address add {CLUSTER_ROUTER}/24 dev cluster
            for n in 1 2 3 4; do ip tuntap add tap$n mode tap; ip link set tap$n master cluster up; done
        fi"
    ));
}

pub(crate) fn delete() {
    local(&format!("ip netns delete {NAMESPACE}; ip netns delete {PEER_NAMESPACE}"));
}

/// Sends `content` to the first client that connects to the returned address.
pub(crate) fn serve_once(ip: &str, mut content: impl Read + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || io::copy(&mut content, &mut listener.accept()?.0));
    address
}

/// Requests `/` on a new connection, and returns the body of a 200 response.
pub(crate) fn get(ip: &str, port: u16, domain: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(ip.parse().unwrap(), port), Duration::from_secs(10))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    stream.write_all(format!("GET / HTTP/1.0\r\nHost: {domain}\r\n\r\n").as_bytes())?;
    let response = io::read_to_string(stream)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.trim().to_owned()),
        _ => Err(io::Error::other(response)),
    }
}

/// Waits for a first response, and then requires 20 more: the proxy and the kernel forward different connections.
#[track_caller]
pub(crate) fn assert_serves(ip: &str, port: u16, domain: &str, body: &str) {
    until(&format!("port {port} of {ip} responds"), || get(ip, port, domain), Result::is_ok).unwrap();
    for attempt in 1..=20 {
        let response = get(ip, port, domain);
        assert!(response.as_ref().is_ok_and(|it| it == body), "connection {attempt} to port {port}: {response:?}");
    }
}

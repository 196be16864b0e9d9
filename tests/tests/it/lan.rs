//! Virtual machines on a host's LAN.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use fabric::testing::{deadline, scaled};
use smartnode_tests::Cluster;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::guests::tiny_disk;
use smartnode_tests::tenants::words;

/// The host that is not a node.
const ROUTER: usize = 2;
const LEASED: &str = "10.77.0.120";
const GUEST_PAGE: &str = "hello from the guest\n";

fn start_dhcp_server(cluster: &Cluster) -> KillOnDrop {
    let flags = "--no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --dhcp-option=option:mtu,1500";
    let binary = fabric::find_binary("dnsmasq");
    assert!(binary.is_absolute(), "dnsmasq not found; run scripts/setup virtual");
    let mut server = cluster.command_on(ROUTER, binary.to_str().unwrap());
    KillOnDrop(server.args(words(flags)).arg(format!("--dhcp-range={LEASED},{LEASED}")).spawn().unwrap())
}

fn assert_lease_is_shown(cluster: &Cluster) {
    for command in ["machine list", "machine inspect vm"] {
        smartnode_tests::poll::until_true("the leased address is shown", || {
            cluster.run_ok(command).stdout.contains(LEASED)
        });
    }
}

fn ip(cluster: &Cluster, host: usize, line: &str) {
    assert!(cluster.command_on(host, "ip").args(words(line)).status().unwrap().success(), "ip {line}");
}

/// Recreates n2's interface, as a restart of a VLAN or bond does. The kernel deletes its macvlan interfaces.
fn assert_guest_on_n2_is_reattached(cluster: &Cluster, address: &str) {
    let switch = cluster.lab.switch_namespace();
    ip(cluster, 1, "link delete eth0");
    ip(cluster, 1, &format!("link add eth0 up type veth peer name v2 netns {switch}"));
    ip(cluster, 1, &format!("-n {switch} link set v2 master br0 up"));
    ip(cluster, 1, "address add 10.77.0.2/24 dev eth0");
    // Other networks are checked only once a minute.
    let (interval, limit) = (Duration::from_millis(200), scaled(Duration::from_secs(30)));
    let is_reachable = || (cluster.fetch_on(ROUTER, address) == GUEST_PAGE).then_some(());
    smartnode_tests::poll::until_every(interval, limit, is_reachable, || "the guest was not reattached".to_owned());
}

#[test]
#[ignore = "needs root, namespaces, QEMU and dnsmasq"]
fn a_virtual_machine_keeps_its_dhcp_lease_in_a_live_move() {
    let mut cluster = Cluster::with_first_node(3, "lease");
    let _server = start_dhcp_server(&cluster);
    cluster.run_ok("network create home --attach eth0 --subnet 10.77.0.0/24");
    let flags = "--kind vm --memory 192MiB --disk 128MiB --network home --wait --timeout 4m";
    cluster.run_ok(&format!("machine create vm --image {} {flags}", tiny_disk().display()));
    let token = cluster.create_token(1);
    cluster.join(1, &token);
    cluster.wait_members(2);
    cluster.exec_in_guest(0, "vm", "netstat -ltn | grep ':7 '");
    wait_eq(GUEST_PAGE, || cluster.fetch_on(ROUTER, LEASED));
    assert!(cluster.run_ok("machine logs vm").stdout.contains(&format!("the guest requested {LEASED}")));
    cluster.cli(0, &words("machine update vm --publish 8080:80")).expect_failure("not from DHCP");
    let second = format!("machine create two --image {} --network default {flags}", tiny_disk().display());
    cluster.run_ok(&format!("{second} --publish 8081:80"));
    cluster.exec_in_guest(0, "two", "true");
    wait_eq(GUEST_PAGE, || cluster.fetch_on(ROUTER, "10.77.0.1:8081"));
    cluster.run_ok("machine delete two --yes");

    let mut client = cluster.in_network(Some(ROUTER), || TcpStream::connect((LEASED, 7))).unwrap();
    client.set_read_timeout(Some(deadline())).unwrap();
    let mut echo = || client.write_all(b"x").and_then(|()| client.read_exact(&mut [0]));
    cluster.kill_daemon(0);
    echo().expect("the LAN works without the daemon");
    cluster.start(0);
    cluster.wait_ready(0);
    cluster.wait_members(2);
    for node in ["n2", "n1", "n2"] {
        // The destination may still be probing its hypervisor.
        let command = format!("machine move vm --to {node} --wait --timeout 4m");
        smartnode_tests::poll::until_true("the move can be live", || {
            cluster.cli(0, &words(&format!("{command} --dry-run -o json"))).stdout.contains("live migration with")
        });
        cluster.run_ok(&command);
        echo().expect("the connection survives the move");
        assert_lease_is_shown(&cluster);
    }

    let plan = cluster.run_ok("machine move vm --to n1 --cold --dry-run").stdout;
    assert!(plan.contains("not checked") && !plan.contains("of downtime"), "{plan}");
    ip(&cluster, 0, "link set eth0 mtu 1480");
    cluster
        .cli(0, &words("machine move vm --to n1 --cold --wait --timeout 4m"))
        .expect_failure("error: node n1: failed to attach");
    echo().expect("the guest was not stopped");
    ip(&cluster, 0, "link set eth0 mtu 1500");

    ip(&cluster, 1, "route replace default via 10.77.0.3");
    cluster.run_ok("machine update vm --network home:10.77.0.50 --publish 8080:80 --wait --timeout 4m");
    cluster.exec_in_guest(0, "vm", "ifconfig eth0 | grep 10.77.0.50");
    cluster.exec_in_guest(0, "vm", "route -n | grep 10.77.0.3");
    wait_eq(GUEST_PAGE, || cluster.fetch_on(ROUTER, "10.77.0.50"));
    wait_eq(GUEST_PAGE, || cluster.fetch_on(ROUTER, "10.77.0.1:8080"));
    assert_guest_on_n2_is_reattached(&cluster, "10.77.0.50");
}

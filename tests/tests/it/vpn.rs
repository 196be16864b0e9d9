//! Tests VPN access to a tenant's network from an external host (the "laptop") with a stock WireGuard client.
#![expect(clippy::disallowed_methods, reason = "sends queries through a real tunnel")]

use std::io::{BufRead, BufReader};
use std::net::UdpSocket;
use std::process::Stdio;
use std::time::Duration;

use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::routers::Nat;
use smartnode_tests::tenants::words;
use smartnode_tests::vpn::config_values;
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, poll};

const LAPTOP_HOST: usize = 3;

/// Resolves a name through this DNS server, from the laptop.
fn resolve(cluster: &Cluster, server: &str, name: &str) -> String {
    let labels = name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
    let query: Vec<u8> =
        [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0].into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect();
    let socket = cluster.in_network(Some(LAPTOP_HOST), || UdpSocket::bind("0.0.0.0:0").expect("a socket"));
    socket.set_read_timeout(Some(Duration::from_secs(1))).expect("set the timeout");
    let attempt = || {
        let mut response = [0; 512];
        socket.send_to(&query, (server, 53)).ok()?;
        let length = socket.recv(&mut response).ok().filter(|length| *length > query.len())?;
        Some(std::net::Ipv4Addr::from(*response[..length].last_chunk::<4>()?).to_string())
    };
    poll::until(&format!("{name} has an address"), attempt).0
}

#[test]
#[ignore = "needs root and namespaces"]
fn vpn_client_is_confined_and_survives_gateway_loss() {
    let mut cluster = Cluster::with_hosts(4, "vpn");
    let _router = cluster.put_behind_nat(LAPTOP_HOST, &[Nat::Symmetric], Duration::from_millis(30));
    cluster.init();
    let token = cluster.create_token(2);
    [1, 2].into_iter().for_each(|at| cluster.join(at, &token));
    cluster.wait_members(3);
    cluster.wait_tolerance(0);
    cluster.pack_tools("default");
    cluster.run_ok("network create lan --subnet 10.9.0.0/24 --subnet fd09::/64");
    cluster.run_ok("network create other --subnet 10.8.0.0/24");
    cluster.create_http_server("files", "machine create --network lan:10.9.0.7,fd09::7 --node n1");
    cluster.create_http_server("hidden", "machine create --network other:10.8.0.7 --node n1");
    cluster.create_http_server("web", "service create --network lan");
    let created =
        cluster.run_ok("vpn create anna-laptop --network lan --label who=anna --gateway n3 --gateway n2 --qr");
    assert!(created.stderr.contains('█'), "{created:?}");
    let (text, client_ip) = (&created.stdout, "10.9.0.190");
    assert_eq!(
        (config_values(text, "Address")[0], config_values(text, "DNS")),
        ("10.9.0.190/32", vec!["10.9.0.1", "default.internal"])
    );
    let tunnel = cluster.connect_vpn(LAPTOP_HOST, text);

    let files = || cluster.fetch_on(LAPTOP_HOST, "10.9.0.7");
    wait_eq(&format!("files {client_ip}"), files);
    let web = resolve(&cluster, "10.9.0.1", "web.default.internal");
    wait_eq(&format!("web {client_ip}"), || cluster.fetch_on(LAPTOP_HOST, &web));
    cluster.run_on(LAPTOP_HOST, "ping", &words("-c 1 -w 20 fd09::7")).ok();
    cluster.exec(0, "files", &words("/usr/bin/ping -4 -c 1 -w 20 anna-laptop")).ok();

    // A modified client configuration cannot reach other networks or hosts, or use another address.
    let (name, key) = (&tunnel.name, config_values(text, "PublicKey")[0]);
    let widen = format!(
        "wg set {name} peer {key} allowed-ips 0.0.0.0/0; ip route add 10.8.0.0/24 dev {name}; \
         ip route add 10.77.0.254 dev {name}; ip address add 10.9.0.99 dev {name}"
    );
    cluster.run_on(LAPTOP_HOST, "sh", &["-ec", &widen]).ok();
    for target in ["10.8.0.7", "10.77.0.254", "-I 10.9.0.99 10.9.0.7"] {
        assert_eq!(cluster.run_on(LAPTOP_HOST, "ping", &words(&format!("-c 1 -W 1 {target}"))).code, 1, "{target}");
    }
    cluster.cli(0, &["machine", "firewall", "files", "deny in tcp 80 from tag who=anna"]).ok();
    wait_eq("", files);
    cluster.run_ok("machine firewall files --clear");
    wait_eq(&format!("files {client_ip}"), files);

    // Kill the gateway during a download. The download must complete without reconfiguring the client.
    let mut download = cluster.command_on(LAPTOP_HOST, "timeout");
    download
        .args(words("100 iperf3 --client 10.9.0.7 --reverse --bitrate 4M --bytes 3M --forceflush"))
        .stdout(Stdio::piped());
    let mut download = download.spawn().expect("iperf3 runs");
    let mut lines = BufReader::new(download.stdout.take().expect("piped")).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("Bytes")));
    cluster.kill_host(2);
    let files = || cluster.fetch_on(LAPTOP_HOST, "10.9.0.7");
    let rest: Vec<String> = lines.collect();
    assert!(download.wait().expect("the process exits").success(), "{rest:#?}");
    poll::until_true("n2 is listed as the active gateway", || {
        cluster.run_ok("vpn list -o json").json()["items"][0]["gateways"][0]["node"] == "n2"
    });

    // Reconnecting must also work, although the configuration lists the dead gateway first.
    drop(tunnel);
    let _tunnel = cluster.connect_vpn(LAPTOP_HOST, text);
    wait_eq(&format!("files {client_ip}"), files);
    cluster.run_ok("vpn delete anna-laptop");
    wait_eq("", files);
}

#[test]
#[ignore = "needs root and namespaces"]
fn members_manage_own_vpn_clients_until_removed() {
    let mut cluster = Cluster::with_hosts(1, "vpnm");
    let address = format!("{}:7421", cluster.lab.host(0).address);
    cluster.lab.start_daemon(0, &["init", "--admin-listen", &address]).expect("a daemon");
    cluster.wait_ready(0);
    cluster.run_ok("tenant create acme");
    cluster.run_ok("--tenant acme network create lan");
    let tokens = [("anna", "member"), ("ben", "member"), ("vera", "viewer")].map(|(name, role)| {
        cluster.run_ok(&format!("--tenant acme member add {name} --role {role}"));
        let token = cluster.run_ok(&format!("--tenant acme token create --api --member {name}")).stdout;
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        std::io::Write::write_all(&mut file, token.as_bytes()).expect("it is written");
        file
    });
    let run_as = |member: usize, line: &str| {
        cluster.cli(0, &words(&format!("--tenant acme --token-file {} {line}", tokens[member].path().display())))
    };
    // Over TCP, the creator is recorded with the client's address.
    let ca = cluster.lab.host(0).data_dir.join("ca.pem");
    let run_remotely =
        |member: usize, line: &str| run_as(member, &format!("--admin https://{address} --ca {} {line}", ca.display()));
    run_remotely(0, "vpn create phone --network lan").ok();
    run_as(0, "vpn create laptop --network lan").ok();
    run_remotely(1, "vpn create tablet --network lan").ok();
    run_as(1, "vpn create phone --network lan").expect_failure("already");
    run_as(2, "vpn create mine --network lan").expect_failure("viewer");
    run_as(1, "vpn delete phone").expect_failure("belongs to member acme/anna");
    run_as(0, "vpn delete phone").ok();
    run_as(0, "network delete lan --yes").expect_failure("2 VPN clients");
    run_as(0, "network create home --attach eth0 --subnet 10.77.0.0/24").expect_failure("");
    run_remotely(0, "vpn create watch --network lan").ok();
    assert!(run_as(2, "vpn list").ok().stdout.contains("member acme/anna from "));
    cluster.run_ok("--tenant acme member remove anna --yes");
    assert_eq!(run_as(2, "vpn list -o name").ok().stdout, "tablet\n");

    cluster.run_ok("--tenant acme member add ben --role admin");
    cluster.run_ok("--tenant default member add ben --role viewer");
    let spare = run_as(1, "token create --api --role admin --name spare").ok().stdout;
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    std::io::Write::write_all(&mut file, spare.as_bytes()).expect("it is written");
    let run_with_spare =
        |line: &str| cluster.cli(0, &words(&format!("--tenant acme --token-file {} {line}", file.path().display())));
    run_with_spare("vpn create desktop --network lan").ok();
    let web = WebServer::start(&cluster, None, |_| (200, String::new()));
    cluster.run_ok("tenant update acme --allow-egress 10.77.0.0/24");
    run_remotely(1, &format!("sink create private {}", web.url("/"))).ok();
    cluster.run_ok(&format!("--tenant acme sink create team {}", web.url("/")));
    let listed = ["(spare)", "VPN client tablet", "VPN client desktop", "sink private", "ben in tenant default"];
    cluster.run_ok("--tenant acme member remove ben --revoke-created --dry-run").expect(0, &listed);
    cluster.run("--tenant acme member remove ben --yes").expect(2, &["(spare)", "--revoke-created=false"]);
    run_with_spare("whoami").ok();
    cluster.run_ok("--tenant acme member remove ben --revoke-created --all-tenants --yes").expect(0, &["3 revoked"]);
    run_with_spare("whoami").expect(4, &["revoked"]);
    assert_eq!(run_as(2, "vpn list -o name").ok().stdout, "");
    let sinks = run_as(2, "sink list -o name").ok().stdout;
    assert!(sinks.contains("team") && !sinks.contains("private"), "{sinks}");
    assert_eq!(cluster.run_ok("--tenant default member list -o name").stdout, "");
}

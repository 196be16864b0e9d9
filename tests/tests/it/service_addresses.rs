//! A service has a stable address, so clients that resolve its name once keep working when its machines change.

use std::collections::BTreeSet;
use std::io;

use serde_json::Value;
use smartnode_tests::machines::{HTTP_SERVER, IDLE};
use smartnode_tests::{Cluster, CommandOutput, poll};

/// Perl UDP echo server on port 7.
const UDP_ECHO_SERVER: &str = "socket(S, 2, 2, 0) && bind(S, pack('S n x12', 2, 7)) or die $!; \
     while ($from = recv(S, $text, 65535, 0)) { send(S, $text, 0, $from) }";
/// Sends a datagram to port 7 of the address in its arguments, and prints the reply if it arrives within two seconds.
const UDP_CLIENT: &str = "socket(S, 2, 2, 0) or die $!; alarm 2; send(S, 'hello', 0, pack('S n C4 x8', 2, 7, @ARGV)); \
     recv(S, $text, 99, 0); print $text";

/// Fetches a page from inside a machine.
fn fetch(cluster: &Cluster, from: &str, address: &str) -> CommandOutput {
    let page = format!("http://{address}/");
    cluster.exec(0, from, &["/usr/bin/curl", "--silent", "--fail", "--max-time", "5", &page])
}

/// Resolves a name from inside a machine.
fn resolve(cluster: &Cluster, from: &str, name: &str) -> BTreeSet<String> {
    let response = cluster.exec(0, from, &["/usr/bin/getent", "ahostsv4", name]).stdout;
    response.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

fn get_service(cluster: &Cluster) -> Value {
    cluster.get(0, "/v1/tenants/default/services/web").expect("the resource exists")
}

/// Creates a two-replica service with TCP and UDP servers, and a client machine.
fn create_service_and_client(cluster: &Cluster) -> Value {
    let tools = ["/bin/sh", "/bin/sleep", "/usr/bin/curl", "/usr/bin/getent", "/usr/bin/perl", "/usr/bin/ping"];
    cluster.cli(0, &[&["image", "from-host", "tools"][..], &tools].concat()).ok();
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    let common = ["--image", "tools", "--network", "lan", "--wait", "-o", "json"];
    let client = [&["machine", "create", "client"][..], &common, &["--", "/bin/sh", "-c", IDLE]].concat();
    cluster.cli(0, &client).ok();
    let policy = ["--replicas", "2", "--label", "aliases=shop", "--update-monitor", "1s", "--update-drain", "2s"];
    let echo = format!("ECHO={UDP_ECHO_SERVER}");
    let run = r#"/usr/bin/perl -e "$ECHO" & exec /usr/bin/perl -e "$0""#;
    let command = ["-e", &echo, "--", "/bin/sh", "-c", run, HTTP_SERVER];
    cluster.cli(0, &[&["service", "create", "web"][..], &common, &policy, &command].concat()).ok().json()
}

#[test]
#[ignore = "needs root and namespaces"]
fn service_address_stays_valid_while_machines_are_replaced() {
    let cluster = Cluster::new(2, "stay");
    let created = create_service_and_client(&cluster);
    let nodes: BTreeSet<&str> =
        created["machines"].as_array().into_iter().flatten().filter_map(|machine| machine["node"].as_str()).collect();
    assert_eq!(nodes, BTreeSet::from(["n1", "n2"]), "{created}");
    let vip = created["addresses"][0]["addresses"][0].as_str().unwrap_or_else(|| panic!("{created}"));
    for (query, has_members) in [("", true), ("?members=false", false)] {
        let networks = cluster.get(0, &format!("/v1/tenants/default/networks{query}")).unwrap();
        assert_eq!(networks.to_string().contains("web-1"), has_members, "{networks}");
    }
    let only_vip = BTreeSet::from([vip.to_owned()]);
    for name in ["web", "web.default.internal", "shop"] {
        poll::until_true("the names resolve to the service address", || resolve(&cluster, "client", name) == only_vip);
    }
    let (machines, _) = poll::until("one name resolves to both machines", || {
        Some(resolve(&cluster, "client", "tasks.web")).filter(|machines| machines.len() == 2)
    });
    assert!(!machines.contains(vip), "{machines:?}");

    let probe = || match fetch(&cluster, "client", vip) {
        response if response.code == 0 => Ok(()),
        response => Err(io::Error::other(format!("{response:?}"))),
    };
    poll::until("the service responds", || probe().ok());
    cluster.cli_without_downtime(&["service", "update", "web", "-e", "VERSION=2", "--wait"], probe).ok();
    let updated = get_service(&cluster);
    assert_eq!((&updated["template"], &updated["addresses"]), (&2.into(), &created["addresses"]));

    let octets: Vec<&str> = vip.split('.').collect();
    let udp_client = [&["/usr/bin/perl", "-e", UDP_CLIENT][..], &octets[..]].concat();
    poll::until_true("the service responds over UDP", || cluster.exec(0, "client", &udp_client).stdout == "hello");
    assert_eq!(cluster.exec(0, "client", &["/usr/bin/ping", "-c", "1", "-W", "2", vip]).code, 0);
    let machine = updated["machines"].as_array().and_then(|machines| machines.last()?["name"].as_str());
    let machine = machine.unwrap_or_else(|| panic!("{updated}"));
    poll::until_true("a machine of the service reaches itself there", || {
        let response = fetch(&cluster, machine, vip).stdout;
        response.split_whitespace().last() == Some(machine)
    });
    cluster.cli(1, &["network", "trace", "client", vip]).ok();

    cluster.cli(0, &["service", "scale", "web=0", "--wait"]).ok();
    // curl exits with 7 for a refused connection, and with 28 on a timeout.
    poll::until_true("connections are refused without machines", || fetch(&cluster, "client", vip).code == 7);
    assert_eq!(resolve(&cluster, "client", "web"), only_vip);
    cluster.cli(0, &["network", "trace", "client", vip]).expect(1, &["service web", "no running machines"]);
}

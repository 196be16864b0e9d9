//! A service has an address of its own. Clients that resolve its name once go on, whatever happens to its machines.

use std::collections::BTreeSet;
use std::io;

use serde_json::Value;
use smartnode_tests::machines::{HTTP_SERVER, IDLE};
use smartnode_tests::{Cluster, Reply, poll};

/// A program that sends datagrams back from port 7. Plain Perl, without any module.
const ECHO: &str = "socket(S, 2, 2, 0) && bind(S, pack('S n x12', 2, 7)) or die $!; \
     while ($from = recv(S, $text, 65535, 0)) { send(S, $text, 0, $from) }";
/// Sends a datagram to port 7 of the address in its arguments, and prints the answer that comes within two seconds.
const SAY: &str = "socket(S, 2, 2, 0) or die $!; alarm 2; send(S, 'hello', 0, pack('S n C4 x8', 2, 7, @ARGV)); \
     recv(S, $text, 99, 0); print $text";

/// Asks for a page, as a program in a machine does.
fn fetch(cluster: &Cluster, from: &str, address: &str) -> Reply {
    let page = format!("http://{address}/");
    cluster.exec(0, from, &["/usr/bin/curl", "--silent", "--fail", "--max-time", "5", &page])
}

/// The addresses that a machine finds for a name.
fn found(cluster: &Cluster, from: &str, name: &str) -> BTreeSet<String> {
    let answer = cluster.exec(0, from, &["/usr/bin/getent", "ahostsv4", name]).stdout;
    answer.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

fn service(cluster: &Cluster) -> Value {
    cluster.get(0, "/v1/tenants/default/services/web").expect("it is there")
}

/// A service of two machines, each with a server for TCP and one for UDP, and a machine that is their client.
fn serve(cluster: &Cluster) -> Value {
    let tools = ["/bin/sh", "/bin/sleep", "/usr/bin/curl", "/usr/bin/getent", "/usr/bin/perl", "/usr/bin/ping"];
    cluster.cli(0, &[&["image", "from-host", "tools"][..], &tools].concat()).ok();
    cluster.cli(0, &["network", "create", "lan", "--subnet", "10.9.0.0/24"]).ok();
    let of_all = ["--image", "tools", "--network", "lan", "--wait", "-o", "json"];
    let client = [&["machine", "create", "client"][..], &of_all, &["--", "/bin/sh", "-c", IDLE]].concat();
    cluster.cli(0, &client).ok();
    let policy = ["--replicas", "2", "--label", "aliases=shop", "--update-monitor", "1s", "--update-drain", "2s"];
    let echo = format!("ECHO={ECHO}");
    let run = r#"/usr/bin/perl -e "$ECHO" & exec /usr/bin/perl -e "$0""#;
    let command = ["-e", &echo, "--", "/bin/sh", "-c", run, HTTP_SERVER];
    cluster.cli(0, &[&["service", "create", "web"][..], &of_all, &policy, &command].concat()).ok().json()
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_client_that_has_resolved_a_service_goes_on_while_its_machines_are_replaced() {
    let cluster = Cluster::of(2, "stay");
    let made = serve(&cluster);
    let nodes: BTreeSet<&str> =
        made["machines"].as_array().into_iter().flatten().filter_map(|machine| machine["node"].as_str()).collect();
    assert_eq!(nodes, BTreeSet::from(["n1", "n2"]), "{made}");
    let own = made["addresses"][0]["addresses"][0].as_str().unwrap_or_else(|| panic!("{made}"));
    let only_own = BTreeSet::from([own.to_owned()]);
    for name in ["web", "web.default.internal", "shop"] {
        poll::until("the names lead to the service's own address", || {
            (found(&cluster, "client", name) == only_own).then_some(())
        });
    }
    let (machines, _) = poll::until("both machines have a name together", || {
        Some(found(&cluster, "client", "tasks.web")).filter(|machines| machines.len() == 2)
    });
    assert!(!machines.contains(own), "{machines:?}");

    let ask = || match fetch(&cluster, "client", own) {
        answer if answer.code == 0 => Ok(()),
        answer => Err(io::Error::other(format!("{answer:?}"))),
    };
    cluster.unnoticed(&["service", "update", "web", "-e", "VERSION=2", "--wait"], ask).ok();
    let updated = service(&cluster);
    assert_eq!((&updated["template"], &updated["addresses"]), (&2.into(), &made["addresses"]));

    let numbers: Vec<&str> = own.split('.').collect();
    let say = [&["/usr/bin/perl", "-e", SAY][..], &numbers[..]].concat();
    poll::until("it answers by UDP", || (cluster.exec(0, "client", &say).stdout == "hello").then_some(()));
    assert_eq!(cluster.exec(0, "client", &["/usr/bin/ping", "-c", "1", "-W", "2", own]).code, 0);
    let machine = updated["machines"].as_array().and_then(|machines| machines.last()?["name"].as_str());
    let machine = machine.unwrap_or_else(|| panic!("{updated}"));
    poll::until("a machine of the service reaches itself there", || {
        let answer = fetch(&cluster, machine, own).stdout;
        (answer.split_whitespace().last() == Some(machine)).then_some(())
    });
    cluster.cli(1, &["network", "trace", "client", own]).ok();

    cluster.cli(0, &["service", "scale", "web=0", "--wait"]).ok();
    // Exit code 7 of curl: the connection was refused. It would be 28 if there were no answer.
    poll::until("connections are refused without machines", || {
        (fetch(&cluster, "client", own).code == 7).then_some(())
    });
    assert_eq!(found(&cluster, "client", "web"), only_own);
    cluster.cli(0, &["network", "trace", "client", own]).expect(1, &["service web", "none of its machines runs"]);
}

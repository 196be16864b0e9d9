//! A realistic shop: a proxy, web servers, a Redis queue, a worker, and PostgreSQL on a volume with a copy. Updates and
//! moves do not affect customers, and the shop survives the death of any node.
#![expect(clippy::disallowed_methods, reason = "measures client latency")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use serde_json::Value;
use smartnode_lab::customers::Customers;
use smartnode_tests::postgres::INSTALL_DIR;
use smartnode_tests::{Cluster, poll};

/// Published port of the proxy.
const PROXY_PORT: u16 = 8080;
const DB_PORT: u16 = 5432;
const ALL_NODES: [usize; 3] = [0, 1, 2];

/// A Perl proxy that forwards each request to a web server, retrying until one accepts the connection.
const PROXY_SCRIPT: &str = r"
    $SIG{CHLD} = 'IGNORE';
    socket(S, 2, 1, 0) && bind(S, pack('S n x12', 2, 80)) && listen(S, 128) or die $!;
    while (accept(C, S)) {
        if (fork) { close(C); next }
        my ($ask, $part) = '';
        while ($ask !~ /\r\n\r\n/) { sysread(C, $ask, 4096, length($ask)) or exit }
        for (1 .. 20) {
            my ($name, $others, $kind, $length, @addresses) = gethostbyname('web');
            for my $address (@addresses) {
                socket(W, 2, 1, 0);
                connect(W, pack('S n a4 x8', 2, 80, $address)) or next;
                syswrite(W, $ask);
                syswrite(C, $part) while sysread(W, $part, 4096);
                exit;
            }
            select(undef, undef, undef, 0.05);
        }
        exit;
    }";

/// A Perl web server that responds with its release number, and pushes posted orders to the Redis queue.
const WEB_SCRIPT: &str = r"
    socket(S, 2, 1, 0) && bind(S, pack('S n x12', 2, 80)) && listen(S, 128) or die $!;
    while (accept(C, S)) {
        my ($ask, $said) = ('', '200 OK');
        while ($ask !~ /\r\n\r\n/) { sysread(C, $ask, 4096, length($ask)) or last }
        if ($ask =~ m{^POST /([\w-]+)}) {
            my ($queue, $answer) = scalar gethostbyname('queue');
            socket(Q, 2, 1, 0);
            $queue && connect(Q, pack('S n a4 x8', 2, 6379, $queue))
                && syswrite(Q, qq(RPUSH orders $1\r\n)) && sysread(Q, $answer, 99);
            close(Q);
            $said = $answer =~ /^:/ ? '201 Created' : '503 Service Unavailable';
        }
        syswrite(C, qq(HTTP/1.1 $said\r\nConnection: close\r\n\r\nrelease $ENV{RELEASE}));
        close(C);
    }";

/// A shell script that inserts each queued order into the database, and only then removes it from the queue.
const WORKER_SCRIPT: &str = r#"
    while :; do
        order=$(redis-cli -h queue LINDEX orders 0)
        [ -n "$order" ] || { sleep 0.1; continue; }
        $1/bin/psql -qh db -U postgres -c "INSERT INTO orders VALUES ('$order') ON CONFLICT DO NOTHING" &&
            redis-cli -h queue LPOP orders
    done"#;

fn create_service(cluster: &Cluster, name: &str, image: &str, flags: &[&str], command: &[&str]) {
    let head = ["service", "create", name, "--image", image, "--wait"];
    cluster.cli(0, &[&head[..], flags, &["--"], command].concat()).ok();
}

fn deploy(cluster: &Cluster) {
    cluster.pack_postgres(0);
    let psql = format!("{INSTALL_DIR}/bin/psql");
    let images: [(&str, &[&str]); 3] = [
        ("perl", &["/usr/bin/perl"]),
        ("redis", &["/usr/bin/redis-server"]),
        ("worker", &["/bin/sh", "/bin/sleep", "/usr/bin/redis-cli", &psql]),
    ];
    for (name, programs) in images {
        cluster.cli(0, &[&["image", "from-host", name][..], programs].concat()).ok();
    }
    cluster.cli(0, &["volume", "create", "data", "--size", "1GiB", "--copies", "1", "--every", "1s"]).ok();
    cluster.create_postgres(0, "db", DB_PORT, &["--network", "default", "--volume", "data:/data"]);
    cluster.sql(0, DB_PORT, "CREATE TABLE orders (id text PRIMARY KEY)").expect("a new table");
    let health = ["--health-tcp", "80", "--health-interval", "1s"];
    let policy = ["--replicas", "2", "-e", "RELEASE=1", "--update-monitor", "1s", "--update-drain", "3s"];
    let published = format!("{PROXY_PORT}:80");
    create_service(cluster, "queue", "redis", &[], &["/usr/bin/redis-server", "--protected-mode", "no", "--save", ""]);
    create_service(cluster, "web", "perl", &[&health[..], &policy].concat(), &["/usr/bin/perl", "-e", WEB_SCRIPT]);
    create_service(cluster, "worker", "worker", &[], &["/bin/sh", "-c", WORKER_SCRIPT, "worker", INSTALL_DIR]);
    create_service(
        cluster,
        "proxy",
        "perl",
        &[&health[..], &["-p", &published]].concat(),
        &["/usr/bin/perl", "-e", PROXY_SCRIPT],
    );
}

/// The orders that are in the database.
fn stored_orders(cluster: &Cluster, at: usize) -> Option<BTreeSet<String>> {
    Some(cluster.sql(at, DB_PORT, "SELECT id FROM orders")?.lines().map(str::to_owned).collect())
}

#[test]
#[ignore = "needs root, namespaces, PostgreSQL and Redis"]
fn a_shop_stays_open_through_updates_moves_and_deaths() {
    let mut cluster = Cluster::new(3, "shop");
    deploy(&cluster);
    let addresses = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, PROXY_PORT)).collect();
    let customers = Customers::start(cluster.lab.switch_namespace(), addresses).expect("root enters the network");
    let wait_response = |input| poll::until(input, || customers.all_responded(&ALL_NODES, input).then_some(()));
    wait_response("release 1");

    let start = Instant::now();
    let change = |input: &[&str]| cluster.cli(0, &[input, &["--wait"]].concat());
    change(&["service", "scale", "web=4"]).ok();
    change(&["service", "update", "web", "-e", "RELEASE=2"]).ok();
    wait_response("release 2");
    let bad_update = ["service", "update", "web", "--set", r#"command=["/usr/bin/perl","-e","die"]"#];
    change(&bad_update).expect(5, &["was rolled back"]);
    change(&["machine", "move", "db"]).ok();
    let tally = customers.stats(start, &ALL_NODES);
    assert!(tally.failed == 0 && tally.total > 100, "{tally:?}");
    let accepted = customers.orders();
    poll::until("every order is in the database", || accepted.is_subset(&stored_orders(&cluster, 0)?).then_some(()));
    // A failover loses writes made after the last sync, so sync first.
    cluster.wait_synced(0, "data");

    customers.expect_outage();
    for dead in ALL_NODES {
        let at = cluster.other_than(&[dead]);
        poll::until("the database has a copy", || {
            let volume: Value = cluster.get(at, "/v1/tenants/default/volumes/data")?;
            volume["copies"].as_array()?.iter().any(|copy| copy["complete"] == true).then_some(())
        });
        cluster.kill_host(dead);
        let before = customers.orders();
        poll::until("a new order gets into the database", || {
            let stored = stored_orders(&cluster, at)?;
            customers.orders().difference(&before).any(|order| stored.contains(order)).then_some(())
        });
        cluster.start_and_wait(dead);
        cluster.wait_members(3);
        cluster.wait_tolerance(at);
    }
    let lost: Vec<String> =
        accepted.difference(&stored_orders(&cluster, 0).expect("the server responds")).cloned().collect();
    assert!(lost.is_empty(), "orders that were in the database before: {lost:?}");
}

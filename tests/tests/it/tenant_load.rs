//! Tests that a tenant is charged for its load, and is restricted only while a daemon runs and a neighbour is active.
#![expect(clippy::disallowed_methods, reason = "reads cgroup files")]

use std::fs;

use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, http, poll};

/// Responds to each request on port 80, and closes the connection.
const SERVER: &str = r#"exec perl -e 'socket(S, 2, 1, 0); bind(S, pack(q(S n x12), 2, 80)); listen(S, 64);
    while (accept(C, S)) { sysread(C, $_, 4096); print C "HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n"; close C }'"#;
/// Uses the CPU and the disk lightly.
const LIGHT_LOAD: &str =
    "while :; do dd if=/dev/zero of=/file bs=4k count=1 conv=notrunc oflag=direct status=none; sleep 0.05; done";

/// The cgroup of all machines on the node of this one.
fn pool_of(tenant: &Tenant<'_>, machine: &str) -> String {
    let groups = fs::read_to_string(format!("/proc/{}/cgroup", tenant.status(machine)["pid"])).unwrap();
    groups.split('/').find(|name| name.starts_with("smartnode-")).unwrap().to_owned()
}

fn metric(cluster: &Cluster, at: usize, name: &str, tenant: &str) -> f64 {
    let text = http::get(&cluster.lab.host(at).admin_socket(), "/metrics").unwrap_or_default();
    let series = format!("smartnode_{name}{{tenant=\"{tenant}\"}} ");
    text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0.0)
}

#[test]
#[ignore = "needs root and namespaces"]
fn ports_routes_and_api_requests_are_charged_to_their_tenant() {
    let cluster = Cluster::with_ingress(2, "charge");
    let tenant = Tenant::create(&cluster, "a", "--ports 9000");
    assert!(metric(&cluster, 0, "api_cpu_seconds_total", "a") == 0.0, "an operator's requests were charged");
    tenant.cli("machine list").ok();
    poll::until_true("the request is charged", || metric(&cluster, 0, "api_cpu_seconds_total", "a") > 0.0);

    let create = "--tenant a machine create web --image base --node n1 -p 9000:80 --domain a.example.org=80 --wait";
    cluster.cli(0, &[&words(create)[..], &["--", "/bin/sh", "-c", SERVER]].concat()).ok();
    for (client_at, port, charged_at, work) in
        [(0, 80, 0, "proxy"), (0, 9_000, 0, "proxy"), (1, 9_000, 1, "tunnel"), (1, 9_000, 0, "tunnel")]
    {
        let used = || metric(&cluster, charged_at, &format!("{work}_cpu_seconds_total"), "a");
        let (before, url) = (used(), format!("http://127.0.0.1:{port}/[1-30]"));
        poll::until_true(&format!("host {charged_at} charges {work} time for port {port}"), || {
            let curl = cluster.run_on(client_at, "curl", &["-sf", "--noproxy", "*", "-H", "Host: a.example.org", &url]);
            curl.code == 0 && used() > before
        });
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn heavy_disk_user_is_limited_until_its_neighbour_or_the_daemon_stops() {
    let mut cluster = Cluster::new(1, "govern");
    let (light, heavy) = (Tenant::create(&cluster, "light", ""), Tenant::create(&cluster, "heavy", ""));
    light.create_machine("db", "--cpu 0.5 --wait", LIGHT_LOAD).ok();
    let writer = "while :; do dd if=/dev/zero of=/data/file bs=8M count=8 conv=notrunc oflag=direct status=none; done";
    heavy.create_machine("hog", "--volume data:/data --wait", writer).ok();
    let pool = pool_of(&heavy, "hog");
    let is_limited = || {
        let v1 = format!("/sys/fs/cgroup/blkio/{pool}/tenant-heavy/blkio.throttle.write_bps_device");
        let v2 = format!("/sys/fs/cgroup/{pool}/tenant-heavy/io.max");
        !fs::read(v1).or_else(|_| fs::read(v2)).unwrap().is_empty()
    };
    let limit = |tenant| metric(&cluster, 0, "tenant_disk_limit_bytes_per_second", tenant);
    poll::until_true("the heavy tenant is limited", || limit("heavy") > 0.0 && is_limited());
    poll::until_true("light IO is counted", || metric(&cluster, 0, "tenant_disk_io_bytes", "light") > 0.0);
    assert!(limit("light") == 0.0);

    cluster.kill_daemon(0);
    poll::until_true("the limit ends with the daemon", || !is_limited());
    cluster.start_and_wait(0);
    poll::until_true("the limit returns", is_limited);
    cluster.cli(0, &words("--tenant light machine delete db --yes --wait")).ok();
    poll::until_true("a tenant that is alone is not limited", || !is_limited());
}

#[test]
#[ignore = "needs root and namespaces"]
fn cpu_borrower_leaves_a_core_free_until_the_daemon_stops() {
    let mut cluster = Cluster::new(1, "yield");
    let (light, heavy) = (Tenant::create(&cluster, "light", ""), Tenant::create(&cluster, "heavy", ""));
    light.create_machine("db", "--cpu 0.5 --wait", LIGHT_LOAD).ok();
    heavy.create_machine("hog", "--cpu 0.01 --wait", "while :; do :; done").ok();
    let cores = |pid: &str| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        status.lines().find(|line| line.starts_with("Cpus_allowed:")).unwrap().to_owned()
    };
    let (db, hog) = (light.status("db")["pid"].to_string(), heavy.status("hog")["pid"].to_string());
    let pool = pool_of(&heavy, "hog");
    poll::until_true("the borrower yields", || {
        // On a busy host, the node's own weight would leave no CPU time to borrow.
        let v1 = fs::write(format!("/sys/fs/cgroup/cpu/{pool}/cpu.shares"), "4096");
        v1.or_else(|_| fs::write(format!("/sys/fs/cgroup/{pool}/cpu.weight"), "400")).unwrap();
        cores(&hog) != cores("self") && metric(&cluster, 0, "tenant_cpu_yielding", "heavy") > 0.0
    });
    assert_eq!(cores(&db), cores("self"));
    heavy.create_machine("second", "--cpu 0.01 --wait", "exec sleep 999").ok();
    cluster.kill_daemon(0);
    poll::until_true("the borrower has all cores again", || cores(&hog) == cores("self"));
}

//! Tests that a tenant that overuses a node's resources affects only its own machines, and that it cannot see other
//! tenants.
#![expect(clippy::disallowed_methods, reason = "writes an audit into a file")]

use std::fs;
use std::time::Duration;

use fabric::testing::scaled;
use serde_json::Value;
use smartnode_tests::hosts::SmallDisk;
use smartnode_tests::http::{self, Response};
use smartnode_tests::machines::{IDLE, owner};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, poll};

/// The CPU weight must recover within this time after the machine that exceeded its guarantee is deleted.
const WEIGHT_RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

fn wait_reason(tenant: &Tenant<'_>, machine: &str, reason: &str) {
    let check = || tenant.status(machine)["reason"].as_str().is_some_and(|text| text.contains(reason)).then_some(());
    poll::until_or(check, || format!("{machine} does not report {reason:?}: {}", tenant.status(machine)));
}

fn wait_event(tenant: &Tenant<'_>, kind: &str) {
    poll::until_true(kind, || tenant.cli("events").ok().stdout.contains(kind));
}

/// Starts the machine `db` and waits for its first log line, which `script` must print after allocating its resources.
/// Returns the process id.
fn start_db(tenant: &Tenant<'_>, flags: &str, script: &str) -> Value {
    tenant.create_machine("db", &format!("{flags} --wait"), script).ok();
    poll::until_true("db is ready", || tenant.cli("machine logs db").ok().stdout.contains('\n'));
    tenant.status("db")["pid"].take()
}

fn disk_writer_script(mebibytes: u32) -> String {
    format!("dd if=/dev/zero of=/data bs=1M count={mebibytes} 2>/dev/null; echo written; {IDLE}")
}

#[test]
#[ignore = "needs root and namespaces"]
fn full_disk_stops_the_offender_not_the_largest_machine() {
    let cluster = Cluster::with_hosts(1, "fill");
    SmallDisk::mount(&cluster.lab.host(0).data_dir, 400);
    let mut cluster = cluster;
    cluster.init();
    let a = Tenant::create(&cluster, "a", "--limit machine-disk=8MiB --limit node-disk=40MiB");
    let b = Tenant::create(&cluster, "b", "--limit node-disk=300MiB");
    let db = start_db(&b, "", &disk_writer_script(180));

    a.create_machine("large", "", &disk_writer_script(12)).ok();
    wait_reason(&a, "large", "maximum of 8 MiB (machine_disk_bytes)");
    wait_event(&a, "machine-over-limit");
    cluster.cli(0, &words("tenant update a --limit machine-disk=64MiB")).ok();
    poll::until_true("the machine restarts", || a.status("large")["state"] == "running");

    let mut number = 0;
    poll::until_true("one of its small machines is stopped", || {
        number += 1;
        a.create_machine(&format!("m{number}"), "--wait --timeout 2s", &disk_writer_script(8));
        a.cli("events").ok().stdout.contains("machine-disk-full")
    });
    assert_eq!(b.status("db")["pid"], db);
    assert!(!b.cli("events").ok().stdout.contains(" stopped: "));
}

fn allocate_script(mebibytes: u32) -> String {
    format!("exec perl -e '$| = 1; vec($x, ({mebibytes} << 20) - 1, 8) = 1; print \"held\\n\"; sleep 999'")
}

/// Reads a number from the cgroup that contains all of a node's machines. `files` holds the relative paths for cgroup
/// v1 and v2.
fn cgroup_value(cluster: &Cluster, at: usize, controller: &str, files: [&str; 2]) -> Option<u64> {
    let group = format!("smartnode-{}", &cluster.get(at, "/v1/status")?["node_id"].as_str()?[..10]);
    let read =
        |(root, file)| fs::read_to_string(format!("/sys/fs/cgroup/{root}/{group}/{file}")).ok()?.trim().parse().ok();
    [controller, ""].into_iter().zip(files).find_map(read)
}

/// A single-node cluster with 640 MiB of memory available to machines.
fn small_node(name: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(1, name);
    let memory = fs::read_to_string("/proc/meminfo").expect("a kernel");
    let all_kib: u64 = memory.split_whitespace().nth(1).and_then(|all| all.parse().ok()).expect("its memory");
    cluster
        .lab
        .start_daemon(0, &["init", "--reserved-memory", &format!("{}KiB", all_kib - (1_152 << 10))])
        .expect("a daemon");
    cluster.wait_ready(0);
    cluster
}

#[test]
#[ignore = "needs root and namespaces"]
fn memory_borrower_hits_its_own_cap_first() {
    let cluster = small_node("loan");
    let (a, b) = (Tenant::create(&cluster, "a", ""), Tenant::create(&cluster, "b", ""));
    start_db(&b, "--memory 320MiB", &allocate_script(300));
    a.create_machine("small", "--memory 8MiB --wait", IDLE).ok();
    let cap = || cgroup_value(&cluster, 0, "memory", ["tenant-a/memory.limit_in_bytes", "tenant-a/memory.max"]);
    poll::until_true("memory used by b is not lent", || cap() == Some(320 << 20));
    a.create_machine("large", "--memory 8MiB --restart never", &allocate_script(325)).ok();
    wait_event(&a, "out of memory: killed at the node's burst limit");
    b.cli("machine delete db --yes --wait").ok();
    start_db(&a, "--memory 500MiB", &allocate_script(480));
}

#[test]
#[ignore = "needs root and namespaces"]
fn cpu_borrower_does_not_inherit_other_tenants_weight() {
    let cluster = Cluster::new(1, "weigh");
    let has_weight = |weights: [u64; 2]| {
        cgroup_value(&cluster, 0, "cpu", ["cpu.shares", "cpu.weight"]).filter(|weight| weights.contains(weight))
    };
    let (a, b) = (Tenant::create(&cluster, "a", ""), Tenant::create(&cluster, "b", ""));
    let cores = "x ".repeat(std::thread::available_parallelism().map_or(1, usize::from));
    let spin = format!("until [ -e /go ]; do sleep 0.1; done; for n in {cores}; do while :; do :; done & done; wait");
    cluster.pack_image(0);
    cluster.create_machine(0, "busy", &[], &spin);
    b.create_machine("db", "--cpu 0.4 --wait", IDLE).ok();
    a.create_machine("hog", "--cpu 0.01 --wait", "while :; do :; done").ok();
    poll::until("the CPU weight drops to a tenth", || has_weight([102, 10]));
    // Saturate all cores, so that no tenant gets more than its guarantee.
    cluster.exec(0, "busy", &["/bin/sh", "-c", ": > /go"]).ok();
    a.cli("machine delete hog --yes --wait").ok();
    poll::within("the CPU weight is restored", scaled(WEIGHT_RECOVERY_TIMEOUT), || has_weight([1_024, 100]));
}

#[test]
#[ignore = "needs root and namespaces"]
fn memory_hog_is_oom_killed_not_its_neighbour() {
    let cluster = small_node("pool");
    let (a, b) = (Tenant::create(&cluster, "a", ""), Tenant::create(&cluster, "b", ""));
    let db = start_db(&b, "--memory 320MiB", &allocate_script(300));
    let score = || fs::read_to_string(format!("/proc/{db}/oom_score_adj")).ok()?.trim().parse::<u32>().ok();
    poll::until("the guarantee lowers the OOM score", || score().filter(|score| *score < 300));
    for number in 0..10 {
        a.create_machine(&format!("m{number}"), "--memory 8MiB --cpu 0.01 --restart never", &allocate_script(80)).ok();
    }
    wait_event(&a, "out of memory");
    (0..10).for_each(|number| _ = a.cli(&format!("machine delete m{number} --yes --wait")).ok());
    assert_eq!(b.status("db")["pid"], db);
}

/// Sets the daemon's `RLIMIT_NPROC`, and waits until the node has capped its machines at three quarters of it.
fn set_process_limit(cluster: &Cluster, at: usize, count: u64) {
    let daemon = cluster.lab.daemon_pid(at).expect("a daemon").to_string();
    cluster.run_on(at, "prlimit", &["--pid", &daemon, &format!("--nproc={count}:")]).ok();
    let cap = || cgroup_value(cluster, at, "pids", ["pids.max"; 2]);
    poll::until("the cap follows", || cap().filter(|cap| *cap == count / 4 * 3));
}

#[test]
#[ignore = "needs root and namespaces"]
fn process_hog_is_stopped_without_affecting_others() {
    let cluster = Cluster::new(1, "forks");
    let (a, b) = (Tenant::create(&cluster, "a", ""), Tenant::create(&cluster, "b", ""));
    let server =
        "exec perl -e '$| = 1; print qq(up\\n); while (1) { $child = fork; defined $child or print qq(refused\\n);
        exit if defined $child && !$child; wait; select(undef, undef, undef, 0.01) }'";
    let db = start_db(&b, "", server);
    set_process_limit(&cluster, 0, 200);
    let forks = "exec perl -e 'for (1 .. 400) { $child = fork; sleep 999 if defined $child && !$child } sleep 999'";
    for name in ["first", "second"] {
        a.create_machine(name, "--stop-timeout 1s", forks).ok();
        wait_reason(&a, name, "too many processes");
    }
    assert_eq!(b.cli("machine logs db").ok().stdout, "up\n");
    assert_eq!(b.status("db")["pid"], db);
}

#[test]
#[ignore = "needs root and namespaces"]
fn drain_retries_after_failed_start_at_destination() {
    let cluster = Cluster::with_image(2, "again");
    cluster.create_machine(0, "first", &["--node", "n1"], "exec sleep 999");
    if owner(&cluster.create_machine(0, "web", &[], IDLE)) != Some(1) {
        cluster.run_ok("machine move web --to n2 --wait");
    }
    set_process_limit(&cluster, 0, 3);
    let drained = std::thread::scope(|scope| {
        let drain = scope.spawn(|| cluster.run_ok("node drain n2 --wait -o json"));
        let has_failed = || {
            cluster.get(0, "/v1/operations")?.to_string().contains("failed to start on the destination").then_some(())
        };
        poll::until("the first try fails", has_failed);
        set_process_limit(&cluster, 0, 200);
        drain.join().expect("the drain succeeds").json()
    });
    let moves = drained["moves"].as_array().expect("its moves");
    assert!(moves.len() == 1 && moves[0]["reason"].is_null(), "{drained}");
    cluster.wait_running_on(0, "web", 0);
}

fn tenant_request(cluster: &Cluster, tenant: &Tenant<'_>, method: &str, path: &str) -> Response {
    let authorization = format!("Authorization: Bearer {}", tenant.token);
    http::request(
        &cluster.lab.host(0).admin_socket(),
        method,
        path,
        &[&authorization],
        if method == "GET" { "" } else { "{}" },
    )
}

fn check_stream_limit(cluster: &Cluster, a: &Tenant<'_>, b: &Tenant<'_>) {
    let socket = cluster.lab.host(0).admin_socket();
    let follow = |token: &str| {
        let head = format!("GET /v1/events HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n");
        let (mut stream, mut status) = (http::open(&socket, &head), [0; 12]);
        std::io::Read::read_exact(&mut stream, &mut status).expect("a response");
        status.ends_with(b"200").then_some(stream)
    };
    let held: Vec<_> = std::iter::from_fn(|| follow(&a.token)).collect();
    assert_eq!(held.len(), 128);
    a.cli(&format!("tenant create below --parent {}", a.name)).ok();
    let child = cluster.cli(0, &words("token create --api --tenant below --role viewer -o json")).ok().json();
    assert!(follow(child["token"].as_str().expect("a token")).is_none(), "subtenants share the limit");
    b.cli("machine logs zebra").ok();
    cluster.cli(0, &words("node drain n2 --wait")).ok();
    cluster.cli(0, &words("node uncordon n2")).ok();
}

/// Calls every API operation as tenant `a`, and checks that no response reveals the other tenant or the nodes.
fn check_no_name_leaks(cluster: &Cluster, a: &Tenant<'_>) {
    a.create_machine("huge", "--memory 900GiB", IDLE).ok();
    wait_event(a, "machine-waiting");
    let mut output =
        ["machine inspect huge", "machine list", "events", "tenant list"].map(|line| a.cli(line).ok().stdout).concat();
    assert!(output.contains("insufficient capacity"), "{output}");
    let document = cluster.get(0, "/v1/openapi.json").expect("a description");
    for (path, methods) in
        document["paths"].as_object().expect("paths").iter().filter(|(path, _)| *path != "/v1/events")
    {
        for method in methods.as_object().expect("methods").keys().map(|method| method.to_uppercase()) {
            let fill_path = |tenant: &str, name: &str| {
                let part = |part| {
                    if part == "{tenant}" {
                        tenant
                    } else if str::starts_with(part, '{') {
                        name
                    } else {
                        part
                    }
                };
                path.split('/').map(part).collect::<Vec<_>>().join("/")
            };
            if path.contains("{tenant}") {
                let [foreign, missing] =
                    ["okapi", "nobody"].map(|tenant| tenant_request(cluster, a, &method, &fill_path(tenant, "zebra")));
                assert!(
                    foreign.status >= 400 && foreign.body.replace("okapi", "nobody") == missing.body,
                    "{method} {path}: {foreign:?}"
                );
            }
            if method == "GET" && !path.contains("/forward") {
                output += &tenant_request(cluster, a, &method, &fill_path(a.name, "own")).body;
            }
        }
    }
    let secrets = ["okapi", "zebra", "n1\"", "n2\"", " n1", " n2", "10.77.", "freest", "root@"];
    let leak = secrets
        .iter()
        .find_map(|word| output.find(word))
        .map(|at| &output[at.saturating_sub(200)..output.len().min(at + 50)]);
    assert_eq!(leak, None);
}

fn check_service_token_scope(a: &Tenant<'_>, b: &Tenant<'_>) {
    for tenant in [a, b] {
        tenant.cli_with_script("service create api --image base --api --wait", IDLE).ok();
    }
    let token = a.cli_with_script("exec api-1", "cat /run/secrets/smartnode-token").ok().stdout;
    let curl = format!("curl -so /dev/null -w '%{{http_code}}' -H 'Authorization: Bearer {}'", token.trim());
    let script = format!("{curl} ${{SMARTNODE_SERVICE%/v1/*}}/v1/tenants/a/services/api");
    assert_eq!([a, b].map(|tenant| tenant.cli_with_script("exec api-1", &script).ok().stdout), ["200", "401"]);
}

fn check_audit_log(cluster: &Cluster, a: &Tenant<'_>) {
    a.cli_with_script("exec own", "true").ok();
    let (audit, file) =
        (cluster.cli(0, &["audit", "export"]).ok().stdout, cluster.path("audit.jsonl").display().to_string());
    let entries: Vec<Value> = audit.lines().map(|line| serde_json::from_str(line).expect("an entry")).collect();
    let is_exec = |entry: &Value| {
        entry["verb"] == "exec-in" && entry["about"] == "own" && entry["who"].to_string().contains("token a/")
    };
    assert!(entries.iter().any(is_exec), "{audit}");
    let verify = |text: &str| {
        fs::write(&file, text).expect("a file");
        cluster.cli(0, &["audit", "verify", &file])
    };
    assert!(
        verify(&format!("\u{feff}{}", audit.replace('\n', "\r\n")))
            .ok()
            .stdout
            .contains("starting at cluster creation")
    );
    verify(&audit.replace("exec-in", "copy-files")).expect(1, &["was modified"]);
    assert_eq!(a.cli("audit export").code, 4);
    let saved = cluster.lab.host(0).data_dir.join("audit/newer.jsonl");
    poll::until("the node archives the audit log", || {
        fs::read_to_string(&saved).ok().filter(|saved| saved.starts_with(&audit))
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn admin_port_is_shared_fairly_and_hides_other_tenants() {
    let cluster = &Cluster::new(2, "share");
    let (a, b) = (Tenant::create(cluster, "a", ""), Tenant::create(cluster, "okapi", ""));
    a.create_machine("own", "--network default --wait", IDLE).ok();
    b.create_machine("zebra", "--network default --wait", IDLE).ok();
    check_stream_limit(cluster, &a, &b);
    check_no_name_leaks(cluster, &a);
    check_service_token_scope(&a, &b);
    check_audit_log(cluster, &a);
}

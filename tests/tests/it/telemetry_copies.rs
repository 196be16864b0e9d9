//! Tests that logs, usage and the audit logs outlive the nodes that stored them, and that their loss is reported.
#![expect(clippy::disallowed_methods, reason = "inspects data directories")]

use std::fs;
use std::sync::atomic::Ordering;

use fabric::testing::deadline;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::words;
use smartnode_tests::web::WebServer;
use smartnode_tests::{Cluster, CommandOutput, external_files, http, poll, smartnode};

use crate::sink_losses::create_sink;

const LOG_SINK: &str = "--topic logs --format otlp";

pub(crate) fn run(cluster: &Cluster, at: usize, line: &str) -> CommandOutput {
    cluster.cli(at, &words(line))
}

/// Asserts the exit code, and that each text is in one of the output streams.
fn expect(output: CommandOutput, code: i32, texts: &[&str]) {
    output.expect(code, &[]);
    assert!(texts.iter().all(|it| output.stdout.contains(it) || output.stderr.contains(it)), "{texts:?}: {output:?}");
}

fn wait_output(cluster: &Cluster, at: usize, line: &str, text: &str) {
    let output = || run(cluster, at, line);
    let has_text = |it: &CommandOutput| it.stdout.contains(text) || it.stderr.contains(text);
    poll::until_or(|| Some(output()).filter(has_text), || format!("{text:?} from `{line}`: {:?}", output()));
}

/// Creates a machine that prints its name, and waits until the line is stored.
fn log_line(cluster: &Cluster, at: usize, name: &str) {
    cluster.create_machine(at, name, &[], &format!("echo {name}; {IDLE}"));
    wait_output(cluster, at, "logs --search line", name);
}

fn deliveries(web: &WebServer, text: &str) -> usize {
    web.accepted().iter().filter(|request| request.body.contains(text)).count()
}

fn wait_delivered(web: &WebServer, text: &str) {
    poll::within(&format!("the sink has {text}"), 2 * deadline(), || (deliveries(web, text) > 0).then_some(()));
}

pub(crate) fn join(cluster: &mut Cluster, at: usize, peer: usize) {
    let token = run(cluster, peer, "token create -o json").ok().json();
    let address = format!("{}:7420", cluster.lab.host(peer).address);
    cluster.lab.start_daemon(at, &["join", &address, "--token", token["token"].as_str().unwrap()]).unwrap();
    cluster.wait_ready(at);
}

fn metered(cluster: &Cluster, at: usize, name: &str) -> f64 {
    let report = run(cluster, at, "usage -o json").ok().json();
    let lines = report["lines"].as_array().unwrap().iter().filter(|line| line["name"] == name);
    lines.filter_map(|line| line["quantity"].as_f64()).sum()
}

/// The file name of a log segment on a host.
fn find_segment(cluster: &Cluster, at: usize) -> Option<String> {
    let tenants = fs::read_dir(cluster.lab.host(at).data_dir.join("logs")).ok()?.flatten();
    let mut segments = tenants.filter_map(|tenant| fs::read_dir(tenant.path()).ok()).flatten().flatten();
    segments.next()?.file_name().into_string().ok()
}

#[test]
#[ignore = "needs root and namespaces"]
fn logs_usage_and_denials_survive_leave_and_demotion() {
    let mut cluster = Cluster::with_first_node(3, "handed");
    cluster.pack_image(0);
    let (web, is_up) = create_sink(&cluster, "out", LOG_SINK);
    run(&cluster, 0, "volume create data --size 64m").ok();
    cluster.create_machine(0, "billed", &words("--volume data:/data"), &format!("echo sent-line; {IDLE}"));
    wait_delivered(&web, "sent-line");
    is_up.store(false, Ordering::Relaxed);
    log_line(&cluster, 0, "queued-line");
    assert_eq!(http::request(&cluster.lab.host(0).admin_socket(), "POST", "/v1/alarms/mute", &[], "{").status, 422);
    let usage = |cluster: &Cluster, at: usize| ["billed", "data"].map(|name| metered(cluster, at, name));
    poll::until_true("the machine and its volume are metered", || !usage(&cluster, 0).contains(&0.0));
    for name in ["billed", "queued-line"] {
        run(&cluster, 0, &format!("machine stop {name} --wait")).ok();
    }
    join(&mut cluster, 1, 0);
    let before = usage(&cluster, 0);
    run(&cluster, 0, "leave --yes").ok();
    let after = usage(&cluster, 1);
    assert!(after[0] >= before[0] && after[1] >= before[1], "usage fell from {before:?} to {after:?}");

    join(&mut cluster, 2, 1);
    run(&cluster, 2, "node demote n2 --yes --wait").ok();
    expect(run(&cluster, 2, "logs --search line"), 0, &["sent-line", "queued-line"]);
    expect(run(&cluster, 2, "audit denied"), 0, &["n1", "/v1/alarms/mute"]);
    is_up.store(true, Ordering::Relaxed);
    wait_delivered(&web, "queued-line");
    assert_eq!((deliveries(&web, "sent-line"), deliveries(&web, "no node has a copy")), (1, 0));
}

#[test]
#[ignore = "needs root and namespaces"]
fn lost_log_copy_is_replaced_and_loss_of_the_last_is_reported() {
    let mut cluster = Cluster::with_image(4, "gaps");
    let (web, is_up) = create_sink(&cluster, "out", LOG_SINK);
    is_up.store(false, Ordering::Relaxed);
    log_line(&cluster, 0, "kept-line");
    run(&cluster, 0, "machine delete kept-line --yes --wait").ok();
    let find_forwarder = || (0..4).find(|at| cluster.log(*at).contains("failed to send logs"));
    let (origin, _) = poll::until("a node tries to forward the line", find_forwarder);
    let segment = find_segment(&cluster, origin).unwrap();
    let others: Vec<usize> = (0..4).filter(|at| *at != origin).collect();
    let (at, last) = (others[0], others[2]);
    cluster.kill_host(origin);
    is_up.store(true, Ordering::Relaxed);
    wait_delivered(&web, "kept-line");
    let copies = || others.iter().filter(|at| find_segment(&cluster, **at).as_ref() == Some(&segment)).count();
    poll::until_true("the copy is replaced", || copies() >= 2);
    expect(run(&cluster, at, &format!("node remove n{} --yes", origin + 1)), 0, &["may have lost", "usage"]);
    expect(run(&cluster, at, "logs --search line"), 0, &["kept-line"]);
    cluster.wait_tolerance(at);

    // Only one node may store the next line.
    run(&cluster, at, "tenant create acme").ok();
    for other in &others[..2] {
        run(&cluster, at, &format!("node dedicate n{} --tenant acme", other + 1)).ok();
    }
    is_up.store(false, Ordering::Relaxed);
    log_line(&cluster, last, "lost-line");
    run(&cluster, at, "machine delete lost-line --yes --wait").ok();
    let (remove, loss) = (format!("node remove n{} --yes", last + 1), "1 log line of tenant default");
    wait_output(&cluster, at, &format!("{remove} --force --dry-run"), loss);
    cluster.kill_host(last);
    cluster.wait_alive(at, 2);
    expect(run(&cluster, at, "logs --search line"), 7, &["did not respond"]);
    expect(run(&cluster, at, &remove), 5, &[loss]);
    expect(run(&cluster, at, &format!("{remove} --force")), 0, &[loss]);
    expect(run(&cluster, at, "logs --search line"), 7, &["kept-line", "gap", "at least 1 line"]);
    is_up.store(true, Ordering::Relaxed);
    wait_delivered(&web, loss);
    wait_output(&cluster, at, "sink list", "lost 1 log line");
    assert_eq!(cluster.get(at, "/v1/sinks").unwrap()["items"][0]["dropped"]["count"], 1);
}

fn own_retention_survives_an_update_under_a_lower_limit(cluster: &Cluster) {
    for line in [
        "tenant create parent",
        "tenant create child --parent parent",
        "--tenant child log-retention --size 64m",
        "--tenant parent log-retention --size 8m --for 30d",
        "--tenant child log-retention --for 10d",
        "--tenant parent log-retention --size 128m",
    ] {
        cluster.run_ok(line);
    }
    let retention = cluster.run_ok("--tenant child log-retention -o json").json();
    assert_eq!((&retention["size_bytes"], &retention["for_ms"]), (&(64 << 20).into(), &864_000_000.into()));
}

#[test]
#[ignore = "needs root and namespaces"]
fn lines_that_expire_before_delivery_are_counted() {
    let cluster = Cluster::with_image(1, "expired");
    run(&cluster, 0, "log-retention --size 4m").ok();
    own_retention_survives_an_update_under_a_lower_limit(&cluster);
    let (web, is_up) = create_sink(&cluster, "out", LOG_SINK);
    is_up.store(false, Ordering::Relaxed);
    log_line(&cluster, 0, "first-line");
    let script = format!("i=0; while [ $i -lt 200 ]; do printf '%10000s\\n' padded; i=$((i+1)); done; {IDLE}");
    for name in ["a", "b", "c"] {
        cluster.create_machine(0, name, &[], &script);
    }
    poll::until_true("the oldest lines expire", || {
        run(&cluster, 0, "logs first-line --search line").ok().stdout.is_empty()
    });
    is_up.store(true, Ordering::Relaxed);
    wait_delivered(&web, "expired before delivery");
    let delivered = || web.accepted().iter().map(|it| it.body.matches("padded").count() as u64).sum::<u64>();
    let dropped = || cluster.get(0, "/v1/sinks")?["items"][0]["dropped"]["count"].as_u64();
    poll::until_or(
        || dropped().filter(|dropped| dropped + delivered() == 600),
        || format!("600 lines; {} were delivered and {:?} dropped", delivered(), dropped()),
    );
}

#[test]
#[ignore = "needs root and namespaces"]
fn logs_of_release_0_5_survive_an_upgrade_and_a_departure() {
    let mut cluster = Cluster::with_hosts(2, "oldlogs");
    let old = cluster.path("smartnode-old");
    external_files::unpack_release("987965bc", &old);
    cluster.lab.host_mut(0).binary = old;
    cluster.init();
    cluster.pack_image(0);
    let (web, is_up) = create_sink(&cluster, "out", LOG_SINK);
    log_line(&cluster, 0, "sent-line");
    wait_delivered(&web, "sent-line");
    is_up.store(false, Ordering::Relaxed);
    log_line(&cluster, 0, "queued-line");
    for name in ["sent-line", "queued-line"] {
        run(&cluster, 0, &format!("machine delete {name} --yes --wait")).ok();
    }
    expect(run(&cluster, 0, "logs --search line"), 0, &["sent-line", "queued-line"]);

    cluster.stop(0);
    cluster.lab.host_mut(0).binary = smartnode();
    cluster.start_and_wait(0);
    join(&mut cluster, 1, 0);
    poll::until("the new node has a copy", || find_segment(&cluster, 1));
    run(&cluster, 0, "leave --yes").ok();
    expect(run(&cluster, 1, "logs --search line"), 0, &["sent-line", "queued-line"]);
    is_up.store(true, Ordering::Relaxed);
    wait_delivered(&web, "queued-line");
    assert_eq!(deliveries(&web, "sent-line"), 1);
}

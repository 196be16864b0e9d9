//! A Flask application with a worker, PostgreSQL, Redis and Alembic takes 30 releases under constant requests. Ten of
//! them fail, and nodes are killed or drained during some. Concurrent and cancelled deployments follow.

mod fixture;
mod traffic;

use std::collections::BTreeSet;
use std::time::Duration;

use smartnode_tests::machines::owner;

use fixture::{Client, Shop, eventually};

const UP: &str = "up --wait --stable-for 1s";
const CRASH_OUTPUT: &[&str] = &["exited with code 3", "the template cache is corrupt"];
const CHECK_OUTPUT: &[&str] = &["status 500", "the payment key is missing"];
/// Exit codes of a deployment that another command has ended: failed, or conflict.
const CANCELLED: &[i32] = &[1, 5];
/// Longer than the 60 s that `up` waits for an ordinary service.
const SLOW_MIGRATION: Duration = Duration::from_secs(65);
/// The ingress cannot retry an order that it has sent to a dead node.
const NODE_LOSS_FAILURES_MAX: usize = 3;

/// Builds the next release and starts to deploy it through node `at`. Also returns its version.
fn deploy(shop: &mut Shop, at: usize, fault: &str, line: &str) -> (Client, u64) {
    shop.build(fault);
    let version = shop.next_version();
    (shop.spawn(at, line), version)
}

fn expect_success(shop: &mut Shop, up: Client, version: u64) {
    shop.finish(up, &[0], &[&format!("version {version} of project shop is live"), "shop.test"]);
    shop.accept(version, shop.release);
}

fn wait_for_migration(shop: &Shop) {
    shop.wait("the migration starts", || shop.migration_runs(shop.release) > 0);
}

fn wait_for_new_replica(shop: &Shop) {
    shop.wait("a new web machine runs", || shop.running_releases("web").contains(&shop.release));
}

fn wait_for_result(shop: &Shop, version: u64) {
    shop.wait("the version has a result", || {
        !matches!(shop.state(version).as_str(), "deploying" | "pending" | "absent")
    });
}

fn first_release(shop: &mut Shop) {
    let (up, version) = deploy(shop, 0, "none", "up --wait --timeout 4m");
    expect_success(shop, up, version);
    assert_eq!(shop.running_releases("web"), [1, 1], "the application did not start");
    traffic::start(&shop.cluster, &shop.traffic);
    shop.end_step("first", 0);
}

fn good_release(shop: &mut Shop) {
    let at = shop.release as usize % 3;
    let (up, version) = deploy(shop, at, "none", UP);
    expect_success(shop, up, version);
    shop.check_eq("migration runs", shop.migration_runs(shop.release), 1);
    shop.end_step("good", 0);
}

fn bad_release(shop: &mut Shop, fault: &str, output: &[&str]) {
    let (up, version) = deploy(shop, 0, fault, "up --wait");
    shop.finish(up, &[1], output);
    shop.check_state(version, "failed");
    // A release that passes its check before it crashes has already replaced the healthy replicas.
    shop.end_step(fault, if fault == "late-crash" { usize::MAX } else { 0 });
}

fn missing_image(shop: &mut Shop) {
    shop.release += 1;
    shop.run(UP, 3, &[&format!("app-{}", shop.release)]);
    shop.end_step("missing image", 0);
}

fn failing_migration(shop: &mut Shop) {
    bad_release(shop, "failing-migration", &["migrate", "misspelled_table"]);
    shop.run(UP, 1, &["misspelled_table"]);
    shop.check_eq("migration runs", shop.migration_runs(shop.release), 2);
    shop.end_step("retried", 0);
}

fn failure_while_pending(shop: &mut Shop) {
    shop.check(!shop.has_failure_alert(), "release-failed is active after a good release");
    let (up, version) = deploy(shop, 0, "worker-crash", "up --stable-for 1m");
    shop.finish(up, &[0], &[&format!("version {version} of project shop is pending")]);
    shop.check_state(version, "pending");
    shop.signal(shop.release);
    wait_for_result(shop, version);
    shop.check_state(version, "failed");
    shop.wait("release-failed is raised", || shop.has_failure_alert());
    shop.end_step("worker-crash, no --wait", 0);
}

fn kill_deploying_node(shop: &mut Shop, fault: &str) {
    let (up, version) = deploy(shop, 1, fault, "up --wait --stable-for 5s");
    wait_for_new_replica(shop);
    shop.cluster.kill_host(1);
    wait_for_result(shop, version);
    shop.cluster.start_and_wait(1);
    shop.cluster.wait_members(3);
    shop.cluster.wait_tolerance(0);
    // The client reports either the true result or that its node is unreachable.
    if fault == "none" {
        shop.finish(up, &[0, 7], &[]);
        shop.accept(version, shop.release);
    } else {
        shop.finish(up, &[1, 7], &[]);
        shop.check_state(version, "failed");
    }
    shop.check_eq("migration runs", shop.migration_runs(shop.release), 1);
    shop.end_step(&format!("n2 killed, {fault}"), NODE_LOSS_FAILURES_MAX);
}

fn drain_during_bad_release(shop: &mut Shop) {
    let (up, version) = deploy(shop, 1, "failing-check", "up --wait");
    wait_for_new_replica(shop);
    let drain = shop.spawn(0, "node drain n3 --wait --timeout 3m");
    shop.finish(up, &[1], CHECK_OUTPUT);
    shop.check_state(version, "failed");
    shop.finish(drain, &[0], &[]);
    shop.cluster.run_ok("node uncordon n3");
    shop.end_step("drain, failing-check", 0);
}

fn drain_during_slow_migration(shop: &mut Shop) {
    let (mut up, version) = deploy(shop, 0, "blocked-migration", UP);
    wait_for_migration(shop);
    let node = shop.running_machines("migrate").first().and_then(owner).unwrap_or(2) + 1;
    let mut drain = shop.spawn(0, &format!("node drain n{node} --wait --timeout 4m"));
    let has_exited = eventually(SLOW_MIGRATION, || up.exit_code().or(drain.exit_code()).is_some());
    shop.check(!has_exited, "up or drain did not wait for the migration");
    shop.check(!shop.running_releases("web").contains(&shop.release), "web did not wait for the migration");
    shop.signal(shop.release);
    expect_success(shop, up, version);
    shop.finish(drain, &[0], &[]);
    shop.cluster.run_ok(&format!("node uncordon n{node}"));
    shop.check_eq("migration runs", shop.migration_runs(shop.release), 1);
    shop.end_step("drain, slow migration", 0);
}

fn cancel(shop: &Shop, up: Client, version: u64, output: &[&str]) {
    shop.run("projects cancel shop", 0, &["cancel"]);
    shop.finish(up, CANCELLED, output);
    shop.check_state(version, "cancelled");
}

fn endless_migration(shop: &mut Shop) {
    let (up, version) = deploy(shop, 1, "blocked-migration", UP);
    wait_for_migration(shop);
    cancel(shop, up, version, &["shop-migrate", "cancelled"]);
    // The manual's command for aborting a migration.
    shop.run("service stop shop-migrate", 0, &[]);
    shop.wait("the migration stops", || shop.running_machines("migrate").is_empty());
    shop.end_step("endless migration", 0);
}

fn cancelled_rollout(shop: &mut Shop) {
    let (up, version) = deploy(shop, 1, "failing-check", "up --wait");
    wait_for_new_replica(shop);
    cancel(shop, up, version, &["cancelled"]);
    shop.end_step("cancelled", 0);
}

fn concurrent_deployments(shop: &mut Shop) {
    let (first, first_version) = deploy(shop, 1, "blocked-migration", UP);
    wait_for_migration(shop);
    let (second, version) = deploy(shop, 2, "none", UP);
    shop.finish(first, CANCELLED, &["superseded"]);
    shop.check_state(first_version, "cancelled");
    let has_started = eventually(Duration::from_secs(8), || shop.migration_runs(shop.release) > 0);
    shop.check(!has_started, "the second migration did not wait for the first");
    shop.signal(shop.release - 1);
    expect_success(shop, second, version);
    shop.end_step("two at once", 0);
}

/// Undoes `count` good releases. The old Alembic scripts would reject the newer schema, so they must not run.
fn roll_back(shop: &mut Shop, count: usize) {
    shop.good.truncate(shop.good.len() - count);
    let target = shop.good.pop().expect("an earlier release");
    let flag = if count <= 1 { "--rollback".to_owned() } else { format!("--rollback={}", target.version) };
    let (version, runs) = (shop.next_version(), shop.migration_runs(target.release));
    shop.run(&format!("{UP} {flag}"), 0, &[&format!("to version {}", target.version)]);
    shop.accept(version, target.release);
    shop.check_eq("runs of the old migration", shop.migration_runs(target.release), runs);
    shop.end_step(&flag, 0);
}

fn roll_back_to_pruned_version(shop: &mut Shop) {
    let version = shop.next_version();
    shop.run("up --wait --rollback=1", 3, &["version 1 of project shop", "hint:"]);
    shop.check_eq("next version", shop.next_version(), version);
    shop.end_step("--rollback=1, pruned", 0);
}

fn check_database(shop: &Shop) {
    let acknowledged = shop.traffic.lock().orders.clone();
    shop.check(acknowledged.len() > 300, "too few orders were acknowledged");
    let missing_from = |query: &str| {
        let stored: BTreeSet<String> = shop.sql(query).lines().map(str::to_owned).collect();
        acknowledged.difference(&stored).count()
    };
    shop.check_eq("lost orders", missing_from("SELECT id FROM orders"), 0);
    shop.wait("all orders are shipped", || missing_from("SELECT id FROM orders WHERE shipped_by IS NOT NULL") == 0);
    let overlaps = "SELECT a.release, b.release FROM runs a, runs b \
                    WHERE a.id <> b.id AND b.started BETWEEN a.started AND a.seen";
    shop.check_eq("overlapping migrations", shop.sql(overlaps), String::new());
    shop.check_eq("schema revision", shop.sql("SELECT version_num FROM alembic_version"), format!("r{}", shop.release));
    eprintln!("checked {} acknowledged orders", acknowledged.len());
}

#[test]
#[ignore = "needs root, namespaces, PostgreSQL, Redis and Python packages"]
fn bad_releases_revert_while_the_site_keeps_serving() {
    let shop = &mut Shop::start();
    first_release(shop);
    for release in 2..=30 {
        match release {
            3 => bad_release(shop, "crash", CRASH_OUTPUT),
            4 => bad_release(shop, "failing-check", CHECK_OUTPUT),
            7 => bad_release(shop, "late-crash", CRASH_OUTPUT),
            9 => bad_release(shop, "out-of-memory", &["out of memory"]),
            10 => missing_image(shop),
            11 => failing_migration(shop),
            13 => failure_while_pending(shop),
            15 => endless_migration(shop),
            17 => kill_deploying_node(shop, "none"),
            20 => kill_deploying_node(shop, "failing-check"),
            22 => drain_during_slow_migration(shop),
            25 => drain_during_bad_release(shop),
            _ => good_release(shop),
        }
        match release {
            5 => roll_back(shop, 1),
            29 => roll_back(shop, 2),
            _ => {}
        }
    }
    roll_back_to_pruned_version(shop);
    concurrent_deployments(shop);
    cancelled_rollout(shop);
    check_database(shop);
    let mismatches = shop.mismatches.take();
    assert!(mismatches.is_empty(), "{} mismatches:\n{}", mismatches.len(), mismatches.join("\n"));
}

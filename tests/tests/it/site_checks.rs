//! A site reports the real state of its standbys and deployments, and changes to a link affect only their subject.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::{IMAGE, pid};
use smartnode_tests::poll;
use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::tenants::words;

use crate::site_safety::{idle, read, set_secret, wait_alert};
use crate::sites::{pack_image, write_word};

const DB_PATH: &str = "/v1/tenants/default/services/db";
const DEPLOYMENT_PATH: &str = "/v1/tenants/default/site-deployments/service/web";

/// The old template mounts a snapshot, which a service with a standby cannot have.
fn check_rollback_keeps_the_service_running(sites: &TwoSites) {
    sites.run_ok("volume create files --size 16MiB");
    let flags = "--volume files:/files --volume frozen:/cache:ro --update-monitor 100ms";
    sites.run_ok(&idle(&format!("service create old --image {IMAGE} {flags}")));
    sites.run_ok("service update old --remove-volume /cache --wait");
    sites.wait_output(FRA, "standby create old --site ams --every 1h --wait", "");
    sites.run(FRA, "service rollback old").expect(5, &["has a standby"]);
}

fn check_standby_without_capacity(sites: &TwoSites) {
    let cpu_millis = sites.get(AMS, "/v1/nodes/n2").expect("a node")["capacity"]["cpu_millis"].as_f64().unwrap();
    let cores = (cpu_millis - 20.0) / 1_000.0;
    let hog =
        format!("machine create hog --image {IMAGE} --cpu {cores:.3} --stop-timeout 1s --wait -- /bin/sleep 9999");
    sites.run(AMS, &hog).ok();
    for at in [FRA, AMS] {
        wait_alert(sites, at, "standby-unusable");
        sites.run(at, "standby promote db --dry-run").expect_failure("insufficient capacity");
    }
    for flag in ["--dry-run", "--yes"] {
        sites.run(AMS, &format!("standby promote db --force {flag}")).expect_failure("insufficient capacity");
    }
    sites.run(AMS, "machine delete hog --yes --wait").ok();
    for at in [FRA, AMS] {
        poll::until_true("the problem ends", || !sites.run(at, "standby list").ok().stdout.contains("could not start"));
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn standby_is_repaired_and_refuses_promotions_that_would_fail() {
    let sites = TwoSites::linked(2, "sitech");
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    sites.run_ok(&idle(&format!("service create db --image {IMAGE} --volume data:/data --update-monitor 100ms")));
    write_word(&sites, FRA, "db-1", "/data/word", "kept");
    sites.run_ok("snapshot create data frozen --wait");
    sites.run_ok("standby create db --site ams --every 1h --wait");
    let process = || pid(&sites.inspect(FRA, "db-1").expect("db-1 exists"));
    let before = process();

    sites.run(FRA, "service update db --volume frozen:/cache:ro").expect(5, &["has a standby"]);
    sites.run(AMS, "service delete db --yes").ok();
    sites.wait_field(AMS, DB_PATH, "/stopped", true);
    sites.run(AMS, "service update db --env EDITED=1").ok();
    poll::until("the edit is undone", || {
        sites.get(AMS, DB_PATH).filter(|it| !it["spec"].to_string().contains("EDITED"))
    });
    check_standby_without_capacity(&sites);

    for at in [FRA, AMS] {
        sites.run(at, "standby promote db --max-outage 1ms --wait").expect(5, &["estimated downtime"]);
    }
    sites.run(FRA, "machine move db --site ams --max-outage 1ms --wait").expect(5, &["estimated downtime"]);
    assert_eq!(process(), before);
    sites.run(AMS, "standby promote db --max-outage 1m --wait").ok();
    wait_eq("kept", || read(&sites, AMS, "db-1", "/data/word"));
    check_rollback_keeps_the_service_running(&sites);
}

/// Opens a session at ams from fra, and changes the grant under it.
fn check_grant_ends_only_revoked_streams(sites: &TwoSites) {
    let (machine, _) = poll::until("the replaced machine is gone", || {
        Some(sites.run(AMS, "machine list -o name").ok().stdout).filter(|names| names.lines().count() == 1)
    });
    let mut command = sites.client(FRA, &words(&format!("--site ams exec -i {machine} -- /bin/cat")));
    let mut session = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the CLI starts");
    let (mut input, mut output) = (session.stdin.take().unwrap(), BufReader::new(session.stdout.take().unwrap()));
    let mut echoes = || {
        let mut line = String::new();
        writeln!(input, "ping").is_ok() && output.read_line(&mut line).is_ok() && line == "ping\n"
    };
    assert!(echoes());
    sites.run(AMS, "tenant create beta").ok();
    for change in [
        "site update fra --tenant default,beta",
        "site update fra --bandwidth 50Mbit",
        "tenant delete beta --yes --wait",
    ] {
        sites.run(AMS, change).ok();
        assert!(echoes(), "{change}");
    }
    sites.run(AMS, "site update fra --role viewer --allow none").ok();
    assert!(!echoes());
    assert!(!session.wait().expect("the CLI exits").success());
}

#[test]
#[ignore = "needs root and namespaces"]
fn deployment_reports_changes_at_its_site_and_survives_a_wider_grant() {
    let sites = TwoSites::linked(2, "sitedr");
    pack_image(&sites);
    set_secret(&sites, FRA, "token", "first");
    let flags = format!("--image {IMAGE} --secret token --update-monitor 100ms");
    sites.run_ok(&idle(&format!("service create web --sites local,ams {flags}")));
    for (change, difference) in
        [("service update web --env EDITED=1", "changed"), ("service delete web --yes", "deleted")]
    {
        sites.run(AMS, &format!("{change} --wait")).ok();
        sites.wait_field(FRA, DEPLOYMENT_PATH, "/problem", format!("at ams: service web was {difference}"));
        sites.wait_field(FRA, DEPLOYMENT_PATH, "/sites/0/state", "failed");
        wait_alert(&sites, FRA, "site-deployment-failed");
        sites.run_ok("service update web --sites local,ams --wait");
        let service = sites.get(AMS, "/v1/tenants/default/services/web").expect("web is deployed");
        assert!(service["ready"] == 1 && !service["spec"].to_string().contains("EDITED"), "{service}");
    }
    poll::holds_for("an unchanged site is deployed", std::time::Duration::from_secs(3), || {
        sites.get(FRA, DEPLOYMENT_PATH).is_some_and(|it| it["sites"][0]["state"] == "deployed")
    });

    sites.run(AMS, "service update web --remove-label origin-site --env VERSION=2 --wait").ok();
    sites.run_ok("service update web --sites local --label origin-site=ams --wait");
    sites.run(AMS, "service update web --sites local,fra --wait").ok();
    sites.wait_field(FRA, "/v1/tenants/default/services/web", "/spec/machine/env/VERSION", "2");
    check_grant_ends_only_revoked_streams(&sites);
    sites.run(AMS, "site unlink fra --yes").expect(0, &["default/service/web"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_with_a_shared_store_runs_its_schedules_at_one_site() {
    let sites = TwoSites::linked(2, "sitekv");
    let reporter = sites.path("reporter").display().to_string();
    sites.run_ok(&format!("app init {reporter} --example reporter"));
    let flags = "--instances 1 --cron @yearly --sites local,ams --shared-kv --stable-for 0s --wait";
    sites.run_ok(&format!("app deploy {reporter} {flags}"));
    let job = "/v1/tenants/default/services/reporter-cron-1-1";
    let stopped = || [FRA, AMS].map(|at| sites.get(at, job).expect("the job")["stopped"] == true);
    assert_eq!(stopped(), [false, true]);

    // A site whose peer is lost takes over, and the deploying site reports that.
    sites.run(AMS, "service start reporter-cron-1-1").ok();
    assert_eq!(stopped(), [false, false]);
    let deployment = "/v1/tenants/default/site-deployments/app/reporter";
    sites.wait_field(FRA, deployment, "/problem", "at ams: service reporter-cron-1-1 was started");
}

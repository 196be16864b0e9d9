//! Drills from a backup and from a standby, and the console's Protection page.
#![expect(clippy::disallowed_methods, reason = "writes compose files")]

use std::fs;
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

const FRA: usize = 0;
const AMS: usize = 1;
/// Sends the content of `/data/f` to each client.
const SERVER: &str = r#"$SIG{TERM} = sub { exit }; socket(S, 2, 1, 0); setsockopt(S, 1, 2, 1);
    bind(S, pack("Sna12", 2, 5432, "")) && listen(S, 9) or die $!;
    while (1) { accept(C, S) or next; open(F, "/data/f"); syswrite(C, <F> // ""); close C }"#;
/// Prints the response of a host and port, or `blocked`.
const FETCH: &str = r#"$SIG{ALRM} = sub { print "blocked\n"; exit }; alarm 2; socket(S, 2, 1, 0);
    print connect(S, pack("Sna4x8", 2, $ARGV[1], scalar gethostbyname $ARGV[0])) ? <S> : "blocked\n""#;
const FETCH_DB: &str = r#"perl -e "$FETCH" db 5432"#;
/// Prints the response code for an external DNS name. A forwarded query would fail with code 2, since hosts have no route.
const RESOLVE: &str = r#"perl -e 'alarm 5; socket(S, 2, 2, 0); connect(S, pack("SnC4x8", 2, 53, 127, 0, 0, 11));
    syswrite(S, pack("n6", 1, 256, 1, 0, 0, 0) . "\7outside\7example\0\0\1\0\1"); sysread(S, $r, 512);
    print "rcode ", 15 & ord(substr $r, 3), "\n"'"#;
const LISTS: [&str; 7] = ["service", "machine", "volume", "volume retained", "secret", "network", "image"];

/// Deploys a database with a volume and a published port, and a client with a secret.
fn deploy_shop(cluster: &Cluster) {
    cluster.run_ok(&format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/cat /usr/bin/perl"));
    cluster.run_ok("volume create shop-data --size 32m");
    let escape = |script: &str| script.replace('$', "$$");
    let db = json!({
        "image": IMAGE, "command": ["/usr/bin/perl", "-e", escape(SERVER)], "volumes": ["data:/data"], "ports": ["7654:5432"],
        "healthcheck": { "test": ["CMD-SHELL", "test ! -e /data/broken"], "interval": "1s" },
    });
    let web = json!({
        "image": IMAGE, "command": ["/bin/sh", "-c", IDLE], "depends_on": ["db"], "secrets": ["word"],
        "environment": { "FETCH": escape(FETCH) }, "stop_grace_period": "1s",
    });
    let (volumes, secrets) =
        (json!({ "data": { "external": true, "name": "shop-data" } }), json!({ "word": { "file": "word" } }));
    let project =
        json!({ "name": "shop", "services": { "db": db, "web": web }, "volumes": volumes, "secrets": secrets });
    fs::write(cluster.path("word"), "hunter2\n").unwrap();
    fs::write(cluster.path("compose.yaml"), project.to_string()).unwrap();
    cluster.run_ok(&format!("up --file {} --wait --stable-for=0s", cluster.path("compose.yaml").display()));
    in_production(cluster, "shop-db-1", "echo first >/data/f");
}

fn in_production(cluster: &Cluster, machine: &str, script: &str) -> String {
    cluster.exec(FRA, machine, &["/bin/sh", "-c", script]).ok().stdout
}

fn drill(cluster: &Cluster, at: usize, flags: &str, script: &str) -> CommandOutput {
    let line = format!("protect drill shop {flags} --service web -- /bin/sh -c");
    cluster.cli(at, &[words(&line), vec![script]].concat())
}

fn inventory(cluster: &Cluster, at: usize) -> Vec<String> {
    LISTS.iter().map(|kind| cluster.cli(at, &words(&format!("{kind} list -o name"))).ok().stdout).collect()
}

/// Kills the daemon while a drill runs its command. The restarted node removes the clone.
fn check_crash(cluster: &mut Cluster, flags: &str, before: &[String]) {
    let line = format!("protect drill shop {flags} --service web -- /bin/sleep 999");
    let mut running = cluster.client(FRA, &words(&line)).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    poll::until_true("the clone runs", || {
        cluster.run_ok("machine list -o name").stdout.lines().any(|it| it.starts_with("drill-") && it.contains("-web"))
    });
    drill(cluster, FRA, flags, "true").expect(5, &["a drill of project/shop is already running"]);
    cluster.kill_daemon(FRA);
    running.kill().unwrap();
    running.wait().unwrap();
    cluster.start_and_wait(FRA);
    poll::until_true("the abandoned clone is removed", || inventory(cluster, FRA) == before);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_backup_drill_is_isolated_and_leaves_nothing_behind() {
    let mut cluster = Cluster::new(1, "drillb");
    let [target, key, other_key] = ["target", "key", "other-key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    deploy_shop(&cluster);
    cluster.create_machine(FRA, "drill-0a1b2c3d-mine", &["--label", "drill=drill-0a1b2c3d"], IDLE);
    cluster.run_ok(&format!("volume backups key {key}"));
    cluster.run_ok(&format!("volume backups key {other_key}"));
    cluster.run_ok(&format!("protect target set nightly --to {target} --key {key} --every 1d"));
    cluster.run_ok("protect set shop --backup nightly");
    poll::until("the first backup completes", || {
        cluster.get(FRA, "/v1/tenants/default/units/shop/survival")?["backup"]["succeeded_ms"].as_u64()
    });
    in_production(&cluster, "shop-db-1", "echo second >/data/f");
    let (before, flags) = (inventory(&cluster, FRA), format!("--source backup --key {key}"));

    drill(&cluster, FRA, &format!("--source backup --key {other_key}"), "true").expect_failure("key");
    cluster.run(&format!("protect drill shop {flags} -- true")).expect(1, &["several services", "shop-db, shop-web"]);

    let db = cluster.inspect(FRA, "shop-db-1").unwrap()["interfaces"][0]["addresses"][0].as_str().unwrap().to_owned();
    let node = cluster.get(FRA, "/v1/nodes").unwrap()["items"][0]["address"].as_str().unwrap().to_owned();
    let node = node.rsplit_once(':').unwrap().0;
    let production = format!(r#"perl -e "$FETCH" {db} 5432; perl -e "$FETCH" {node} 7654"#);
    assert_eq!(in_production(&cluster, "shop-web-1", &production), "second\nsecond\n");
    let passed = drill(&cluster, FRA, &flags, &format!("{FETCH_DB}; cat /run/secrets/word; {production}")).ok().stdout;
    assert!(passed.contains("  first\n  hunter2\n  blocked\n  blocked\n") && passed.contains(" old\n"), "{passed}");
    assert_eq!(inventory(&cluster, FRA), before);

    drill(&cluster, FRA, &flags, &format!("{RESOLVE}; exit 3")).expect(1, &["exited with code 3", "  rcode 3"]);
    assert_eq!(inventory(&cluster, FRA), before);
    let result = &cluster.get(FRA, "/v1/tenants/default/units/shop/survival").unwrap()["backup_drill"];
    assert!(result["succeeded_ms"].is_u64() && result["problem"] == "the command exited with code 3", "{result}");

    check_crash(&mut cluster, &flags, &before);
    assert_eq!(in_production(&cluster, "shop-web-1", FETCH_DB), "second\n");
}

/// Two linked one-node sites, with the project at the first.
fn start_sites(tag: &str) -> Cluster {
    let mut sites = Cluster::with_hosts(2, tag);
    sites.lab.start_daemon(AMS, &["init"]).unwrap();
    sites.init();
    sites.wait_ready(AMS);
    let token = sites.cli(AMS, &words("site invite fra --tenant default --allow volumes")).ok().stdout;
    sites.run_ok(&format!("site link ams --token {token} --mutual"));
    deploy_shop(&sites);
    sites
}

fn grant_port(sites: &Cluster) {
    sites.cli(AMS, &words("tenant update default --ports 7654")).ok();
}

/// Waits until the standby has everything that was written before the call.
fn wait_synced(sites: &Cluster) {
    let written = std::time::Instant::now();
    poll::until_true("the standby is current", || {
        let elapsed_ms = written.elapsed().as_millis() as u64;
        let age_ms = sites.get(AMS, "/v1/tenants/default/units/shop/standby").and_then(|it| it["age_ms"].as_u64());
        age_ms.is_some_and(|age_ms| age_ms < elapsed_ms)
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn standby_drills_run_at_the_standby_and_alert_at_the_primary() {
    let sites = start_sites("drills");
    sites.run_ok("protect set shop --standby-site ams --standby-every 1s");
    wait_synced(&sites);
    for at in [FRA, AMS] {
        drill(&sites, at, "--source standby", "true").expect(5, &["the standby lacks", "shop-db"]);
    }
    grant_port(&sites);
    poll::until_true("the standby is complete", || {
        let standby = sites.get(AMS, "/v1/tenants/default/units/shop/standby");
        standby.is_some_and(|it| it["problem"].is_null() && it["parts"][0]["age_ms"].is_u64())
    });
    let before = inventory(&sites, AMS);
    let passed = drill(&sites, FRA, "--source standby", &format!("{FETCH_DB}; cat /run/secrets/word")).ok().stdout;
    assert!(passed.contains("runs at site ams") && passed.contains("  first\n  hunter2\n"), "{passed}");

    in_production(&sites, "shop-db-1", "echo second >/data/f");
    wait_synced(&sites);
    drill(&sites, AMS, "--source standby", &format!("{FETCH_DB}; exit 3")).expect(1, &["code 3", "  second"]);
    sites.wait_output(FRA, "alert list", "exited with code 3");
    assert_eq!(inventory(&sites, AMS), before);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_unit_is_protected_drilled_and_promoted_in_a_browser() {
    let sites = start_sites("drillc");
    grant_port(&sites);
    let browser = sites.open_console(FRA);
    browser.wait_text("Risks");
    browser.click("Protection");
    browser.wait_text("project/shop");
    browser.click("project/shop");
    browser.wait_text("protect set project/shop");
    browser.click("Change protection");
    browser.fill("Standby site", "ams");
    browser.fill("Drill interval", "1h");
    browser.click("Save");
    browser.click("Back");
    poll::until("the scheduled drill passes", || {
        sites.get(FRA, "/v1/tenants/default/units/shop/survival")?["standby_drill"]["succeeded_ms"].as_u64()
    });
    browser.navigate("protection");
    browser.wait_until(r"/project\/shop[^]*passed/.test(document.body.innerText)");
    browser.check_layouts("protection");
    browser.click("project/shop");
    browser.wait_text("Gaps");
    browser.check_layouts("protection-unit");

    browser.click("Drill");
    browser.fill("Command", "/bin/sh -c 'echo \"<b>rows</b>\"'");
    browser.fill("Service", "db");
    browser.click("Start drill");
    browser.wait_text("  <b>rows</b>");
    browser.wait_text("Done.");
    browser.click("Back");
    browser.click("Promote");
    browser.click("Promote project/shop");
    browser.wait_text("Done.");
    assert_eq!(sites.exec(AMS, "shop-db-1", &["/bin/cat", "/data/f"]).ok().stdout, "first\n");
    browser.click("Back");
    browser.wait_text("Fail back");
}

//! A standby follows changes of its primary, keeps earlier checkpoints, and survives the return of a damaged site.
#![expect(clippy::disallowed_methods, reason = "writes compose files and times a sync")]

use std::fs;

use serde_json::{Value, json};
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::{IMAGE, is_running};
use smartnode_tests::poll;
use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::tenants::words;

use crate::site_safety::{idle, read, sync, wait_alert};
use crate::sites::{CLIENT, DOMAIN, HEALTH_PATH, SERVER, pack_image, wait_status, write_word};

const TENANT_PATH: &str = "/v1/tenants/default";
const STANDBY_PATH: &str = "/v1/tenants/default/standbys/db";
/// Writes each number to one volume and then to the other, so one instant has them equal or one apart.
const COUNTER: &str = "trap exit TERM; i=0; while :; do i=$((i+1)); for d in data cache; do \
    echo $i | dd of=/$d/count conv=fsync,notrunc status=none; done; sleep 0.05; done";

fn items(sites: &TwoSites, at: usize, path: &str, field: &str) -> Vec<Value> {
    sites.get(at, path).and_then(|list| list[field].as_array().cloned()).unwrap_or_default()
}

/// Returns the id of the checkpoint from before the mistake.
fn check_clones(sites: &TwoSites) -> String {
    write_word(sites, FRA, "db-1", "/data/word", "mistake");
    sites.run_ok("standby create db --site ams --every 1s --wait");
    let checkpoints = items(sites, AMS, &format!("{STANDBY_PATH}/checkpoints"), "checkpoints");
    let oldest = checkpoints.last().and_then(|it| it["id"].as_str()).expect("a checkpoint");
    sites.run(FRA, "standby clone db").expect(5, &["--site ams"]);
    sites.run(AMS, "standby clone db --checkpoint 0").expect(3, &["no checkpoint 0"]);
    sites.run(AMS, "standby clone db --volume data=cache-1").expect(5, &["already exists"]);
    sites.run(AMS, "standby clone db --dry-run").ok();
    sites.run(AMS, "standby clone db").ok();
    sites.run_ok(&format!("standby clone db --site ams --checkpoint {oldest} --volume data=earlier"));

    let mounts = "-v data-clone:/data -v cache-1-clone:/cache -v earlier:/earlier";
    sites.run(AMS, &idle(&format!("machine create reader --image {IMAGE} {mounts}"))).ok();
    assert_eq!(["/data/word", "/earlier/word"].map(|path| read(sites, AMS, "reader", path)), ["mistake", "good"]);
    let [first, second] =
        ["/data/count", "/cache/count"].map(|it| read(sites, AMS, "reader", it).parse::<u64>().unwrap());
    assert!(first == second || first == second + 1, "{first} and {second} are not from one instant");
    let retained = items(sites, AMS, "/v1/kept-volumes", "items");
    assert!(retained.iter().all(|it| it["reason"] == "deleted"), "checkpoints are not retained volumes: {retained:?}");
    oldest.to_owned()
}

fn check_changing_volumes(sites: &TwoSites) {
    let mut migration = words("run --like db -- /bin/sh -c");
    migration.push("echo migrated | dd of=/data/word conv=fsync");
    sites.cli(FRA, &migration).ok();
    for volume in ["old", "new"] {
        sites.run_ok(&format!("volume create {volume} --size 16MiB"));
    }
    sites.run_ok("service update db --volume old:/old --volume new:/new --wait");
    write_word(sites, FRA, "db-1", "/new/word", "added");
    sites.wait_field(AMS, STANDBY_PATH, "/volumes", ["cache-1", "data", "new", "old"]);
    sites.run_ok("service update db --remove-volume /old --wait");
    sites.run_ok("volume delete old --yes");
    sites.wait_field(AMS, STANDBY_PATH, "/volumes", ["cache-1", "data", "new"]);

    // A writer joins by itself, and a reader on request.
    for (service, mount) in [("worker", "new:/new"), ("web", "new:/new:ro --replicas 2")] {
        sites.run_ok(&idle(&format!("service create {service} --image {IMAGE} --update-monitor 100ms -v {mount}")));
    }
    sites.run_ok("standby create web --site ams --wait");
    sites.wait_field(AMS, STANDBY_PATH, "/machines", ["db", "worker", "web"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn standby_follows_its_volumes_and_clones_its_checkpoints() {
    let sites = TwoSites::linked(2, "sbclon");
    pack_image(&sites);
    for volume in ["data", "cache-1"] {
        sites.run_ok(&format!("volume create {volume} --size 16MiB"));
    }
    let flags = "-v data:/data -v cache-#:/cache --cap-add NET_ADMIN --cpu 0.05 --update-monitor 100ms --wait";
    let create = format!("service create db --image {IMAGE} {flags} -- /bin/sh -c");
    sites.cli(FRA, &[&words(&create)[..], &[COUNTER]].concat()).ok();
    write_word(&sites, FRA, "db-1", "/data/word", "good");
    sites.run(FRA, "standby create db --site ams --checkpoints 49").expect_failure("at most 48");
    sites.run(FRA, "standby create db --site ams --wait").expect_failure("site update fra --privileged");
    poll::until_true("ams keeps nothing", || {
        items(&sites, AMS, &format!("{TENANT_PATH}/standbys"), "items").is_empty()
    });
    sites.run(AMS, "site update fra --privileged").ok();
    sync(&sites, FRA, "db", "ams");

    let oldest = check_clones(&sites);
    check_changing_volumes(&sites);
    sites.run_ok("standby promote db --wait");
    wait_eq("migrated", || read(&sites, AMS, "db-1", "/data/word"));
    wait_eq("added", || read(&sites, AMS, "web-2", "/new/word"));

    assert!(sites.run(AMS, "standby checkpoints db").ok().stdout.contains(&oldest));
    sites.run(AMS, "standby clone db").expect(5, &["--site fra"]);
    sites.run(AMS, &format!("standby clone db --checkpoint {oldest} --volume data=before")).ok();
    sites.run(AMS, &idle(&format!("machine create late --image {IMAGE} -v before:/before"))).ok();
    assert_eq!(read(&sites, AMS, "late", "/before/word"), "good");
}

const STORE_STANDBY_PATH: &str = "/v1/tenants/default/standbys/store-db";

/// Deploys the project `store` at fra, with a standby of its database.
fn deploy_store(sites: &TwoSites) {
    let service = |word: &str, key: &str, value: &str| {
        let command = ["/usr/bin/perl", "-e", &SERVER.replace("/word", word).replace('$', "$$")].map(str::to_owned);
        let deploy = json!({ "update_config": { "monitor": "100ms" } });
        json!({ "image": IMAGE, "command": command, "cpus": 0.05, "deploy": deploy, key: [value] })
    };
    let (db, web) =
        (service("/data/word", "volumes", "data:/data"), service("/word", "x-domains", &format!("{DOMAIN}=80")));
    let volumes = json!({ "data": { "x-size": "16MiB" } });
    let file = sites.path("store.yaml").display().to_string();
    fs::write(&file, json!({ "name": "store", "services": { "db": db, "web": web }, "volumes": volumes }).to_string())
        .unwrap();
    sites.run(AMS, &format!("domain add {DOMAIN}")).ok();
    sites.run_ok(&format!("up --file {file} --wait"));
    sites.run_ok("standby create store-db --site ams --every 1s --wait");
}

fn check_names_follow_the_primary(sites: &TwoSites) {
    let fetch = |at: usize, name: &str| sites.exec(at, "store-web-1", &["/usr/bin/perl", "-e", CLIENT, name]).stdout;
    let has_proxy = |at: usize, name: &str| sites.run(at, &format!("service inspect store-db-via-{name}")).code == 0;
    assert!(!has_proxy(AMS, "fra"), "a standby without clients needs no proxy");

    // Only the database moves, so fra depends on ams.
    sites.run_ok("standby promote store-db --wait");
    write_word(sites, AMS, "store-db-1", "/data/word", "ams");
    wait_eq("ams", || fetch(FRA, "db"));
    wait_status(sites, FRA, HEALTH_PATH, "200");
    sites.wan.set_cut(true);
    wait_status(sites, FRA, HEALTH_PATH, "503");
    sites.wan.set_cut(false);
    sites.wait_link("connected");

    sites.wait_output(FRA, "standby promote store-db --wait", "");
    write_word(sites, FRA, "store-db-1", "/data/word", "fra");
    sites.run_ok("service update store-web --sites local,ams --wait");
    for (at, name) in [(FRA, "db"), (AMS, "db"), (AMS, "store-db"), (AMS, "tasks.db")] {
        wait_eq("fra", || fetch(at, name));
    }
    poll::until_true("the primary's site has no proxy", || !has_proxy(FRA, "ams"));
    wait_status(sites, AMS, HEALTH_PATH, "503");

    let db = sites.get(AMS, &format!("{TENANT_PATH}/services/store-db")).expect("the standby");
    let network = db["spec"]["machine"]["networks"][0]["network"].as_str().expect("a network");
    sites.cli(AMS, &["network", "firewall", network, "deny out tcp 80 to tag service=store-db"]).ok();
    wait_eq("", || fetch(AMS, "db"));
    sites.run(AMS, &format!("network firewall {network} --clear")).ok();
    wait_eq("fra", || fetch(AMS, "db"));
}

fn check_promotion_without_a_new_volume(sites: &TwoSites) {
    for (at, volume) in [(AMS, "taken"), (FRA, "taken"), (FRA, "large")] {
        sites.run(at, &format!("volume create {volume} --size 32MiB")).ok();
    }
    sites.run_ok("service update store-db --volume taken:/taken --wait");
    assert!(wait_alert(sites, FRA, "standby-outdated").to_string().contains("volume taken is not synced"));
    sites.run(FRA, "standby create store-db --site ams --wait").expect_failure("volume taken is not synced");

    sites.run_ok(&idle(&format!("machine create filler --image {IMAGE} --volume large:/large")));
    sites.exec(FRA, "filler", &words("/bin/dd if=/dev/urandom of=/large/blob bs=1M count=16 conv=fsync")).ok();
    sites.run_ok("machine delete filler --yes --wait");
    sites.run_ok("site update ams --bandwidth 1Mbit");

    // The data keeps syncing while the image takes minutes.
    sites.run_ok("image from-host heavy /bin/sh /bin/dd /usr/bin/perl /usr/bin/curl");
    sites.run_ok("service update store-db --image heavy --wait");
    write_word(sites, FRA, "store-db-1", "/data/word", "last");
    let written = std::time::Instant::now();
    poll::until_true("the standby has the write", || {
        let elapsed_ms = written.elapsed().as_millis() as u64;
        sites
            .get(AMS, STORE_STANDBY_PATH)
            .and_then(|it| it["age_ms"].as_u64())
            .is_some_and(|age_ms| age_ms < elapsed_ms)
    });
    assert_eq!(sites.run(AMS, "image inspect heavy").code, 3);

    sites.run_ok("service update store-db --volume large:/large --wait");
    sites.wait_field(AMS, STORE_STANDBY_PATH, "/volumes", ["large", "store-data"]);
    sites.wan.set_cut(true);
    sites.run(AMS, "standby promote store-db --force --yes --wait").expect(0, &["lacks volume large"]);
    wait_eq("last", || sites.exec(AMS, "store-web-1", &["/usr/bin/perl", "-e", CLIENT, "db"]).stdout);
    wait_status(sites, AMS, HEALTH_PATH, "200");
    assert!(sites.run(AMS, "volume retained list").ok().stdout.contains("before a promotion"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn names_follow_the_primary_and_an_unfinished_volume_does_not_block_its_promotion() {
    let sites = TwoSites::linked(2, "sbname");
    pack_image(&sites);
    deploy_store(&sites);
    check_names_follow_the_primary(&sites);
    check_promotion_without_a_new_volume(&sites);
}

#[test]
#[ignore = "needs root and namespaces"]
fn returning_site_waits_for_its_peer_and_continues_without_its_lost_node() {
    let (mut sites, worker) = (TwoSites::linked(3, "sbcold"), AMS + 1);
    sites.run(AMS, &format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/cat /bin/dd")).ok();
    sites.run(AMS, "volume create data --size 16MiB --copies 1 --every 1s").ok();
    sites.run(AMS, &idle(&format!("machine create db --image {IMAGE} --volume data:/data --node n3"))).ok();
    sites.run(AMS, "machine update db --node none").ok();
    write_word(&sites, AMS, "db", "/data/word", "first");
    sites.wait_copy(AMS, "data", 0);
    sites.run(AMS, "standby create db --site fra --every 1h --wait-for-peer --wait").ok();
    sites.wait_field(FRA, STANDBY_PATH, "/wait_for_peer", true);

    sites.wan.set_cut(true);
    [AMS, worker].into_iter().for_each(|at| sites.kill_host(at));
    [AMS, worker].into_iter().for_each(|at| sites.start_and_wait(at));
    poll::until("the primary is unconfirmed", || {
        assert!(!sites.inspect(AMS, "db").is_some_and(|db| is_running(&db)), "db started without its peer");
        sites.get(AMS, STANDBY_PATH).filter(|it| it["role"] == "unconfirmed")
    });
    sites.wan.set_cut(false);
    wait_eq("first", || read(&sites, AMS, "db", "/data/word"));

    [AMS, worker].into_iter().for_each(|at| sites.kill_host(at));
    sites.run_ok("node cordon n1");
    sites.run(FRA, "standby promote db --force --yes").expect_failure("--ignore-capacity");
    sites.run(FRA, "standby promote db --force --ignore-capacity --yes --wait").expect(0, &["nothing starts"]);
    sites.run_ok("node uncordon n1");
    sites.wait_running_on(FRA, "db", FRA);
    write_word(&sites, FRA, "db", "/data/word", "second");

    sites.start_and_wait(AMS);
    let is_retained = |it: &Value| it["volume"] == "data" && it["node"] == "n2";
    poll::until_true("ams retains its copy", || {
        items(&sites, AMS, "/v1/kept-volumes", "items").iter().any(is_retained)
    });
    sync(&sites, FRA, "db", "ams");
    sites.run_ok("standby promote db --wait");
    assert_eq!(read(&sites, AMS, "db", "/data/word"), "second");
}

#[test]
#[ignore = "needs root and namespaces"]
fn small_sites_count_overflow_and_accept_a_project_with_copies() {
    let sites = TwoSites::linked(2, "sbsmal");
    pack_image(&sites);
    let cpu_millis = sites.get(FRA, "/v1/nodes/n1").expect("a node")["capacity"]["cpu_millis"].as_f64().unwrap();
    let flags = format!("--image {IMAGE} --cpu {:.3} --stop-timeout 1s", cpu_millis * 0.6 / 1_000.0);
    let service_path = format!("{TENANT_PATH}/services/web");
    sites.run_ok(&format!("service create web {flags} --update-monitor 100ms --replicas 2 -- /bin/sleep 9999"));
    sites.run_ok("service update web --overflow ams");
    sites.wait_field(FRA, &service_path, "/ready", 2);
    sites.wait_field(FRA, &service_path, "/rollout/state", "done");
    assert!(!sites.get(FRA, "/v1/alerts").expect("a list")["items"].to_string().contains("web"));
    sites.run(AMS, "service stop web --wait").ok();
    sites.wait_field(FRA, &service_path, "/ready", 1);

    sites.run_ok("service delete web --yes --wait");
    sites.run_ok(&format!("machine create large {flags} --wait -- /bin/sleep 9999"));
    sites.move_machine(FRA, "large").expect(5, &["would start on an empty disk"]);
    sites.run_ok("machine update large --on-loss restart");
    sites.run(AMS, "node cordon n2").ok();
    sites.run(FRA, "machine move large --site ams --dry-run").expect_failure("site ams");
    sites.run(AMS, "node uncordon n2").ok();
    sites.wait_output(FRA, "machine move large --site ams --dry-run", "");

    // The service has only a read-only folder and an anonymous volume.
    fs::create_dir(sites.path("html")).unwrap();
    fs::write(sites.path("html/word"), "page").unwrap();
    let volumes =
        json!(["./html:/html:ro", { "type": "volume", "target": "/cache", "x-copies": 1, "x-size": "16MiB" }]);
    let service = json!({
        "image": IMAGE, "command": ["/bin/sleep", "9999"], "stop_grace_period": "1s", "volumes": volumes,
        "x-folder": "volume",
    });
    let file = sites.path("compose.yaml").display().to_string();
    fs::write(&file, json!({ "name": "shop", "services": { "web": service } }).to_string()).unwrap();
    sites.run(FRA, &format!("up --file {file} --wait")).expect(0, &["too few nodes"]);
    sync(&sites, FRA, "shop-web", "ams");
    fs::write(sites.path("html/word"), "changed").unwrap();
    sites.run_ok(&format!("up --file {file} --sync --wait"));
    sites.run_ok("standby promote shop-web --wait");
    assert_eq!(read(&sites, AMS, "shop-web-1", "/html/word"), "changed");
}

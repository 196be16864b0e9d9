//! A linked site stays within its grant, and destroys no data of the other.
#![expect(clippy::disallowed_methods, reason = "writes secrets and backups")]

use std::fs;

use serde_json::{Value, json};
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::{IMAGE, is_running};
use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::{Cluster, CommandOutput, poll};

use crate::releases::{RELEASE_0_5, RELEASE_0_6, release_binary, restart_with, wait_feature_level};
use crate::sites::{create_server, pack_image, write_word};

const STANDBY_PATH: &str = "/v1/tenants/default/standbys/shop-db";

pub(crate) fn read(sites: &TwoSites, at: usize, machine: &str, path: &str) -> String {
    sites.exec(at, machine, &["/bin/cat", path]).stdout.trim().to_owned()
}

pub(crate) fn set_secret(sites: &TwoSites, at: usize, name: &str, value: &str) {
    fs::write(sites.path(name), value).unwrap();
    sites.run(at, &format!("secret set {name} {}", sites.path(name).display())).ok();
}

/// A command that creates an idle machine or service.
pub(crate) fn idle(line: &str) -> String {
    format!("{line} --cpu 0.05 --stop-timeout 1s --wait -- /bin/sleep 9999")
}

pub(crate) fn wait_alert(sites: &TwoSites, at: usize, code: &str) -> Value {
    let find = || {
        let alerts = sites.get(at, "/v1/alerts")?;
        alerts["items"].as_array()?.iter().find(|alert| alert["code"] == code).cloned()
    };
    poll::until(&format!("the alert {code} fires"), find).0
}

fn retained_checkpoints(sites: &TwoSites, at: usize) -> Vec<String> {
    let list = sites.get(at, "/v1/kept-volumes").expect("a list");
    let items = list["items"].as_array().expect("items").iter().filter(|item| item["reason"] == "standby");
    items.map(|item| item["id"].as_str().expect("an id").to_owned()).collect()
}

/// Syncs a standby once. Retries while the link or the volume is not ready.
pub(crate) fn sync(sites: &TwoSites, at: usize, name: &str, to: &str) {
    sites.wait_output(at, &format!("standby create {name} --site {to} --every 1h --wait"), "");
}

pub(crate) fn back_up(sites: &TwoSites, at: usize) {
    let file = sites.path("backup");
    sites.run(at, &format!("backup {} --images --recipient {}", file.display(), crate::recovery::RECIPIENT)).ok();
}

/// Restores and starts the cluster from [`back_up`], even if the original still runs.
pub(crate) fn restore_on_new_host(sites: &mut TwoSites) -> (usize, CommandOutput) {
    let [file, identity] = ["backup", "identity"].map(|name| sites.path(name).display().to_string());
    fs::write(&identity, crate::recovery::KEY).unwrap();
    let heir = sites.lab.hosts().len();
    sites.lab.add_host().expect("a host");
    let host = sites.lab.host(heir);
    let flags = format!("--data-dir {} --name n3 --listen {}:7420", host.data_dir.display(), host.address);
    let restored = sites.run(heir, &format!("restore {file} --identity {identity} {flags} --force")).ok();
    sites.start(heir);
    sites.wait_ready(heir);
    (heir, restored)
}

fn grant_at_fra(sites: &TwoSites, tenants: &str) {
    sites.run_ok(&format!("site update ams --tenant {tenants}"));
    sites.wait_field(AMS, "/v1/sites/fra", "/remote_grant/tenants", tenants.split(',').collect::<Vec<_>>());
    sites.wait_output(FRA, "--site ams machine list", "");
}

#[test]
#[ignore = "needs root and namespaces"]
fn standby_of_a_lost_site_is_promoted_after_a_forced_unlink() {
    let sites = TwoSites::linked(2, "siteul");
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    create_server(&sites, "machine create db --volume data:/data --wait");
    write_word(&sites, FRA, "db", "/data/word", "kept");
    sites.run_ok("standby create db --site ams --every 1s --wait");
    sites.wan.set_cut(true);
    sites.run(AMS, "site unlink fra --force --yes").ok();
    sites.run(AMS, "standby promote db --force --yes --wait").ok();
    assert_eq!(read(&sites, AMS, "db", "/data/word"), "kept");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_site_reaches_only_granted_tenants_with_the_same_path() {
    let sites = TwoSites::linked(2, "sitegr");
    for (at, parent) in [(FRA, "beta"), (AMS, "acme")] {
        for tenant in ["acme", "beta", "dev --parent acme", &format!("prod --parent {parent}")] {
            sites.run(at, &format!("tenant create {tenant}")).ok();
        }
    }
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    create_server(&sites, "machine create db --volume data:/data --wait");
    sites.run_ok("standby create db --site ams --every 1s --wait");

    grant_at_fra(&sites, "acme,beta");
    sites.wait_output(AMS, "--site fra --tenant dev volume list", "");
    sites.run(AMS, "--site fra --tenant prod volume list").expect(4, &["different parents"]);
    sites.run(FRA, "standby create db --site ams").expect(4, &["mutual grant"]);
    sites.run(AMS, "standby promote db --force --yes").expect(4, &["would keep running"]);
    [FRA, AMS].into_iter().for_each(|at| sites.wait_output(at, "standby list", "promotion would be refused"));

    sites.wan.set_cut(true);
    sites.run(AMS, "standby promote db --force --yes").expect(4, &["would keep running", "site unlink fra --force"]);
    sites.wan.set_cut(false);
    grant_at_fra(&sites, "default");

    // The standby's site cannot know of a revocation during a partition.
    sites.wan.set_cut(true);
    sites.run_ok("site update ams --tenant acme,beta");
    sites.run(AMS, "standby promote db --force --yes --wait").ok();
    sites.wan.set_cut(false);
    assert_eq!(wait_alert(&sites, FRA, "two-primaries")["severity"], "critical");
    sites.wait_link("connected");
    sites.run(AMS, "standby delete db --yes").expect(4, &["does not grant"]);
    sites.run(AMS, "standby delete db --force --yes").ok();
    grant_at_fra(&sites, "default");
    sites.wait_output(FRA, "standby list", "also has a primary");
    assert!(is_running(&sites.inspect(FRA, "db").expect("db exists")));
}

#[test]
#[ignore = "needs root and namespaces"]
fn refused_mutual_link_leaves_the_invitation_unused() {
    let sites = TwoSites::start(Cluster::with_hosts(2, "sitemu"));
    sites.run_ok("tenant create prod --parent default");
    sites.run(AMS, "tenant create prod").ok();
    let link = |invite: &str| {
        let token = sites.run(AMS, &format!("site invite {invite}")).ok().stdout;
        sites.run(FRA, &format!("site link ams --token {} --mutual", token.trim()))
    };
    link("paris --tenant prod").expect(4, &["different parents"]);
    sites.wait_field(AMS, "/v1/sites/paris", "/state", "invited");
    link("fra --tenant default").ok();
    sites.wait_link("connected");
}

#[test]
#[ignore = "needs root and namespaces"]
fn deployments_and_moves_leave_the_other_sites_resources_alone() {
    let sites = TwoSites::linked(2, "siteor");
    pack_image(&sites);
    for (at, value, extra) in [(FRA, "fra", ""), (AMS, "ams", "/bin/sh")] {
        sites.run(at, &format!("image from-host app /bin/sleep /bin/cat {extra}")).ok();
        sites.run(at, "volume create data --size 16MiB").ok();
        set_secret(&sites, at, "password", value);
    }
    let revisions = || {
        let revision = |path| sites.get(AMS, &format!("/v1/tenants/default/{path}")).unwrap()["revision"].as_u64();
        ["volumes/data", "secrets/password", "images/app"].map(|path| revision(path).unwrap())
    };
    let (before, deploy) = (revisions(), "--sites local,ams --update-monitor 100ms");
    for (kind, flags) in [
        ("volume", format!("--image {IMAGE} --volume data:/data")),
        ("secret", format!("--image {IMAGE} --secret password")),
        ("image", "--image app".to_owned()),
    ] {
        for mode in ["--dry-run", "--quiet"] {
            let output = sites.run(FRA, &idle(&format!("service create with-{kind} {deploy} {mode} {flags}")));
            output.expect(5, &[kind, "site fra did not create it"]);
        }
    }
    assert_eq!(sites.run(FRA, "service list -o name").ok().stdout, "");
    sites.run(AMS, &idle("service create own --image app --replicas 0")).ok();
    sites.run(FRA, &idle(&format!("service create own {deploy} --image {IMAGE}"))).expect(5, &["unused at both sites"]);
    create_server(&sites, "machine create db --secret password --on-loss restart --wait");
    sites.move_machine(FRA, "db").expect_failure("secret password already exists");
    assert_eq!(revisions(), before);

    // A deployment updates its own secret, and finds its volume again.
    sites.run_ok("volume create files --size 16MiB");
    for (service, value) in [("first", "one"), ("second", "two")] {
        set_secret(&sites, FRA, "token", value);
        sites.run_ok(&idle(&format!("service create {service} {deploy} --image {IMAGE} --secret token -v files:/f")));
        assert_eq!(read(&sites, AMS, &format!("{service}-1"), "/run/secrets/token"), value);
    }
    standby_follows_updates_of_shared_names(&sites);
}

/// Both sites have the image and the secret before the standby exists.
fn standby_follows_updates_of_shared_names(sites: &TwoSites) {
    for at in [FRA, AMS] {
        sites.run(at, "image from-host both /bin/sleep /bin/cat").ok();
        set_secret(sites, at, "both", "equal");
    }
    let revisions = |at| {
        let revision = |kind| sites.get(at, &format!("/v1/tenants/default/{kind}/both")).unwrap()["revision"].as_u64();
        ["secrets", "images"].map(|kind| revision(kind).unwrap())
    };
    let at_ams = revisions(AMS);
    sites.run_ok("volume create state --size 16MiB");
    sites.run_ok(&idle("machine create moved --image both --secret both -v state:/data"));
    sync(sites, FRA, "moved", "ams");
    sites.run_ok("image from-host both /bin/sleep /bin/cat /bin/ls");
    set_secret(sites, FRA, "both", "rotated");
    sites.run_ok("machine update moved --pull --secret both --wait");
    sites.run_ok("standby promote moved --wait");
    assert_eq!(read(sites, AMS, "moved", "/run/secrets/both"), "rotated");
    sites.exec(AMS, "moved", &["/bin/ls"]).ok();

    // A service that stayed keeps its secret.
    sites.run_ok(&idle("service create stayed --image both --secret both --replicas 0"));
    let at_fra = revisions(FRA);
    set_secret(sites, AMS, "both-from-fra", "promoted");
    sites.run(AMS, "machine update moved --secret both-from-fra --wait").ok();
    sites.run(AMS, "standby promote moved --wait").ok();
    assert_eq!(read(sites, FRA, "moved", "/run/secrets/both"), "promoted");
    assert_eq!(sites.inspect(FRA, "moved").expect("the machine exists")["spec"]["image"], "both");
    assert_eq!([revisions(FRA), revisions(AMS)], [at_fra, at_ams]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_standby_retains_its_checkpoint_when_the_primary_is_restored() {
    let mut sites = TwoSites::linked(2, "sitere");
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    create_server(&sites, "machine create db --volume data:/data --wait");
    write_word(&sites, FRA, "db", "/data/word", "old");
    sync(&sites, FRA, "db", "ams");
    let [target, key] = ["target", "key"].map(|name| sites.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    sites.run_ok(&format!("volume backups key {key}"));
    sites.run_ok(&format!("volume backup data --to {target} --key {key}"));
    back_up(&sites, FRA);
    write_word(&sites, FRA, "db", "/data/word", "new");
    sites.run_ok("machine update db --label version=new");
    sync(&sites, FRA, "db", "ams");

    let (heir, restored) = restore_on_new_host(&mut sites);
    restored.expect(0, &["site resume", "standby promote db --force --site ams"]);
    wait_alert(&sites, heir, "site-paused");
    sites.run(heir, "--site ams volume list").expect(7, &["paused"]);
    sites.run(heir, "standby promote db --force --yes").expect(5, &["no copy of volume data"]);
    sites.run(heir, "site resume").expect(5, &["another copy"]);
    sync(&sites, FRA, "db", "ams");

    sites.kill_host(FRA);
    poll::until("ams loses the original", || sites.get(AMS, "/v1/sites/fra").filter(|it| it["state"] != "connected"));
    sites.run(heir, "site resume").ok();
    wait_alert(&sites, heir, "no-primary");
    assert_eq!(sites.inspect(AMS, "db").expect("a standby")["spec"]["labels"]["version"], "new");
    for at in [heir, AMS] {
        sites.run(at, "standby delete db --yes").expect(5, &["last copy"]);
    }
    assert!(wait_alert(&sites, heir, "lost").to_string().contains("standby promote db --force --site ams"));
    sites.run(heir, &format!("volume restore data --from {target} --key {key} --yes")).ok();
    wait_eq("old", || read(&sites, heir, "db", "/data/word"));
    (0..2).for_each(|_| sync(&sites, heir, "db", "ams"));

    let retained = retained_checkpoints(&sites, AMS);
    assert_eq!(retained.len(), 1, "{retained:?}");
    assert!(wait_alert(&sites, AMS, "standby-retained").to_string().contains(&retained[0]));
    sites.run(AMS, "alert ack volume/default/data:standby-retained").ok();
    assert!(!sites.get(AMS, "/v1/alerts").expect("a list")["items"].to_string().contains("standby-retained"));
    sites.run(AMS, &format!("volume retained restore {} --to newer --yes", retained[0])).ok();
    sites.run(AMS, &idle(&format!("machine create reader --image {IMAGE} --volume newer:/data"))).ok();
    assert_eq!(read(&sites, AMS, "reader", "/data/word"), "new");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_promoted_project_keeps_its_generation_through_down_and_up() {
    let sites = TwoSites::linked(2, "sitege");
    pack_image(&sites);
    let service = json!({ "image": IMAGE, "command": ["/bin/sleep", "9999"], "stop_grace_period": "1s", "volumes": ["data:/data"] });
    let file = sites.path("compose.yaml").display().to_string();
    fs::write(&file, json!({ "name": "shop", "services": { "db": service }, "volumes": { "data": {} } }).to_string())
        .unwrap();
    let create = format!("up --file {file} --wait");
    sites.run_ok(&create);
    sites.run_ok("standby create shop-db --site ams --every 1s --wait");
    sites.wan.set_cut(true);
    sites.run(AMS, "standby promote shop-db --force --yes --wait").ok();
    sites.run(AMS, &format!("down --file {file} --yes")).ok();
    sites.run(AMS, &create).ok();
    write_word(&sites, AMS, "shop-db-1", "/data/word", "promoted");
    sites.wan.set_cut(false);
    sites.wait_field(FRA, STANDBY_PATH, "/role", "standby");
    sync(&sites, AMS, "shop-db", "fra");
    sites.run_ok("standby promote shop-db --wait");
    wait_eq("promoted", || read(&sites, FRA, "shop-db-1", "/data/word"));
    sync(&sites, FRA, "shop-db", "ams");
    assert_eq!(retained_checkpoints(&sites, AMS), [""; 0], "a planned promotion loses nothing");

    // A site that has dropped its record can no longer stop the other.
    sites.wan.set_cut(true);
    sites.wait_link("unreachable");
    sites.run_ok("standby delete shop-db --force --yes");
    sites.wan.set_cut(false);
    sites.run(AMS, "standby promote shop-db --force --yes --wait").ok();
    wait_alert(&sites, AMS, "two-primaries");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_standby_retains_the_writes_that_a_local_failover_loses() {
    let (mut sites, worker) = (TwoSites::linked(3, "sitefo"), AMS + 1);
    sites.run(AMS, &format!("image from-host {IMAGE} /bin/sh /bin/sleep /bin/cat /bin/dd")).ok();
    sites.run(AMS, "volume create data --size 16MiB --copies 1 --every 1h").ok();
    sites.run(AMS, &idle(&format!("machine create db --image {IMAGE} --volume data:/data --node n3"))).ok();
    sites.run(AMS, "machine update db --node none").ok();
    sites.wait_copy(AMS, "data", 0);
    write_word(&sites, AMS, "db", "/data/word", "last");
    sync(&sites, AMS, "db", "fra");
    sites.kill_host(worker);
    sites.wait_running_on(AMS, "db", AMS);
    sync(&sites, AMS, "db", "fra");

    let retained = retained_checkpoints(&sites, FRA);
    assert_eq!(retained.len(), 1, "{retained:?}");
    sites.run_ok(&format!("volume retained restore {} --to newer --yes", retained[0]));
    sites.run_ok(&idle(&format!("machine create reader --image {IMAGE} --volume newer:/data")));
    assert_eq!(read(&sites, FRA, "reader", "/data/word"), "last");
}

#[test]
#[ignore = "needs root and namespaces"]
fn sites_of_release_0_6_keep_deploying_and_syncing_through_an_upgrade() {
    let mut cluster = Cluster::with_hosts(2, "siteup");
    let old = release_binary(&cluster, RELEASE_0_6);
    [FRA, AMS].into_iter().for_each(|at| cluster.lab.host_mut(at).binary = old.clone());
    let mut sites = TwoSites::start(cluster);
    sites.link();
    pack_image(&sites);
    set_secret(&sites, FRA, "token", "first");
    let flags = format!("--image {IMAGE} --secret token");
    sites.run_ok("volume create files --size 16MiB");
    sites.run_ok(&idle(&format!("service create web --sites local,ams --update-monitor 100ms {flags} -v files:/f")));
    set_secret(&sites, AMS, "password", "ams");
    sites.run(AMS, "volume create data --size 16MiB").ok();
    sites.run(AMS, &idle(&format!("machine create db --image {IMAGE} --secret password -v data:/data"))).ok();
    sync(&sites, AMS, "db", "fra");

    for (at, value) in [(AMS, "second"), (FRA, "third")] {
        restart_with(&mut sites, at, &smartnode_tests::smartnode());
        wait_feature_level(&sites, at);
        set_secret(&sites, FRA, "token", value);
        sites.run_ok("service restart web");
        let names = || sites.run(AMS, "machine list -o name").stdout;
        wait_eq(value, || {
            names().lines().last().map(|it| read(&sites, AMS, it, "/run/secrets/token")).unwrap_or_default()
        });
        sync(&sites, AMS, "db", "fra");
    }
    assert_eq!(retained_checkpoints(&sites, FRA), [""; 0]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn link_to_release_0_5_is_refused_and_its_standby_can_be_promoted() {
    let mut cluster = Cluster::with_hosts(2, "oldlink");
    let old = release_binary(&cluster, RELEASE_0_5);
    [FRA, AMS].into_iter().for_each(|at| cluster.lab.host_mut(at).binary = old.clone());
    let mut sites = TwoSites::start(cluster);
    sites.link();
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    sites.run_ok(&idle(&format!("machine create db --image {IMAGE} -v data:/data")));
    write_word(&sites, FRA, "db", "/data/word", "kept");
    sync(&sites, FRA, "db", "ams");

    restart_with(&mut sites, AMS, &smartnode_tests::smartnode());
    wait_feature_level(&sites, AMS);
    sites.wait_output(AMS, "site inspect fra -o json", "a link requires 0.6 or later");
    // The alert fires after a minute.
    let has_alert = || sites.run(AMS, "alert list").stdout.contains("incompatible version").then_some(());
    poll::within("the alert fires", std::time::Duration::from_secs(60) + fabric::testing::deadline(), has_alert);

    sites.run(AMS, "standby promote db --force --yes --wait").ok();
    wait_eq("kept", || read(&sites, AMS, "db", "/data/word"));
}

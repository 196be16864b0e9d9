//! A linked site stays within its grant, and destroys no data of the other.
#![expect(clippy::disallowed_methods, reason = "writes secrets and backups")]

use std::fs;

use serde_json::Value;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::{IMAGE, is_running};
use smartnode_tests::poll;
use smartnode_tests::sites::{AMS, FRA, TwoSites};

use crate::sites::{create_server, pack_image, write_word};

const STANDBY_PATH: &str = "/v1/tenants/default/standbys/db";

fn read(sites: &TwoSites, at: usize, machine: &str, path: &str) -> String {
    sites.exec(at, machine, &["/bin/cat", path]).stdout.trim().to_owned()
}

fn set_secret(sites: &TwoSites, at: usize, name: &str, value: &str) {
    fs::write(sites.path(name), value).unwrap();
    sites.run(at, &format!("secret set {name} {}", sites.path(name).display())).ok();
}

/// A command that creates an idle machine or service.
fn idle(line: &str) -> String {
    format!("{line} --cpu 0.05 --stop-timeout 1s --wait -- /bin/sleep 9999")
}

fn wait_alert(sites: &TwoSites, at: usize, code: &str) -> Value {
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

/// Syncs the standby of `db` once. Retries while the link or the volume is not ready.
fn sync(sites: &TwoSites, at: usize, to: &str) {
    sites.wait_output(at, &format!("standby create db --site {to} --every 1h --wait"), "");
}

fn grant_at_fra(sites: &TwoSites, tenants: &str) {
    sites.run_ok(&format!("site update ams --tenant {tenants}"));
    sites.wait_field(AMS, "/v1/sites/fra", "/remote_grant/tenants", tenants.split(',').collect::<Vec<_>>());
    sites.wait_output(FRA, "--site ams machine list", "");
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

    sites.wan.set_cut(true);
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
        let output = sites.run(FRA, &idle(&format!("service create with-{kind} {deploy} {flags}")));
        output.expect(1, &[kind, "site fra did not create it"]);
    }
    create_server(&sites, "machine create db --secret password --wait");
    sites.move_machine(FRA, "db").expect_failure("secret password already exists");
    assert_eq!(revisions(), before);

    // A deployment updates its own secret, and finds its volume again.
    sites.run_ok("volume create files --size 16MiB");
    for (service, value) in [("first", "one"), ("second", "two")] {
        set_secret(&sites, FRA, "token", value);
        sites.run_ok(&idle(&format!("service create {service} {deploy} --image {IMAGE} --secret token -v files:/f")));
        assert_eq!(read(&sites, AMS, &format!("{service}-1"), "/run/secrets/token"), value);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_standby_retains_its_checkpoint_when_the_primary_is_restored() {
    let mut sites = TwoSites::linked(2, "sitere");
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    create_server(&sites, "machine create db --volume data:/data --wait");
    write_word(&sites, FRA, "db", "/data/word", "old");
    sync(&sites, FRA, "ams");
    let [target, key, file, identity] =
        ["target", "key", "backup", "identity"].map(|name| sites.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    fs::write(&identity, crate::recovery::KEY).unwrap();
    sites.run_ok(&format!("volume backups key {key}"));
    sites.run_ok(&format!("volume backup data --to {target} --key {key}"));
    sites.run_ok(&format!("backup {file} --images --recipient {}", crate::recovery::RECIPIENT));
    write_word(&sites, FRA, "db", "/data/word", "new");
    sync(&sites, FRA, "ams");

    sites.kill_host(FRA);
    let heir = sites.lab.hosts().len();
    sites.lab.add_host().expect("a host");
    let host = sites.lab.host(heir);
    let flags = format!("--data-dir {} --name n3 --listen {}:7420", host.data_dir.display(), host.address);
    let restored = sites.run(heir, &format!("restore {file} --identity {identity} {flags}"));
    restored.expect(0, &["standby promote db --force"]);
    sites.start(heir);
    sites.wait_ready(heir);
    assert!(wait_alert(&sites, heir, "lost").to_string().contains("standby promote db --force --site ams"));
    sites.run(heir, &format!("volume restore data --from {target} --key {key} --yes")).ok();
    wait_eq("old", || read(&sites, heir, "db", "/data/word"));
    (0..2).for_each(|_| sync(&sites, heir, "ams"));

    let retained = retained_checkpoints(&sites, AMS);
    assert_eq!(retained.len(), 1, "{retained:?}");
    sites.run(AMS, &format!("volume retained restore {} --to newer --yes", retained[0])).ok();
    sites.run(AMS, &idle(&format!("machine create reader --image {IMAGE} --volume newer:/data"))).ok();
    assert_eq!(read(&sites, AMS, "reader", "/data/word"), "new");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_promoted_machine_keeps_its_generation_when_it_is_recreated() {
    let sites = TwoSites::linked(2, "sitege");
    pack_image(&sites);
    sites.run_ok("volume create data --size 16MiB");
    let create = idle(&format!("service create db --image {IMAGE} --volume data:/data"));
    sites.run_ok(&create);
    sites.run_ok("standby create db --site ams --every 1s --wait");
    sites.wan.set_cut(true);
    sites.run(AMS, "standby promote db --force --yes --wait").ok();
    sites.run(AMS, "service delete db --yes --wait").ok();
    sites.run(AMS, &create).ok();
    write_word(&sites, AMS, "db-1", "/data/word", "promoted");
    sites.wan.set_cut(false);
    sites.wait_field(FRA, STANDBY_PATH, "/role", "standby");
    sync(&sites, AMS, "fra");
    sites.run_ok("standby promote db --wait");
    wait_eq("promoted", || read(&sites, FRA, "db-1", "/data/word"));
    sync(&sites, FRA, "ams");
    assert_eq!(retained_checkpoints(&sites, AMS), [""; 0], "a planned promotion loses nothing");

    // A site that has dropped its record can no longer stop the other.
    sites.wan.set_cut(true);
    sites.wait_link("unreachable");
    sites.run_ok("standby delete db --force --yes");
    sites.wan.set_cut(false);
    sites.run(AMS, "standby promote db --force --yes --wait").ok();
    wait_alert(&sites, AMS, "two-primaries");
}

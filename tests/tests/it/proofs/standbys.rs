//! Standbys report when they do not protect their primary, and recover from it.

use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::machines::IMAGE;
use smartnode_tests::sites::{AMS, FRA, TwoSites};

use crate::site_safety::{back_up, idle, read, restore_on_new_host, set_secret, sync, wait_alert};
use crate::sites::{pack_image, write_word};

fn create_with_standby(sites: &TwoSites, name: &str) {
    sites.run_ok(&format!("volume create {name} --size 16MiB --max-loss 10m"));
    sites.run_ok(&idle(&format!("machine create {name} --image {IMAGE} --volume {name}:/data")));
    write_word(sites, FRA, name, "/data/word", "first");
    sync(sites, FRA, name, "ams");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_restored_standby_site_is_rebuilt_and_reports_a_forgotten_promotion() {
    let mut sites = TwoSites::linked(2, "sitelo");
    pack_image(&sites);
    ["kept", "moved"].into_iter().for_each(|name| create_with_standby(&sites, name));
    back_up(&sites, AMS);
    sites.run_ok("standby promote moved --wait");
    sites.wait_field(AMS, "/v1/tenants/default/volumes/moved", "/max_loss", "10m");
    sites.kill_host(AMS);

    let (heir, _) = restore_on_new_host(&mut sites);
    let age = || sites.get(heir, "/v1/tenants/default/standbys/kept").expect("a standby")["age_ms"].as_u64();
    wait_alert(&sites, heir, "standby-lost");
    assert_eq!(age(), None);
    sites.run(heir, "site resume").ok();
    smartnode_tests::poll::until("the standby is rebuilt", age);
    assert_eq!(wait_alert(&sites, FRA, "no-primary")["severity"], "critical");
    sites.run(FRA, "standby promote moved").expect(5, &["standby promote moved --force"]);
    for (at, name) in [(FRA, "moved"), (heir, "kept")] {
        sites.run(at, &format!("standby promote {name} --force --yes --wait")).ok();
        wait_eq("first", || read(&sites, at, name, "/data/word"));
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn volumes_keep_syncing_while_the_standby_refuses_a_spec() {
    let sites = TwoSites::linked(2, "sitesp");
    pack_image(&sites);
    create_with_standby(&sites, "db");
    set_secret(&sites, FRA, "password", "fra");
    for alias in ["", "-from-fra", "-from-fra-2", "-from-fra-3", "-from-fra-4"] {
        set_secret(&sites, AMS, &format!("password{alias}"), "ams");
    }
    sites.run_ok("machine update db --secret password --wait");
    write_word(&sites, FRA, "db", "/data/word", "second");
    sites.run(FRA, "standby create db --site ams --wait").expect_failure("secret password");
    for at in [FRA, AMS] {
        assert!(wait_alert(&sites, at, "standby-outdated").to_string().contains("secret password"));
    }
    sites.run(AMS, "standby promote db --force --yes --wait").expect(0, &["spec is outdated"]);
    assert_eq!(read(&sites, AMS, "db", "/data/word"), "second");
}

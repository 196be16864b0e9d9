//! A project's standby at a site with several voters, after a cold start, and after restores.
#![expect(clippy::disallowed_methods, reason = "creates a backup target and a host directory")]

use std::fs;

use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::sites::{AMS, FRA, TwoSites};
use smartnode_tests::{Cluster, poll};

use crate::protect_sites::{
    UP, expect_primary, keys, run, standby, wait_stopped, wait_synced, write_app, write_project,
};
use crate::site_safety::{back_up, restore_on_new_host, wait_alert};
use crate::sites::{DOMAIN, HEALTH_PATH, pack_image, request, wait_status, write_word};

const FRA_HOSTS: [usize; 3] = [FRA, 2, 3];

fn protect_shop(sites: &TwoSites, flags: &str) {
    sites.run(AMS, &format!("domain add {DOMAIN}")).ok();
    pack_image(sites);
    write_project(sites, "v1", true);
    run(sites, FRA, UP).ok();
    write_word(sites, FRA, "shop-db", "/data/word", "first");
    run(sites, FRA, &format!("protect set --standby-site ams --standby-every 1s {flags}")).ok();
    wait_synced(sites, AMS, "shop", 2);
}

fn wait_role(sites: &TwoSites, at: usize, unit: &str, role: &str) {
    sites.wait_field(at, &format!("/v1/tenants/default/units/{unit}/standby"), "/role", role);
}

fn restart_fra(sites: &mut TwoSites) {
    FRA_HOSTS.into_iter().for_each(|at| sites.kill_host(at));
    FRA_HOSTS.into_iter().for_each(|at| sites.start(at));
    poll::until_true("the unit is unconfirmed", || {
        assert!(!request(sites, FRA, HEALTH_PATH).ends_with("200"), "fra is healthy without its peer");
        standby(sites, FRA, "shop")["role"] == "unconfirmed"
    });
    wait_stopped(sites, FRA, "shop-web", true);
    wait_status(sites, FRA, HEALTH_PATH, "503");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_unit_survives_a_new_leader_in_its_promotion_and_waits_after_a_cold_start() {
    let mut sites = TwoSites::with_voters_at_fra(Cluster::with_hosts(4, "prolead"));
    sites.link();
    protect_shop(&sites, "--wait-for-peer");
    run(&sites, FRA, "protect promote --max-outage 300ms --wait").expect_failure("exceeds the limit");

    run(&sites, AMS, "protect promote").ok();
    let has_left = || Some(standby(&sites, FRA, "shop")["parts"].as_array()?.iter().any(|it| it["role"] != "primary"));
    poll::until_true("a part leaves", || has_left() == Some(true));
    let leader = sites.leader(FRA);
    sites.kill_daemon(leader);
    sites.start_and_wait(leader);
    wait_role(&sites, AMS, "shop", "primary");
    expect_primary(&sites, AMS, &[FRA], ("v1", "first"));

    let follower = sites.other_than(&[AMS, sites.leader(FRA)]);
    run(&sites, follower, "protect failback --max-outage 2m --wait").ok();
    expect_primary(&sites, FRA, &[AMS], ("v1", "first"));

    sites.wan.set_cut(true);
    restart_fra(&mut sites);
    sites.wan.set_cut(false);
    expect_primary(&sites, FRA, &[AMS], ("v1", "first"));

    sites.wan.set_cut(true);
    restart_fra(&mut sites);
    run(&sites, FRA, "protect promote --force --yes --wait").ok();
    expect_primary(&sites, FRA, &[], ("v1", "first"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn restores_never_discard_the_newer_data_of_a_standby() {
    let mut sites = TwoSites::linked(2, "prorest");
    let word = |sites: &TwoSites, at: usize| sites.cli(at, &["exec", "shop-db", "--", "/bin/cat", "/data/word"]).stdout;
    protect_shop(&sites, "");
    write_app(&sites, "notes", "v1");
    fs::create_dir(sites.path("target")).unwrap();
    for line in [
        "app deploy notes --port 5001 --stable-for 0s --wait",
        "app kv put notes a old",
        "protect set notes --standby-site ams --standby-every 1s",
        "volume backups key key",
        &format!("protect target set nightly --to {} --key key --every 1d", sites.path("target").display()),
        "protect set shop --backup nightly",
    ] {
        run(&sites, FRA, line).ok();
    }
    poll::until_true("a backup exists", || !run(&sites, FRA, "protect backups shop -o name").stdout.is_empty());
    wait_synced(&sites, AMS, "notes", 0);

    write_word(&sites, FRA, "shop-db", "/data/word", "second");
    wait_synced(&sites, AMS, "shop", 2);
    run(&sites, FRA, "protect restore shop --key key --yes --wait").ok();
    assert_eq!(word(&sites, FRA), "first\n");
    wait_alert(&sites, AMS, "standby-retained");

    back_up(&sites, FRA);
    write_word(&sites, FRA, "shop-db", "/data/word", "third");
    run(&sites, FRA, "app kv put notes a new").ok();
    run(&sites, FRA, "app kv put notes b new").ok();
    wait_synced(&sites, AMS, "shop", 2);
    wait_synced(&sites, AMS, "notes", 0);
    sites.kill_host(FRA);
    let (heir, _) = restore_on_new_host(&mut sites);
    sites.wait_field(AMS, "/v1/sites/fra", "/state", "unreachable");
    sites.run(heir, "site resume").ok();
    let is_held = || standby(&sites, AMS, "notes")["problem"].as_str().is_some_and(|it| it.contains("was restored"));
    poll::until_true("the restored site declines to sync", is_held);
    ["shop", "notes"].into_iter().for_each(|unit| wait_role(&sites, heir, unit, "unconfirmed"));
    run(&sites, heir, "app kv put notes b restored").ok();
    assert_eq!(keys(&sites, AMS, "notes"), "a=new b=new");

    // The operator keeps the standby's project, and the backup's app.
    run(&sites, AMS, "protect promote shop --force --yes --wait").ok();
    assert_eq!(word(&sites, AMS), "third\n");
    run(&sites, heir, "protect promote notes --force --yes --wait").ok();
    wait_eq("a=old b=restored", || keys(&sites, AMS, "notes"));
    let retained = standby(&sites, AMS, "notes")["retained_stores"][0].clone();
    assert_eq!(keys(&sites, AMS, retained.as_str().expect("a store")), "a=new b=new");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_service_without_a_standby_is_named_beforehand() {
    let sites = TwoSites::linked(2, "prohost");
    let warning = "shop-files cannot have a standby";
    sites.run(AMS, &format!("domain add {DOMAIN}")).ok();
    pack_image(&sites);
    write_project(&sites, "v1", true);
    sites.run(FRA, &format!("volume create media --host-path {} --node n1", sites.path("site").display())).ok();
    let file = fs::read_to_string(sites.path("compose.yaml")).unwrap().replace("./site:", "media:");
    fs::write(sites.path("compose.yaml"), file.replace(r#""data":{}"#, r#""data":{},"media":{"external":true}"#))
        .unwrap();
    run(&sites, FRA, UP).ok();
    run(&sites, FRA, "protect set --standby-site ams --standby-every 1s").expect(0, &[warning, "host directory"]);
    run(&sites, FRA, UP).expect(0, &[warning]);
    [FRA, AMS].into_iter().for_each(|at| sites.wait_output(at, "protect status shop", warning));
    run(&sites, FRA, "protect promote --wait").expect_failure(warning);
    run(&sites, AMS, "protect promote --force --yes --wait").expect(0, &[warning]);
}

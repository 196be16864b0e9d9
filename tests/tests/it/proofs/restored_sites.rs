//! A restored site does not roll back the services that it deployed to others, or endanger their standbys.

use smartnode_tests::machines::IMAGE;
use smartnode_tests::sites::{AMS, FRA, TwoSites};

use crate::site_safety::{back_up, idle, restore_on_new_host, sync, wait_alert};
use crate::sites::pack_image;

const SERVICE_PATH: &str = "/v1/tenants/default/services/web";
const DEPLOYMENT_PATH: &str = "/v1/tenants/default/site-deployments/service/web";

#[test]
#[ignore = "needs root and namespaces"]
fn a_restored_site_holds_a_rollout_until_its_sites_are_named() {
    let mut sites = TwoSites::linked(2, "siteho");
    pack_image(&sites);
    let flags = format!("--image {IMAGE} --sites local,ams --update-monitor 100ms --replicas 0");
    sites.run_ok(&idle(&format!("service create web --env V=old {flags}")));
    back_up(&sites, FRA);
    sites.run_ok("service update web --env V=new --wait");
    sites.wait_field(AMS, SERVICE_PATH, "/spec/machine/env/V", "new");
    sites.kill_host(FRA);

    let (heir, _) = restore_on_new_host(&mut sites);
    sites.wait_field(AMS, "/v1/sites/fra", "/state", "unreachable");
    sites.run(heir, "site resume").ok();
    sites.run(heir, "service update web --env OTHER=1 --wait").expect(1, &["held since this cluster was restored"]);
    sites.run(heir, "service scale web=1").ok();
    sites.wait_field(heir, SERVICE_PATH, "/ready", 1);
    sites.wait_field(heir, DEPLOYMENT_PATH, "/sites/0/state", "failed");
    sites.wait_field(heir, DEPLOYMENT_PATH, "/sites/0/held", true);
    assert_eq!(sites.get(AMS, SERVICE_PATH).expect("a service")["spec"]["machine"]["env"]["V"], "new");

    sites.run(heir, "service update web --sites local,ams --wait").ok();
    sites.wait_field(AMS, SERVICE_PATH, "/spec/machine/env/V", "old");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_standby_newer_than_the_backup_is_protected_and_its_returning_primary_alerts() {
    let mut sites = TwoSites::linked(2, "sitenw");
    pack_image(&sites);
    back_up(&sites, FRA);
    sites.run_ok("volume create data --size 16MiB");
    sites.run_ok(&idle(&format!("machine create db --image {IMAGE} --volume data:/data")));
    sync(&sites, FRA, "db", "ams");
    sites.kill_host(FRA);

    let (heir, _) = restore_on_new_host(&mut sites);
    sites.wait_field(AMS, "/v1/sites/fra", "/state", "unreachable");
    sites.run(heir, "site resume").ok();
    sites.wait_output(AMS, "--site fra volume list", "");
    for mode in ["--dry-run", "--yes"] {
        sites.run(AMS, &format!("standby delete db {mode}")).expect(5, &["last copy", "standby promote db --force"]);
    }
    sites.run(AMS, "standby promote db --force --yes --wait").expect(0, &["site ams is now the primary"]);

    sites.start(FRA);
    sites.wait_ready(FRA);
    wait_alert(&sites, FRA, "site-paused");
    assert_eq!(wait_alert(&sites, FRA, "two-primaries")["severity"], "critical");
}

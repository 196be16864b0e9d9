//! A restored site does not roll back the services that it deployed to others.

use smartnode_tests::machines::IMAGE;
use smartnode_tests::sites::{AMS, FRA, TwoSites};

use crate::site_safety::{back_up, idle, restore_on_new_host};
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
    assert_eq!(sites.get(AMS, SERVICE_PATH).expect("a service")["spec"]["machine"]["env"]["V"], "new");

    sites.run(heir, "service update web --sites local,ams --wait").ok();
    sites.wait_field(AMS, SERVICE_PATH, "/spec/machine/env/V", "old");
}

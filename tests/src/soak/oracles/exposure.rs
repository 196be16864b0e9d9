//! The content of a protected domain is unavailable without credentials, through every port and preview.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::testing::scaled;
use serde_json::Value;

use crate::sites::{AMS, FRA};
use crate::soak::inventory::{Key, array, text};
use crate::soak::oracle::{Failure, Oracle, Outcome};
use crate::soak::world::{World, retry};

/// The tenant that has domains.
const TENANT: &str = "acme";
/// The route options that restrict access. No drawn `allow` list has the test's hosts.
const ACCESS_OPTIONS: [&str; 3] = ["allow=", "basic-auth=", "forward-auth="];
/// Time for a change of the routes or ports to reach the nodes.
const CLOSED_WITHIN: Duration = Duration::from_secs(10);

/// The apps to which a protected domain routes.
fn protected_apps(world: &World, site: usize) -> BTreeSet<String> {
    let domains = world.get(site, &format!("/v1/tenants/{TENANT}/domains")).unwrap_or_default();
    let mut apps = BTreeSet::new();
    for domain in array(&domains["items"]) {
        for route in array(&domain["routes"]) {
            let has_rule = ACCESS_OPTIONS.iter().any(|option| text(&route["options"]).contains(option));
            let service = world.inventory.get(&Key::new(site, TENANT, "app", text(&route["name"])));
            if !service.is_null() && (has_rule || domain["login"] == true) {
                apps.insert(app_of(service).to_owned());
            }
        }
    }
    apps
}

/// The app of a main service or a preview.
fn app_of(service: &Value) -> &str {
    text(&service["spec"]["machine"]["labels"]["app"])
}

/// The arguments of curl for each way into a service.
fn entrances(service: &Value, address: &str) -> Vec<String> {
    let machine = &service["spec"]["machine"];
    let ports = array(&machine["publish"]).iter().map(|port| format!("http://{address}:{}/", port["host_port"]));
    let hosts = array(&machine["domains"]).iter().filter_map(|route| text(route).split([' ', '=', '/']).next());
    ports.chain(hosts.map(|host| format!("-H Host:{host} http://{address}/"))).collect()
}

#[derive(Default)]
pub(super) struct Exposure {
    /// The entrances that were reported, so that each fails once.
    reported: BTreeSet<String>,
    requests: usize,
}

impl Exposure {
    fn probe(&mut self, world: &World, site: usize) -> Vec<Failure> {
        let apps = protected_apps(world, site);
        // The site's first host has the ingress, unless it has left.
        let at = world.members_of(site).into_iter().min().expect("a site has a node");
        let address = world.hosts.address(at).to_string();
        let mut failures = Vec::new();
        for (key, service) in world.inventory.at(site, "app") {
            if key.tenant != TENANT || !apps.contains(app_of(service)) {
                continue;
            }
            for entrance in entrances(service, &address) {
                self.requests += 1;
                let request = format!("curl -s --noproxy '*' -m 5 -o /dev/null -w '%{{http_code}}' {entrance}");
                let is_closed = || if world.hosts.shell(at, &request).stdout == "200" { Err(()) } else { Ok(()) };
                if !self.reported.contains(&entrance) && retry(scaled(CLOSED_WITHIN), is_closed).is_err() {
                    failures.push(Failure::new("exposed content", format!("{key} answers anyone at {entrance}")));
                    self.reported.insert(entrance);
                }
            }
        }
        failures
    }
}

impl Oracle for Exposure {
    fn after(&mut self, world: &mut World, outcome: &Outcome<'_>) -> Vec<Failure> {
        let changes_access = ["app deploy", "app rollback", "app traffic", "ingress update"];
        if outcome.output.code != 0 || world.has_faults() || !changes_access.contains(&outcome.step.verb().as_str()) {
            return Vec::new();
        }
        self.probe(world, outcome.site)
    }

    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        [FRA, AMS].into_iter().flat_map(|site| self.probe(world, site)).collect()
    }

    fn measurements(&self) -> Vec<String> {
        vec![format!("{} requests without credentials so far", self.requests)]
    }
}

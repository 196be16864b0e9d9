//! After the faults, all nodes agree, each machine runs once, each listed copy is synced, and each standby group has one
//! primary.

use std::collections::BTreeSet;

use fabric::testing::deadline;
use serde_json::Value;

use crate::machines::{is_running, owner};
use crate::soak::inventory::{Inventory, Key, array, text};
use crate::soak::monitor::now_ms;
use crate::soak::oracle::{Failure, Oracle};
use crate::soak::world::{World, retry};

/// A failure's kind, subject and details.
type Problem = (&'static str, Key, String);

#[derive(Default)]
pub(super) struct Convergence {
    /// Later checks do not wait for these resources again.
    reported: BTreeSet<Key>,
}

impl Oracle for Convergence {
    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let since_ms = now_ms();
        let result = retry(deadline(), || {
            world.refresh();
            lift_restrictions(world);
            let mut problems =
                [nodes(world), workloads(world), copies(world, since_ms), standbys(&world.inventory)].concat();
            problems.retain(|(_, key, _)| !self.reported.contains(key));
            if problems.is_empty() { Ok(()) } else { Err(problems) }
        });
        let problems = result.err().unwrap_or_default();
        self.reported.extend(problems.iter().map(|(_, key, _)| key.clone()));
        problems.into_iter().map(|(kind, key, details)| Failure::new(kind, format!("{key}: {details}"))).collect()
    }
}

/// Acts as the operator: accepts the loss of a removed primary, and undoes cordons and dedications.
fn lift_restrictions(world: &World) {
    for (key, volume) in world.inventory.all("volume") {
        if volume["failover"]["blocked"] == true && world.locate(text(&volume["failover"]["from"])).is_none() {
            world.cli(key.site, &key.tenant, &format!("volume accept-loss {}", key.name));
        }
    }
    for (key, node) in world.inventory.all("node") {
        for (is_set, command) in
            [(node["cordoned"] == true, "uncordon"), (node["dedicated_to"].is_string(), "dedicate --clear")]
        {
            if is_set {
                world.cli(key.site, &key.tenant, &format!("node {command} {}", key.name));
            }
        }
    }
    for (key, tenant) in world.inventory.all("tenant") {
        if tenant["walls"]["require_dedicated"] == true {
            world.cli(key.site, &key.tenant, &format!("tenant update {} --require-dedicated=false", key.name));
        }
    }
}

fn nodes(world: &World) -> Vec<Problem> {
    let problem = |at: &usize| {
        let (site, status) = (world.sites[at], world.get_on(*at, "/v1/status").unwrap_or_default());
        let key = Key::new(site, "", "node", &format!("n{}", at + 1));
        // A worker does not see the other nodes.
        let agrees = status["nodes"]["alive"] == world.members_of(site).len()
            && status["leader"] == world.get(site, "/v1/status").unwrap_or_default()["leader"];
        let is_settled =
            world.inventory.is_current[site] && status["writable"] == true && (agrees || !world.is_voter(*at));
        match world.hosts.log(*at).lines().find(|line| line.contains("panicked")) {
            Some(line) => Some(("daemon panic", key, line.to_owned())),
            None => (!is_settled).then(|| ("unsettled node", key, status.to_string())),
        }
    };
    world.members.iter().filter_map(problem).collect()
}

/// Whether a machine with this spec must wait for an operator. Other oracles check that the loss was announced.
fn is_blocked(inventory: &Inventory, key: &Key, spec: &Value) -> bool {
    let volume = |mount: &Value| key.sibling("volume", text(mount).split(':').next().unwrap_or_default());
    let is_unusable = |key: Key| {
        inventory.get(&key)["lost"] == true || inventory.standby_role(&key).is_some_and(|it| it != "primary")
    };
    let image = inventory.get(&key.sibling("image", text(&spec["image"])));
    array(&spec["volumes"]).iter().map(volume).any(is_unusable)
        || is_unusable(key.clone())
        || (!image.is_null() && array(&image["nodes"]).is_empty())
}

fn workloads(world: &World) -> Vec<Problem> {
    let (inventory, mut problems) = (&world.inventory, Vec::new());
    for (key, machine) in inventory.all("machine").chain(inventory.all("replica")) {
        // A machine that waits for the disk on a removed node needs `disk abandon`.
        let lost_its_node = text(&machine["waiting"]).contains("which was removed from the cluster");
        if machine["spec"]["restart"] != "always" || lost_its_node || is_blocked(inventory, key, &machine["spec"]) {
            continue;
        }
        let mut hosts = world.hosts.supervisor_hosts(text(&machine["id"]));
        hosts.retain(|at| world.sites.get(at) == Some(&key.site));
        let is_settled = match text(&machine["desired"]) {
            "running" => is_running(machine) && hosts == Vec::from_iter(owner(machine)),
            _ => machine["status"]["state"] != "running",
        };
        if !is_settled || !machine["placement"]["moving_to"].is_null() {
            let state = ["desired", "waiting", "status", "placement"].map(|name| machine[name].to_string()).join(" ");
            problems.push(("unsettled machine", key.clone(), format!("{} instances; {state}", hosts.len())));
        }
    }
    for (key, service) in inventory.all("service").chain(inventory.all("app")) {
        let (spec, ready, wanted) = (&service["spec"]["machine"], &service["ready"], &service["wanted"]);
        if spec["restart"] == "always" && ready != wanted && !is_blocked(inventory, key, spec) {
            let details = format!("{ready}/{wanted} ready; {} {}", service["waiting"], service["rollout"]);
            problems.push(("unsettled service", key.clone(), details));
        }
    }
    problems
}

/// Copies of volumes in use that have not been synced since the faults ended.
fn copies(world: &World, since_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (key, volume) in world.inventory.all("volume") {
        let runs = |name| {
            ["machine", "replica"].iter().any(|kind| is_running(world.inventory.get(&key.sibling(kind, text(name)))))
        };
        let is_stale = |copy: &&Value| copy["as_of_ms"].as_u64() < Some(since_ms);
        let voters = world.members_of(key.site).into_iter().filter(|at| world.is_voter(*at)).count() as u64;
        let possible = volume["copies_wanted"].as_u64().unwrap_or_default().min(voters.saturating_sub(1));
        let copies = Vec::from_iter(array(&volume["copies"]).iter().filter(|copy| copy["complete"] == true));
        if array(&volume["machines"]).iter().any(runs)
            && (copies.iter().any(is_stale) || (copies.len() as u64) < possible)
        {
            problems.push((
                "stale or missing copy",
                key.clone(),
                format!("{} {}", volume["copies"], volume["problem"]),
            ));
        }
    }
    problems
}

fn standbys(inventory: &Inventory) -> Vec<Problem> {
    let is_linked = inventory.all("site").filter(|(_, link)| link["state"] == "connected").count() == 2;
    let problem = |(key, group): (&Key, &Value)| {
        let other = inventory.items.get(&key.at_other_site())?;
        let roles = [group, other].map(|it| text(&it["role"]));
        // A group that reports a problem waits for an operator, but never with two primaries.
        let is_waiting = [group, other].iter().any(|it| !it["problem"].is_null()) && roles != ["primary"; 2];
        let is_settled = is_waiting || (roles.contains(&"primary") && roles.contains(&"standby"));
        (is_linked && !is_settled).then(|| ("unsettled standby", key.clone(), format!("{group} and {other}")))
    };
    inventory.all("standby").filter_map(problem).collect()
}

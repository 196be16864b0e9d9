//! After a chaos run, every node tolerates a failure, lists the same placements and serves the published ports. No
//! service has a surplus replica, and no volume reports a problem.

use std::collections::BTreeSet;

use fabric::testing::deadline;

use crate::soak::clients::{PORTS, request};
use crate::soak::inventory::{Inventory, array};
use crate::soak::oracle::{Failure, Oracle};
use crate::soak::step::NO_TENANT;
use crate::soak::world::{World, retry};

#[derive(Default)]
pub(super) struct Recovery {
    outages: Vec<String>,
}

impl Oracle for Recovery {
    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let outages = world.clients.observations().longest_outages.clone();
        self.outages = outages.iter().map(|(port, time)| format!("port {port}: longest outage {time:.1?}")).collect();
        let result = retry(deadline(), || {
            world.refresh();
            verify_tolerance(world)?;
            verify_placements(world)?;
            verify_resources(&world.inventory)?;
            verify_ports(world)
        });
        Vec::from_iter(result.err())
    }

    fn measurements(&self) -> Vec<String> {
        self.outages.clone()
    }
}

fn verify_tolerance(world: &World) -> Result<(), Failure> {
    for &at in &world.members {
        let status = world.cli_on(at, NO_TENANT, "status --wait-tolerance 1 --timeout 5s");
        if status.code != 0 {
            return Err(Failure::new("no fault tolerance", format!("n{}: {}{}", at + 1, status.stdout, status.stderr)));
        }
    }
    Ok(())
}

fn verify_placements(world: &World) -> Result<(), Failure> {
    let mut views = BTreeSet::new();
    for &at in &world.members {
        let Some(list) = world.get_on(at, "/v1/tenants/acme/machines") else {
            return Err(Failure::new("unreadable machine list", format!("n{}", at + 1)));
        };
        let placements = array(&list["items"]).iter().map(|it| format!("{} {}", it["name"], it["placement"]["node"]));
        views.insert(placements.collect::<Vec<_>>());
    }
    if views.len() > 1 {
        return Err(Failure::new("differing placements", format!("{views:?}")));
    }
    Ok(())
}

fn verify_resources(inventory: &Inventory) -> Result<(), Failure> {
    for (key, service) in inventory.all("service") {
        let replicas = inventory.all("replica").filter(|(replica, machine)| {
            replica.tenant == key.tenant && machine["spec"]["labels"]["service"] == key.name
        });
        let count = replicas.count();
        if service["wanted"] != count {
            return Err(Failure::new("wrong replica count", format!("{key}: {count} of {}", service["wanted"])));
        }
    }
    for (key, volume) in inventory.all("volume") {
        if !volume["problem"].is_null() {
            return Err(Failure::new("unhealthy volume", format!("{key}: {volume}")));
        }
    }
    Ok(())
}

fn verify_ports(world: &World) -> Result<(), Failure> {
    for &at in &world.members {
        for (port, expected) in PORTS {
            let response = request(&*world.hosts, at, port);
            if !response.as_ref().is_ok_and(|text| text == expected) {
                return Err(Failure::new("unserved port", format!("port {port} of n{}: {response:?}", at + 1)));
            }
        }
    }
    Ok(())
}

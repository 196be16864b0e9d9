//! Counts what a unit backup holds besides its volumes.

use std::collections::BTreeSet;

use fabric::Digest;
use fabric::human::count;
use fabric::model::Desired;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::units::parse_unit;
use super::{Demand, IMAGE_COPIES, Plan};
use crate::Backup;

/// The fields that a plan needs from the root document of a unit backup, which `smartnode_protect` writes.
#[derive(Debug, Deserialize)]
pub struct UnitContent {
    services: Vec<Service>,
    machines: Vec<Machine>,
    images: Vec<Image>,
    stores: Vec<IgnoredAny>,
}

#[derive(Deserialize)]
struct Root {
    definition: UnitContent,
}

#[derive(Debug, Deserialize)]
struct Service {
    spec: ServiceSpec,
    is_stopped: bool,
}

#[derive(Debug, Deserialize)]
struct ServiceSpec {
    machine: Resources,
    replicas: u32,
    #[serde(default)]
    every_node: bool,
    job: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
struct Machine {
    spec: Resources,
    is_stopped: bool,
}

#[derive(Debug, Deserialize)]
struct Resources {
    cpu_millis: u32,
    memory_bytes: u64,
}

#[derive(Debug, Deserialize)]
struct Image {
    digest: Digest,
    size_bytes: u64,
}

impl UnitContent {
    /// # Errors
    /// The document has another format.
    pub fn parse(root: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice::<Root>(root).map(|root| root.definition)
    }

    /// The counts for the table of a plan.
    pub fn describe(&self) -> String {
        let workloads = count(self.services.len() + self.machines.len(), "workload");
        format!("{workloads}, {}, {}", count(self.images.len(), "image"), count(self.stores.len(), "key-value store"))
    }

    /// The CPU and memory of the machines that run on a single host.
    fn demand(&self) -> Demand {
        let services = self.services.iter().filter(|it| !it.is_stopped && it.spec.job.is_none());
        let services = services.map(|it| (&it.spec.machine, if it.spec.every_node { 1 } else { it.spec.replicas }));
        let machines = self.machines.iter().filter(|it| !it.is_stopped).map(|it| (&it.spec, 1_u32));
        let mut demand = Demand::default();
        for (resources, replicas) in services.chain(machines) {
            add_machines(&mut demand, resources, replicas);
        }
        demand
    }
}

fn add_machines(demand: &mut Demand, each: &Resources, number: u32) {
    demand.cpu_millis = demand.cpu_millis.saturating_add(u64::from(each.cpu_millis) * u64::from(number));
    demand.memory_bytes = demand.memory_bytes.saturating_add(each.memory_bytes.saturating_mul(u64::from(number)));
}

impl Plan {
    /// Adds what the units need beyond the cluster backup. `contents` has an entry for each of [`Plan::units`].
    pub fn add_unit_demand(&mut self, backup: &Backup, contents: &[Option<UnitContent>]) {
        let pulled = self.pulls.iter().map(|pull| pull.digest);
        let mut counted_images: BTreeSet<Digest> = backup.images.iter().copied().chain(pulled).collect();
        let total = &mut self.demand;
        for (restore, content) in self.units.iter().zip(contents) {
            let (Some(unit), Some(content)) = (parse_unit(&restore.unit), content) else { continue };
            for image in content.images.iter().filter(|image| counted_images.insert(image.digest)) {
                total.disk_bytes = total.disk_bytes.saturating_add(image.size_bytes.saturating_mul(IMAGE_COPIES));
            }
            let (needed, mut counted) = (content.demand(), Demand::default());
            for machine in backup.state.unit_members(&unit).machines.iter().filter(|it| it.desired == Desired::Running)
            {
                let resources = &machine.spec.resources;
                let each = Resources { cpu_millis: resources.cpu_millis, memory_bytes: resources.memory_bytes };
                add_machines(&mut counted, &each, 1);
            }
            total.cpu_millis = total.cpu_millis.saturating_add(needed.cpu_millis.saturating_sub(counted.cpu_millis));
            let added_bytes = needed.memory_bytes.saturating_sub(counted.memory_bytes);
            total.memory_bytes = total.memory_bytes.saturating_add(added_bytes);
        }
    }
}

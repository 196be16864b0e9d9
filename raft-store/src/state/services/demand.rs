//! Predicts whether a service's machines will fit within their tenant's limits.
//!
//! This only serves to fail early. The limits are enforced when each machine is created.

use std::collections::BTreeSet;

use fabric::model::{MachineRecord, MachineSpec, Name, ServiceRecord, ServiceSpec};
use fabric::{Digest, MachineId, Refusal};

use crate::state::eligibility::Purpose;
use crate::state::resources::{Resource, Tally};
use crate::state::shares::Growth;
use crate::state::tally::machine_tally;
use crate::state::{State, Usage};

fn volumes_tally(count: u64) -> Tally {
    Tally::one(Resource::VolumeCount).plus(Tally::one(Resource::VolumeRecords)).times(count)
}

impl State {
    /// Checks that the tenant's limits allow all replicas of `services`. The current machines of `services` and of the
    /// `removed` services count as freed. `token_tenant` is the tenant of the requesting API token.
    ///
    /// # Errors
    /// The first quota or limit that would be exceeded.
    pub fn check_demand(
        &self,
        tenant: &Name,
        token_tenant: Option<&Name>,
        services: &[(Name, ServiceSpec)],
        removed: &[Name],
    ) -> Result<(), Refusal> {
        let (mut freed, mut needed) = (Demand::default(), Demand::default());
        let names = services.iter().map(|(name, _)| name).chain(removed);
        let members = names.filter_map(|name| self.service(tenant, name)).flat_map(|service| service.members.keys());
        for machine in members.filter_map(|id| self.machines.get(id)) {
            freed.add(&machine.spec, machine_tally(machine), 1);
        }
        let mut volumes = BTreeSet::new();
        for (name, spec) in services {
            let eligible =
                self.nodes.keys().filter(|node| self.check_eligibility(**node, tenant, Purpose::Running).is_ok());
            let eligible =
                eligible.filter(|node| self.find_mismatch(**node, &spec.machine.options.constraints).is_none());
            let replicas = if spec.every_node { eligible.count() as u32 } else { spec.replicas };
            let key = (MachineId::default(), tenant.clone(), name.clone());
            let machine = MachineRecord::new(key, spec.machine.clone(), Digest::default(), 0);
            needed.add(&spec.machine, self.planned_tally(&machine), replicas);
            needed.tally =
                needed.tally.plus(volumes_tally(self.count_new_volumes(tenant, spec, replicas, &mut volumes)));
        }
        let (less, more) = (freed.usage, needed.usage);
        self.check_usage(tenant, |used| Usage {
            cpu_millis: used.cpu_millis.saturating_sub(less.cpu_millis).saturating_add(more.cpu_millis),
            memory_bytes: used.memory_bytes.saturating_sub(less.memory_bytes).saturating_add(more.memory_bytes),
            machines: used.machines.saturating_sub(less.machines).saturating_add(more.machines),
            ..used
        })?;
        self.check_limits(tenant, token_tenant, &|name| {
            let before = self.tally(name);
            Growth { before, after: before.minus(freed.tally).plus(needed.tally) }
        })
    }

    /// Rejects a service whose first machine alone would exceed the tenant's volume limit. Waiting for old machines to
    /// be deleted would not help, because volumes outlive machines.
    pub(in crate::state) fn check_service_volumes(
        &self,
        old: Option<&ServiceRecord>,
        new: &ServiceRecord,
        token_tenant: Option<&Name>,
    ) -> Result<(), Refusal> {
        let missing = |service: &ServiceRecord| {
            self.count_new_volumes(&service.tenant, &service.spec, service.spec.replicas.min(1), &mut BTreeSet::new())
        };
        match missing(new) {
            count if count <= old.map_or(0, missing) => Ok(()),
            count => self.check_after_release(&new.tenant, token_tenant, Tally::default(), volumes_tally(count)),
        }
    }

    /// Checks that `new` can be created after `old` is gone.
    pub(super) fn check_replacement_limits(&self, old: &MachineRecord, new: &MachineRecord) -> Result<(), Refusal> {
        if !self.enforces_shares() {
            return Ok(());
        }
        let token_tenant = self.service_of(old.id).and_then(|service| service.options.requested_by.as_ref());
        let missing = self.count_new_volumes(&new.tenant, &ServiceSpec::new(new.spec.clone()), 1, &mut BTreeSet::new());
        let needed = self.planned_tally(new).plus(volumes_tally(missing));
        self.check_after_release(&new.tenant, token_tenant, machine_tally(old), needed)
    }

    fn check_after_release(
        &self,
        tenant: &Name,
        token_tenant: Option<&Name>,
        freed: Tally,
        needed: Tally,
    ) -> Result<(), Refusal> {
        self.check_limits(tenant, token_tenant, &|name| {
            let before = self.tally(name).minus(freed);
            Growth { before, after: before.plus(needed) }
        })
    }

    /// The tally of a machine whose addresses are not assigned yet.
    fn planned_tally(&self, machine: &MachineRecord) -> Tally {
        let networks = machine.spec.networks.iter().map(|it| self.network_by_name(&machine.tenant, &it.network));
        let mut tally = machine_tally(machine);
        tally[Resource::Addresses] = networks.map(|network| network.map_or(1, |it| it.subnets.len() as u64)).sum();
        tally
    }

    /// The number of volumes that `replicas` machines would create. Skips the volume names in `counted`, and adds the
    /// others to it.
    fn count_new_volumes(
        &self,
        tenant: &Name,
        spec: &ServiceSpec,
        replicas: u32,
        counted: &mut BTreeSet<String>,
    ) -> u64 {
        let exists = |name: &str| name.parse().is_ok_and(|name| self.volume_by_name(tenant, &name).is_some());
        let mut missing = 0;
        for mount in spec.machine.options.mounts().filter(|it| replicas > 0 && counted.insert(it.source.clone())) {
            if mount.volume().is_some() {
                missing += u64::from(!exists(&mount.source));
            } else if mount.is_per_replica() && !spec.every_node {
                let existing = (1..=replicas).take_while(|n| exists(&mount.source.replace('#', &n.to_string())));
                missing += u64::from(replicas) - existing.count() as u64;
            }
        }
        missing
    }
}

/// The total resource usage of a set of machines.
#[derive(Default)]
struct Demand {
    usage: Usage,
    tally: Tally,
}

impl Demand {
    fn add(&mut self, spec: &MachineSpec, tally: Tally, machines: u32) {
        let (usage, factor) = (&mut self.usage, u64::from(machines));
        usage.machines = usage.machines.saturating_add(machines);
        usage.cpu_millis = usage.cpu_millis.saturating_add(u64::from(spec.resources.cpu_millis) * factor);
        usage.memory_bytes = usage.memory_bytes.saturating_add(spec.resources.memory_bytes.saturating_mul(factor));
        self.tally = self.tally.plus(tally.times(factor));
    }
}

//! The backup or standby from which a drill starts, and the copying of its data into the clone.

use std::collections::BTreeMap;

use fabric::Code;
use fabric::model::Name;
use futures_util::{StreamExt, TryStreamExt, stream};
use raft_store::policies::drills::is_clone_name;
use raft_store::policies::units::Unit;
use raft_store::state::{State, Usage};
use smartnode_api_types::backend::{Caller, Result, Write};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::{CloneStandby, RestoreUnit, ServiceSpec, Standby, UnitStandby, parse_name};
use smartnode_cluster::Progress;
use smartnode_kv::limits::LIST_MAX;
use smartnode_kv::request::{ExpiryV1, KeyV1, KvRequestV1, KvResponseV1, PageV1};

use super::plan::{Original, Plan, Workload};
use crate::backups::{Definition, OpenBackup, step_of};
use crate::handle::Protect;

/// Concurrent writes share one commit, which leaves the disk to the syncs of production.
pub(super) const KV_CONCURRENCY: usize = 64;
/// Copied keys expire in case the removal misses them. As long as the longest drill.
const KEY_TTL_SECONDS: u64 = 86_400;

pub(super) enum Source {
    Backup(Box<OpenBackup>),
    Standby(Box<Definition>, StandbyState),
}

/// A unit's standby, as either site sees it.
pub(super) struct StandbyState {
    /// The other site.
    pub site: String,
    /// Whether this site has the standby.
    pub is_here: bool,
    /// The age of the oldest data. `None` until all parts have a complete copy.
    pub age_ms: Option<u64>,
    pub problem: Option<String>,
    groups: Vec<Standby>,
}

impl StandbyState {
    /// A drill of the remaining services would prove nothing about the unit.
    fn lacks(&self, workload: &str) -> Failure {
        let cause = self.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
        Failure::new(Code::Conflict, format!("the standby lacks {workload}{cause}")).hint("smartnode protect status")
    }
}

/// The workloads that a promotion would start. The standby's own records are all stopped.
fn running_at_primary(state: &State, unit: &Unit, groups: &[Standby]) -> Vec<String> {
    let records = groups.iter().filter_map(|it| state.site_group_containing(&unit.tenant, &it.name.parse().ok()?));
    let grouped = records.flat_map(|group| group.value.running.clone());
    let ungrouped = state.site_unit(unit).into_iter().flat_map(|record| record.value.running.clone());
    grouped.chain(ungrouped).map(|name| name.to_string()).collect()
}

impl Source {
    pub(super) fn definition(&self) -> &Definition {
        match self {
            Source::Backup(backup) => &backup.definition,
            Source::Standby(definition, _) => definition,
        }
    }

    /// The clone's share of the quotas, without its empty volumes.
    pub(super) fn usage(&self, state: &State, plan: &Plan) -> Usage {
        let definition = self.definition();
        let size = |name: &String| match self {
            Source::Backup(_) => {
                Some(definition.volumes.iter().find(|it| it.settings.name == *name)?.settings.size_bytes)
            }
            Source::Standby(..) => Some(state.volume_by_name(&definition.unit.tenant, &name.parse().ok()?)?.size_bytes),
        };
        let machines = || plan.services.iter().map(|service| &service.spec.machine);
        Usage {
            cpu_millis: machines().map(|it| u64::from(it.cpu_millis)).sum(),
            memory_bytes: machines().map(|it| it.memory_bytes).fold(0, u64::saturating_add),
            machines: plan.services.len() as u32,
            volume_bytes: plan.volumes.keys().filter_map(size).fold(0, u64::saturating_add),
        }
    }

    pub(super) fn original(&self) -> Original {
        let definition = self.definition();
        let services = definition.services.iter().map(|it| Workload {
            name: it.name.clone(),
            spec: it.spec.clone(),
            image: it.image,
            is_machine: false,
            is_stopped: it.is_stopped,
            after: it.after.clone(),
        });
        let machines = definition.machines.iter().map(|it| Workload {
            name: it.name.clone(),
            spec: ServiceSpec::new(it.spec.clone()),
            image: it.image,
            is_machine: true,
            is_stopped: it.is_stopped,
            after: Vec::new(),
        });
        let volumes = match self {
            Source::Backup(_) => definition.volumes.iter().map(|volume| volume.settings.name.clone()).collect(),
            Source::Standby(_, standby) => standby.groups.iter().flat_map(|group| group.volumes.clone()).collect(),
        };
        let mut networks = definition.networks.iter();
        Original {
            workloads: services.chain(machines).collect(),
            volumes,
            external_volumes: definition.external_volumes.clone(),
            has_ipv6: networks.any(|it| it.ipv6 || it.subnets.iter().any(|subnet| subnet.contains(':'))),
        }
    }
}

impl Protect {
    /// Also covers a unit whose parts have standbys of their own.
    pub(super) async fn standby_state(&self, unit: &Unit) -> Result<StandbyState> {
        if self.read(|state| state.site_unit(unit).is_some()) {
            let get = ops::GetUnitStandby::at(unit.tenant.as_str(), &unit.to_string());
            let UnitStandby { site, role, age_ms, problem, parts: groups, .. } =
                self.call(&self.controller_caller(&unit.tenant), get).await?.item;
            let is_here = role == "standby";
            return Ok(StandbyState { site, is_here, age_ms, problem, groups });
        }
        let workloads: Vec<String> = self.read(|state| {
            let members = state.unit_members(unit);
            let services = members.services.iter().map(|service| service.name.to_string());
            services.chain(members.machines.iter().map(|machine| machine.name.to_string())).collect()
        });
        let mut groups = self.parts.sites.standbys(&unit.tenant).await;
        groups.retain(|group| group.machines.iter().any(|name| workloads.contains(name)));
        let Some(first) = groups.first() else {
            return Err(Failure::new(Code::Conflict, format!("{unit} has no standby"))
                .hint(format!("smartnode protect set {unit} --standby-site SITE")));
        };
        let (site, is_here) = (first.site.clone(), first.role == "standby");
        let age_ms = groups.iter().try_fold(0, |oldest: u64, group| Some(oldest.max(group.age_ms?)));
        let problem = groups.iter().find_map(|group| group.problem.clone());
        Ok(StandbyState { site, is_here, age_ms, problem, groups })
    }

    /// Only the primary knows the services without volumes that the standby's site has refused.
    pub(super) async fn check_peer_has_services(&self, unit: &Unit, standby: &StandbyState) -> Result<()> {
        let services: Vec<String> = self.read(|state| {
            let members = state.site_unit(unit).map(|_| state.unit_members(unit)).unwrap_or_default();
            members.services.iter().filter(|it| it.spec.job.is_none()).map(|it| it.name.to_string()).collect()
        });
        for name in &services {
            let get = ops::GetService::at(unit.tenant.as_str(), name);
            match self.parts.sites.call_site(&standby.site, &unit.tenant, get).await {
                Err(failure) if failure.class == Class::NotFound => return Err(standby.lacks(name)),
                found => found.map(drop)?,
            }
        }
        Ok(())
    }

    pub(super) async fn open_standby(&self, unit: &Unit, standby: StandbyState) -> Result<Source> {
        // A problem of no part concerns the definition: this site has refused a service, and has no record of it.
        if standby.problem.is_some() && standby.groups.iter().all(|group| group.problem.is_none()) {
            return Err(standby.lacks("part of the unit"));
        }
        let mut definition = self.capture(unit).await?;
        let running = self.read(|state| running_at_primary(state, unit, &standby.groups));
        let is_absent = |state: &State, name: &str| {
            let Ok(name) = name.parse::<Name>() else { return true };
            state.service(&unit.tenant, &name).is_none() && state.machine_by_name(&unit.tenant, &name).is_none()
        };
        let grouped = standby.groups.iter().flat_map(|group| &group.machines);
        if let Some(missing) = self.read(|state| grouped.chain(&running).find(|name| is_absent(state, name)).cloned()) {
            return Err(standby.lacks(&missing));
        }
        definition.services.iter_mut().for_each(|it| it.is_stopped &= !running.contains(&it.name));
        definition.machines.iter_mut().for_each(|it| it.is_stopped &= !running.contains(&it.name));
        Ok(Source::Standby(Box::new(definition), standby))
    }

    pub(super) async fn open_newest_backup(&self, caller: &Caller, unit: &Unit, key: String) -> Result<Source> {
        let request = RestoreUnit { key, ..RestoreUnit::default() };
        Ok(Source::Backup(Box::new(self.open_backup(caller, &unit.tenant, &unit.to_string(), &request).await?)))
    }

    /// Points the clone's services at the standby's own images, which are never modified.
    pub(super) fn use_existing_images(&self, tenant: &Name, plan: &mut Plan) -> Result<()> {
        for (digest, planned) in std::mem::take(&mut plan.images) {
            let is_own = |name: &Name| !is_clone_name(name.as_str());
            let existing = self.read(|state| {
                state.images_of(tenant).find(|it| it.digest == digest && is_own(&it.name)).map(|it| it.name.to_string())
            });
            for service in plan.services.iter_mut().filter(|it| it.spec.machine.image == planned.as_str()) {
                service.spec.machine.image = existing.clone().ok_or_else(|| {
                    Failure::new(Code::Conflict, format!("the image of {} has no name at this site", service.original))
                        .hint("deploy the unit again")
                })?;
            }
        }
        Ok(())
    }

    /// Creates the clone's images, volumes and key-value stores. Returns the time of the oldest data.
    pub(super) async fn copy_data(
        &self,
        (caller, tenant): (&Caller, &Name),
        source: &Source,
        plan: &Plan,
        progress: &Progress,
    ) -> Result<u64> {
        let data_ms = match source {
            Source::Backup(backup) => {
                let images = progress.within(100, 200);
                for (index, (digest, name)) in plan.images.iter().enumerate() {
                    let step = step_of(&images, index, plan.images.len());
                    self.provide_image(caller, backup, *digest, name, &step).await?;
                }
                self.clone_volumes(caller, backup, &plan.volumes, &progress.within(200, 400)).await?;
                backup.data_ms
            }
            Source::Standby(definition, standby) => {
                let now_ms = self.cluster.ledger().now_ms();
                // Only the age of the whole standby covers its key-value stores.
                let has_other_data = standby.groups.is_empty() || !definition.stores.is_empty();
                let other_ms = now_ms.saturating_sub(standby.age_ms.filter(|_| has_other_data).unwrap_or(0));
                self.clone_checkpoints((caller, tenant), standby, plan).await?.min(other_ms)
            }
        };
        for store in &source.definition().stores {
            let Some(name) = plan.stores.get(store.owner.as_str()).and_then(|app| store.name_for(app)) else {
                continue;
            };
            progress.set_phase(&format!("copying key-value store {}", store.name), 400);
            match source {
                Source::Backup(backup) => self.load_store(caller, backup, store, &name).await?,
                Source::Standby(..) => self.copy_store(tenant, &parse_name("store", &store.name)?, &name).await?,
            }
        }
        Ok(data_ms)
    }

    /// Returns the time of the oldest checkpoint.
    async fn clone_checkpoints(
        &self,
        (caller, tenant): (&Caller, &Name),
        standby: &StandbyState,
        plan: &Plan,
    ) -> Result<u64> {
        let write = Write { caller: caller.clone(), idempotency: None, if_revision: None, dry_run: false };
        let mut oldest_ms = u64::MAX;
        for group in standby.groups.iter().filter(|group| !group.volumes.is_empty()) {
            let own = plan.volumes.iter().filter(|(volume, _)| group.volumes.contains(volume));
            let volumes: BTreeMap<String, String> = own.map(|(from, to)| (from.clone(), to.to_string())).collect();
            let (name, request) = (parse_name("standby", &group.name)?, CloneStandby { checkpoint: None, volumes });
            let started_ms = self.cluster.ledger().now_ms();
            let clone = self.parts.sites.clone_standby(&write, tenant, &name, &request).await?;
            oldest_ms = oldest_ms.min(started_ms.saturating_sub(clone.age_ms));
        }
        Ok(oldest_ms)
    }

    pub(super) async fn list_keys(&self, tenant: &Name, store: &Name, after: Option<String>) -> Result<PageV1> {
        let list = KvRequestV1::List { prefix: String::new(), after, limit: LIST_MAX };
        match self.parts.kv.kv_request(tenant, store, list).await? {
            KvResponseV1::Page(page) => Ok(page),
            _ => Err(Failure::internal(format!("failed to list the keys of store {store}"))),
        }
    }

    async fn copy_store(&self, tenant: &Name, from: &Name, to: &Name) -> Result<()> {
        let mut after = None;
        loop {
            let page = self.list_keys(tenant, from, after).await?;
            let copies = stream::iter(page.keys).map(|key| self.copy_key(tenant, (from, to), key));
            copies.buffer_unordered(KV_CONCURRENCY).try_collect::<()>().await?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn copy_key(&self, tenant: &Name, (from, to): (&Name, &Name), key: KeyV1) -> Result<()> {
        let (_reservation, key) = (self.reserve_value(tenant, key.bytes as usize).await, key.name);
        let found = self.parts.kv.kv_request(tenant, from, KvRequestV1::Get { key: key.clone() }).await?;
        let KvResponseV1::Value(Some(value)) = found else { return Ok(()) };
        let expiry = Some(ExpiryV1::After(KEY_TTL_SECONDS));
        let put = KvRequestV1::Put { key, value: value.bytes, metadata: value.metadata, expiry };
        self.parts.kv.kv_request(tenant, to, put).await.map(drop)
    }
}

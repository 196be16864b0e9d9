//! Tenants: a tree of owners with quotas.

use fabric::human::count;
use fabric::limits::TENANTS_MAX;
use fabric::model::{Limit, Name, Quota, Resources, TenantRecord};
use fabric::{Code, Refusal, reason};

use super::tenant_policy::TENANT_POLICY_LEVEL;
use super::{State, TenantPolicyRecord, Usage, check_name, check_revision, retain, units};
use crate::command::Outcome;
use crate::limits::TENANT_DEPTH_MAX;

impl State {
    pub(super) fn tenant_of(&self, name: &Name) -> Result<&TenantRecord, Refusal> {
        check_name("tenant", name)?;
        self.tenants.get(name).ok_or_else(|| {
            Refusal::new(Code::NotFound, reason!(TenantNotFound, name)).field("tenant", name).hint(reason!(ListTenants))
        })
    }

    pub(super) fn create_tenant(
        &mut self,
        name: &Name,
        parent: Option<&Name>,
        quota: Quota,
    ) -> Result<Outcome, Refusal> {
        check_name("name", name)?;
        if self.tenants.contains_key(name) {
            return Err(Refusal::new(Code::Exists, reason!(TenantExists, name))
                .field("name", name)
                .hint(reason!(ChooseName)));
        }
        if self.tenants.len() >= TENANTS_MAX {
            return Err(Refusal::new(Code::Limit, reason!(TenantCountLimit, TENANTS_MAX)));
        }
        if let Some(parent) = parent {
            self.tenant_of(parent)?;
            if self.self_and_ancestors(parent).len() >= TENANT_DEPTH_MAX {
                return Err(Refusal::new(Code::Limit, reason!(TenantDepth, TENANT_DEPTH_MAX)).field("parent", parent));
            }
        }
        // Use the uncorrected entry timestamp, which never decreases: it separates this tenant's data from that of an
        // earlier tenant with the same name.
        let (created_ms, revision) = (self.settings.at_ms, self.revision());
        if let Some(parent) = parent {
            *self.index.children.entry(parent.clone()).or_default() += 1;
        }
        let record = TenantRecord { name: name.clone(), parent: parent.cloned(), quota, created_ms, revision };
        self.tenants.insert(name.clone(), record);
        if self.settings.feature_level >= TENANT_POLICY_LEVEL {
            self.tenant_policies.insert(name.clone(), TenantPolicyRecord::new(name.clone(), true));
        }
        Ok(Outcome::Done { revision })
    }

    pub(super) fn delete_tenant(&mut self, name: &Name, expected: Option<u64>) -> Result<Outcome, Refusal> {
        let tenant = self.tenant_of(name)?;
        check_revision(expected, tenant.revision)?;
        let services = self.services_of(name).count();
        if services > 0 {
            return Err(Refusal::new(Code::InUse, reason!(TenantOwns, name, count(services, "service")))
                .field("tenant", name)
                .hint(reason!(DeleteTenantResources)));
        }
        let volumes = self.volumes_of(name).count();
        if volumes > 0 {
            return Err(Refusal::new(Code::InUse, reason!(TenantOwns, name, count(volumes, "volume")))
                .field("tenant", name)
                .hint(reason!(DeleteTenantVolumes)));
        }
        let machines = self.index.machine_names.get(name).map_or(0, |names| names.len());
        let images = self.images_of(name).count();
        let networks = self.networks_of(name).count();
        let children = self.index.children.get(name).copied().unwrap_or(0);
        if machines + images + networks + children as usize > 0 {
            return Err(Refusal::new(
                Code::InUse,
                reason!(
                    TenantOwnsResources,
                    name,
                    count(machines, "machine"),
                    count(images, "image"),
                    count(networks, "network"),
                    count(children as usize, "tenant")
                ),
            )
            .field("tenant", name)
            .hint(reason!(DeleteTenantResources)));
        }
        if let Some(parent) = tenant.parent.clone()
            && let Some(count) = self.index.children.get_mut(&parent)
        {
            *count -= 1;
            if *count == 0 {
                self.index.children.remove(&parent);
            }
        }
        let deployments: Vec<_> = self.deployments_of(name).map(|record| record.key.clone()).collect();
        deployments.iter().for_each(|key| self.remove_deployment(key));
        let (parent, now_ms) = (self.tenant_of(name)?.parent.clone(), self.now_ms());
        if parent.is_some() {
            self.trim_payers();
        }
        self.metering.transfer_to_parent(name, parent.as_ref(), now_ms);
        self.tenants.remove(name);
        self.tenant_policies.remove(name);
        self.settings.extension.require_dedicated.remove(name);
        self.settings.extension.allow_builds.remove(name);
        self.settings.extension.exposed_keys.remove(name);
        self.remove_tenant_policies(name);
        self.remove_routes(|(tenant, _)| tenant == name);
        retain(&mut self.domains, |_, domain| domain.tenant != *name);
        retain(&mut self.certificates, |(tenant, _), _| tenant != name);
        retain(&mut self.secrets, |(tenant, _), _| tenant != name);
        retain(&mut self.alerts, |key, _| key.tenant.as_ref() != Some(name));
        retain(&mut self.members, |(tenant, _), _| tenant != name);
        retain(&mut self.api_tokens, |_, token| token.tenant.as_ref() != Some(name));
        Ok(Outcome::Removed)
    }

    pub(super) fn set_quota(&mut self, name: &Name, quota: Quota, expected: Option<u64>) -> Result<Outcome, Refusal> {
        let tenant = self.tenant_of(name)?;
        check_revision(expected, tenant.revision)?;
        // `SetQuota` predates the extension limits and cannot carry them, so keep their current values.
        let quota = Quota { later: tenant.quota.later, ..quota };
        if tenant.quota != quota
            && let Some(excess) = find_exceeded_limit(&quota, &Usage::default(), &self.usage(name))
        {
            return Err(Refusal::new(Code::InUse, reason!(QuotaBelowUsage, name, excess.describe()))
                .field(excess.field, excess.limit)
                .hint(reason!(DeleteOrAllowMore)));
        }
        Ok(self.store_quota(name, quota))
    }

    /// Like [`State::set_quota`], but also accepts limits below the current usage. Such limits stop nothing; they only
    /// prevent growth.
    pub(super) fn update_quota(
        &mut self,
        name: &Name,
        limits: &[Limit],
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let tenant = self.tenant_of(name)?;
        check_revision(expected, tenant.revision)?;
        let mut quota = tenant.quota;
        limits.iter().for_each(|limit| quota.set(*limit));
        Ok(self.store_quota(name, quota))
    }

    fn store_quota(&mut self, name: &Name, quota: Quota) -> Outcome {
        let mut revision = self.revision();
        if let Some(tenant) = self.tenants.get_mut(name) {
            if tenant.quota == quota {
                revision = tenant.revision;
            }
            (tenant.quota, tenant.revision) = (quota, revision);
        }
        Outcome::Done { revision }
    }

    /// Checks that a machine fits the quotas of its tenant and all ancestors. `old` is the resources of the machine
    /// that it replaces.
    pub(super) fn check_quota(
        &self,
        tenant: &Name,
        resources: &Resources,
        old: Option<&Resources>,
    ) -> Result<(), Refusal> {
        let (old_cpu, old_memory) = old.map_or((0, 0), |old| (u64::from(old.cpu_millis), old.memory_bytes));
        let wanted = |used: Usage| Usage {
            cpu_millis: (used.cpu_millis + u64::from(resources.cpu_millis)).saturating_sub(old_cpu),
            memory_bytes: (used.memory_bytes + resources.memory_bytes).saturating_sub(old_memory),
            machines: used.machines + u32::from(old.is_none()),
            ..used
        };
        self.check_usage(tenant, wanted).map_err(|refusal| refusal.hint(reason!(ReduceMachineUsage)))
    }

    /// Like [`State::check_quota`], for a volume that changes from `old_bytes` to `bytes`.
    pub(super) fn check_volume_quota(&self, tenant: &Name, old_bytes: u64, bytes: u64) -> Result<(), Refusal> {
        let wanted = |used: Usage| {
            let volume_bytes = used.volume_bytes.saturating_sub(old_bytes).saturating_add(bytes);
            Usage { volume_bytes, ..used }
        };
        self.check_usage(tenant, wanted).map_err(|refusal| refusal.hint(reason!(ReduceVolumeUsage)))
    }

    /// Checks that the quotas leave space for further resources.
    pub fn check_extra_usage(&self, tenant: &Name, extra: Usage) -> Result<(), Refusal> {
        self.check_usage(tenant, |used| Usage {
            cpu_millis: used.cpu_millis.saturating_add(extra.cpu_millis),
            memory_bytes: used.memory_bytes.saturating_add(extra.memory_bytes),
            machines: used.machines.saturating_add(extra.machines),
            volume_bytes: used.volume_bytes.saturating_add(extra.volume_bytes),
        })
    }

    /// Checks a change against the quotas of a tenant and its ancestors. `apply_change` maps the current usage to the
    /// usage after the change.
    pub(super) fn check_usage(&self, tenant: &Name, apply_change: impl Fn(Usage) -> Usage) -> Result<(), Refusal> {
        for name in self.self_and_ancestors(tenant) {
            let Some(record) = self.tenants.get(&name) else { continue };
            let used = self.usage(&name);
            if let Some(excess) = find_exceeded_limit(&record.quota, &used, &apply_change(used)) {
                let message = reason!(QuotaExceeded, name, excess.describe());
                return Err(Refusal::new(Code::Quota, message).field(excess.field, excess.wanted));
            }
        }
        Ok(())
    }
}

pub(super) struct ExceededLimit {
    field: &'static str,
    wanted: String,
    limit: String,
}

impl ExceededLimit {
    fn describe(&self) -> String {
        format!("{} of {} {}", self.wanted, self.limit, self.field)
    }
}

/// The first limit that `wanted` would exceed. Usage already above a lowered limit is accepted, but may not grow.
pub(super) fn find_exceeded_limit(quota: &Quota, used: &Usage, wanted: &Usage) -> Option<ExceededLimit> {
    let check = |field, limit: Option<u64>, (used, wanted): (u64, u64), format: fn(u64) -> String| {
        limit.filter(|limit| wanted > (*limit).max(used)).map(|limit| ExceededLimit {
            field,
            wanted: format(wanted),
            limit: format(limit),
        })
    };
    let bytes = |count: u64| units::bytes(count, true);
    let machines = (u64::from(used.machines), u64::from(wanted.machines));
    check("machines", quota.machines.map(u64::from), machines, |n| n.to_string())
        .or_else(|| check("cpu", quota.cpu_millis, (used.cpu_millis, wanted.cpu_millis), units::cores))
        .or_else(|| check("memory", quota.memory_bytes, (used.memory_bytes, wanted.memory_bytes), bytes))
        .or_else(|| check("volumes", quota.later.volume_bytes, (used.volume_bytes, wanted.volume_bytes), bytes))
}

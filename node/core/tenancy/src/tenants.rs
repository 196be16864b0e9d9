//! Admin API for creating, listing and deleting tenants.

use std::sync::{Arc, Weak};

use fabric::model::{DEFAULT_NETWORK, Name, Quota, TenantRecord};
use raft_store::command::{Command, VolumeCommand};
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateTenant, Tenant, parse_name};

use crate::default_network::has_only_default_network;
use crate::handle::Tenancy;

impl Tenancy {
    /// Lists tenants, sorted by name.
    pub async fn list_tenants(&self, read: &Read, query: &Query) -> Result<Page<TenantRecord>> {
        self.requests.prepare_read(read).await?;
        let visible: Vec<TenantRecord> = self.cluster.ledger().read(|state| {
            let is_visible = |tenant: &&TenantRecord| match &read.caller.rights {
                Rights::Tenant(root) => state.is_within(&tenant.name, root),
                _ => true,
            };
            let remaining = state.tenants.values().skip_while(|tenant| !query.is_after_cursor(tenant.name.as_str()));
            remaining.filter(is_visible).take(query.limit + 1).cloned().collect()
        });
        Ok(self.requests.paginate(query, visible.into_iter().map(|tenant| (tenant.name.to_string(), tenant))))
    }

    pub async fn tenant(&self, read: &Read, name: &Name) -> Result<One<TenantRecord>> {
        self.requests.prepare_read(read).await?;
        let found = self.cluster.ledger().read(|state| state.tenants.get(name).cloned());
        found.map(|tenant| self.requests.single_item(tenant)).ok_or_else(|| Failure::not_found("tenant", name))
    }
}

pub(crate) fn routes(handle: &Weak<Tenancy>) -> Vec<Route> {
    vec![
        bind_method(ops::CreateTenant, handle, Tenancy::create_tenant),
        bind_method(ops::PurgeTenant, handle, Tenancy::purge_tenant),
        bind_method(ops::DeleteTenant, handle, Tenancy::delete_tenant),
    ]
}

impl Tenancy {
    async fn create_tenant(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        JsonBody(new): JsonBody<CreateTenant>,
    ) -> Result<WithEtag<Tenant>> {
        let name = parse_name("name", &new.name)?;
        let parent = new.parent.map(|parent| parse_name("parent", &parent)).transpose()?;
        if let Some(parent) = &parent {
            api.authorize_tenant(&write.caller, parent.as_str())?;
        } else {
            require_operator_or_tenant(&write.caller)?;
            require_operator(&write.caller)
                .map_err(|failure| failure.hint("select a parent tenant with --parent NAME"))?;
        }
        let change = TenantPolicyChange::parse(new.limits, [new.ports, new.reach], new.guarded)?;
        let record = if change == TenantPolicyChange::default() {
            self.write_tenant(&write, name, parent, new.quota.into()).await?
        } else {
            self.change_tenant_policy(&write, (&name, Some(parent)), new.quota.limits().into(), change).await?
        };
        let (used, policy) = (self.quota_usage(&record.name), self.tenant_policy(&record.name));
        Ok(WithEtag::created(write.dry_run, record.revision, Tenant { used, policy, ..record.into() }))
    }

    async fn write_tenant(
        &self,
        write: &Write,
        name: Name,
        parent: Option<Name>,
        quota: Quota,
    ) -> Result<TenantRecord> {
        let (tenant, parent_name) = (name.clone(), parent.clone());
        let command = match quota.later.volume_bytes {
            None => Command::CreateTenant { name: tenant, parent: parent_name, quota },
            Some(volume_bytes) => Command::Volume(Box::new(VolumeCommand::CreateTenantWithVolumeQuota {
                name: tenant,
                parent: parent_name,
                quota,
                volume_bytes,
            })),
        };
        let outcome = self.requests.write(write, command).await?;
        let found = self.cluster.ledger().read(|state| state.tenants.get(&name).cloned());
        let found = found.map(|record| self.cluster.ledger().as_written(&outcome, record));
        Ok(found.unwrap_or(TenantRecord { name, parent, quota, created_ms: self.cluster.now_ms(), revision: 0 }))
    }

    async fn purge_tenant(self: Arc<Self>, api: ApiState, write: Write, tenant: TenantPath) -> Result<Accepted> {
        let name = api.authorize_tenant(&write.caller, &tenant)?;
        Ok(Accepted(crate::purge::start(&self.requests, &write, &name).await?.into()))
    }

    async fn delete_tenant(self: Arc<Self>, api: ApiState, write: Write, tenant: TenantPath) -> Result<StatusCode> {
        let name = &api.authorize_tenant(&write.caller, &tenant)?;
        if self.cluster.ledger().read(|state| has_only_default_network(state, name)) {
            let network = DEFAULT_NETWORK.parse().expect("the default network name is valid");
            let command = Command::DeleteNetwork { tenant: name.clone(), name: network, expected_revision: None };
            let write = Write { idempotency: None, ..write.clone() };
            self.requests.write(&write, command).await?;
            if write.dry_run {
                return Ok(StatusCode::NO_CONTENT);
            }
        }
        let command = Command::DeleteTenant { name: name.clone(), expected_revision: write.if_revision };
        let has_tokens =
            self.cluster.ledger().read(|state| state.api_tokens.values().any(|it| it.tenant.as_ref() == Some(name)));
        if has_tokens {
            crate::revocation::write_and_confirm(&self.requests, &write, command).await?;
        } else {
            self.requests.write(&write, command).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    }
}

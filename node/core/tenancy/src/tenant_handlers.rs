//! Admin API handlers that read and update tenants, and the operators' setting for automatic balancing.

use std::sync::{Arc, Weak};

use fabric::limits::BALANCE_AFTER_MS;
use fabric::model::TenantRecord;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, TenantPolicyChange, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{BalanceNodes, ItemResponse, List, Tenant, UpdateTenant};

use crate::handle::Tenancy;

pub(crate) fn routes(handle: &Weak<Tenancy>) -> Vec<Route> {
    vec![
        bind_method(ops::ListTenants, handle, Tenancy::handle_list_tenants),
        bind_method(ops::GetTenant, handle, Tenancy::handle_get_tenant),
        bind_method(ops::UpdateTenant, handle, Tenancy::handle_update_tenant),
        bind_method(ops::SetAutoBalance, handle, Tenancy::handle_set_auto_balance),
    ]
}

impl Tenancy {
    fn tenant_view(&self, record: TenantRecord) -> Tenant {
        Tenant { used: self.quota_usage(&record.name), policy: self.tenant_policy(&record.name), ..record.into() }
    }

    async fn handle_list_tenants(self: Arc<Self>, read: Read, query: Query) -> Result<Json<List<Tenant>>> {
        require_operator_or_tenant(&read.caller)?;
        let page = self.list_tenants(&read, &query).await?;
        let items = page.items.iter().map(|record| self.tenant_view(record.clone())).collect();
        let list = List { items, ..List::<Tenant>::from_page(page, |record| record.name.to_string()) };
        Ok(Json(list))
    }

    async fn handle_get_tenant(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        tenant: TenantPath,
    ) -> Result<WithEtag<ItemResponse<Tenant>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let one = self.tenant(&read, &tenant).await?;
        let mut response: ItemResponse<Tenant> = ItemResponse::from_one(one);
        response.item.used = self.quota_usage(&tenant);
        response.item.policy = self.tenant_policy(&tenant);
        Ok(WithEtag::ok(response.item.revision, response))
    }

    async fn handle_update_tenant(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(update): JsonBody<UpdateTenant>,
    ) -> Result<WithEtag<Tenant>> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        let limits = update.changed_limits().map_err(|error| invalid_json(&error))?;
        let mut change = TenantPolicyChange::parse(update.limits, [update.ports, update.reach], update.guarded)?;
        change.require_dedicated = update.require_dedicated;
        change.allow_builds = update.allow_builds;
        let record = match change {
            change if change == TenantPolicyChange::default() => {
                self.set_tenant_limits(&write, &tenant, limits).await?
            }
            change => self.change_tenant_policy(&write, (&tenant, None), limits, change).await?,
        };
        Ok(WithEtag::ok(record.revision, self.tenant_view(record)))
    }

    async fn handle_set_auto_balance(
        self: Arc<Self>,
        write: Write,
        JsonBody(request): JsonBody<BalanceNodes>,
    ) -> Result<Json<BalanceNodes>> {
        require_operator(&write.caller)?;
        // Do not leave validation to the ledger: for a repeated idempotency key it returns the earlier result without
        // checking the new value.
        if let Some(after_ms) = request.after_ms.filter(|after_ms| !BALANCE_AFTER_MS.contains(after_ms)) {
            return Err(Failure::invalid("after_ms", after_ms, "1 second to 1 day"));
        }
        self.set_auto_balance(&write, request.after_ms).await?;
        Ok(Json(request))
    }
}

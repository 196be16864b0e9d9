//! Tenant policy of the fake node. Nothing is stored.

use super::*;
use crate::types::TenantPolicy;

#[async_trait]
impl TenantPolicyBackend for Fake {
    fn tenant_policy(&self, _: &Name) -> TenantPolicy {
        TenantPolicy::default()
    }
    fn payer(&self, _: &Name) -> Option<Name> {
        None
    }

    fn limit_scope(&self, tenant: &Name) -> LimitScope {
        LimitScope { name: tenant.clone(), per_second: None }
    }
    async fn throttle_service_request(&self, _: &Name) -> Result<()> {
        Ok(())
    }
    async fn change_tenant_policy(
        &self,
        write: &Write,
        (tenant, _): (&Name, Option<Option<Name>>),
        quota: Vec<Limit>,
        _: TenantPolicyChange,
    ) -> Result<TenantRecord> {
        self.set_tenant_limits(write, tenant, quota).await
    }
}

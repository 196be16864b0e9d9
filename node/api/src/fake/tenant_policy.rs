//! Tenant policy of the fake node. Nothing is stored.

use super::*;
use crate::types::{DomainProof, OwnedDomain, TenantPolicy};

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
    async fn dedicate_node(&self, _: &Write, _: &str, _: Option<Name>) -> Result<Vec<String>> {
        Ok(Vec::new())
    }
    async fn owned_domains(&self, _: &Read, _: &Name, query: &Query) -> Result<Page<OwnedDomain>> {
        Ok(paginate(std::iter::empty(), query))
    }
    async fn claim_domain(&self, _: &Write, _: &Name, host: &str) -> Result<OwnedDomain> {
        Ok(OwnedDomain {
            unicode: None,
            name: host.to_owned(),
            proof: DomainProof::Granted,
            created_ms: 1,
            lapsed_ms: None,
        })
    }
    async fn release_domain(&self, _: &Write, _: &Name, _: &str) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl AuditBackend for Fake {
    async fn export_audit_log(&self) -> Result<BoxStream<'static, std::io::Result<axum::body::Bytes>>> {
        Ok(Box::pin(futures_util::stream::empty()))
    }
}

//! Settings of the fake node. Nothing is stored.

use super::*;
use crate::types::QuotaUsage;

#[async_trait]
impl SettingBackend for Fake {
    fn quota_usage(&self, _: &Name) -> QuotaUsage {
        QuotaUsage { machines: 2, memory_bytes: 3 << 30, ..QuotaUsage::default() }
    }
    async fn set_tenant_limits(&self, _: &Write, tenant: &Name, limits: Vec<Limit>) -> Result<TenantRecord> {
        let mut quota = Quota { machines: Some(9), ..Quota::default() };
        limits.into_iter().for_each(|limit| quota.set(limit));
        Ok(TenantRecord { name: tenant.clone(), parent: None, quota, created_ms: 1, revision: 2 })
    }
    async fn set_auto_balance(&self, _: &Write, _: Option<u64>) -> Result<()> {
        Ok(())
    }
}

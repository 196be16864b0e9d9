//! Backend trait for operator settings.

use async_trait::async_trait;
use fabric::model::{Limit, Name, TenantRecord};

use super::{Result, Write};
use crate::types::QuotaUsage;

/// Tenant limits and node balancing.
#[async_trait]
pub trait SettingBackend: Send + Sync {
    /// A tenant's quota usage, according to the local replica.
    fn quota_usage(&self, tenant: &Name) -> QuotaUsage;
    /// Changes a tenant's limits.
    async fn set_tenant_limits(&self, write: &Write, tenant: &Name, limits: Vec<Limit>) -> Result<TenantRecord>;
    /// Enables automatic balancing, which starts once node load has been uneven for `after_ms`. `None` disables it.
    async fn set_auto_balance(&self, write: &Write, after_ms: Option<u64>) -> Result<()>;
}

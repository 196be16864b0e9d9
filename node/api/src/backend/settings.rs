//! The interface between the admin port and the settings that operators make.

use async_trait::async_trait;
use fabric::model::{Limit, Name, TenantRecord};

use super::{Result, Write};
use crate::types::QuotaUsage;

/// Limits of tenants, and the balancing of nodes, as the admin port uses them.
#[async_trait]
pub trait SettingBackend: Send + Sync {
    /// The part of its limits that a tenant uses, as far as this node knows.
    fn quota_usage(&self, tenant: &Name) -> QuotaUsage;
    /// Changes a tenant's limits.
    async fn limit_tenant(&self, write: &Write, tenant: &Name, limits: Vec<Limit>) -> Result<TenantRecord>;
    /// Has the cluster balance its nodes by itself once they have been uneven for `after_ms` milliseconds; none ends
    /// that.
    async fn balance_after(&self, write: &Write, after_ms: Option<u64>) -> Result<()>;
}

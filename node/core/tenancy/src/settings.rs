//! Admin API for operator settings: tenant limits and automatic balancing.

use fabric::model::{Limit, Name, TenantRecord};
use raft_store::command::{Command, SettingCommand};
use raft_store::state::Usage;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::QuotaUsage;

use crate::handle::Tenancy;

fn setting_command(action: SettingCommand) -> Command {
    Command::Setting(Box::new(action))
}

impl Tenancy {
    /// A tenant's quota usage, according to the local replica.
    pub fn quota_usage(&self, tenant: &Name) -> QuotaUsage {
        let usage = self.cluster.ledger().read(|state| state.usage(tenant));
        let Usage { cpu_millis, memory_bytes, machines, volume_bytes } = usage;
        QuotaUsage { cpu_millis, memory_bytes, machines, volume_bytes }
    }

    /// Changes a tenant's limits.
    pub async fn set_tenant_limits(&self, write: &Write, tenant: &Name, limits: Vec<Limit>) -> Result<TenantRecord> {
        let (name, expected_revision) = (tenant.clone(), write.if_revision);
        let outcome = self
            .requests
            .write(
                write,
                setting_command(SettingCommand::Quota { tenant: name, limits: limits.clone(), expected_revision }),
            )
            .await?;
        let found = self.cluster.ledger().read(|state| state.tenants.get(tenant).cloned());
        let found = found.map(|record| self.cluster.ledger().as_written(&outcome, record));
        let mut record = found.ok_or_else(|| Failure::not_found("tenant", tenant))?;
        // After a dry run the record still has the old limits.
        limits.into_iter().for_each(|limit| record.quota.set(limit));
        Ok(record)
    }

    /// Enables automatic balancing, which starts once node load has been uneven for `after_ms`. `None` disables it.
    pub async fn set_auto_balance(&self, write: &Write, after_ms: Option<u64>) -> Result<()> {
        self.requests.write(write, setting_command(SettingCommand::Balance { after_ms })).await.map(drop)
    }
}

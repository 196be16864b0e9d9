//! The limits that this node applies to tenants' writes, operations and sessions.

use std::time::Duration;

use fabric::Code;
use fabric::model::{Bound, MachineRecord, Name};
use raft_store::command::{Command, MachineAccess, TenantPolicyCommand};
use smartnode_api_types::backend::{Caller, LimitScope, Result, Rights};
use smartnode_api_types::failure::Failure;

use super::Requests;

/// A tenant's write rate is its request rate divided by this.
const REQUESTS_PER_WRITE: u64 = 10;
/// How long to wait for a session's audit entry. The session then starts anyway, so that users can reach their machines
/// during a ledger outage.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(1);

pub fn rate_exceeded(kind: &str, per_second: u64) -> Failure {
    Failure::new(Code::Busy, format!("too many {kind}s: the tenant's `requests` limit allows {per_second} per second"))
        .hint("retry in a few seconds")
}

impl Requests {
    pub fn limit_scope(&self, tenant: &Name) -> LimitScope {
        self.cluster.ledger().read(|state| {
            let name = state.root_tenant(tenant);
            LimitScope { per_second: state.limit_of(&name, Bound::Requests, true), name }
        })
    }

    /// The top-level tenant whose limits apply to a caller. `None` for operators.
    pub fn limit_scope_of(&self, caller: &Caller) -> Option<LimitScope> {
        match &caller.rights {
            Rights::Tenant(tenant) => Some(self.limit_scope(tenant)),
            _ => None,
        }
    }

    /// Waits until a caller may write to the ledger again.
    pub async fn throttle_write(&self, caller: &Caller) -> Result<()> {
        let Some(LimitScope { name, per_second: Some(requests) }) = self.limit_scope_of(caller) else { return Ok(()) };
        let per_second = (requests / REQUESTS_PER_WRITE).max(1);
        if self.write_limiter.wait(&name, per_second).await { Ok(()) } else { Err(rate_exceeded("write", per_second)) }
    }

    /// Refuses a new operation if the caller's tenant is at its limit.
    pub fn check_operation_limit(&self, caller: &Caller) -> Result<()> {
        let Some(LimitScope { name, .. }) = self.limit_scope_of(caller) else { return Ok(()) };
        Ok(self.operations.check_share(|tenant| self.is_within_tenant(tenant, &name))?)
    }

    /// Authorizes a session in a machine, and audits it if the caller uses a token.
    pub async fn admit_session(&self, caller: &Caller, record: &MachineRecord, by: MachineAccess) -> Result<()> {
        if caller.rights != Rights::Operator && by != MachineAccess::Forward && record.spec.options.is_privileged() {
            return Err(Failure::denied("only operators can access a machine with host devices or added capabilities"));
        }
        if caller.rights != Rights::Operator && record.spec.options.builder {
            self.cluster.ledger().read(|state| state.check_builds(&record.tenant))?;
        }
        if caller.token.is_some() && caller.fence.is_none() {
            self.throttle_write(caller).await?;
            let action = TenantPolicyCommand::AuditAccess {
                tenant: record.tenant.clone(),
                machine: record.name.clone(),
                method: by,
            };
            let audit = self.cluster.ledger().write(self.actor(caller)?, None, Command::TenantPolicy(Box::new(action)));
            if !tokio::time::timeout(AUDIT_TIMEOUT, audit).await.is_ok_and(|result| result.is_ok()) {
                tracing::warn!(who = caller.subject, machine = %record.name, ?by, "failed to record a session in the audit log");
            }
        }
        Ok(())
    }
}

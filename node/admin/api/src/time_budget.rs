//! Charges the CPU time of requests to the caller's tenant. A request rate alone does not bound it, since one request
//! can cost a hundred times as much as another.

use std::time::Duration;

use fabric::Code;
use fabric::model::Name;
use netvirt::budget::Account;

use crate::failure::Failure;
use crate::hooks::ApiHooks;

/// Estimated CPU time that a ledger write causes outside its request, in Raft and in the controllers.
pub(crate) const WRITE_COST: Duration = Duration::from_millis(4);
/// Requests that would wait longer for their tenant's budget are rejected.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Waits until the tenant has CPU time left, and returns the account to charge.
pub(crate) async fn admit(hooks: &ApiHooks, tenant: &Name) -> Result<Account, Failure> {
    let account = hooks.budgets.account(hooks.limits.payer(tenant).as_ref());
    tokio::time::timeout(WAIT_MAX, account.admit()).await.map_err(|_| {
        Failure::new(Code::Busy, "this tenant has used up its API time on this node")
            .hint("retry in a few seconds, with fewer concurrent requests")
    })?;
    Ok(account)
}

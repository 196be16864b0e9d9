//! Divides the ACME account's order rate limit among tenants.
//!
//! Orders are recorded separately from certificates, so deleting a certificate or sub-tenant does not refund them.

use std::sync::Arc;

use fabric::model::Name;
use fabric::{Code, Refusal, reason};

use super::resources::Resource;
use super::shares::share_of;
use super::{AcmeOrdersV1, State};

/// Let's Encrypt allows 300 orders per account in this window.
const WINDOW_MS: u64 = 3 * 3_600_000;
/// Maximum orders per window for all tenants combined. The rest is reserved for operators.
const ALL_TENANTS_ORDERS_MAX: u64 = 270;

impl State {
    /// The top-level tenant whose share is charged for the orders of `tenant`. `None` if only operators use the tenant,
    /// meaning that it is unrestricted and has no API tokens.
    fn acme_payer(&self, tenant: &Name) -> Option<Name> {
        let root = self.root_tenant(tenant);
        let is_restricted = self.bounds_of(tenant).is_some_and(|bounds| bounds.is_restricted);
        (self.enforces_shares() && (is_restricted || self.tally(&root)[Resource::ApiTokens] > 0)).then_some(root)
    }

    fn recent_acme_orders(&self) -> impl Iterator<Item = &(Name, u64)> {
        let orders = self.metering.acme_orders.0.iter();
        orders.filter(|(_, stamp_ms)| self.settings.at_ms.saturating_sub(*stamp_ms) < WINDOW_MS)
    }

    pub(super) fn check_acme_share(&self, tenant: &Name) -> Result<(), Refusal> {
        let Some(root) = self.acme_payer(tenant) else { return Ok(()) };
        let used = self.recent_acme_orders().filter(|(payer, _)| *payer == root).count() as u64;
        let share = share_of(ALL_TENANTS_ORDERS_MAX, self.recent_acme_orders().count() as u64 - used);
        if used < share {
            return Ok(());
        }
        let message = reason!(AcmeShare, root, used, share);
        Err(Refusal::new(Code::Limit, message))
    }

    /// Charges an order to the tenant's share. Fails if the share is used up.
    pub(super) fn charge_acme_order(&mut self, tenant: &Name) -> Result<(), Refusal> {
        self.check_acme_share(tenant)?;
        if let Some(root) = self.acme_payer(tenant) {
            let orders = self.recent_acme_orders().cloned().chain([(root, self.settings.at_ms)]).collect();
            self.metering.acme_orders = Arc::new(AcmeOrdersV1(orders));
        }
        Ok(())
    }
}

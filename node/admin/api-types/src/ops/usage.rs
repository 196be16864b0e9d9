//! Operations on usage reports, prices, budgets and credits.

use super::content::{Empty, Json};
use super::options::{ReadOptions, TenantScope, WriteOptions};
use super::permission::{MANAGE, OPERATOR_ONLY, VIEW, allow};
use crate::types;

operations! {
    tag: "usage";

    /// Get tenants' usage and cost for a month.
    GetUsage() = GET "/v1/usage" {
        id: "report", permission: allow("see", "usage", VIEW), options: [ReadOptions, TenantScope], query: MonthQuery,
        request: Empty, response: 200 Json<types::UsageReport>,
    }

    /// Set the prices that apply starting in the given month. Operators only.
    SetPrices() = PUT "/v1/prices" {
        id: "set_prices", permission: allow("update", "price", OPERATOR_ONLY), options: [WriteOptions],
        query: MonthQuery,
        request: Json<types::Prices>, response: 200 Json<types::Prices>,
    }

    /// Set a tenant's budget. A tenant cannot change a budget set by a parent tenant or an operator.
    SetBudget(tenant: &str) = PUT "/v1/tenants/{tenant}/budget" {
        id: "set_budget", permission: allow("update", "budget", MANAGE), options: [WriteOptions],
        request: Json<types::SetBudget>, response: 200 Json<types::SetBudget>,
    }

    /// Delete a tenant's budget.
    DeleteBudget(tenant: &str) = DELETE "/v1/tenants/{tenant}/budget" {
        id: "delete_budget", permission: allow("update", "budget", MANAGE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Deduct an amount from a tenant's bill for a month. Operators only.
    AddCredit(tenant: &str) = POST "/v1/tenants/{tenant}/credits" {
        id: "add_credit", permission: allow("add", "credit", OPERATOR_ONLY), options: [WriteOptions],
        query: MonthQuery,
        request: Json<types::AddCredit>, response: 200 Json<types::Credit>,
    }

    /// Delete a credit. Operators only.
    DeleteCredit(id: &str = "Credit id") = DELETE "/v1/credits/{id}" {
        id: "delete_credit", permission: allow("delete", "credit", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }
}

parameters! {
    /// The month of a usage report, of prices or of a credit.
    pub struct MonthQuery {
        /// Month, such as `2026-12`. Default: the current month
        Optional MONTH: &str = "month";
    }
}

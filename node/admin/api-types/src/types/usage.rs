//! Usage, prices and budgets. Money is counted in millionths of the currency.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A price list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Prices {
    /// Three capital letters, such as `EUR`.
    pub currency: String,
    /// Unit price by meter; omitted meters are free. The meters are `machine` (hour), `cpu-reserved` and `cpu-used`
    /// (core-hour), `memory-reserved`, `memory-used`, `disk` and `copies` (GiB-hour), `traffic` (GiB), `requests`
    /// (million).
    pub price_micros: BTreeMap<String, u64>,
}

/// The usage of one resource on one meter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageLine {
    /// The billed tenant, shown as `acme (deleted)` if it no longer exists.
    pub tenant: String,
    /// The compose project that the resource belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// `machine`, `service`, `volume` or `domain`.
    pub kind: String,
    /// Resource name.
    pub name: String,
    /// Meter name.
    pub meter: String,
    /// Amount used.
    pub quantity: f64,
    /// Unit of `quantity`.
    pub unit: String,
    /// The price of a unit.
    pub price_micros: u64,
    /// Total cost.
    pub cost_micros: u64,
}

/// The value of a machine's `waiting` field while a budget keeps it stopped.
pub const BUDGET_EXHAUSTED: &str = "monthly budget is exhausted";

/// The monthly budget of a tenant and its subtenants.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetBudget {
    /// The amount. Alarms fire at 80 % and 100 %.
    pub budget_micros: u64,
    /// Stop the tenant's and its subtenants' machines at 100 %, until the budget is raised or the month ends.
    #[serde(default)]
    pub stop: bool,
}

/// A budget, and how much of it is used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Budget {
    /// Tenant name.
    pub tenant: String,
    /// The amount.
    pub budget_micros: u64,
    /// Spent in the month of the report, after credits.
    pub cost_micros: u64,
    /// Whether machines stop when the budget is exhausted.
    pub stop: bool,
}

/// A period in which some of a tenant's usage is not billed.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageGap {
    /// The tenant, named as in the usage lines.
    pub tenant: String,
    /// Start of the period, Unix milliseconds.
    pub start_ms: u64,
    /// End of the period, Unix milliseconds.
    pub end_ms: u64,
    /// `node-lost`: a node failed before it stored this usage. `superseded`: a machine on a disconnected node was
    /// replaced or deleted. `pending`: a node is unreachable or has no leader, and may still report this usage.
    pub cause: String,
}

/// A request for a credit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddCredit {
    /// The amount, in the currency of the month's price list.
    pub credit_micros: u64,
    /// One line of at most 200 bytes. The tenant can read it.
    pub reason: String,
}

/// An amount that an operator has deducted from a tenant's bill.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Credit {
    /// Credit id.
    pub id: String,
    /// The tenant, named as in the usage lines.
    pub tenant: String,
    /// The month of the bill, such as `2026-12`.
    pub month: String,
    /// The amount.
    pub credit_micros: u64,
    /// The operator's reason.
    pub text: String,
}

/// The usage of a month.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageReport {
    /// The month in UTC, such as `2026-12`.
    pub month: String,
    /// The prices of that month; absent without a price list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prices: Option<Prices>,
    /// Line items, sorted by tenant, kind, name and meter.
    pub lines: Vec<UsageLine>,
    /// The sum of the lines, before credits.
    pub cost_micros: u64,
    /// Credits, sorted by tenant.
    #[serde(default)]
    pub credits: Vec<Credit>,
    /// The sum of the credits. The amount due is `cost_micros` minus this.
    #[serde(default)]
    pub credit_micros: u64,
    /// Periods with unbilled usage, sorted by tenant and start.
    #[serde(default)]
    pub gaps: Vec<UsageGap>,
    /// The current budgets of these tenants.
    pub budgets: Vec<Budget>,
    /// A node did not respond, so its most recent usage may be missing.
    #[serde(serialize_with = "crate::freshness::serialize_partial")]
    pub partial: bool,
    /// Usage from this time on (Unix milliseconds) is provisional: a majority of voters may lack it, so the loss of a
    /// node could remove it from the bill. Absent if all usage in the report is final.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional_since_ms: Option<u64>,
    /// Hours of this month whose usage was lost when the cluster was restored from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_hours: Option<u32>,
}

/// Formats millionths as a decimal number with at least two decimal places.
pub fn format_money(micros: u64) -> String {
    let fraction = format!("{:06}", micros % 1_000_000);
    format!("{}.{:0<2}", micros / 1_000_000, fraction.trim_end_matches('0'))
}

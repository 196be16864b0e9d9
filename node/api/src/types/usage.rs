//! Usage, prices and budgets. Money is counted in millionths of the currency.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A price list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Prices {
    /// Three capital letters, such as `EUR`.
    pub currency: String,
    /// By meter, the price of one unit; what is missing is free. The meters are `machine` (hour), `cpu-reserved` and `cpu-used`
    /// (core-hour), `memory-reserved`, `memory-used`, `disk` and `copies` (GiB-hour), `traffic` (GiB), `requests` (million).
    pub price_micros: BTreeMap<String, u64>,
}

/// What one thing has used of one meter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct UsageLine {
    /// Who pays; `acme (deleted)` for a tenant that is gone.
    pub tenant: String,
    /// `machine`, `service`, `volume` or `domain`.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// What was counted.
    pub meter: String,
    /// How much.
    pub quantity: f64,
    /// Of what.
    pub unit: String,
    /// The price of a unit.
    pub price_micros: u64,
    /// The price of all.
    pub cost_micros: u64,
}

/// What a tenant and those below it may spend in a month.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetBudget {
    /// The amount. Alarms begin at 80 % and at 100 % of it.
    pub budget_micros: u64,
    /// Stop their machines at 100 %, until the budget is raised or the month ends.
    #[serde(default)]
    pub stop: bool,
}

/// A budget, and how much of it is used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Budget {
    /// Whose.
    pub tenant: String,
    /// The amount.
    pub budget_micros: u64,
    /// Spent in the month of the report.
    pub cost_micros: u64,
    /// Machines stop when it is used up.
    pub stop: bool,
}

/// The usage of a month.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct UsageReport {
    /// Such as `2026-12`, by UTC.
    pub month: String,
    /// The prices of that month; absent without a price list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prices: Option<Prices>,
    /// By tenant, kind, name and meter.
    pub lines: Vec<UsageLine>,
    /// The sum of the lines.
    pub cost_micros: u64,
    /// The present budgets of these tenants.
    pub budgets: Vec<Budget>,
    /// A node has not answered, so its last hours may be missing.
    pub partial: bool,
    /// Hours of this month whose usage was lost when the cluster was restored from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_hours: Option<u32>,
}

/// Millionths as a decimal number, with two digits behind the point or as many as it needs.
pub fn format_money(micros: u64) -> String {
    let fraction = format!("{:06}", micros % 1_000_000);
    format!("{}.{:0<2}", micros / 1_000_000, fraction.trim_end_matches('0'))
}

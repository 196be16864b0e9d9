//! Price lists, budgets, credits and usage reports.

use fabric::model::{Amounts, Name, UsageRecord, format_month};

use super::{Stored, put_or_delete, stored, wrap};
pub use crate::command::CreditV1 as Credit;
use crate::command::{Command, Policy, PolicyCommand, PolicyKey, PolicyKind};
use crate::state::{PolicyRecord, State};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prices {
    pub currency: String,
    /// Unit price of each meter, in millionths of the currency.
    pub micros: Amounts,
}

/// The monthly spending limit of a tenant and its descendants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    pub micros: u64,
    pub stops_machines: bool,
}

fn read_prices(record: &PolicyRecord) -> Option<Prices> {
    let Policy::Prices { currency, micros } = &record.policy else { return None };
    Some(Prices { currency: currency.clone(), micros: *micros })
}

fn budget_key(tenant: &Name) -> PolicyKey {
    PolicyKey::new(PolicyKind::Budget, Some(tenant), "")
}

fn read_budget(record: &PolicyRecord) -> Option<Stored<'_, Budget>> {
    let Policy::Budget { micros, stops_machines } = record.policy else { return None };
    Some(stored(record, Budget { micros, stops_machines }))
}

impl State {
    /// The prices in effect for a month.
    pub fn prices_in(&self, month: u32) -> Option<Prices> {
        let month = format_month(month);
        read_prices(self.policies_of(PolicyKind::Prices).take_while(|list| list.key.name <= month).last()?)
    }

    /// The price list that starts last, which may be in the future.
    pub fn latest_prices(&self) -> Option<Prices> {
        read_prices(self.policies_of(PolicyKind::Prices).last()?)
    }

    pub fn budget(&self, tenant: &Name) -> Option<Stored<'_, Budget>> {
        read_budget(self.policies.get(&budget_key(tenant))?)
    }

    pub fn budgets(&self) -> impl Iterator<Item = Stored<'_, Budget>> {
        self.policies_of(PolicyKind::Budget).filter_map(|record| read_budget(record))
    }

    /// The credits of all months, with their ids.
    pub fn credits(&self) -> impl Iterator<Item = (&str, &Credit)> {
        self.policies_of(PolicyKind::Credit).filter_map(|record| {
            let Policy::Credit(credit) = &record.policy else { return None };
            Some((record.key.name.as_str(), &**credit))
        })
    }

    /// The id of a credit whose currency would change with a price list in `currency` that starts in `first_month`.
    pub fn credit_blocking_currency(&self, first_month: u32, currency: &str) -> Option<&str> {
        let starts: Vec<&str> = self.policies_of(PolicyKind::Prices).map(|list| list.key.name.as_str()).collect();
        let changes = |month: u32| {
            list_covers(first_month, month, &starts)
                && self.prices_in(month).is_some_and(|list| list.currency != currency)
        };
        self.credits().find(|(_, credit)| changes(credit.month)).map(|(id, _)| id)
    }
}

/// Whether a price list that starts in `first_month` applies to `month`, given the first months of all lists.
fn list_covers(first_month: u32, month: u32, starts: &[&str]) -> bool {
    let (first, month) = (format_month(first_month), format_month(month));
    first <= month && !starts.iter().any(|start| first.as_str() < *start && *start <= month.as_str())
}

pub fn set_prices(first_month: u32, Prices { currency, micros }: Prices) -> Command {
    let key = PolicyKey::new(PolicyKind::Prices, None, &format_month(first_month));
    put_or_delete(key, Some(Policy::Prices { currency, micros }))
}

/// Sets or deletes a tenant's budget.
pub fn set_budget(tenant: &Name, budget: Option<Budget>) -> Command {
    let policy = budget.map(|Budget { micros, stops_machines }| Policy::Budget { micros, stops_machines });
    put_or_delete(budget_key(tenant), policy)
}

/// Adds or deletes a credit.
pub fn set_credit(id: &str, credit: Option<Credit>) -> Command {
    put_or_delete(PolicyKey::new(PolicyKind::Credit, None, id), credit.map(Box::new).map(Policy::Credit))
}

/// See [`PolicyCommand::Usage`].
pub fn report_usage(batch: u64, records: Vec<UsageRecord>) -> Command {
    wrap(PolicyCommand::Usage { batch, records })
}

/// See [`PolicyCommand::ReleaseUsage`].
pub fn release_usage(export: u64) -> Command {
    wrap(PolicyCommand::ReleaseUsage { export })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_price_list_covers_credits_until_the_next_list() {
        let starts = ["2026-11", "2027-01", "2027-03"];
        let covered = [202612, 202701, 202702, 202703].map(|month| list_covers(202701, month, &starts));
        assert_eq!(covered, [false, true, true, false]);
    }
}

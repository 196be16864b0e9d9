//! Builds a month's usage report and budget status from stored totals, checkpoints, unsent records and credits.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Amounts, Meter, Name, add_amounts, format_month};
use fabric::{NodeId, Refusal, wire};
use raft_store::command::PolicyStatus;
use raft_store::policies::billing;
use raft_store::state::{BillKey, BillLineV1, OVERFLOW_NAME, State, TENANT_LINES_MAX};
use smartnode_api_types::types::{Budget, Credit, Prices, UsageGap, UsageLine, UsageReport, format_money};
use smartnode_cluster::{MergeStore, StoreEntry};

use super::stored::OpenUsageV1;
use super::{accounts, stored};
use crate::state::usage::UsageBatchV1;
use crate::state::usage::coverage::{GapCauseV1, LOSS_MS_MAX, UsageGapV1};

/// Budget percentages at which an alert fires.
const THRESHOLDS: [u64; 2] = [100, 80];
/// A responding node whose usage ends this long ago is holding some, since it samples every 10 seconds.
const PENDING_AFTER_MS: u64 = 25_000;

/// The usage of a month.
pub(crate) struct Bill<'a> {
    state: &'a State,
    month: u32,
    tenant: Option<&'a Name>,
    pub(super) lines: BTreeMap<BillKey, Amounts>,
    prices: Amounts,
    gaps: BTreeSet<UsageGap>,
    /// The stored checkpoints by writer, without their lines.
    checkpoints: BTreeMap<String, OpenUsageV1>,
}

/// Joins a tenant's overlapping gaps of one cause, as when several nodes were cut off together.
fn merge_gaps(gaps: &BTreeSet<UsageGap>) -> Vec<UsageGap> {
    let (mut merged, mut latest) = (Vec::<UsageGap>::new(), BTreeMap::<(&str, &str), usize>::new());
    for gap in gaps {
        let key = (gap.tenant.as_str(), gap.cause.as_str());
        match latest.get(&key).map(|at| &mut merged[*at]).filter(|last| gap.start_ms <= last.end_ms) {
            Some(last) => last.end_ms = last.end_ms.max(gap.end_ms),
            None => {
                latest.insert(key, merged.len());
                merged.push(gap.clone());
            }
        }
    }
    merged
}

impl<'a> Bill<'a> {
    /// An empty bill for `tenant` and its descendants, or for all tenants if `None`.
    pub(crate) fn new(state: &'a State, month: u32, tenant: Option<&'a Name>) -> Self {
        let prices = state.prices_in(month).map(|it| it.micros).unwrap_or_default();
        Bill {
            state,
            month,
            tenant,
            lines: BTreeMap::new(),
            prices,
            gaps: BTreeSet::new(),
            checkpoints: BTreeMap::new(),
        }
    }

    fn includes(&self, tenant: &str) -> bool {
        self.tenant.is_none_or(|root| tenant.parse::<Name>().is_ok_and(|owner| self.state.is_within(&owner, root)))
    }

    fn add(&mut self, key: BillKey, amounts: &Amounts) {
        if key.month == self.month && self.includes(&key.tenant) {
            add_amounts(self.lines.entry(key).or_default(), amounts);
        }
    }

    fn add_gap(&mut self, affected: Vec<String>, start_ms: u64, end_ms: u64, cause: &str) {
        for account in affected {
            let tenant = accounts::billed_tenant(self.state, account);
            if self.includes(&tenant) {
                self.gaps.insert(UsageGap { tenant, start_ms, end_ms: end_ms.max(start_ms), cause: cause.to_owned() });
            }
        }
    }

    /// Adds an entry that is not a node's totals. Lines count if their batch follows `billed`.
    fn add_checkpoint_entry(&mut self, entry: &StoreEntry, billed: u64) {
        if let Ok(mut open) = wire::decode::<OpenUsageV1>(&entry.value) {
            for (batch, BillLineV1(key, amounts)) in std::mem::take(&mut open.lines) {
                if batch > billed {
                    self.add(accounts::billed_key(self.state, key), &amounts);
                }
            }
            self.checkpoints.insert(stored::parse_key(&entry.key).1.to_owned(), open);
        } else if let Ok(gap) = wire::decode::<UsageGapV1>(&entry.value) {
            let cause = match gap.cause {
                GapCauseV1::NodeLost => "node-lost",
                GapCauseV1::Superseded => "superseded",
            };
            self.add_gap(gap.tenants, gap.start_ms, gap.end_ms, cause);
        }
    }

    /// Adds a gap after the last checkpoint of each node that was removed, is `silent`, or holds usage.
    pub(crate) fn mark_incomplete_nodes(&mut self, silent: &[NodeId], now_ms: u64) {
        for (writer, OpenUsageV1 { confirmed_ms, accounts, .. }) in std::mem::take(&mut self.checkpoints) {
            let Ok(node) = writer.parse::<NodeId>() else { continue };
            if !self.state.nodes.contains_key(&node) {
                self.add_gap(accounts, confirmed_ms, confirmed_ms.saturating_add(LOSS_MS_MAX).min(now_ms), "node-lost");
            } else if silent.contains(&node) || now_ms.saturating_sub(confirmed_ms) > PENDING_AFTER_MS {
                self.add_gap(accounts, confirmed_ms, now_ms, "pending");
            }
        }
    }

    /// Adds all usage. Returns whether the store was current. The ledger must have been read after `unsent` was
    /// collected, or a batch sent in between would be missed. A node's unsent usage replaces its checkpoint.
    pub(crate) async fn load(
        &mut self,
        store: &MergeStore,
        unsent: &[(NodeId, UsageBatchV1)],
        now_ms: u64,
    ) -> Result<bool, Refusal> {
        let state = self.state;
        state.metering.lines_in_month(self.month).for_each(|(key, amounts)| self.add(key.clone(), amounts));
        let mut last_batches = BTreeMap::<String, u64>::new();
        let mut reader = store.reader(&stored::month_prefix(self.month)).await?;
        let responded: BTreeSet<String> = unsent.iter().map(|(node, _)| node.to_string()).collect();
        while let Some(page) = reader.next_page().await? {
            for entry in page {
                let writer = stored::parse_key(&entry.key).1;
                let last = last_batches.entry(writer.to_owned()).or_default();
                // A node's totals sort before its other entries.
                if !stored::is_totals(&entry.key) {
                    if !responded.contains(writer) {
                        self.add_checkpoint_entry(&entry, stored::in_ledger(state, writer).max(*last));
                    }
                    continue;
                }
                *last = entry.version.max(*last);
                for BillLineV1(key, amounts) in stored::lines_of(state, &entry) {
                    self.add(accounts::billed_key(state, key), &amounts);
                }
            }
        }
        for (node, UsageBatchV1(batch, records)) in unsent {
            let billed = state.metering.last_batches.get(node).max(last_batches.get(&node.to_string()));
            for record in records.iter().filter(|_| Some(batch) > billed) {
                self.add(accounts::billed_key(state, accounts::stored_key(state, record, now_ms)), &record.amounts);
            }
        }
        Ok(reader.is_current)
    }

    /// Combines each tenant's resources beyond the limit, which each node applies only to its own totals.
    pub(crate) fn limit_lines(&mut self) {
        let (mut tenant, mut count) = (String::new(), 0);
        for (mut key, amounts) in std::mem::take(&mut self.lines) {
            if key.tenant != tenant {
                (tenant, count) = (key.tenant.clone(), 0);
            }
            count += usize::from(key.name != OVERFLOW_NAME);
            if count > TENANT_LINES_MAX {
                key.name = OVERFLOW_NAME.to_owned();
            }
            add_amounts(self.lines.entry(key).or_default(), &amounts);
        }
    }

    /// The number of billed resources.
    pub(crate) fn resource_count(&self) -> usize {
        self.lines.len()
    }

    fn credits(&self) -> Vec<Credit> {
        let of_month = self.state.credits().filter(|(_, credit)| credit.month == self.month);
        let all = of_month.map(|(id, credit)| Credit {
            id: id.to_owned(),
            tenant: accounts::billed_tenant(self.state, credit.account.clone()),
            month: format_month(self.month),
            credit_micros: credit.micros,
            text: credit.reason.clone(),
        });
        let mut credits: Vec<Credit> = all.filter(|credit| self.includes(&credit.tenant)).collect();
        credits.sort_by(|a, b| a.tenant.cmp(&b.tenant));
        credits
    }

    /// Each tenant's cost after credits, including its descendants.
    fn cost_by_tenant(&self) -> BTreeMap<Name, u64> {
        let mut spent = BTreeMap::<Name, u64>::new();
        let parent = |tenant: &Name| self.state.tenants.get(tenant)?.parent.clone();
        for (key, amounts) in &self.lines {
            let costs = Meter::ALL.map(|meter| meter.cost_micros(amounts[meter as usize], self.prices[meter as usize]));
            for tenant in std::iter::successors(key.tenant.parse().ok(), parent) {
                let sum = spent.entry(tenant).or_default();
                *sum = costs.into_iter().fold(*sum, u64::saturating_add);
            }
        }
        for credit in self.credits() {
            for tenant in std::iter::successors(credit.tenant.parse().ok(), parent) {
                spent.entry(tenant).and_modify(|sum| *sum = sum.saturating_sub(credit.credit_micros));
            }
        }
        spent
    }

    fn budgets(&self) -> impl Iterator<Item = (PolicyStatus, Budget)> + '_ {
        let spent = self.cost_by_tenant();
        self.state.budgets().filter_map(move |record| {
            let (tenant, billing::Budget { micros, stops_machines: stop }) =
                (record.key.tenant.as_ref()?, record.value);
            let cost_micros = spent.get(tenant).copied().unwrap_or(0);
            let status = PolicyStatus {
                key: record.key.clone(),
                revision: record.revision,
                watermark: record.watermark,
                problem: None,
            };
            Some((status, Budget { tenant: tenant.to_string(), budget_micros: micros, cost_micros, stop }))
        })
    }

    /// Returns a status update for each budget whose highest crossed threshold differs from the one stored in the
    /// ledger.
    ///
    /// Unless the usage data `is_complete`, a threshold is lowered only when a new month has started. With `refresh`,
    /// also returns budgets whose alert shows an outdated amount.
    pub(crate) fn threshold_changes(&self, is_complete: bool, refresh: bool) -> Vec<PolicyStatus> {
        let currency = self.state.prices_in(self.month).map(|it| it.currency).unwrap_or_default();
        let changes = self.budgets().filter_map(|(saved, Budget { budget_micros, cost_micros, stop, .. })| {
            let has_passed =
                |threshold: &u64| u128::from(cost_micros) * 100 >= u128::from(budget_micros) * u128::from(*threshold);
            let threshold = THRESHOLDS.into_iter().find(has_passed).unwrap_or(0);
            let problem = self.state.budget(saved.key.tenant.as_ref()?)?.problem;
            let since_ms = problem.map_or(0, |(_, since_ms)| *since_ms);
            let may_lower = is_complete || fabric::model::month_of(since_ms) != self.month;
            let stopped = if stop && threshold >= 100 {
                "; machines are stopped until the budget is raised or the month ends"
            } else {
                ""
            };
            let message = (threshold > 0).then(|| {
                let (spent, budget) = (format_money(cost_micros), format_money(budget_micros));
                format!("spent {spent} {currency} of the monthly budget of {budget} {currency}{stopped}")
            });
            let is_outdated = refresh && is_complete && message.as_ref() != problem.map(|(message, _)| message);
            (is_outdated || threshold > saved.watermark || (threshold < saved.watermark && may_lower))
                .then_some(PolicyStatus { watermark: threshold, problem: message, ..saved })
        });
        changes.collect()
    }

    pub(crate) fn report(&self) -> UsageReport {
        let lines = self.lines.iter().flat_map(|(key, amounts)| {
            let counted = Meter::ALL.into_iter().filter(|meter| amounts[*meter as usize] > 0);
            counted.map(|meter| UsageLine {
                tenant: key.tenant.clone(),
                project: None,
                kind: key.kind.as_str().to_owned(),
                name: key.name.clone(),
                meter: meter.as_str().to_owned(),
                quantity: meter.quantity(amounts[meter as usize]),
                unit: meter.unit().to_owned(),
                price_micros: self.prices[meter as usize],
                cost_micros: meter.cost_micros(amounts[meter as usize], self.prices[meter as usize]),
            })
        });
        let mut lines: Vec<UsageLine> = lines.collect();
        super::projects::assign(self.state, &mut lines);
        let is_wanted = |saved: &PolicyStatus| {
            self.tenant
                .is_none_or(|root| saved.key.tenant.as_ref().is_some_and(|owner| self.state.is_within(owner, root)))
        };
        let priced = Meter::ALL.into_iter().zip(self.prices).filter(|(_, price)| *price > 0);
        let price_micros = priced.map(|(meter, price)| (meter.as_str().to_owned(), price)).collect();
        let credits = self.credits();
        UsageReport {
            month: format_month(self.month),
            prices: self.state.prices_in(self.month).map(|it| Prices { currency: it.currency, price_micros }),
            cost_micros: lines.iter().map(|line| line.cost_micros).fold(0, u64::saturating_add),
            lines,
            credit_micros: credits.iter().map(|credit| credit.credit_micros).fold(0, u64::saturating_add),
            credits,
            gaps: merge_gaps(&self.gaps),
            budgets: self.budgets().filter(|(saved, _)| is_wanted(saved)).map(|(_, budget)| budget).collect(),
            partial: false,
            provisional_since_ms: None,
            missing_hours: self.state.settings.extension.usage_gaps.get(&self.month).copied(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_gaps_of_one_tenant_and_cause_are_joined() {
        let gap = |(tenant, start_ms, end_ms, cause): (&str, u64, u64, &str)| UsageGap {
            tenant: tenant.to_owned(),
            start_ms,
            end_ms,
            cause: cause.to_owned(),
        };
        let separate = [("a", 2, 4, "pending"), ("a", 10, 11, "superseded"), ("b", 1, 5, "superseded")].map(gap);
        let joined = [("a", 1, 5, "superseded"), ("a", 3, 9, "superseded"), ("a", 4, 6, "superseded")].map(gap);
        let merged = merge_gaps(&joined.into_iter().chain(separate.clone()).collect());
        assert_eq!((&merged[0], &merged[1..]), (&gap(("a", 1, 9, "superseded")), &separate[..]));
    }
}

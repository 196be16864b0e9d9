//! The payers of deleted tenants and, below [`STORE_LEVEL`], usage totals by month, tenant and resource.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::{
    Amounts, BilledKind, BilledKindV1, HOUR_MS, Name, UsageRecord, UsageRecordV1, add_amounts, month_of,
};
use fabric::{Code, NodeId, Refusal, reason, records};
use imbl::{OrdMap, Vector};
use rkyv::{Archive, Deserialize, Serialize};

use super::State;
use crate::command::Topic;

/// The feature level from which usage is in the merge store instead of the ledger.
pub const STORE_LEVEL: u32 = 5;
/// Maximum usage records per batch, chosen so that a batch fits in one log entry.
pub const USAGE_BATCH_MAX: usize = 256;
/// Months of usage to retain. Counts months with data rather than calendar months, so that a wrong clock cannot delete
/// data.
pub const USAGE_MONTHS_MAX: usize = 14;
/// Records older than this, or dated in the future, count towards the current month.
const AGE_HOURS_MAX: u64 = 366 * 24;
/// Maximum bill lines per tenant and month. Further resources share an overflow line.
pub const TENANT_LINES_MAX: usize = 2_000;
/// Maximum bill lines in the ledger.
const LINES_MAX: usize = 300_000;
/// Maximum records queued for sinks.
const UNDELIVERED_MAX: usize = 50_000;
/// Maximum entries in [`Metering::payers`].
const PAYERS_MAX: usize = 10_000;
/// Maximum length of a record's source and name.
pub const USAGE_TEXT_BYTES_MAX: usize = 300;
/// Name of the overflow line, which collects the resources beyond the limits.
pub const OVERFLOW_NAME: &str = "(others)";

/// Identifies a line of a bill.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BillKeyV1 {
    /// Year and month as `YYYYMM`.
    pub month: u32,
    /// Tenant name, or `acme (deleted)` after deletion.
    pub tenant: String,
    /// The kind of the billed resource.
    pub kind: BilledKindV1,
    /// The name of the billed resource.
    pub name: String,
}
pub type BillKey = BillKeyV1;

impl BillKeyV1 {
    /// Reassigns the line after its tenant was deleted.
    fn reassigned_to(self, payer: Option<&Name>) -> Self {
        match payer {
            Some(payer) => {
                BillKey { tenant: payer.to_string(), name: format!("{}/{}", self.tenant, self.name), ..self }
            }
            None => BillKey { tenant: format!("{} (deleted)", self.tenant), ..self },
        }
    }

    /// The smallest key of a tenant in a month.
    fn range_start(month: u32, tenant: &str) -> Self {
        BillKey { month, tenant: tenant.to_owned(), kind: BilledKind::Machine, name: String::new() }
    }
}

/// Snapshot record: a bill line and its amounts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BillLineV1(pub BillKeyV1, pub [u64; 9]);

/// Snapshot record: the number of a node's last usage batch.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LastBatchV1(pub NodeId, pub u64);

/// Snapshot record: a deleted tenant, its payer and the deletion time.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PayerV1(pub Name, pub (Name, u64));

/// The usage records of one log entry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ClosedUsageV1 {
    pub index: u64,
    pub records: Vec<UsageRecordV1>,
}

records!(BillLineV1 = (577, 1), LastBatchV1 = (578, 1), ClosedUsageV1 = (579, 1), PayerV1 = (590, 1));

/// Recent ACME orders, each with its top-level tenant and log entry timestamp.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AcmeOrdersV1(pub Vec<(Name, u64)>);

records!(AcmeOrdersV1 = (632, 1));

/// The ledger's usage data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Metering {
    /// Monthly totals.
    pub lines: OrdMap<BillKey, Amounts>,
    /// The sequence number of each node's last batch that the ledger has counted.
    pub last_batches: OrdMap<NodeId, u64>,
    /// For each deleted tenant: the ancestor that is billed for usage reported after the deletion, and the deletion
    /// time.
    pub payers: OrdMap<Name, (Name, u64)>,
    /// Records not yet delivered to every sink, oldest first.
    pub undelivered: Vector<Arc<ClosedUsageV1>>,
    /// Recent ACME orders, used to enforce each tenant's share of the rate limit.
    pub acme_orders: Arc<AcmeOrdersV1>,
}

impl Metering {
    pub fn lines_in_month(&self, month: u32) -> impl Iterator<Item = (&BillKey, &Amounts)> + '_ {
        self.lines.range(BillKey::range_start(month, "")..).take_while(move |(key, _)| key.month == month)
    }

    fn tenant_keys<'a>(&'a self, month: u32, tenant: &'a str) -> impl Iterator<Item = &'a BillKey> + 'a {
        let keys = self.lines.range(BillKey::range_start(month, tenant)..).map(|(key, _)| key);
        keys.take_while(move |key| key.month == month && key.tenant == tenant)
    }

    fn months(&self) -> Vec<u32> {
        let from = |month: u32| self.lines.range(BillKey::range_start(month, "")..).next().map(|(key, _)| key.month);
        std::iter::successors(from(0), |month| from(month + 1)).collect()
    }

    fn add(&mut self, mut key: BillKey, amounts: &Amounts) {
        if !self.lines.contains_key(&key)
            && (self.lines.len() >= LINES_MAX || self.tenant_keys(key.month, &key.tenant).count() >= TENANT_LINES_MAX)
        {
            key.name = OVERFLOW_NAME.to_owned();
        }
        add_amounts(self.lines.entry(key).or_default(), amounts);
    }

    /// Moves a deleted tenant's bill lines to its parent, so that deleting a sub-tenant cannot hide usage. A top-level
    /// tenant's lines are retained for operators, separate from any later tenant with the same name.
    pub(super) fn transfer_to_parent(&mut self, tenant: &Name, parent: Option<&Name>, now_ms: u64) {
        for month in self.months() {
            for key in self.tenant_keys(month, tenant.as_str()).cloned().collect::<Vec<_>>() {
                let amounts = self.lines.remove(&key).unwrap_or_default();
                self.add(key.reassigned_to(parent), &amounts);
            }
        }
        Arc::make_mut(&mut self.acme_orders).0.retain(|(payer, _)| payer != tenant);
        let dependents = self.payers.iter().filter(|(_, (heir, _))| heir == tenant).map(|(deleted, _)| deleted.clone());
        for deleted in dependents.chain([tenant.clone()]).collect::<Vec<_>>() {
            match parent {
                Some(parent) => self.payers.insert(deleted, (parent.clone(), now_ms)),
                None => self.payers.remove(&deleted),
            };
        }
        let oldest = self.payers.iter().filter(|_| self.payers.len() > PAYERS_MAX).min_by_key(|(_, (_, at_ms))| *at_ms);
        if let Some(oldest) = oldest.map(|(deleted, _)| deleted.clone()) {
            self.payers.remove(&oldest);
        }
    }
}

/// The month in which usage dated `hour` is billed. An implausible hour comes from a wrong clock.
pub fn billing_month(hour: u64, now_ms: u64) -> u32 {
    let now = now_ms / HOUR_MS;
    // The reporting node may reach the next hour first.
    let is_plausible = (now.saturating_sub(AGE_HOURS_MAX)..=now + 1).contains(&hour);
    month_of(if is_plausible { hour } else { now } * HOUR_MS)
}

/// Validates the records of one batch.
pub fn check_usage_records(records: &[UsageRecord]) -> Result<(), Refusal> {
    let is_text =
        |text: &String| text.len() <= USAGE_TEXT_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic());
    let is_valid = |it: &UsageRecord| it.tenant.is_valid() && is_text(&it.source) && is_text(&it.name);
    if records.len() > USAGE_BATCH_MAX || !records.iter().all(is_valid) {
        return Err(Refusal::new(Code::Invalid, reason!(InvalidUsageRecords)));
    }
    Ok(())
}

impl State {
    /// The bill line that a usage record is added to.
    pub fn bill_key_for(&self, record: &UsageRecord) -> BillKey {
        let month = billing_month(record.hour, self.now_ms());
        let key = BillKey { month, tenant: record.tenant.to_string(), kind: record.kind, name: record.name.clone() };
        match self.metering.payers.get(&record.tenant) {
            _ if self.tenants.get(&record.tenant).is_some_and(|tenant| tenant.created_ms <= record.since_ms) => key,
            None if self.metering.lines.len() >= LINES_MAX => BillKey { tenant: OVERFLOW_NAME.to_owned(), ..key },
            payer => key.reassigned_to(payer.map(|(payer, _)| payer)),
        }
    }

    /// If the table of deleted tenants is full, evicts the oldest entry of the payer that has the most entries.
    pub(super) fn trim_payers(&mut self) {
        let payers = &self.metering.payers;
        if !self.enforces_shares() || payers.len() < PAYERS_MAX {
            return;
        }
        let mut counts: BTreeMap<&Name, usize> = BTreeMap::new();
        payers.values().for_each(|(payer, _)| *counts.entry(payer).or_default() += 1);
        let oldest = payers.iter().max_by_key(|(_, (payer, at_ms))| (counts[payer], std::cmp::Reverse(*at_ms)));
        if let Some(deleted) = oldest.map(|(deleted, _)| deleted.clone()) {
            self.metering.payers.remove(&deleted);
        }
    }

    /// Deletes the bill lines. The first export wins, since a later one could have been made from the empty table.
    pub(super) fn release_usage(&mut self, export: u64) {
        self.settings.extension.usage_export.get_or_insert(export);
        self.metering.lines = OrdMap::new();
    }

    pub(super) fn record_usage(&mut self, node: NodeId, batch: u64, records: &[UsageRecord]) -> Result<(), Refusal> {
        if self.settings.feature_level >= STORE_LEVEL {
            return Err(Refusal::new(Code::FeatureLevel, reason!(UsageNotInLedger)));
        }
        check_usage_records(records)?;
        if self.metering.last_batches.get(&node).is_some_and(|last| batch <= *last) {
            return Ok(());
        }
        if self.metering.last_batches.insert(node, batch).is_none() {
            let nodes = &self.nodes;
            super::retain(&mut self.metering.last_batches, |node, _| nodes.contains_key(node));
        }
        for record in records {
            let key = self.bill_key_for(record);
            self.metering.add(key, &record.amounts);
        }
        let (index, sent) = (self.revision(), self.min_sink_cursor(&[Topic::Usage]).unwrap_or(u64::MAX));
        let metering = &mut self.metering;
        if let Some(last) = metering.months().into_iter().rev().nth(USAGE_MONTHS_MAX) {
            super::retain(&mut metering.lines, |key, _| key.month > last);
        }
        metering.undelivered.push_back(Arc::new(ClosedUsageV1 { index, records: records.to_vec() }));
        let mut count: usize = metering.undelivered.iter().map(|closed| closed.records.len().max(1)).sum();
        while self.metering.undelivered.front().is_some_and(|oldest| oldest.index <= sent || count > UNDELIVERED_MAX) {
            let Some(oldest) = self.metering.undelivered.pop_front() else { break };
            count -= oldest.records.len().max(1);
        }
        Ok(())
    }
}

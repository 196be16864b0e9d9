//! The layout of bills in the merge store.
//!
//! | key | version | value |
//! |---|---|---|
//! | `usage/MONTH/NODE/FIRST_BATCH` | the last batch | that node's totals |
//! | `usage/MONTH/NODE/open` | the checkpoint's | that node's usage that its totals may lack |
//! | `usage/MONTH/NODE/gap-START-END` | 1 | a period that the node could not bill |
//! | `usage/MONTH/ledger-EXPORT/PART` | 1 | lines that the ledger held below feature level 5 |

use std::collections::BTreeMap;

use fabric::model::{Amounts, add_amounts};
use fabric::{records, wire};
use raft_store::state::{BillLineV1, State, USAGE_MONTHS_MAX};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{MergeStore, StoreEntry, StoreKey};

use super::accounts;
use crate::state::usage::totals::MonthTotalsV1;

pub(super) const PREFIX: &str = "usage/";
const EXPORT_PREFIX: &str = "ledger-";
/// Lines per entry of an export. They fit even if each has the longest account and name.
const EXPORT_LINES_MAX: usize = 1_000;

pub(super) const OPEN_SUFFIX: &str = "/open";
pub(super) const GAP_INFIX: &str = "/gap-";

/// One month of a node's checkpoint.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OpenUsageV1 {
    /// The cluster time up to which the node's usage is complete.
    pub confirmed_ms: u64,
    /// The accounts that may have later usage on the node. Empty unless `confirmed_ms` is in this month.
    pub accounts: Vec<String>,
    /// Each line with its batch. It counts until the node's totals include that batch.
    pub lines: Vec<(u64, BillLineV1)>,
}

records!(OpenUsageV1 = (1112, 1));

pub(super) fn is_totals(key: &str) -> bool {
    !key.ends_with(OPEN_SUFFIX) && !key.contains(GAP_INFIX)
}

pub(super) fn month_prefix(month: u32) -> String {
    format!("{PREFIX}{month:06}/")
}

/// The month and the writer of a key.
pub(super) fn parse_key(key: &str) -> (u32, &str) {
    let mut parts = key.split('/').skip(1);
    (parts.next().and_then(|month| month.parse().ok()).unwrap_or(0), parts.next().unwrap_or(""))
}

pub(super) fn to_entry(writer: &str, totals: &MonthTotalsV1) -> StoreEntry {
    let key = format!("{}{writer}/{}", month_prefix(totals.month), totals.first_batch);
    StoreEntry::new(key, totals.last_batch, wire::encode(totals))
}

/// Several leaders may have exported the ledger's lines. Only the export that the ledger has accepted counts.
fn is_counted(state: &State, writer: &str) -> bool {
    writer.strip_prefix(EXPORT_PREFIX).is_none_or(|id| id.parse().ok() == state.settings.extension.usage_export)
}

/// The lines that an entry contributes to bills.
pub(super) fn lines_of(state: &State, entry: &StoreEntry) -> Vec<BillLineV1> {
    let totals = wire::decode::<MonthTotalsV1>(&entry.value).unwrap_or_default();
    if is_counted(state, parse_key(&entry.key).1) { totals.lines } else { Vec::new() }
}

/// Converts all lines of the ledger to entries.
pub(super) fn export(state: &State, id: u64) -> Vec<StoreEntry> {
    let (writer, mut entries) = (format!("{EXPORT_PREFIX}{id}"), Vec::new());
    let mut part = MonthTotalsV1 { last_batch: 1, ..MonthTotalsV1::default() };
    let mut lines = state.metering.lines.iter().peekable();
    while let Some((key, amounts)) = lines.next() {
        part.lines.push(BillLineV1(accounts::from_ledger(state, key), *amounts));
        if part.lines.len() == EXPORT_LINES_MAX || lines.peek().is_none_or(|(next, _)| next.month != key.month) {
            (part.month, part.first_batch) = (key.month, entries.len() as u64);
            entries.push(to_entry(&writer, &part));
            part.lines.clear();
        }
    }
    entries
}

/// The floors that delete abandoned exports and all but the newest months.
///
/// Only months with data count, and none after `current_month`, so that a wrong clock cannot delete bills.
pub(super) fn obsolete(state: &State, keys: &[StoreKey], current_month: u32) -> Vec<StoreEntry> {
    let (mut prefixes, mut months_seen, mut last_month) = (Vec::new(), 0, None);
    for (month, writer) in keys.iter().rev().map(|listed| parse_key(&listed.key)) {
        months_seen += usize::from(last_month.replace(month) != Some(month) && month <= current_month);
        if months_seen > USAGE_MONTHS_MAX {
            prefixes.push(month_prefix(month));
        } else if state.settings.extension.usage_export.is_some() && !is_counted(state, writer) {
            prefixes.push(format!("{}{writer}/", month_prefix(month)));
        }
    }
    prefixes.dedup();
    prefixes.into_iter().map(|prefix| StoreEntry::floor(prefix, u64::MAX)).collect()
}

/// The sum of all closed records on one replica, for the simulator's invariants.
pub fn billed_total(state: &State, store: &MergeStore) -> Amounts {
    let mut total = Amounts::default();
    state.metering.lines.values().for_each(|amounts| add_amounts(&mut total, amounts));
    for entry in store.scan(PREFIX) {
        lines_of(state, &entry).iter().for_each(|line| add_amounts(&mut total, &line.1));
    }
    total
}

/// Like [`billed_total`], with the open records of checkpoints.
pub fn shown_total(state: &State, store: &MergeStore) -> Amounts {
    let (mut total, mut last_batches) = (billed_total(state, store), BTreeMap::<(u32, String), u64>::new());
    // A node's totals sort before its checkpoint.
    for entry in store.scan(PREFIX) {
        let (month, writer) = parse_key(&entry.key);
        let last = last_batches.entry((month, writer.to_owned())).or_default();
        if is_totals(&entry.key) {
            *last = entry.version.max(*last);
        } else if let Ok(open) = wire::decode::<OpenUsageV1>(&entry.value) {
            let billed = in_ledger(state, writer).max(*last);
            open.lines.iter().filter(|line| line.0 > billed).for_each(|(_, line)| add_amounts(&mut total, &line.1));
        }
    }
    total
}

/// The writer's last batch that the ledger has counted.
pub(super) fn in_ledger(state: &State, writer: &str) -> u64 {
    let node = writer.parse::<fabric::NodeId>().ok();
    node.and_then(|node| state.metering.last_batches.get(&node).copied()).unwrap_or(0)
}

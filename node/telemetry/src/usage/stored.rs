//! The layout of bills in the merge store.
//!
//! | key | version | value |
//! |---|---|---|
//! | `usage/MONTH/NODE/FIRST_BATCH` | the last batch | that node's totals |
//! | `usage/MONTH/ledger-EXPORT/PART` | 1 | lines that the ledger held below feature level 5 |

use fabric::model::{Amounts, add_amounts};
use fabric::wire;
use raft_store::state::{BillLineV1, State, USAGE_MONTHS_MAX};
use smartnode_cluster::{MergeStore, StoreEntry, StoreKey};

use super::accounts;
use crate::state::usage::totals::MonthTotalsV1;

pub(super) const PREFIX: &str = "usage/";
const EXPORT_PREFIX: &str = "ledger-";
/// Lines per entry of an export. They fit even if each has the longest account and name.
const EXPORT_LINES_MAX: usize = 1_000;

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

/// The sum of all bills on one replica, for the simulator's invariants.
pub fn billed_total(state: &State, store: &MergeStore) -> Amounts {
    let mut total = Amounts::default();
    state.metering.lines.values().for_each(|amounts| add_amounts(&mut total, amounts));
    for entry in store.scan(PREFIX) {
        lines_of(state, &entry).iter().for_each(|line| add_amounts(&mut total, &line.1));
    }
    total
}

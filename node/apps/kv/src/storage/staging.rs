//! The staging stores of imports. Such a store counts towards its tenant's limit, but is never read or synced.
//!
//! One write *commits* an import, by recording the time of its stamps. The keys of a committed import move to the target
//! store, and those of any other are removed. Both happen in batches, which resume after a crash.

use fabric::Refusal;
use redb::ReadableTable;

use super::{META, Result, Storage, Tables, WriteOrigin, decode_header, store_full};
use crate::clock::StampV1;
use crate::entry::{EntryHeaderV1, EntryV1};
use crate::limits::{MESSAGE_TARGET_BYTES, REMOVALS_PER_TXN_MAX, STORE_BYTES_MAX};

/// Follows the id of the target store. No store name contains it.
const SEPARATOR: char = '#';

pub(crate) fn staging_id(store: &str, number: u64) -> String {
    format!("{store}{SEPARATOR}{number}")
}

pub(crate) fn is_staging(store: &str) -> bool {
    store.contains(SEPARATOR)
}

fn target_of(staging: &str) -> &str {
    staging.split(SEPARATOR).next().unwrap_or_default()
}

/// Key in `META` for the time of a committed import.
fn commit_key(staging: &str) -> String {
    format!("import/{staging}")
}

/// The effect of an import on its target.
#[derive(Debug, Default)]
pub(crate) struct ImportPlan {
    pub keys: u64,
    /// The latest clock time among the entries that it replaces.
    pub replaced_time: u64,
}

impl Storage {
    /// Returns a refusal if the import would exceed the store's limit. The tenant's limit already covers the staged keys.
    pub(crate) fn plan_import(&self, staging: &str) -> Result<std::result::Result<ImportPlan, Refusal>> {
        let (target, tables) = (target_of(staging), self.read_tables()?);
        let (mut plan, mut added, mut replaced) = (ImportPlan::default(), 0, 0);
        for item in tables.headers.range((staging, "")..)? {
            let (entry_key, frame) = item?;
            let (store, key) = entry_key.value();
            if store != staging {
                break;
            }
            plan.keys += 1;
            added += decode_header(frame.value())?.charged_bytes(key);
            if let Some(old) = tables.header(target, key)? {
                replaced += old.charged_bytes(key);
                plan.replaced_time = plan.replaced_time.max(old.stamp.time);
            }
        }
        let current = self.store_sizes()?.into_iter().find(|(store, _)| store == target).map_or(0, |(_, bytes)| bytes);
        let is_too_large = added > replaced && current + (added - replaced) > STORE_BYTES_MAX;
        Ok(if is_too_large { Err(store_full()) } else { Ok(plan) })
    }

    pub(crate) fn commit_import(&self, staging: &str, time: u64) -> Result<()> {
        self.write_meta(&commit_key(staging), time)
    }

    /// Moves or removes one batch of staged keys. Returns whether it was the last.
    pub(crate) fn advance_import(&self, staging: &str, origin: WriteOrigin) -> Result<bool> {
        let time = self.read_meta(&commit_key(staging))?;
        let transaction = self.database.begin_write()?;
        let mut tables = Tables::open(&transaction)?;
        let batch = tables.staged_batch(staging)?;
        for (key, staged) in &batch {
            if let Some(length) = staged.length.filter(|_| time != 0 && staged.is_live(origin.confirmed_ms)) {
                let stamp = StampV1 { time, node: staged.stamp.node };
                let head = EntryHeaderV1 { stamp, replaced_expiry_ms: 0, ..staged.clone() };
                let value = tables.values.get(staging, key, length as usize)?;
                // Merging keeps a write that was made after the commit.
                tables.merge(target_of(staging), &EntryV1 { key: key.clone(), head, value }, origin.confirmed_ms)?;
            }
            tables.set_header(staging, key, Some(staged), None)?;
            tables.values.set(staging, key, None)?;
        }
        let is_last = batch.is_empty() || tables.totals(staging)?.0 == 0;
        drop(tables);
        if is_last {
            transaction.open_table(META)?.remove(commit_key(staging).as_str())?;
        }
        transaction.commit()?;
        Ok(is_last)
    }
}

impl Tables<'_> {
    fn staged_batch(&self, staging: &str) -> Result<Vec<(String, EntryHeaderV1)>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for item in self.headers.range((staging, "")..)?.take(REMOVALS_PER_TXN_MAX) {
            let (entry_key, frame) = item?;
            let (store, key) = entry_key.value();
            if store != staging || bytes >= MESSAGE_TARGET_BYTES {
                break;
            }
            let head = decode_header(frame.value())?;
            bytes += head.charged_bytes(key);
            batch.push((key.to_owned(), head));
        }
        Ok(batch)
    }
}

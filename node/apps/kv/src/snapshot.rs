//! Reads a replica's stores as they were at one instant, from one read transaction.

use std::ops::Bound;

use fabric::Refusal;

use crate::budget::Reservation;
use crate::limits::{LIST_SCAN_MAX, MESSAGE_TARGET_BYTES};
use crate::replica::Replica;
use crate::storage::{ReadTables, Storage};

/// While it exists, the database cannot reuse the pages that later writes replace.
pub struct KvSnapshot<'a> {
    replica: &'a Replica,
    tables: ReadTables,
    now_ms: u64,
}

/// A live key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotEntry {
    pub key: String,
    pub value: Vec<u8>,
    pub metadata: Option<String>,
    pub expires_ms: Option<u64>,
}

/// May be empty although more keys follow.
#[derive(Debug, Default)]
pub struct SnapshotPage {
    pub entries: Vec<SnapshotEntry>,
    /// The `after` of the next page. `None` at the end of the store.
    pub next: Option<String>,
}

impl Replica {
    /// Fails if this replica is still syncing.
    pub async fn snapshot(&self) -> Result<KvSnapshot<'_>, Refusal> {
        self.wait_until_synced().await?;
        Ok(KvSnapshot { replica: self, tables: self.with_storage(Storage::read_tables)?, now_ms: self.env().now_ms() })
    }
}

impl KvSnapshot<'_> {
    /// Extends `reservation` if the page has a large value.
    pub async fn page(
        &self,
        store: &str,
        after: Option<&str>,
        reservation: &Reservation,
    ) -> Result<SnapshotPage, Refusal> {
        let (mut page, mut live, mut scanned, mut bytes) = (SnapshotPage::default(), Vec::new(), 0, 0);
        let mut largest = 0;
        self.replica.with_storage(|_| {
            self.tables.scan(store, (after.map_or(Bound::Unbounded, Bound::Excluded), None), |key, head| {
                scanned += 1;
                if head.is_live(self.now_ms) {
                    bytes += head.charged_bytes(key);
                    largest = largest.max(head.length.unwrap_or(0) as usize);
                    live.push(key.to_owned());
                }
                page.next = (scanned >= LIST_SCAN_MAX || bytes >= MESSAGE_TARGET_BYTES).then(|| key.to_owned());
                page.next.is_none()
            })
        })?;
        reservation.ensure(largest).await;
        self.replica.with_storage(|_| {
            for key in live {
                let Some(entry) = self.tables.entry_up_to(store, &key, largest)? else { continue };
                let (metadata, expires_ms) = (entry.head.metadata, entry.head.expires_ms);
                page.entries.extend(entry.value.map(|value| SnapshotEntry { key, value, metadata, expires_ms }));
            }
            Ok(page)
        })
    }
}

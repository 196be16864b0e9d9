//! On-disk storage of a replica: one redb database with all stores, the checksums used to compare replicas, and an
//! index of keys by expiry time.
//!
//! A write updates the checksum in the same transaction. After a crash a replica may lack some writes, but its
//! checksums are always correct.

mod staging;
mod values;

use std::ops::Bound;

use fabric::{Code, Disk, Refusal, human, open_database, wire};
use redb::{
    Database, Error, ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata, Table, TableDefinition,
    WriteTransaction,
};

pub(crate) use self::staging::{is_staging, staging_id};
use self::values::{PARTS, ReadValues, VALUES, WriteValues};
use crate::clock::{HybridClock, StampV1};
use crate::digest::{Difference, KeyVersionV1, RangeBuilder, RangeSums, RangeV1, differences, key_hash};
use crate::entry::{EntryHeaderV1, EntryV1};
use crate::limits::{
    CACHE_BYTES, EXCHANGE_KEYS_MAX, LIST_SCAN_MAX, MESSAGE_TARGET_BYTES, RANGES_MAX, REMOVALS_PER_TXN_MAX,
    SMALL_VALUE_BYTES_MAX, STORE_BYTES_MAX, STORES_MAX, TENANT_BYTES_MAX, TENANT_STORES_MAX,
};
use crate::messages::{ExchangeRequestV1, ExchangeResponseV1, PushV1, StoreSumV1};
use crate::request::{KeyV1, PageV1};

/// The database's name in the data directory.
pub const DB_FILE: &str = "kv.redb";
/// Database format version that this binary writes.
const FORMAT_VERSION: u64 = 1;

/// A store and a key in it.
type EntryKey<'a> = (&'a str, &'a str);

const HEADERS: TableDefinition<(&str, &str), &[u8]> = TableDefinition::new("heads");
/// Keys by the time when their value expires or their tombstone can be purged, in Unix milliseconds. See
/// [`EntryHeaderV1::next_change_ms`].
const EXPIRY_INDEX: TableDefinition<(u64, &str, &str), ()> = TableDefinition::new("due");
/// Key count, size in bytes and checksum of each store.
const STORES: TableDefinition<&str, (u64, u64, u64)> = TableDefinition::new("stores");
const META: TableDefinition<&str, u64> = TableDefinition::new("meta");

const KEY_FORMAT: &str = "format";
/// Key in `META` for the time of the last full sync, in Unix milliseconds.
const KEY_LAST_SYNCED: &str = "complete";
/// Key in `META` for the start of the replica's history, in Unix milliseconds: see `history`.
const KEY_HISTORY_START: &str = "history-start";

type Result<T> = std::result::Result<T, Error>;

/// A key that this node writes or deletes.
#[derive(Debug)]
pub(crate) struct Change {
    pub store: String,
    pub key: String,
    /// `None` deletes the key.
    pub value: Option<Vec<u8>>,
    /// Metadata, as JSON.
    pub metadata: Option<String>,
    /// Expiry time, in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

#[derive(Debug)]
pub(crate) enum Write {
    Local(Change),
    Replicated(PushV1),
    /// Entries from another site, which count against the limits.
    Foreign(PushV1),
}

/// The result of a write. A successful local write yields the entry to push to peers; a replicated write yields `None`.
pub(crate) type WriteResult = std::result::Result<Option<EntryV1>, Refusal>;

/// Node and time of a write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteOrigin {
    /// The first bytes of the node's id.
    pub node: u64,
    /// Unix milliseconds.
    pub now_ms: u64,
    /// The time against which replicated entries are checked for expiry.
    pub confirmed_ms: u64,
}

pub(crate) struct Storage {
    database: Database,
}

fn decode_header(frame: &[u8]) -> Result<EntryHeaderV1> {
    wire::decode(frame).map_err(|error| Error::Corrupted(error.to_string()))
}

fn limit_reached(message: &str, bytes_max: u64) -> Refusal {
    Refusal::new(Code::Limit, format!("{message} (limit: {})", human::bytes(bytes_max)))
        .hint("delete unused keys; the names of deleted keys count toward the limit for another 7 days")
}

fn store_full() -> Refusal {
    limit_reached("the key-value store is full", STORE_BYTES_MAX)
}

/// The tables in a write transaction.
struct Tables<'t> {
    headers: Table<'t, EntryKey<'static>, &'static [u8]>,
    values: WriteValues<'t>,
    expiry_index: Table<'t, (u64, &'static str, &'static str), ()>,
    stores: Table<'t, &'static str, (u64, u64, u64)>,
}

impl<'t> Tables<'t> {
    fn open(transaction: &'t WriteTransaction) -> Result<Self> {
        Ok(Tables {
            headers: transaction.open_table(HEADERS)?,
            values: WriteValues::open(transaction)?,
            expiry_index: transaction.open_table(EXPIRY_INDEX)?,
            stores: transaction.open_table(STORES)?,
        })
    }

    fn header(&self, store: &str, key: &str) -> Result<Option<EntryHeaderV1>> {
        self.headers.get((store, key))?.map(|frame| decode_header(frame.value())).transpose()
    }

    /// Key count, size in bytes and checksum of a store.
    fn totals(&self, store: &str) -> Result<(u64, u64, u64)> {
        Ok(self.stores.get(store)?.map(|totals| totals.value()).unwrap_or_default())
    }

    /// Replaces or removes a key's header, and updates the expiry index and the store's totals.
    fn set_header(
        &mut self,
        store: &str,
        key: &str,
        old: Option<&EntryHeaderV1>,
        new: Option<&EntryHeaderV1>,
    ) -> Result<()> {
        let (mut keys, mut bytes, mut sum) = self.totals(store)?;
        if let Some(old) = old {
            keys = keys.saturating_sub(1);
            bytes = bytes.saturating_sub(old.charged_bytes(key));
            sum = sum.wrapping_sub(key_hash(key, old.stamp));
            if let Some(due_ms) = old.next_change_ms() {
                self.expiry_index.remove((due_ms, store, key))?;
            }
        }
        match new {
            Some(new) => {
                keys += 1;
                bytes = bytes.saturating_add(new.charged_bytes(key));
                sum = sum.wrapping_add(key_hash(key, new.stamp));
                if let Some(due_ms) = new.next_change_ms() {
                    self.expiry_index.insert((due_ms, store, key), ())?;
                }
                self.headers.insert((store, key), wire::encode(new).as_slice())?;
            }
            None => drop(self.headers.remove((store, key))?),
        }
        match keys {
            0 => drop(self.stores.remove(store)?),
            _ => drop(self.stores.insert(store, (keys, bytes, sum))?),
        }
        Ok(())
    }

    /// Merges an entry from another replica.
    fn merge(&mut self, store: &str, entry: &EntryV1, now_ms: u64) -> Result<()> {
        let (key, length) = (entry.key.as_str(), entry.value.as_ref().map(|value| value.len() as u32));
        let new = entry.head.state_at(now_ms).filter(|_| entry.head.length == length);
        let Some(new) = new else { return Ok(()) };
        let old = self.header(store, key)?;
        let merged = old.as_ref().map_or_else(|| new.clone(), |old| old.merged(&new));
        if old.as_ref() == Some(&merged) {
            return Ok(());
        }
        self.set_header(store, key, old.as_ref(), Some(&merged))?;
        if old.is_none_or(|old| old.stamp < new.stamp) {
            self.values.set(store, key, entry.value.as_deref().filter(|_| merged.length.is_some()))?;
        }
        Ok(())
    }

    fn merge_foreign(&mut self, push: &PushV1, origin: WriteOrigin, clock: &mut HybridClock) -> Result<WriteResult> {
        for entry in &push.entries {
            let old = self.header(&push.store, &entry.key)?;
            if let Some(refusal) = self.check_limits(&push.store, &entry.key, old.as_ref(), &entry.head)? {
                return Ok(Err(refusal));
            }
            clock.observe(entry.head.stamp.time);
            self.merge(&push.store, entry, origin.confirmed_ms)?;
        }
        Ok(Ok(None))
    }

    fn write_local(&mut self, change: Change, origin: WriteOrigin, clock: &mut HybridClock) -> Result<WriteResult> {
        let Change { store, key, value, metadata, expires_ms } = change;
        let old = self.header(&store, &key)?;
        let time = clock.tick(origin.now_ms, old.as_ref().map_or(0, |old| old.stamp.time));
        let length = value.as_ref().map(|value| value.len() as u32);
        // Another node may have a value that has not been replicated here yet, so deleting an unknown key still leaves
        // a tombstone.
        let covers_ms = if old.is_none() && value.is_none() { u64::MAX } else { 0 };
        let stamp = StampV1 { time, node: origin.node };
        let new = EntryHeaderV1 { stamp, length, expires_ms, metadata, replaced_expiry_ms: covers_ms };
        let new = old.as_ref().map_or_else(|| new.clone(), |old| old.merged(&new));
        if let Some(refusal) = self.check_limits(&store, &key, old.as_ref(), &new)? {
            return Ok(Err(refusal));
        }
        self.set_header(&store, &key, old.as_ref(), Some(&new))?;
        self.values.set(&store, &key, value.as_deref())?;
        Ok(Ok(Some(EntryV1 { key, head: new, value })))
    }

    /// Store count and total bytes of the tenant that owns `store`.
    fn tenant_totals(&self, store: &str) -> Result<(u64, u64)> {
        let tenant = store.split('/').next().unwrap_or_default();
        // `0` follows `/` in ASCII, so the range has all names that begin with `TENANT/`.
        let (first, end) = (format!("{tenant}/"), format!("{tenant}0"));
        let (mut stores, mut bytes) = (0, 0_u64);
        for item in self.stores.range(first.as_str()..end.as_str())? {
            let (_, totals) = item?;
            stores += 1;
            bytes = bytes.saturating_add(totals.value().1);
        }
        Ok((stores, bytes))
    }

    /// Returns `Some(refusal)` if the write would exceed a size limit or the maximum number of stores.
    fn check_limits(
        &self,
        store: &str,
        key: &str,
        old: Option<&EntryHeaderV1>,
        new: &EntryHeaderV1,
    ) -> Result<Option<Refusal>> {
        let (keys, bytes, _) = self.totals(store)?;
        let (before, after) = (old.map_or(0, |old| old.charged_bytes(key)), new.charged_bytes(key));
        if after <= before {
            return Ok(None);
        }
        let (stores, all_bytes) = self.tenant_totals(store)?;
        if bytes.saturating_sub(before) + after > STORE_BYTES_MAX {
            return Ok(Some(store_full()));
        }
        if all_bytes.saturating_sub(before) + after > TENANT_BYTES_MAX {
            return Ok(Some(limit_reached("the tenant's key-value storage is full", TENANT_BYTES_MAX)));
        }
        if keys == 0 && stores >= TENANT_STORES_MAX {
            let message = format!("this tenant has reached the limit of {TENANT_STORES_MAX} key-value stores");
            return Ok(Some(
                Refusal::new(Code::Limit, message).hint("remove an unused store by deleting all of its keys"),
            ));
        }
        if keys == 0 && self.stores.len()? >= STORES_MAX {
            let message = format!("the cluster has reached the limit of {STORES_MAX} key-value stores");
            return Ok(Some(
                Refusal::new(Code::Limit, message).hint("remove an unused store by deleting all of its keys"),
            ));
        }
        Ok(None)
    }
}

/// The tables in a read transaction.
pub(crate) struct ReadTables {
    headers: ReadOnlyTable<EntryKey<'static>, &'static [u8]>,
    values: ReadValues,
}

impl ReadTables {
    fn header(&self, store: &str, key: &str) -> Result<Option<EntryHeaderV1>> {
        self.headers.get((store, key))?.map(|frame| decode_header(frame.value())).transpose()
    }

    /// Reads an entry for an ordinary message, without a large value.
    fn entry(&self, store: &str, key: &str) -> Result<Option<EntryV1>> {
        self.entry_up_to(store, key, SMALL_VALUE_BYTES_MAX)
    }

    /// Reads an entry, without its value if that exceeds `bytes_max`.
    pub(crate) fn entry_up_to(&self, store: &str, key: &str, bytes_max: usize) -> Result<Option<EntryV1>> {
        let Some(head) = self.header(store, key)? else { return Ok(None) };
        let value = match head.length {
            Some(length) if length as usize <= bytes_max => self.values.get(store, key, length as usize)?,
            _ => None,
        };
        Ok(Some(EntryV1 { key: key.to_owned(), head, value }))
    }

    /// Calls `each` for a store's keys in sorted order, stopping when it returns false.
    pub(crate) fn scan(
        &self,
        store: &str,
        (begin, until): (Bound<&str>, Option<&str>),
        mut each: impl FnMut(&str, EntryHeaderV1) -> bool,
    ) -> Result<()> {
        let begin = match begin {
            Bound::Unbounded => Bound::Included((store, "")),
            Bound::Included(key) => Bound::Included((store, key)),
            Bound::Excluded(key) => Bound::Excluded((store, key)),
        };
        let end: Bound<EntryKey<'_>> = Bound::Unbounded;
        for item in self.headers.range((begin, end))? {
            let (entry_key, frame) = item?;
            let (key_store, key) = entry_key.value();
            let is_past_end = key_store != store || until.is_some_and(|until| key > until);
            if is_past_end || !each(key, decode_header(frame.value())?) {
                break;
            }
        }
        Ok(())
    }

    /// The versions of up to [`EXCHANGE_KEYS_MAX`] keys in `(after, until]`.
    fn key_versions(&self, store: &str, after: Option<&str>, until: Option<&str>) -> Result<Vec<KeyVersionV1>> {
        let mut key_versions = Vec::new();
        self.scan(store, (after.map_or(Bound::Unbounded, Bound::Excluded), until), |key, head| {
            key_versions.push(KeyVersionV1 { key: key.to_owned(), stamp: head.stamp });
            key_versions.len() < EXCHANGE_KEYS_MAX
        })?;
        Ok(key_versions)
    }
}

fn init_schema(database: &Database) -> Result<()> {
    let transaction = database.begin_write()?;
    let mut meta = transaction.open_table(META)?;
    let format = meta.get(KEY_FORMAT)?.map(|format| format.value());
    if format.is_none() {
        meta.insert(KEY_FORMAT, FORMAT_VERSION)?;
    }
    drop(meta);
    // Open one table at a time. If redb panics on a damaged table while another is open, dropping the open one aborts
    // the process.
    transaction.open_table(HEADERS)?;
    transaction.open_table(VALUES)?;
    transaction.open_table(PARTS)?;
    transaction.open_table(EXPIRY_INDEX)?;
    transaction.open_table(STORES)?;
    if let Some(newer) = format.filter(|format| *format > FORMAT_VERSION) {
        return Err(Error::Corrupted(format!(
            "unsupported format version {newer} (expected {FORMAT_VERSION}); upgrade this node"
        )));
    }
    Ok(transaction.commit()?)
}

impl Storage {
    /// Opens the database, creating it if necessary.
    pub(crate) fn open(disk: &dyn Disk) -> Result<Self> {
        if !disk.exists(DB_FILE)? {
            return Ok(Storage { database: open_database(disk, DB_FILE, CACHE_BYTES, init_schema)? });
        }
        let mut database = open_database(disk, DB_FILE, CACHE_BYTES, |_| Ok(()))?;
        // Check the whole file up front, because redb does not verify checksums on reads, and a commit on damaged pages
        // can abort the process.
        database.check_integrity()?;
        init_schema(&database)?;
        Ok(Storage { database })
    }

    pub(crate) fn read_tables(&self) -> Result<ReadTables> {
        let read = self.database.begin_read()?;
        Ok(ReadTables { headers: read.open_table(HEADERS)?, values: ReadValues::open(&read)? })
    }

    /// Reads a key. `None` if it is missing, deleted or expired. Omits a value that exceeds `bytes_max`.
    pub(crate) fn get(&self, store: &str, key: &str, now_ms: u64, bytes_max: usize) -> Result<Option<EntryV1>> {
        Ok(self.read_tables()?.entry_up_to(store, key, bytes_max)?.filter(|entry| entry.head.is_live(now_ms)))
    }

    /// Reads as many of the given keys as fit in one message. Omits large values.
    pub(crate) fn read_entries(&self, store: &str, keys: &[String]) -> Result<Vec<EntryV1>> {
        let read_tables = self.read_tables()?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for key in keys {
            if let Some(entry) = read_tables.entry(store, key)? {
                bytes += entry.head.charged_bytes(key);
                entries.push(entry);
            }
            if bytes >= MESSAGE_TARGET_BYTES {
                break;
            }
        }
        Ok(entries)
    }

    /// Lists live keys in order.
    pub(crate) fn list(
        &self,
        store: &str,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
        now_ms: u64,
    ) -> Result<PageV1> {
        let begin = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let (mut page, mut last, mut scanned) = (PageV1::default(), None, 0);
        self.read_tables()?.scan(store, (begin, None), |key, head| {
            if !key.starts_with(prefix) {
                return false;
            }
            if page.keys.len() >= limit as usize || scanned >= LIST_SCAN_MAX {
                page.next = last.take();
                return false;
            }
            scanned += 1;
            last = Some(key.to_owned());
            if head.is_live(now_ms) {
                let (name, bytes) = (key.to_owned(), head.length.unwrap_or(0));
                page.keys.push(KeyV1 { name, bytes, expires_ms: head.expires_ms, metadata: head.metadata });
            }
            true
        })?;
        Ok(page)
    }

    /// The checksums of all stores except staging stores.
    pub(crate) fn store_checksums(&self) -> Result<Vec<StoreSumV1>> {
        let stores = self.database.begin_read()?.open_table(STORES)?;
        let mut sums = Vec::new();
        for item in stores.iter()? {
            let (store, totals) = item?;
            sums.push(StoreSumV1 { store: store.value().to_owned(), sum: totals.value().2 });
        }
        sums.retain(|one| !is_staging(&one.store));
        Ok(sums)
    }

    /// Each store with the bytes that count towards its limit.
    pub(crate) fn store_sizes(&self) -> Result<Vec<(String, u64)>> {
        let stores = self.database.begin_read()?.open_table(STORES)?;
        let mut sizes = Vec::new();
        for item in stores.iter()? {
            let (store, totals) = item?;
            sizes.push((store.value().to_owned(), totals.value().1));
        }
        Ok(sizes)
    }

    /// Splits a store's keys into ranges, each with a checksum.
    pub(crate) fn range_checksums(&self, store: &str) -> Result<Vec<RangeV1>> {
        let totals = self.database.begin_read()?.open_table(STORES)?.get(store)?.map(|totals| totals.value());
        let keys = totals.map_or(0, |(keys, ..)| keys);
        let mut ranges = RangeBuilder::new((keys / RANGES_MAX + 1).max(EXCHANGE_KEYS_MAX as u64));
        self.read_tables()?.scan(store, (Bound::Unbounded, None), |key, head| {
            ranges.add(key, head.stamp);
            true
        })?;
        Ok(ranges.finish())
    }

    /// The indexes of the ranges in which this replica differs.
    pub(crate) fn differing_ranges(&self, store: &str, ranges: &[RangeV1]) -> Result<Vec<u32>> {
        let mut sums = RangeSums::new(ranges);
        self.read_tables()?.scan(store, (Bound::Unbounded, None), |key, head| {
            sums.add(key, head.stamp);
            true
        })?;
        Ok(sums.differing())
    }

    /// The next batch of keys in `(after, until]` to compare one by one.
    pub(crate) fn key_versions(
        &self,
        store: &str,
        after: Option<&str>,
        until: Option<&str>,
    ) -> Result<Vec<KeyVersionV1>> {
        self.read_tables()?.key_versions(store, after, until)
    }

    /// Compares keys one by one with those of another node.
    pub(crate) fn exchange(&self, request: &ExchangeRequestV1) -> Result<ExchangeResponseV1> {
        let read_tables = self.read_tables()?;
        let ours = read_tables.key_versions(&request.store, request.after.as_deref(), request.until.as_deref())?;
        // There may be more keys than one request compares. The next request resumes after the last key.
        let mut reached = ours.last().filter(|_| ours.len() >= EXCHANGE_KEYS_MAX).map(|version| version.key.clone());
        let compared = reached
            .as_ref()
            .map_or(request.versions.len(), |last| request.versions.partition_point(|version| version.key <= *last));
        let (mut entries, mut wanted, mut bytes) = (Vec::new(), Vec::new(), 0);
        for difference in differences(&ours, &request.versions[..compared]) {
            match difference {
                Difference::Theirs(key) => wanted.push(key.to_owned()),
                Difference::Ours(key) => {
                    let entry = read_tables.entry(&request.store, key)?;
                    bytes += entry.as_ref().map_or(0, |entry| entry.head.charged_bytes(key));
                    entries.extend(entry);
                    if bytes >= MESSAGE_TARGET_BYTES {
                        reached = Some(key.to_owned());
                        break;
                    }
                }
            }
        }
        Ok(ExchangeResponseV1 { entries, wanted, cursor: reached })
    }

    /// Applies all writes in one transaction, which is durable on return.
    pub(crate) fn write(
        &self,
        writes: Vec<Write>,
        origin: WriteOrigin,
        clock: &mut HybridClock,
    ) -> Result<Vec<WriteResult>> {
        let transaction = self.database.begin_write()?;
        let mut tables = Tables::open(&transaction)?;
        let mut written = Vec::with_capacity(writes.len());
        for write in writes {
            written.push(match write {
                Write::Local(change) => tables.write_local(change, origin, clock)?,
                Write::Foreign(push) => tables.merge_foreign(&push, origin, clock)?,
                Write::Replicated(push) => {
                    for entry in &push.entries {
                        clock.observe(entry.head.stamp.time);
                        tables.merge(&push.store, entry, origin.confirmed_ms)?;
                    }
                    Ok(None)
                }
            });
        }
        drop(tables);
        transaction.commit()?;
        Ok(written)
    }

    /// Removes expired values and tombstones.
    pub(crate) fn purge_expired(&self, now_ms: u64) -> Result<()> {
        loop {
            let table = self.database.begin_read()?.open_table(EXPIRY_INDEX)?;
            let mut due = Vec::new();
            for item in table.range(..(now_ms.saturating_add(1), "", ""))?.take(REMOVALS_PER_TXN_MAX) {
                let (entry_key, _) = item?;
                let (due_ms, store, key) = entry_key.value();
                due.push((due_ms, store.to_owned(), key.to_owned()));
            }
            if due.is_empty() {
                return Ok(());
            }
            let transaction = self.database.begin_write()?;
            let mut tables = Tables::open(&transaction)?;
            for (due_ms, store, key) in &due {
                tables.expiry_index.remove((*due_ms, store.as_str(), key.as_str()))?;
                let Some(old) = tables.header(store, key)? else { continue };
                let remaining = old.state_at(now_ms);
                tables.set_header(store, key, Some(&old), remaining.as_ref())?;
                if remaining.is_none_or(|remaining| remaining.length.is_none()) {
                    tables.values.set(store, key, None)?;
                }
            }
            drop(tables);
            transaction.commit()?;
        }
    }

    /// Removes keys without leaving tombstones.
    pub(crate) fn drop_where(&self, should_drop: impl Fn(&str, &EntryHeaderV1) -> bool) -> Result<()> {
        let mut last = (String::new(), String::new());
        loop {
            let begin = Bound::Excluded((last.0.as_str(), last.1.as_str()));
            let end: Bound<EntryKey<'_>> = Bound::Unbounded;
            let mut batch = Vec::new();
            for item in self.read_tables()?.headers.range((begin, end))? {
                let (entry_key, frame) = item?;
                let (store, key) = entry_key.value();
                if should_drop(store, &decode_header(frame.value())?) {
                    batch.push((store.to_owned(), key.to_owned()));
                }
                if batch.len() >= REMOVALS_PER_TXN_MAX {
                    break;
                }
            }
            let transaction = self.database.begin_write()?;
            let mut tables = Tables::open(&transaction)?;
            for (store, key) in &batch {
                // The key may have been written again meanwhile.
                let Some(old) = tables.header(store, key)?.filter(|old| should_drop(store, old)) else { continue };
                tables.set_header(store, key, Some(&old), None)?;
                tables.values.set(store, key, None)?;
            }
            drop(tables);
            transaction.commit()?;
            match batch.pop() {
                Some(entry_key) if batch.len() + 1 >= REMOVALS_PER_TXN_MAX => last = entry_key,
                _ => return Ok(()),
            }
        }
    }

    fn read_meta(&self, key: &str) -> Result<u64> {
        let meta = self.database.begin_read()?.open_table(META)?;
        Ok(meta.get(key)?.map_or(0, |value| value.value()))
    }

    fn write_meta(&self, key: &str, value: u64) -> Result<()> {
        let transaction = self.database.begin_write()?;
        transaction.open_table(META)?.insert(key, value)?;
        Ok(transaction.commit()?)
    }

    /// When this replica was last fully synced, in Unix milliseconds; 0 for never.
    pub(crate) fn last_synced_ms(&self) -> Result<u64> {
        self.read_meta(KEY_LAST_SYNCED)
    }

    pub(crate) fn set_last_synced_ms(&self, ms: u64) -> Result<()> {
        self.write_meta(KEY_LAST_SYNCED, ms)
    }

    /// 0 in the files of versions before 0.6.
    pub(crate) fn history_start_ms(&self) -> Result<u64> {
        self.read_meta(KEY_HISTORY_START)
    }

    pub(crate) fn set_history_start_ms(&self, ms: u64) -> Result<()> {
        self.write_meta(KEY_HISTORY_START, ms)
    }
}

#[cfg(test)]
mod tests {
    use fabric::HostDirectory;

    use super::*;

    impl Storage {
        /// Adds a header without its value.
        pub(crate) fn charge(&self, store: &str, bytes: u32) -> Result<()> {
            let (transaction, length) = (self.database.begin_write()?, Some(bytes));
            let head = EntryHeaderV1 { length, ..EntryHeaderV1::default() };
            Tables::open(&transaction)?.set_header(store, "charge", None, Some(&head))?;
            Ok(transaction.commit()?)
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "damages the database file")]
    fn a_damaged_page_is_never_served() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, path) = (HostDirectory::open(directory.path()).unwrap(), directory.path().join(DB_FILE));
        let storage = Storage::open(&disk).unwrap();
        let transaction = storage.database.begin_write().unwrap();
        Tables::open(&transaction).unwrap().values.set("acme.5/a", "key", Some(&[7; 3000])).unwrap();
        transaction.commit().unwrap();
        drop(storage);
        let good = std::fs::read(&path).unwrap();
        let mut rejected = 0;
        for (page, _) in good.chunks(4096).enumerate().filter(|(_, page)| *page != [0; 4096]) {
            for offset in [2, 8, 40, 2000] {
                let mut bytes = good.clone();
                bytes[page * 4096 + offset] ^= 0xFF;
                std::fs::write(&path, bytes).unwrap();
                let Ok(Ok(storage)) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| Storage::open(&disk)))
                else {
                    rejected += 1;
                    continue;
                };
                let value = storage.read_tables().unwrap().values.get("acme.5/a", "key", 3000).unwrap();
                assert!(value.is_none_or(|value| value == [7; 3000]), "page {page}, offset {offset}");
                storage.set_last_synced_ms(1).unwrap();
            }
        }
        assert!(rejected > 0);
    }

    #[test]
    fn tenant_size_limit_spans_all_its_stores() {
        let directory = tempfile::tempdir().unwrap();
        let storage = Storage::open(&HostDirectory::open(directory.path()).unwrap()).unwrap();
        let transaction = storage.database.begin_write().unwrap();
        let mut tables = Tables::open(&transaction).unwrap();
        let head = |mib: u32| EntryHeaderV1 { length: Some(mib << 20), ..EntryHeaderV1::default() };
        for store in ["acme.5/a", "acme.5/b"] {
            tables.set_header(store, "key", None, Some(&head(2046))).unwrap();
        }
        let refusal = |store: &str, mib| tables.check_limits(store, "other", None, &head(mib)).unwrap();
        assert_eq!(refusal("acme.5/a", 1), None);
        assert!(refusal("acme.5/a", 2).unwrap().message.contains("store is full (limit: 2 GiB)"));
        assert!(refusal("acme.5/e", 8).unwrap().message.contains("storage is full (limit: 4 GiB)"));
        assert_eq!(refusal("acme.50/a", 8), None, "it is another tenant's");
    }
}

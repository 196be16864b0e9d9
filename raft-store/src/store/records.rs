//! Reads and writes the keyed records in the database's `meta` table.

use fabric::wire;
use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, WriteTransaction};

use super::error::{ErrorContext, StoreError, damaged};
use super::layout::META;

pub(super) fn read_record<T>(database: &Database, key: &'static str) -> Result<Option<T>, StoreError>
where
    T: wire::Record,
    T::Archived: wire::Readable<T>,
{
    read_record_in(&database.begin_read().during("reading a record")?, key)
}

/// Like [`read_record`], within a transaction.
pub(super) fn read_record_in<T>(read: &ReadTransaction, key: &'static str) -> Result<Option<T>, StoreError>
where
    T: wire::Record,
    T::Archived: wire::Readable<T>,
{
    let table = read.open_table(META).during("reading a record")?;
    let Some(frame) = table.get(key).during("reading a record")? else { return Ok(None) };
    match wire::decode(frame.value()) {
        Ok(record) => Ok(Some(record)),
        Err(cause) => Err(damaged(format!("the record {key:?}"), cause)),
    }
}

/// Replaces the record under `key`.
pub(super) fn put_record<T: wire::Record>(
    transaction: &WriteTransaction,
    key: &'static str,
    record: &T,
) -> Result<(), StoreError> {
    let mut meta = transaction.open_table(META).during("writing a record")?;
    meta.insert(key, wire::encode(record).as_slice()).during("writing a record")?;
    Ok(())
}

//! The tables of values. A large value is stored in parts, because redb would round its size up to a power of two and
//! hold all of it in one page. All parts of a value are written and read in one transaction.

use redb::{Error, ReadOnlyTable, ReadTransaction, ReadableTable, Table, TableDefinition, WriteTransaction};

use crate::limits::SMALL_VALUE_BYTES_MAX;

type ValueKey = (&'static str, &'static str);
/// A store, a key and the index of a part.
type PartKey = (&'static str, &'static str, u32);
type Content = &'static [u8];

pub(super) const VALUES: TableDefinition<ValueKey, Content> = TableDefinition::new("values");
pub(super) const PARTS: TableDefinition<PartKey, Content> = TableDefinition::new("value-parts");
/// A part with the longest key fills a page of 128 KiB.
const PART_BYTES: usize = (128 << 10) - 1024;

pub(super) struct Values<V, P> {
    whole: V,
    parts: P,
}

pub(super) type ReadValues = Values<ReadOnlyTable<ValueKey, Content>, ReadOnlyTable<PartKey, Content>>;
pub(super) type WriteValues<'t> = Values<Table<'t, ValueKey, Content>, Table<'t, PartKey, Content>>;

impl<V: ReadableTable<ValueKey, Content>, P: ReadableTable<PartKey, Content>> Values<V, P> {
    /// Reads a value whose header has this length.
    pub(super) fn get(&self, store: &str, key: &str, length: usize) -> Result<Option<Vec<u8>>, Error> {
        if length <= SMALL_VALUE_BYTES_MAX {
            return Ok(self.whole.get((store, key))?.map(|value| value.value().to_vec()));
        }
        let mut value = Vec::with_capacity(length);
        for item in self.parts.range((store, key, 0)..=(store, key, u32::MAX))? {
            value.extend_from_slice(item?.1.value());
        }
        if value.len() != length {
            return Err(Error::Corrupted(format!("a value has {} of its {length} bytes", value.len())));
        }
        Ok(Some(value))
    }
}

impl ReadValues {
    pub(super) fn open(transaction: &ReadTransaction) -> Result<Self, Error> {
        Ok(Values { whole: transaction.open_table(VALUES)?, parts: transaction.open_table(PARTS)? })
    }
}

impl<'t> WriteValues<'t> {
    pub(super) fn open(transaction: &'t WriteTransaction) -> Result<Self, Error> {
        Ok(Values { whole: transaction.open_table(VALUES)?, parts: transaction.open_table(PARTS)? })
    }

    /// Replaces or removes a value.
    pub(super) fn set(&mut self, store: &str, key: &str, value: Option<&[u8]>) -> Result<(), Error> {
        let mut index = 0;
        while self.parts.remove((store, key, index))?.is_some() {
            index += 1;
        }
        match value {
            Some(value) if value.len() <= SMALL_VALUE_BYTES_MAX => drop(self.whole.insert((store, key), value)?),
            _ => {
                self.whole.remove((store, key))?;
                for (part, index) in value.unwrap_or_default().chunks(PART_BYTES).zip(0..) {
                    self.parts.insert((store, key, index), part)?;
                }
            }
        }
        Ok(())
    }
}

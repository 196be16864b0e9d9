//! A persistent map for large records.

use std::ops::Index;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// The records that differ, as (old, new). Skips the tree nodes that the maps share.
pub fn changed_records<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    let differences = (!before.ptr_eq(after)).then(|| before.diff(after));
    differences.into_iter().flatten().map(|difference| match difference {
        DiffItem::Add(_, new) => (None, Some(new)),
        DiffItem::Update { old, new } => (Some(old.1), Some(new.1)),
        DiffItem::Remove(_, old) => (Some(old), None),
    })
}

#[cfg(test)]
thread_local! {
    static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// The number of records that `work` reads from any [`Table`].
#[cfg(test)]
pub(crate) fn count_visits(work: impl FnOnce()) -> u64 {
    let before = VISITS.get();
    work();
    VISITS.get() - before
}

fn visit<V>(record: &Arc<V>) -> &V {
    #[cfg(test)]
    VISITS.set(VISITS.get() + 1);
    record
}

/// An ordered map that stores each record in an `Arc`, so that clones of the map share their records.
///
/// The state is cloned before every command, so each write copies a whole leaf of the tree. With records stored inline,
/// all other records in that leaf would also be cloned, compared and dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table<K: Ord, V>(pub(super) OrdMap<K, Arc<V>>);

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    pub fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key).map(visit)
    }

    /// Looks up a record, and copies it first if it is shared.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut(key).map(Arc::make_mut)
    }

    /// Returns the record's `Arc` without copying the record.
    pub fn get_shared(&self, key: &K) -> Option<Arc<V>> {
        self.0.get(key).cloned()
    }

    /// Whether both are clones of one table, and neither has been written since.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }

    /// See [`changed_records`].
    pub fn changes_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)>
    where
        V: Eq,
    {
        changed_records(&before.0, &self.0).map(|(old, new)| (old.map(Arc::as_ref), new.map(Arc::as_ref)))
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub fn insert(&mut self, key: K, record: V) {
        self.0.insert(key, Arc::new(record));
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.0.remove(key).map(Arc::unwrap_or_clone)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All keys and records, ordered by key.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + ExactSizeIterator {
        self.0.iter().map(|(key, record)| (key, visit(record)))
    }

    /// All keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + ExactSizeIterator {
        self.0.keys()
    }

    /// All records, ordered by key.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + ExactSizeIterator {
        self.0.values().map(visit)
    }
}

impl<K: Ord, V> Default for Table<K, V> {
    fn default() -> Self {
        Table(OrdMap::new())
    }
}

impl<K: Ord, V> Index<&K> for Table<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        &self.0[key]
    }
}

impl<K: Ord + Clone, V> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(records: I) -> Self {
        Table(records.into_iter().map(|(key, record)| (key, Arc::new(record))).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Counts its comparisons.
    #[derive(Clone)]
    struct Counted<'a>(u32, &'a Cell<u32>);

    impl PartialEq for Counted<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.1.set(self.1.get() + 1);
            self.0 == other.0
        }
    }

    #[test]
    fn finding_a_change_visits_one_leaf_at_any_size() {
        for size in [100_u32, 50_000] {
            let visits = Cell::new(0);
            let before: OrdMap<u32, Counted<'_>> = (0..size).map(|key| (key, Counted(0, &visits))).collect();
            let after = before.update(size / 2, Counted(1, &visits));
            assert_eq!(changed_records(&before, &after).count(), 1);
            assert!(visits.get() <= 17, "{} of {size} records", visits.get());
        }
    }

    #[test]
    fn a_write_copies_only_the_changed_record() {
        let before = Table::from_iter([(1, "a"), (2, "b")]);
        let mut after = before.clone();
        *after.get_mut(&1).unwrap() = "c";
        assert_eq!((before[&1], after[&1]), ("a", "c"));
        assert!(std::ptr::eq(&before[&2], &after[&2]));
    }
}

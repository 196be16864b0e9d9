//! Differences between lists that are sorted by a unique key.

use std::cmp::Ordering;

/// Compares the keys of two items.
type Order<'a, T> = &'a dyn Fn(&T, &T) -> Ordering;

/// Each single insertion or removal shifts the list's tail, so larger patches are merged in one pass.
const SINGLE_EDITS_MAX: usize = 16;

/// Leaves the removed items in `old`, and the added or changed items in `new`. Returns whether any remain.
pub(super) fn reduce<T: PartialEq>(old: &mut Vec<T>, new: &mut Vec<T>, order: Order<'_, T>) -> bool {
    let mut changed = vec![true; new.len()];
    old.retain(|item| {
        let Ok(at) = new.binary_search_by(|other| order(other, item)) else { return true };
        changed[at] = new[at] != *item;
        false
    });
    let mut changed = changed.into_iter();
    new.retain(|_| changed.next() == Some(true));
    !old.is_empty() || !new.is_empty()
}

/// Applies the output of [`reduce`] to `list[start..]`.
pub(super) fn patch<T>(list: &mut Vec<T>, start: usize, removed: &[T], added: Vec<T>, order: Order<'_, T>) {
    let find = |list: &[T], item: &T| list.binary_search_by(|other| order(other, item));
    let is_small = removed.len() + added.len() <= SINGLE_EDITS_MAX;
    if is_small || removed.is_empty() {
        for item in removed {
            if let Ok(at) = find(&list[start..], item) {
                list.remove(start + at);
            }
        }
    } else {
        let mut count = 0;
        list.retain(|item| {
            count += 1;
            count <= start || find(removed, item).is_err()
        });
    }
    let mut appended = Vec::new();
    for item in added {
        match find(&list[start..], &item) {
            Ok(at) => list[start + at] = item,
            Err(at) if is_small => list.insert(start + at, item),
            Err(_) => appended.push(item),
        }
    }
    if !appended.is_empty() {
        list.append(&mut appended);
        list[start..].sort_by(order);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn patch_reverses_reduce(old in btree_map(0..60_u8, 0..2_u8, 0..30), new in btree_map(0..60_u8, 0..2_u8, 0..30)) {
            let order = |a: &(u8, u8), b: &(u8, u8)| a.0.cmp(&b.0);
            let (mut removed, mut added) = (Vec::from_iter(old.clone()), Vec::from_iter(new.clone()));
            prop_assert_eq!(reduce(&mut removed, &mut added, &order), old != new);
            let mut list: Vec<_> = [(30, 9)].into_iter().chain(old).collect();
            patch(&mut list, 1, &removed, added, &order);
            prop_assert_eq!(list, [(30, 9)].into_iter().chain(new).collect::<Vec<_>>());
        }
    }
}

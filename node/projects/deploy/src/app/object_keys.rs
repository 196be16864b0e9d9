//! Keeps the storage of renamed Durable Object classes after the project stops listing the rename. Pure.

use std::collections::BTreeMap;

/// Storage keys by class name.
pub(crate) type ObjectKeys = BTreeMap<String, String>;

/// Corrects the keys that a project `declared`, given the keys of the running version's `renamed` classes.
pub(crate) fn resolve(declared: ObjectKeys, renamed: &ObjectKeys) -> ObjectKeys {
    let mut classes = Vec::from_iter(declared);
    // Classes that have data choose before a new class that reuses an old name.
    classes.sort_by_key(|(class, key)| (!renamed.contains_key(class), class == key));
    let mut resolved = ObjectKeys::new();
    for (class, key) in classes {
        let is_in_use = key != class && renamed.values().any(|used| *used == key);
        let mut key = renamed.get(&key).filter(|_| !is_in_use).cloned().unwrap_or(key);
        while resolved.values().any(|taken| *taken == key) {
            key.push_str("-2");
        }
        resolved.insert(class, key);
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> ObjectKeys {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(class, key)| (class.to_owned(), key.to_owned())).collect()
    }

    #[test]
    fn classes_keep_their_storage_without_the_history_of_renames() {
        for (renamed, declared, expected) in [
            ("", "A=A B=C", "A=A B=C"),
            ("B=A", "B=B", "B=A"),
            ("B=A", "C=B", "C=A"),
            ("B=A", "A=A B=B", "A=A-2 B=A"),
            ("B=A", "A=A C=B", "A=A-2 C=A"),
            ("A=A-2 B=A", "A=A B=B", "A=A-2 B=A"),
            ("A=A-2 B=A", "C=A", "C=A"),
            ("B=A", "B=B-2", "B=B-2"),
        ] {
            assert_eq!(resolve(keys(declared), &keys(renamed)), keys(expected), "{renamed}; {declared}");
        }
    }
}

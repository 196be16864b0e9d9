//! Names the additional stores of an app, one for each KV binding other than `KV`.
//!
//! Such a store has an ordinary name, so backups and quotas need no special case. The name has the maximum
//! length, which no app name has. It ends with a hash of the app's name, so ownership can be checked without a lookup.
//! This is a stored format.

use fabric::limits::NAME_BYTES_MAX;
use fabric::model::{KV_BINDING_BYTES_MAX as BINDING_BYTES_MAX, Name};
use fabric::{Code, Refusal};

/// The binding of an app's default store.
pub const DEFAULT_BINDING: &str = "KV";
/// Length of the suffix that identifies the app.
const OWNER_DIGITS: usize = 16;
/// Maximum length of the readable prefix. At least 16 digits remain for the hash of the binding.
const LABEL_BYTES_MAX: usize = 30;

fn hash_digits(text: &str, count: usize) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..count].to_owned()
}

/// The name of the store behind an app's KV binding.
///
/// # Errors
/// `invalid` if the binding name is empty or too long.
pub fn store_name(app: &Name, binding: &str) -> Result<Name, Refusal> {
    if binding == DEFAULT_BINDING {
        return Ok(app.clone());
    }
    let invalid = || {
        let message = format!("invalid KV namespace: expected a binding name of 1-{BINDING_BYTES_MAX} bytes");
        Refusal::new(Code::Invalid, message)
    };
    if !(1..=BINDING_BYTES_MAX).contains(&binding.len()) {
        return Err(invalid());
    }
    let full_name = format!("{app}/{binding}");
    let to_label = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let label: String = full_name.chars().map(to_label).take(LABEL_BYTES_MAX).collect();
    let hash = hash_digits(&full_name, NAME_BYTES_MAX - label.len() - 1 - OWNER_DIGITS);
    format!("{label}-{hash}{}", hash_digits(app.as_str(), OWNER_DIGITS)).parse().map_err(|_| invalid())
}

/// Whether `store` is one of the additional stores of `app`.
pub fn is_namespace_of(store: &str, app: &str) -> bool {
    store.len() == NAME_BYTES_MAX && store.ends_with(&hash_digits(app, OWNER_DIGITS)) && store.parse::<Name>().is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn name(app: &str, binding: &str) -> String {
        store_name(&app.parse().unwrap(), binding).unwrap().into()
    }

    #[test]
    fn default_binding_is_the_store_of_the_app() {
        assert_eq!(name("shop", "KV"), "shop");
        assert!(!is_namespace_of("shop", "shop"));
    }

    #[test]
    fn names_are_stable() {
        assert_eq!(name("shop", "SESSIONS"), "shop-sessions-0da026ff81718d76f52935adb0b240166842add7b70d72e01");
    }

    #[test]
    fn similar_apps_and_bindings_get_different_stores() {
        let (long_app, long_binding) = ("a".repeat(NAME_BYTES_MAX), "B".repeat(BINDING_BYTES_MAX));
        let apps = ["shop", "shop-a", &long_app, &long_app[1..]];
        let bindings = ["A_B", "a_b", "B", "kv", "ü", "../x", &long_binding, &long_binding[1..]];
        let mut seen = BTreeSet::new();
        for (app, binding) in apps.iter().flat_map(|app| bindings.map(|binding| (*app, binding))) {
            let store = name(app, binding);
            assert!(apps.iter().all(|other| is_namespace_of(&store, other) == (*other == app)), "{store}");
            assert!(seen.insert(store));
        }
    }

    #[test]
    fn empty_and_long_bindings_are_rejected() {
        for binding in [String::new(), "B".repeat(BINDING_BYTES_MAX + 1)] {
            assert_eq!(store_name(&"shop".parse().unwrap(), &binding).unwrap_err().code, Code::Invalid);
        }
    }
}

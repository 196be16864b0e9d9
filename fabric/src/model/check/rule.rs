//! A broken rule, and the rules that fields of several kinds share.

use thiserror::Error;

use crate::limits::{LABEL_KEY_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX};
use crate::model::Labels;

/// Most entries of one option of a machine.
pub const LIST_MAX: usize = 64;
/// Bytes of one such entry.
pub const ENTRY_BYTES_MAX: usize = 4_096;

/// A field of a request that breaks a rule.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("{field} is {value}: {rule}")]
pub struct Invalid {
    /// Path of the field, as in the JSON.
    pub field: &'static str,
    /// The offending value, shortened.
    pub value: String,
    /// The allowed values.
    pub rule: String,
}

/// A field that breaks a rule, with the beginning of its value.
pub fn invalid(field: &'static str, value: impl ToString, rule: impl Into<String>) -> Invalid {
    Invalid { field, value: value.to_string().chars().take(80).collect(), rule: rule.into() }
}

/// Refuses more than `max` of something.
///
/// # Errors
/// Names the present number.
pub fn at_most(field: &'static str, count: usize, max: usize, unit: &str) -> Result<(), Invalid> {
    if count <= max {
        Ok(())
    } else {
        Err(invalid(field, format!("{count} {unit}"), format!("at most {max} are allowed")))
    }
}

/// Checks words of a command line.
///
/// # Errors
/// When they are too many or too long, or one has a zero byte.
pub fn arguments(field: &'static str, items: &[String], max: usize, bytes_max: usize) -> Result<(), Invalid> {
    at_most(field, items.len(), max, "items")?;
    at_most(field, items.iter().map(String::len).sum(), bytes_max, "bytes")?;
    match items.iter().find(|text| text.contains('\0')) {
        Some(text) => Err(invalid(field, format!("{text:?}"), "zero bytes are not allowed")),
        None => Ok(()),
    }
}

/// Checks an option that is a list. `form` describes to people the entries that `is_good` accepts.
///
/// # Errors
/// Names the first entry that is too long or not good.
pub fn list(
    field: &'static str,
    items: &[String],
    expected: &str,
    is_valid: impl Fn(&str) -> bool,
) -> Result<(), Invalid> {
    at_most(field, items.len(), LIST_MAX, "entries")?;
    match items.iter().find(|item| item.len() > ENTRY_BYTES_MAX || !is_valid(item)) {
        Some(item) => Err(invalid(field, format!("{item:?}"), expected)),
        None => Ok(()),
    }
}

/// Whether names in files, paths and selectors may have this character.
pub fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_./".contains(&byte)
}

/// Checks labels: their number, length and characters.
///
/// # Errors
/// Names the first label that breaks a rule.
pub fn labels(labels: &Labels) -> Result<(), Invalid> {
    at_most("labels", labels.len(), LABELS_MAX, "labels")?;
    for (key, value) in labels {
        if key.is_empty() || key.len() > LABEL_KEY_BYTES_MAX || !key.bytes().all(is_name_byte) {
            return Err(invalid("labels", format!("{key:?}"), "a key has 1 to 63 of A-Z, a-z, 0-9, -, _, . and /"));
        }
        if value.len() > LABEL_VALUE_BYTES_MAX || value.chars().any(char::is_control) {
            return Err(invalid("labels", format!("{key}={value:?}"), "a value has at most 255 printable bytes"));
        }
    }
    Ok(())
}

//! The validation error type and shared field validators.

use thiserror::Error;

use crate::limits::{LABEL_KEY_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX};
use crate::model::Labels;
use crate::reason;
use crate::reason::{Reason, ReasonCode};

/// Maximum entries in a list-valued machine option.
pub(crate) const LIST_MAX: usize = 64;
/// Maximum size of one list entry.
pub(crate) const ENTRY_BYTES_MAX: usize = 4_096;

/// A request field that failed validation.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("{}", self.reason())]
pub struct Invalid {
    /// Path of the field, as in the JSON.
    pub field: &'static str,
    /// The offending value, shortened.
    pub value: String,
    /// The allowed values.
    pub rule: Reason,
}

/// Rules whose text is a complete sentence. Their error message omits the offending value.
const SENTENCE_RULES: &[ReasonCode] = &[
    ReasonCode::EmptyExecutable,
    ReasonCode::EngineEntrypoint,
    ReasonCode::SharedFixedAddress,
    ReasonCode::SingleWriter,
    ReasonCode::EveryNodeWriter,
    ReasonCode::EveryNodePinned,
    ReasonCode::SingleJobReplica,
    ReasonCode::NodeAssignedField,
    ReasonCode::VmOnly,
    ReasonCode::ContainerOnly,
    ReasonCode::SshKeySyntax,
    ReasonCode::VmSubpath,
    ReasonCode::VmNeedsDisk,
    ReasonCode::VmNeedsNetwork,
];

impl Invalid {
    pub fn reason(&self) -> Reason {
        match self.rule.code().is_some_and(|code| SENTENCE_RULES.contains(&code)) {
            true => reason!(InvalidField, self.field, self.value, self.rule),
            false => reason!(InvalidValue, self.field, self.value, self.rule),
        }
    }
}

/// Creates a validation error, truncating the value.
pub(crate) fn invalid(field: &'static str, value: impl ToString, rule: impl Into<Reason>) -> Invalid {
    Invalid { field, value: value.to_string().chars().take(80).collect(), rule: rule.into() }
}

/// Fails if `count` exceeds `max`.
pub(crate) fn check_at_most(field: &'static str, count: usize, max: usize, unit: &str) -> Result<(), Invalid> {
    if count <= max { Ok(()) } else { Err(invalid(field, format!("{count} {unit}"), reason!(CountLimit, max))) }
}

/// Validates command arguments: count, total size, and no NUL bytes.
pub(crate) fn check_arguments(
    field: &'static str,
    items: &[String],
    max: usize,
    bytes_max: usize,
) -> Result<(), Invalid> {
    check_at_most(field, items.len(), max, "items")?;
    check_at_most(field, items.iter().map(String::len).sum(), bytes_max, "bytes")?;
    match items.iter().find(|text| text.contains('\0')) {
        Some(text) => Err(invalid(field, format!("{text:?}"), reason!(NoNulBytes))),
        None => Ok(()),
    }
}

/// Validates a list option and reports the first invalid entry. `expected` describes valid entries in the error
/// message.
pub(crate) fn check_list(
    field: &'static str,
    items: &[String],
    expected: impl Into<Reason>,
    is_valid: impl Fn(&str) -> bool,
) -> Result<(), Invalid> {
    check_at_most(field, items.len(), LIST_MAX, "entries")?;
    match items.iter().find(|item| item.len() > ENTRY_BYTES_MAX || !is_valid(item)) {
        Some(item) => Err(invalid(field, format!("{item:?}"), expected)),
        None => Ok(()),
    }
}

/// Whether the byte is allowed in names used in files, paths and selectors.
pub(crate) fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_./".contains(&byte)
}

/// Checks labels: their number, length and characters.
pub fn check_labels(labels: &Labels) -> Result<(), Invalid> {
    check_at_most("labels", labels.len(), LABELS_MAX, "labels")?;
    for (key, value) in labels {
        if key.is_empty() || key.len() > LABEL_KEY_BYTES_MAX || !key.bytes().all(is_name_byte) {
            return Err(invalid("labels", format!("{key:?}"), reason!(LabelKeySyntax)));
        }
        if value.len() > LABEL_VALUE_BYTES_MAX || value.chars().any(char::is_control) {
            return Err(invalid("labels", format!("{key}={value:?}"), reason!(LabelValueSyntax)));
        }
    }
    Ok(())
}

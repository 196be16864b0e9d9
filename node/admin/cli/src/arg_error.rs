//! Errors of the parsers for flag values. clap prints them after the flag and its value.

use fabric::model::{AccessRoleError, Bound, Name};
use smartnode_api_types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use smartnode_settings::units::ParseValueError;

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum ArgError {
    /// The value does not have the described form.
    #[error("expected {0}")]
    Expected(&'static str),
    #[error(transparent)]
    Value(#[from] ParseValueError),
    #[error(transparent)]
    Role(#[from] AccessRoleError),
    #[error("expected an https:// or http:// URL")]
    Url,
    #[error("{error}; use \"off\" to disable automatic balancing")]
    BalanceDelay { error: ParseValueError },
    #[error("expected one of {}", Bound::ALL.map(|it| it.1).join(", "))]
    UnknownLimit,
    #[error("invalid range {text:?}: expected MIN..MAX, such as 2..10")]
    Range { text: String },
    #[error("invalid CPU target {text:?}: expected a percentage of the guaranteed cores, such as 60%")]
    Percent { text: String },
    #[error("invalid metric {text:?}: expected NAME=TARGET, such as queue_length=100")]
    Metric { text: String },
    #[error("invalid scale target {text:?}: expected a service with a count or range, such as web=5 or web=2..10")]
    ReplicaTarget { text: String },
    #[error("expected 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII characters without spaces")]
    IdempotencyKey,
    #[error("invalid secret name {name:?}: expected NAME or NAME=FILE, with a name such as db")]
    SecretName { name: String },
    #[error("missing file in {text:?}: expected {name}=FILE, or {name}=- for standard input")]
    SecretFile { text: String, name: Name },
}

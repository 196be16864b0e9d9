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
    #[error("it begins with https:// or http://")]
    Url,
    #[error("{error}; off ends it")]
    BalanceDelay { error: ParseValueError },
    #[error("expected one of {}", Bound::ALL.map(|it| it.1).join(", "))]
    UnknownLimit,
    #[error("{text:?} is not a range: write it as 2..10")]
    Range { text: String },
    #[error("{text:?} is not a share of the guaranteed cores: write it as 60%")]
    Percent { text: String },
    #[error("{text:?} is not understood: write it as queue_length=100")]
    Metric { text: String },
    #[error("{text:?} is not understood: write it as web=5 or web=2..10")]
    ReplicaTarget { text: String },
    #[error("expected 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII characters without spaces")]
    IdempotencyKey,
    #[error("{name:?} is no name of a secret: write it as db or db=FILE")]
    SecretName { name: String },
    #[error("{text:?} names no file: write it as {name}=FILE, or {name}=- for standard input")]
    SecretFile { text: String, name: Name },
}

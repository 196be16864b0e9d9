//! Errors as RFC 9457 problems.

use fabric::{Code, Refusal};
use serde::{Deserialize, Serialize};

use crate::failure::{Class, Failure};

/// An error (RFC 9457, `application/problem+json`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Problem {
    /// Always `about:blank`. Use `code` to distinguish problems.
    #[serde(rename = "type", default = "blank")]
    pub kind: String,
    /// Summary of the error class.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// Human-readable message.
    pub detail: String,
    /// Stable error code in kebab-case.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub code: Code,
    /// The field of the request that is at fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The field's value, truncated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// What to do next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

fn blank() -> String {
    "about:blank".into()
}

/// Maps a field name from a model validation error to its JSON name, which has a unit suffix.
fn json_field(field: &str) -> &str {
    match field {
        "cpu" => "cpu_millis",
        "memory" => "memory_bytes",
        "burst_cpu" => "burst_cpu_millis",
        "burst_memory" => "burst_memory_bytes",
        other => other,
    }
}

/// Upgrading the nodes does not enable a feature while the feature level is held.
fn hint_of(refusal: &Refusal) -> Option<String> {
    const FINALIZE: &str = "if the upgrade is held, make it irreversible with: smartnode node feature-level finalize";
    match &refusal.hint {
        hint if refusal.code != Code::FeatureLevel => hint.clone(),
        Some(hint) if hint.contains(FINALIZE) => Some(hint.clone()),
        Some(hint) => Some(format!("{hint}; {FINALIZE}")),
        None => Some(FINALIZE.to_owned()),
    }
}

impl From<&Failure> for Problem {
    fn from(failure: &Failure) -> Self {
        let refusal = &failure.refusal;
        Problem {
            kind: blank(),
            title: failure.class.title().into(),
            status: failure.class.http_status(),
            detail: refusal.message.clone(),
            code: refusal.code.clone(),
            field: refusal.field.as_deref().map(|field| json_field(field).into()),
            value: refusal.value.clone(),
            hint: hint_of(refusal),
        }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Failure {
            class: Class::from_status(problem.status),
            refusal: Box::new(Refusal {
                code: problem.code,
                message: problem.detail,
                field: problem.field,
                value: problem.value,
                hint: problem.hint,
                reasons: Default::default(),
            }),
        }
    }
}

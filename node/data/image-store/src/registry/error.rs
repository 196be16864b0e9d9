//! Errors of requests to registries.

use std::time::Duration;

use fabric::human;
use smartnode_http_client::RetryClass;
use thiserror::Error;

use crate::oci::limits::STALL_BYTES;

/// Why a request to a registry failed.
#[derive(Debug, Error)]
pub enum RegistryError {
    /// The reference, or an address that the registry named, is invalid.
    #[error("invalid registry address: {0}")]
    Address(String),
    /// This host has no certificate authorities to verify registries.
    #[error("no CA certificates found on this host to verify the registry")]
    Tls(#[source] reqwest::Error),
    /// The connection failed or broke, or nothing was received for too long.
    #[error("the registry is unreachable")]
    Http(#[from] reqwest::Error),
    /// The credentials are missing or wrong, or the image does not exist. Registries respond identically in these
    /// cases.
    #[error("{registry} denied access to {image}: the image does not exist or {}", login_phrase(.had_credentials))]
    Login { image: String, registry: String, had_credentials: bool },
    /// The image, or a part of it, does not exist.
    #[error("image {image} not found in {registry}")]
    NotFound { image: String, registry: String },
    /// Any other HTTP error status.
    #[error("{registry} returned HTTP {status}{}{}", message_suffix(.message), retry_suffix(.retry_after))]
    Status {
        registry: String,
        status: u16,
        message: Option<String>,
        /// From the `Retry-After` header.
        retry_after: Option<Duration>,
    },
    /// The response is not what was requested.
    #[error("invalid registry response: expected {0}")]
    BadResponse(&'static str),
    /// The response exceeds its size limit.
    #[error("registry response exceeds the limit of {}", human::bytes(*.max as u64))]
    TooLarge {
        /// The limit, in bytes.
        max: usize,
    },
    /// The registry sent more than the size in the manifest.
    #[error("the registry sent more than the {} declared in the manifest", human::bytes(*.expected))]
    Size {
        /// The size in the manifest.
        expected: u64,
    },
    /// The stream ended too early.
    #[error("incomplete download: the registry sent {} of {}", human::bytes(*.done), human::bytes(*.size))]
    Truncated {
        /// Bytes received.
        done: u64,
        /// The size in the manifest.
        size: u64,
    },
    /// The pull was too slow, and was aborted so that queued pulls can run.
    #[error("download stalled: the registry sent less than {} in {}", human::bytes(STALL_BYTES), human::duration(*.within))]
    Stalled {
        /// The measurement period.
        within: Duration,
    },
    /// The consumer of the download failed. It reports the underlying error separately.
    #[error("the download was aborted")]
    ReaderGone,
}

fn login_phrase(had_credentials: &bool) -> &'static str {
    if *had_credentials { "the credentials were rejected" } else { "requires a login" }
}

fn message_suffix(message: &Option<String>) -> String {
    message.as_ref().map(|message| format!(": {message}")).unwrap_or_default()
}

fn retry_suffix(retry_after: &Option<Duration>) -> String {
    retry_after.map(|retry_after| format!("; retry after {}", human::duration(retry_after))).unwrap_or_default()
}

impl RegistryError {
    /// Whether another try may help.
    pub(super) fn retry_class(&self) -> RetryClass {
        match self {
            RegistryError::Http(error) if error.is_connect() => RetryClass::Unreachable,
            RegistryError::Http(error) if !error.is_redirect() && !error.is_builder() => RetryClass::Transient(None),
            RegistryError::Truncated { .. } => RetryClass::Transient(None),
            RegistryError::Status { status: 408 | 429 | 500..=599, retry_after, .. } => {
                RetryClass::Transient(*retry_after)
            }
            _ => RetryClass::Permanent,
        }
    }
}

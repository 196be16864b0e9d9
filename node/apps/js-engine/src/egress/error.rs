//! Errors of `fetch` and `env.KV` calls. Each message includes its causes, since the app receives only the top-level
//! message.

use std::error::Error;

use super::policy::PolicyError;
use crate::limits::REDIRECTS_MAX;

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Method(#[from] hyper::http::method::InvalidMethod),
    #[error(transparent)]
    Url(#[from] url::ParseError),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("{}", with_causes(.0))]
    Http(reqwest::Error),
    #[error("the app has no network ({}); attach one with: smartnode app deploy --network default", with_causes(.0))]
    NoNetwork(reqwest::Error),
    #[error("unexpected protocol upgrade in the response")]
    UnexpectedUpgrade,
    #[error("invalid redirect to {location:?}: {cause}")]
    InvalidRedirect { location: String, cause: url::ParseError },
    #[error("unexpected redirect to {location}")]
    Redirected { location: String },
    #[error("too many redirects (limit: {REDIRECTS_MAX})")]
    TooManyRedirects,
    #[error("this app has no key-value store")]
    NoStore,
}

/// An error and its causes in one line.
pub(crate) fn with_causes(error: &dyn Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        message = format!("{message}: {inner}");
        cause = inner.source();
    }
    message
}

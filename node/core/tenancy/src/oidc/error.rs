//! Login errors.

/// Maximum length of provider text quoted in a message.
const QUOTE_CHARS_MAX: usize = 300;

/// Why a login did not complete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    #[error("{0}")]
    Unavailable(String),
    /// The provider rejected the request, or its ID token is invalid.
    #[error("{0}")]
    Refused(String),
    /// The user has not finished yet; `true` if the provider asks for slower polling.
    #[error("authorization is still pending")]
    Pending(bool),
}

/// A provider URL is malformed or does not use TLS. Displays the expected form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an https:// URL")]
pub(crate) struct InsecureUrl;

/// Shortens a provider's text and makes it safe for logs and terminals.
pub(crate) fn sanitize(text: &str) -> String {
    let mut characters = text.chars().map(|c| if c.is_ascii_graphic() || c.is_alphanumeric() { c } else { ' ' });
    let start: String = characters.by_ref().take(QUOTE_CHARS_MAX).collect();
    if characters.next().is_some() { start + "..." } else { start }
}

//! Login errors.

use std::fmt;

/// Maximum length of provider text quoted in a message.
const QUOTE_CHARS_MAX: usize = 300;

/// Why a login did not complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoginError {
    Unavailable(String),
    /// The provider rejected the request, or its ID token is invalid.
    Refused(String),
    /// The user has not finished yet; `true` if the provider asks for slower polling.
    Pending(bool),
}

impl fmt::Display for LoginError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            LoginError::Unavailable(reason) | LoginError::Refused(reason) => reason,
            LoginError::Pending(_) => "authorization is still pending",
        })
    }
}

/// Shortens a provider's text and makes it safe for logs and terminals.
pub fn quoted(text: &str) -> String {
    let mut characters = text.chars().map(|c| if c.is_ascii_graphic() || c.is_alphanumeric() { c } else { ' ' });
    let start: String = characters.by_ref().take(QUOTE_CHARS_MAX).collect();
    if characters.next().is_some() { start + "..." } else { start }
}

//! The error for a host that lacks a package, kernel module or device. Retrying on that host cannot help.

use std::error::Error;
use std::io;

use crate::{Reason, ReasonCode, Refusal};

/// Names the missing part and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MissingRequirement(pub String);

impl MissingRequirement {
    /// Searches an error and its causes.
    pub fn find_in(error: &(dyn Error + 'static)) -> Option<Self> {
        // `io::Error::source` skips the error that it wraps.
        let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let found = wrapped.and_then(|it| it.downcast_ref::<Self>()).or(error.downcast_ref::<Self>());
        found.cloned().or_else(|| Self::find_in(error.source()?))
    }

    /// Recognizes a refusal that was built from [`Self::reason`].
    pub fn from_refusal(refusal: &Refusal) -> Option<Self> {
        match refusal.reason() {
            Reason::Coded(ReasonCode::MissingRequirement, parts) => Some(Self(parts.first()?.to_string())),
            _ => None,
        }
    }

    pub fn reason(&self) -> Reason {
        Reason::Coded(ReasonCode::MissingRequirement, vec![Reason::Text(self.0.clone())])
    }

    /// Whether a stored reason is from [`Self::reason`]. Ledgers below feature level 6 stored it as text.
    pub fn is_stored_in(stored: &str) -> bool {
        match Reason::decode(stored) {
            Reason::Coded(code, _) => code == ReasonCode::MissingRequirement,
            Reason::Text(text) => ReasonCode::MissingRequirement.matches(&text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codes::Code;

    #[derive(Debug, thiserror::Error)]
    #[error("failed to format")]
    struct Outer(#[source] io::Error);

    #[test]
    fn requirement_is_found_by_type_and_not_by_text() {
        let missing = MissingRequirement("install e2fsprogs".into());
        let found = MissingRequirement::find_in(&Outer(io::Error::other(missing.clone()))).unwrap();
        assert_eq!(MissingRequirement::from_refusal(&Refusal::new(Code::Volume, found.reason())), Some(missing));
        assert_eq!(MissingRequirement::find_in(&Outer(io::Error::other("install e2fsprogs"))), None);
        assert_eq!(MissingRequirement::from_refusal(&Refusal::new(Code::Start, found.reason().to_string())), None);
    }

    #[test]
    fn stored_reason_is_recognized_as_code_and_as_text() {
        let reason = MissingRequirement("install nftables".into()).reason();
        let text = Reason::Text(reason.to_string());
        for stored in [reason.encode(6, 512), text.encode(5, 512), text.encode(4, 512)] {
            assert!(MissingRequirement::is_stored_in(&stored), "{stored}");
        }
        assert!(!MissingRequirement::is_stored_in("failed to load a kernel module"));
    }
}

//! Text formats inside audit entries and actor subjects, each with its writer and its parser.
//!
//! The ledger replicates and hashes these strings, and older nodes write them too, so they must not be reworded.

use std::fmt::{self, Display};

/// The audit subject of a remote client's request: `CREDENTIAL from ADDRESS`.
pub struct ClientSubject;

impl ClientSubject {
    const SEPARATOR: &str = " from ";

    pub fn format(credential: &str, address: impl Display) -> String {
        format!("{credential}{}{address}", Self::SEPARATOR)
    }

    /// The subject without its address, if it has one.
    pub fn credential(subject: &str) -> &str {
        subject.rsplit_once(Self::SEPARATOR).map_or(subject, |(credential, _)| credential)
    }
}

/// The result of an audit entry: `CODE` or `CODE: DETAILS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditResult<'a> {
    /// `ok` or an error code.
    pub code: &'a str,
    pub details: Option<&'a str>,
}

impl<'a> AuditResult<'a> {
    pub(crate) const OK: &'static str = "ok";
    const SEPARATOR: &'static str = ": ";

    pub fn parse(text: &'a str) -> Self {
        match text.split_once(Self::SEPARATOR) {
            Some((code, details)) => AuditResult { code, details: Some(details) },
            None => AuditResult { code: text, details: None },
        }
    }

    pub fn is_ok(&self) -> bool {
        self.code == Self::OK
    }
}

impl Display for AuditResult<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code)?;
        self.details.map_or(Ok(()), |details| write!(f, "{}{details}", Self::SEPARATOR))
    }
}

/// The details of a service's reconcile entry: `KIND MESSAGE`.
pub struct ServiceEvent<'a> {
    pub kind: &'a str,
    pub message: &'a str,
}

impl<'a> ServiceEvent<'a> {
    pub(crate) fn format(kind: &str, message: impl Display) -> String {
        format!("{kind} {message}")
    }

    pub fn parse(details: &'a str) -> Option<Self> {
        details.split_once(' ').map(|(kind, message)| ServiceEvent { kind, message })
    }
}

/// The target of a `dedicate-node` entry: `NODE` or `NODE CHANGE`.
pub struct DedicationTarget;

impl DedicationTarget {
    pub(crate) fn format(node: &str, change: Option<String>) -> String {
        change.map_or_else(|| node.to_owned(), |change| format!("{node} {change}"))
    }

    pub fn node(target: &str) -> &str {
        target.split_once(' ').map_or(target, |(node, _)| node)
    }
}

/// The age of the volume copy that became the primary, as given in the details of a `resume-volume` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyAge {
    pub seconds: u64,
}

impl CopyAge {
    /// Finds the age in the details, or in an event message that ends with them.
    pub fn find(text: &str) -> Option<Self> {
        Some(CopyAge { seconds: fabric::ReasonCode::CopyAge.find_in(text)?[0].parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_formats_round_trip() {
        for text in ["ok", "denied", "ok: ", "ok: job-failed has failed: 1"] {
            assert_eq!(AuditResult::parse(text).to_string(), text);
        }
        assert_eq!(ClientSubject::format("token 1f", "192.0.2.1"), "token 1f from 192.0.2.1");
        assert_eq!(ClientSubject::credential("token 1f from 192.0.2.1"), "token 1f");
        assert_eq!(CopyAge::find("resumed from a copy 4 s old"), Some(CopyAge { seconds: 4 }));
        assert_eq!(CopyAge::find("ok: as it was 4 s before"), Some(CopyAge { seconds: 4 }));
    }
}

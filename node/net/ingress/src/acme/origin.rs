//! Records which ACME directory issued a certificate. Pure.
//!
//! The label is a line before the PEM chain, which all versions store and every PEM parser skips (RFC 7468, 5.2).

use fabric::Digest;
use raft_store::command::AcmeAccount;
use raft_store::state::CertificateRecord;

const PREFIX: &str = "# acme-directory ";

/// This node's ACME directory.
pub(super) struct Origin {
    directory: String,
    digest: String,
    started_ms: u64,
}

/// The digest of the directory and the time of issue.
fn read_label(record: &CertificateRecord) -> Option<(&str, u64)> {
    let line = record.certificate.as_ref()?.chain.strip_prefix(PREFIX)?.lines().next()?;
    let (digest, issued_ms) = line.split_once(' ')?;
    Some((digest, issued_ms.parse().ok()?))
}

impl Origin {
    pub(super) fn new(directory: &str, started_ms: u64) -> Self {
        Origin { directory: directory.to_owned(), digest: Digest::of(directory.as_bytes()).to_string(), started_ms }
    }

    pub(super) fn label(&self, chain: &str, now_ms: u64) -> String {
        format!("{PREFIX}{} {now_ms}\n{chain}", self.digest)
    }

    /// Whether this directory issued the certificate. Without a label, that is certain only if it is the only one
    /// that the cluster has ever used.
    pub(super) fn has_issued(&self, record: &CertificateRecord, accounts: &[AcmeAccount]) -> bool {
        match read_label(record) {
            _ if record.is_uploaded => false,
            Some((digest, _)) => digest == self.digest,
            None => accounts.iter().all(|account| account.directory == self.directory),
        }
    }

    /// Whether to order the certificate again. Those issued since this node started are left alone, or nodes with
    /// different directories would replace each other's certificates endlessly.
    pub(super) fn supersedes(&self, record: &CertificateRecord, accounts: &[AcmeAccount]) -> bool {
        let is_older = read_label(record).is_none_or(|(_, issued_ms)| issued_ms < self.started_ms);
        !record.is_uploaded && is_older && !self.has_issued(record, accounts)
    }
}

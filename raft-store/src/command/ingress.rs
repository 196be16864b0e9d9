//! Ingress commands: TLS certificates and the ACME accounts used to order them.

use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};

/// A certificate with its key.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, derive_more::Debug)]
// The key must never be printed to a log.
#[debug("Certificate(until {}, key: {})", self.not_after_ms, self.key.is_some())]
pub struct CertificateV1 {
    /// The certificate and its issuers, in PEM.
    pub chain: String,
    /// The private key in PEM. `None` on nodes that must not have it, such as workers and other nodes outside the Raft
    /// group.
    pub key: Option<String>,
    /// Start of its validity, Unix milliseconds.
    pub not_before_ms: u64,
    /// End of its validity, Unix milliseconds.
    pub not_after_ms: u64,
}
pub type Certificate = CertificateV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CertificateCommandV1 {
    /// Installs a certificate provided by the tenant.
    Upload(Box<Certificate>),
    Delete,
    /// Records that an ingress node has started an ACME order. Until the order ends, all ingress nodes serve its
    /// challenges and none starts another order for the domain.
    Order {
        /// Thumbprint of the account key, used in challenge responses.
        thumbprint: String,
        timeout_ms: u64,
    },
    /// The order succeeded, and this is the certificate.
    Issued(Box<Certificate>),
    /// The order failed.
    Fail {
        reason: String,
        /// Minimum delay before the next order, in milliseconds.
        back_off_ms: u64,
    },
    /// Publishes the TXT value that answers the DNS-01 challenge of the sender's order.
    DnsChallenge(String),
    /// Ends the delay after a failed order, because its cause has been fixed.
    Retry,
    /// Like `Fail`, but the domain is not the cause, so later delays do not grow.
    Postpone {
        reason: String,
        back_off_ms: u64,
    },
}
pub type CertificateCommand = CertificateCommandV1;

impl CertificateCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self {
            CertificateCommandV1::Upload(_) => "put-certificate",
            CertificateCommandV1::Delete => "delete-certificate",
            CertificateCommandV1::Order { .. } => "order-certificate",
            CertificateCommandV1::Issued(_) => "renew-certificate",
            CertificateCommandV1::Fail { .. } | CertificateCommandV1::Postpone { .. } => "give-up-certificate",
            CertificateCommandV1::DnsChallenge(_) => "put-dns-challenge",
            CertificateCommandV1::Retry => "retry-certificate",
        }
    }

    /// Whether tenants may send this command. The others come from ingress nodes.
    pub fn is_from_tenant(&self) -> bool {
        matches!(self, CertificateCommandV1::Upload(_) | CertificateCommandV1::Delete)
    }
}

/// An ACME account shared by all ingress nodes.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, derive_more::Debug)]
// The key must never be printed to a log.
#[debug("AcmeAccount({:?}, key: {})", self.directory, self.credentials.is_some())]
pub struct AcmeAccountV1 {
    /// URL of the ACME directory.
    pub directory: String,
    /// The account id and private key, in the ACME library's format. `None` on nodes outside the Raft group, which must
    /// not have them.
    pub credentials: Option<String>,
}
pub type AcmeAccount = AcmeAccountV1;

/// A DNS zone that is delegated to the ingress nodes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AcmeZoneV1 {
    pub zone: String,
    /// The target of the zone's NS record.
    pub nameserver: String,
    /// The UDP and TCP port on the ingress nodes.
    pub port: u16,
}
pub type AcmeZone = AcmeZoneV1;

/// A node's ACME options, as far as other nodes can inherit them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AcmeServerV1 {
    pub directory: String,
    pub contact: Option<String>,
    /// The node has a file with DNS providers or an external account, without which orders could fail.
    pub needs_config: bool,
}
pub type AcmeServer = AcmeServerV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum IngressCommandV1 {
    Certificate {
        tenant: Name,
        /// The domain, or a wildcard such as `*.example.com`.
        domain: String,
        command: CertificateCommand,
        expected_revision: Option<u64>,
    },
    /// Stores an ACME account in the ledger.
    Account(AcmeAccount),
    /// Enables or disables DNS-01 challenges.
    Zone(Option<Box<AcmeZone>>),
    /// Reports the sender's own ACME server, which may become the cluster's default. `None` means `off`.
    Server(Option<Box<AcmeServer>>),
}
pub type IngressCommand = IngressCommandV1;

impl IngressCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self {
            IngressCommandV1::Certificate { command, .. } => command.verb(),
            IngressCommandV1::Account(_) => "put-acme-account",
            IngressCommandV1::Zone(Some(_)) => "set-acme-dns",
            IngressCommandV1::Zone(None) => "delete-acme-dns",
            IngressCommandV1::Server(Some(_)) => "set-acme-server",
            IngressCommandV1::Server(None) => "delete-acme-server",
        }
    }

    pub(super) fn needs_level(&self) -> u32 {
        use CertificateCommandV1::{DnsChallenge, Postpone, Retry};
        match self {
            IngressCommandV1::Zone(_) | IngressCommandV1::Certificate { command: DnsChallenge(_) | Retry, .. } => 5,
            IngressCommandV1::Certificate { command: Postpone { .. }, .. } => 6,
            IngressCommandV1::Server(_) => crate::limits::SAFE_DEFAULTS_LEVEL,
            _ => 3,
        }
    }

    /// The owning tenant, if any, and the domain or ACME directory URL that the command targets.
    pub fn subject(&self) -> (Option<&Name>, &str) {
        match self {
            IngressCommandV1::Certificate { tenant, domain, .. } => (Some(tenant), domain),
            IngressCommandV1::Account(account) => (None, &account.directory),
            IngressCommandV1::Zone(zone) => (None, zone.as_ref().map_or("", |zone| &zone.zone)),
            IngressCommandV1::Server(server) => (None, server.as_ref().map_or("", |server| &server.directory)),
        }
    }
}

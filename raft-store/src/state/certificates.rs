//! TLS certificates, uploaded by tenants or ordered from an ACME server by one ingress node at a time.
//!
//! Private keys are sent only to nodes that are trusted with the CA key: voters, standbys, and ingress nodes that are
//! eligible to vote.

use std::sync::Arc;

use fabric::model::{Name, is_exact_host, wildcard_of};
use fabric::{Code, NodeId, Reason, Refusal, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::{State, check_revision, truncate};
use crate::command::{AcmeAccount, AcmeAccountV1, Certificate, CertificateCommand, IngressCommand, Outcome};
use crate::limits::{BACK_OFF_MAX, REASON_BYTES_MAX};

pub(super) const CERTIFICATES_MAX: usize = 10_000;
const CHAIN_BYTES_MAX: usize = 32 * 1024;
/// Maximum size of a key, an account's credentials or a directory URL.
const KEY_BYTES_MAX: usize = 8 * 1024;
const ACCOUNTS_MAX: usize = 16;
const ORDER_TIMEOUT_MAX_MS: u64 = 600_000;

/// An ACME order in progress.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AcmeOrderV1 {
    /// The ingress node that placed the order.
    pub node: NodeId,
    /// See [`CertificateCommand::Order`].
    pub thumbprint: String,
    /// Cluster time after which another ingress node may order.
    pub until_ms: u64,
}
pub type AcmeOrder = AcmeOrderV1;

/// A domain's certificate and ACME order status.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CertificateRecordV1 {
    pub tenant: Name,
    /// The domain, or a wildcard such as `*.example.com`.
    pub domain: String,
    /// The certificate; none until the first order succeeds.
    pub certificate: Option<Certificate>,
    /// Uploaded certificates are never renewed through ACME.
    pub is_uploaded: bool,
    pub order: Option<AcmeOrder>,
    /// Why the last order failed.
    pub last_error: Option<String>,
    /// Number of consecutive failed orders.
    pub failures: u32,
    /// Earliest cluster time for the next order.
    pub not_before_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type CertificateRecord = CertificateRecordV1;

records!(CertificateRecordV1 = (130, 1), AcmeAccountV1 = (131, 1));

impl CertificateRecordV1 {
    /// The record of a domain without a certificate or an order.
    pub fn new(tenant: Name, domain: &str, revision: u64) -> Self {
        CertificateRecord {
            tenant,
            domain: domain.to_owned(),
            certificate: None,
            is_uploaded: false,
            order: None,
            last_error: None,
            failures: 0,
            not_before_ms: 0,
            revision,
        }
    }

    /// A copy for nodes that must not have the key.
    pub fn without_key(&self) -> Self {
        let certificate = self.certificate.clone().map(|certificate| Certificate { key: None, ..certificate });
        CertificateRecord { certificate, ..self.clone() }
    }
}

/// Accepts a host name or a single-level wildcard.
fn check_domain(domain: &str) -> Result<(), Refusal> {
    if is_exact_host(domain.strip_prefix("*.").unwrap_or(domain)) {
        return Ok(());
    }
    // Truncate the input, because responses are stored for a day.
    Err(Refusal::new(Code::Invalid, reason!(InvalidCertificateDomain, format!("{:?}", truncate(domain, 80))))
        .field("domain", domain)
        .hint(reason!(DomainExample)))
}

pub(super) fn check_length(field: &str, text: &str, bytes_max: usize) -> Result<(), Refusal> {
    if (1..=bytes_max).contains(&text.len()) {
        return Ok(());
    }
    Err(Refusal::new(Code::Invalid, reason!(InvalidLength, field, bytes_max))
        .field(field, format!("{} bytes", text.len())))
}

fn check_certificate(certificate: &Certificate) -> Result<(), Refusal> {
    check_length("chain", &certificate.chain, CHAIN_BYTES_MAX)?;
    check_length("key", certificate.key.as_deref().unwrap_or_default(), KEY_BYTES_MAX)
}

impl State {
    /// The certificate record for a tenant's domain. Falls back to a wildcard record if the domain has no certificate
    /// of its own.
    pub fn certificate_for(&self, tenant: &Name, domain: &str) -> Option<&Arc<CertificateRecord>> {
        let exact = self.certificates.get(&(tenant.clone(), domain.to_owned()));
        if exact.is_some_and(|record| record.certificate.is_some()) {
            return exact;
        }
        let parent = wildcard_of(domain).and_then(|wildcard| self.certificates.get(&(tenant.clone(), wildcard)));
        parent.filter(|record| record.certificate.is_some()).or(exact)
    }

    pub(super) fn apply_ingress(&mut self, node: NodeId, command: &IngressCommand) -> Result<Outcome, Refusal> {
        match command {
            IngressCommand::Certificate { tenant, domain, command, expected_revision } => {
                self.apply_certificate(node, (tenant, domain), command, *expected_revision)
            }
            IngressCommand::Account(account) => self.put_account(account),
            IngressCommand::Zone(zone) => self.set_acme_zone(zone.as_deref()),
            IngressCommand::Server(server) => self.report_acme_server(node, server.as_deref()),
        }
    }

    fn apply_certificate(
        &mut self,
        node: NodeId,
        (tenant, domain): (&Name, &str),
        command: &CertificateCommand,
        expected_revision: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        self.tenant_of(tenant)?;
        check_domain(domain)?;
        let key = (tenant.clone(), domain.to_owned());
        let (now_ms, revision) = (self.now_ms(), self.revision());
        let existing = self.certificates.get(&key);
        let is_deleted = *command == CertificateCommand::Delete;
        if (is_deleted || *command == CertificateCommand::Retry) && existing.is_none() {
            let message = reason!(CertificateNotFound, tenant, domain);
            let hint = reason!(ListCertificates);
            return Err(Refusal::new(Code::NotFound, message).field("domain", domain).hint(hint));
        }
        check_revision(expected_revision, existing.map_or(0, |existing| existing.revision))?;
        if is_deleted {
            self.certificates.remove(&key);
            self.replace_exposed_key(tenant, domain, None);
            return Ok(Outcome::Removed);
        }
        if existing.is_none() && self.certificates.len() >= CERTIFICATES_MAX {
            let message = reason!(CertificateLimit, CERTIFICATES_MAX);
            return Err(Refusal::new(Code::Limit, message));
        }
        let blank = || CertificateRecord::new(tenant.clone(), domain, revision);
        let mut record = existing.map_or_else(blank, |existing| (**existing).clone());
        let is_idle = !record.is_uploaded && record.order.as_ref().is_none_or(|order| order.until_ms <= now_ms);
        match command {
            // The ingress node placed no order because the tenant has used up its share of the ACME rate limit. Set
            // `failures` to at least 1 to raise an alert. Do not increment it, since that would lengthen later
            // backoffs.
            CertificateCommand::Fail { reason, back_off_ms } if is_idle && self.check_acme_share(tenant).is_err() => {
                (record.last_error, record.failures) =
                    (Some(truncate(reason, REASON_BYTES_MAX)), record.failures.max(1));
                record.not_before_ms = now_ms.saturating_add((*back_off_ms).min(BACK_OFF_MAX.as_millis() as u64));
            }
            _ => record.apply(node, now_ms, command)?,
        }
        match command {
            CertificateCommand::Order { .. } => self.charge_acme_order(tenant)?,
            CertificateCommand::DnsChallenge(value) => self.put_dns_challenge(node, (tenant, domain), value)?,
            CertificateCommand::Issued(_) | CertificateCommand::Fail { .. } | CertificateCommand::Postpone { .. } => {
                self.remove_dns_challenge(node)
            }
            _ => {}
        }
        if let CertificateCommand::Upload(certificate) | CertificateCommand::Issued(certificate) = command {
            self.replace_exposed_key(tenant, domain, certificate.key.as_deref());
        }
        record.revision = revision;
        self.certificates.insert(key, Arc::new(record));
        Ok(Outcome::Done { revision })
    }

    /// Stores an ACME account, replacing any account for the same server. Nodes that have cached the old account can
    /// keep using it.
    fn put_account(&mut self, account: &AcmeAccount) -> Result<Outcome, Refusal> {
        check_length("directory", &account.directory, KEY_BYTES_MAX)?;
        check_length("credentials", account.credentials.as_deref().unwrap_or_default(), KEY_BYTES_MAX)?;
        if !self.acme_accounts.contains_key(&account.directory) && self.acme_accounts.len() >= ACCOUNTS_MAX {
            let message = reason!(AcmeAccountLimit, ACCOUNTS_MAX);
            return Err(Refusal::new(Code::Limit, message));
        }
        self.acme_accounts.insert(account.directory.clone(), account.clone());
        Ok(Outcome::Done { revision: self.revision() })
    }
}

impl CertificateRecordV1 {
    /// Why `node` may not send this command now, or `None` if it may.
    fn rejection_reason(&self, node: NodeId, now_ms: u64, command: &CertificateCommand) -> Option<Reason> {
        let order = self.order.as_ref();
        match command {
            CertificateCommand::Upload(_) | CertificateCommand::Delete | CertificateCommand::Retry => None,
            CertificateCommand::Order { .. } if self.is_uploaded => Some(reason!(CertificateUploaded)),
            CertificateCommand::Order { .. } if self.not_before_ms > now_ms => Some(reason!(AcmeBackoff)),
            CertificateCommand::Order { .. } => order
                .is_some_and(|order| order.node != node && order.until_ms > now_ms)
                .then_some(reason!(AcmeInProgress)),
            CertificateCommand::Issued(_)
            | CertificateCommand::Fail { .. }
            | CertificateCommand::Postpone { .. }
            | CertificateCommand::DnsChallenge(_) => {
                order.is_none_or(|order| order.node != node).then_some(reason!(AcmeNotRequested))
            }
        }
    }

    /// Applies any command except [`CertificateCommand::Delete`].
    fn apply(&mut self, node: NodeId, now_ms: u64, command: &CertificateCommand) -> Result<(), Refusal> {
        if let Some(why) = self.rejection_reason(node, now_ms, command) {
            let message = reason!(CertificateLocked, self.domain, why);
            return Err(Refusal::new(Code::TooEarly, message).field("domain", &self.domain));
        }
        match command {
            CertificateCommand::Delete | CertificateCommand::DnsChallenge(_) => {}
            // Keep one failure, so that the alert stays raised while the delays start again from a short one.
            CertificateCommand::Retry => (self.not_before_ms, self.failures) = (0, self.failures.min(1)),
            CertificateCommand::Order { thumbprint, timeout_ms: for_ms } => {
                check_length("thumbprint", thumbprint, KEY_BYTES_MAX)?;
                let until_ms = now_ms.saturating_add((*for_ms).min(ORDER_TIMEOUT_MAX_MS));
                self.order = Some(AcmeOrder { node, thumbprint: thumbprint.clone(), until_ms });
            }
            CertificateCommand::Upload(certificate) | CertificateCommand::Issued(certificate) => {
                check_certificate(certificate)?;
                self.is_uploaded = matches!(command, CertificateCommand::Upload(_));
                self.certificate = Some((**certificate).clone());
                (self.order, self.last_error, self.failures, self.not_before_ms) = (None, None, 0, 0);
            }
            CertificateCommand::Fail { reason, back_off_ms } | CertificateCommand::Postpone { reason, back_off_ms } => {
                let longest = 24 * BACK_OFF_MAX.as_millis() as u64;
                self.order = None;
                self.last_error = Some(truncate(reason, REASON_BYTES_MAX));
                let is_counted = matches!(command, CertificateCommand::Fail { .. });
                self.failures = self.failures.saturating_add(is_counted.into()).max(1);
                self.not_before_ms = now_ms.saturating_add((*back_off_ms).min(longest));
            }
        }
        Ok(())
    }
}

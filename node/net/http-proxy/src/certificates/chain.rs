//! Decides whether clients would accept a certificate chain.

use std::time::Duration;

use fabric::model::host_matches;
use fabric::{human, server_names};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

const ISSUER_CHARS_MAX: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    #[error("no PEM certificate found")]
    Empty,
    #[error("the PEM certificate chain is truncated or damaged")]
    Pem(#[from] pem::Error),
    #[error("invalid X.509 certificate")]
    Malformed,
    #[error("the certificate does not cover {0}")]
    WrongName(String),
    #[error("the certificate is not valid yet; it becomes valid in {}", human::duration(*.0))]
    NotYetValid(Duration),
    #[error("the certificate has expired")]
    Expired,
    #[error("the certificate is not for TLS servers: its extended key usage lacks serverAuth")]
    NotForServers,
    #[error("the issuer's certificate in the chain has expired or is not valid yet")]
    IssuerInvalid,
    #[error("the new chain lacks the intermediate certificate of {0}")]
    MissingIntermediate(String),
    #[error("the current certificate is trusted, but the new one from {0} is not, or its chain is incomplete")]
    Untrusted(String),
}

/// A certificate followed by its issuers, without a key. The fields describe the first certificate.
#[derive(Debug)]
pub struct Chain {
    pub(super) der: Vec<CertificateDer<'static>>,
    /// The DNS names, in lower case.
    pub names: Vec<String>,
    pub issuer: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
    is_for_servers: bool,
}

fn unix_ms(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000)
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, ChainError> {
    X509Certificate::from_der(der).map(|(_, certificate)| certificate).map_err(|_| ChainError::Malformed)
}

impl Chain {
    pub fn from_pem(text: &str) -> Result<Self, ChainError> {
        let der = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let first = der.first().ok_or(ChainError::Empty)?.clone();
        let leaf = parse(&first)?;
        let usage = leaf.extended_key_usage().ok().flatten();
        Ok(Chain {
            der,
            names: server_names(&first),
            issuer: leaf.issuer().to_string().chars().filter(|it| !it.is_control()).take(ISSUER_CHARS_MAX).collect(),
            not_before_ms: unix_ms(leaf.validity().not_before),
            not_after_ms: unix_ms(leaf.validity().not_after),
            is_for_servers: usage.is_none_or(|usage| usage.value.server_auth),
        })
    }

    /// The certificates of the first one's issuer. Clients can skip the rest, such as an expired cross-signed root.
    fn issuers(&self) -> Result<Vec<X509Certificate<'_>>, ChainError> {
        let mut all = self.der.iter().map(|der| parse(der)).collect::<Result<Vec<_>, _>>()?;
        let leaf = all.remove(0);
        all.retain(|it| it.subject().as_raw() == leaf.issuer().as_raw());
        Ok(all)
    }

    /// Finds the faults for which clients reject the chain, whichever CAs they trust.
    pub fn check(&self, domain: &str, now_ms: u64) -> Result<(), ChainError> {
        let issuers = self.issuers()?;
        let mut periods = issuers.iter().map(|it| unix_ms(it.validity().not_before)..unix_ms(it.validity().not_after));
        if !self.names.iter().any(|name| host_matches(name, domain)) {
            Err(ChainError::WrongName(domain.to_owned()))
        } else if self.not_after_ms <= now_ms {
            Err(ChainError::Expired)
        } else if self.not_before_ms > now_ms {
            Err(ChainError::NotYetValid(Duration::from_millis(self.not_before_ms - now_ms)))
        } else if !self.is_for_servers {
            Err(ChainError::NotForServers)
        } else if !issuers.is_empty() && !periods.any(|period| period.contains(&now_ms)) {
            Err(ChainError::IssuerInvalid)
        } else {
            Ok(())
        }
    }

    /// Fails if clients that accept `old` would probably reject this chain. The host's CAs stand in for theirs.
    pub fn check_replaces(&self, old: &Chain, now_ms: u64) -> Result<(), ChainError> {
        self.compare(old, &smartnode_http_client::ROOTS, now_ms)
    }

    fn compare(&self, old: &Chain, roots: &RootCertStore, now_ms: u64) -> Result<(), ChainError> {
        if old.not_after_ms <= now_ms || self.is_trusted(roots, now_ms) {
            return Ok(());
        }
        let old_issuers = old.issuers().unwrap_or_default();
        let had_intermediate = old_issuers.iter().any(|it| it.subject().as_raw() != it.issuer().as_raw());
        if had_intermediate && old.issuer == self.issuer && self.issuers()?.is_empty() {
            return Err(ChainError::MissingIntermediate(self.issuer.clone()));
        }
        if old.is_trusted(roots, now_ms) { Err(ChainError::Untrusted(self.issuer.clone())) } else { Ok(()) }
    }

    /// Whether the chain verifies against this host's CA store.
    pub fn has_trusted_root(&self, now_ms: u64) -> bool {
        self.is_trusted(&smartnode_http_client::ROOTS, now_ms)
    }

    fn is_trusted(&self, roots: &RootCertStore, now_ms: u64) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
        let algorithms = fabric::crypto_provider().signature_verification_algorithms.all;
        ParsedCertificate::try_from(&self.der[0])
            .and_then(|leaf| verify_server_cert_signed_by_trust_anchor(&leaf, roots, &self.der[1..], now, algorithms))
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd,
    };

    use super::*;

    /// In 2027.
    const NOW_MS: u64 = 1_800_000_000_000;

    struct Ca {
        pem: String,
        issuer: Issuer<'static, KeyPair>,
    }

    impl Ca {
        fn new(name: &str, parent: Option<&Ca>, expiry_year: i32) -> Self {
            let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.not_after = date_time_ymd(expiry_year, 1, 1);
            let signed = parent.map_or_else(|| params.self_signed(&key), |it| params.signed_by(&key, &it.issuer));
            Ca { pem: signed.unwrap().pem(), issuer: Issuer::new(params, key) }
        }

        fn issue(&self, change: fn(&mut CertificateParams)) -> Chain {
            let mut params = CertificateParams::new(["a.test".to_owned()]).unwrap();
            change(&mut params);
            let leaf = params.signed_by(&KeyPair::generate().unwrap(), &self.issuer).unwrap();
            Chain::from_pem(&format!("# comment\n{}{}", leaf.pem(), self.pem)).unwrap()
        }
    }

    #[test]
    fn chains_that_every_client_rejects_are_found() {
        let ca = Ca::new("root", None, 2040);
        let check = |chain: Chain| chain.check("a.test", NOW_MS);
        check(ca.issue(|_| ())).unwrap();
        for (chain, message) in [
            (ca.issue(|it| it.not_before = date_time_ymd(2030, 1, 1)), "becomes valid in"),
            (ca.issue(|it| it.not_after = date_time_ymd(2020, 1, 1)), "the certificate has expired"),
            (ca.issue(|it| it.subject_alt_names.clear()), "does not cover a.test"),
            (ca.issue(|it| it.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth)), "serverAuth"),
            (Ca::new("old", Some(&ca), 2020).issue(|_| ()), "issuer's certificate"),
        ] {
            assert!(check(chain).unwrap_err().to_string().contains(message), "{message}");
        }
    }

    #[test]
    fn replacement_must_not_lose_trust() {
        let root = Ca::new("root", None, 2040);
        let intermediate = Ca::new("intermediate", Some(&root), 2040);
        let (mut roots, no_roots) = (RootCertStore::empty(), RootCertStore::empty());
        roots.add(CertificateDer::from_pem_slice(root.pem.as_bytes()).unwrap()).unwrap();
        let (trusted, staging) = (intermediate.issue(|_| ()), Ca::new("staging", None, 2040).issue(|_| ()));
        assert!(matches!(staging.compare(&trusted, &roots, NOW_MS), Err(ChainError::Untrusted(_))));
        trusted.compare(&staging, &roots, NOW_MS).unwrap();
        staging.compare(&trusted, &no_roots, NOW_MS).unwrap();
        staging.compare(&trusted, &roots, trusted.not_after_ms).unwrap();

        let mut renewed = intermediate.issue(|_| ());
        renewed.compare(&trusted, &roots, NOW_MS).unwrap();
        renewed.der.truncate(1);
        assert!(matches!(renewed.compare(&trusted, &no_roots, NOW_MS), Err(ChainError::MissingIntermediate(_))));
    }
}

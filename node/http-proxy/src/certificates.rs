//! Parses PEM certificates and selects one by the client's SNI name.

use std::sync::Arc;

use fabric::model::host_matches;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;
use tokio::sync::watch;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::table::Table;

/// Name in the ingress's self-signed certificate. `.invalid` cannot be registered (RFC 6761).
const FALLBACK_NAME: &str = "front-door.invalid";

#[derive(Debug, Error)]
pub enum CertificateError {
    #[error("no PEM certificate found")]
    NoCertificate,
    #[error("failed to parse PEM data")]
    Pem(#[from] pem::Error),
    #[error("invalid X.509 certificate")]
    Malformed,
    /// The certificate and key do not match or have an unsupported type.
    #[error("mismatched or unsupported certificate and key")]
    Key(#[from] rustls::Error),
    /// Generating the self-signed certificate failed.
    #[error("failed to generate a self-signed certificate")]
    Generate(#[from] rcgen::Error),
}

/// A certificate with its key.
#[derive(Debug, Clone)]
pub struct Certificate {
    /// Certificate chain and key, for TLS.
    pub key: Arc<CertifiedKey>,
    /// The DNS names, in lower case. `*.` matches one label.
    pub names: Vec<String>,
    /// Start of its validity, Unix milliseconds.
    pub not_before_ms: u64,
    /// End of its validity, Unix milliseconds.
    pub not_after_ms: u64,
}

impl Certificate {
    /// Reads a certificate, followed by the chain of its issuers, and its key.
    pub fn from_pem(chain: &str, key: &str) -> Result<Self, CertificateError> {
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let (names, [not_before_ms, not_after_ms]) =
            names_and_validity(chain.first().ok_or(CertificateError::NoCertificate)?)?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;
        let key = Arc::new(CertifiedKey::from_der(chain, key, &default_provider())?);
        Ok(Certificate { key, names, not_before_ms, not_after_ms })
    }

    /// Whether the certificate matches a domain, exactly or by wildcard.
    pub fn covers(&self, domain: &str) -> bool {
        self.names.iter().any(|name| host_matches(name, domain))
    }
}

/// Extracts a certificate's DNS names and its `[not_before, not_after]` times in Unix milliseconds.
fn names_and_validity(der: &[u8]) -> Result<(Vec<String>, [u64; 2]), CertificateError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| CertificateError::Malformed)?;
    let validity = certificate.validity();
    let times = [validity.not_before.timestamp(), validity.not_after.timestamp()];
    let mut names = Vec::new();
    for extension in certificate.extensions() {
        let ParsedExtension::SubjectAlternativeName(san) = extension.parsed_extension() else { continue };
        names.extend(san.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        }));
    }
    Ok((names, times.map(|seconds| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))))
}

/// Selects the certificate for the requested domain, falling back to a self-signed one.
#[derive(Debug)]
pub struct CertificateResolver {
    tables: watch::Receiver<Arc<Table>>,
    fallback: Arc<CertifiedKey>,
}

impl CertificateResolver {
    /// Generates the self-signed fallback certificate.
    pub fn new(tables: watch::Receiver<Arc<Table>>) -> Result<Self, CertificateError> {
        let generated = rcgen::generate_simple_self_signed([FALLBACK_NAME.to_owned()])?;
        let key = PrivateKeyDer::from_pem_slice(generated.signing_key.serialize_pem().as_bytes())?;
        let fallback = CertifiedKey::from_der(vec![generated.cert.der().clone()], key, &default_provider())?;
        Ok(CertificateResolver { tables, fallback: Arc::new(fallback) })
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().map(str::to_ascii_lowercase);
        let tables = self.tables.borrow();
        // A handshake costs more than many requests.
        let vhost = host.and_then(|host| tables.find(&host)).inspect(|vhost| vhost.account.charge_task());
        let key = vhost.and_then(|vhost| vhost.key.clone());
        Some(key.unwrap_or_else(|| self.fallback.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn self_signed(names: &[&str]) -> (String, String) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let generated = rcgen::generate_simple_self_signed(names).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    #[test]
    fn certificate_covers_exact_and_wildcard_names() {
        let (chain, key) = self_signed(&["Shop.Example.org", "*.example.net"]);
        let certificate = Certificate::from_pem(&chain, &key).unwrap();
        for (domain, is_covered) in [
            ("shop.example.org", true),
            ("example.org", false),
            ("a.example.net", true),
            ("*.example.net", true),
            ("a.b.example.net", false),
            ("example.net", false),
        ] {
            assert_eq!(certificate.covers(domain), is_covered, "{domain}");
        }
        assert!(certificate.not_before_ms < certificate.not_after_ms);
    }

    #[test]
    fn mismatched_or_malformed_pem_is_rejected() {
        let ((chain, key), (_, other)) = (self_signed(&["a.example"]), self_signed(&["a.example"]));
        assert!(matches!(Certificate::from_pem(&chain, &other), Err(CertificateError::Key(_))));
        assert!(matches!(Certificate::from_pem("", &key), Err(CertificateError::NoCertificate)));
        assert!(matches!(Certificate::from_pem(&chain, "none"), Err(CertificateError::Pem(_))));
    }
}

//! Parses PEM certificates and selects one by the client's SNI name.

mod chain;
mod upload;

use std::sync::Arc;

use fabric::model::host_matches;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;
use tokio::sync::watch;

pub use self::chain::{Chain, ChainError};
pub use self::upload::{normalize_chain, normalize_key};
use crate::table::{Table, VirtualHost};

/// Name in the ingress's self-signed certificate. `.invalid` cannot be registered (RFC 6761).
const FALLBACK_NAME: &str = "front-door.invalid";

#[derive(Debug, Error)]
pub enum CertificateError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("failed to parse the PEM private key")]
    Pem(#[from] pem::Error),
    #[error("no unencrypted PEM private key found")]
    NoKey,
    #[error("unsupported private key: expected RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519")]
    UnsupportedKey,
    #[error("the private key does not belong to the first certificate in the chain")]
    KeyMismatch,
    #[error("unsupported certificate")]
    Unsupported(#[from] rustls::Error),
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
        let Chain { der, names, not_before_ms, not_after_ms, .. } = Chain::from_pem(chain)?;
        let key = match PrivateKeyDer::from_pem_slice(key.as_bytes()) {
            Err(pem::Error::NoItemsFound) => return Err(CertificateError::NoKey),
            key => key?,
        };
        let key = fabric::crypto_provider()
            .key_provider
            .load_private_key(key)
            .map_err(|_| CertificateError::UnsupportedKey)?;
        let key = Arc::new(CertifiedKey::new(der, key));
        match key.keys_match() {
            Err(rustls::Error::InconsistentKeys(_)) => return Err(CertificateError::KeyMismatch),
            result => result?,
        }
        Ok(Certificate { key, names, not_before_ms, not_after_ms })
    }

    /// Whether the certificate matches a domain, exactly or by wildcard.
    pub fn covers(&self, domain: &str) -> bool {
        self.names.iter().any(|name| host_matches(name, domain))
    }
}

/// Whether a route of the domain requires HTTPS, which this node cannot serve with the domain's certificate.
pub fn lacks_https(vhost: &VirtualHost, is_port_open: bool) -> bool {
    let can_serve = is_port_open && vhost.key.is_some();
    vhost.is_https_only() && !can_serve && !vhost.paths.keys().all(|prefix| vhost.allows_http(prefix))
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
        let fallback = CertifiedKey::from_der(vec![generated.cert.der().clone()], key, &fabric::crypto_provider())?;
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
    fn https_needs_a_key_and_a_port_unless_all_routes_allow_http() {
        let lacks = |vhost: &VirtualHost| [true, false].map(|is_port_open| lacks_https(vhost, is_port_open));
        let mut vhost = VirtualHost { paths: [(String::new(), vec![])].into(), ..VirtualHost::default() };
        assert_eq!(lacks(&vhost), [false, false]);
        vhost.requires_https = true;
        assert_eq!(lacks(&vhost), [true, true]);
        vhost.rules.push((String::new(), fabric::model::RouteOptions::parse("allow-http").unwrap()));
        assert_eq!(lacks(&vhost), [false, false]);
        let (chain, key) = self_signed(&["a.example"]);
        vhost.key = Some(Certificate::from_pem(&chain, &key).unwrap().key);
        vhost.paths.insert("/admin".to_owned(), vec![]);
        assert_eq!(lacks(&vhost), [false, true]);
    }

    #[test]
    fn mismatched_or_malformed_pem_is_rejected() {
        let ((chain, key), (_, other)) = (self_signed(&["a.example"]), self_signed(&["a.example"]));
        assert!(matches!(Certificate::from_pem(&chain, &other), Err(CertificateError::KeyMismatch)));
        assert!(matches!(Certificate::from_pem("", &key), Err(CertificateError::Chain(ChainError::Empty))));
        assert!(matches!(Certificate::from_pem(&chain, "none"), Err(CertificateError::NoKey)));
    }
}

//! An operator-supplied certificate for the admin port, for clients that trust public CAs instead of the cluster CA.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;

use super::tls::NodeCertificate;

#[derive(Debug, Error)]
pub enum CustomCertError {
    #[error("no PEM certificate found")]
    NoCertificate,
    #[error("failed to parse PEM data")]
    Pem(#[from] pem::Error),
    /// The certificate and key do not match, or their type is unsupported.
    #[error("mismatched or unsupported certificate and key")]
    Key(#[from] rustls::Error),
}

/// A certificate and its key, which can be replaced without restarting the listener.
#[derive(derive_more::Debug)]
#[debug("GivenCertificate")]
pub struct CustomCertificate(RwLock<Arc<CertifiedKey>>);

impl CustomCertificate {
    /// Parses a PEM certificate chain (leaf first) and its PEM key.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, CustomCertError> {
        let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>()?;
        if chain.is_empty() {
            return Err(CustomCertError::NoCertificate);
        }
        let key = CertifiedKey::from_der(chain, PrivateKeyDer::from_pem_slice(key)?, &crate::crypto_provider())?;
        Ok(CustomCertificate(RwLock::new(Arc::new(key))))
    }

    fn current(&self) -> Arc<CertifiedKey> {
        self.0.read().clone()
    }

    /// Presents another certificate from now on.
    pub fn replace(&self, new: &Self) {
        let new = new.current();
        *self.0.write() = new;
    }

    /// Whether the certificate is valid for a hostname or IP address.
    pub fn covers_host(&self, host: &str) -> bool {
        let (key, Ok(name)) = (self.current(), ServerName::try_from(host)) else { return false };
        let parsed = key.cert.first().and_then(|certificate| ParsedCertificate::try_from(certificate).ok());
        parsed.is_some_and(|parsed| verify_server_name(&parsed, &name).is_ok())
    }
}

/// Selects the admin port's certificate. Clients that trust the cluster CA send no SNI, or the name that all voters
/// share, and get the node certificate. All others get the custom one.
#[derive(Debug)]
pub(super) struct AdminCertificates {
    pub(super) node: Arc<NodeCertificate>,
    pub(super) custom: Option<Arc<CustomCertificate>>,
    /// For clients that do not support the node certificate's key type.
    pub(super) browser: Option<Arc<CustomCertificate>>,
}

impl ResolvesServerCert for AdminCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match (&self.custom, hello.server_name()) {
            (Some(custom), Some(name)) if name != "voter.role.smartnode" => Some(custom.current()),
            _ if hello.signature_schemes().contains(&rustls::SignatureScheme::ED25519) => Some(self.node.current()),
            _ => self.browser.as_ref().map(|browser| browser.current()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn self_signed(name: &str) -> (String, String) {
        let self_signed = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        (self_signed.cert.pem(), self_signed.signing_key.serialize_pem())
    }

    #[test]
    fn replacing_a_certificate_changes_covered_hosts() {
        let ((chain, key), (next, next_key)) = (self_signed("a.example.org"), self_signed("*.example.net"));
        let custom = CustomCertificate::from_pem(chain.as_bytes(), key.as_bytes()).unwrap();
        assert!(
            custom.covers_host("A.example.org") && !custom.covers_host("b.example.net") && !custom.covers_host("[::1]")
        );
        custom.replace(&CustomCertificate::from_pem(next.as_bytes(), next_key.as_bytes()).unwrap());
        assert!(custom.covers_host("b.example.net") && !custom.covers_host("a.example.org"));
    }

    #[test]
    fn mismatched_or_malformed_pem_is_rejected() {
        let ((chain, key), (_, other)) = (self_signed("a.example.org"), self_signed("a.example.org"));
        let read = |chain: &str, key: &str| CustomCertificate::from_pem(chain.as_bytes(), key.as_bytes());
        assert!(matches!(read(&chain, &other), Err(CustomCertError::Key(_))));
        assert!(matches!(read("", &key), Err(CustomCertError::NoCertificate)));
        assert!(matches!(read(&chain, "none"), Err(CustomCertError::Pem(_))));
    }
}

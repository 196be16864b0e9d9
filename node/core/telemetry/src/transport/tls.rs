//! TLS for mail, syslog and AMQP, verified by the host's CAs or by a pinned certificate.

use std::sync::Arc;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use smartnode_http_client::{ROOTS, tls_config};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::address::Address;
use super::dial::{self, DialError};
use super::target::Target;

/// A connection with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin + std::fmt::Debug {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + std::fmt::Debug> Stream for T {}

/// The SHA-256 digest of a certificate, in hexadecimal.
pub(crate) fn fingerprint(certificate: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, certificate).as_ref())
}

#[derive(Debug)]
struct Verifier {
    pinned: Option<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let actual = fingerprint(leaf);
        let problem = match &self.pinned {
            Some(pinned) => (*pinned != actual).then(|| "does not match the pinned fingerprint".to_owned()),
            None => {
                let (leaf, algorithms) = (ParsedCertificate::try_from(leaf)?, self.algorithms.all);
                let verified = verify_server_cert_signed_by_trust_anchor(&leaf, &ROOTS, intermediates, now, algorithms);
                verified.and_then(|()| verify_server_name(&leaf, name)).err().map(|error| match error {
                    // A self-signed certificate with the CA flag is reported as `Other`.
                    Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_)) => {
                        "is not signed by a trusted CA".to_owned()
                    }
                    error => format!("was rejected ({error})"),
                })
            }
        };
        let Some(problem) = problem else { return Ok(ServerCertVerified::assertion()) };
        Err(Error::General(format!(
            "the server's certificate {problem}; after verifying it, set fingerprint={actual} in the address"
        )))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Starts TLS on an open connection.
pub(crate) async fn handshake(address: &Address, socket: TcpStream) -> Result<Box<dyn Stream>, DialError> {
    let name = ServerName::try_from(address.host().to_owned())?;
    let mut config = ClientConfig::clone(&tls_config());
    let algorithms = config.crypto_provider().signature_verification_algorithms;
    config.dangerous().set_certificate_verifier(Arc::new(Verifier { pinned: address.fingerprint(), algorithms }));
    // Disable session resumption, which could let a sink skip its fingerprint check by reusing another sink's session.
    config.resumption = Resumption::disabled();
    match TlsConnector::from(Arc::new(config)).connect(name, socket).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(Error::General(reason)) => DialError::Certificate { reason: reason.clone() },
            _ => DialError::Handshake(error),
        }),
    }
}

/// Connects to a sink, with TLS if its scheme requires it.
pub(crate) async fn connect(target: &Target) -> Result<Box<dyn Stream>, DialError> {
    let socket = dial::connect(target).await?;
    if target.address.has_implicit_tls() { handshake(&target.address, socket).await } else { Ok(Box::new(socket)) }
}

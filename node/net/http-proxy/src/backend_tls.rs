//! TLS to machines that accept nothing else.
//!
//! Certificates are verified only if the route has `verify`. The connection is addressed by machine ID, and runs inside
//! one host or over the cluster's authenticated transport, so no other server can answer it.

use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use fabric::model::BackendVerify;
use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::Duplex;

/// Starts TLS with `host` as the default server name. A wildcard sends no name.
pub(crate) async fn connect(
    stream: Box<dyn Duplex>,
    host: &str,
    verify: Option<&BackendVerify>,
    alpn: &[u8],
) -> io::Result<Box<dyn Duplex>> {
    let mut config = client_config(verify).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    (config.alpn_protocols, config.resumption) = (vec![alpn.to_vec()], Resumption::disabled());
    let host = verify.and_then(|verify| verify.server_name.as_deref()).unwrap_or(host);
    config.enable_sni = !host.starts_with('*');
    // CAs issue no names with an underscore, so only a wildcard certificate matches this label.
    let name = ServerName::try_from(host.replace('*', "_any")).unwrap_or_else(|_| Ipv4Addr::LOCALHOST.into());
    Ok(Box::new(LenientClose(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)))
}

/// Whether [`connect`] failed because of the machine's certificate.
pub(crate) fn is_certificate_error(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()), Some(Error::InvalidCertificate(_)))
}

fn client_config(verify: Option<&BackendVerify>) -> Result<ClientConfig, Error> {
    let provider = Arc::new(fabric::crypto_provider());
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let verifier = Arc::new(Verifier { verify: verify.cloned(), algorithms });
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

fn trusted_roots(authorities: &[Vec<u8>]) -> Result<Arc<RootCertStore>, Error> {
    if authorities.is_empty() {
        return Ok(smartnode_http_client::ROOTS.clone());
    }
    let mut roots = RootCertStore::empty();
    authorities.iter().try_for_each(|der| roots.add(CertificateDer::from(&der[..])))?;
    Ok(Arc::new(roots))
}

/// Checks the dates and name of a certificate that is itself trusted. Chain validation would reject the output of
/// `openssl req -x509`, which is marked as a CA and by default has only a common name.
fn verify_trusted(certificate: &CertificateDer<'_>, name: &ServerName<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let validity = parsed.validity();
    if !(validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&(now.as_secs() as i64)) {
        return Err(CertificateError::Expired.into());
    }
    let common_name = parsed.subject().iter_common_name().next().and_then(|it| it.as_str().ok());
    let is_named = common_name.is_some_and(|it| it.eq_ignore_ascii_case(&name.to_str()));
    if is_named && matches!(parsed.subject_alternative_name(), Ok(None)) {
        return Ok(());
    }
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
}

#[derive(Debug)]
struct Verifier {
    /// `None` accepts any certificate, even one that cannot be parsed.
    verify: Option<BackendVerify>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(verify) = &self.verify else { return Ok(ServerCertVerified::assertion()) };
        if !verify.pins.is_empty() {
            let fingerprint = digest(&SHA256, certificate);
            if !verify.pins.iter().any(|pin| pin.as_slice() == fingerprint.as_ref()) {
                return Err(CertificateError::ApplicationVerificationFailure.into());
            }
        } else if verify.authorities.iter().any(|der| der[..] == certificate[..]) {
            verify_trusted(certificate, name, now)?;
        } else {
            let (parsed, roots) = (ParsedCertificate::try_from(certificate)?, trusted_roots(&verify.authorities)?);
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, self.algorithms.all)?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.verify {
            Some(_) => verify_tls12_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.verify {
            Some(_) => verify_tls13_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Accepts a close without `close_notify`, with which many servers end a response that has no length.
struct LenientClose(TlsStream<Box<dyn Duplex>>);

impl AsyncRead for LenientClose {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(cx, buffer) {
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            other => other,
        }
    }
}

impl AsyncWrite for LenientClose {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

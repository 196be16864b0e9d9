//! TLS 1.3 configuration, using ring and the node's injected clock. Only [`Trust`] decides which certificates are
//! accepted.
//!
//! Session resumption is disabled: a ticket would let a removed node reconnect, and tickets use randomness that does
//! not come from the injected entropy source.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::protocols::Alpn;
use crate::identity::{Credentials, IdentityError, SharedTrust, Trust, parse_server_name};
use crate::ids::Digest;
use crate::model::Role;
use crate::seams::Clock;

/// Adapts the injected wall clock for rustls and quinn.
#[derive(Debug, Clone)]
pub(super) struct WallClock(pub(super) Arc<dyn Clock>);

impl rustls::time_provider::TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.0.wall()))
    }
}

impl quinn::TimeSource for WallClock {
    fn now(&self) -> std::time::SystemTime {
        std::time::SystemTime::UNIX_EPOCH + self.0.wall()
    }
}

/// The certificate that this node presents. It can be replaced after a renewal without restarting the endpoint.
#[derive(derive_more::Debug)]
#[debug("Shown")]
pub(super) struct NodeCertificate(RwLock<Arc<CertifiedKey>>);

impl NodeCertificate {
    pub(super) fn new(credentials: &Credentials) -> Self {
        NodeCertificate(RwLock::new(Self::certified_key(credentials)))
    }

    pub(super) fn replace(&self, credentials: &Credentials) {
        *self.0.write() = Self::certified_key(credentials);
    }

    fn certified_key(credentials: &Credentials) -> Arc<CertifiedKey> {
        let key = PrivatePkcs8KeyDer::from(credentials.key.pkcs8());
        let key = rustls::crypto::ring::sign::any_eddsa_type(&key).expect("a node key is PKCS#8 Ed25519");
        let chain = credentials.all().flat_map(|it| [&it.cert_der, &it.ca]);
        Arc::new(CertifiedKey::new(chain.map(|der| CertificateDer::from(der.clone())).collect(), key))
    }

    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        self.0.read().clone()
    }
}

impl ResolvesServerCert for NodeCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for NodeCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
    fn has_certs(&self) -> bool {
        true
    }
}

/// Rejects any valid node but a voter. The error keeps its type, so that a client can report an outage instead of an
/// untrusted server.
fn worker_error() -> rustls::Error {
    rustls::Error::Other(rustls::OtherError(Arc::new(IdentityError::Worker)))
}

/// Converts to a rustls error, whose message is also sent to the peer in the close frame. A removed node gets the
/// `certificate_revoked` alert instead, so that it can detect its removal.
fn tls_error(error: IdentityError) -> rustls::Error {
    match error {
        IdentityError::Removed(_) => rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked),
        error => rustls::Error::General(error.to_string()),
    }
}

/// The cryptography of all TLS connections. It has no post-quantum key exchange.
#[expect(deprecated, reason = "the alternative, aws-lc, would be a second C library beside ring")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(crypto_provider())
}

/// Implements the signature methods that all verifiers share. Only TLS 1.3 and Ed25519 are accepted.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("TLS 1.3 only".into()))
        }
        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
        }
        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

/// Verifies peer certificates against the trust store.
#[derive(Debug)]
struct PeerVerifier {
    trust: SharedTrust,
    provider: Arc<CryptoProvider>,
    /// Whether expired certificates are accepted, which renewals require.
    allow_expired: bool,
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let now = Duration::from_secs(now.as_secs());
        let trust = self.trust.read();
        let certificate = trust.select_certificate(certificate, chain);
        let verified =
            if self.allow_expired { trust.verify_allow_expired(certificate) } else { trust.verify(certificate, now) };
        let peer = verified.map_err(tls_error)?;
        let want = parse_server_name(&name.to_str())
            .ok_or_else(|| tls_error(IdentityError::Malformed("the requested server name is not a node id")))?;
        if peer.id != want {
            return Err(tls_error(IdentityError::WrongNode { found: peer.id, want }));
        }
        Ok(ServerCertVerified::assertion())
    }
    signatures!();
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }
    /// Expiry is checked after the handshake, once the protocol is known, because renewal accepts an expired
    /// certificate.
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let trust = self.trust.read();
        trust.verify_allow_expired(trust.select_certificate(certificate, chain)).map_err(tls_error)?;
        Ok(ClientCertVerified::assertion())
    }
    signatures!();
}

/// Used by a joining node to verify the server against the CA fingerprint in its token, before it sends the token's
/// secret.
#[derive(Debug)]
pub(super) struct JoinVerifier {
    ca: Digest,
    provider: Arc<CryptoProvider>,
    /// Why the server was refused.
    pub(super) rejection: Mutex<Option<IdentityError>>,
}

impl JoinVerifier {
    pub(super) fn new(ca: Digest) -> Self {
        JoinVerifier { ca, provider: provider(), rejection: Mutex::default() }
    }

    fn verify(&self, chain: &[CertificateDer<'_>], leaf: &[u8], now: Duration) -> Result<(), IdentityError> {
        let ([newest] | [_, _, newest]) = chain else {
            return Err(IdentityError::Malformed("the peer presented no CA certificate"));
        };
        let Some(ca) = chain.iter().step_by(2).find(|ca| Digest::of(ca) == self.ca) else {
            return Err(IdentityError::ForeignToken { want: self.ca, found: Digest::of(newest) });
        };
        let trust = Trust::new([ca.to_vec()])?;
        match trust.verify(trust.select_certificate(leaf, chain), now)?.role {
            Role::Voter => Ok(()),
            // Never send the token's secret to a worker, which could use it to join with the token's role.
            Role::Worker | Role::Witness => Err(IdentityError::Worker),
        }
    }
}

impl ServerCertVerifier for JoinVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Err(error) = self.verify(chain, certificate, Duration::from_secs(now.as_secs())) {
            let text = match error {
                IdentityError::Worker => worker_error(),
                _ => rustls::Error::General(
                    "the token's CA does not match this cluster, or the certificate is invalid".into(),
                ),
            };
            *self.rejection.lock() = Some(error);
            return Err(text);
        }
        Ok(ServerCertVerified::assertion())
    }
    signatures!();
}

/// Accepts any certificate, because sites authenticate each other after the handshake.
#[derive(Debug)]
struct SiteVerifier {
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for SiteVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

pub(super) fn site_client_config(clock: Arc<dyn Clock>) -> QuicClientConfig {
    let verifier = Arc::new(SiteVerifier { provider: provider() });
    into_quic_config(builder(clock).with_custom_certificate_verifier(verifier).with_no_client_auth(), Alpn::Site)
}

/// The ALPN protocol of the admin API port.
const ADMIN_ALPN: &[u8] = b"http/1.1";
/// Offered in addition by clients that accept only voters, so that a worker passes their connection to one. No server
/// selects it.
pub const ADMIN_VOTER_ALPN: &[u8] = b"smartnode-voter";

/// Verifies an admin API server that was dialed by address, so its node id is unknown. Any voter is accepted, since a
/// voter already has every permission that the client's API token could grant. Workers are rejected, because they could
/// gain permissions from the token.
#[derive(Debug)]
struct AdminVerifier {
    trust: Trust,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for AdminVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = self.trust.select_certificate(certificate, chain);
        let peer = self.trust.verify(certificate, Duration::from_secs(now.as_secs())).map_err(tls_error)?;
        if peer.role != Role::Voter {
            return Err(worker_error());
        }
        Ok(ServerCertVerified::assertion())
    }
    signatures!();
}

/// The server TLS configuration for all node-to-node protocols. Client certificates are optional here; each protocol
/// enforces its own requirements after the handshake.
pub(super) fn server_config(
    clock: Arc<dyn Clock>,
    trust: SharedTrust,
    certificate: Arc<NodeCertificate>,
) -> QuicServerConfig {
    let provider = provider();
    let verifier = Arc::new(PeerVerifier { trust, provider: provider.clone(), allow_expired: true });
    let mut config = rustls::ServerConfig::builder_with_details(provider, Arc::new(WallClock(clock)))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = Alpn::ALL.map(|alpn| alpn.name().to_vec()).to_vec();
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    QuicServerConfig::try_from(config).expect("ring supports QUIC's initial cipher suite")
}

/// The server TLS configuration for the remote admin API. Clients authenticate with tokens, not certificates.
pub(super) fn admin_server_config(
    clock: Arc<dyn Clock>,
    certificate: Arc<dyn ResolvesServerCert>,
) -> rustls::ServerConfig {
    let mut config = rustls::ServerConfig::builder_with_details(provider(), Arc::new(WallClock(clock)))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![ADMIN_ALPN.to_vec()];
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config
}

/// The client TLS configuration for the remote admin API.
pub(super) fn admin_client(clock: Arc<dyn Clock>, trust: Trust) -> rustls::ClientConfig {
    admin_client_with(clock, Arc::new(AdminVerifier { trust, provider: provider() }))
}

/// Like [`admin_client`], for a client that only has the CA fingerprint. The node's chain includes the CA.
pub(super) fn admin_pinned_client(clock: Arc<dyn Clock>, ca: Digest) -> rustls::ClientConfig {
    admin_client_with(clock, Arc::new(JoinVerifier::new(ca)))
}

fn admin_client_with(clock: Arc<dyn Clock>, verifier: Arc<dyn ServerCertVerifier>) -> rustls::ClientConfig {
    let mut config = builder(clock).with_custom_certificate_verifier(verifier).with_no_client_auth();
    config.alpn_protocols = vec![ADMIN_ALPN.to_vec(), ADMIN_VOTER_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    config
}

/// The client TLS configuration for dialing a peer.
pub(super) fn client_config(
    clock: Arc<dyn Clock>,
    trust: SharedTrust,
    certificate: Arc<NodeCertificate>,
    alpn: Alpn,
) -> QuicClientConfig {
    let allow_expired = alpn == Alpn::Renew;
    let verifier = Arc::new(PeerVerifier { trust, provider: provider(), allow_expired });
    into_quic_config(
        builder(clock).with_custom_certificate_verifier(verifier).with_client_cert_resolver(certificate),
        alpn,
    )
}

/// The client TLS configuration for a joining node, which has no certificate yet.
pub(super) fn join_client_config(clock: Arc<dyn Clock>, verifier: Arc<JoinVerifier>) -> QuicClientConfig {
    into_quic_config(builder(clock).with_custom_certificate_verifier(verifier).with_no_client_auth(), Alpn::Join)
}

fn builder(clock: Arc<dyn Clock>) -> rustls::client::danger::DangerousClientConfigBuilder {
    rustls::ClientConfig::builder_with_details(provider(), Arc::new(WallClock(clock)))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
}

fn into_quic_config(mut config: rustls::ClientConfig, alpn: Alpn) -> QuicClientConfig {
    config.alpn_protocols = vec![alpn.name().to_vec()];
    config.resumption = Resumption::disabled();
    // Disable SNI, since the server name would reveal the target's node id to network observers.
    config.enable_sni = false;
    QuicClientConfig::try_from(config).expect("ring supports QUIC's initial cipher suite")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{CaKey, NodeKey};
    use crate::seams::real::{KernelClock, KernelEntropy};

    fn node(ca: &CaKey, role: Role) -> Credentials {
        let key = NodeKey::generate(&KernelEntropy);
        let certificate = ca.issue(&key.public_key(), role, KernelClock.wall(), Duration::from_secs(3600));
        Credentials::new(key, certificate, ca.cert_der().to_vec()).unwrap()
    }

    /// Runs an in-memory handshake with a client that trusts a CA, and with one that pins its fingerprint.
    fn handshake(node: &Credentials, trusted: &CaKey) -> Result<(), rustls::Error> {
        let clock: Arc<dyn Clock> = Arc::new(KernelClock);
        let trust = Trust::new([trusted.cert_der().to_vec()]).unwrap();
        let first = handshake_with(node, admin_pinned_client(clock.clone(), trusted.fingerprint()));
        let second = handshake_with(node, admin_client(clock, trust));
        assert_eq!(first.is_ok(), second.is_ok());
        second
    }

    /// Runs an in-memory handshake and returns the client's result.
    fn handshake_with(node: &Credentials, client: rustls::ClientConfig) -> Result<(), rustls::Error> {
        let server = admin_server_config(Arc::new(KernelClock), Arc::new(NodeCertificate::new(node)));
        let mut server = rustls::ServerConnection::new(Arc::new(server))?;
        let name = ServerName::try_from("admin.smartnode").unwrap();
        let mut client = rustls::ClientConnection::new(Arc::new(client), name)?;
        while client.is_handshaking() || server.is_handshaking() {
            let mut bytes = Vec::new();
            if client.write_tls(&mut bytes).unwrap() > 0 {
                server.read_tls(&mut &bytes[..]).unwrap();
                server.process_new_packets()?;
            }
            bytes.clear();
            if server.write_tls(&mut bytes).unwrap() > 0 {
                client.read_tls(&mut &bytes[..]).unwrap();
                client.process_new_packets()?;
            }
        }
        Ok(())
    }

    #[test]
    fn either_ca_authenticates_a_node_during_a_rotation() {
        let [old, new, other] = [(); 3].map(|()| CaKey::generate(&KernelEntropy, KernelClock.wall()));
        let mut both = node(&old, Role::Voter);
        both.next = Some(Box::new(node(&new, Role::Voter)));
        assert!(handshake(&both, &new).is_err(), "the second certificate belongs to another key");
        for role in [Role::Worker, Role::Voter] {
            let second = new.issue(&both.key.public_key(), role, KernelClock.wall(), Duration::from_secs(3600));
            both.next = Some(Box::new(Credentials::new(both.key.clone(), second, new.cert_der().to_vec()).unwrap()));
            assert_eq!(handshake(&both, &new).is_ok(), role == Role::Voter);
        }
        assert_eq!(handshake(&both, &old), Ok(()));
        assert!(handshake(&both, &other).is_err());
    }

    #[test]
    fn admin_client_accepts_only_voters_of_its_cluster() {
        let (ca, other) =
            (CaKey::generate(&KernelEntropy, KernelClock.wall()), CaKey::generate(&KernelEntropy, KernelClock.wall()));
        assert_eq!(handshake(&node(&ca, Role::Voter), &ca), Ok(()));
        let refused = |node: &Credentials| handshake(node, &ca).unwrap_err().to_string();
        assert!(refused(&node(&other, Role::Voter)).contains("another cluster"));
        assert!(refused(&node(&ca, Role::Worker)).contains("worker"));
    }
}

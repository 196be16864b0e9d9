//! Server authentication for remote clients.

use std::io;
use std::sync::Arc;

use fabric::{Digest, KernelClock, Trust, admin_pinned_client_tls};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::address::Address;
use super::cluster_cas::{ClusterCas, OnCaChange};
use super::dial;
use crate::backend::Duplex;
use crate::failure::{Class, Failure};

/// The servers that a client accepts at an https address.
#[derive(Debug, Clone)]
pub(super) enum Tls {
    /// Any voter with a certificate signed by the cluster CA. The host name is not checked.
    Cluster(Arc<ClusterCas>),
    /// Like `Cluster`, for a client that has only the CA's fingerprint.
    Fingerprint(Arc<ClientConfig>),
    /// Any server with a certificate for its host name, signed by a CA in the system trust store.
    ByName(Arc<ClientConfig>),
}

impl Tls {
    pub(super) fn with_cluster_cas(cas: Trust, on_change: OnCaChange) -> Self {
        Tls::Cluster(Arc::new(ClusterCas::new(cas, on_change)))
    }

    pub(super) fn with_system_roots() -> Result<Self, Failure> {
        let mut roots = RootCertStore::empty();
        let found = rustls_native_certs::load_native_certs();
        let (count, _) = roots.add_parsable_certificates(found.certs);
        if count == 0 {
            return Err(Failure::unreachable("no trusted CA certificates found on this host")
                .hint("install ca-certificates, or pass the cluster's CA with --ca"));
        }
        let provider = Arc::new(fabric::crypto_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.map_err(|error| Failure::internal(error.to_string()))?;
        let mut config = config.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Tls::ByName(Arc::new(config)))
    }

    /// Whether the server's host name is verified.
    pub(super) fn verifies_host_name(&self) -> bool {
        matches!(self, Tls::ByName(_))
    }

    /// Runs the TLS handshake on a connection to `host`.
    pub(super) async fn connect(&self, host: &str, stream: Duplex) -> io::Result<TlsStream<Duplex>> {
        let config = match self {
            Tls::Cluster(cas) => cas.config(),
            Tls::Fingerprint(config) | Tls::ByName(config) => config.clone(),
        };
        // With the cluster's CA, the name is neither sent nor compared.
        let name = if self.verifies_host_name() { host } else { "admin.smartnode" };
        let name = name.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        if let (Tls::Cluster(cas), Some(chain)) = (self, stream.get_ref().1.peer_certificates()) {
            cas.update(chain);
        }
        Ok(stream)
    }
}

/// Fetches the cluster CA from the node at an https address and verifies it against `fingerprint`.
///
/// # Errors
/// `denied` for a different CA, `unreachable` if the node does not respond, `invalid` for a non-https address.
pub async fn fetch_pinned_ca(address: &Address, fingerprint: Digest) -> Result<Trust, Failure> {
    let Address::Tls(_) = address else {
        return Err(Failure::invalid("address", address, "an https:// address"));
    };
    let tls = Tls::Fingerprint(admin_pinned_client_tls(Arc::new(KernelClock), fingerprint));
    let stream = dial::connect_tls(address, &tls).await.map_err(|failure| match failure.class {
        Class::Denied => Failure::denied(format!(
            "the server at {address} is not a voter of the cluster with this fingerprint"
        ))
        .hint("copy the command that `smartnode token create --api` printed; for a reverse proxy, omit --fingerprint"),
        _ => failure,
    })?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let presented = chain.iter().find(|ca| Digest::of(ca) == fingerprint);
    let trust = presented.and_then(|ca| Trust::new([ca.to_vec()]).ok());
    let trust = trust.map(|pinned| pinned.updated_from_chain(chain).unwrap_or(pinned));
    // Cannot fail: the handshake already verified that the chain contains a valid CA with this fingerprint.
    trust.ok_or_else(|| Failure::internal("the node presented no CA certificate"))
}

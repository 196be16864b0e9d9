//! The cluster CAs that a client trusts. The set is updated during a CA rotation, which the client detects from a
//! voter's certificate chain.

use std::fmt;
use std::sync::Arc;

use fabric::{KernelClock, Trust, admin_client_tls};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

/// Receives the trusted CAs whenever they change.
pub(crate) type OnCaChange = Box<dyn Fn(&Trust) + Send + Sync>;

pub(super) struct ClusterCas {
    trust: Mutex<Trust>,
    on_change: OnCaChange,
}

impl fmt::Debug for ClusterCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterCas")
    }
}

impl ClusterCas {
    pub(super) fn new(trust: Trust, on_change: OnCaChange) -> Self {
        ClusterCas { trust: Mutex::new(trust), on_change }
    }

    pub(super) fn config(&self) -> Arc<ClientConfig> {
        admin_client_tls(Arc::new(KernelClock), self.trust.lock().clone())
    }

    /// Updates the trusted CAs from a server's certificate chain. The chain must have been verified by a completed
    /// handshake.
    pub(super) fn update(&self, chain: &[CertificateDer<'_>]) {
        let mut trust = self.trust.lock();
        if let Some(updated) = trust.updated_from_chain(chain) {
            (self.on_change)(&updated);
            *trust = updated;
        }
    }
}

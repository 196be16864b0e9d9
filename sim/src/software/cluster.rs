//! A preconfigured cluster: one CA, a key and a certificate for each host, and fixed addresses.
//!
//! Lets tests of a single component skip bootstrap and join.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::Role;
use fabric::{
    CaKey, Credentials, IdentityError, NodeId, NodeKey, RpcRouter, Transport, TransportConfig, TransportError,
    TransportHandlers, Trust,
};
use parking_lot::RwLock;

use crate::actor::{Boot, HostId};
use crate::ambient::{Ambient, run_simulated};
use crate::clock::EPOCH;
use crate::entropy::SeededEntropy;
use crate::net::address;
use crate::random;

/// The port of every node.
pub const PORT: u16 = 7420;

/// The identities of all hosts.
pub struct Cluster {
    pub ca: CaKey,
    /// Each host's key and certificate.
    pub credentials: BTreeMap<HostId, Credentials>,
    trust: Trust,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.ids()).finish()
    }
}

impl Cluster {
    /// Generates the identities of `hosts` hosts from `seed`.
    pub fn new(seed: u64, hosts: u64) -> Result<Self, IdentityError> {
        let entropy = SeededEntropy::new(random::stream(seed, "cluster", &[]));
        let mut ambient = Ambient::new(0, random::stream(seed, "maker", &[]));
        run_simulated(&mut ambient, 0, || {
            let ca = CaKey::generate(&entropy, EPOCH);
            let admit = |host| {
                let key = NodeKey::generate(&entropy);
                let certificate = ca.issue(&key.public_key(), Role::Voter, EPOCH, CERTIFICATE_TTL);
                Ok((HostId(host), Credentials::new(key, certificate, ca.cert_der().to_vec())?))
            };
            let credentials = (1..=hosts).map(admit).collect::<Result<_, IdentityError>>()?;
            let trust = Trust::new([ca.cert_der().to_vec()])?;
            Ok(Cluster { ca, credentials, trust })
        })
    }

    pub fn ids(&self) -> BTreeMap<HostId, NodeId> {
        self.credentials.iter().map(|(host, credentials)| (*host, credentials.id())).collect()
    }

    /// The address at which a host listens.
    pub fn address(&self, host: HostId) -> SocketAddr {
        SocketAddr::new(address(host), PORT)
    }

    /// Starts a boot's transport, preloaded with all node addresses.
    pub fn start_transport(&self, boot: &Boot, router: RpcRouter) -> Result<Transport, TransportError> {
        let handlers = TransportHandlers { router, ..TransportHandlers::default() };
        let config = TransportConfig { listen: SocketAddr::from(([0, 0, 0, 0], PORT)) };
        let trust = Arc::new(RwLock::new(self.trust.clone()));
        let credentials = &self.credentials[&boot.host];
        let transport = Transport::start(&config, &boot.seams, credentials, trust, handlers)?;
        self.ids().into_iter().for_each(|(host, id)| transport.set_peer_address(id, self.address(host)));
        Ok(transport)
    }
}

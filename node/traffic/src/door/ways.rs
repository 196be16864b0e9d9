//! Connects this node's front door to machines, as published ports are connected.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use fabric::rpc::Kind;
use fabric::transport::Class;
use fabric::wire;
use smartnode_door::login::{KnockV1, VerdictV1};
use smartnode_door::table::MachinePort;
use smartnode_door::{Duplex, Ways};
use smartnode_machines::hosting::Hosting;
use smartnode_machines::ports::{COMING, EXPOSED, connect, connect_when_ready};
use smartnode_member::asks::{CONNECT, CONNECT_WHEN_READY, ConnectAskV1};
use smartnode_member::cluster::Cluster;

use super::knocks::Knocks;
use super::waking;

/// How long another node may take to connect to its machine.
const REACH: Duration = Duration::from_secs(2);

/// Connects from this node to all machines.
pub struct NodeWays {
    /// Its peers.
    pub cluster: Cluster,
    /// Its own machines.
    pub hosting: Hosting,
    /// Hosts and paths for which machines are being started.
    pub waking: Mutex<BTreeSet<(String, String)>>,
    /// Visitors of domains with a login.
    pub knocks: Knocks,
}

impl NodeWays {
    fn waking(&self) -> MutexGuard<'_, BTreeSet<(String, String)>> {
        self.waking.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a stream to a machine of another node.
    async fn open(&self, place: MachinePort, kind: Kind, patience: Duration) -> io::Result<Box<dyn Duplex>> {
        let header = wire::encode(&ConnectAskV1 { machine: place.machine, port: place.port.unwrap_or(EXPOSED) });
        let opened = self.cluster.transport.open(place.node, Class::Published, kind, header, patience).await;
        Ok(Box::new(opened.map_err(io::Error::other)?))
    }
}

#[async_trait]
impl Ways for NodeWays {
    async fn connect(&self, place: MachinePort) -> io::Result<Box<dyn Duplex>> {
        if place.node != self.cluster.me {
            return self.open(place, CONNECT, REACH).await;
        }
        let port = place.port.unwrap_or(EXPOSED);
        let stream = connect(&self.cluster, &self.hosting, place.machine, port).await.map_err(io::Error::other)?;
        Ok(Box::new(stream))
    }

    async fn connect_when_ready(&self, place: MachinePort) -> io::Result<Box<dyn Duplex>> {
        if place.node != self.cluster.me {
            return self.open(place, CONNECT_WHEN_READY, COMING + REACH).await;
        }
        let port = place.port.unwrap_or(EXPOSED);
        let stream = connect_when_ready(&self.cluster, &self.hosting, place.machine, port).await;
        Ok(Box::new(stream.map_err(io::Error::other)?))
    }

    async fn knock(&self, tenant: &str, host: &str, knock: KnockV1) -> VerdictV1 {
        self.knocks.verdict(tenant, host, knock).await
    }

    async fn wake(&self, host: &str, path: &str) {
        let place = (host.to_owned(), path.to_owned());
        // Requests that come meanwhile wait for the same machine.
        if self.waking().insert(place.clone()) {
            waking::wake(&self.cluster, &self.hosting, host, path).await;
            self.waking().remove(&place);
        }
    }
}

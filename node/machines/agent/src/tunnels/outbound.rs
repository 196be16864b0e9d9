//! Opens streams to machines on other nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use fabric::model::PortKind;
use fabric::{CallError, Code, ConnectionClass, MachineId, NodeId, Refusal, RpcKind, Stream, wire};
use smartnode_cluster::{CONNECT_STREAM, ConnectRequestV1, ConnectRequestV2, DATAGRAMS_STREAM};
use tokio::sync::watch;

use super::client_stream::ClientStream;
use crate::agent::Agent;
use crate::ports::{PortStream, READY_TIMEOUT};
use crate::tunnel_state::protocol::{PROBE_STREAM, ProbeRequestV1, UNHEALTHY, UPSTREAM_STREAM, UpstreamRequestV1};

/// How long another node may take to connect to its machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl Agent {
    /// Converts the failure to open a tunnel, so that the proxy recognizes a closed port and a stopping daemon.
    pub fn tunnel_error(refusal: Refusal) -> std::io::Error {
        let kind = match refusal.code {
            Code::PortClosed => std::io::ErrorKind::ConnectionRefused,
            Code::AgentStopping => std::io::ErrorKind::ResourceBusy,
            _ => std::io::ErrorKind::Other,
        };
        std::io::Error::new(kind, refusal)
    }

    /// The live nodes that are stopping, or that this node reaches neither directly nor through a relay.
    pub fn watch_unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.reachability.unreachable.subscribe()
    }

    async fn open_tunnel(
        &self,
        node: NodeId,
        kind: RpcKind,
        header: Vec<u8>,
        timeout: Duration,
    ) -> Result<Stream, Refusal> {
        let opened =
            self.cluster.transport().open_stream(node, ConnectionClass::Published, kind, header, timeout).await;
        if !matches!(opened, Ok(_) | Err(CallError::Refused(_))) {
            self.reachability.suspect(&self.cluster, node, false);
        }
        opened.map_err(|error| self.cluster.to_refusal(error))
    }

    /// Connects an ingress to a machine on another node.
    pub async fn open_upstream(&self, node: NodeId, request: UpstreamRequestV1) -> Result<Stream, Refusal> {
        let timeout = if request.when_ready { READY_TIMEOUT + CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        self.open_tunnel(node, UPSTREAM_STREAM, wire::encode(&request), timeout).await
    }

    /// Connects a client of a published port to a machine on another node.
    pub async fn open_published(
        &self,
        node: NodeId,
        machine: MachineId,
        kind: PortKind,
        port: u16,
        client: Option<SocketAddr>,
    ) -> Result<PortStream, Refusal> {
        let header = match client {
            Some(client) => wire::encode(&ConnectRequestV2 { machine, port, client }),
            None => wire::encode(&ConnectRequestV1 { machine, port }),
        };
        if kind == PortKind::Udp {
            return Ok(Box::new(self.open_tunnel(node, DATAGRAMS_STREAM, header, CONNECT_TIMEOUT).await?));
        }
        let admission = self.tunnel_drain.admit_expiring_client()?;
        let stream = self.open_tunnel(node, CONNECT_STREAM, header, CONNECT_TIMEOUT).await?;
        Ok(Box::new(ClientStream::admitted(stream, admission)))
    }

    /// Whether a machine on another node runs and passes its health check, if it has one.
    pub async fn probe_machine(&self, node: NodeId, machine: MachineId) -> Result<bool, Refusal> {
        let header = wire::encode(&ProbeRequestV1 { machine: Some(machine) });
        match self.open_tunnel(node, PROBE_STREAM, header, CONNECT_TIMEOUT).await {
            Err(refusal) if refusal.code == UNHEALTHY => Ok(false),
            opened => opened.map(|_| true),
        }
    }
}

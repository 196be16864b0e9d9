//! Exchanges the endpoints that ingress connections need to switch to TCP.

use std::io;
use std::net::SocketAddr;

use fabric::limits::HANDSHAKE_TIMEOUT;
use fabric::{ConnectionClass, NodeId, Refusal, StreamRequest};
use smartnode_cluster::{Starting, accept_or_refuse, require_started};
use smartnode_tcp_tunnel::{Endpoint, Server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::agent::Agent;
use crate::tunnel_state::protocol::{TCP_CERTIFICATE_STREAM, UNSUPPORTED};

const CERTIFICATE_BYTES_MAX: u64 = 4096;

impl Agent {
    /// Allows TCP tunnels from and to this node. The port opens when a peer first needs it.
    pub fn enable_tcp_tunnels(&self, listen: SocketAddr) {
        self.tcp_tunnels.get_or_init(|| Server::new(listen));
    }

    /// Requests another node's certificate. The address is that of the QUIC connection, so the peer cannot name another.
    pub async fn tcp_endpoint(&self, node: NodeId) -> io::Result<Option<Endpoint>> {
        let (transport, class) = (self.cluster.transport(), ConnectionClass::Published);
        let direct = transport
            .peers()
            .into_iter()
            .find(|open| open.peer.id == node && open.class == class && open.relay.is_none());
        let (Some(direct), Some(_)) = (direct, self.tcp_tunnels.get()) else { return Ok(None) };
        let opened = transport.open_stream(node, class, TCP_CERTIFICATE_STREAM, Vec::new(), HANDSHAKE_TIMEOUT).await;
        let (mut stream, mut certificate) = (opened.map_err(io::Error::other)?.take(CERTIFICATE_BYTES_MAX), Vec::new());
        timeout(HANDSHAKE_TIMEOUT, stream.read_to_end(&mut certificate)).await??;
        let mut address = direct.address;
        address.set_ip(address.ip().to_canonical());
        Ok(Some(Endpoint { address, certificate }))
    }
}

fn listen(starting: &Starting<Agent>) -> Result<Endpoint, Refusal> {
    let agent = require_started(starting)?;
    let server = agent.tcp_tunnels.get().ok_or_else(|| Refusal::new(UNSUPPORTED, "TCP tunnels are disabled"))?;
    server.listen().map_err(|error| {
        tracing::info!(%error, "failed to listen for TCP tunnels; using QUIC");
        Refusal::new(UNSUPPORTED, error.to_string())
    })
}

pub(super) async fn serve_certificate(starting: Starting<Agent>, request: StreamRequest) {
    let Some((mut stream, endpoint)) = accept_or_refuse(request, listen(&starting)).await else { return };
    let send = async {
        stream.write_all(&endpoint.certificate).await?;
        stream.writer.finish().await
    };
    // The peer retries after a failure.
    let _ = timeout(HANDSHAKE_TIMEOUT, send).await;
}

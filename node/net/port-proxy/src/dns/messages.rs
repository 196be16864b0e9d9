//! Messages between a daemon and a standby, in the framing of the proxy's protocol.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use fabric::model::Vni;
use netvirt::dns::sockets::GatewaySockets;
use tokio::net::UnixStream;

use crate::protocol::{LISTEN, OK, receive, send};

/// The standby listens here for the next daemon. While no daemon runs, deleting the file ends the standby.
pub const DNS_SOCKET: &str = "dns.sock";

pub(super) type SocketsByNetwork = BTreeMap<Vni, Vec<Arc<GatewaySockets>>>;

/// Sends two [`LISTEN`] messages per address, for UDP and TCP, and then [`OK`] with `body`.
pub(super) async fn send_sockets(stream: &mut UnixStream, sockets: &SocketsByNetwork, body: &[u8]) -> io::Result<()> {
    for (vni, pairs) in sockets {
        for pair in pairs {
            send(stream, LISTEN, &vni.get().to_le_bytes(), Some(pair.udp.as_fd())).await?;
            send(stream, LISTEN, &pair.namespace.to_le_bytes(), Some(pair.tcp.as_fd())).await?;
        }
    }
    send(stream, OK, body, None).await
}

pub(super) async fn receive_sockets(stream: &mut UnixStream) -> io::Result<(SocketsByNetwork, Vec<u8>)> {
    let mut sockets = SocketsByNetwork::new();
    loop {
        let mut first = receive(stream).await?;
        if first.tag == OK {
            return Ok((sockets, first.body));
        }
        let mut second = receive(stream).await?;
        let vni = first.body.first_chunk().copied().map(u32::from_le_bytes).and_then(Vni::new);
        let namespace = second.body.first_chunk().copied().map(u64::from_le_bytes);
        let (vni, namespace) = vni.zip(namespace).ok_or_else(|| first.unexpected())?;
        let (udp, tcp) = (first.take_descriptor()?.into(), second.take_descriptor()?.into());
        sockets.entry(vni).or_default().push(Arc::new(GatewaySockets { namespace, udp, tcp }));
    }
}

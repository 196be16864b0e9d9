//! Serves other nodes' streams to the ports of this node's machines.

use std::net::SocketAddr;

use fabric::model::{MachineState, MachineStatus, PortKind};
use fabric::{ConnectionClass, Refusal, Stream, StreamRequest, StreamRouter};
use netvirt::limits::DRAIN_TIMEOUT;
use netvirt::proxy::{ProxyTimeouts, copy_bidirectional, copy_with_resets};
use smartnode_cluster::{
    CONNECT_STREAM, ConnectRequestV1, DATAGRAMS_STREAM, Starting, StatusExtras, accept_or_refuse, decode_connect,
    decode_message, is_unready, require_started, require_voter,
};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::client_stream::ClientStream;
use crate::agent::Agent;
use crate::observed::local_statuses;
use crate::ports::{self, PortStream};
use crate::sessions;
use crate::tunnel_state::drain::STOP_TIMEOUT;
use crate::tunnel_state::protocol::{
    PROBE_STREAM, ProbeRequestV1, STOPPING_STREAM, TCP_CERTIFICATE_STREAM, UNHEALTHY, UPSTREAM_STREAM,
    UpstreamRequestV1,
};

pub(crate) fn register(streams: &mut StreamRouter, starting: &Starting<Agent>) {
    streams.on_with(PROBE_STREAM, starting, serve_probe);
    streams.on_with(STOPPING_STREAM, starting, serve_stopping);
    streams.on_with(TCP_CERTIFICATE_STREAM, starting, super::tcp::serve_certificate);
    for kind in [CONNECT_STREAM, DATAGRAMS_STREAM, UPSTREAM_STREAM] {
        let handle = starting.clone();
        streams.on(kind, move |request| {
            let _runtime = fabric::enter_traffic_threads();
            let task = AbortOnDropHandle::new(netvirt::budget::spawn(serve_connect(handle.clone(), request)));
            async move { drop(task.await) }
        });
    }
}

impl Agent {
    /// Refuses new port clients to and from other nodes, and waits up to 5 s for recent ones. HTTP is still served.
    pub async fn drain_port_clients(&self) {
        self.tunnel_drain.drain_clients().await;
    }

    /// After the port clients, does the same for other nodes' HTTP requests. All calls share the time limits.
    pub async fn drain_tunnels(&self) {
        self.tunnel_drain.run(&self.cluster).await;
    }
}

fn is_serving(status: &MachineStatus) -> bool {
    matches!(status.state, MachineState::Running | MachineState::Frozen) && !is_unready(status)
}

async fn serve_probe(starting: Starting<Agent>, request: StreamRequest) {
    let checked = async {
        let agent = require_started(&starting)?;
        drop(agent.tunnel_drain.admit()?);
        let header: ProbeRequestV1 = decode_message(&request.header)?;
        if let Some(machine) = header.machine
            && !local_statuses(&agent, &[machine], &StatusExtras::default()).await.iter().any(is_serving)
        {
            return Err(Refusal::new(UNHEALTHY, "the machine is not healthy"));
        }
        Ok::<_, Refusal>(())
    };
    let checked = checked.await;
    respond(request, checked).await;
}

async fn serve_stopping(starting: Starting<Agent>, request: StreamRequest) {
    if let Some(agent) = starting.get() {
        agent.reachability.suspect(&agent.cluster, request.peer.id, true);
    }
    respond(request, Ok(())).await;
}

async fn respond(request: StreamRequest, result: Result<(), Refusal>) {
    if let Some((mut stream, ())) = accept_or_refuse(request, result).await {
        // Dropping an unfinished stream would discard the response.
        let _ = timeout(DRAIN_TIMEOUT, stream.writer.finish()).await;
    }
}

fn decode_header(request: &StreamRequest) -> Result<(UpstreamRequestV1, Option<SocketAddr>), Refusal> {
    if request.kind == UPSTREAM_STREAM {
        return Ok((decode_message::<UpstreamRequestV1>(&request.header)?, None));
    }
    let (ConnectRequestV1 { machine, port }, client) = decode_connect(&request.header)?;
    Ok((UpstreamRequestV1 { machine, port, from_network: false, when_ready: false, ticket: None }, client))
}

/// Returns how to connect to the port. Any node may connect to published ports and to ports that a domain routes to.
/// Only voters may connect to other ports.
fn authorize(
    agent: &Agent,
    request: &StreamRequest,
    target: UpstreamRequestV1,
    has_client: bool,
) -> Result<PortKind, Refusal> {
    let protocol = if request.kind == DATAGRAMS_STREAM { PortKind::Udp } else { PortKind::Tcp };
    let (is_public, expects_proxy_header) = agent.cluster.ledger().read(|state| {
        let Some(machine) = state.machines.get(&target.machine) else { return (false, false) };
        let kinds = || machine.spec.ports().filter(|(_, port)| port.machine_port == target.port).map(|(kind, _)| kind);
        let is_routed = protocol == PortKind::Tcp && ports::is_routed(machine, target.port);
        let is_published = kinds().any(|kind| kind.host_protocol() == protocol);
        (is_routed || is_published, kinds().any(|kind| kind == PortKind::Proxy))
    });
    if !is_public {
        require_voter(request.peer)?;
    }
    // The address of such a client is in its PROXY header.
    let is_anonymous = !has_client && (request.kind, request.class) == (CONNECT_STREAM, ConnectionClass::Published);
    Ok(if expects_proxy_header && is_anonymous { PortKind::Proxy } else { protocol })
}

async fn serve_connect(starting: Starting<Agent>, request: StreamRequest) {
    let is_upstream = request.kind == UPSTREAM_STREAM;
    let prepared = async {
        let (target, client) = decode_header(&request)?;
        let agent = require_started(&starting)?;
        let kind = authorize(&agent, &request, target, client.is_some())?;
        let is_tcp_client = kind == PortKind::Proxy || (kind == PortKind::Tcp && client.is_some());
        let is_drained = request.class == ConnectionClass::Published && kind != PortKind::Udp;
        let drain = &agent.tunnel_drain;
        let admit = || is_drained.then(|| if is_upstream { drain.admit() } else { drain.admit_client() }).transpose();
        drop(admit()?);
        let share = sessions::acquire_share(&agent, &request, target.machine)?;
        let port = match is_tcp_client || kind == PortKind::Udp {
            true => agent.runtime.connect_client(target.machine, kind, target.port, client).await?,
            false => agent.connect_tunnel(target, is_upstream).await?,
        };
        let owner = crate::resource_pool::share_owner(&agent.cluster, target.machine);
        let payer = owner.and_then(|(tenant, is_restricted)| is_restricted.then_some(tenant));
        agent.tunnel_budgets().account(payer.as_ref()).charge_task();
        // Check again: the daemon may have started to stop while it waited for the machine.
        Ok::<_, Refusal>((port, is_tcp_client, target.ticket, admit()?, share))
    };
    let prepared = prepared.await;
    let Some((stream, (port, is_tcp_client, ticket, mut in_flight, _share))) =
        accept_or_refuse(request, prepared).await
    else {
        return;
    };
    let port: PortStream = if is_upstream { Box::new(fabric::UntilUpgrade::new(port, in_flight.take())) } else { port };
    let abandoned = stream.writer.abandoned();
    // Watch for a client disconnect, which would go unnoticed while the process is idle. Allow time to deliver data in
    // flight.
    let drained = async {
        abandoned.await;
        sleep(DRAIN_TIMEOUT).await;
    };
    // Only an ingress closes its connections on request. Any other old one would just delay the stop.
    let expire = async {
        sleep(STOP_TIMEOUT).await;
        drop(in_flight.take());
        std::future::pending::<()>().await;
    };
    let server = starting.get().and_then(|agent| agent.tcp_tunnels.get());
    let copying = async {
        match server.zip(ticket) {
            Some((server, ticket)) => drop(server.serve(&ticket, Box::new(ClientStream::upstream(stream)), port).await),
            None if is_upstream => {
                drop(copy_bidirectional(ClientStream::upstream(stream), port, ProxyTimeouts::DEFAULT).await)
            }
            None => copy(stream, port, is_tcp_client).await,
        }
    };
    tokio::select! {
        biased;
        () = copying => {}
        () = drained => {}
        () = expire, if !is_upstream => {}
    }
}

/// Either side may close the connection at any time, so errors are normal.
async fn copy(stream: Stream, port: PortStream, is_tcp_client: bool) {
    if !is_tcp_client {
        return drop(copy_bidirectional(stream, port, ProxyTimeouts::DEFAULT).await);
    }
    let mut stream = ClientStream::new(stream);
    if copy_with_resets(&mut stream, port).await.is_ok() {
        // A stopping daemon must not discard the end of the response.
        let _ = timeout(STOP_TIMEOUT, stream.inner().writer.finish()).await;
    }
}

//! Handlers for peers' status requests and streams to this node's machines.

use std::io;

use fabric::model::{MachineRecord, PortKind, Publish};
use fabric::{Peer, Refusal, Stream, StreamRequest, StreamRouter, wire};
use netvirt::limits::DRAIN_TIMEOUT;
use netvirt::proxy::{self, ProxyTimeouts};
use smartnode_cluster::{
    CONNECT_STREAM, CONNECT_WHEN_READY_STREAM, DATAGRAMS_STREAM, EXEC_STREAM, ExecRequestV1, LOGS_STREAM, LogLineV1,
    LogsRequestV1, STATUS_MACHINES_MAX, Starting, StatusExtras, accept_or_refuse, decode_connect, decode_message,
    decode_status_request, encode_status_response, require_started, require_voter,
};
use smartnode_runtime::{LogLine, LogQuery, LogSource};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::sessions;
use crate::agent::Agent;
use crate::observed::local_statuses;
use crate::ports;

/// Registers the exec, log and port stream handlers.
pub(crate) fn register(streams: &mut StreamRouter, starting: &Starting<Agent>) {
    streams.on_with(EXEC_STREAM, starting, serve_exec);
    streams.on_with(LOGS_STREAM, starting, serve_logs);
    for kind in [CONNECT_STREAM, CONNECT_WHEN_READY_STREAM, DATAGRAMS_STREAM] {
        let handle = starting.clone();
        streams.on(kind, move |request| {
            let _runtime = fabric::enter_traffic_threads();
            let task = AbortOnDropHandle::new(netvirt::budget::spawn(serve_connect(handle.clone(), request)));
            async move { drop(task.await) }
        });
    }
}

/// Serves [`smartnode_cluster::STATUS_RPC`].
pub(crate) async fn serve_status(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let agent = require_started(&starting)?;
    let (machines, mut extras) = decode_status_request(&body).map_err(|error| {
        Refusal::new("garbled", error.to_string())
            .hint("check that all nodes run the same version: smartnode node list")
    })?;
    if machines.len() > STATUS_MACHINES_MAX {
        return Err(Refusal::new(
            "limit",
            format!("request for {} machines exceeds the limit of {STATUS_MACHINES_MAX}", machines.len()),
        ));
    }
    if require_voter(peer).is_err() {
        extras = StatusExtras::default();
    }
    let statuses = local_statuses(&agent, &machines, &extras).await;
    Ok(encode_status_response(statuses, agent.cluster.ledger().read(|state| state.settings.feature_level)))
}

/// Serves [`EXEC_STREAM`], which older versions use to run a plain command.
async fn serve_exec(starting: Starting<Agent>, request: StreamRequest) {
    let prepared = async {
        let agent = authorize(&starting, request.peer)?;
        let header: ExecRequestV1 = decode_message(&request.header)?;
        let share = sessions::acquire_share(&agent, &request, header.machine)?;
        sessions::open_local(&agent, header.machine, &sessions::from_legacy(header))
            .await
            .map(|session| (session, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (session, _share))) = accept_or_refuse(request, prepared).await {
        session.serve(stream).await;
    }
}

fn authorize(starting: &Starting<Agent>, peer: Peer) -> Result<std::sync::Arc<Agent>, Refusal> {
    require_voter(peer)?;
    require_started(starting)
}

/// Serves [`CONNECT_STREAM`], [`CONNECT_WHEN_READY_STREAM`] and [`DATAGRAMS_STREAM`].
async fn serve_connect(starting: Starting<Agent>, request: StreamRequest) {
    let prepared = async {
        let (header, client) = decode_connect(&request.header)?;
        let agent = require_started(&starting)?;
        let kind = if request.kind == DATAGRAMS_STREAM { PortKind::Udp } else { PortKind::Tcp };
        let publishes = |machine: &MachineRecord| {
            let matches = |(port_kind, port): (PortKind, Publish)| {
                (port_kind.host_protocol(), port.machine_port) == (kind, header.port)
            };
            machine.spec.ports().any(matches) || kind == PortKind::Tcp && ports::is_routed(machine, header.port)
        };
        // Any node may connect to published ports and ports that a domain routes to. Only voters may connect to other
        // ports.
        if !agent.cluster.ledger().read(|state| state.machines.get(&header.machine).is_some_and(publishes)) {
            require_voter(request.peer)?;
        }
        let share = sessions::acquire_share(&agent, &request, header.machine)?;
        let port = match kind {
            _ if client.is_some() => agent.runtime.connect_client(header.machine, kind, header.port, client).await?,
            PortKind::Udp => agent.runtime.connect_udp(header.machine, header.port).await?,
            _ if request.kind == CONNECT_WHEN_READY_STREAM => {
                agent.connect_when_ready(header.machine, header.port).await?
            }
            _ => agent.connect_port(header.machine, header.port).await?,
        };
        let owner = crate::resource_pool::share_owner(&agent.cluster, header.machine);
        let payer = owner.and_then(|(tenant, is_restricted)| is_restricted.then_some(tenant));
        agent.tunnel_budgets().account(payer.as_ref()).charge_task();
        Ok::<_, Refusal>((port, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (port, _share))) = accept_or_refuse(request, prepared).await {
        let abandoned = stream.writer.abandoned();
        // Watch for a client disconnect, which would go unnoticed while the process is idle. Allow time to deliver data
        // in flight.
        let drained = async {
            abandoned.await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            // Either side may close the connection at any time, so errors are normal.
            _ = proxy::copy_bidirectional(stream, port, ProxyTimeouts::DEFAULT) => {}
            () = drained => {}
        }
    }
}

/// Serves [`LOGS_STREAM`].
async fn serve_logs(starting: Starting<Agent>, request: StreamRequest) {
    let prepared = async {
        let agent = authorize(&starting, request.peer)?;
        let header: LogsRequestV1 = decode_message(&request.header)?;
        let share = sessions::acquire_share(&agent, &request, header.machine)?;
        let query = LogQuery { tail: header.tail.map(|tail| tail as usize), follow: header.follow };
        let lines = agent.runtime.logs(header.machine, query).await;
        lines.map(|lines| (lines, share)).map_err(Refusal::from)
    };
    let prepared = prepared.await;
    let Some((mut stream, (mut lines, _share))) = accept_or_refuse(request, prepared).await else { return };
    let abandoned = stream.writer.abandoned();
    tokio::select! {
        biased;
        // Close the stream when the reader disconnects, even if the machine logs nothing.
        () = abandoned => {}
        _ = send_lines(&mut stream, &mut lines) => {}
    }
}

async fn send_lines(to: &mut Stream, lines: &mut mpsc::Receiver<LogLine>) -> io::Result<()> {
    while let Some(line) = lines.recv().await {
        let stderr = line.source == LogSource::Stderr;
        let frame = wire::encode(&LogLineV1 { at_ms: line.at_ms, stderr, text: line.text });
        to.write_all(&frame).await?;
    }
    to.shutdown().await
}

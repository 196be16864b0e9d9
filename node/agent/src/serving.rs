//! Serves peers: the status of this node's machines, and streams into them.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use fabric::ids::Digest;
use fabric::model::{MachineRecord, Name, PortKind, Publish};
use fabric::rpc::{Peer, Refusal};
use fabric::transport::{Stream, StreamRequest, StreamRouter};
use fabric::wire;
use netvirt::limits::DRAIN_TIMEOUT;
use netvirt::proxy::{self, ProxyTimeouts};
use smartnode_member::cluster::Cluster;
use smartnode_member::rpc::*;
use smartnode_member::status_details;
use smartnode_member::streams::accept;
use smartnode_runtime::{LogLine, LogQuery, LogSource};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::context::{Context, Starting, started};
use super::sessions;
use crate::observed::statuses;
use crate::ports;

/// How long to wait for current placements before denying a worker an image.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves streams into machines.
pub fn register(streams: &mut StreamRouter, starting: &Starting) {
    let handle = starting.clone();
    streams.on(EXEC, move |request| exec(handle.clone(), request));
    let handle = starting.clone();
    streams.on(LOGS, move |request| logs(handle.clone(), request));
    for kind in [CONNECT, CONNECT_WHEN_READY, DATAGRAMS] {
        let handle = starting.clone();
        streams.on(kind, move |request| connect(handle.clone(), request));
    }
    let handle = starting.clone();
    streams.on(IMAGE, move |request| image(handle.clone(), request));
}

/// Serves [`STATUS`].
pub async fn status(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = started(&starting)?;
    let (machines, mut extras) = status_details::decode_request(&body)
        .map_err(|error| Refusal::new("garbled", error.to_string()).hint("do all nodes run one version?"))?;
    if machines.len() > STATUS_MACHINES_MAX {
        return Err(Refusal::new("limit", format!("{} machines at once", machines.len())));
    }
    if require_voter(peer).is_err() {
        extras = status_details::StatusExtras::default();
    }
    let statuses = statuses(&context.cluster, &context.hosting, &machines, &extras).await;
    Ok(status_details::encode(statuses, context.cluster.ledger.read(|state| state.settings.feature_level)))
}

/// Serves [`EXEC`], which older versions use to run a plain command.
async fn exec(starting: Starting, request: StreamRequest) {
    let prepared = async {
        let context = authorize(&starting, request.peer)?;
        let header: ExecRequestV1 = read(&request.header)?;
        let share = sessions::acquire_share(&context, &request, header.machine)?;
        sessions::open_local(&context, header.machine, &sessions::from_legacy(header))
            .await
            .map(|session| (session, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (session, _share))) = accept(request, prepared).await {
        session.serve(stream).await;
    }
}

fn authorize(starting: &Starting, peer: Peer) -> Result<std::sync::Arc<Context>, Refusal> {
    require_voter(peer)?;
    started(starting)
}

/// Serves [`CONNECT`], [`CONNECT_WHEN_READY`] and [`DATAGRAMS`].
async fn connect(starting: Starting, request: StreamRequest) {
    let prepared = async {
        let (header, client) = read_connect(&request.header)?;
        let context = started(&starting)?;
        let kind = if request.kind == DATAGRAMS { PortKind::Udp } else { PortKind::Tcp };
        let publishes = |machine: &MachineRecord| {
            let matches = |(port_kind, port): (PortKind, Publish)| {
                (port_kind.host_protocol(), port.machine_port) == (kind, header.port)
            };
            machine.spec.ports().any(matches) || kind == PortKind::Tcp && ports::is_routed(machine, header.port)
        };
        // Anyone may reach published ports and ports with a domain, through any node. All others are for operators.
        if !context.cluster.ledger.read(|state| state.machines.get(&header.machine).is_some_and(publishes)) {
            require_voter(request.peer)?;
        }
        let share = sessions::acquire_share(&context, &request, header.machine)?;
        let (cluster, hosting) = (&context.cluster, &context.hosting);
        let port = match kind {
            _ if client.is_some() => hosting.runtime.connect_client(header.machine, kind, header.port, client).await?,
            PortKind::Udp => hosting.runtime.connect_udp(header.machine, header.port).await?,
            _ if request.kind == CONNECT_WHEN_READY => {
                ports::connect_when_ready(cluster, hosting, header.machine, header.port).await?
            }
            _ => ports::connect(cluster, hosting, header.machine, header.port).await?,
        };
        Ok::<_, Refusal>((port, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (port, _share))) = accept(request, prepared).await {
        let abandoned = stream.writer.abandoned();
        // An idle process would not reveal that the client is gone. Data in flight is still delivered.
        let drained = async {
            abandoned.await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            // Either side may close the connection at any time, so errors are normal.
            _ = proxy::join(stream, port, ProxyTimeouts::DEFAULT) => {}
            () = drained => {}
        }
    }
}

/// Serves [`LOGS`].
async fn logs(starting: Starting, request: StreamRequest) {
    let prepared = async {
        let context = authorize(&starting, request.peer)?;
        let header: LogsRequestV1 = read(&request.header)?;
        let share = sessions::acquire_share(&context, &request, header.machine)?;
        let query = LogQuery { tail: header.tail.map(|tail| tail as usize), follow: header.follow };
        let lines = context.hosting.runtime.logs(header.machine, query).await;
        lines.map(|lines| (lines, share)).map_err(Refusal::from)
    };
    let prepared = prepared.await;
    let Some((mut stream, (mut lines, _share))) = accept(request, prepared).await else { return };
    let abandoned = stream.writer.abandoned();
    tokio::select! {
        biased;
        // A silent machine must not keep the stream of a disconnected reader open.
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

/// Images that a worker may not fetch: those only used by restricted tenants, unless one of its machines needs them.
async fn denied_images(cluster: &Cluster, peer: Peer) -> BTreeSet<Digest> {
    if require_voter(peer).is_ok() {
        return BTreeSet::new();
    }
    let find = || {
        let (owned, needed): (BTreeSet<(Name, Digest)>, BTreeSet<Digest>) = cluster.ledger.read(|state| {
            let tagged = state.images.values().map(|image| (image.tenant.clone(), image.digest));
            let needed =
                state.machines_on(peer.id).chain(state.machines_reserved_on(peer.id)).map(|machine| machine.image);
            (tagged.chain(state.machines.values().map(|it| (it.tenant.clone(), it.image))).collect(), needed.collect())
        });
        let is_restricted =
            |(tenant, _): &(Name, Digest)| cluster.ledger.bounds_of(tenant).is_some_and(|it| it.is_restricted);
        let (restricted, open): (Vec<_>, Vec<_>) = owned.into_iter().partition(is_restricted);
        let allowed: BTreeSet<Digest> = open.into_iter().map(|(_, digest)| digest).chain(needed).collect();
        restricted
            .into_iter()
            .map(|(_, digest)| digest)
            .filter(|digest| !allowed.contains(digest))
            .collect::<BTreeSet<_>>()
    };
    if find().is_empty() {
        return BTreeSet::new();
    }
    // The worker's replica may be ahead of this node's.
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, cluster.ledger.linearizable()).await;
    find()
}

/// Serves [`IMAGE`].
async fn image(starting: Starting, request: StreamRequest) {
    match started(&starting) {
        Ok(context) => {
            let peer = request.peer;
            if let Ok(stream) = request.accept().await {
                context.hosting.images.serve(stream, denied_images(&context.cluster, peer).await).await;
            }
        }
        Err(refusal) => request.refuse(refusal).await,
    }
}

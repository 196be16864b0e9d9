//! Serves peers: the status of this node's machines, and streams into them.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use fabric::ids::Digest;
use fabric::model::{MachineRecord, Name, PortKind, Publish};
use fabric::rpc::{Peer, Refusal};
use fabric::transport::{Stream, StreamRequest, StreamRouter};
use fabric::wire;
use netvirt::limits::DRAIN;
use netvirt::proxy::{self, Patience};
use smartnode_member::asks::*;
use smartnode_member::cluster::Cluster;
use smartnode_member::details;
use smartnode_member::streams::accept;
use smartnode_runtime::{LogLine, LogQuery, LogSource};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::context::{Context, Starting, started};
use super::sessions;
use crate::observed::statuses;
use crate::ports;

/// How long a node tries to learn the newest placements before it refuses a worker an image.
const CATCH_UP: Duration = Duration::from_secs(2);

/// Serves streams into machines.
pub fn register(streams: &mut StreamRouter, starting: &Starting) {
    let here = starting.clone();
    streams.on(EXEC, move |request| exec(here.clone(), request));
    let here = starting.clone();
    streams.on(LOGS, move |request| logs(here.clone(), request));
    for kind in [CONNECT, CONNECT_WHEN_READY, DATAGRAMS] {
        let here = starting.clone();
        streams.on(kind, move |request| connect(here.clone(), request));
    }
    let here = starting.clone();
    streams.on(IMAGE, move |request| image(here.clone(), request));
}

/// Serves [`STATUS`].
///
/// # Errors
/// When the question is garbled or too large.
pub async fn status(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let context = started(&starting)?;
    let (machines, mut asked) = details::asked(&body)
        .map_err(|error| Refusal::new("garbled", error.to_string()).hint("do all nodes run one version?"))?;
    if machines.len() > STATUS_MACHINES_MAX {
        return Err(Refusal::new("limit", format!("{} machines at once", machines.len())));
    }
    if operator(peer).is_err() {
        asked = details::Asked::default();
    }
    let statuses = statuses(&context.cluster, &context.hosting, &machines, &asked).await;
    Ok(details::encode(statuses, context.cluster.ledger.read(|state| state.settings.feature_level)))
}

/// Serves [`EXEC`], by which earlier versions of smartnode ask for a plain program.
async fn exec(starting: Starting, request: StreamRequest) {
    let prepared = async {
        let context = guarded(&starting, request.peer)?;
        let ask: ExecAskV1 = read(&request.header)?;
        let share = sessions::share(&context, &request, ask.machine)?;
        sessions::begin(&context, ask.machine, &sessions::plain(ask)).await.map(|begun| (begun, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (begun, _share))) = accept(request, prepared).await {
        begun.serve(stream).await;
    }
}

fn guarded(starting: &Starting, peer: Peer) -> Result<std::sync::Arc<Context>, Refusal> {
    operator(peer)?;
    started(starting)
}

/// Serves [`CONNECT`], [`CONNECT_WHEN_READY`] and [`DATAGRAMS`].
async fn connect(starting: Starting, request: StreamRequest) {
    let prepared = async {
        let (ask, client) = read_connect(&request.header)?;
        let context = started(&starting)?;
        let kind = if request.kind == DATAGRAMS { PortKind::Udp } else { PortKind::Tcp };
        let publishes = |machine: &MachineRecord| {
            let is_it = |(of, port): (PortKind, Publish)| (of.on_hosts(), port.machine_port) == (kind, ask.port);
            machine.spec.ports().any(is_it) || kind == PortKind::Tcp && ports::is_led(machine, ask.port)
        };
        // Anyone may reach published ports and ports with a domain, through any node. All others are for operators.
        if !context.cluster.ledger.read(|state| state.machines.get(&ask.machine).is_some_and(publishes)) {
            operator(request.peer)?;
        }
        let share = sessions::share(&context, &request, ask.machine)?;
        let (cluster, hosting) = (&context.cluster, &context.hosting);
        let port = match kind {
            _ if client.is_some() => hosting.runtime.connect_client(ask.machine, kind, ask.port, client).await?,
            PortKind::Udp => hosting.runtime.datagrams(ask.machine, ask.port).await?,
            _ if request.kind == CONNECT_WHEN_READY => {
                ports::connect_when_ready(cluster, hosting, ask.machine, ask.port).await?
            }
            _ => ports::connect(cluster, hosting, ask.machine, ask.port).await?,
        };
        Ok::<_, Refusal>((port, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (port, _share))) = accept(request, prepared).await {
        let abandoned = stream.writer.abandoned();
        // The client is gone: a program that neither reads nor writes would hide that. It still gets what is on its way.
        let over = async {
            abandoned.await;
            tokio::time::sleep(DRAIN).await;
        };
        tokio::select! {
            biased;
            // Either end may break the connection at any time: that is how TCP ends.
            _ = proxy::join(stream, port, Patience::DEFAULT) => {}
            () = over => {}
        }
    }
}

/// Serves [`LOGS`].
async fn logs(starting: Starting, request: StreamRequest) {
    let prepared = async {
        let context = guarded(&starting, request.peer)?;
        let ask: LogsAskV1 = read(&request.header)?;
        let share = sessions::share(&context, &request, ask.machine)?;
        let query = LogQuery { tail: ask.tail.map(|tail| tail as usize), follow: ask.follow };
        let lines = context.hosting.runtime.logs(ask.machine, query).await;
        lines.map(|lines| (lines, share)).map_err(Refusal::from)
    };
    let prepared = prepared.await;
    let Some((mut stream, (mut lines, _share))) = accept(request, prepared).await else { return };
    let abandoned = stream.writer.abandoned();
    tokio::select! {
        biased;
        // A machine that prints nothing must not hold the stream of a reader that is gone.
        () = abandoned => {}
        _ = pass_lines(&mut stream, &mut lines) => {}
    }
}

async fn pass_lines(to: &mut Stream, lines: &mut mpsc::Receiver<LogLine>) -> io::Result<()> {
    while let Some(line) = lines.recv().await {
        let stderr = line.source == LogSource::Stderr;
        let frame = wire::encode(&LogLineV1 { at_ms: line.at_ms, stderr, text: line.text });
        to.write_all(&frame).await?;
    }
    to.shutdown().await
}

/// The images that a peer does not get: for a worker those that only guarded tenants have, unless it has a machine of one.
async fn withheld(cluster: &Cluster, peer: Peer) -> BTreeSet<Digest> {
    if operator(peer).is_ok() {
        return BTreeSet::new();
    }
    let find = || {
        let (had, needed): (BTreeSet<(Name, Digest)>, BTreeSet<Digest>) = cluster.ledger.read(|state| {
            let named = state.images.values().map(|image| (image.tenant.clone(), image.digest));
            let needed =
                state.machines_on(peer.id).chain(state.machines_reserved_on(peer.id)).map(|machine| machine.image);
            (named.chain(state.machines.values().map(|it| (it.tenant.clone(), it.image))).collect(), needed.collect())
        });
        let is_guarded =
            |(tenant, _): &(Name, Digest)| cluster.ledger.bounds_of(tenant).is_some_and(|it| it.is_guarded);
        let (guarded, open): (Vec<_>, Vec<_>) = had.into_iter().partition(is_guarded);
        let free: BTreeSet<Digest> = open.into_iter().map(|(_, digest)| digest).chain(needed).collect();
        guarded.into_iter().map(|(_, digest)| digest).filter(|digest| !free.contains(digest)).collect::<BTreeSet<_>>()
    };
    if find().is_empty() {
        return BTreeSet::new();
    }
    // The worker may know of its machine before this node does.
    let _ = tokio::time::timeout(CATCH_UP, cluster.ledger.linearizable()).await;
    find()
}

/// Serves [`IMAGE`].
async fn image(starting: Starting, request: StreamRequest) {
    match started(&starting) {
        Ok(context) => {
            let peer = request.peer;
            if let Ok(stream) = request.accept().await {
                context.hosting.images.serve(stream, withheld(&context.cluster, peer).await).await;
            }
        }
        Err(refusal) => request.refuse(refusal).await,
    }
}

//! Machine logs from any node: read from the owner, followed across moves, and copied along when a machine moves.
//! The copy is fetched after the move has committed, so versions may differ and a failed fetch delays nothing.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord};
use fabric::{Code, ConnectionClass, MachineId, NodeId, Peer, Refusal, RpcKind, Stream, StreamRequest, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::LogLine;
use smartnode_cluster::{
    Cluster, Starting, accept_or_refuse, decode_message, read_frame, require_started, require_voter,
};
use smartnode_runtime::log::{Line, LogChunk, Position, Selection, SelectionV1};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::acquire_share;
use crate::agent::Agent;

/// Stream kind for reading a machine's log in chunks.
pub(crate) const LOG_CHUNKS_STREAM: RpcKind = 357;

/// Timeout for the machine's owner node to open its log.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a followed log is reopened.
const REOPEN_DELAY: Duration = Duration::from_millis(300);
/// Maximum amount of log data that is copied to the destination when a machine moves.
const IMPORT_BYTES_MAX: u64 = 4 << 20;
/// Timeouts for the former owner to start and to finish sending the log.
const IMPORT_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// Header of `LOG_CHUNKS_STREAM`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct LogRequestV1 {
    pub machine: MachineId,
    pub selection: SelectionV1,
}

records!(LogRequestV1 = (421, 1));

/// Serves [`LOG_CHUNKS_STREAM`].
pub(crate) async fn serve(starting: Starting<Agent>, request: StreamRequest) {
    let prepared = async {
        let agent = require_started(&starting)?;
        let header: LogRequestV1 = decode_message(&request.header)?;
        authorize(&agent.cluster, request.peer, header.machine)?;
        let share = acquire_share(&agent, &request, header.machine)?;
        let chunks = agent.runtime.read_log(header.machine, header.selection).await;
        chunks.map(|chunks| (chunks, share)).map_err(Refusal::from)
    };
    let prepared = prepared.await;
    let Some((mut stream, (mut chunks, _share))) = accept_or_refuse(request, prepared).await else { return };
    let abandoned = stream.writer.abandoned();
    tokio::select! {
        biased;
        // Close the stream when the reader disconnects, even if the machine logs nothing.
        () = abandoned => {}
        _ = send_chunks(&mut stream, &mut chunks) => {}
    }
}

async fn send_chunks(to: &mut (impl AsyncWrite + Unpin), chunks: &mut mpsc::Receiver<LogChunk>) -> std::io::Result<()> {
    while let Some(chunk) = chunks.recv().await {
        to.write_all(&wire::encode(&chunk)).await?;
    }
    to.shutdown().await
}

/// Checks that a peer may read a machine's log. Voters always may. Other nodes must own the machine or be the
/// destination of its move.
fn authorize(cluster: &Cluster, peer: Peer, machine: MachineId) -> Result<(), Refusal> {
    let is_owner = cluster.ledger().read(|state| {
        let placement = state.machines.get(&machine).and_then(|record| record.placement);
        placement.is_some_and(|at| at.node == peer.id || at.active_move.is_some_and(|moving| moving.to == peer.id))
    });
    if is_owner { Ok(()) } else { require_voter(peer) }
}

/// The source of a log: this node, or a stream from another one.
enum Source {
    Local(mpsc::Receiver<LogChunk>),
    Remote(Box<Stream>),
}

impl Source {
    async fn open(
        agent: &Agent,
        owner: NodeId,
        machine: MachineId,
        selection: Selection,
        open_timeout: Duration,
    ) -> Result<Self, Refusal> {
        let cluster = &agent.cluster;
        if owner == cluster.me() {
            return Ok(Source::Local(agent.runtime.read_log(machine, selection).await?));
        }
        let header = wire::encode(&LogRequestV1 { machine, selection });
        let opened = cluster
            .transport()
            .open_stream(owner, ConnectionClass::Session, LOG_CHUNKS_STREAM, header, open_timeout)
            .await;
        let stream = opened.map_err(|error| cluster.to_refusal(error))?;
        Ok(Source::Remote(Box::new(stream)))
    }

    /// Returns the next chunk, or `None` at the end.
    async fn next(&mut self) -> Result<Option<LogChunk>, Refusal> {
        let stream = match self {
            Source::Local(chunks) => return Ok(chunks.recv().await),
            Source::Remote(stream) => stream,
        };
        let gone =
            |error| Refusal::new(Code::Unreachable, format!("lost the connection to the machine's node: {error}"));
        let Some(frame) = read_frame(stream).await.map_err(gone)? else { return Ok(None) };
        wire::decode(&frame).map(Some).map_err(|error| Refusal::internal(error.to_string()))
    }
}

/// Reads a machine's log for a client, and follows it from node to node.
pub(crate) struct LogFollower {
    agent: Arc<Agent>,
    machine: MachineId,
    selection: Selection,
    /// The node from which the log is read.
    owner: NodeId,
    source: Option<Source>,
    /// The node that sent the last lines, and the log position after them.
    last_position: Option<(NodeId, Position)>,
    /// Buffered lines, in reverse order.
    lines: Vec<Line>,
}

impl LogFollower {
    /// Opens the log on `owner`. Fails if that node is unreachable or, unless following, does not have the machine.
    pub(crate) async fn open(
        agent: &Agent,
        owner: NodeId,
        machine: MachineId,
        selection: Selection,
    ) -> Result<Self, Refusal> {
        let source = match Source::open(agent, owner, machine, selection, OPEN_TIMEOUT).await {
            Err(refusal) if selection.follow && refusal.code == Code::NotFound => None,
            opened => Some(opened?),
        };
        Ok(LogFollower { agent: agent.shared(), machine, selection, owner, source, last_position: None, lines: vec![] })
    }

    /// The next line; none at the end.
    pub(crate) async fn next(&mut self) -> Option<Result<LogLine, Failure>> {
        loop {
            if let Some(Line { at_ms, stderr, continues, text }) = self.lines.pop() {
                return Some(Ok(LogLine::new(at_ms, stderr, text, continues)));
            }
            let Some(source) = &mut self.source else {
                if !self.selection.follow {
                    return None;
                }
                if self.reopen().await.is_none() {
                    self.selection.follow = false;
                    let is_cut_off = self.agent.cluster.shutdown().is_cancelled();
                    return is_cut_off.then(|| Err(Failure::unreachable("log stream closed: the daemon is stopping")));
                }
                continue;
            };
            match source.next().await {
                Ok(Some(LogChunk { mut lines, end })) => {
                    lines.reverse();
                    (self.lines, self.last_position) = (lines, Some((self.owner, end)));
                }
                Ok(None) => self.source = None,
                // A log that is followed continues once the machine has a node again.
                Err(_) if self.selection.follow => self.source = None,
                Err(refusal) => {
                    self.source = None;
                    return Some(Err(refusal.into()));
                }
            }
        }
    }

    /// Reopens the log at the machine's current owner after a delay. Returns `None` if no more output is expected.
    async fn reopen(&mut self) -> Option<()> {
        self.record_if_more_output()?;
        self.agent.cluster.unless_shutdown(tokio::time::sleep(REOPEN_DELAY)).await?;
        let Some(placement) = self.record_if_more_output()?.placement else { return Some(()) };
        let selection = resume_selection(self.selection, self.last_position, placement.node);
        if let Ok(source) = Source::open(&self.agent, placement.node, self.machine, selection, OPEN_TIMEOUT).await {
            (self.owner, self.source) = (placement.node, Some(source));
        }
        Some(())
    }

    fn record_if_more_output(&self) -> Option<MachineRecord> {
        let now_ms = self.agent.cluster.clock().wall().as_millis() as u64;
        let record = self.agent.cluster.ledger().read(|state| state.machines.get(&self.machine).cloned())?;
        (expects_output(&record) && self.selection.until_ms.is_none_or(|until| now_ms < until)).then_some(record)
    }
}

/// Whether the machine is meant to run, even if it is currently down or unplaced.
fn expects_output(record: &MachineRecord) -> bool {
    record.desired == Desired::Running
}

/// Returns the selection that resumes reading on `owner` without repeating lines. On a new owner, it skips the lines
/// imported from the previous node.
fn resume_selection(requested: Selection, last: Option<(NodeId, Position)>, owner: NodeId) -> Selection {
    match last {
        None => requested,
        Some((node, end)) if node == owner => Selection { tail: None, after: Some(end), ..requested },
        Some(_) => Selection { tail: None, local_only: true, ..requested },
    }
}

/// Imports a moved machine's log from its former node. Must run before the placement is confirmed, after which that
/// node deletes the log. Errors never fail the move.
pub(crate) async fn import(agent: &Agent, record: &MachineRecord) {
    let Some(placement) = record.placement.filter(|placement| !placement.confirmed && !placement.needs_new_disk) else {
        return;
    };
    let Some(from) = placement.previous.map(|previous| previous.node).filter(|node| *node != agent.cluster.me()) else {
        return;
    };
    let cluster = &agent.cluster;
    let selection = Selection { last_bytes: Some(IMPORT_BYTES_MAX), ..Selection::default() };
    let Ok(mut source) = Source::open(agent, from, record.id, selection, IMPORT_TIMEOUTS.0).await else {
        return;
    };
    let name = cluster.ledger().read(|state| state.nodes.get(&from).map(|node| node.name.to_string()));
    let (sender, chunks) = mpsc::channel(1);
    let reading = async move {
        while let Ok(Some(chunk)) = source.next().await {
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    };
    let name = name.unwrap_or_else(|| from.short());
    let imported = agent.runtime.import_log(record.id, &name, chunks);
    // On timeout, the chunks received so far are kept: dropping `reading` drops the sender, which closes the channel.
    let (_timed_out, imported) = tokio::join!(timeout(IMPORT_TIMEOUTS.1, reading), imported);
    if let Err(error) = imported {
        tracing::warn!(machine = %record.name, error = &error as &dyn std::error::Error, "failed to import a machine's logs from the node that it previously ran on");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_resumes_without_repeating_lines() {
        let (here, there) = (NodeId([1; 32]), NodeId([2; 32]));
        let end = Position { file: 7, offset: 9 };
        let requested = Selection { tail: Some(5), since_ms: Some(3), follow: true, ..Selection::default() };
        assert_eq!(resume_selection(requested, None, there), requested, "nothing was reported yet");
        let resumed = resume_selection(requested, Some((here, end)), here);
        assert_eq!(resumed, Selection { tail: None, after: Some(end), ..requested }, "after a restart");
        let moved = resume_selection(requested, Some((here, end)), there);
        assert_eq!(moved, Selection { tail: None, local_only: true, ..requested });
    }

    #[test]
    fn output_is_expected_while_machine_should_run() {
        let mut machine = smartnode_cluster::fixtures::machine(3, None);
        machine.desired = Desired::Running;
        assert!(expects_output(&machine), "it restarts, moves, or waits for a node");
        machine.desired = Desired::Stopped;
        assert!(!expects_output(&machine));
    }
}

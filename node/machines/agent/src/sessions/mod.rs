//! Machine sessions from any node: exec with or without a terminal, consoles, file copies and logs.
//!
//! The node that receives the request opens a stream to the machine's owner, which opens the session.

pub(crate) mod logs;
mod relay;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use fabric::limits::STREAMS_OPEN_MAX;
use fabric::model::Name;
use fabric::{
    Code, ConnectionClass, MachineId, NodeId, Refusal, RpcKind, Share, Shares, Stream, StreamRequest, StreamRouter,
    records, wire,
};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::Duplex;
use smartnode_cluster::{ExecRequestV1, Starting, accept_or_refuse, decode_message, require_started, require_voter};
use smartnode_runtime::limits::CONSOLES_MAX;
use smartnode_runtime::session::{self, Request, RequestV1, Session};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::agent::Agent;
use crate::locks::MachineGuard;

/// Stream kind for a session in a machine. Carries the frames defined in `api::frames`.
pub(crate) const SESSION_STREAM: RpcKind = 356;

/// Maximum number of sessions per node. A tenant may use up to half of the slots that other tenants are not using.
const SESSIONS_MAX: usize = 256;
/// Timeout for the machine's owner node to open a session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the in-memory pipe for a session in a local machine.
const PIPE_BYTES: usize = 64 * 1024;
/// Idle timeout for a file copy. Needed because a stopped machine cannot start while a copy is open.
const COPY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a file copy waits for the reconciler's current action on its machine.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Header of `SESSION_STREAM`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct SessionRequestV1 {
    pub machine: MachineId,
    /// The kind of session, with its parameters.
    pub request: RequestV1,
}

records!(SessionRequestV1 = (420, 1));

/// Session counts by tenant. A static suffices, since a process runs one node.
static SESSIONS: LazyLock<Arc<Shares<Option<Name>>>> = LazyLock::new(|| Shares::new(SESSIONS_MAX, SESSIONS_MAX));
/// Open console counts by machine.
static CONSOLES: LazyLock<Arc<Shares<MachineId>>> = LazyLock::new(|| Shares::new(SESSIONS_MAX, CONSOLES_MAX));

/// Registers the session and log stream handlers.
pub(crate) fn register(streams: &mut StreamRouter, starting: &Starting<Agent>) {
    streams.on_with(SESSION_STREAM, starting, serve);
    streams.on_with(logs::LOG_CHUNKS_STREAM, starting, logs::serve);
}

/// A session in a local machine. Counts towards the session limits until dropped.
pub(crate) struct OpenSession {
    session: Session,
    idle_timeout: Option<Duration>,
    _permits: Permits,
    /// Keeps a stopped machine down while its files are copied.
    _lock: Option<MachineGuard>,
}

impl OpenSession {
    /// Relays the session until it finishes or the client disconnects.
    async fn relay<S: AsyncRead + AsyncWrite + Send>(self, stream: S) {
        if let Err(error) = relay::relay(self.session, stream, self.idle_timeout).await {
            tracing::debug!(%error, "session was interrupted");
        }
    }

    /// Relays the session over a peer's stream.
    pub(crate) async fn serve(self, stream: Stream) {
        let abandoned = stream.writer.abandoned();
        tokio::select! {
            biased;
            () = self.relay(stream) => {}
            // Watch for a client disconnect, which would go unnoticed if the process does not read its input.
            () = abandoned => {}
        }
    }
}

/// Opens a session in a local machine.
///
/// # Errors
/// `busy` at a limit; also fails if the machine is not running or the command cannot start.
pub(crate) async fn open_local(agent: &Agent, machine: MachineId, request: &Request) -> Result<OpenSession, Refusal> {
    let permits = acquire_permits(root_tenant_of(agent, machine), machine, request)?;
    let (mut lock, mut idle) = (None, None);
    if matches!(request, Request::CopyFiles(_)) {
        idle = Some(COPY_IDLE_TIMEOUT);
        lock = lock_if_stopped(agent, machine).await?;
    }
    let session = agent.runtime.open_session(machine, request).await?;
    Ok(OpenSession { session, idle_timeout: idle, _permits: permits, _lock: lock })
}

/// The top-level tenant whose limits the machine's sessions count against.
fn root_tenant_of(agent: &Agent, machine: MachineId) -> Option<Name> {
    let tenant = agent.cluster.ledger().read(|state| Some(state.machines.get(&machine)?.tenant.clone()))?;
    Some(agent.cluster.ledger().bounds_of(&tenant).map_or(tenant, |bounds| bounds.root))
}

/// Counts a stream to a machine against its tenant's share of the peer's stream limit.
///
/// # Errors
/// `busy` if the tenant already uses half of the streams that other tenants leave free.
pub(crate) fn acquire_share(
    agent: &Agent,
    request: &StreamRequest,
    machine: MachineId,
) -> Result<Option<Share<Option<Name>>>, Refusal> {
    let (ledger, tenant) = (agent.cluster.ledger(), root_tenant_of(agent, machine));
    let bounds =
        ledger.read(|state| Some(state.machines.get(&machine)?.tenant.clone())).and_then(|own| ledger.bounds_of(&own));
    // Streams to published ports use a separate connection, which unrestricted tenants may use without limit.
    if request.class != ConnectionClass::Session && bounds.as_ref().is_none_or(|bounds| !bounds.is_restricted) {
        return Ok(None);
    }
    let share = request.shares.try_acquire(&tenant).ok_or_else(|| {
        let message = "too many open streams to the machine's node";
        Refusal::new(
            Code::Busy,
            format!(
                "{message}: the limit is {STREAMS_OPEN_MAX} for all tenants together, and one tenant may use at most \
                 half of the streams not used by other tenants"
            ),
        )
        .hint("close some streams (logs --follow, exec, forward), or connect through another node")
    })?;
    Ok(Some(share))
}

/// A slot in the tenant's session limit and, for a console, a slot in the machine's console limit.
type Permits = (Share<Option<Name>>, Option<Share<MachineId>>);

fn acquire_permits(tenant: Option<Name>, machine: MachineId, request: &Request) -> Result<Permits, Refusal> {
    let session = SESSIONS.try_acquire(&tenant).ok_or_else(|| {
        let message = "too many exec, console and file copy sessions on the machine's node";
        Refusal::new(
            Code::Busy,
            format!(
                "{message}: all tenants share {SESSIONS_MAX} session slots, and one tenant may use at most half of the \
             slots that other tenants are not using"
            ),
        )
        .hint("close a session and try again")
    })?;
    if !matches!(request, Request::Console) {
        return Ok((session, None));
    }
    let console = CONSOLES.try_acquire(&machine).ok_or_else(|| {
        Refusal::new(Code::Busy, format!("the machine has reached the limit of {CONSOLES_MAX} open consoles"))
            .hint("detach from a console (Ctrl-P Ctrl-Q), or run `smartnode machine logs --follow NAME`")
    })?;
    Ok((session, Some(console)))
}

/// Locks a stopped machine during a file copy, so that it cannot start or move. Starting would mount its disk twice,
/// and a move would transfer the disk while it is being written.
async fn lock_if_stopped(agent: &Agent, machine: MachineId) -> Result<Option<MachineGuard>, Refusal> {
    let is_up = async || {
        let observed = agent.runtime.list().await?;
        Ok::<_, Refusal>(observed.iter().any(|observed| observed.id == machine && observed.is_up()))
    };
    if is_up().await? {
        return Ok(None);
    }
    let lock = agent.locks.wait_for_move_lock(machine, LOCK_TIMEOUT).await;
    let lock = lock.ok_or_else(|| {
        Refusal::new(Code::Conflict, "the machine is busy starting, moving or copying files")
            .hint("try again in a moment")
    })?;
    // The machine may have started before the lock was taken.
    Ok((!is_up().await?).then_some(lock))
}

/// Serves [`SESSION_STREAM`].
async fn serve(starting: Starting<Agent>, request: StreamRequest) {
    let prepared = async {
        require_voter(request.peer)?;
        let agent = require_started(&starting)?;
        let header: SessionRequestV1 = decode_message(&request.header)?;
        let share = acquire_share(&agent, &request, header.machine)?;
        open_local(&agent, header.machine, &header.request).await.map(|opened| (opened, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (opened, _share))) = accept_or_refuse(request, prepared).await {
        opened.serve(stream).await;
    }
}

/// Opens a session in a machine on `owner`.
///
/// # Errors
/// As [`open_local`], or if the owner is unreachable.
pub(crate) async fn open(
    agent: &Agent,
    owner: NodeId,
    machine: MachineId,
    request: Request,
) -> Result<Duplex, Refusal> {
    if owner == agent.cluster.me() {
        let opened = open_local(agent, machine, &request).await?;
        let (client, server) = tokio::io::duplex(PIPE_BYTES);
        tokio::spawn(opened.relay(server));
        return Ok(Box::new(client));
    }
    let header = wire::encode(&SessionRequestV1 { machine, request });
    let transport = agent.cluster.transport();
    match transport.open_stream(owner, ConnectionClass::Session, SESSION_STREAM, header, OPEN_TIMEOUT).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(agent.cluster.to_refusal(error)),
    }
}

/// Converts the request of version 0.6 for a command without terminal, user, directory or variables.
pub(crate) fn from_legacy(header: ExecRequestV1) -> Request {
    Request::Exec(session::ExecSpec { argv: header.argv, stdin: header.stdin, ..session::ExecSpec::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_command_of_version_0_6_keeps_its_arguments_and_input() {
        let header = ExecRequestV1 { machine: MachineId([1; 16]), argv: vec!["ls".into()], stdin: true };
        let Request::Exec(exec) = from_legacy(header) else { panic!("a program") };
        assert_eq!(exec.argv, ["ls"]);
        assert!(exec.stdin);
    }

    #[test]
    fn sessions_are_limited_per_tenant_and_consoles_per_machine() {
        let (loud, quiet) = ("loud".parse::<Name>().ok(), "quiet".parse::<Name>().ok());
        let machine = |number| MachineId([number; 16]);
        let consoles: Vec<Permits> =
            std::iter::from_fn(|| acquire_permits(loud.clone(), machine(1), &Request::Console).ok()).collect();
        assert_eq!(consoles.len(), CONSOLES_MAX);
        let refused = acquire_permits(quiet.clone(), machine(1), &Request::Console).unwrap_err();
        assert!(refused.message.contains("16 open consoles"), "{refused}");
        let exec = from_legacy(ExecRequestV1 { machine: machine(1), argv: vec![], stdin: false });
        let execs: Vec<Permits> =
            std::iter::from_fn(|| acquire_permits(loud.clone(), machine(1), &exec).ok()).collect();
        assert_eq!(consoles.len() + execs.len(), SESSIONS_MAX / 2);
        assert!(acquire_permits(quiet, machine(2), &Request::Console).is_ok());
        assert_eq!(acquire_permits(loud, machine(2), &exec).unwrap_err().code, Code::Busy);
    }

    #[test]
    fn session_request_round_trips() {
        let request =
            Request::CopyFiles(session::CopySpec { path: "/srv".into(), upload: true, ..session::CopySpec::default() });
        let header = SessionRequestV1 { machine: MachineId([2; 16]), request };
        let frame = wire::encode(&header);
        assert_eq!(wire::decode::<SessionRequestV1>(&frame), Ok(header));
    }
}

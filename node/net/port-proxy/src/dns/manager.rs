//! Starts, updates and replaces the standby. Runs in the daemon.
#![expect(clippy::disallowed_methods, reason = "the standby is not simulated")]

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use fabric::BoxFuture;
use fabric::model::Vni;
use netvirt::dns::server::{Drain, Server};
use netvirt::dns::sockets::GatewaySockets;
use nix::sys::signal::{Signal, kill};
use parking_lot::Mutex;
use smartnode_runtime::Process;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::messages::{DNS_SOCKET, SocketsByNetwork, receive_sockets, send_sockets};
use super::snapshot::NameSnapshot;
use crate::protocol::{DRAIN, closed, receive, send};
use crate::socket;
use crate::table::encode_table;

/// `argv[0]` of the standby. The data directory follows.
pub const ARGV0: &str = "smartnode-dns";

/// A standby that takes longer to respond is killed and replaced.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a standby may delay the daemon's start or stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The pause after an update. It grows by a second per MB, so that updates cost the same in networks of any size.
const UPDATE_PAUSE: Duration = Duration::from_millis(50);

/// Builds a snapshot of the current names.
pub type SnapshotSource = Arc<dyn Fn() -> NameSnapshot + Send + Sync>;

/// Owns the DNS sockets of a node's networks, and keeps one standby running while there are any.
#[derive(Default)]
pub struct DnsStandby {
    data_dir: PathBuf,
    sockets: Mutex<SocketsByNetwork>,
    /// `None` until this daemon knows its networks.
    source: Mutex<Option<SnapshotSource>>,
    changed: Notify,
    drain: Drain,
    stopping: CancellationToken,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl std::fmt::Debug for DnsStandby {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DnsStandby")
    }
}

/// The connection to a standby.
struct Session {
    stream: UnixStream,
    process: Option<Process>,
}

impl Session {
    async fn connect(data_dir: &Path) -> Option<Self> {
        let stream = socket::connect(data_dir, DNS_SOCKET).await.ok()?;
        let process = stream.peer_cred().ok().and_then(|peer| Process::from_pid(peer.pid()?.try_into().ok()?));
        Some(Session { stream, process })
    }

    async fn spawn(data_dir: &Path) -> io::Result<Self> {
        let ((mut stream, other_end), mut command) = (UnixStream::pair()?, Command::new("/proc/self/exe"));
        command.arg0(ARGV0).arg(std::path::absolute(data_dir)?);
        command.current_dir("/").env_remove("SMARTNODE_TOKEN").env_remove("NOTIFY_SOCKET");
        command.stdin(OwnedFd::from(other_end.into_std()?)).stdout(Stdio::null()).stderr(Stdio::null());
        let mut parent = command.spawn()?;
        // Close this copy of the other end, so that receiving fails if the standby exits.
        drop(command);
        parent.wait().await?;
        let pid = receive(&mut stream).await?.body.first_chunk().copied().map(u32::from_le_bytes);
        Ok(Session { stream, process: pid.and_then(Process::from_pid) })
    }
}

/// Closing the connection alone would make the standby serve.
fn kill_standby(session: &mut Option<Session>) {
    if let Some(process) = session.as_ref().and_then(|it| it.process).filter(|process| process.is_alive()) {
        let _ = kill(process.nix_pid(), Signal::SIGKILL);
    }
    *session = None;
}

impl DnsStandby {
    /// Takes the sockets of the previous daemon's standby, which keeps serving until [`Self::update`]. Must precede the
    /// node's start, or the standby would conclude that the daemon was downgraded.
    pub fn adopt(data_dir: PathBuf) -> BoxFuture<Arc<Self>> {
        Box::pin(async move {
            let mut previous = Session::connect(&data_dir).await;
            let standby = Arc::new(DnsStandby { data_dir, ..DnsStandby::default() });
            if let Some(session) = &mut previous {
                let received = timeout(HANDOVER_TIMEOUT, receive_sockets(&mut session.stream)).await;
                if let Ok(Ok((sockets, _))) = received {
                    *standby.sockets.lock() = sockets;
                } else {
                    tracing::warn!("the DNS standby process is not responding; replacing it");
                    kill_standby(&mut previous);
                }
            }
            *standby.task.lock() = Some(AbortOnDropHandle::new(tokio::spawn(standby.clone().run(previous))));
            standby
        })
    }

    /// The open sockets of a network. They cannot be bound again while a standby holds them.
    pub fn sockets(&self, vni: Vni) -> Vec<Arc<GatewaySockets>> {
        self.sockets.lock().get(&vni).cloned().unwrap_or_default()
    }

    /// Starts the daemon's server for a network. The next update passes its sockets to the standby.
    pub fn start_server(&self, vni: Vni, sockets: Vec<Arc<GatewaySockets>>) -> io::Result<Server> {
        let server = Server::start(&sockets, &self.drain)?;
        self.sockets.lock().insert(vni, sockets);
        Ok(server)
    }

    /// Schedules an update of the standby, and closes the sockets of all but `networks`.
    pub fn update(&self, networks: &[Vni], source: SnapshotSource) {
        self.sockets.lock().retain(|vni, _| networks.contains(vni));
        *self.source.lock() = Some(source);
        self.changed.notify_one();
    }

    /// Hands DNS over to the standby, and finishes the queries that the daemon has received.
    pub async fn stop(&self) {
        self.stopping.cancel();
        let task = self.task.lock().take();
        if let Some(task) = task {
            let _timed_out = timeout(HANDOVER_TIMEOUT, task).await;
        }
        self.drain.run().await;
    }

    /// Ends the standby within a second, once [`Self::stop`] has returned.
    pub fn remove(&self) {
        // The file exists only while the node has networks.
        let _ = std::fs::remove_file(self.data_dir.join(DNS_SOCKET));
    }

    async fn run(self: Arc<Self>, mut previous: Option<Session>) {
        let (mut session, mut is_failing, mut is_last) = (None, false, false);
        while !is_last {
            self.wait(&mut session).await;
            is_last = self.stopping.is_cancelled();
            let Some(source) = self.source.lock().clone() else { continue };
            let table = encode_table(&source());
            let mut pause = UPDATE_PAUSE + Duration::from_micros(table.len() as u64);
            let sent = timeout(RESPONSE_TIMEOUT, self.send_update(&mut session, &table)).await;
            let sent = sent.unwrap_or_else(|elapsed| Err(elapsed.into()));
            if let Err(error) = &sent {
                if !is_failing {
                    tracing::warn!(%error, "failed to update the DNS standby process; retrying");
                }
                kill_standby(&mut session);
                self.changed.notify_one();
                pause += RETRY_DELAY;
            }
            is_failing = sent.is_err();
            // Even after a failure, since the old standby would keep responding with outdated names.
            if let Some(mut previous) = previous.take() {
                let _has_exited = send(&mut previous.stream, DRAIN, &[], None).await;
            }
            self.stopping.run_until_cancelled(sleep(pause)).await;
        }
    }

    /// Waits until an update is due.
    async fn wait(&self, session: &mut Option<Session>) {
        let exited = async {
            match session {
                Some(session) => closed(&mut session.stream).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.stopping.cancelled() => {}
            () = self.changed.notified() => {}
            () = exited => {}
        }
    }

    async fn send_update(&self, session: &mut Option<Session>, table: &[u8]) -> io::Result<()> {
        let sockets = self.sockets.lock().clone();
        if sockets.is_empty() {
            kill_standby(session);
            self.remove();
            return Ok(());
        }
        let session = match session {
            Some(session) => session,
            None => session.insert(Session::spawn(&self.data_dir).await?),
        };
        send_sockets(&mut session.stream, &sockets, table).await?;
        receive(&mut session.stream).await.map(drop)
    }
}

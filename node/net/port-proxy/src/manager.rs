//! Starts, adopts, updates and replaces the proxy process. Runs in the daemon.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fabric::{BoxFuture, Digest, wire};
use nix::sys::signal::{Signal, kill};
use smartnode_runtime::Process;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::handle::{Config, ProxyHandle};
use crate::protocol::{self, ATTACH, CLOSE, DRAIN, HelloV1, INGRESS_TABLE, LISTEN, PING, PORT_TABLE};
use crate::relay::{Backend, Relay};
use crate::socket::{self, PROXY_SOCKET};
use crate::table::Section;

/// `argv[0]` of the proxy. The data directory, the fingerprint and the daemon's own arguments follow.
pub const ARGV0: &str = "smartnode-proxy";
/// This binary, even if an upgrade has replaced its file.
const EXECUTABLE: &str = "/proc/self/exe";

const PING_INTERVAL: Duration = Duration::from_secs(5);
/// A proxy that takes longer to respond is killed and replaced.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same limit at the daemon's start. It is shorter because no lease is renewed meanwhile.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between attempts that fail.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A control connection to a proxy.
struct Session {
    stream: UnixStream,
    process: Option<Process>,
    fingerprint: String,
    applied: Config,
}

impl Session {
    async fn attach(mut stream: UnixStream) -> io::Result<Self> {
        protocol::send(&mut stream, ATTACH, &[], None).await?;
        let mut applied = Config::default();
        loop {
            let mut message = protocol::receive(&mut stream).await?;
            if message.tag != LISTEN {
                let HelloV1 { pid, fingerprint } = message.decode()?;
                return Ok(Session { stream, process: Process::from_pid(pid), fingerprint, applied });
            }
            applied.insert(message.decode()?, message.take_descriptor()?);
        }
    }

    /// Sends the changes. Tables precede new listeners, so that no client arrives before its route.
    async fn apply(&mut self, desired: Config) -> io::Result<()> {
        let Session { stream, applied, .. } = self;
        for (listener, socket) in &applied.listeners {
            if desired.socket(listener).is_none_or(|other| !Arc::ptr_eq(socket, other)) {
                protocol::send(stream, CLOSE, &wire::encode(listener), None).await?;
            }
        }
        for (section, tag) in [(Section::Ports, PORT_TABLE), (Section::Ingress, INGRESS_TABLE)] {
            if let Some(table) = desired.table(section)
                && applied.table(section).is_none_or(|other| !Arc::ptr_eq(table, other))
            {
                protocol::send(stream, tag, table, None).await?;
            }
        }
        for (listener, socket) in &desired.listeners {
            if applied.socket(listener).is_none_or(|other| !Arc::ptr_eq(socket, other)) {
                protocol::send(stream, LISTEN, &wire::encode(listener), Some(socket.as_fd())).await?;
            }
        }
        *applied = desired;
        protocol::request(stream, PING, &[], Some(io::stderr().as_fd())).await.map(drop)
    }

    async fn drain(mut self) {
        if limited(RESPONSE_TIMEOUT, protocol::request(&mut self.stream, DRAIN, &[], None)).await.is_err() {
            kill_proxy(self.process);
        }
    }
}

async fn limited<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await?
}

fn kill_proxy(process: Option<Process>) {
    if let Some(process) = process.filter(|process| process.is_alive()) {
        let _ = kill(process.nix_pid(), Signal::SIGKILL);
    }
}

/// Keeps one proxy running while the node has listeners.
pub struct Manager {
    handle: Arc<ProxyHandle>,
    session: Option<Session>,
}

#[derive(Debug)]
pub struct RunningManager {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl RunningManager {
    /// Leaves the proxy running, and waits briefly for its requests to other nodes.
    pub async fn stop(self) {
        self.stop.cancel();
        // This only fails when the process is exiting.
        let _ = self.task.await;
    }
}

impl Manager {
    /// Adopts the proxy and the listeners of the previous daemon, if any. Must precede the node's start, or the proxy
    /// would conclude that the daemon was downgraded.
    pub fn adopt(data_dir: PathBuf) -> BoxFuture<Self> {
        Box::pin(async move {
            let mut session = None;
            if let Ok(stream) = socket::connect(&data_dir, PROXY_SOCKET).await {
                let process = stream.peer_cred().ok().and_then(|peer| Process::from_pid(peer.pid()?.try_into().ok()?));
                match limited(ADOPTION_TIMEOUT, Session::attach(stream)).await {
                    Ok(adopted) => session = Some(adopted),
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                        tracing::warn!("the proxy process is not responding; replacing it");
                        kill_proxy(process.filter(|process| process.pid != std::process::id()));
                    }
                    Err(error) => tracing::debug!(%error, "failed to adopt the proxy process"),
                }
            }
            let desired = watch::Sender::new(session.as_ref().map(|it| it.applied.clone()).unwrap_or_default());
            let handle = Arc::new(ProxyHandle { data_dir, desired, is_adopted: session.is_some().into() });
            Manager { handle, session }
        })
    }

    pub fn handle(&self) -> Arc<ProxyHandle> {
        self.handle.clone()
    }

    /// Starts managing the proxy. One that was started with another binary, other `arguments` or other `settings` is
    /// replaced.
    pub fn start(mut self, backend: Arc<dyn Backend>, arguments: Vec<String>, settings: &str) -> RunningManager {
        let binary = std::fs::metadata(EXECUTABLE).map(|file| [file.dev(), file.ino()]).unwrap_or_default();
        let fingerprint = Digest::of(format!("{binary:?} {arguments:?} {settings}").as_bytes()).short();
        let (launch, stop) = (Launch { fingerprint, arguments }, CancellationToken::new());
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut relay = Relay::new(backend);
            stopped.run_until_cancelled(self.run(&launch, &mut relay)).await;
            drop(self);
            relay.stop().await;
        });
        RunningManager { stop, task }
    }

    async fn run(&mut self, launch: &Launch, relay: &mut Relay) {
        let mut changes = self.handle.desired.subscribe();
        let mut retry_at = Instant::now();
        loop {
            let desired = changes.borrow_and_update().clone();
            if (self.session.is_some() || !desired.listeners.is_empty())
                && let Err(error) = relay.listen(&self.handle.data_dir)
            {
                tracing::warn!(%error, "failed to create the socket for connections to other nodes");
            }
            let result = match self.reconcile(launch, desired).await {
                Ok(()) => self.wait(&mut changes).await,
                failed => failed,
            };
            if let Err(error) = result {
                tracing::warn!(%error, "the proxy process failed; restarting it");
                sleep_until(retry_at).await;
                retry_at = Instant::now() + RETRY_INTERVAL;
            }
        }
    }

    async fn reconcile(&mut self, launch: &Launch, desired: Config) -> io::Result<()> {
        let is_current = |session: &Session| session.fingerprint == launch.fingerprint;
        let is_needed = !desired.listeners.is_empty();
        if is_needed && desired.is_complete() && !self.session.as_ref().is_some_and(is_current) {
            // The old proxy keeps serving if the new one fails to start. Between the two, clients wait in the backlog.
            let started = limited(RESPONSE_TIMEOUT, launch.spawn(&self.handle.data_dir)).await?;
            tracing::info!(pid = started.process.map(|process| process.pid), "started the proxy process");
            self.drain().await;
            self.session = Some(started);
        }
        if let Some(session) = self.session.as_mut().filter(|session| is_current(session)) {
            limited(RESPONSE_TIMEOUT, session.apply(desired)).await.inspect_err(|_| self.kill())?;
        }
        if !is_needed {
            self.drain().await;
        }
        Ok(())
    }

    /// Waits until the next pass is due. Fails if the proxy exits.
    async fn wait(&mut self, changes: &mut watch::Receiver<Config>) -> io::Result<()> {
        let Some(session) = &mut self.session else { return changes.changed().await.map_err(io::Error::other) };
        tokio::select! {
            biased;
            () = protocol::closed(&mut session.stream) => {
                self.kill();
                return Err(io::Error::other("the process exited"));
            }
            _ = changes.changed() => {}
            () = sleep(PING_INTERVAL) => {}
        }
        Ok(())
    }

    fn take_session(&mut self) -> Option<Session> {
        self.handle.is_adopted.store(false, Ordering::Relaxed);
        self.session.take()
    }

    async fn drain(&mut self) {
        if let Some(session) = self.take_session() {
            tracing::info!(pid = session.process.map(|process| process.pid), "draining the previous proxy process");
            session.drain().await;
        }
    }

    fn kill(&mut self) {
        kill_proxy(self.take_session().and_then(|session| session.process));
    }
}

struct Launch {
    fingerprint: String,
    arguments: Vec<String>,
}

impl Launch {
    /// Starts a proxy, with its control socket as standard input.
    async fn spawn(&self, data_dir: &Path) -> io::Result<Session> {
        let mut command = Command::new(EXECUTABLE);
        command.arg0(ARGV0).arg(std::path::absolute(data_dir)?).arg(&self.fingerprint).args(&self.arguments);
        command.current_dir("/").env_remove("SMARTNODE_TOKEN").env_remove("NOTIFY_SOCKET");
        command.stdin(OwnedFd::from(socket::bind(data_dir, PROXY_SOCKET)?)).stdout(Stdio::null());
        let mut parent = command.spawn()?;
        // Close this copy of the socket, so that connecting fails if the proxy exits.
        drop(command);
        parent.wait().await?;
        Session::attach(socket::connect(data_dir, PROXY_SOCKET).await?).await
    }
}

//! The main loop of the proxy process: applies the daemon's messages, and decides when to exit.
#![expect(clippy::disallowed_methods, reason = "the proxy process is not simulated")]

use std::fs::{self, File};
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::{BOOT_FILE, BoxFuture, MachineId, wire};
use nix::sys::socket::Backlog;
use nix::unistd::{dup2_stderr, dup2_stdin};
use parking_lot::Mutex;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::ports::{Connections, Port};
use crate::protocol::*;
use crate::socket;
use crate::table::{PortTable, Section, decode_table};

/// How often the data directory is checked while no daemon is attached.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After this long without a daemon, listeners without a local machine close, so that clients and load balancers
/// choose another node.
const DAEMON_GRACE: Duration = Duration::from_secs(15);

/// The ingress within the proxy process.
#[async_trait]
pub trait HttpServer: Send + Sync {
    fn set_table(self: Arc<Self>, table: &[u8]) -> io::Result<()>;

    /// Accepts clients until the returned guard is dropped.
    fn listen(&self, listener: TcpListener, is_tls: bool) -> io::Result<Box<dyn Send>>;

    /// Machines on other nodes are unreachable while the daemon is down.
    fn set_daemon_down(&self, is_down: bool);

    /// The routed machines on this node.
    fn local_machines(&self) -> Vec<MachineId>;

    /// OpenMetrics lines, without the end marker.
    fn metrics(&self) -> String;

    /// Waits until all connections have ended.
    async fn drain(&self);
}

struct OpenListener {
    id: ListenerV1,
    /// A copy for the next daemon.
    socket: Arc<OwnedFd>,
    /// `None` for the ingress.
    port: Option<Arc<Port>>,
    _accepting: Box<dyn Send>,
}

struct State {
    listeners: Vec<OpenListener>,
    ports: PortTable,
    /// Control sessions. The end of one may be noticed after the start of the next.
    sessions: usize,
    detached_at: Instant,
    /// The boot file at `detached_at`. Every daemon rewrites it when it starts.
    boot: Option<Vec<u8>>,
}

impl State {
    fn update_route(&self, listener: &OpenListener) {
        if let (Some(port), Ok(at)) = (&listener.port, self.ports.binary_search_by_key(&listener.id, |(id, _)| *id)) {
            port.set_route(&self.ports[at].1);
        }
    }
}

struct Server {
    context: Arc<Context>,
    http: Arc<dyn HttpServer>,
    fingerprint: String,
    connections: Connections,
    state: Mutex<State>,
    draining: CancellationToken,
    null_device: File,
}

/// The runtime of the proxy process. By default it has one thread per core.
pub fn build_runtime(threads: Option<NonZeroUsize>) -> io::Result<Runtime> {
    let threads = threads.or_else(|| std::thread::available_parallelism().ok()).map_or(1, NonZeroUsize::get);
    let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.worker_threads(threads).thread_name("proxy").enable_all().build()
}

/// Runs the proxy until it has drained, or its socket is deleted. Standard input is that socket.
pub fn serve(context: Arc<Context>, http: Arc<dyn HttpServer>, fingerprint: String) -> BoxFuture<io::Result<()>> {
    Box::pin(async move {
        let control = UnixListener::from_std(io::stdin().as_fd().try_clone_to_owned()?.into())?;
        // Listening again makes this process the peer in `SO_PEERCRED`, so that a daemon can kill it if it hangs.
        nix::sys::socket::listen(&control, Backlog::MAXCONN)?;
        let null_device = File::options().read(true).write(true).open("/dev/null")?;
        dup2_stdin(&null_device)?;
        let inode = socket::proxy_inode(&context.data_dir)?;
        let state = Mutex::new(State {
            listeners: vec![],
            ports: vec![],
            sessions: 0,
            detached_at: Instant::now(),
            boot: None,
        });
        let (connections, draining) = (Connections::new()?, CancellationToken::new());
        let server = Arc::new(Server { context, http, fingerprint, connections, state, draining, null_device });
        tokio::select! {
            biased;
            () = server.run(control) => {}
            () = server.watch_data_dir(inode) => {}
            () = server.context.follow_unreachable() => {}
        }
        Ok(())
    })
}

impl Server {
    async fn run(self: &Arc<Self>, control: UnixListener) {
        while let Some(stream) = self.draining.run_until_cancelled(socket::accept(&control)).await {
            let server = self.clone();
            tokio::spawn(async move { drop(server.respond(stream).await) });
        }
        drop(control);
        self.connections.tasks.close();
        self.http.drain().await;
        self.connections.tasks.wait().await;
    }

    async fn respond(&self, mut daemon: UnixStream) -> io::Result<()> {
        let message = receive(&mut daemon).await?;
        match message.tag {
            METRICS => {
                let mut text = self.http.metrics();
                self.context.budgets.encode_metrics(&mut text);
                send(&mut daemon, OK, text.as_bytes(), None).await
            }
            ATTACH => {
                self.attach()?;
                let result = self.run_session(&mut daemon).await;
                self.detach();
                result
            }
            _ => Err(message.unexpected()),
        }
    }

    fn attach(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if self.draining.is_cancelled() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        state.sessions += 1;
        self.http.set_daemon_down(false);
        Ok(())
    }

    fn detach(&self) {
        let mut state = self.state.lock();
        state.sessions -= 1;
        if state.sessions == 0 {
            (state.detached_at, state.boot) = (Instant::now(), self.read_boot_file());
            self.http.set_daemon_down(!self.draining.is_cancelled());
            // The log may be a pipe whose reader waits for the daemon's output to end.
            let _ = dup2_stderr(&self.null_device);
        }
    }

    async fn run_session(&self, daemon: &mut UnixStream) -> io::Result<()> {
        let listeners: Vec<_> = self.state.lock().listeners.iter().map(|open| (open.id, open.socket.clone())).collect();
        for (id, socket) in listeners {
            send(daemon, LISTEN, &wire::encode(&id), Some(socket.as_fd())).await?;
        }
        let hello = HelloV1 { pid: std::process::id(), fingerprint: self.fingerprint.clone() };
        send(daemon, OK, &wire::encode(&hello), None).await?;
        loop {
            let mut message = receive(daemon).await?;
            self.apply(&mut message).inspect_err(|error| tracing::error!(%error, "failed to configure the proxy"))?;
            if matches!(message.tag, PING | DRAIN) {
                send(daemon, OK, &[], None).await?;
            }
        }
    }

    fn apply(&self, message: &mut Message) -> io::Result<()> {
        let mut state = self.state.lock();
        match message.tag {
            LISTEN => self.listen(&mut state, message.decode()?, message.take_descriptor()?)?,
            CLOSE => {
                let id: ListenerV1 = message.decode()?;
                let closed = state.listeners.extract_if(.., |open| open.id == id);
                closed.filter_map(|open| open.port).for_each(|port| port.unpublish());
            }
            PORT_TABLE => {
                state.ports = decode_table(&message.body)?;
                state.listeners.iter().for_each(|open| state.update_route(open));
            }
            INGRESS_TABLE => self.http.clone().set_table(&message.body)?,
            // The descriptor is missing if this process is at its limit, which does not require a restart.
            PING => drop(message.take_descriptor().map(dup2_stderr)),
            DRAIN => self.drain(&mut state),
            _ => return Err(message.unexpected()),
        }
        Ok(())
    }

    fn listen(&self, state: &mut State, id: ListenerV1, socket: OwnedFd) -> io::Result<()> {
        let port = (Section::of(&id) == Section::Ports).then(|| Port::new(self.context.clone(), id));
        let mut open = OpenListener { id, socket: Arc::new(socket.try_clone()?), port, _accepting: Box::new(()) };
        state.update_route(&open);
        open._accepting = match &open.port {
            Some(port) => port.clone().listen(socket, &self.connections)?,
            None => self.http.listen(TcpListener::from_std(socket.into())?, id.protocol == ProtocolV1::Https)?,
        };
        state.listeners.push(open);
        Ok(())
    }

    fn drain(&self, state: &mut State) {
        state.listeners.clear();
        self.draining.cancel();
        // No daemon attaches again, but the next one relays connections for this process.
        self.http.set_daemon_down(false);
    }

    fn read_boot_file(&self) -> Option<Vec<u8>> {
        fs::read(self.context.data_dir.join(BOOT_FILE)).ok()
    }

    /// Releases the ports that this process should not hold without a daemon. Returns when the socket is deleted.
    async fn watch_data_dir(&self, own_inode: u64) {
        loop {
            sleep(POLL_INTERVAL).await;
            let is_abandoned = {
                let mut state = self.state.lock();
                if state.sessions > 0 {
                    continue;
                }
                let is_replaced = match socket::proxy_inode(&self.context.data_dir) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return,
                    inode => inode.is_ok_and(|inode| inode != own_inode),
                };
                // A daemon that starts without attaching is older than 0.5, and binds the ports itself.
                let is_downgraded =
                    state.boot.as_ref().zip(self.read_boot_file()).is_some_and(|(old, new)| *old != new);
                let is_abandoned = state.detached_at.elapsed() > DAEMON_GRACE;
                if !self.draining.is_cancelled()
                    && (is_replaced || is_downgraded || is_abandoned && state.listeners.is_empty())
                {
                    self.drain(&mut state);
                }
                is_abandoned
            };
            if is_abandoned {
                self.close_unserved_listeners().await;
            }
        }
    }

    async fn close_unserved_listeners(&self) {
        let listeners: Vec<_> = self.state.lock().listeners.iter().map(|open| (open.id, open.port.clone())).collect();
        'listeners: for (id, port) in listeners {
            let machines = port.map_or_else(|| self.http.local_machines(), |port| port.local_machines());
            for machine in machines {
                if self.context.machines.may_run(machine).await {
                    continue 'listeners;
                }
            }
            let mut state = self.state.lock();
            if state.sessions == 0 {
                state.listeners.retain(|open| open.id != id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_has_one_thread_per_core_unless_configured() {
        let workers = [0, 1, 3].map(|count| build_runtime(NonZeroUsize::new(count)).unwrap().metrics().num_workers());
        assert_eq!(workers, [std::thread::available_parallelism().unwrap().get(), 1, 3]);
    }
}

//! Forwards the clients of published ports to their machines.
//!
//! A client waits while no machine accepts it, so that a move or a restart appears as a delay rather than a refusal.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fabric::human::with_causes;
use fabric::model::PortKind;
use fabric::{MachineId, Shares};
use netvirt::budget::{self, Account};
use netvirt::limits::{ACCEPT_RETRY_DELAY, CONNECT_TIMEOUT, DRAIN_TIMEOUT};
use netvirt::proxy::{ResetOnDrop, copy_with_resets};
use netvirt::udp_proxy::UdpProxy;
use nix::sys::resource::{Resource, getrlimit};
use smartnode_runtime::Duplex;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::context::Context;
use crate::protocol::{self, CLIENT, ConnectV1, ListenerV1, ProtocolV1, StreamKindV1};
use crate::relayed_stream::RelayedStream;
use crate::table::{PortRoute, PortTarget, proxy_header};

/// Initial retry delay for a connection that no machine accepted. It is short because a machine may be about to start.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(100);
/// Later retry delays are the time waited so far divided by this value.
const BACKOFF_DIVISOR: u32 = 4;
/// How much longer a client waits if this node's daemon is down or a machine's node is unreachable, as in a restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection takes two file descriptors. Counting three leaves a third of them for other uses.
const DESCRIPTORS_PER_CONNECTION: u64 = 3;

/// The TCP connections of all ports.
#[derive(Clone)]
pub(crate) struct Connections {
    slots: Arc<Shares<Arc<str>>>,
    pub tasks: TaskTracker,
}

impl Connections {
    pub(crate) fn new() -> io::Result<Self> {
        let capacity = (getrlimit(Resource::RLIMIT_NOFILE)?.0 / DESCRIPTORS_PER_CONNECTION) as usize;
        Ok(Connections { slots: Shares::new(capacity, capacity), tasks: TaskTracker::new() })
    }
}

#[derive(Default)]
struct Routing {
    route: PortRoute,
    owner: Arc<str>,
    account: Account,
}

pub(crate) struct Port {
    context: Arc<Context>,
    listener: ListenerV1,
    routing: watch::Sender<Routing>,
    rotation: AtomicUsize,
    unpublished: CancellationToken,
}

enum Upstream {
    Local(Box<dyn Duplex>),
    /// A connection to the daemon, which has opened a stream to the machine's node.
    Remote(RelayedStream),
}

impl Port {
    pub(crate) fn new(context: Arc<Context>, listener: ListenerV1) -> Arc<Self> {
        let (routing, rotation, unpublished) = Default::default();
        Arc::new(Port { context, listener, routing, rotation, unpublished })
    }

    pub(crate) fn set_route(&self, route: &PortRoute) {
        if self.routing.borrow().route != *route {
            let account = self.context.budgets.account(route.payer.as_ref());
            self.routing.send_replace(Routing { route: route.clone(), owner: route.owner.as_str().into(), account });
        }
    }

    /// Closes the port's connections after a grace period.
    pub(crate) fn unpublish(&self) {
        self.unpublished.cancel();
    }

    pub(crate) fn local_machines(&self) -> Vec<MachineId> {
        let routing = self.routing.borrow();
        let local = routing.route.targets.iter().filter(|target| target.node == self.context.node);
        local.map(|target| target.machine).collect()
    }

    /// Accepts clients until the returned guard is dropped. TCP connections continue after that.
    pub(crate) fn listen(self: Arc<Self>, socket: OwnedFd, connections: &Connections) -> io::Result<Box<dyn Send>> {
        if self.listener.protocol == ProtocolV1::Udp {
            let connect = move |client| {
                self.routing.borrow().account.charge_task();
                self.clone().connect_datagrams(client)
            };
            return Ok(Box::new(UdpProxy::start(socket.into(), connect)?));
        }
        let listener = TcpListener::from_std(socket.into())?;
        Ok(Box::new(AbortOnDropHandle::new(budget::spawn(self.accept_loop(listener, connections.clone())))))
    }

    async fn accept_loop(self: Arc<Self>, listener: TcpListener, connections: Connections) {
        // A draining process must not exit between an accept and the start of its task.
        let _accepting = connections.tasks.token();
        loop {
            match listener.accept().await {
                Ok((client, from)) => self.admit(client, from, &connections),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection on a published port");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    fn admit(self: &Arc<Self>, client: TcpStream, from: SocketAddr, connections: &Connections) {
        let routing = self.routing.borrow();
        routing.account.charge_task();
        let Some(slot) = connections.slots.try_acquire_within(&routing.owner, routing.route.connections_max as usize)
        else {
            let _ = client.set_zero_linger();
            let port = self.listener.address.port();
            return tracing::warn!(port, "refused a connection: the tenant's connection limit is reached");
        };
        let (port, guards) = (self.clone(), (slot, connections.tasks.token()));
        budget::spawn(async move {
            let _guards = guards;
            let expired = async {
                port.unpublished.cancelled().await;
                sleep(DRAIN_TIMEOUT).await;
            };
            tokio::select! {
                biased;
                result = port.forward(client, from) => if let Err(error) = result {
                    tracing::debug!(%error, %from, "forwarded connection failed");
                },
                () = expired => {}
            }
        });
    }

    async fn forward(&self, client: TcpStream, from: SocketAddr) -> io::Result<()> {
        let connected = Box::pin(self.connect_in_time(from)).await;
        // A normal close would look like an empty response.
        let (upstream, target) = connected.inspect_err(|_| drop(client.set_zero_linger()))?;
        let header = if target.expects_proxy_header { proxy_header(from, client.local_addr()?) } else { String::new() };
        // Send small responses immediately.
        let _ = client.set_nodelay(true);
        match upstream {
            Upstream::Local(mut machine) => {
                let client = ResetOnDrop::new(client)?;
                machine.write_all(header.as_bytes()).await?;
                copy_with_resets(client, machine).await
            }
            Upstream::Remote(mut daemon) => {
                protocol::send(&mut daemon.socket, CLIENT, header.as_bytes(), Some(client.as_fd())).await?;
                drop(client);
                // The connection counts towards the limit until the daemon has finished it.
                protocol::closed(&mut daemon.socket).await;
                Ok(())
            }
        }
    }

    async fn connect_in_time(&self, client: SocketAddr) -> io::Result<(Upstream, PortTarget)> {
        let is_cut_off = || self.routing.borrow().route.targets.iter().any(|it| !self.context.is_reachable(it.node));
        let daemon_misses = || self.context.daemon_misses.load(Ordering::Relaxed);
        let (was_cut_off, misses_before) = (is_cut_off(), daemon_misses());
        let mut connecting = pin!(self.connect(client));
        if let Ok(connected) = timeout(CONNECT_TIMEOUT, &mut connecting).await {
            return Ok(connected);
        }
        if !was_cut_off && !is_cut_off() && daemon_misses() == misses_before {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(timeout(RESTART_TIMEOUT, connecting).await?)
    }

    async fn connect_datagrams(self: Arc<Self>, client: SocketAddr) -> io::Result<Box<dyn Duplex>> {
        Ok(match self.connect(client).await.0 {
            Upstream::Local(machine) => machine,
            Upstream::Remote(daemon) => Box::new(daemon),
        })
    }

    /// Connects to one of the port's machines, retrying until one accepts. The caller must apply a timeout.
    async fn connect(&self, client: SocketAddr) -> (Upstream, PortTarget) {
        let (mut routing, mut since) = (self.routing.subscribe(), Instant::now());
        loop {
            let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
            let mut targets = routing.borrow_and_update().route.round_robin(rotation, client.ip());
            for target in &mut targets {
                target.is_node_up &= self.context.is_reachable(target.node);
            }
            targets.sort_by_key(|target| !target.is_node_up);
            let attempt = async move {
                if let Some(connected) = self.connect_any(targets, client).await {
                    return Some(connected);
                }
                sleep((since.elapsed() / BACKOFF_DIVISOR).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
                None
            };
            tokio::select! {
                biased;
                connected = attempt => if let Some(connected) = connected {
                    return connected;
                },
                // The target node may be down and slow to time out, so a change of targets aborts the attempt.
                _ = routing.changed() => since = Instant::now(),
            }
        }
    }

    /// Tries each machine once. One of unknown health follows the ready ones, and an unhealthy one all on live nodes.
    async fn connect_any(&self, targets: Vec<PortTarget>, client: SocketAddr) -> Option<(Upstream, PortTarget)> {
        let is_ready = |target: &PortTarget| target.is_node_up && target.is_ready;
        let mut queue = VecDeque::from(targets);
        while let Some(target) = queue.pop_front() {
            if is_ready(&target) && !queue.is_empty() {
                let health = self.context.confirm_health(target.node, target.machine).await;
                if health != Some(true) {
                    let at = queue.partition_point(|it| if health.is_none() { is_ready(it) } else { it.is_node_up });
                    queue.insert(at, PortTarget { is_ready: false, ..target });
                    continue;
                }
            }
            match self.connect_target(target, client).await {
                Ok(upstream) => return Some((upstream, target)),
                Err(error) => {
                    let (machine, reason) = (target.machine.short(), with_causes(&error));
                    tracing::debug!(machine, reason, "failed to connect to a machine");
                }
            }
        }
        None
    }

    async fn connect_target(&self, target: PortTarget, client: SocketAddr) -> io::Result<Upstream> {
        let PortTarget { machine, node, port, .. } = target;
        // Servers often trust a PROXY protocol header only from a loopback address.
        let client = (!target.expects_proxy_header).then_some(client);
        let (port_kind, kind) = match self.listener.protocol {
            ProtocolV1::Udp => (PortKind::Udp, StreamKindV1::Datagrams),
            _ if target.expects_proxy_header => (PortKind::Proxy, StreamKindV1::Client),
            _ => (PortKind::Tcp, StreamKindV1::Client),
        };
        if node == self.context.node {
            let connected = self.context.machines.connect(machine, port_kind, port, client).await;
            return connected.map(Upstream::Local).map_err(io::Error::other);
        }
        let payer = self.routing.borrow().route.payer.clone();
        self.context.connect_remote(&ConnectV1 { kind, node, machine, port, client, payer }).await.map(Upstream::Remote)
    }
}

#[cfg(test)]
mod tests;

//! Connects the ingress to machines: directly on this node, and through a tunnel on any other.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Name;
use fabric::{Digest, MachineId, wire};
use parking_lot::Mutex;
use smartnode_agent::{EXPOSED_PORT, READY_TIMEOUT};
use smartnode_http_proxy::limits::{READY_WAIT_TIMEOUT, RETRY_DELAY};
use smartnode_http_proxy::login::{AuthCheckV1, AuthVerdictV1};
use smartnode_http_proxy::table::MachinePort;
use smartnode_http_proxy::{Duplex, Upstreams};
use smartnode_port_proxy::{ConnectV1, Context, StreamKindV1};
use tokio::time::{Instant, sleep, timeout_at};

use super::session_cache::SessionCache;
use crate::auth::{AuthCheckRequestV1, AuthCheckResponseV1};
use crate::scale_from_zero::WakeRequestV1;

/// Bounds of the delay between attempts to connect to a starting machine. No event signals that it listens.
const POLL_DELAY_MIN: Duration = Duration::from_millis(1);
const POLL_DELAY_MAX: Duration = Duration::from_millis(20);
/// Between these bounds, the delay is the time waited so far divided by this value.
const BACKOFF_DIVISOR: u32 = 16;

/// A machine in the routing table.
pub(super) struct RoutedMachine {
    pub id: MachineId,
    /// Known only for local machines that have started.
    pub exposed_port: Option<u16>,
    pub payer: Option<Name>,
}

pub(super) struct NodeUpstreams {
    context: Arc<Context>,
    /// Sorted by id.
    machines: Mutex<Vec<RoutedMachine>>,
    /// Routes for which machines are being started.
    waking: Mutex<Vec<WakeRequestV1>>,
    sessions: Mutex<SessionCache>,
}

fn find(machines: &[RoutedMachine], id: MachineId) -> Option<&RoutedMachine> {
    machines.binary_search_by_key(&id, |machine| machine.id).ok().map(|at| &machines[at])
}

/// Keeps the kind of the socket's error, from which the access log derives its cause.
fn with_source_kind(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    let kind = error.source().and_then(|source| source.downcast_ref::<io::Error>()).map(io::Error::kind);
    io::Error::new(kind.unwrap_or(io::ErrorKind::Other), error)
}

impl NodeUpstreams {
    pub(super) fn new(context: Arc<Context>) -> Self {
        NodeUpstreams { context, machines: Mutex::default(), waking: Mutex::default(), sessions: Mutex::default() }
    }

    /// Replaces the sorted list of machines. Known ports stay until a restarted daemon has read the images again.
    pub(super) fn set_machines(&self, mut machines: Vec<RoutedMachine>) {
        let mut current = self.machines.lock();
        for machine in machines.iter_mut().filter(|machine| machine.exposed_port.is_none()) {
            machine.exposed_port = find(&current, machine.id).and_then(|known| known.exposed_port);
        }
        *current = machines;
    }

    async fn connect_remote(&self, target: MachinePort, kind: StreamKindV1) -> io::Result<Box<dyn Duplex>> {
        let MachinePort { machine, node, port, .. } = target;
        let payer = find(&self.machines.lock(), machine).and_then(|machine| machine.payer.clone());
        let request = ConnectV1 { kind, node, machine, port: port.unwrap_or(EXPOSED_PORT), client: None, payer };
        Ok(Box::new(self.context.connect_upstream(&request).await?))
    }
}

#[async_trait]
impl Upstreams for NodeUpstreams {
    async fn connect(&self, target: MachinePort) -> io::Result<Box<dyn Duplex>> {
        if self.context.confirm_health(target.node, target.machine).await == Some(false) {
            return Err(io::Error::other("the machine is not healthy"));
        }
        if target.node != self.context.node {
            let kind = if target.from_network { StreamKindV1::NetworkUpstream } else { StreamKindV1::Upstream };
            return self.connect_remote(target, kind).await;
        }
        let port = target.port.or_else(|| find(&self.machines.lock(), target.machine)?.exposed_port);
        let port = port.ok_or_else(|| io::Error::other("the machine has not started yet"))?;
        let stream = self.context.machines.connect_ingress(target.machine, port, target.from_network).await;
        Ok(Box::new(stream.map_err(with_source_kind)?))
    }

    async fn connect_when_ready(&self, target: MachinePort) -> io::Result<Box<dyn Duplex>> {
        if target.node != self.context.node {
            let kind = match target.from_network {
                true => StreamKindV1::NetworkUpstreamWhenReady,
                false => StreamKindV1::UpstreamWhenReady,
            };
            return self.connect_remote(target, kind).await;
        }
        let start = Instant::now();
        while start.elapsed() < READY_TIMEOUT {
            if let Ok(stream) = self.connect(target).await {
                return Ok(stream);
            }
            sleep((start.elapsed() / BACKOFF_DIVISOR).clamp(POLL_DELAY_MIN, POLL_DELAY_MAX)).await;
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// While the daemon is down, recently verified credentials stay valid and all others wait for it.
    async fn auth_check(&self, tenant: &str, host: &str, check: AuthCheckV1) -> AuthVerdictV1 {
        let Ok(tenant) = tenant.parse() else { return AuthVerdictV1::Unavailable };
        let request = wire::encode(&AuthCheckRequestV1(tenant, host.to_owned(), check));
        let (key, deadline) = (Digest::of(&request), Instant::now() + READY_WAIT_TIMEOUT);
        if let Some(verdict) = self.sessions.lock().fresh(&key) {
            return verdict;
        }
        loop {
            let response = timeout_at(deadline, self.context.call_daemon(&request)).await;
            if let Some(AuthCheckResponseV1(verdict)) = response.ok().and_then(|body| wire::decode(&body.ok()?).ok()) {
                return self.sessions.lock().update(key, verdict);
            }
            let verdict = self.sessions.lock().update(key, AuthVerdictV1::Unavailable);
            if verdict != AuthVerdictV1::Unavailable || Instant::now() >= deadline {
                return verdict;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn spool_dir(&self) -> PathBuf {
        self.context.data_dir.clone()
    }

    async fn wake(&self, host: &str, path: &str) {
        let request = WakeRequestV1 { host: host.to_owned(), path: path.to_owned() };
        {
            // Run only one wake-up per route at a time. Concurrent requests wait for the same machine.
            let mut waking = self.waking.lock();
            if waking.contains(&request) {
                return;
            }
            waking.push(request.clone());
        }
        // After a failure, the waiting request triggers another attempt.
        let _ = self.context.call_daemon(&wire::encode(&request)).await;
        self.waking.lock().retain(|other| *other != request);
    }
}

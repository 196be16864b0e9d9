//! Connects to machines from the daemon or the proxy. It only observes supervisors and never changes a machine.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use fabric::model::{Health, MachineState, PortKind, Probe};
use fabric::{BoxFuture, MachineId};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;

use super::client::{self, StatusFeed};
use super::dial::{Destination, Namespaces};
use super::entry::{LastStatus, read_launch};
use super::reply_routing::{FallbackPorts, UdpReplyRules};
use super::{io_error, machine_dir};
use crate::limits::CONTROL_TIMEOUT;
use crate::protocol::{Request, StatusLine};
use crate::{Duplex, RuntimeError};

/// Concurrent clients of a machine share one connection to its supervisor.
type Slot = Arc<OnceCell<Arc<Destination>>>;

/// Connects to the machines of a data directory, whether or not the daemon runs.
#[derive(Debug, Default)]
pub struct MachineDialer {
    data: PathBuf,
    machines: Mutex<BTreeMap<MachineId, Slot>>,
    fallback_ports: Arc<FallbackPorts>,
    udp_rules: Arc<UdpReplyRules>,
}

impl MachineDialer {
    pub fn new(data: PathBuf) -> Arc<Self> {
        Arc::new(MachineDialer { data, ..MachineDialer::default() })
    }

    /// See [`crate::traits::MachineConnections::connect_client`].
    pub fn connect(
        self: &Arc<Self>,
        id: MachineId,
        kind: PortKind,
        port: u16,
        client: Option<SocketAddr>,
    ) -> BoxFuture<Result<Box<dyn Duplex>, RuntimeError>> {
        let found = self.find_running(id, port);
        Box::pin(async move { found.await?.connect(kind, port, client).await })
    }

    /// See [`crate::traits::MachineConnections::connect_ingress`].
    pub fn connect_ingress(
        self: &Arc<Self>,
        id: MachineId,
        port: u16,
        from_network: bool,
    ) -> BoxFuture<Result<Box<dyn Duplex>, RuntimeError>> {
        let found = self.find_running(id, port);
        Box::pin(async move { found.await?.connect_ingress(port, from_network).await })
    }

    fn find_running(self: &Arc<Self>, id: MachineId, port: u16) -> BoxFuture<Result<Arc<Destination>, RuntimeError>> {
        let found = self.find(id);
        Box::pin(async move {
            let machine = found.await.map_err(|error| io_error("connect to the machine's supervisor")(error))?;
            if machine.status.borrow().line.display_state() != MachineState::Running {
                return Err(RuntimeError::Connect { id, port, source: io::ErrorKind::HostUnreachable.into() });
            }
            Ok(machine)
        })
    }

    /// Whether the machine passes its health check, or has none. A port check and an app's default check only connect,
    /// so a client that is about to do the same need not wait for the first result.
    pub async fn is_healthy(self: &Arc<Self>, id: MachineId) -> bool {
        self.find(id).await.is_ok_and(|it| match it.status.borrow().line.health {
            None | Some(Health::Healthy) => true,
            Some(health) => health == Health::Starting && it.has_connect_check,
        })
    }

    /// Whether the machine runs, or may run again without the daemon.
    pub async fn may_run(self: &Arc<Self>, id: MachineId) -> bool {
        match self.find(id).await {
            Ok(machine) => machine.status.borrow().line.display_state() != MachineState::Frozen,
            Err(error) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused),
        }
    }

    pub(super) fn find(self: &Arc<Self>, id: MachineId) -> BoxFuture<io::Result<Arc<Destination>>> {
        let (dialer, slot) = (self.clone(), self.machines.lock().entry(id).or_default().clone());
        Box::pin(async move {
            let observe = || async { timeout(CONTROL_TIMEOUT, dialer.clone().observe(id)).await? };
            let found = slot.get_or_try_init(observe).await.cloned();
            found.inspect_err(|_| drop(dialer.machines.lock().remove(&id)))
        })
    }

    /// Follows the machine's status until its process or its supervisor exits.
    async fn observe(self: Arc<Self>, id: MachineId) -> io::Result<Arc<Destination>> {
        let dir = machine_dir(&self.data, id);
        let mut feed = StatusFeed::subscribe(client::dial(&dir).await?).await?;
        let line = next_status(&mut feed).await.ok_or(io::ErrorKind::UnexpectedEof)?;
        let namespaces = match client::send_request(&dir, Request::Network, CONTROL_TIMEOUT).await {
            Ok(Some(machine)) => Some(Namespaces { machine, host: File::open("/proc/thread-self/ns/net")?.into() }),
            _ => None,
        };
        let options = read_launch(&dir).map(|launch| launch.spec.options);
        let has_connect_check = options.as_ref().is_some_and(|it| match it.health.probe() {
            Ok(Some(Probe::Tcp(_))) => it.engine,
            Ok(Some(Probe::Ports(_))) => true,
            _ => false,
        });
        let vm = options.filter(|options| options.is_vm());
        let (is_vm, guest_address) = (vm.is_some(), vm.and_then(|options| options.guest_address()));
        let (pid, fallback_ports, udp_rules) = (line.pid, self.fallback_ports.clone(), self.udp_rules.clone());
        let (updates, status) = watch::channel(LastStatus { line, up: true, was_killed: false });
        tokio::spawn(async move {
            while let Some(line) = next_status(&mut feed).await.filter(|line| line.pid == pid) {
                updates.send_modify(|status| status.line = line);
            }
            self.machines.lock().remove(&id);
        });
        Ok(Arc::new(Destination {
            id,
            dir,
            status,
            is_vm,
            has_connect_check,
            guest_address,
            namespaces,
            fallback_ports,
            udp_rules,
        }))
    }
}

async fn next_status(feed: &mut StatusFeed) -> Option<StatusLine> {
    feed.next_line().await?.parse().ok()
}

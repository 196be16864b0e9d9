//! Opens the published ports of the whole cluster on this node, and keeps the proxy's table of their machines current.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::model::{Name, PortKind};
use fabric::{MachineId, NewEvent};
use netvirt::limits::EXACT_CONNECTION_LIMIT_MAX;
use raft_store::feed::{PortCursor, PortOwner};
use raft_store::state::Topic;
use smartnode_cluster::{Health, sleep_or_shutdown, unready_machines};
use tokio::time::{Instant, sleep_until};

use super::ports::Ports;
use super::table::{self, Balancing};
use super::{ListenAddr, PortRoutes, Target, port_routes};
use crate::handle::{Network, PortProgress};

/// Retry interval for a port that could not be opened.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for checking the readiness of machines that share a port.
const READINESS_INTERVAL: Duration = Duration::from_millis(250);
/// Retry delay for a port that will soon be free.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a port that was closed may still be in use.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// Reconciles the published ports until the node stops, except those that are reserved for the daemon.
pub(crate) async fn run(network: Arc<Network>, ports: Arc<dyn Ports>, reserved: BTreeSet<u16>) {
    let cluster = &network.cluster;
    // The replica may be older than the proxy's table, and would close ports that are still published.
    while ports.has_inherited_table() && cluster.ledger().linearizable().await.is_err() {
        if !sleep_or_shutdown(cluster, RETRY_DELAY).await {
            return;
        }
    }
    let (mut changes, mut dnat_changes) = (cluster.ledger().watch(&[Topic::Ports]), network.kernel_targets.subscribe());
    // Ports that were recently published or unpublished, with the time of the change. The proxy may briefly still
    // hold such a port, on another address or for the ingress, so a failure to open it is retried instead of reported.
    let (mut recently_changed, mut current) = (BTreeMap::new(), PortRoutes::new());
    let (mut cursor, mut is_shared, mut is_settled, mut inputs) = (Box::<PortCursor>::default(), false, false, None);
    loop {
        changes.mark_unchanged();
        let index = *cluster.ledger().changed().borrow();
        recently_changed.retain(|_, at: &mut Instant| at.elapsed() < CLOSE_GRACE);
        if cluster.ledger().update_ports(&mut cursor) {
            let wanted = port_routes(cursor.published());
            for port in new_ports(&wanted, &current).chain(new_ports(&current, &wanted)) {
                recently_changed.insert(port, Instant::now());
            }
            (is_shared, is_settled, current, inputs) = (has_replicas(&wanted), false, wanted, None);
        }
        update_table(&network, &*ports, &current, cursor.owners(), &mut inputs).await;
        let retrying_machines = match is_settled {
            true => BTreeSet::new(),
            false => open_ports(&network, &*ports, &current, cursor.owners(), &reserved, &recently_changed),
        };
        is_settled = retrying_machines.is_empty() && network.port_errors.borrow().is_empty();
        let next_pass = match retrying_machines.is_empty() {
            true => cluster.transport().timer_grid().after(POLL_INTERVAL),
            false => Instant::now() + RETRY_DELAY,
        };
        network.port_progress.send_replace(PortProgress { index, retrying_machines });
        loop {
            tokio::select! {
                biased;
                () = cluster.shutdown().cancelled() => return,
                _ = changes.changed() => break,
                () = sleep_until(next_pass) => break,
                Ok(()) = dnat_changes.changed() => inputs = None,
                () = sleep_until(Instant::now() + READINESS_INTERVAL), if is_shared => {}
            }
            update_table(&network, &*ports, &current, cursor.owners(), &mut inputs).await;
        }
    }
}

fn has_replicas(routes: &PortRoutes) -> bool {
    routes.values().any(|targets| targets.len() > 1)
}

/// Rebuilds the proxy's table, unless `inputs` holds the current health of the cluster and of the local machines.
async fn update_table(
    network: &Network,
    ports: &dyn Ports,
    routes: &PortRoutes,
    owners: &[PortOwner],
    inputs: &mut Option<(Health, BTreeSet<MachineId>)>,
) {
    // Gossip lacks this node's own machines just after a restart.
    let local = if has_replicas(routes) { network.runtime.list().await.unwrap_or_default() } else { Vec::new() };
    let health = if routes.is_empty() { Health::default() } else { Health::of(&network.cluster) };
    let latest = (health, unready_machines(&local));
    if inputs.as_ref() == Some(&latest) {
        return;
    }
    let (health, unready) = &*inputs.insert(latest);
    let (me, dnat) = (network.cluster.me(), network.kernel_targets.borrow());
    let balancing = Balancing {
        is_up: &|node| health.active.contains(&node),
        is_ready: &|node, id| {
            if node == me { !unready.contains(&id) } else { health.unready.binary_search(&(node, id)).is_err() }
        },
        has_dnat: &|listen, id, v6| {
            let from_port = dnat[dnat.partition_point(|it| it.listen < listen)..].iter();
            from_port.take_while(|it| it.listen == listen).any(|it| (it.machine, it.is_ipv6) == (id, v6))
        },
    };
    ports.set_table(table::build(routes, owners, &balancing));
}

/// Opens the ports and reports failures. Returns the machines with a port that is to be retried soon.
fn open_ports(
    network: &Network,
    ports: &dyn Ports,
    routes: &PortRoutes,
    owners: &[PortOwner],
    reserved: &BTreeSet<u16>,
    recently_changed: &BTreeMap<u16, Instant>,
) -> BTreeSet<MachineId> {
    let (mut open, mut closed, mut retrying) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
    for (listen, targets) in routes {
        let (kind, port) = (listen.0, listen.1.port());
        let mut fail = |reason: &str| record_closed(&mut closed, network.cluster.name(), (kind, targets), reason);
        if reserved.contains(&port) {
            fail(&format!("port {port} is reserved for the daemon"));
            continue;
        }
        if awaits_counter(network, listen, targets, owners) {
            open.push(*listen);
            retrying.extend(targets.iter().map(|it| it.machine));
            continue;
        }
        match ports.open(*listen) {
            Ok(()) => open.push(*listen),
            Err(_) if recently_changed.contains_key(&port) => retrying.extend(targets.iter().map(|it| it.machine)),
            Err(error) => fail(&with_causes(&error)),
        }
    }
    report_closed(network, closed);
    network.open_ports.send_if_modified(|current| std::mem::replace(current, open) != *current);
    retrying
}

/// Whether a new port must stay closed until the kernel counts its connections. Earlier connections would never count
/// there, so the proxy and the kernel could each admit the whole limit. Approximate limits do not justify the delay.
fn awaits_counter(network: &Network, listen: &ListenAddr, targets: &[Target], owners: &[PortOwner]) -> bool {
    let has_exact_limit = |owner: &PortOwner| {
        owner.connections.is_some_and(|limit| limit <= EXACT_CONNECTION_LIMIT_MAX)
            && targets.iter().any(|it| owner.machines.binary_search(&it.machine).is_ok())
    };
    listen.0 == PortKind::Tcp
        && network.counted_ports.borrow().as_ref().is_some_and(|counted| counted.binary_search(listen).is_err())
        && owners.iter().any(has_exact_limit)
        // The rules must not capture the port of another process.
        && netvirt::proxy::is_free(listen.1)
}

/// Ports that were not published before.
fn new_ports<'a>(wanted: &'a PortRoutes, current: &'a PortRoutes) -> impl Iterator<Item = u16> + 'a {
    wanted.keys().filter(|listen| !current.contains_key(listen)).map(|listen| listen.1.port())
}

/// Records why a port is closed on this node.
fn record_closed(
    closed: &mut BTreeMap<MachineId, String>,
    me: &Name,
    (kind, targets): (PortKind, &[Target]),
    reason: &str,
) {
    let protocol = if kind == PortKind::Udp { "UDP " } else { "" };
    for target in targets {
        let message = closed.entry(target.machine).or_insert_with(|| format!("not reachable externally through {me}"));
        message.push_str(&format!("; {protocol}{reason}"));
    }
}

/// Reports changes to the set of ports that could not be opened, as events and in machine status.
fn report_closed(network: &Network, closed: BTreeMap<MachineId, String>) {
    let (cluster, current) = (&network.cluster, network.port_errors());
    if closed == current {
        return;
    }
    for (id, reason) in closed.iter().filter(|(id, reason)| current.get(*id) != Some(*reason)) {
        let name = cluster.ledger().read(|state| state.machines.get(id).map(|record| record.name.to_string()));
        let name = name.unwrap_or_else(|| id.short());
        let message = format!("machine {name} is {reason}");
        tracing::warn!("{message}");
        cluster.events().record(NewEvent { kind: "port-taken", subject: name, message, data: vec![] });
    }
    network.port_errors.send_replace(closed);
}

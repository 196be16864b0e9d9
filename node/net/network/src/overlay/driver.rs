//! Reconciles the host's networks with [`super::plan`] and attaches machines as they start.
//!
//! One task runs a pass whenever this node's part of the ledger changes. A failed step is retried in the next pass, at
//! most [`POLL_INTERVAL`] later.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::limits::NODES_MAX;
use fabric::model::{DEFAULT_NETWORK, GATEWAY_PORT, GuestNic, Subnet, Vni};
use fabric::{MachineId, NodeId, PathState};
use netvirt::directory::Entries;
use netvirt::dns::DnsZone;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{EgressPolicy, Port};
use netvirt::tap::Tap;
use raft_store::feed::{FeedView, OverlayCursor};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use raft_store::state::Topic;
use smartnode_cluster::{Cluster, Health, NetworkPathV1, NetworkResponseV1, NodeAddresses, poll_delay};
use smartnode_runtime::traits::MachineConnections;
use smartnode_runtime::{AttachError, MachineNetworks};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::guests::GuestListener;
use super::names::{Names, SharedPlanner};
use super::plan::{Delta, NetworkPlan, PlannedNetwork};
use super::{Switch, Switches};
use crate::error::NetworkError;

/// Interval between passes when the ledger does not change.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often the host's firewall rules are reapplied. Without them, machines could reach the host.
const FIREWALL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of nodes whose gossiped addresses are cached. The cache also holds removed nodes.
const CACHED_NODES_MAX: usize = 2 * NODES_MAX;
/// How often each network is checked for machines that are not fully attached.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long a starting machine waits for its networks.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// The overlay networks of a node. Clones share them.
#[derive(Clone)]
pub struct Overlay(Arc<Inner>);

struct Inner {
    me: NodeId,
    plane: Plane,
    switches: Box<dyn Switches>,
    /// The open networks. Every change holds this lock.
    networks: Mutex<BTreeMap<Vni, OpenNetwork>>,
    /// The open LAN-attached networks, for callers that cannot wait for a pass.
    lans: parking_lot::Mutex<BTreeMap<Vni, Weak<dyn Switch>>>,
    planner: SharedPlanner,
    /// The newest view that has been applied to the host. Its networks list no members.
    view: watch::Sender<Arc<FeedView>>,
    /// Errors of the last pass, by network.
    failures: parking_lot::Mutex<BTreeMap<Vni, Arc<NetworkError>>>,
    guests: GuestListener,
}

struct OpenNetwork {
    switch: Arc<dyn Switch>,
    /// The plan whose firewall rules are currently applied.
    plan: NetworkPlan,
    /// Whether the last egress setup succeeded.
    has_egress: bool,
    egress_error: Option<String>,
    /// Whether the previous pass applied all members, so that the next may apply only their changes.
    has_members: bool,
    services_error: Option<String>,
    /// The peered subnets routed from this network. `None` until they are first applied.
    routes: Option<Vec<Subnet>>,
    /// When machine attachments were last verified.
    checked_at: Option<Instant>,
    /// Accepts connections from machines to this node, if any machine is allowed to connect.
    accept_tasks: Option<JoinSet<()>>,
    _forwarder: AbortOnDropHandle<()>,
}

impl std::fmt::Debug for Overlay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Overlay({})", self.0.me.short())
    }
}

impl Overlay {
    pub fn new(me: NodeId, plane: Plane, switches: Box<dyn Switches>) -> Self {
        let (open, view, guests) = (Mutex::default(), watch::Sender::default(), GuestListener::default());
        let failures = parking_lot::Mutex::default();
        Overlay(Arc::new(Inner {
            me,
            plane,
            switches,
            networks: open,
            lans: parking_lot::Mutex::default(),
            planner: SharedPlanner::default(),
            view,
            failures,
            guests,
        }))
    }

    /// The error for a machine whose network is not ready.
    fn not_ready_error(&self, network: String, vni: Vni) -> AttachError {
        let failure = self.0.failures.lock().get(&vni).cloned();
        let missing = self.0.switches.missing_requirement().map(|it| fabric::MissingRequirement(it.to_owned()));
        match missing.or_else(|| failure.as_ref()?.missing_requirement()) {
            Some(missing) => missing.into(),
            None => NetworkError::NotReady { network, reason: failure.map(|it| it.to_string()) }.into(),
        }
    }

    /// Carries frames between nodes.
    pub fn plane(&self) -> &Plane {
        &self.0.plane
    }

    pub(crate) fn switches(&self) -> &dyn Switches {
        &*self.0.switches
    }

    /// The switch of a LAN-attached network.
    pub(crate) fn lan(&self, vni: Vni) -> Result<Arc<dyn Switch>, NetworkError> {
        let switch = self.0.lans.lock().get(&vni).and_then(Weak::upgrade);
        switch.ok_or_else(|| NetworkError::NotReady { network: vni.to_string(), reason: None })
    }

    pub(crate) fn dhcp_addresses(&self, machine: MachineId) -> Vec<(u32, Ipv4Addr)> {
        let lans = self.0.lans.lock();
        lans.iter().filter_map(|(vni, lan)| Some((vni.get(), lan.upgrade()?.dhcp_lease(machine)?.address))).collect()
    }

    /// The views that have been applied to the host.
    pub(crate) fn views(&self) -> watch::Receiver<Arc<FeedView>> {
        self.0.view.subscribe()
    }

    /// Connections from machines to this node.
    pub(crate) fn guests(&self) -> &GuestListener {
        &self.0.guests
    }

    /// Waits until the ledger state at `index` has been applied to the host's networks, which is required to attach a
    /// machine placed at that index. Gives up after [`READY_TIMEOUT`].
    pub(crate) async fn wait_for_index(&self, index: u64) {
        let mut view = self.0.view.subscribe();
        let _timed_out = timeout(READY_TIMEOUT, view.wait_for(|view| view.at.1 >= index)).await;
    }

    /// Creates the port for a VPN client that this node serves.
    ///
    /// # Errors
    /// Returns `Err(None)` if the network does not list the client yet.
    pub(crate) async fn add_vpn_port(
        &self,
        vni: Vni,
        client: MachineId,
    ) -> Result<(Port, Tap), Option<Arc<NetworkError>>> {
        let open = self.0.networks.lock().await;
        let opened = open.get(&vni).ok_or_else(|| self.0.failures.lock().get(&vni).cloned())?;
        let port = opened.plan.ports().into_iter().find(|port| port.machine == client).ok_or(None)?;
        let tap = opened.switch.add_vpn_port(&port).await.map_err(Arc::new)?;
        Ok((port, tap))
    }

    /// The state of a network on this node: dropped frames by reason, and the paths to its other nodes.
    pub(crate) async fn status_report(&self, vni: Vni) -> NetworkResponseV1 {
        let opened = self.0.networks.lock().await.get(&vni).map(|opened| (opened.switch.clone(), opened.problem()));
        let Some((switch, problem)) = opened else { return NetworkResponseV1::default() };
        let problem = match problem {
            None => switch.diagnose_egress().await,
            problem => problem,
        };
        let mut drops: BTreeMap<String, u64> = BTreeMap::new();
        let by_plane = self.0.plane.drops(Some(vni));
        let by_plane = by_plane.iter().map(|(reason, count)| (reason.name().to_owned(), count));
        for (reason, count) in switch.drop_counts().await.into_iter().chain(by_plane).filter(|(_, count)| *count > 0) {
            *drops.entry(reason).or_default() += count;
        }
        let path = |(to, state): (NodeId, Option<PathState>)| NetworkPathV1 {
            to,
            via: state.and_then(|state| state.relay),
            rtt_us: state.map(|state| state.rtt.as_micros() as u64),
            mtu: state.map_or(0, |state| state.datagram_bytes as u32),
            sent: state.map_or(0, |state| state.sent_packets),
            lost: state.map_or(0, |state| state.lost_packets),
        };
        let paths = self.0.plane.path_states(vni).into_iter().map(path).collect();
        NetworkResponseV1 { drops: drops.into_iter().collect(), paths, egress_problem: problem }
    }

    /// Reconciles the networks until the node stops. `nodes` returns the node addresses that machines must not reach.
    pub(crate) async fn run(
        self,
        cluster: Cluster,
        runtime: Arc<dyn MachineConnections>,
        mut nodes: impl FnMut() -> NodeAddresses,
    ) {
        let own_topics = [Topic::Node(self.0.me), Topic::Nodes, Topic::Tenants, Topic::Ports];
        let mut changes = cluster.ledger().watch(&own_topics);
        let (mut swept, mut reported, mut blocked) = (false, BTreeMap::new(), None::<(Instant, BTreeSet<IpAddr>)>);
        let (mut warned, mut cursor) = (Vec::new(), Box::<OverlayCursor>::default());
        loop {
            let mut failures = Vec::new();
            // Block node addresses before machines get egress, and reapply the rules periodically in case other
            // software removed them. If a node stops gossiping, its last reported addresses stay blocked, since it may
            // still be using them.
            let now = nodes();
            if reported.len() > CACHED_NODES_MAX {
                reported.clear();
            }
            reported.extend(now.gossiped);
            let wanted: BTreeSet<IpAddr> =
                now.trusted.into_iter().chain(reported.values().flatten().copied()).collect();
            if blocked.as_ref().is_none_or(|(at, from)| *from != wanted || at.elapsed() > FIREWALL_INTERVAL) {
                match self.0.switches.block_addresses(&wanted).await {
                    Ok(()) => blocked = Some((Instant::now(), wanted)),
                    Err(failure) => failures.push(failure.to_string()),
                }
            }
            changes.mark_unchanged();
            let (view, planned) = self.plan(&cluster, &mut cursor);
            let topics: Vec<Topic> =
                view.networks.iter().map(|it| Topic::Network(it.network.vni)).chain(own_topics).collect();
            changes.set_topics(&topics);
            // Do not remove networks left by an earlier daemon until the view includes this node's record. Before that,
            // it is unknown which of them are still needed.
            let has_record = view.node.is_some();
            let failed = self.reconcile(view, planned, &*runtime, has_record && !swept).await;
            swept |= has_record && failed.is_empty();
            failures.extend(failed);
            // Log each failure only once, although the failed step is retried in every pass.
            for failure in failures.iter().filter(|failure| !warned.contains(*failure)) {
                tracing::warn!(reason = %failure, "failed to reconcile a network; retrying");
            }
            warned = failures;
            tokio::select! {
                biased;
                () = cluster.shutdown().cancelled() => return,
                _ = changes.changed() => {}
                () = poll_delay(&cluster, POLL_INTERVAL) => {}
            }
        }
    }

    /// Reads the ledger's changes and plans the next pass.
    fn plan(&self, cluster: &Cluster, cursor: &mut OverlayCursor) -> (Arc<FeedView>, Vec<PlannedNetwork>) {
        let (update, now) = (cluster.ledger().overlay_update(cursor), Instant::now());
        let view = update.as_ref().map_or_else(|| self.0.view.borrow().clone(), |update| update.view.clone());
        let health = if view.networks.is_empty() { Health::default() } else { Health::of(cluster) };
        let mut planner = self.0.planner.lock();
        if let Some(update) = update {
            planner.update(self.0.me, update.networks, &update.changed, now);
        }
        let planned = planner.plan(self.0.me, &view, health, now);
        (view, planned)
    }

    /// Applies the plans of all networks. Returns the error messages.
    async fn reconcile(
        &self,
        view: Arc<FeedView>,
        planned: Vec<PlannedNetwork>,
        runtime: &dyn MachineConnections,
        remove_stale: bool,
    ) -> Vec<String> {
        let networks: BTreeSet<Vni> = planned.iter().map(|it| it.plan.network.vni).collect();
        let mut open = self.0.networks.lock().await;
        let mut failures = Vec::new();
        if remove_stale {
            failures.extend(self.0.switches.retain(&networks).await.err().map(|error| error.to_string()));
        }
        let mut errors = BTreeMap::new();
        let obsolete: Vec<Vni> = open.keys().filter(|vni| !networks.contains(vni)).copied().collect();
        let mut is_rebuilt = remove_stale || !obsolete.is_empty();
        for vni in obsolete {
            self.0.lans.lock().remove(&vni);
            self.0.plane.remove_network(vni);
            match open[&vni].switch.close().await {
                Ok(()) => drop(open.remove(&vni)),
                Err(failure) => {
                    open.entry(vni).and_modify(OpenNetwork::invalidate);
                    failures.push(failure.to_string());
                }
            }
        }
        for wanted in planned {
            let vni = wanted.plan.network.vni;
            is_rebuilt |= open.get(&vni).is_none_or(|it| !it.has_members || it.plan.network != wanted.plan.network);
            let result = self.reconcile_one(&mut open, vni, wanted, view.at.1).await;
            let checked = match open.get_mut(&vni).filter(|_| result.is_ok()) {
                Some(opened) => opened.repair_attachments(vni, &view, runtime).await,
                None => Ok(()),
            };
            if let Err(error) = result.and(checked) {
                failures.push(error.to_string());
                errors.insert(vni, Arc::new(error));
            }
        }
        *self.0.failures.lock() = errors;
        // Without this node's record, the previous daemon's standby has the better names.
        if view.node.is_some() && (self.0.planner.lock().take_name_changes() || is_rebuilt) {
            let unbalanced = open.iter().filter(|(_, it)| it.services_error.is_some()).map(|(vni, _)| *vni);
            let (planner, unbalanced) = (self.0.planner.clone(), unbalanced.collect::<Vec<_>>());
            let source = Arc::new(move || planner.lock().name_snapshot(&unbalanced));
            self.0.switches.update_dns_standby(&Vec::from_iter(networks), source);
        }
        drop(open);
        self.0.view.send_if_modified(|current| !Arc::ptr_eq(&std::mem::replace(current, view.clone()), &view));
        failures
    }

    async fn reconcile_one(
        &self,
        open: &mut BTreeMap<Vni, OpenNetwork>,
        vni: Vni,
        PlannedNetwork { plan: wanted, delta }: PlannedNetwork,
        revision: u64,
    ) -> Result<(), NetworkError> {
        if open.get(&vni).is_none_or(|opened| opened.plan.network != wanted.network) {
            // Drop all references to the old network first, since they keep its device in use.
            self.0.plane.remove_network(vni);
            open.remove(&vni);
            let switch = self.0.switches.open(&wanted.network, &wanted.ports()).await?;
            if wanted.network.lan_interface.is_some() {
                self.0.lans.lock().insert(vni, Arc::downgrade(&switch));
            }
            let (task_switch, plane) = (switch.clone(), self.0.plane.clone());
            let task = tokio::spawn(async move { task_switch.forward(plane, vni).await });
            let wanted = NetworkPlan::empty(wanted.network.clone(), wanted.tenant.clone());
            let _forwarder = AbortOnDropHandle::new(task);
            open.insert(
                vni,
                OpenNetwork {
                    switch,
                    plan: wanted,
                    has_egress: false,
                    egress_error: None,
                    has_members: false,
                    services_error: None,
                    routes: None,
                    checked_at: None,
                    accept_tasks: None,
                    _forwarder,
                },
            );
        }
        let Some(opened) = open.get_mut(&vni) else { return Ok(()) };
        let had_members = std::mem::take(&mut opened.has_members);
        if !opened.has_egress || opened.plan.egress != wanted.egress {
            opened.set_egress(vni, &wanted.egress).await;
        }
        let retained: BTreeSet<MachineId> = wanted.local_ports.iter().map(|firewall| firewall.port.machine).collect();
        let changed = async {
            for port in opened.plan.ports().iter().filter(|port| !retained.contains(&port.machine)) {
                opened.switch.detach(port.machine).await?;
            }
            let unchanged = (&opened.plan.local_ports, &opened.plan.labels_by_address)
                == (&wanted.local_ports, &wanted.labels_by_address);
            if unchanged {
                Ok(())
            } else {
                opened.switch.set_firewall(&wanted.local_ports, &wanted.labels_by_address).await
            }
        };
        // A failure may mean that other software removed the network's rules, so reopen the network.
        changed.await.inspect_err(|_: &NetworkError| opened.invalidate())?;
        self.apply_members(opened, &wanted, delta.filter(|_| had_members), revision).await?;
        opened.plan = wanted;
        if !opened.plan.serves_api {
            opened.accept_tasks = None;
        } else if opened.accept_tasks.is_none() {
            opened.accept_tasks =
                Some(self.0.guests.accept(opened.plan.tenant.as_str(), opened.switch.listen(GATEWAY_PORT)?));
        }
        Ok(())
    }

    /// Updates the data plane, routes, service addresses and DNS. Replaces all members if `delta` is missing or fails.
    async fn apply_members(
        &self,
        opened: &mut OpenNetwork,
        wanted: &NetworkPlan,
        delta: Option<Delta>,
        revision: u64,
    ) -> Result<(), NetworkError> {
        let (vni, plane) = (wanted.network.vni, &self.0.plane);
        if let Some(Delta { old, new }) = &delta
            && opened.routes.as_ref() == Some(&wanted.routed_subnets)
            && plane.update_network(vni, revision, &old.entries, &new.entries) == Ok(true)
            && (old.services == new.services
                || opened.switch.change_services(&old.services, &new.services).await.is_ok())
        {
            opened.has_members = true;
            return Ok(());
        }
        tracing::debug!(network = %vni, after_failure = delta.is_some(), "applying all members of a network");
        let (content, mut network) = (self.0.planner.lock().content(vni), wanted.network.clone());
        let Entries { endpoints, routed, service_ips } = content.entries;
        network.service_ips.extend(service_ips);
        network.routes.endpoints.extend(routed);
        network.routes.subnets.clone_from(&wanted.routed_subnets);
        let bridge: Arc<dyn Bridge> = opened.switch.clone();
        let is_current = plane.set_network(&network, bridge, revision, endpoints).map_err(NetworkError::Endpoints)?;
        if opened.routes.as_ref() != Some(&wanted.routed_subnets) {
            opened.switch.set_routes(&wanted.routed_subnets).await?;
            opened.routes = Some(wanted.routed_subnets.clone());
        }
        let error = opened.switch.set_services(&content.services).await.err().map(|error| error.to_string());
        if let Some(reason) = error.as_ref().filter(|_| opened.services_error != error) {
            tracing::warn!(network = %vni, %reason, "failed to configure service addresses; retrying");
        }
        let hosts = Arc::new(Names { planner: self.0.planner.clone(), vni, is_balanced: error.is_none() });
        opened.switch.set_dns_zone(DnsZone { tenant: wanted.tenant.to_string(), subnets: network.subnets, hosts });
        (opened.has_members, opened.services_error) = (is_current && error.is_none(), error);
        Ok(())
    }
}

impl OpenNetwork {
    /// Forces the next pass to reopen the network.
    fn invalidate(&mut self) {
        self.plan.network.mtu = 0;
    }

    /// Why egress or service addresses do not work, if known.
    fn problem(&self) -> Option<String> {
        let egress_error = self.egress_error.as_ref();
        let service_error = self.services_error.as_ref();
        let egress = egress_error.map(|reason| format!("egress unavailable: {reason}"));
        egress.or_else(|| service_error.map(|reason| format!("service addresses unavailable: {reason}")))
    }

    async fn set_egress(&mut self, vni: Vni, egress: &EgressPolicy) {
        let error = self.switch.set_egress(egress).await.err().map(|error| error.to_string());
        if let Some(reason) = &error
            && self.egress_error != error
        {
            tracing::warn!(network = %vni, %reason, "failed to configure egress; retrying");
        }
        self.has_egress = error.is_none();
        self.egress_error = error;
    }

    /// Reattaches running machines that are not fully attached, because other software removed the network or its
    /// rules.
    async fn repair_attachments(
        &mut self,
        vni: Vni,
        view: &FeedView,
        runtime: &dyn MachineConnections,
    ) -> Result<(), NetworkError> {
        // Restarting a VLAN, bond or bridge detaches a LAN's guests, and checking them needs no `nft`.
        let is_lan = self.plan.network.lan_interface.is_some();
        let interval = if is_lan { POLL_INTERVAL } else { CHECK_INTERVAL };
        if self.checked_at.is_some_and(|at| at.elapsed() < interval) {
            return Ok(());
        }
        let detached = self.switch.detached_ports(&self.plan.ports()).await.inspect_err(|_| self.invalidate())?;
        for port in detached {
            let record = view.machines.iter().find(|record| record.id == port.machine);
            // An arriving guest is attached when it resumes.
            let record = record.filter(|it| !is_lan || it.placement.is_some_and(|placement| placement.confirmed));
            let number = record.and_then(|it| it.interfaces.iter().position(|interface| interface.vni == vni));
            // A machine that is not running is attached when it starts.
            if let (Some(number), Some(namespace)) = (number, runtime.network_namespace(port.machine).await) {
                self.switch.attach(&port, namespace, &format!("eth{number}"), number == 0).await?;
                tracing::info!(machine = %port.machine.short(), network = %vni, "reattached a machine to its network");
            }
        }
        if self.checked_at.replace(Instant::now()).is_some() {
            self.set_egress(vni, &self.plan.egress.clone()).await;
        }
        Ok(())
    }
}

#[async_trait]
impl MachineNetworks for Overlay {
    async fn attach(&self, machine: MachineId, epoch: u64, namespace: OwnedFd) -> Result<(), AttachError> {
        let mut view = self.0.view.subscribe();
        let placed = |view: &Arc<FeedView>| {
            let record = view.machines.iter().find(|record| record.id == machine);
            record.is_some_and(|record| record.placement.is_some_and(|placement| placement.epoch >= epoch))
        };
        let waited = timeout(READY_TIMEOUT, view.wait_for(placed)).await;
        let Ok(Ok(view)) = waited.map(|entry| entry.map(|view| view.clone())) else {
            return Err(NetworkError::NotSynced.into());
        };
        let record = view.machines.iter().find(|record| record.id == machine);
        let default_only = record.is_some_and(|record| {
            record.spec.networks.iter().all(|attachment| attachment.network.as_str() == DEFAULT_NETWORK)
        });
        if default_only && let Some(missing) = self.0.switches.missing_requirement() {
            // A machine that has run here may have done so without its network, which an upgrade cannot detect. Its
            // status reports the missing requirement, and it is attached once the host meets it.
            let may_start = record.is_some_and(|it| {
                let is_retry = it.wait_reason.as_deref().is_some_and(fabric::MissingRequirement::is_stored_in);
                let has_run = it.placement.is_some_and(|placement| placement.confirmed) && !is_retry;
                it.interfaces.is_empty() || has_run
            });
            if may_start || view.feature_level < SAFE_DEFAULTS_LEVEL {
                return Ok(());
            }
            return Err(fabric::MissingRequirement(format!("{missing}, or pass --network none")).into());
        }
        let has_moved = record.is_some_and(|record| {
            record.spec.options.is_vm()
                && record.placement.is_some_and(|it| !it.needs_new_disk && it.previous.is_some())
        });
        let open = self.0.networks.lock().await;
        for (number, interface) in record.iter().flat_map(|record| &record.interfaces).enumerate() {
            let opened = open.get(&interface.vni);
            let port = opened.and_then(|opened| opened.plan.ports().into_iter().find(|port| port.machine == machine));
            let (Some(opened), Some(port)) = (opened, port) else {
                let entry = view.networks.iter().find(|entry| entry.network.vni == interface.vni);
                let name = entry.map_or_else(|| interface.vni.to_string(), |entry| entry.network.name.to_string());
                return Err(self.not_ready_error(name, interface.vni));
            };
            let namespace = namespace.try_clone()?;
            let name = format!("eth{number}");
            let adopted = async { if has_moved { opened.switch.adopt_connections(&port).await } else { Ok(()) } };
            tokio::try_join!(biased; opened.switch.attach(&port, namespace, &name, number == 0), adopted)
                .map_err(NetworkError::into_attach_error)?;
        }
        Ok(())
    }

    async fn prepare_incoming(&self, machine: MachineId, namespace: OwnedFd) -> Result<(), AttachError> {
        let view = self.0.view.borrow().clone();
        let open = self.0.networks.lock().await;
        let record = view.machines.iter().find(|record| record.id == machine);
        for (number, interface) in record.iter().flat_map(|record| &record.interfaces).enumerate() {
            let Some(opened) = open.get(&interface.vni) else { continue };
            let is_router = record.is_some_and(|record| record.spec.options.is_lan_router());
            let port = Port { machine, mac: interface.mac(machine), addresses: interface.addresses.clone(), is_router };
            let namespace = namespace.try_clone()?;
            opened.switch.prepare_attach(&port, namespace, &format!("eth{number}")).await?;
        }
        Ok(())
    }

    async fn create_nics(&self, namespace: OwnedFd, nics: &[GuestNic], owner: u32) -> Result<(), AttachError> {
        Ok(self.0.switches.create_nics(namespace, nics, owner).await?)
    }
}

//! Reconciles the kernel's port rules and flows with the ledger and the local machines.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{MachineState, PortKind, Publish};
use netvirt::switch::{Flow, MachinePorts, PortLink, PortTable, end_flows};
use raft_store::feed::FeedView;
use smartnode_cluster::{AddressCache, Health, is_unready};
use smartnode_runtime::ObservedMachine;
use tokio::time::{Instant, sleep, timeout};

use super::cache::{Inputs, PlanCache};
use super::host::{HostMonitor, SettledRules};
use super::machines::{Grant, Guest, LocalMachine, forwardable_ports, guest_address};
use super::plan::{KernelTarget, NodeAddress};
use crate::handle::Network;
use crate::publish::ListenAddr;

/// Interval for polling sockets and the readiness of remote machines. It is shorter while a machine starts.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum delay between passes.
const PASS_DELAY: Duration = Duration::from_millis(25);
/// How long a new daemon leaves its predecessor's rules in place while its ledger or machines are unavailable.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the kernel may keep sending the data of a container that has exited.
const LINGER: Duration = Duration::from_secs(30);

/// The link of a container that has exited.
struct Lingering {
    link: PortLink,
    grants: Vec<Grant>,
    since: Instant,
}

struct Reconciler {
    network: Arc<Network>,
    started_at: Instant,
    machines: Vec<LocalMachine>,
    lingering: Vec<Lingering>,
    /// The grants of the previous pass. `None` before the first.
    grants: Option<Vec<Grant>>,
    /// The UDP listeners of the previous pass.
    udp_listeners: BTreeSet<SocketAddr>,
    host_addresses: AddressCache,
    host: HostMonitor,
    /// The ports of local machines that only the proxy may serve, sorted.
    proxied: Vec<ListenAddr>,
    /// The same, when flows were last ended.
    cleared: Vec<ListenAddr>,
    cache: PlanCache,
    /// The errors of the current pass.
    failures: Vec<String>,
}

/// Runs until the node stops, and leaves all rules in place.
pub(crate) async fn run(network: Arc<Network>) {
    network.cluster.shutdown().run_until_cancelled(reconcile(network.clone())).await;
}

async fn reconcile(network: Arc<Network>) {
    wait_until_current(&network).await;
    let (mut views, mut open, mut runs) =
        (network.overlay.views(), network.open_ports.subscribe(), network.runtime.watch());
    let (machines, lingering, grants, udp_listeners, host_addresses, cache, failures) = Default::default();
    let (host, proxied, cleared) = Default::default();
    let mut firewalls = network.overlay.switches().firewall();
    let started_at = Instant::now();
    let mut reconciler = Reconciler {
        network,
        started_at,
        machines,
        lingering,
        grants,
        udp_listeners,
        host_addresses,
        host,
        proxied,
        cleared,
        cache,
        failures,
    };
    loop {
        runs.mark_unchanged();
        let view = views.borrow_and_update().clone();
        let mut listeners = open.borrow_and_update().clone();
        let warned = std::mem::take(&mut reconciler.failures);
        reconciler.cache.set_view(&view);
        let has_input_firewall = {
            let firewall = firewalls.borrow_and_update();
            if firewall.has_changed() {
                reconciler.host.invalidate();
            }
            firewall.map(|it| it.filters_input)
        };
        reconciler.pass(&view, &listeners, has_input_firewall).await;
        listeners.retain(|listen| reconciler.cache.is_published(listen));
        reconciler.network.counted_ports.send_replace(Some(listeners));
        for reason in reconciler.failures.iter().filter(|reason| !warned.contains(reason)) {
            tracing::warn!(%reason, "failed to configure published ports in the kernel; using the proxy");
        }
        let delay = reconciler.machines.iter().map(|it| it.found_at.elapsed() / 4).fold(POLL_INTERVAL, Duration::min);
        sleep(PASS_DELAY).await;
        tokio::select! {
            biased;
            Ok(()) = firewalls.changed() => reconciler.host.invalidate(),
            Ok(()) = views.changed() => {}
            Ok(()) = open.changed() => {}
            Ok(()) = runs.changed() => {}
            () = sleep(delay) => {}
        }
    }
}

/// Waits for a current view and its listeners. An outdated one would end connections to recently published ports.
async fn wait_until_current(network: &Network) {
    let ledger = network.cluster.ledger();
    let current = async {
        while ledger.linearizable().await.is_err() {
            sleep(POLL_INTERVAL / 4).await;
        }
    };
    let _timed_out = timeout(STARTUP_TIMEOUT, current).await;
    let index = (*ledger.changed().borrow()).max(1);
    ledger.wake(raft_store::state::Topic::Ports);
    let _ = network.overlay.views().wait_for(|view| view.at.1 >= index).await;
    let _ = network.port_progress.subscribe().wait_for(|progress| progress.index >= index).await;
}

fn has_process(machine: &ObservedMachine) -> bool {
    matches!(machine.status.state, MachineState::Running | MachineState::Frozen)
}

fn is_listener_of((kind, address): &ListenAddr, (other, port): &(PortKind, Publish)) -> bool {
    (kind, address.port()) == (other, port.host_port)
        && (address.ip().is_unspecified() || port.ip == Some(address.ip()))
}

fn arrived_at(flow: &Flow, listeners: &[ListenAddr]) -> bool {
    listeners.iter().any(|(kind, listen)| {
        (*kind, listen.port()) == (flow.kind, flow.published.port())
            && (listen.ip().is_unspecified() || *listen == flow.published)
    })
}

impl Reconciler {
    /// `firewall` is whether the host filters incoming packets, or `None` while the node has no network.
    async fn pass(&mut self, view: &FeedView, open: &[ListenAddr], firewall: Option<bool>) {
        let network = self.network.clone();
        let Ok(observed) = network.runtime.list().await else { return };
        // These keep their namespaces, and so their links, alive until the rules no longer use them.
        let _exited = self.remove_exited(&observed);
        let is_complete = self.refresh_machines(view, &observed, firewall.is_some()).await;
        if !is_complete && self.grants.is_none() && self.started_at.elapsed() < STARTUP_TIMEOUT {
            return;
        }
        let settled = self.choose_proxied(view, open).await;
        let (table, mut targets) = self.plan(view, open, &observed, firewall.unwrap_or_default());
        if let Err(error) = network.overlay.switches().set_ports(table).await {
            self.failures.push(error.to_string());
            targets.clear();
        }
        network.kernel_targets.send_if_modified(|current| std::mem::replace(current, targets) != *current);
        self.end_stale_flows(open);
        self.end_proxied_flows(settled);
    }

    async fn choose_proxied(&mut self, view: &FeedView, open: &[ListenAddr]) -> Option<SettledRules> {
        let listeners = |ports: &[(PortKind, Publish)]| -> Vec<ListenAddr> {
            open.iter().copied().filter(|listen| ports.iter().any(|port| is_listener_of(listen, port))).collect()
        };
        let linked = self.machines.iter().filter(|machine| machine.namespace.link().is_some());
        let local = listeners(&linked.flat_map(|machine| &machine.published).copied().collect::<Vec<_>>());
        if local.is_empty() {
            self.proxied.clear();
            return None;
        }
        let settled = self.host.refresh().await;
        let mut disabled = Vec::new();
        for spec in view.machines.iter().map(|record| &record.spec) {
            disabled
                .extend(spec.ports().filter(|(kind, port)| !self.network.uses_dnat || spec.is_dnat_off(*kind, *port)));
        }
        self.proxied = [self.host.obstructed(self.network.cluster.me(), &local), listeners(&disabled)].concat();
        self.proxied.sort();
        settled
    }

    /// UDP flows and TCP handshakes continue through the proxy once their entry is gone. An established connection
    /// cannot, so it ends only if it conflicts with the host's rules.
    fn end_proxied_flows(&mut self, settled: Option<SettledRules>) {
        let (me, proxied) = (self.network.cluster.me(), &self.proxied);
        let is_due = settled.is_some() || self.cleared != *proxied;
        let must_end = |flow: &Flow| {
            let can_move = flow.kind == PortKind::Udp || flow.is_connecting;
            arrived_at(flow, proxied) && (can_move || settled.as_ref().is_some_and(|it| it.conflict_with(me, flow)))
        };
        if is_due
            && !proxied.is_empty()
            && let Err(error) = end_flows(&must_end)
        {
            tracing::warn!(%error, "failed to move connections from DNAT to the proxy");
        }
        self.cleared.clone_from(proxied);
    }

    fn remove_exited(&mut self, observed: &[ObservedMachine]) -> Vec<LocalMachine> {
        self.lingering.retain(|it| it.since.elapsed() < LINGER && it.link.exists());
        let has_exited = |machine: &mut LocalMachine| {
            !observed.iter().any(|it| (it.id, it.status.pid) == (machine.id, machine.pid) && has_process(it))
        };
        let exited: Vec<LocalMachine> = self.machines.extract_if(.., has_exited).collect();
        for machine in &exited {
            if machine.guest.is_some() {
                if let Err(error) = machine.namespace.abort_connections() {
                    tracing::warn!(machine = %machine.id.short(), "{error}");
                }
            } else if let Some(link) = machine.namespace.link() {
                let grants = machine.grants().into_iter().filter(Grant::is_tcp).collect();
                self.lingering.push(Lingering { link: link.clone(), grants, since: Instant::now() });
            }
        }
        exited
    }

    /// Returns whether all machines could be examined. Links need the host's egress rules (`has_gateway`).
    async fn refresh_machines(&mut self, view: &FeedView, observed: &[ObservedMachine], has_gateway: bool) -> bool {
        let (runtime, mut is_complete) = (&self.network.runtime, true);
        for record in &view.machines {
            let (id, guest) = (record.id, guest_address(record));
            // Track every VM, since the ingress and `forward` connect to those without published ports.
            let is_wanted = record.spec.options.is_vm() || !forwardable_ports(record).is_empty();
            if is_wanted
                && !self.machines.iter().any(|machine| machine.id == id)
                && let Some(run) = observed.iter().find(|it| it.id == id && has_process(it))
            {
                let Some(namespace) = runtime.network_namespace(id).await else {
                    is_complete = false;
                    continue;
                };
                match MachinePorts::open(self.network.cluster.me(), namespace.into(), guest) {
                    Ok(namespace) => {
                        let is_adopted = self.grants.is_none() && namespace.has_interface();
                        let guest = record.spec.options.is_vm().then_some(if is_adopted {
                            Guest::Booted
                        } else {
                            Guest::Unprobed
                        });
                        let (pid, found_at, published, backends) = (run.status.pid, Instant::now(), vec![], vec![]);
                        self.machines.push(LocalMachine { id, pid, namespace, guest, found_at, published, backends });
                    }
                    Err(error) => self.failures.push(error.to_string()),
                }
            }
            if let Some(machine) = self.machines.iter_mut().find(|machine| has_gateway && machine.id == id)
                && (self.network.uses_dnat || machine.namespace.has_interface())
                && let Err(error) = machine.refresh(record, runtime).await
            {
                self.failures.push(error.to_string());
            }
        }
        if !has_gateway {
            self.machines.iter_mut().for_each(|machine| machine.backends.clear());
        }
        is_complete && self.failures.is_empty()
    }

    fn plan(
        &mut self,
        view: &FeedView,
        open: &[ListenAddr],
        observed: &[ObservedMachine],
        has_input_firewall: bool,
    ) -> (PortTable, Vec<KernelTarget>) {
        let Network { cluster, host, .. } = &*self.network;
        let (me, mut addresses) = (cluster.me(), Vec::new());
        if !view.published_ports.is_empty() || !view.ingress_listeners.is_empty() {
            let active = cluster.membership().active();
            let own = self.host_addresses.get(cluster.clock().boottime(), || host.addresses()).iter().copied();
            let own = own.chain([cluster.advertise().current().ip()]).map(|ip| (me, ip));
            // The voters' recorded addresses are known before a restarted daemon has found its peers.
            let voters = view.members.iter().filter(|member| member.node != me);
            let voters = voters.filter_map(|it| Some((it.node, it.address.parse::<SocketAddr>().ok()?.ip())));
            let members = own.chain(voters).chain(active.iter().map(|(node, address)| (*node, address.ip())));
            addresses.extend(members.map(|(node, ip)| NodeAddress { node, ip: ip.to_canonical(), is_gossiped: false }));
            for (&node, state) in cluster.gossip_states().iter().filter(|(node, _)| **node != me) {
                addresses.extend(state.host_addresses.iter().map(|&ip| NodeAddress { node, ip, is_gossiped: true }));
            }
        }
        let ready = observed.iter().filter(|it| it.status.state == MachineState::Running && !is_unready(&it.status));
        let backends: Vec<_> = self.machines.iter().flat_map(|machine| &machine.backends).copied().collect();
        // Readiness only decides the turns of local machines.
        let health = if backends.is_empty() { Health::default() } else { Health::of(cluster) };
        let (open, ready_here) = (open.to_vec(), ready.map(|it| it.id).collect());
        let proxied = self.proxied.clone();
        self.cache.update(me, Inputs { open, proxied, backends, addresses, health, ready_here, has_input_firewall });
        let (mut table, targets) = self.cache.planned.clone();
        let links = self.machines.iter().filter_map(|machine| machine.namespace.link());
        table.links = links.chain(self.lingering.iter().map(|it| &it.link)).cloned().collect();
        (table, targets)
    }

    /// Ends the flows whose grant is gone. The first pass also ends those of machines that exited without a daemon.
    /// If a UDP port was unpublished by then, its flows end when it is published again, since a client that keeps
    /// sending would never reach the new machine.
    fn end_stale_flows(&mut self, open: &[ListenAddr]) {
        let mut grants: Vec<Grant> = self.machines.iter().flat_map(LocalMachine::grants).collect();
        grants.extend(self.lingering.iter().flat_map(|it| &it.grants));
        let udp_listeners = open.iter().filter(|(kind, _)| *kind == PortKind::Udp).map(|(_, address)| *address);
        let previous = std::mem::replace(&mut self.udp_listeners, udp_listeners.collect());
        let added: Vec<ListenAddr> = self.udp_listeners.difference(&previous).map(|it| (PortKind::Udp, *it)).collect();
        if self.grants.as_ref() == Some(&grants) && added.is_empty() {
            return;
        }
        let revoked: Vec<Grant> = self.grants.iter().flatten().filter(|it| !grants.contains(it)).copied().collect();
        let inherited = if self.grants.is_none() { open } else { &added };
        let is_stale = |flow: &Flow| {
            (arrived_at(flow, inherited) || revoked.iter().any(|grant| grant.has_port_of(flow)))
                && !grants.iter().any(|grant| grant.covers(flow))
        };
        if !(revoked.is_empty() && inherited.is_empty())
            && let Err(error) = end_flows(&is_stale)
        {
            tracing::debug!(%error, "failed to end stale connections; they will time out");
        }
        self.grants = Some(grants);
    }
}

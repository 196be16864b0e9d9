//! Keeps the ingress ports and the routes of the proxy process in sync with the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::model::{Name, PortKind, Role, Subnet};
use fabric::{Digest, MachineId, NewEvent};
use futures_util::FutureExt;
use raft_store::command::{Command, TenantPolicyCommand};
use raft_store::feed::IngressView;
use raft_store::ledger::Ledger;
use raft_store::state::Topic;
use smartnode_cluster::{Cluster, Health, sleep_or_shutdown, unready_machines};
use smartnode_port_proxy::{ListenerV1, ProtocolV1, ProxyHandle, Section, encode_table};
use smartnode_settings::ingress::{AcmeOptions, IngressPorts};
use smartnode_settings::traffic::TrafficOptions;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::acme;
use crate::cold_start::{UnseenMachines, current_view};
use crate::handle::Ingress;
use crate::proxy_messages::{ProxySettings, RouteStatus, TableInputs};

/// Interval for checking health and published ports.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long reading a running machine's image may delay the table.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the ingress waits for routes at startup before it opens its ports. If no routes exist, the delay is
/// harmless.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between attempts to record the ports in the ledger.
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct RunningIngress {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl RunningIngress {
    /// Stops updating the routes. The proxy process keeps serving them.
    pub async fn stop(self) {
        self.stop.cancel();
        // This only fails when the process is exiting.
        let _ = self.task.await;
    }
}

impl Ingress {
    /// Starts the ingress if it is enabled. Forwarding headers are accepted from the `trusted` proxies.
    pub fn start(
        self: &Arc<Self>,
        proxy: Arc<ProxyHandle>,
        setting: IngressPorts,
        acme: AcmeOptions,
        trusted: Vec<Subnet>,
        traffic: &TrafficOptions,
    ) -> Option<RunningIngress> {
        tokio::spawn(record_ports(self.cluster.clone(), setting.0.into_iter().flatten().collect()));
        tokio::spawn(acme::share_server(self.cluster.clone(), acme.clone()));
        let _ = self.proxy.set(proxy.clone());
        let listener = |protocol, port: u16| ListenerV1 { protocol, address: (Ipv6Addr::UNSPECIFIED, port).into() };
        let listeners =
            setting.0.map(|[http, https]| [listener(ProtocolV1::Http, http), listener(ProtocolV1::Https, https)]);
        // The previous daemon may have had other ports.
        proxy.retain(Section::Ingress, &|open| listeners.is_some_and(|listeners| listeners.contains(open)));
        let [http, https] = listeners?;
        let settings = ProxySettings {
            default_host: traffic.default_host.clone(),
            client_idle_timeout_ms: traffic.client_idle_timeout.map(|timeout| timeout.as_millis() as u64),
        };
        let state = State { inputs: TableInputs { trusted, settings, ..TableInputs::default() }, ..State::default() };
        let controller = Controller { ingress: self.clone(), proxy, http, https, state };
        let stop = CancellationToken::new();
        let task = tokio::spawn(run(controller, acme, stop.clone()));
        Some(RunningIngress { stop, task })
    }
}

/// Records this node's ingress ports (possibly none) in the ledger, so that machines cannot take them over.
async fn record_ports(cluster: Cluster, ports: Vec<u16>) {
    let (node, command) = (
        cluster.me(),
        Command::TenantPolicy(Box::new(TenantPolicyCommand::IngressPorts { node: cluster.me(), ports: ports.clone() })),
    );
    loop {
        let is_fresh = cluster.ledger().linearizable().await.is_ok();
        let current = cluster.ledger().read(|it| it.settings.extension.ingress_ports.get(&node).cloned());
        let is_recorded = is_fresh && current.unwrap_or_default() == ports;
        if is_recorded
            || (is_fresh && cluster.submit(command.clone()).await.is_ok())
            || !sleep_or_shutdown(&cluster, RETRY_DELAY).await
        {
            return;
        }
    }
}

async fn run(mut controller: Controller, acme: AcmeOptions, stop: CancellationToken) {
    let (ingress, proxy) = (controller.ingress.clone(), controller.proxy.clone());
    let (config_tx, config) = watch::channel(Arc::<IngressView>::default());
    let (current_tx, current) = oneshot::channel();
    let send_current = async {
        let _ = current_tx.send(current_view(ingress.cluster.ledger()).await);
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = controller.run(config.clone(), current) => {}
        () = send_current => {}
        () = watch_config(ingress.cluster.ledger(), &proxy, &config_tx) => {}
        () = crate::acme_dns::serve(&ingress, config.clone()) => {}
        () = order_certificates(&ingress, acme, config) => {}
    }
}

/// Watches the routes and certificates in the ledger. The first view is current if it replaces an inherited table.
async fn watch_config(ledger: &Ledger, proxy: &ProxyHandle, config_tx: &watch::Sender<Arc<IngressView>>) {
    let mut attempt = 0;
    while proxy.has_inherited_table(Section::Ingress) {
        if let Some(view) = ledger.current_ingress_view(attempt).await {
            config_tx.send_replace(Arc::new(view));
            break;
        }
        attempt += 1;
        sleep(POLL_INTERVAL).await;
    }
    loop {
        let current = config_tx.borrow().clone();
        config_tx.send_replace(ledger.next_ingress_view(current).await);
    }
}

/// Runs the ACME renewal loop if this node is a voter.
async fn order_certificates(ingress: &Ingress, acme: AcmeOptions, config: watch::Receiver<Arc<IngressView>>) {
    match ingress.cluster.role() {
        // Workers get no private keys from the ledger.
        Role::Voter => acme::run(ingress, acme, config).await,
        _ => std::future::pending().await,
    }
}

/// State carried between reconcile passes.
#[derive(Default)]
struct State {
    /// For each ingress port that could not be opened, the reason.
    port_errors: BTreeMap<u16, String>,
    /// The view that `inputs` was built from.
    view: Option<Arc<IngressView>>,
    inputs: TableInputs,
    /// The exposed ports of the images that local machines run.
    image_ports: Vec<(Digest, u16)>,
    /// `None` if the status of the routes must be computed again.
    status_inputs: Option<StatusInputs>,
    /// The ingress ports that machines publish, and the revision at which they were read.
    published: (Vec<u16>, Option<u64>),
    unseen: UnseenMachines,
}

/// Everything besides the routes that their status depends on.
#[derive(Debug, PartialEq, Eq)]
struct StatusInputs {
    health: Health,
    feature_level: u32,
    tenants_revision: u64,
    running: Vec<(MachineId, Option<Digest>)>,
    unready: BTreeSet<MachineId>,
    unseen: BTreeSet<MachineId>,
}

struct Controller {
    ingress: Arc<Ingress>,
    proxy: Arc<ProxyHandle>,
    http: ListenerV1,
    https: ListenerV1,
    state: State,
}

impl Controller {
    async fn run(&mut self, mut config: watch::Receiver<Arc<IngressView>>, current: oneshot::Receiver<IngressView>) {
        // Wait for the routes before opening the ports, since an empty table would return 404 for every host.
        loop {
            let is_inherited = self.proxy.has_inherited_table(Section::Ingress);
            if timeout(STARTUP_TIMEOUT, config.changed()).await.is_ok() || !is_inherited {
                break;
            }
        }
        // A proxy with a table shows that only the daemon has restarted.
        let is_cold = !self.proxy.has_inherited_table(Section::Ingress);
        if !is_cold {
            self.state.unseen.limit_to(&[]);
        }
        let mut current = current.fuse();
        let mut machines = self.ingress.agent.machine_states().watch();
        loop {
            let view = config.borrow_and_update().clone();
            self.ingress.set_site_routes(&view);
            let status = self.route_status(&view).await;
            // A port needs a table before it opens, and redirects in the table depend on the open ports.
            self.send_table(&view, status);
            self.reconcile_ports();
            self.send_table(&view, None);
            tokio::select! {
                biased;
                Ok(view) = &mut current, if is_cold => self.state.unseen.limit_to(&view.routes),
                Ok(()) = config.changed() => {}
                Ok(()) = machines.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Returns `None`, without visiting the routes, if nothing has changed.
    async fn route_status(&mut self, view: &Arc<IngressView>) -> Option<RouteStatus> {
        self.state.unseen.refresh(view, &self.ingress.cluster, &self.ingress.agent).await;
        // Gossip lacks this node's own machines just after a restart.
        let local = self.ingress.agent.machine_states().list().await.unwrap_or_default();
        let me = self.ingress.cluster.me();
        let feature_level = self.ingress.cluster.ledger().read(|state| state.settings.feature_level);
        let inputs = StatusInputs {
            feature_level,
            health: if view.routes.is_empty() { Health::default() } else { Health::of(&self.ingress.cluster) },
            tenants_revision: self.ingress.cluster.ledger().revision(&[Topic::Tenants]),
            running: local.iter().filter(|machine| machine.is_up()).map(|it| (it.id, it.image)).collect(),
            unready: unready_machines(&local),
            unseen: self.state.unseen.routed.clone(),
        };
        let has_same_routes = self.state.view.as_ref().is_some_and(|previous| Arc::ptr_eq(previous, view));
        if has_same_routes && self.state.status_inputs.as_ref() == Some(&inputs) {
            return None;
        }
        let (mut exposed_ports, mut is_complete) = (Vec::new(), true);
        self.state.image_ports.retain(|(image, _)| local.iter().any(|machine| machine.image == Some(*image)));
        for route in &view.routes {
            if (route.node, route.port) == (Some(me), None)
                && let Some(machine) = local.iter().find(|machine| machine.id == route.machine && machine.is_up())
            {
                match self.exposed_port(machine.id, machine.image).await {
                    Some(port) => exposed_ports.push((machine.id, port)),
                    None => is_complete = false,
                }
            }
        }
        let ready = view.routes.iter().filter(|route| match route.node {
            _ if inputs.unseen.contains(&route.machine) => false,
            Some(node) if node == me => !inputs.unready.contains(&route.machine),
            Some(node) => !inputs.health.is_unready(node, route.machine),
            None => false,
        });
        let mut ready: Vec<MachineId> = ready.map(|route| route.machine).collect();
        ready.sort();
        self.state.status_inputs = is_complete.then_some(inputs);
        Some(RouteStatus { feature_level, ready, exposed_ports, payers: self.payers(view), https_port: None })
    }

    async fn exposed_port(&mut self, machine: MachineId, image: Option<Digest>) -> Option<u16> {
        // The runtime does not know the image if the launch record is damaged.
        let image = image.or_else(|| {
            self.ingress
                .cluster
                .ledger()
                .read(|it| Some(self.ingress.agent.images().local_variant(it.machines.get(&machine)?)))
        })?;
        if let Some((_, port)) = self.state.image_ports.iter().find(|(known, _)| *known == image) {
            return Some(*port);
        }
        let port = timeout(IMAGE_TIMEOUT, self.ingress.agent.exposed_port(image)).await.ok()?.ok()?;
        self.state.image_ports.push((image, port));
        Some(port)
    }

    fn payers(&self, view: &IngressView) -> Vec<(Name, Name)> {
        let mut tenants: Vec<&Name> = view.routes.iter().map(|route| &route.tenant).collect();
        tenants.sort();
        tenants.dedup();
        let bounds = |tenant| self.ingress.cluster.ledger().bounds_of(tenant).filter(|bounds| bounds.is_restricted);
        tenants.into_iter().filter_map(|tenant| Some((tenant.clone(), bounds(tenant)?.root))).collect()
    }

    fn send_table(&mut self, view: &Arc<IngressView>, status: Option<RouteStatus>) {
        let https_port = self.proxy.is_open(self.https).then_some(self.https.address.port());
        let inputs = &mut self.state.inputs;
        let status = status.or_else(|| (inputs.status.https_port != https_port).then(|| inputs.status.clone()));
        let Some(status) = status.map(|status| RouteStatus { https_port, ..status }) else { return };
        if self.state.view.replace(view.clone()).is_none_or(|previous| !Arc::ptr_eq(&previous, view)) {
            // The proxy orders no certificates, so it gets no account keys.
            inputs.view = IngressView { accounts: Vec::new(), ..IngressView::clone(view) }.encode();
        } else if status == inputs.status {
            return;
        }
        inputs.status = status;
        self.proxy.set_table(Section::Ingress, encode_table(&*inputs));
    }

    /// Opens the ingress ports, and closes any that a machine publishes.
    fn reconcile_ports(&mut self) {
        let ledger = self.ingress.cluster.ledger();
        let revision = Some(ledger.revision(&[Topic::Ports]));
        if self.state.published.1 != revision {
            let own = [self.https, self.http].map(|listener| listener.address.port());
            let tcp = own.into_iter().flat_map(|port| ledger.published_at(port));
            let tcp = tcp.filter(|it| it.kind.host_protocol() == PortKind::Tcp);
            self.state.published = (tcp.map(|it| it.port.host_port).collect(), revision);
        }
        let mut closed = BTreeMap::new();
        for listener in [self.https, self.http] {
            let port = listener.address.port();
            if self.state.published.0.contains(&port) {
                self.proxy.retain(Section::Ingress, &|open| *open != listener);
                closed.insert(port, format!("port {port} is already published by a machine"));
            } else if !self.proxy.is_open(listener) {
                match self.proxy.open(listener) {
                    Ok(()) => tracing::info!(port, "ingress is listening"),
                    Err(error) => drop(closed.insert(port, with_causes(&error))),
                }
            }
        }
        *self.ingress.closed_ports.lock() = closed.keys().copied().collect();
        self.report_port_errors(closed);
    }

    /// Logs a warning and records an event for each port whose error is new or has changed.
    fn report_port_errors(&mut self, closed: BTreeMap<u16, String>) {
        for (_, reason) in closed.iter().filter(|(port, reason)| self.state.port_errors.get(*port) != Some(*reason)) {
            let name = self.ingress.cluster.name().to_string();
            let message = format!("failed to open an ingress port on {name}: {reason}");
            tracing::warn!("{message}");
            self.ingress.cluster.events().record(NewEvent {
                kind: "front-door-closed",
                subject: name,
                message,
                data: vec![],
            });
        }
        self.state.port_errors = closed;
    }
}

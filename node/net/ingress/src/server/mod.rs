//! The half of the ingress that runs in the proxy process. It has no access to the ledger or to other nodes.

mod recording;
mod session_cache;
mod upstreams;

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Name;
use fabric::{Clock, KernelClock, MachineId, NodeId, wire};
use parking_lot::Mutex;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::registry::Registry;
use raft_store::feed::{IngressRoute, IngressView};
use smartnode_agent::ResponseCountsV1;
use smartnode_http_proxy::balancer::continue_rotations;
use smartnode_http_proxy::forwarded::TrustedProxies;
use smartnode_http_proxy::load::Responses;
use smartnode_http_proxy::metrics::IngressMetrics;
use smartnode_http_proxy::server::{Proxy, Scheme};
use smartnode_http_proxy::table::{MachinePort, Table, Target};
use smartnode_port_proxy::{Context, HttpServer, decode_table};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;

use self::recording::Recording;
use self::upstreams::{NodeUpstreams, RoutedMachine};
use crate::proxy_messages::{ProxyRatesV1, ProxyResponsesV1, ProxySettings, ProxyUsageV1, RouteStatus, TableInputs};
use crate::rates::{REPORT_INTERVAL, TableMeter};
use crate::routes::TableBuilder;

const PRUNE_INTERVAL: Duration = Duration::from_millis(500);
/// The table is rebuilt every 10 s, because certificates become valid and ACME orders expire.
const PRUNES_PER_REBUILD: u32 = 20;
/// Keeps a usage report within the size of a frame.
const HOSTS_PER_REPORT: usize = 4_096;
/// Shorter than the monitoring period of an update.
const RESPONSES_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct State {
    builder: TableBuilder,
    view: IngressView,
    status: RouteStatus,
    settings: ProxySettings,
    is_daemon_down: bool,
    /// The machine ports to which idle connections are kept, sorted.
    endpoints: Vec<MachinePort>,
}

/// Serves HTTP and HTTPS with the daemon's latest table.
pub struct IngressServer {
    context: Arc<Context>,
    upstreams: Arc<NodeUpstreams>,
    metrics: IngressMetrics,
    recording: Arc<Recording>,
    tables: watch::Sender<Arc<Table>>,
    state: Mutex<State>,
    /// Created with the first table, so that it costs nothing on a node without an ingress.
    proxy: OnceLock<Proxy>,
}

fn payer<'a>(status: &'a RouteStatus, tenant: &str) -> Option<&'a Name> {
    status.payers.binary_search_by(|(name, _)| name.as_str().cmp(tenant)).ok().map(|at| &status.payers[at].1)
}

impl IngressServer {
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        let upstreams = Arc::new(NodeUpstreams::new(context.clone()));
        let (metrics, tables, state, proxy) = Default::default();
        let recording = Recording::new(context.clone());
        Arc::new(IngressServer { context, upstreams, metrics, recording, tables, state, proxy })
    }

    fn rebuild(&self, state: &mut State) {
        let State { builder, view, status, settings, is_daemon_down, endpoints } = state;
        let is_reachable = |node| node == self.context.node || !*is_daemon_down && self.context.is_reachable(node);
        let is_ready = |node, machine| {
            is_reachable(node)
                && (node == crate::site_routes::REMOTE_NODE || status.ready.binary_search(&machine).is_ok())
        };
        let now_ms = KernelClock.wall().as_millis() as u64;
        builder.feature_level = status.feature_level;
        let mut table = builder.build(view, &self.metrics, (now_ms, status.https_port), is_ready);
        for vhost in table.hosts.values_mut() {
            vhost.account = self.context.budgets.account(payer(status, &vhost.tenant));
            vhost.access_log = self.recording.for_host(vhost);
        }
        table.default_host.clone_from(&settings.default_host);
        table.client_idle_timeout = settings.client_idle_timeout_ms.map(Duration::from_millis);
        continue_rotations(&mut table, &self.tables.borrow());
        // A recent readiness report would keep the machine's connections in use.
        let unreachable = table.targets().filter(|target| !is_reachable(target.endpoint.node));
        unreachable.filter(|target| target.load.is_reported_ready()).for_each(|target| target.load.penalize());
        *endpoints = table.endpoints().filter(|endpoint| is_reachable(endpoint.node)).collect();
        endpoints.sort();
        self.tables.send_replace(Arc::new(table));
        self.prune(state);
    }

    /// Closes idle connections to machines that have left the table. A draining machine runs until all its connections
    /// are closed, and a stopping daemon waits for those that it relays.
    fn prune(&self, state: &State) {
        if let Some(proxy) = self.proxy.get() {
            proxy.prune(|endpoint| state.endpoints.binary_search(endpoint).is_ok());
        }
    }

    async fn maintain(self: Arc<Self>) {
        loop {
            for _ in 0..PRUNES_PER_REBUILD {
                sleep(PRUNE_INTERVAL).await;
                self.prune(&self.state.lock());
            }
            self.rebuild(&mut self.state.lock());
        }
    }

    async fn follow_reachability(self: Arc<Self>, mut nodes: watch::Receiver<BTreeSet<NodeId>>) {
        while nodes.changed().await.is_ok() {
            self.rebuild(&mut self.state.lock());
        }
    }

    async fn report(self: Arc<Self>) {
        let mut meter = TableMeter::default();
        loop {
            sleep(REPORT_INTERVAL).await;
            self.report_usage().await;
            let report = ProxyRatesV1 { pid: std::process::id(), rates: meter.sample(&self.tables.borrow()) };
            // The next report replaces a lost one.
            let _ = self.context.call_daemon(&wire::encode(&report)).await;
        }
    }

    /// Sends the daemon the counts by which it compares releases. A lost report only delays that decision.
    async fn report_responses(self: Arc<Self>) {
        let take = |target: &Target| {
            let Responses { total, errors } = target.load.take_responses();
            (total > 0).then_some((target.endpoint.machine, ResponseCountsV1 { total, errors }))
        };
        loop {
            sleep(RESPONSES_INTERVAL).await;
            let machines: Vec<_> = self.tables.borrow().targets().filter_map(take).collect();
            for part in machines.chunks(HOSTS_PER_REPORT) {
                let _ = self.context.call_daemon(&wire::encode(&ProxyResponsesV1(part.to_vec()))).await;
            }
        }
    }

    /// Sends the billable requests to the daemon, or keeps them until it is back.
    async fn report_usage(&self) {
        for counts in self.metrics.take_requests().chunks(HOSTS_PER_REPORT) {
            if self.context.call_daemon(&wire::encode(&ProxyUsageV1(counts.to_vec()))).await.is_err() {
                for ((tenant, host), count) in counts {
                    self.metrics.billing_counter(tenant, host).fetch_add(*count, Ordering::Relaxed);
                }
            }
        }
    }
}

#[async_trait]
impl HttpServer for IngressServer {
    fn set_table(self: Arc<Self>, table: &[u8]) -> io::Result<()> {
        let TableInputs { view, trusted, settings, status } = decode_table(table)?;
        let view = IngressView::decode((0, 0), &view).map_err(io::Error::other)?;
        if self.proxy.get().is_none() {
            let proxy = Proxy::new(self.upstreams.clone(), self.tables.subscribe(), TrustedProxies(trusted));
            let _ = self.proxy.set(proxy.map_err(io::Error::other)?);
            tokio::spawn(self.clone().maintain());
            tokio::spawn(self.clone().report());
            tokio::spawn(self.clone().report_responses());
            tokio::spawn(self.clone().follow_reachability(self.context.watch_unreachable()));
            self.recording.start();
        }
        let machine = |route: &IngressRoute| RoutedMachine {
            id: route.machine,
            exposed_port: status.exposed_ports.iter().find(|(id, _)| *id == route.machine).map(|(_, port)| *port),
            payer: payer(&status, route.tenant.as_str()).cloned(),
        };
        let mut machines: Vec<RoutedMachine> = view.routes.iter().map(machine).collect();
        machines.sort_by_key(|machine| machine.id);
        self.upstreams.set_machines(machines);
        let mut state = self.state.lock();
        (state.view, state.status, state.settings) = (view, status, settings);
        self.rebuild(&mut state);
        Ok(())
    }

    fn listen(&self, listener: TcpListener, is_tls: bool) -> io::Result<Box<dyn Send>> {
        let proxy = self.proxy.get().ok_or_else(|| io::Error::other("the ingress has no routing table"))?;
        Ok(Box::new(proxy.serve_listener(listener, if is_tls { Scheme::Https } else { Scheme::Http })))
    }

    fn set_daemon_down(&self, is_down: bool) {
        let mut state = self.state.lock();
        state.is_daemon_down = is_down;
        self.rebuild(&mut state);
    }

    fn local_machines(&self) -> Vec<MachineId> {
        let table = self.tables.borrow().clone();
        table.endpoints().filter(|endpoint| endpoint.node == self.context.node).map(|it| it.machine).collect()
    }

    fn metrics(&self) -> String {
        let (mut registry, mut text) = (Registry::with_prefix("smartnode"), String::new());
        self.metrics.register(&mut registry);
        self.recording.register(&mut registry);
        self.context.tunnels.register(&mut registry);
        // Writing to a string cannot fail.
        let _ = encode_registry(&mut text, &registry);
        text
    }

    async fn drain(&self) {
        if let Some(proxy) = self.proxy.get() {
            proxy.drain().await;
            proxy.prune(|_| false);
            self.recording.finish().await;
            self.report_usage().await;
        }
    }
}

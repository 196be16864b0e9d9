//! Wires up the proxy process: its entry point, and the daemon's services for it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::model::PortKind;
use fabric::{MachineId, NodeId};
use smartnode_agent::{Agent, PortStream, UpstreamRequestV1};
use smartnode_ingress::{IngressServer, ProxyCalls};
use smartnode_port_proxy::{
    ARGV0, Backend, ConnectV1, Context, Endpoint, Manager, RunningManager, StreamKindV1, Ticket, Upstream,
};
use smartnode_settings::config::{LogFormat, NodeOptions};
use tokio::sync::watch;

use crate::components::Components;

/// Runs the proxy process if `argv[0]` selects it, and returns its exit code.
pub fn dispatch(args: &[OsString], init_logging: fn(LogFormat)) -> Option<i32> {
    let [name, data_dir, fingerprint, node, log_format, threads] = args else { return None };
    if name != ARGV0 {
        return None;
    }
    let (fingerprint, node) = (fingerprint.to_str()?.to_owned(), node.to_str()?.parse::<NodeId>().ok()?);
    init_logging(if log_format == "json" { LogFormat::Json } else { LogFormat::Text });
    let run = || {
        smartnode_runtime::supervisor::detach()?;
        nix::sys::prctl::set_name(c"smartnode-proxy")?;
        let runtime = smartnode_port_proxy::build_runtime(threads.to_str().and_then(|count| count.parse().ok()))?;
        let context = Context::new(data_dir.into(), node);
        context.budgets.watch_machines(smartnode_runtime::cgroup::load_source(&format!("smartnode-{}", node.short())));
        runtime.block_on(smartnode_port_proxy::serve(context.clone(), IngressServer::new(context), fingerprint))
    };
    Some(run().inspect_err(|error| tracing::error!(%error, "failed to start the proxy process")).is_err().into())
}

pub(crate) fn start(manager: Manager, components: &Components, options: &NodeOptions) -> RunningManager {
    let (agent, cluster) = (components.agent.clone(), components.agent.cluster());
    if options.traffic.uses_tcp_tunnels {
        agent.enable_tcp_tunnels(options.listen);
    }
    let backend = DaemonBackend {
        agent,
        ingress: ProxyCalls::new(components.ingress.clone(), manager.handle()),
        routes: components.ingress.clone(),
        sites: components.sites.clone(),
    };
    let log_format = if options.log_format == LogFormat::Json { "json" } else { "text" };
    // A change of role replaces the proxy, so that a demoted node keeps no private keys in memory.
    let settings = format!("{:?} {} {:?}", cluster.role(), options.ingress, options.trusted_proxies);
    let threads = options.traffic.threads.map_or_else(|| "auto".to_owned(), |count| count.to_string());
    manager.start(Arc::new(backend), vec![cluster.me().to_string(), log_format.to_owned(), threads], &settings)
}

struct DaemonBackend {
    agent: Arc<Agent>,
    ingress: Arc<ProxyCalls>,
    routes: Arc<smartnode_ingress::Ingress>,
    sites: Arc<smartnode_sites::Sites>,
}

#[async_trait]
impl Backend for DaemonBackend {
    async fn connect(&self, request: &ConnectV1, ticket: Option<Ticket>) -> io::Result<Upstream> {
        let ConnectV1 { kind, node, machine, port, client, .. } = *request;
        if machine == raft_store::feed::REGISTRY_MACHINE {
            let images = self.agent.images().clone();
            return Ok(match images.connect_registry().await.map_err(io::Error::other)? {
                Some(stream) => Upstream::Relayed(Box::new(stream)),
                None => Upstream::Daemon(Box::new(move |stream| images.accept_registry_client(Box::new(stream)))),
            });
        }
        if node == smartnode_ingress::REMOTE_NODE {
            let route = self.routes.site_route(machine).ok_or(io::ErrorKind::NotFound)?;
            return Ok(Upstream::Relayed(Box::new(self.sites.connect_ingress(route).await.map_err(io::Error::other)?)));
        }
        let opened = match kind {
            StreamKindV1::Client => self.agent.open_published(node, machine, PortKind::Tcp, port, client).await,
            StreamKindV1::Datagrams => self.agent.open_published(node, machine, PortKind::Udp, port, client).await,
            _ => {
                let from_network =
                    matches!(kind, StreamKindV1::NetworkUpstream | StreamKindV1::NetworkUpstreamWhenReady);
                let when_ready =
                    matches!(kind, StreamKindV1::UpstreamWhenReady | StreamKindV1::NetworkUpstreamWhenReady);
                let upstream = UpstreamRequestV1 { machine, port, from_network, when_ready, ticket };
                self.agent.open_upstream(node, upstream).await.map(|stream| Box::new(stream) as PortStream)
            }
        };
        // Not earlier: other tenants may be waiting for the same dial.
        self.agent.tunnel_budgets().account(request.payer.as_ref()).charge_task();
        opened.map(Upstream::Relayed).map_err(Agent::tunnel_error)
    }

    async fn tcp_endpoint(&self, node: NodeId) -> io::Result<Option<Endpoint>> {
        self.agent.tcp_endpoint(node).await
    }

    async fn is_healthy(&self, node: NodeId, machine: MachineId) -> io::Result<bool> {
        // Another site selects the machine itself.
        if node == smartnode_ingress::REMOTE_NODE {
            return Ok(true);
        }
        self.agent.probe_machine(node, machine).await.map_err(io::Error::other)
    }

    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.agent.watch_unreachable_nodes()
    }

    async fn call(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.ingress.clone().serve(request.to_vec()).await
    }
}

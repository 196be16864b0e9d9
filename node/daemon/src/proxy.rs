//! Wires up the proxy process: its entry point, and the daemon's services for it.

use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::MachineState;
use fabric::{ConnectionClass, MachineId, NodeId, wire};
use smartnode_agent::{Agent, READY_TIMEOUT};
use smartnode_cluster::{
    CLIENT_ADDRESS_LEVEL, CONNECT_STREAM, CONNECT_WHEN_READY_STREAM, ConnectRequestV1, ConnectRequestV2,
    DATAGRAMS_STREAM, STATUS_RPC, StatusRequestV1, decode_status_response, is_unready,
};
use smartnode_ingress::{IngressServer, ProxyCalls};
use smartnode_proxy::{ARGV0, Backend, ConnectV1, Context, Manager, RunningManager, StreamKindV1};
use smartnode_runtime::Duplex;
use smartnode_settings::config::{LogFormat, NodeOptions};
use tokio::runtime::Builder;

use crate::components::Components;

/// How long another node may take to connect to its machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the proxy process if `argv[0]` selects it, and returns its exit code.
pub fn dispatch(args: &[OsString], init_logging: fn(LogFormat)) -> Option<i32> {
    let [name, data_dir, fingerprint, node, log_format] = args else { return None };
    if name != ARGV0 {
        return None;
    }
    let (fingerprint, node) = (fingerprint.to_str()?.to_owned(), node.to_str()?.parse::<NodeId>().ok()?);
    init_logging(if log_format == "json" { LogFormat::Json } else { LogFormat::Text });
    let run = || {
        smartnode_runtime::supervisor::detach()?;
        nix::sys::prctl::set_name(c"smartnode-proxy")?;
        let threads = fabric::traffic_thread_count();
        let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
        let runtime = builder.worker_threads(threads).enable_all().build()?;
        let context = Context::new(data_dir.into(), node);
        context.budgets.watch_machines(smartnode_runtime::cgroup::load_source(&format!("smartnode-{}", node.short())));
        runtime.block_on(smartnode_proxy::serve(context.clone(), IngressServer::new(context), fingerprint))
    };
    Some(run().inspect_err(|error| tracing::error!(%error, "failed to start the proxy process")).is_err().into())
}

pub(crate) fn start(manager: Manager, components: &Components, options: &NodeOptions) -> RunningManager {
    let (agent, cluster) = (components.agent.clone(), components.agent.cluster());
    let backend = DaemonBackend {
        agent,
        ingress: ProxyCalls::new(components.ingress.clone(), manager.handle()),
        routes: components.ingress.clone(),
        sites: components.sites.clone(),
    };
    let log_format = if options.log_format == LogFormat::Json { "json" } else { "text" };
    // A change of role replaces the proxy, so that a demoted node keeps no private keys in memory.
    let settings = format!("{:?} {} {:?}", cluster.role(), options.ingress, options.trusted_proxies);
    manager.start(Arc::new(backend), vec![cluster.me().to_string(), log_format.to_owned()], &settings)
}

struct DaemonBackend {
    agent: Arc<Agent>,
    ingress: Arc<ProxyCalls>,
    routes: Arc<smartnode_ingress::Ingress>,
    sites: Arc<smartnode_sites::Sites>,
}

#[async_trait]
impl Backend for DaemonBackend {
    async fn connect(&self, request: &ConnectV1) -> io::Result<Box<dyn Duplex>> {
        let ConnectV1 { kind, node, machine, port, client, .. } = *request;
        if node == smartnode_ingress::REMOTE_NODE {
            let route = self.routes.site_route(machine).ok_or(io::ErrorKind::NotFound)?;
            return Ok(Box::new(self.sites.connect_ingress(route).await.map_err(io::Error::other)?));
        }
        let cluster = self.agent.cluster();
        let (rpc, timeout) = match kind {
            StreamKindV1::Client | StreamKindV1::Upstream => (CONNECT_STREAM, CONNECT_TIMEOUT),
            StreamKindV1::UpstreamWhenReady => (CONNECT_WHEN_READY_STREAM, READY_TIMEOUT + CONNECT_TIMEOUT),
            StreamKindV1::Datagrams => (DATAGRAMS_STREAM, CONNECT_TIMEOUT),
        };
        let supports_v2 = cluster.ledger().read(|state| state.settings.feature_level >= CLIENT_ADDRESS_LEVEL);
        let header = match client.filter(|_| supports_v2) {
            Some(client) => wire::encode(&ConnectRequestV2 { machine, port, client }),
            None => wire::encode(&ConnectRequestV1 { machine, port }),
        };
        let opened = cluster.transport().open_stream(node, ConnectionClass::Published, rpc, header, timeout).await;
        // Not earlier: other tenants may be waiting for the same dial.
        self.agent.tunnel_budgets().account(request.payer.as_ref()).charge_task();
        Ok(Box::new(opened.map_err(io::Error::other)?))
    }

    async fn is_healthy(&self, node: NodeId, machine: MachineId) -> io::Result<bool> {
        // Another site selects the machine itself.
        if node == smartnode_ingress::REMOTE_NODE {
            return Ok(true);
        }
        let request = wire::encode(&StatusRequestV1 { machines: vec![machine] });
        let response = self.agent.cluster().call(node, STATUS_RPC, request, CONNECT_TIMEOUT).await;
        let statuses = decode_status_response(&response.map_err(io::Error::other)?).map_err(io::Error::other)?;
        let has_process = |state| matches!(state, MachineState::Running | MachineState::Frozen);
        Ok(statuses.iter().any(|status| has_process(status.state) && !is_unready(status)))
    }

    async fn call(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.ingress.clone().serve(request.to_vec()).await
    }
}

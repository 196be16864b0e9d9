//! Admin API for creating, inspecting and tracing networks, and for firewall rules.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::{DEFAULT_NETWORK, FirewallProtocol, FirewallRule, MachineRecord, Name, NetworkRecord, Vni};
use fabric::{NodeId, Rpc, wire};
use futures_util::future::join_all;
use raft_store::command::{Command, Outcome};
use raft_store::state::State;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    Firewall, Hop, Machine, Member, NetworkNode, NetworkPath, Trace, parse_name, parse_rules,
};
use smartnode_cluster::{HostNeedV1, NETWORK_RPC, NetworkPathV1, NetworkRequestV1, NetworkResponseV1, liveness};

use super::connectivity;
use crate::handle::Network;
use crate::overlay::trace::{self, NodeLink, TraceProbe, TraceTarget};

/// Timeout for querying a node's network status.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// The default network is created implicitly, so a host that cannot provide it is reported when a machine starts.
fn host_need(new: &NewNetwork) -> Option<HostNeedV1> {
    match &new.host_interface {
        Some(interface) => Some(HostNeedV1::Interface(interface.clone())),
        None => (new.name.as_str() != DEFAULT_NETWORK).then_some(HostNeedV1::OverlayNetwork),
    }
}

fn view_without_members(state: &State, record: NetworkRecord) -> NetworkView {
    let connectivity = connectivity::network_connectivity(state, &record);
    NetworkView { connectivity, record, members: Vec::new(), nodes: Vec::new() }
}

fn view_with_members(state: &State, record: NetworkRecord) -> NetworkView {
    let members = state.members_of(record.vni).map(|(machine, interface)| Member {
        machine: machine.name.to_string(),
        mac: interface.mac(machine.id).to_string(),
        addresses: interface.addresses.iter().map(ToString::to_string).collect(),
        node: machine.placement.and_then(|placement| Some(state.nodes.get(&placement.node)?.name.as_str().into())),
    });
    let mut members: Vec<Member> = members.collect();
    members.sort_by(|a, b| a.machine.cmp(&b.machine));
    NetworkView { members, ..view_without_members(state, record) }
}

impl Network {
    fn network_view(&self, tenant: &Name, name: &Name) -> Result<NetworkView> {
        let found = self.cluster.ledger().read(|state| {
            let record = state.network_by_name(tenant, name)?.clone();
            Some(view_with_members(state, record))
        });
        found.ok_or_else(|| Failure::not_found("network", name))
    }

    fn written_network(&self, outcome: &Outcome, tenant: &Name, name: &Name) -> Result<NetworkView> {
        let view = self.network_view(tenant, name)?;
        Ok(NetworkView { record: self.cluster.ledger().as_written(outcome, view.record), ..view })
    }

    /// A network's status on each node that has machines in it, and the names of nodes that did not respond.
    async fn query_node_reports(&self, vni: Vni) -> (Vec<NetworkNode>, Vec<Name>) {
        let nodes: BTreeSet<NodeId> = self.cluster.ledger().read(|state| {
            let placements = state.members_of(vni).filter_map(|(machine, _)| machine.placement);
            placements.map(|placement| placement.node).collect()
        });
        let (mut reports, mut unreachable) = (Vec::new(), Vec::new());
        let calls = nodes.into_iter().map(|node| async move { (node, self.query_network(node, vni).await) });
        for (node, response) in join_all(calls).await {
            let name = self.cluster.node_name(node);
            match response {
                Some(response) => reports.push(self.node_report_view(name, response)),
                None => unreachable.extend(name.parse()),
            }
        }
        reports.sort_by(|a, b| a.node.cmp(&b.node));
        (reports, unreachable)
    }

    async fn query_network(&self, node: NodeId, vni: Vni) -> Option<NetworkResponseV1> {
        if node == self.cluster.me() {
            return Some(self.overlay.status_report(vni).await);
        }
        // Querying a dead node would only wait for the timeout.
        if matches!(liveness(&self.cluster, node).0, Liveness::Down) {
            return None;
        }
        let request = wire::encode(&NetworkRequestV1 { vni });
        let response = self.cluster.transport().call(node, NETWORK_RPC, request, RPC_TIMEOUT).await.ok()?;
        wire::decode(&response).ok()
    }

    fn node_report_view(&self, node: String, response: NetworkResponseV1) -> NetworkNode {
        let path = |path: NetworkPathV1| NetworkPath {
            to: self.cluster.node_name(path.to).into(),
            kind: match (path.via, path.rtt_us) {
                (_, None) => "unused".into(),
                (None, _) => "direct".into(),
                (Some(_), _) => "relayed".into(),
            },
            via: path.via.map(|relay| self.cluster.node_name(relay).into()),
            rtt_us: path.rtt_us,
            mtu: path.mtu,
            packets: path.sent,
            lost: path.lost,
        };
        let paths = response.paths.into_iter().map(path).collect();
        let drops = response.drops.into_iter().collect();
        NetworkNode { node: node.into(), drops, paths, egress_problem: response.egress_problem }
    }

    /// The path from the sender's node to the receiver's.
    async fn node_link(&self, nodes: [Option<NodeId>; 2], vni: Option<Vni>) -> NodeLink {
        let ([Some(from), Some(to)], Some(vni)) = (nodes, vni) else { return NodeLink::Bridge };
        if from == to {
            return NodeLink::Bridge;
        }
        if matches!(liveness(&self.cluster, to).0, Liveness::Down) {
            return NodeLink::TargetDown;
        }
        let Some(response) = self.query_network(from, vni).await else { return NodeLink::SourceUnreachable };
        let found = response.paths.iter().find(|path| path.to == to).cloned();
        let unused = NetworkPathV1 { to, via: None, rtt_us: None, mtu: 0, sent: 0, lost: 0 };
        let response = NetworkResponseV1 { paths: vec![found.unwrap_or(unused)], ..NetworkResponseV1::default() };
        self.node_report_view(String::new(), response).paths.pop().map_or(NodeLink::SourceUnreachable, NodeLink::Path)
    }
}

impl Network {
    pub async fn create_network(&self, write: &Write, tenant: &Name, new: NewNetwork) -> Result<NetworkView> {
        if let Some(need) = host_need(&new)
            && let Err(missing) = self.cluster.check_hosts(&*self.host, &need, None, &[]).await
        {
            // The ledger's errors come first: only operators may learn which interfaces exist.
            self.tenancy.write_network(&Write { dry_run: true, ..write.clone() }, tenant, &new).await?;
            return Err(missing.into());
        }
        let (outcome, subnets) = self.tenancy.write_network(write, tenant, &new).await?;
        if !write.dry_run {
            return self.written_network(&outcome, tenant, &new.name);
        }
        // A dry run shows the largest VNI, since the real one is assigned at creation.
        let record = NetworkRecord {
            vni: Vni::new(Vni::MAX).expect("Vni::MAX is a valid VNI"),
            tenant: tenant.clone(),
            name: new.name,
            last_assigned: vec![0; subnets.len()],
            subnets,
            mtu: new.mtu,
            firewall: new.firewall,
            created_ms: self.cluster.now_ms(),
            revision: 0,
        };
        Ok(NetworkView { record, members: Vec::new(), nodes: Vec::new(), connectivity: Default::default() })
    }

    /// Lists a tenant's networks, sorted by name.
    pub async fn list_networks(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<NetworkView>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let all = self.cluster.ledger().read(|state| {
            let remaining = state.networks_of(tenant).filter(|record| query.is_after_cursor(record.name.as_str()));
            let records = remaining.take(query.limit + 1).cloned();
            let view = if query.omits_members { view_without_members } else { view_with_members };
            records.map(|record| view(state, record)).collect::<Vec<_>>()
        });
        Ok(self.requests.paginate(query, all.into_iter().map(|view| (view.record.name.to_string(), view))))
    }

    pub async fn network(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<NetworkView>> {
        self.requests.prepare_read(read).await?;
        let age = self.requests.read_age();
        let view = self.network_view(tenant, name)?;
        let (nodes, unreachable) = self.query_node_reports(view.record.vni).await;
        Ok(One { unreachable, staleness_ms: age.ms(), ..self.requests.single_item(NetworkView { nodes, ..view }) })
    }

    /// Replaces the rules of a network.
    pub async fn set_network_firewall(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        rules: Vec<FirewallRule>,
    ) -> Result<NetworkView> {
        let command = Command::SetNetworkFirewall {
            tenant: tenant.clone(),
            name: name.clone(),
            rules,
            expected_revision: write.if_revision,
        };
        let outcome = self.requests.write(write, command).await?;
        self.written_network(&outcome, tenant, name)
    }
}

pub(super) fn routes(handle: &Weak<Network>) -> Vec<Route> {
    vec![
        bind_method(ops::TraceMachine, handle, Network::trace_machine),
        bind_method(ops::DeleteNetwork, handle, Network::delete_network),
        bind_method(ops::SetMachineFirewall, handle, Network::set_machine_firewall),
    ]
}

impl Network {
    async fn trace_machine(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::TraceMachine>,
        path: ResourcePath,
    ) -> Result<Json<Trace>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let to: String = params.get(ops::TraceMachineQuery::TO, "a machine or an address")?.unwrap_or_default();
        let rule = "tcp, udp or icmp";
        let protocol = match params.get::<String>(ops::TraceMachineQuery::PROTOCOL, rule)?.as_deref() {
            Some("tcp") => FirewallProtocol::Tcp,
            Some("udp") => FirewallProtocol::Udp,
            Some("icmp") | None => FirewallProtocol::Icmp,
            Some(other) => return Err(Failure::invalid("protocol", other, rule)),
        };
        let port = params.get::<u16>(ops::TraceMachineQuery::PORT, "1 to 65535")?;
        if port.is_some() == (protocol == FirewallProtocol::Icmp) {
            return Err(Failure::invalid(
                "port",
                port.unwrap_or_default(),
                "a port for tcp and udp, and none for icmp",
            ));
        }
        self.trace(&read, &tenant, &name, &to, TraceProbe { protocol, port }).await.map(Json)
    }

    /// Traces a packet that a machine would send. `to` is the name of another machine, or an address.
    async fn trace(&self, read: &Read, tenant: &Name, name: &Name, to: &str, probe: TraceProbe) -> Result<Trace> {
        self.requests.prepare_read(read).await?;
        let from = self.requests.machine_record(tenant, name)?;
        let to = match to.parse::<IpAddr>() {
            Ok(address) => TraceTarget::Address(address),
            Err(_) => {
                // Accept fully qualified names, as the network's DNS server does.
                let to = to.strip_suffix(&format!(".{tenant}.internal")).unwrap_or(to);
                let to = parse_name("to", to)?;
                let neighbour = self.cluster.ledger().read(|state| {
                    let neighbour = from.interfaces.iter().flat_map(|own| state.members_of(own.vni));
                    trace::resolve_name(&neighbour.map(|(machine, _)| machine).collect::<Vec<_>>(), &to).cloned()
                });
                TraceTarget::Machine(Box::new(neighbour.map_or_else(|| self.requests.machine_record(tenant, &to), Ok)?))
            }
        };
        let endpoints = match self.cluster.ledger().read(|state| trace::resolve_endpoints(state, &from, &to)) {
            Ok(endpoints) => endpoints,
            Err(hop) => return Ok(Trace { reaches: hop.passes, hops: vec![hop] }),
        };
        if endpoints.vni().is_none() && self.cluster.node_addresses(&*self.host).contains(&endpoints.target()) {
            let detail = "traffic from machine networks to cluster nodes is blocked";
            let hop = Hop { location: endpoints.target().to_string(), detail: detail.into(), passes: false };
            return Ok(Trace { reaches: false, hops: vec![hop] });
        }
        let owner = |machine: &MachineRecord| machine.placement.map(|placement| placement.node);
        let nodes = [owner(&from), endpoints.machine().and_then(owner)];
        let names = nodes.map(|node| node.map(|node| self.cluster.node_name(node)));
        let link = self.node_link(nodes, endpoints.vni()).await;
        Ok(trace::trace_hops(&from, &endpoints, probe, [names[0].as_deref(), names[1].as_deref()], &link))
    }

    async fn delete_network(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "network", &path)?;
        let command = Command::DeleteNetwork { tenant, name, expected_revision: write.if_revision };
        self.requests.write(&write, command).await.map(|_| StatusCode::NO_CONTENT)
    }

    async fn set_machine_firewall(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(firewall): JsonBody<Firewall>,
    ) -> Result<WithEtag<Machine>> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "machine", &path)?;
        let rules = parse_rules(firewall.rules)?;
        let record = self.requests.machine_record(tenant, name)?;
        let mut spec = record.spec.clone();
        spec.firewall.clone_from(&rules);
        self.tenancy.check_protections(tenant, Some(&record.spec), &spec)?;
        let command = Command::SetMachineFirewall { machine: record.id, rules, expected_revision: write.if_revision };
        let outcome = self.requests.write(&write, command).await?;
        // Firewall rules are stored only in the ledger, so there is no need to query the machine's node for the
        // response.
        let view = smartnode_agent::machine_view(&self.cluster, self.requests.written_record(&outcome, &record), None);
        Ok(WithEtag::ok(view.record.revision, view.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_overlay_has_no_host_need() {
        let need = |name: &str, interface: Option<&str>| {
            host_need(&NewNetwork {
                name: name.parse().unwrap(),
                subnets: Vec::new(),
                ipv6: false,
                mtu: None,
                firewall: Vec::new(),
                host_interface: interface.map(str::to_owned),
            })
        };
        assert_eq!(need(DEFAULT_NETWORK, None), None);
        assert_eq!(need("shop", None), Some(HostNeedV1::OverlayNetwork));
        assert_eq!(need(DEFAULT_NETWORK, Some("eth1")), Some(HostNeedV1::Interface("eth1".into())));
    }
}

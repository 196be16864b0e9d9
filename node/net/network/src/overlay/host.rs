//! Switches on the real host, implemented with [`netvirt::switch`].

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{Subnet, Vni};
use fabric::{MachineId, NodeId};
use netvirt::directory::Network;
use netvirt::dns::DnsZone;
use netvirt::dns::server::Server;
use netvirt::netns::Netns;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{
    self, EgressGateway, EgressPolicy, HostFirewall, LabelsByAddress, LanSwitch, MachineFirewall, Port, PortTable,
    RulesetChange, RulesetWatch, Service, SwitchError,
};
use netvirt::tap::Tap;
use smartnode_port_proxy::dns::{DnsStandby, SnapshotSource};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::timeout;

use super::lan::Lan;
use super::{Switch, Switches};
use crate::error::NetworkError;

/// Counter name for frames dropped by the firewall, in addition to those of [`netvirt::drops::Reason`].
const DENIED: &str = "denied";
/// Ends the namespace name of a LAN-attached network, which needs no egress.
const LAN_SUFFIX: &str = "-lan";
/// Minimum time between checks of the host's ruleset, which other software may change constantly.
const RULESET_PAUSE: Duration = Duration::from_millis(500);

/// Creates switches in network namespaces whose names identify the node.
#[derive(Debug)]
pub struct HostSwitches {
    prefix: String,
    egress: Arc<SharedEgress>,
    dns: Arc<DnsStandby>,
}

/// Egress through the host, shared by all networks.
#[derive(Debug)]
struct SharedEgress {
    node: NodeId,
    forward_interfaces: Vec<String>,
    uses_dnat: bool,
    state: Mutex<EgressState>,
    /// Set while the node has rules on the host.
    firewall: watch::Sender<Option<HostFirewall>>,
}

#[derive(Debug, Default)]
struct EgressState {
    /// Created with the first network and removed with the last.
    uplink: Option<EgressGateway>,
    /// Node addresses, which machines must not reach.
    nodes: BTreeSet<IpAddr>,
    /// The open LAN-attached networks, whose guests must not claim those addresses.
    lans: Vec<Weak<LanSwitch>>,
    /// `None` until this daemon knows the published ports.
    ports: Option<PortTable>,
}

impl SharedEgress {
    async fn enable(&self, switch: &switch::Switch, config: &EgressPolicy) -> Result<(), SwitchError> {
        let EgressState { uplink, nodes, ports, .. } = &mut *self.state.lock().await;
        let uplink = match uplink {
            Some(uplink) => uplink,
            None => {
                let uplink = uplink
                    .insert(EgressGateway::open(self.node, nodes, &self.forward_interfaces, self.uses_dnat).await?);
                self.firewall.send_replace(Some(uplink.firewall()));
                // The first machine may contact the cluster's ports as soon as it starts.
                if let Some(ports) = ports.as_ref().filter(|ports| !ports.reach.nodes.is_empty()) {
                    let _retried_and_reported_later = uplink.set_ports(ports).await;
                }
                uplink
            }
        };
        uplink.connect(switch, config, ports.as_ref().map(|ports| &ports.reach)).await
    }

    /// `has_changed` is set if other software has changed the ruleset.
    async fn apply_rules(&self, state: &mut EgressState, has_changed: bool) -> Result<(), SwitchError> {
        let Some(uplink) = &mut state.uplink else { return Ok(()) };
        if has_changed {
            uplink.invalidate_firewall();
        }
        let result = uplink.apply_rules(&state.nodes).await;
        let (firewall, may_differ) = (uplink.firewall(), uplink.take_legacy_poll() || has_changed);
        self.firewall.send_if_modified(|current| current.replace(firewall) != Some(firewall) || may_differ);
        result
    }

    async fn watch_ruleset(&self, changed: &Notify, deleted: &Notify) -> io::Result<Infallible> {
        let ruleset = RulesetWatch::open(self.node)?;
        loop {
            let change = ruleset.changed().await?;
            // While this is borrowed, the node cannot start to remove its rules.
            let firewall = self.firewall.borrow();
            if change == RulesetChange::TableDeleted && firewall.is_some() {
                if let Err(error) = ruleset.resume_nat() {
                    tracing::debug!(%error, "failed to resume NAT; open connections may be reset");
                }
                deleted.notify_one();
            }
            changed.notify_one();
        }
    }

    async fn restore_rules(&self, changed: &Notify, deleted: &Notify) {
        loop {
            changed.notified().await;
            if let Err(error) = self.apply_rules(&mut *self.state.lock().await, true).await {
                tracing::debug!(%error, "failed to restore the host's rules; retrying in the next pass");
            }
            let _timed_out = timeout(RULESET_PAUSE, deleted.notified()).await;
        }
    }

    /// Removes a network's egress. For the last network, also removes the shared host setup.
    async fn disable(&self, vni: Vni, has_other_networks: bool) -> Result<(), SwitchError> {
        let uplink = &mut self.state.lock().await.uplink;
        if let Some(uplink) = uplink {
            uplink.disconnect(vni).await?;
        }
        if !has_other_networks {
            self.firewall.send_replace(None);
            EgressGateway::close(self.node).await?;
            *uplink = None;
        }
        Ok(())
    }
}

impl HostSwitches {
    /// Creates the switch factory for `node`. The node id goes into the namespace names, because several nodes may
    /// share a host.
    pub fn new(node: NodeId, dns: Arc<DnsStandby>, forward_interfaces: Vec<String>, uses_dnat: bool) -> Self {
        let egress = SharedEgress {
            node,
            forward_interfaces,
            uses_dnat,
            state: Mutex::default(),
            firewall: watch::Sender::default(),
        };
        HostSwitches { prefix: switch::namespace_prefix(node), egress: Arc::new(egress), dns }
    }

    fn netns_name(&self, vni: Vni) -> String {
        format!("{}{vni}", self.prefix)
    }
}

#[async_trait]
impl Switches for HostSwitches {
    async fn open(&self, network: &Network, ports: &[Port]) -> Result<Arc<dyn Switch>, NetworkError> {
        if network.lan_interface.is_some() {
            let (name, host) = (self.netns_name(network.vni) + LAN_SUFFIX, Netns::of_process(std::process::id())?);
            let switch = Arc::new(LanSwitch::open(&name, network, &host).await?);
            let mut state = self.egress.state.lock().await;
            switch.protect(&state.nodes).await?;
            state.lans.push(Arc::downgrade(&switch));
            return Ok(Arc::new(Lan { switch }));
        }
        let name = self.netns_name(network.vni);
        let switch = switch::Switch::open(&name, network, ports).await?;
        let names = self.dns.start_server(network.vni, switch.bind_dns(&self.dns.sockets(network.vni))?)?;
        Ok(Arc::new(HostSwitch {
            prefix: self.prefix.clone(),
            name,
            vni: network.vni,
            switch,
            dns_server: names,
            egress: self.egress.clone(),
        }))
    }

    async fn retain(&self, networks: &BTreeSet<Vni>) -> Result<(), NetworkError> {
        let retained: BTreeSet<String> = networks.iter().map(|vni| self.netns_name(*vni)).collect();
        let names = Netns::list_names(&self.prefix)?;
        let (mut result, had_any) = (Ok(()), !names.is_empty());
        for name in names.into_iter().filter(|name| !retained.contains(name.trim_end_matches(LAN_SUFFIX))) {
            if let Err(error) = Netns::remove(&name) {
                result = Err(NetworkError::RemoveNamespace { name, error });
            }
        }
        if had_any && networks.is_empty() {
            self.egress.firewall.send_replace(None);
            EgressGateway::close(self.egress.node).await?;
        }
        result
    }

    fn missing_requirement(&self) -> Option<&'static str> {
        switch::missing_requirement()
    }

    async fn default_router(&self, subnet: Subnet) -> Option<IpAddr> {
        LanSwitch::default_router(subnet).await.ok()?
    }

    async fn create_nics(
        &self,
        namespace: OwnedFd,
        nics: &[fabric::model::GuestNic],
        owner: u32,
    ) -> Result<(), NetworkError> {
        netvirt::switch::create_nics(&Netns::from(namespace), nics, owner).await.map_err(NetworkError::from)
    }

    async fn block_addresses(&self, nodes: &BTreeSet<IpAddr>) -> Result<(), NetworkError> {
        // Hold the lock while the rules change, so that a network opened concurrently cannot install outdated rules.
        let mut state = self.egress.state.lock().await;
        state.nodes.clone_from(nodes);
        let mut result = self.egress.apply_rules(&mut state, false).await;
        state.lans.retain(|lan| lan.strong_count() > 0);
        let lans: Vec<Arc<LanSwitch>> = state.lans.iter().filter_map(Weak::upgrade).collect();
        for lan in lans {
            result = result.and(lan.protect(nodes).await);
        }
        Ok(result?)
    }

    async fn guard_rules(&self) {
        let (changed, deleted) = (Notify::new(), Notify::new());
        tokio::select! {
            biased;
            result = self.egress.watch_ruleset(&changed, &deleted) => {
                let Err(error) = result;
                tracing::debug!(%error, "failed to watch the nftables ruleset; polling it");
            }
            () = self.egress.restore_rules(&changed, &deleted) => {}
        }
    }

    fn update_dns_standby(&self, networks: &[Vni], source: SnapshotSource) {
        self.dns.update(networks, source);
    }

    fn firewall(&self) -> watch::Receiver<Option<HostFirewall>> {
        self.egress.firewall.subscribe()
    }

    async fn set_ports(&self, table: PortTable) -> Result<(), NetworkError> {
        let EgressState { uplink, ports, .. } = &mut *self.egress.state.lock().await;
        let table = ports.insert(table);
        let Some(uplink) = uplink else { return Ok(()) };
        // A firewall may have been found since the table was planned.
        table.has_input_firewall |= uplink.firewall().filters_input;
        uplink.set_ports(table).await.map_err(NetworkError::from)
    }
}

struct HostSwitch {
    /// Name prefix of all of this node's switches.
    prefix: String,
    name: String,
    vni: Vni,
    switch: switch::Switch,
    dns_server: Server,
    egress: Arc<SharedEgress>,
}

impl Bridge for HostSwitch {
    fn deliver(&self, chunks: &[&[u8]]) {
        self.switch.deliver(chunks);
    }
}

#[async_trait]
impl Switch for HostSwitch {
    async fn attach(
        &self,
        port: &Port,
        namespace: OwnedFd,
        interface: &str,
        is_default: bool,
    ) -> Result<(), NetworkError> {
        let namespace = Netns::from(namespace);
        self.switch.attach(port, &namespace, interface, is_default).await.map_err(NetworkError::from)
    }

    async fn prepare_attach(&self, port: &Port, namespace: OwnedFd, interface: &str) -> Result<(), NetworkError> {
        self.switch.prepare_attach(port, &Netns::from(namespace), interface).await.map_err(NetworkError::from)
    }

    async fn adopt_connections(&self, port: &Port) -> Result<(), NetworkError> {
        self.switch.allow_migrated(port).map_err(NetworkError::from)
    }

    async fn detach(&self, machine: MachineId) -> Result<(), NetworkError> {
        self.switch.detach(machine).await.map_err(NetworkError::from)
    }

    async fn detached_ports(&self, ports: &[Port]) -> Result<Vec<Port>, NetworkError> {
        self.switch.broken_ports(ports).await.map_err(NetworkError::from)
    }

    async fn set_firewall(&self, firewalls: &[MachineFirewall], labels: &LabelsByAddress) -> Result<(), NetworkError> {
        self.switch.set_firewall(firewalls, labels).await.map_err(NetworkError::from)
    }

    async fn change_services(&self, old: &[Service], new: &[Service]) -> Result<(), NetworkError> {
        self.switch.change_services(old, new).await.map_err(NetworkError::from)
    }

    async fn set_services(&self, services: &[Service]) -> Result<(), NetworkError> {
        self.switch.set_services(services).await.map_err(NetworkError::from)
    }

    async fn set_routes(&self, subnets: &[Subnet]) -> Result<(), NetworkError> {
        self.switch.set_routes(subnets).await.map_err(NetworkError::from)
    }

    async fn add_vpn_port(&self, port: &Port) -> Result<Tap, NetworkError> {
        self.switch.add_vpn_port(port).await.map_err(NetworkError::from)
    }

    async fn set_egress(&self, config: &EgressPolicy) -> Result<(), NetworkError> {
        self.egress.enable(&self.switch, config).await.map_err(NetworkError::from)
    }

    fn set_dns_zone(&self, names: DnsZone) {
        self.dns_server.set_zone(names);
    }

    fn listen(&self, port: u16) -> Result<Vec<TcpListener>, NetworkError> {
        self.switch.listen(port).map_err(NetworkError::from)
    }

    async fn forward(&self, plane: Plane, vni: Vni) {
        let Err(error) = plane.forward_from_tap(vni, &self.switch.tap()).await;
        tracing::warn!(%error, network = %vni, "stopped forwarding traffic from local machines to other nodes");
    }

    async fn drop_counts(&self) -> Vec<(String, u64)> {
        let (by_port, by_rule) = tokio::join!(self.switch.drop_counts(), self.switch.denied_packets());
        let by_port = by_port.unwrap_or_default().into_iter().map(|(reason, count)| (reason.name().to_owned(), count));
        by_port.chain(by_rule.ok().map(|count| (DENIED.to_owned(), count))).collect()
    }

    async fn diagnose_egress(&self) -> Option<String> {
        EgressGateway::diagnose().await
    }

    async fn close(&self) -> Result<(), NetworkError> {
        Netns::remove(&self.name).map_err(|error| NetworkError::RemoveNamespace { name: self.name.clone(), error })?;
        // If the namespaces cannot be listed, assume that other networks exist and keep the shared egress setup.
        let others =
            Netns::list_names(&self.prefix).map_or(true, |names| names.iter().any(|name| !name.ends_with(LAN_SUFFIX)));
        self.egress.disable(self.vni, others).await.map_err(NetworkError::from)
    }
}

//! Switches of the real host, by [`netvirt::switch`].

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::ids::{MachineId, NodeId};
use fabric::model::{Subnet, Vni};
use netvirt::directory::Network;
use netvirt::names::Names;
use netvirt::names::server::Server;
use netvirt::netns::Netns;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{self, Guarded, Outside, Port, Service, SwitchError, Tagged, Way};
use netvirt::tap::Tap;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use super::lan::Lan;
use super::{Switch, Switches};

/// Name of the count of frames that the firewall has dropped, beside the reasons of [`netvirt::drops::Reason`].
const DENIED: &str = "denied";

/// Makes switches in network namespaces whose names say which node's they are.
#[derive(Debug)]
pub struct HostSwitches {
    prefix: String,
    ways: Arc<Ways>,
}

/// The host as the way of its networks to the outside.
#[derive(Debug)]
struct Ways {
    node: NodeId,
    /// Made with the first network, and ended with the last.
    outside: Mutex<Option<Arc<Outside>>>,
    /// Addresses of nodes, which machines must not reach. Locked before `outside`.
    nodes: Mutex<BTreeSet<IpAddr>>,
}

impl Ways {
    async fn lead(&self, switch: &switch::Switch, way: &Way) -> Result<(), SwitchError> {
        let nodes = self.nodes.lock().await;
        let mut known = self.outside.lock().await;
        let outside = match &*known {
            Some(outside) => outside.clone(),
            None => known.insert(Arc::new(Outside::open(self.node, &nodes).await?)).clone(),
        };
        outside.lead(switch, way).await
    }

    /// Ends a network's way to the outside. Without `others` that still have one, also removes what the host keeps for
    /// them all.
    async fn end(&self, vni: Vni, others: bool) -> Result<(), SwitchError> {
        let mut outside = self.outside.lock().await;
        if let Some(outside) = &*outside {
            outside.end(vni).await?;
        }
        if !others {
            Outside::close(self.node).await?;
            *outside = None;
        }
        Ok(())
    }
}

impl HostSwitches {
    /// The switches of one node: several nodes may share a host.
    pub fn new(node: NodeId) -> Self {
        let ways = Ways { node, outside: Mutex::default(), nodes: Mutex::default() };
        HostSwitches { prefix: switch::prefix(node), ways: Arc::new(ways) }
    }

    fn name(&self, vni: Vni) -> String {
        format!("{}{vni}", self.prefix)
    }
}

#[async_trait]
impl Switches for HostSwitches {
    async fn open(&self, network: &Network, ports: &[Port]) -> Result<Arc<dyn Switch>, String> {
        if network.lan.is_some() {
            return Ok(Arc::new(Lan(network.clone())));
        }
        let name = self.name(network.vni);
        let switch = switch::Switch::open(&name, network, ports).await.map_err(|error| with_causes(&error))?;
        let names = switch.names().map_err(|error| with_causes(&error))?;
        Ok(Arc::new(HostSwitch {
            prefix: self.prefix.clone(),
            name,
            vni: network.vni,
            switch,
            names,
            ways: self.ways.clone(),
        }))
    }

    async fn retain(&self, networks: &BTreeSet<Vni>) -> Result<(), String> {
        let kept: BTreeSet<String> = networks.iter().map(|vni| self.name(*vni)).collect();
        let names = Netns::names(&self.prefix).map_err(|error| with_causes(&error))?;
        let (mut result, were_some) = (Ok(()), !names.is_empty());
        for name in names.into_iter().filter(|name| !kept.contains(name)) {
            if let Err(error) = Netns::remove(&name) {
                result = Err(format!("removing the network namespace {name}: {error}"));
            }
        }
        if were_some && networks.is_empty() {
            Outside::close(self.ways.node).await.map_err(|error| with_causes(&error))?;
        }
        result
    }

    fn lack(&self) -> Option<&'static str> {
        switch::lack()
    }

    async fn make_cards(&self, namespace: OwnedFd, cards: &[fabric::model::Card], owner: u32) -> Result<(), String> {
        netvirt::switch::make_cards(&Netns::from(namespace), cards, owner).await.map_err(|error| with_causes(&error))
    }

    async fn keep_from(&self, nodes: &BTreeSet<IpAddr>) -> Result<(), String> {
        // Held while the rules change, so that no network gets outdated ones.
        let mut known = self.ways.nodes.lock().await;
        known.clone_from(nodes);
        match self.ways.outside.lock().await.as_ref() {
            Some(outside) => outside.guard(nodes).await.map_err(|error| with_causes(&error)),
            None => Ok(()),
        }
    }
}

struct HostSwitch {
    /// Beginning of the names of all switches of this node.
    prefix: String,
    name: String,
    vni: Vni,
    switch: switch::Switch,
    names: Server,
    ways: Arc<Ways>,
}

impl Bridge for HostSwitch {
    fn deliver(&self, pieces: &[&[u8]]) {
        self.switch.deliver(pieces);
    }
}

#[async_trait]
impl Switch for HostSwitch {
    async fn attach(&self, port: &Port, namespace: OwnedFd, interface: &str, is_default: bool) -> Result<(), String> {
        let namespace = Netns::from(namespace);
        self.switch.attach(port, &namespace, interface, is_default).await.map_err(|error| with_causes(&error))
    }

    async fn expect(&self, port: &Port, namespace: OwnedFd, interface: &str) -> Result<(), String> {
        self.switch.expect(port, &Netns::from(namespace), interface).await.map_err(|error| with_causes(&error))
    }

    async fn welcome(&self, port: &Port) -> Result<(), String> {
        self.switch.welcome(port).await.map_err(|error| with_causes(&error))
    }

    async fn detach(&self, machine: MachineId) -> Result<(), String> {
        self.switch.detach(machine).await.map_err(|error| with_causes(&error))
    }

    async fn lacking(&self, ports: &[Port]) -> Result<Vec<Port>, String> {
        self.switch.lacking(ports).await.map_err(|error| with_causes(&error))
    }

    async fn guard(&self, guarded: &[Guarded], tagged: &Tagged) -> Result<(), String> {
        self.switch.guard(guarded, tagged).await.map_err(|error| with_causes(&error))
    }

    async fn serve(&self, services: &[Service]) -> Result<(), String> {
        self.switch.serve(services).await.map_err(|error| with_causes(&error))
    }

    async fn route(&self, subnets: &[Subnet]) -> Result<(), String> {
        self.switch.route(subnets).await.map_err(|error| with_causes(&error))
    }

    async fn admit(&self, port: &Port) -> Result<Tap, String> {
        self.switch.admit(port).await.map_err(|error| with_causes(&error))
    }

    async fn lead_outside(&self, way: &Way) -> Result<(), String> {
        self.ways.lead(&self.switch, way).await.map_err(|error| with_causes(&error))
    }

    fn name(&self, names: Names) {
        self.names.set(names);
    }

    fn listen(&self, port: u16) -> Result<Vec<TcpListener>, String> {
        self.switch.listen(port).map_err(|error| with_causes(&error))
    }

    async fn carry(&self, plane: Plane, vni: Vni) {
        let Err(error) = plane.carry(vni, &self.switch.tap()).await;
        tracing::warn!(%error, network = %vni, "what machines here send to others is not carried any more");
    }

    async fn dropped(&self) -> Vec<(String, u64)> {
        let (by_port, by_rule) = tokio::join!(self.switch.dropped(), self.switch.denied());
        let by_port = by_port.unwrap_or_default().into_iter().map(|(reason, count)| (reason.name().to_owned(), count));
        by_port.chain(by_rule.ok().map(|count| (DENIED.to_owned(), count))).collect()
    }

    async fn obstacle(&self) -> Option<String> {
        let outside = self.ways.outside.lock().await.clone()?;
        outside.obstacle().await
    }

    async fn close(&self) -> Result<(), String> {
        Netns::remove(&self.name).map_err(|error| format!("removing the network namespace {}: {error}", self.name))?;
        // If the names cannot be read, there may be other networks: they keep their way out.
        let others = Netns::names(&self.prefix).map_or(true, |names| !names.is_empty());
        self.ways.end(self.vni, others).await.map_err(|error| with_causes(&error))
    }
}

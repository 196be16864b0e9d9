//! A node's view of a network: its machines, VPN clients, services and floating addresses, and those of the networks
//! that it has routes to.

use std::net::IpAddr;

use fabric::model::{Desired, Labels, MachineRecord, Name, NetworkRecord, SERVICE_LABEL, Vni};
use fabric::wire::{self, Record, WireError};
use fabric::{MachineId, NodeId, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::services::{self, NetworkService, NetworkServicesV1};
use crate::command::{FloatingAddressV1, PolicyKind};
use crate::state::{PolicyRecord, State, network_labels};

/// A scheduled machine, as seen by its peers in a network.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NeighbourV1 {
    pub machine: MachineId,
    /// Unique within the network's tenant.
    pub name: Name,
    /// Matched by firewalls and services.
    pub labels: Labels,
    pub addresses: Vec<IpAddr>,
    /// The node that owns the machine.
    pub node: NodeId,
    /// The placement epoch, which increases with each change of owner.
    pub epoch: u64,
    /// The previous owner. Set until the current owner runs the machine.
    pub previous: Option<NodeId>,
    /// Whether the machine's desired state is running and its owner has confirmed the placement.
    pub is_running: bool,
}
pub type Neighbour = NeighbourV1;

impl NeighbourV1 {
    /// Returns `None` unless the machine is scheduled and attached to the network.
    pub(crate) fn of(state: &State, machine: &MachineRecord, vni: Vni) -> Option<Self> {
        let placement = machine.placement.as_ref()?;
        let interface = machine.interfaces.iter().find(|interface| interface.vni == vni)?;
        Some(Neighbour {
            machine: machine.id,
            name: machine.name.clone(),
            labels: network_labels(&machine.spec.labels),
            addresses: interface.addresses.clone(),
            node: placement.node,
            epoch: placement.epoch,
            previous: placement.previous.map(|previous| previous.node),
            is_running: machine.desired == Desired::Running
                && placement.confirmed
                && !state.is_machine_draining(machine.id),
        })
    }
}

/// A network with its scheduled machines and the services that have addresses in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkView {
    pub network: NetworkRecord,
    /// VPN clients first, then machines in id order.
    pub neighbours: Vec<Neighbour>,
    /// Number of VPN clients in `neighbours`.
    pub client_count: usize,
    /// Sorted by name.
    pub services: Vec<NetworkService>,
    pub extras: NetworkExtras,
    /// Peered networks. Their own `routed` lists are empty.
    pub routed: Vec<NetworkView>,
}

impl NetworkView {
    pub fn empty(network: NetworkRecord) -> Self {
        NetworkView {
            network,
            neighbours: vec![],
            client_count: 0,
            services: vec![],
            extras: NetworkExtras::default(),
            routed: vec![],
        }
    }

    /// Returns `None` if no network has this VNI.
    pub fn from_state(state: &State, vni: Vni) -> Option<Self> {
        Self::with_routes(state, vni, &Self::without_routes)
    }

    /// Finds a machine or VPN client.
    pub fn neighbour(&self, id: MachineId) -> Option<&Neighbour> {
        let (clients, machines) = self.neighbours.split_at_checked(self.client_count)?;
        let machine = machines.binary_search_by(|it| it.machine.cmp(&id)).ok().map(|at| &machines[at]);
        machine.or_else(|| clients.iter().find(|it| it.machine == id))
    }

    /// Number of neighbours and services, including those of peers.
    pub(super) fn member_count(&self) -> usize {
        self.neighbours.len() + self.services.len() + self.routed.iter().map(Self::member_count).sum::<usize>()
    }

    /// Calls `build` for the network and its peers, and removes the details that a peer does not share.
    pub(crate) fn with_routes(state: &State, vni: Vni, build: &dyn Fn(&State, &NetworkRecord) -> Self) -> Option<Self> {
        let network = state.networks.get(&vni)?;
        let routed = state.peered_networks(network).map(|other| {
            let mut view = build(state, other);
            view.network.firewall.clear();
            if other.tenant != network.tenant {
                view.neighbours.iter_mut().for_each(|it| it.labels.retain(|key, _| key == SERVICE_LABEL));
                view.services.iter_mut().for_each(|it| it.labels.clear());
            }
            view
        });
        Some(NetworkView { routed: routed.collect(), ..build(state, network) })
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(wire::encode(&self.network));
        self.encode_content(out);
        for other in &self.routed {
            out.extend(wire::encode(&RoutedNetworkV1(other.network.clone())));
            other.encode_content(out);
        }
    }

    fn encode_content(&self, out: &mut Vec<u8>) {
        for batch in self.neighbours.chunks(NEIGHBOURS_PER_FRAME) {
            out.extend(wire::encode(&NeighboursV1(batch.to_vec())));
        }
        if self.client_count > 0 {
            out.extend(wire::encode(&ClientCountV1(self.client_count as u32)));
        }
        services::encode(&self.services).for_each(|frame| out.extend(frame));
        if self.extras != NetworkExtras::default() {
            out.extend(wire::encode(&self.extras));
        }
    }

    pub(super) fn without_routes(state: &State, network: &NetworkRecord) -> Self {
        let (mut view, vni) = (Self::without_members(state, network), network.vni);
        view.neighbours.extend(state.members_of(vni).filter_map(|(machine, _)| Neighbour::of(state, machine, vni)));
        view.services.extend(state.services_in(vni).filter_map(|service| NetworkService::of(state, service, network)));
        view
    }

    /// The network with its VPN clients, but without machines, services and peers.
    pub(crate) fn without_members(state: &State, network: &NetworkRecord) -> Self {
        let clients = state.policies_on_network(PolicyKind::Client, network);
        let clients: Vec<_> = clients.into_iter().filter_map(|record| vpn_client_neighbour(record)).collect();
        let floating =
            state.floating_addresses_on(network).into_iter().map(|it| (it.key.name.clone(), it.value.clone()));
        NetworkView {
            client_count: clients.len(),
            neighbours: clients,
            extras: NetworkExtras { lan: state.lan_of(network).map(str::to_owned), floating: floating.collect() },
            // Only the ledger assigns addresses. Its cursors would change the view with each unscheduled machine.
            ..Self::empty(NetworkRecord { last_assigned: vec![0; network.subnets.len()], ..network.clone() })
        }
    }
}

/// One frame of a network's neighbours.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct NeighboursV1(Vec<NeighbourV1>);

/// Sized so that a frame fits even if each neighbour has `LABELS_MAX` labels of a few hundred bytes.
const NEIGHBOURS_PER_FRAME: usize = 256;

/// Optional features of a network.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkExtrasV1 {
    /// The host interface, if the network is attached to a LAN.
    pub lan: Option<String>,
    /// Floating addresses by name.
    pub floating: Vec<(String, FloatingAddressV1)>,
}
pub type NetworkExtras = NetworkExtrasV1;

/// Header of a peered network. The frames that follow describe a peer of the last top-level network.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct RoutedNetworkV1(NetworkRecord);

/// [`NetworkView::client_count`]. Follows the neighbours.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientCountV1(u32);

records!(ClientCountV1 = (844, 1), NeighboursV1 = (163, 1), NetworkExtrasV1 = (591, 1), RoutedNetworkV1 = (592, 1));

/// Represents a VPN client as a neighbour located on its active gateway.
fn vpn_client_neighbour(record: &PolicyRecord) -> Option<Neighbour> {
    let client = record.client()?;
    Some(Neighbour {
        machine: client.id(),
        name: record.key.name.parse().ok()?,
        labels: client.labels.clone(),
        addresses: client.addresses.clone(),
        node: *client.gateways.first()?,
        epoch: record.revision,
        previous: None,
        // A VPN client is never a service backend.
        is_running: false,
    })
}

/// The networks of the VPN clients whose active gateway is `node`.
pub(super) fn vpn_networks(state: &State, node: NodeId) -> impl Iterator<Item = Vni> {
    state.policies_of(PolicyKind::Client).filter_map(move |record| {
        let client = record.client().filter(|client| client.gateways.first() == Some(&node))?;
        Some(state.network_by_name(record.key.tenant.as_ref()?, &client.network)?.vni)
    })
}

/// Decodes a frame into `networks`. Returns false if it is not a network frame.
pub(super) fn decode_frame(networks: &mut Vec<NetworkView>, kind: u16, frame: &[u8]) -> Result<bool, WireError> {
    if kind == NetworkRecord::TYPE {
        networks.push(NetworkView::empty(wire::decode(frame)?));
        return Ok(true);
    }
    let content = [NeighboursV1::TYPE, ClientCountV1::TYPE, NetworkServicesV1::TYPE, NetworkExtrasV1::TYPE];
    if kind != RoutedNetworkV1::TYPE && !content.contains(&kind) {
        return Ok(false);
    }
    let network = networks.last_mut().ok_or(WireError::Body)?;
    if kind == RoutedNetworkV1::TYPE {
        network.routed.push(NetworkView::empty(wire::decode::<RoutedNetworkV1>(frame)?.0));
        return Ok(true);
    }
    let target = if network.routed.is_empty() { network } else { network.routed.last_mut().ok_or(WireError::Body)? };
    match kind {
        NeighboursV1::TYPE => target.neighbours.extend(wire::decode::<NeighboursV1>(frame)?.0),
        NetworkServicesV1::TYPE => target.services.extend(wire::decode::<NetworkServicesV1>(frame)?.0),
        ClientCountV1::TYPE => {
            target.client_count = target.neighbours.len().min(wire::decode::<ClientCountV1>(frame)?.0 as usize);
        }
        _ => target.extras = wire::decode(frame)?,
    }
    Ok(true)
}

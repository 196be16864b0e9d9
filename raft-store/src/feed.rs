//! The feed delivers ledger data to nodes that have no Raft replica. Each such node receives a *view*: the records that
//! concern it.
//!
//! A view replaces the previous one only if it is newer by (cluster epoch, index). The newest view is saved to disk, so
//! that a restarted node can run its machines before it reaches any peer. An object that is missing from a view may
//! still exist, so the node does a linearizable read before stopping or deleting it.

mod changes;
mod delta;
mod ingress;
mod ingress_table;
mod networks;
mod overlay;
mod port_cursor;
mod ports;
mod saved;
mod services;
mod sorted;
mod view_delta;

use std::collections::{BTreeMap, BTreeSet};

use fabric::extension::{self, Extensible, ExtensionV1};
use fabric::model::{Desired, MachineRecord, Name, NodeRecord, PortKind, Publish, TenantBounds, Vni, VolumeRecord};
use fabric::wire::{self, HEADER_BYTES, Record, WireError};
use fabric::{ClusterId, MachineId, NodeId, VolumeId, records};
use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::FEATURE_LEVEL;
use crate::state::{RoleRecord, Settings, SettingsExtension, State, StateDelta, TimeCorrection};

pub(crate) use changes::{Changes, Checkpoint};
pub(crate) use delta::{Update, encode_state_delta, update_state};
pub use ingress::{
    DORMANT_MACHINE, IngressRoute, IngressRouteV1, IngressView, LoginV1, REGISTRY_MACHINE, ROUTE_APP_PREFIX,
    RouteOptionsV1, route_options_text,
};
pub(crate) use ingress_table::{IngressDelta, IngressTable};
pub use networks::{Neighbour, NeighbourV1, NetworkExtras, NetworkExtrasV1, NetworkView};
pub use overlay::{NetworkUpdate, OverlayCursor, OverlayUpdate};
pub use port_cursor::PortCursor;
use ports::IngressListenersV1;
pub(crate) use ports::port_owners;
pub use ports::{PortOwner, PortOwnerV1};
pub(crate) use saved::{DELTAS_FILE, FILE, SavedDeltas};
pub use services::{NetworkService, NetworkServiceV1};
pub(crate) use view_delta::{ViewChange, ViewDelta};

/// A node with a Raft replica.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LedgerMemberV1 {
    pub node: NodeId,
    /// Listen address, as `ip:port`.
    pub address: String,
    /// Whether it is a voter; otherwise it is a standby.
    pub is_voter: bool,
}
pub type LedgerMember = LedgerMemberV1;

/// A port that every node listens on, and the machine that it forwards to.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedPortV1 {
    /// The host port and machine port.
    pub port: Publish,
    /// The target machine. Its desired state is always running.
    pub machine: MachineId,
    /// The machine's owner; `None` while it is unscheduled.
    pub node: Option<NodeId>,
    /// Not archived: each frame holds ports of one kind, identified by the frame's type.
    #[rkyv(with = Skip)]
    pub kind: PortKind,
}
pub type PublishedPort = PublishedPortV1;

/// Published TCP ports, at most as many as fit into a frame.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct PublishedPortsV1(Vec<PublishedPortV1>);

/// One frame of published UDP ports.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct PublishedUdpPortsV1(Vec<PublishedPortV1>);

/// One frame of published TCP ports that use the PROXY protocol.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct PublishedProxyPortsV1(Vec<PublishedPortV1>);

const PORTS_PER_FRAME: usize = 1_024;

/// Lists the cluster's published ports. Machines that are stopped or being replaced are omitted, so that they get no
/// new connections.
pub(crate) fn published_ports(state: &State) -> Vec<PublishedPort> {
    let ports = state.port_holders().filter_map(|((kind, host_port), id, ip)| {
        let machine = state.machines.get(&id)?;
        let is_match = |(port_kind, port): &(PortKind, Publish)| {
            (port_kind.host_protocol(), port.host_port, port.ip) == (kind, host_port, ip)
        };
        published_port(state, machine, machine.spec.ports().find(is_match)?)
    });
    ports.collect()
}

/// The entries of [`published_ports`] with this host port.
pub(crate) fn published_at(state: &State, host_port: u16) -> Vec<PublishedPort> {
    let mut published = Vec::new();
    for machine in state.machines_publishing(host_port) {
        for port in machine.spec.ports().filter(|(_, port)| port.host_port == host_port) {
            published.extend(published_port(state, machine, port));
        }
    }
    published
}

fn published_port(state: &State, machine: &MachineRecord, (kind, port): (PortKind, Publish)) -> Option<PublishedPort> {
    let is_active = machine.desired == Desired::Running && !state.is_machine_draining(machine.id);
    let node = machine.placement.map(|placement| placement.node);
    is_active.then_some(PublishedPort { port, machine: machine.id, node, kind })
}

fn machines_for_node(state: &State, node: NodeId) -> impl Iterator<Item = &MachineRecord> {
    state.machines_on(node).chain(state.machines_reserved_on(node))
}

pub(crate) fn networks_for_node(state: &State, node: NodeId) -> BTreeSet<Vni> {
    attached_networks(state, node).collect()
}

/// May repeat a network.
fn attached_networks(state: &State, node: NodeId) -> impl Iterator<Item = Vni> {
    let counts = state.index.claims.get(&node).into_iter().flat_map(|claims| claims.networks.iter());
    counts.map(|(vni, _)| *vni).chain(networks::vpn_networks(state, node))
}

fn bounds_for_node(state: &State, node: NodeId) -> BTreeMap<Name, TenantBounds> {
    let tenants: BTreeSet<&Name> = machines_for_node(state, node).map(|machine| &machine.tenant).collect();
    tenants.into_iter().filter_map(|tenant| Some((tenant.clone(), state.bounds_of(tenant)?))).collect()
}

/// The volumes that are stored on `node` or mounted by its machines.
fn volumes_for_node(state: &State, node: NodeId) -> Vec<VolumeRecord> {
    let used = machines_for_node(state, node).flat_map(|machine| state.mounts_of(machine)).map(|(_, volume)| volume);
    let all: BTreeMap<VolumeId, &VolumeRecord> =
        used.chain(state.volumes_on(node)).map(|volume| (volume.id, volume)).collect();
    all.into_values().cloned().collect()
}

/// The records that concern one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FeedView {
    /// Cluster epoch and applied log index of the source state.
    pub at: (u64, u64),
    /// Timestamp of the last applied entry. A node without a replica uses it as the cluster time.
    pub at_ms: u64,
    /// All zero until the cluster is initialized.
    pub cluster: ClusterId,
    pub feature_level: u32,
    /// The node's own record; none when it is not (or no longer) admitted.
    pub node: Option<NodeRecord>,
    /// Whether the ledger has a tombstone for the node.
    pub removed: bool,
    /// Ensures that every placement change produces a new view, even if the machines are unchanged.
    pub placement_revision: u64,
    /// Machines that are placed on the node or are migrating to it, plus those that have left it but do not run on
    /// their new node yet.
    pub machines: Vec<MachineRecord>,
    /// The networks of these machines, with all machines in them.
    pub networks: Vec<NetworkView>,
    /// The published ports of all machines, on whichever node they run.
    pub published_ports: Vec<PublishedPort>,
    /// The tenants of the machines in `published_ports`.
    pub port_owners: Vec<PortOwner>,
    /// The ports of all ingress nodes.
    pub ingress_listeners: Vec<(NodeId, u16)>,
    /// Volumes of which the node holds any part, and volumes of its machines.
    pub volumes: Vec<VolumeRecord>,
    /// Limits and restrictions for the tenants of `machines`. Tenants that have none are omitted.
    pub bounds: BTreeMap<Name, TenantBounds>,
    /// Voters and standbys, without witnesses.
    pub members: Vec<LedgerMember>,
    /// The role changes of all nodes.
    pub roles: Vec<RoleRecord>,
    /// Witnesses that vote.
    pub witnesses: Vec<NodeId>,
    /// Corrections of cluster time, oldest first.
    pub time_corrections: Vec<TimeCorrection>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct TimeCorrectionsV1(Vec<TimeCorrection>);

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct RoleRecordsV1(Vec<RoleRecord>);

/// The first frame of a view: everything but machines, networks, ports and volumes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct FeedViewHeadV1 {
    cluster: ClusterId,
    feature_level: u32,
    node: Option<NodeRecord>,
    removed: bool,
    placement_revision: u64,
    members: Vec<LedgerMember>,
    machine_count: u32,
    network_count: u32,
    port_count: u32,
}

/// The witnesses that vote.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct WitnessesV1(Vec<NodeId>);

records!(
    FeedViewHeadV1 = (161, 1),
    WitnessesV1 = (593, 1),
    RoleRecordsV1 = (670, 1),
    TimeCorrectionsV1 = (624, 1),
    PublishedPortsV1 = (164, 1),
    PublishedUdpPortsV1 = (167, 1),
    PublishedProxyPortsV1 = (168, 1),
);

impl FeedView {
    /// Builds a node's view from a state that has applied the log up to `at`.
    pub fn from_state(state: &State, node: NodeId, at: (u64, u64), members: Vec<LedgerMember>) -> Self {
        let vnis = networks_for_node(state, node);
        FeedView {
            machines: machines_for_node(state, node).cloned().collect(),
            volumes: volumes_for_node(state, node),
            bounds: bounds_for_node(state, node),
            networks: vnis.into_iter().filter_map(|vni| NetworkView::from_state(state, vni)).collect(),
            published_ports: published_ports(state),
            port_owners: port_owners(state),
            ingress_listeners: ports::ingress_listeners(state),
            ..FeedView::head(state, node, at, members)
        }
    }

    /// The small fields, which every delta repeats.
    fn head(state: &State, node: NodeId, at: (u64, u64), members: Vec<LedgerMember>) -> Self {
        FeedView {
            at,
            at_ms: state.settings.at_ms,
            cluster: state.settings.cluster_id,
            feature_level: state.settings.feature_level,
            node: state.nodes.get(&node).cloned(),
            removed: state.tombstones.contains_key(&node),
            placement_revision: state.placement_revision(node),
            members,
            roles: state.settings.extension.roles.clone(),
            time_corrections: state.settings.extension.time_corrections.clone(),
            ..FeedView::default()
        }
    }

    /// Replaces the fields of [`FeedView::head`], and the witnesses.
    fn set_head(&mut self, head: FeedView) {
        let FeedView { machines, volumes, bounds, networks, published_ports, port_owners, ingress_listeners, .. } =
            std::mem::take(self);
        *self =
            FeedView { machines, volumes, bounds, networks, published_ports, port_owners, ingress_listeners, ..head };
    }

    /// Number of neighbours and services in all networks.
    pub(crate) fn member_count(&self) -> usize {
        self.networks.iter().map(NetworkView::member_count).sum()
    }

    /// Encodes the view as a sequence of frames. `at` is omitted, so that an unchanged view encodes to the same bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = wire::encode(&FeedViewHeadV1 {
            cluster: self.cluster,
            feature_level: self.feature_level,
            node: self.node.clone(),
            removed: self.removed,
            placement_revision: self.placement_revision,
            members: self.members.clone(),
            machine_count: self.machines.len() as u32,
            network_count: self.networks.len() as u32,
            port_count: self.published_ports.len() as u32,
        });
        for machine in &self.machines {
            out.extend_from_slice(&extension::encode(machine));
        }
        self.networks.iter().for_each(|network| network.encode(&mut out));
        if !self.roles.is_empty() {
            out.extend(wire::encode(&RoleRecordsV1(self.roles.clone())));
        }
        if !self.witnesses.is_empty() {
            out.extend(wire::encode(&WitnessesV1(self.witnesses.clone())));
        }
        if !self.time_corrections.is_empty() {
            out.extend(wire::encode(&TimeCorrectionsV1(self.time_corrections.clone())));
        }
        let kinds = self.published_ports.chunk_by(|one, next| one.kind == next.kind);
        for batch in kinds.flat_map(|ports| ports.chunks(PORTS_PER_FRAME)) {
            out.extend(match batch[0].kind {
                PortKind::Tcp => wire::encode(&PublishedPortsV1(batch.to_vec())),
                PortKind::Udp => wire::encode(&PublishedUdpPortsV1(batch.to_vec())),
                PortKind::Proxy => wire::encode(&PublishedProxyPortsV1(batch.to_vec())),
            });
        }
        self.bounds.values().for_each(|bounds| out.extend(wire::encode(bounds)));
        self.port_owners.iter().for_each(|owner| out.extend(wire::encode(owner)));
        if !self.ingress_listeners.is_empty() {
            out.extend(wire::encode(&IngressListenersV1(self.ingress_listeners.clone())));
        }
        // The head format predates volumes, so it has no volume count.
        for volume in &self.volumes {
            out.extend_from_slice(&extension::encode(volume));
        }
        out
    }

    pub(crate) fn decode((at, at_ms): ((u64, u64), u64), bytes: &[u8]) -> Result<Self, WireError> {
        let mut frames = Frames(bytes);
        let head: FeedViewHeadV1 = wire::decode(frames.next().ok_or(WireError::Body)??)?;
        if head.feature_level > FEATURE_LEVEL {
            // The view may contain records that this binary cannot decode. Return an otherwise empty view with the
            // feature level, so that the node can report why it must stop.
            let (cluster, feature_level) = (head.cluster, head.feature_level);
            return Ok(FeedView { at, at_ms, cluster, feature_level, ..FeedView::default() });
        }
        let (mut machines, mut networks) = (Vec::<MachineRecord>::new(), Vec::<NetworkView>::new());
        let (mut published, mut volumes, mut bounds) = (Vec::new(), Vec::new(), Vec::<TenantBounds>::new());
        let (mut witnesses, mut time_corrections, mut roles) = (Vec::new(), Vec::new(), Vec::new());
        let (mut port_owners, mut ingress_listeners) = (Vec::new(), Vec::new());
        for frame in frames {
            let frame = frame?;
            let kind = wire::verify(frame)?.0.kind;
            if networks::decode_frame(&mut networks, kind, frame)? {
                continue;
            }
            match kind {
                TimeCorrectionsV1::TYPE => time_corrections = wire::decode::<TimeCorrectionsV1>(frame)?.0,
                RoleRecordsV1::TYPE => roles = wire::decode::<RoleRecordsV1>(frame)?.0,
                WitnessesV1::TYPE => witnesses = wire::decode::<WitnessesV1>(frame)?.0,
                PublishedPortsV1::TYPE => published.extend(wire::decode::<PublishedPortsV1>(frame)?.0),
                PublishedUdpPortsV1::TYPE => {
                    let PublishedUdpPortsV1(batch) = wire::decode(frame)?;
                    published.extend(batch.into_iter().map(|port| PublishedPort { kind: PortKind::Udp, ..port }));
                }
                PublishedProxyPortsV1::TYPE => {
                    let PublishedProxyPortsV1(batch) = wire::decode(frame)?;
                    published.extend(batch.into_iter().map(|port| PublishedPort { kind: PortKind::Proxy, ..port }));
                }
                TenantBounds::TYPE => bounds.push(wire::decode(frame)?),
                PortOwner::TYPE => port_owners.push(wire::decode::<PortOwner>(frame)?),
                IngressListenersV1::TYPE => ingress_listeners = wire::decode::<IngressListenersV1>(frame)?.0,
                VolumeRecord::TYPE => volumes.push(wire::decode::<VolumeRecord>(frame)?),
                // An extension frame belongs to the preceding record. Volumes are encoded last, so it belongs to the
                // last volume if one has been read, and to the last machine otherwise.
                ExtensionV1::TYPE => match volumes.last_mut() {
                    Some(volume) => volume.decode_extension(frame)?,
                    None => machines.last_mut().ok_or(WireError::Body)?.decode_extension(frame)?,
                },
                _ => machines.push(wire::decode::<MachineRecord>(frame)?),
            }
        }
        let counts = [machines.len(), networks.len(), published.len()];
        if counts != [head.machine_count, head.network_count, head.port_count].map(|count| count as usize) {
            return Err(WireError::Body);
        }
        Ok(FeedView {
            at,
            at_ms,
            cluster: head.cluster,
            feature_level: head.feature_level,
            node: head.node,
            removed: head.removed,
            placement_revision: head.placement_revision,
            machines,
            networks,
            published_ports: published,
            port_owners,
            ingress_listeners,
            volumes,
            bounds: bounds.into_iter().map(|bounds| (bounds.tenant.clone(), bounds)).collect(),
            members: head.members,
            roles,
            witnesses,
            time_corrections,
        })
    }

    /// Builds a partial `State` from this view. An object missing from it may still exist in the ledger.
    /// Unchanged records are shared with `previous`.
    pub(crate) fn to_state(&self, previous: &State) -> State {
        let settings = Settings {
            cluster_id: self.cluster,
            epoch: self.at.0,
            feature_level: self.feature_level,
            index: self.at.1,
            at_ms: self.at_ms,
            extension: SettingsExtension {
                time_corrections: self.time_corrections.clone(),
                roles: self.roles.clone(),
                ..SettingsExtension::default()
            },
            ..Settings::default()
        };
        let mut records = State { settings, machines: previous.machines.clone(), ..State::default() };
        let ids: BTreeSet<MachineId> = self.machines.iter().map(|machine| machine.id).collect();
        previous.machines.keys().filter(|id| !ids.contains(*id)).for_each(|id| drop(records.machines.remove(id)));
        for machine in self.machines.iter().filter(|it| previous.machines.get(&it.id) != Some(*it)) {
            records.machines.insert(machine.id, machine.clone());
        }
        records.nodes.extend(self.node.iter().map(|node| (node.id, node.clone())));
        records.networks.extend(self.networks.iter().map(|view| (view.network.vni, view.network.clone())));
        records.volumes.extend(self.volumes.iter().map(|volume| (volume.id, volume.clone())));
        previous.with_delta(&StateDelta::between(previous, &records))
    }
}

/// Iterates over the concatenated frames in a byte slice.
pub(crate) struct Frames<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Frames<'a> {
    type Item = Result<&'a [u8], WireError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let rest = std::mem::take(&mut self.0);
        let Some(head) = rest.first_chunk::<HEADER_BYTES>() else {
            return Some(Err(WireError::Truncated { have: rest.len(), need: HEADER_BYTES }));
        };
        match wire::frame_bytes(head) {
            Ok(length) if length <= rest.len() => {
                let (frame, rest) = rest.split_at(length);
                self.0 = rest;
                Some(Ok(frame))
            }
            Ok(length) => Some(Err(WireError::Truncated { have: rest.len(), need: length })),
            Err(error) => Some(Err(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::Code;
    use fabric::model::{Attachment, MachineOptions, MachineSpec, SERVICE_LABEL, ServiceSpecUpdate};

    use super::*;
    use crate::command::{Command, ServiceCommand};
    use crate::state::tests::*;

    #[test]
    fn view_includes_every_port_kind() {
        let mut world = World::at_level(FEATURE_LEVEL);
        let port = Publish { ip: None, host_port: 53, machine_port: 53 };
        let other = Publish { host_port: 80, ..port };
        let options =
            MachineOptions { publish_udp: vec![port], publish_proxy: vec![other], ..MachineOptions::default() };
        world.run(1, MachineSpec { publish: vec![port], options, ..spec(GIB) }, 2);
        let view = FeedView::from_state(&world.state, node_id(3), (1, 9), vec![]);
        let expected = |(kind, port)| PublishedPort { port, machine: machine_id(1), node: Some(node_id(2)), kind };
        let all = [(PortKind::Tcp, port), (PortKind::Proxy, other), (PortKind::Udp, port)];
        assert_eq!(view.published_ports, all.map(expected));
        assert_eq!(FeedView::decode((view.at, view.at_ms), &view.encode()), Ok(view));
    }

    #[test]
    fn view_includes_service_addresses() {
        let mut world = World::at_level(FEATURE_LEVEL);
        let (tenant, subnets) = (name("default"), vec!["10.0.0.0/24".parse().unwrap()]);
        world.ok(Command::CreateNetwork { tenant, name: name("lan"), subnets, mtu: None, firewall: vec![] });
        let networks = vec![Attachment { network: name("lan"), addresses: vec![] }];
        world.run(1, MachineSpec { networks: networks.clone(), ..spec(GIB) }, 2);
        let mut spec = service_spec(1);
        spec.machine.networks = networks;
        world.ok(service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
        let view = FeedView::from_state(&world.state, node_id(2), (1, 9), vec![]);
        let [NetworkService { name, labels, addresses }] = &view.networks[0].services[..] else { panic!("{view:?}") };
        assert_eq!((name.as_str(), labels[SERVICE_LABEL].as_str(), addresses.len()), ("web", "web", 1));
        assert_eq!(FeedView::decode((view.at, view.at_ms), &view.encode()), Ok(view));
    }

    #[test]
    fn view_from_a_newer_binary_reports_its_feature_level() {
        let newer = FeedView { feature_level: FEATURE_LEVEL + 1, ..FeedView::default() };
        let unknown = wire::encode(&fabric::Refusal::new(Code::from("a"), "record of then"));
        let view = FeedView::decode(((1, 9), 5), &[newer.encode(), unknown].concat());
        assert_eq!(view, Ok(FeedView { at: (1, 9), at_ms: 5, ..newer }));
    }
}

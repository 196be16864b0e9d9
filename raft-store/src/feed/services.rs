//! The services that have addresses of their own in a network. Each node of the network leads these to machines.

use std::net::IpAddr;

use fabric::model::{Labels, Name, NetworkRecord, ServiceRecord};
use fabric::records;
use fabric::wire;
use rkyv::{Archive, Deserialize, Serialize};

use crate::state::State;

/// A service with addresses of its own in a network.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NetworkServiceV1 {
    /// Its name, unique within the network's tenant.
    pub name: Name,
    /// Labels of its machines, which have its other names.
    pub labels: Labels,
    /// Its addresses in the network, one for each subnet.
    pub addresses: Vec<IpAddr>,
}
/// Current version of such a service.
pub type NetworkService = NetworkServiceV1;

/// Such services, at most as many as fit into a frame.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct NetworkServicesV1(pub(super) Vec<NetworkServiceV1>);

/// Number of services in a frame. Each has at most `LABELS_MAX` labels of some hundred bytes, so that they fit.
const SERVICES_PER_FRAME: usize = 256;

records!(NetworkServicesV1 = (564, 1));

/// The services with addresses in a network whose machines are to join it, or are still in it after an update.
pub(super) fn network_services(state: &State, network: &NetworkRecord) -> Vec<NetworkService> {
    let is_attached = |service: &&ServiceRecord| {
        let joins = service.spec.machine.networks.iter().any(|attachment| attachment.network == network.name);
        let mut machines = service.members.keys().filter_map(|id| state.machines.get(id));
        joins || machines.any(|machine| machine.interfaces.iter().any(|interface| interface.vni == network.vni))
    };
    let served = |service: &ServiceRecord| NetworkService {
        name: service.name.clone(),
        labels: service.spec.machine.labels.clone(),
        addresses: service.options.addresses.get(&network.vni).cloned().unwrap_or_default(),
    };
    state.services_in(network.vni).filter(is_attached).map(served).collect()
}

/// The services as frames.
pub(super) fn encode(services: &[NetworkService]) -> impl Iterator<Item = Vec<u8>> {
    services.chunks(SERVICES_PER_FRAME).map(|batch| wire::encode(&NetworkServicesV1(batch.to_vec())))
}

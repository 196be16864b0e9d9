//! Services with virtual addresses in a network. Each node forwards these addresses to the service's machines.

use std::net::IpAddr;

use fabric::model::{Labels, Name, NetworkRecord, ServiceRecord};
use fabric::{records, wire};
use rkyv::{Archive, Deserialize, Serialize};

use crate::state::State;

/// A service with addresses of its own in a network.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NetworkServiceV1 {
    /// Unique within the network's tenant.
    pub name: Name,
    /// Labels of the service's machines. The service's aliases are stored as labels too.
    pub labels: Labels,
    /// One address per subnet.
    pub addresses: Vec<IpAddr>,
}
pub type NetworkService = NetworkServiceV1;

/// One frame of services.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct NetworkServicesV1(pub(super) Vec<NetworkServiceV1>);

/// Sized so that a frame fits even if each service has `LABELS_MAX` labels of a few hundred bytes.
const SERVICES_PER_FRAME: usize = 256;

records!(NetworkServicesV1 = (564, 1));

impl NetworkServiceV1 {
    /// Returns `None` unless the service has addresses in `network` and is attached to it, either by its spec or by
    /// machines that an update has not replaced yet.
    pub(crate) fn of(state: &State, service: &ServiceRecord, network: &NetworkRecord) -> Option<Self> {
        let addresses = service.options.addresses.get(&network.vni).filter(|addresses| !addresses.is_empty())?;
        let mut machines = service.members.keys().filter_map(|id| state.machines.get(id));
        let is_attached = service.spec.machine.networks.iter().any(|attachment| attachment.network == network.name)
            || machines.any(|machine| machine.interfaces.iter().any(|interface| interface.vni == network.vni));
        is_attached.then(|| NetworkService {
            name: service.name.clone(),
            labels: service.spec.machine.labels.clone(),
            addresses: addresses.clone(),
        })
    }
}

pub(super) fn encode(services: &[NetworkService]) -> impl Iterator<Item = Vec<u8>> {
    services.chunks(SERVICES_PER_FRAME).map(|batch| wire::encode(&NetworkServicesV1(batch.to_vec())))
}

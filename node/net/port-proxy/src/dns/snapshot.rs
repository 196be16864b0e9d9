//! The DNS names of a node's networks at one time. Pure.

use std::net::IpAddr;
use std::sync::Arc;

use fabric::model::{Subnet, Vni};
use netvirt::dns::{DnsZone, Hosts};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub struct NameSnapshot {
    pub networks: Vec<NetworkNames>,
    /// The interfaces of each local machine that has several. Such a machine resolves the names of all its networks.
    pub multihomed: Vec<Vec<(Vni, IpAddr)>>,
}

/// The names of a network and its peers.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct NetworkNames {
    pub vni: Vni,
    pub tenant: String,
    pub subnets: Vec<Subnet>,
    /// Sorted by name.
    pub addresses: Vec<(String, Vec<IpAddr>)>,
    /// Sorted by address.
    pub names: Vec<(IpAddr, String)>,
    /// See [`Hosts::is_isolated`].
    pub is_isolated: bool,
}

#[derive(Debug)]
struct SnapshotHosts {
    snapshot: Arc<NameSnapshot>,
    vni: Vni,
}

impl NameSnapshot {
    fn network(&self, vni: Vni) -> Option<&NetworkNames> {
        self.networks.iter().find(|network| network.vni == vni)
    }

    pub fn zone(self: &Arc<Self>, vni: Vni) -> Option<DnsZone> {
        let (network, hosts) = (self.network(vni)?, Arc::new(SnapshotHosts { snapshot: self.clone(), vni }));
        Some(DnsZone { tenant: network.tenant.clone(), subnets: network.subnets.clone(), hosts })
    }
}

impl SnapshotHosts {
    /// In order of precedence.
    fn visible_to(&self, client: IpAddr) -> impl Iterator<Item = &NetworkNames> {
        let interfaces = self.snapshot.multihomed.iter().find(|it| it.contains(&(self.vni, client)));
        let others = interfaces.into_iter().flatten().rev().map(|(other, _)| *other);
        [self.vni].into_iter().chain(others).filter_map(move |vni| self.snapshot.network(vni))
    }
}

impl Hosts for SnapshotHosts {
    fn addresses(&self, client: IpAddr, name: &str) -> Option<Vec<IpAddr>> {
        self.visible_to(client).find_map(|network| {
            let at = network.addresses.binary_search_by(|(own, _)| own.as_str().cmp(name)).ok()?;
            Some(network.addresses[at].1.clone())
        })
    }

    fn name_at(&self, client: IpAddr, address: IpAddr) -> Option<String> {
        self.visible_to(client).find_map(|network| {
            let at = network.names.binary_search_by_key(&address, |(own, _)| *own).ok()?;
            Some(network.names[at].1.clone())
        })
    }

    fn is_isolated(&self) -> bool {
        self.snapshot.network(self.vni).is_some_and(|network| network.is_isolated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_another_network_resolve_only_for_its_members() {
        let [own, other] = [1, 2].map(|number| Vni::new(number).unwrap());
        let [member, stranger, db] = [2_u8, 3, 4].map(|host| IpAddr::from([10, 0, 0, host]));
        let empty = |vni| NetworkNames {
            vni,
            tenant: "acme".into(),
            subnets: vec![],
            addresses: vec![],
            names: vec![],
            is_isolated: false,
        };
        let (addresses, names) = (vec![("db".to_owned(), vec![db])], vec![(db, "db".to_owned())]);
        let networks = vec![empty(own), NetworkNames { addresses, names, ..empty(other) }];
        let snapshot = Arc::new(NameSnapshot { networks, multihomed: vec![vec![(own, member), (other, stranger)]] });
        let hosts = snapshot.zone(own).unwrap().hosts;
        assert_eq!((hosts.addresses(member, "db"), hosts.name_at(member, db)), (Some(vec![db]), Some("db".into())));
        assert_eq!((hosts.addresses(stranger, "db"), hosts.name_at(stranger, db)), (None, None));
    }
}

//! Interfaces, addresses and routes of a namespace, by `rtnetlink(7)`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};

use fabric::model::{Mac, Subnet};
use futures_util::TryStreamExt;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{
    BridgeMulticastRouterType, InfoBridgePort, LinkAttribute, LinkMessage, MacVlanMode,
};
use rtnetlink::packet_route::neighbour::{NeighbourFlags, NeighbourState};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use rtnetlink::{Error, Handle, LinkBridge, LinkBridgePort, LinkMacVlan, LinkUnspec, LinkVeth, RouteMessageBuilder};
use tokio_util::task::AbortOnDropHandle;

use super::{SwitchError, kernel, speaks};
use crate::limits::GROUPS_MAX;
use crate::netns::Netns;

/// A netlink connection to one namespace, which lives at least as long.
#[derive(Debug)]
pub(super) struct Links {
    handle: Handle,
    _connection: AbortOnDropHandle<()>,
}

fn refused(what: impl Into<String>) -> impl FnOnce(Error) -> SwitchError {
    |source| SwitchError::Links { what: what.into(), source }
}

/// Whether the error says that the object exists already.
fn is_there(error: &Error) -> bool {
    matches!(error, Error::NetlinkError(error) if error.raw_code() == -libc::EEXIST)
}

/// Whether the error says that there is no such interface.
fn is_absent(error: &Error) -> bool {
    matches!(error, Error::NetlinkError(error) if error.raw_code() == -libc::ENODEV)
}

/// The length of the prefix that means a single address.
fn whole(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

impl Links {
    pub(super) fn inside(namespace: &Netns) -> Result<Self, SwitchError> {
        let made = namespace.within(rtnetlink::new_connection).map_err(kernel("asking the kernel for interfaces"))?;
        let (connection, handle, _) = made;
        Ok(Links { handle, _connection: AbortOnDropHandle::new(tokio::spawn(connection)) })
    }

    /// The index of the interface with this name, if there is one.
    pub(super) async fn index(&self, name: &str) -> Result<Option<u32>, SwitchError> {
        let links = self.handle.link().get().match_name(name.to_owned()).execute();
        match std::pin::pin!(links).try_next().await {
            Ok(found) => Ok(found.map(|link| link.header.index)),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(refused(format!("looking for {name}"))(error)),
        }
    }

    /// The hardware address of the interface with this name, if there is one.
    pub(super) async fn address(&self, name: &str) -> Result<Option<Vec<u8>>, SwitchError> {
        let links = self.handle.link().get().match_name(name.to_owned()).execute();
        let address = |it| if let LinkAttribute::Address(address) = it { Some(address) } else { None };
        match std::pin::pin!(links).try_next().await {
            Ok(found) => Ok(found.and_then(|link| link.attributes.into_iter().find_map(address))),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(refused(format!("looking for {name}"))(error)),
        }
    }

    pub(super) async fn names(&self) -> Result<Vec<String>, SwitchError> {
        let links: Vec<_> =
            self.handle.link().get().execute().try_collect().await.map_err(refused("listing interfaces"))?;
        let name = |link: LinkMessage| {
            link.attributes
                .into_iter()
                .find_map(|it| if let LinkAttribute::IfName(name) = it { Some(name) } else { None })
        };
        let mut names: Vec<String> = links.into_iter().filter_map(name).collect();
        names.sort();
        Ok(names)
    }

    /// Packets that an interface should have sent and has dropped.
    pub(super) async fn dropped(&self, name: &str) -> Result<u64, SwitchError> {
        let links = self.handle.link().get().match_name(name.to_owned()).execute();
        let link = std::pin::pin!(links).try_next().await.map_err(refused(format!("looking at {name}")))?;
        let counts = link.into_iter().flat_map(|link| link.attributes);
        Ok(counts.map(|it| if let LinkAttribute::Stats64(counts) = it { counts.tx_dropped } else { 0 }).sum())
    }

    async fn existing(&self, name: &str) -> Result<u32, SwitchError> {
        self.index(name).await?.ok_or_else(|| SwitchError::Missing { name: name.to_owned() })
    }

    async fn set(&self, what: &str, link: LinkMessage) -> Result<(), SwitchError> {
        self.handle.link().set(link).execute().await.map_err(refused(what))
    }

    /// Makes a bridge that forwards multicast only to ports that want it (RFC 4541). The bridge itself sends the membership
    /// queries, since no router does.
    pub(super) async fn make_bridge(&self, name: &str, mac: Mac) -> Result<(), SwitchError> {
        let bridge = LinkBridge::new(name).mcast_querier(true).mcast_query_use_ifaddr(true);
        let bridge = bridge.address(mac.0.to_vec()).down().build();
        self.handle.link().add(bridge).execute().await.map_err(refused("making the bridge"))
    }

    /// Has an interface take frames for other addresses, too.
    pub(super) async fn take_all(&self, name: &str) -> Result<(), SwitchError> {
        let link = LinkUnspec::new_with_index(self.existing(name).await?).promiscuous(true).build();
        self.set("having an interface take all frames", link).await
    }

    /// Makes a pair of interfaces: `name` here, and `end` in another namespace.
    pub(super) async fn make_pair(&self, name: &str, end: &str, other: &Netns) -> Result<(), SwitchError> {
        let pair = LinkVeth::new(name, end).build();
        self.handle.link().add(pair).execute().await.map_err(refused(format!("making the interface {name}")))?;
        self.hand_over(end, other).await
    }

    /// Makes a further card `end` on the LAN at the interface `parent`, in another namespace.
    pub(super) async fn make_card(&self, parent: u32, end: &str, other: &Netns) -> Result<(), SwitchError> {
        let card = LinkMacVlan::new(end, parent, MacVlanMode::Bridge).down().build();
        self.handle.link().add(card).execute().await.map_err(refused("making a card on the LAN (macvlan)"))?;
        self.hand_over(end, other).await
    }

    async fn hand_over(&self, end: &str, other: &Netns) -> Result<(), SwitchError> {
        let index = self.existing(end).await?;
        let moved = LinkUnspec::new_with_index(index).setns_by_fd(other.as_fd().as_raw_fd()).build();
        self.set("moving an interface into a machine", moved).await
    }

    /// Renames an interface and sets its hardware address.
    pub(super) async fn rename(&self, from: &str, to: &str, mac: Mac) -> Result<(), SwitchError> {
        let index = self.existing(from).await?;
        let link = LinkUnspec::new_with_index(index).name(to).address(mac.0.to_vec()).build();
        self.set("naming a machine's interface", link).await
    }

    /// Brings an interface up with these addresses.
    pub(super) async fn bring_up(
        &self,
        name: &str,
        mtu: u16,
        addresses: impl Iterator<Item = (IpAddr, u8)>,
    ) -> Result<(), SwitchError> {
        let index = self.existing(name).await?;
        self.set("bringing an interface up", LinkUnspec::new_with_index(index).mtu(mtu.into()).up().build()).await?;
        for (address, prefix) in addresses.filter(|(address, _)| speaks(address)) {
            let added = self.handle.address().add(index, address, prefix).execute().await;
            match added {
                Err(error) if !is_there(&error) => return Err(refused(format!("giving {name} {address}"))(error)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Gives an interface these single addresses, beside those of its subnets, and takes away all other single ones.
    pub(super) async fn hold(&self, name: &str, addresses: &BTreeSet<IpAddr>) -> Result<(), SwitchError> {
        let index = self.existing(name).await?;
        let known = self.handle.address().get().set_link_index_filter(index).execute();
        let known: Vec<AddressMessage> = known.try_collect().await.map_err(refused("listing addresses"))?;
        let mut missing: BTreeSet<IpAddr> = addresses.iter().copied().filter(speaks).collect();
        for message in known {
            let address = |it: &AddressAttribute| if let AddressAttribute::Address(ip) = it { Some(*ip) } else { None };
            let Some(address) = message.attributes.iter().find_map(address) else { continue };
            if message.header.prefix_len == whole(address) && !missing.remove(&address) {
                let removed = self.handle.address().del(message).execute().await;
                removed.map_err(refused(format!("taking {address} from {name}")))?;
            }
        }
        for address in missing {
            let added = self.handle.address().add(index, address, whole(address)).execute().await;
            added.map_err(refused(format!("giving {name} {address}")))?;
        }
        Ok(())
    }

    /// Has a port of a bridge send frames back to where they came from: a service may lead a machine to itself.
    pub(super) async fn reflect(&self, name: &str) -> Result<(), SwitchError> {
        let port = LinkBridgePort::new(self.existing(name).await?).hairpin(true).build();
        self.handle.link().set_port(port).execute().await.map_err(refused("having a port of the bridge reflect"))
    }

    /// Makes an interface a port of a bridge, without address learning. `leads_on` says that more machines are behind it:
    /// then it also gets all multicast, and frames for addresses that the bridge does not know.
    pub(super) async fn plug(&self, name: &str, bridge: &str, mtu: u16, leads_on: bool) -> Result<(), SwitchError> {
        let (index, bridge) = (self.existing(name).await?, self.existing(bridge).await?);
        let link = LinkUnspec::new_with_index(index).controller(bridge).mtu(mtu.into()).build();
        self.set("plugging an interface into the bridge", link).await?;
        let routes = if leads_on { BridgeMulticastRouterType::Permanent } else { BridgeMulticastRouterType::Disabled };
        let groups = InfoBridgePort::MulticastMaxGroups(if leads_on { 0 } else { GROUPS_MAX }); // 0 means no limit
        let port = LinkBridgePort::new(index).learning(false).flood(leads_on).hairpin(!leads_on).mcast_router(routes);
        let port = port.append_info_data(groups).build();
        self.handle.link().set_port(port).execute().await.map_err(refused("setting a port of the bridge"))?;
        self.set("bringing a port up", LinkUnspec::new_with_index(index).up().build()).await
    }

    /// Gives a port of a bridge all multicast, although it joins no groups.
    pub(super) async fn hear_all(&self, name: &str) -> Result<(), SwitchError> {
        let port = LinkBridgePort::new(self.existing(name).await?).mcast_router(BridgeMulticastRouterType::Permanent);
        self.handle.link().set_port(port.build()).execute().await.map_err(refused("setting a port of the bridge"))
    }

    /// Routes these subnets to an interface, and removes the routes that earlier calls have made for others.
    pub(super) async fn route_on(&self, name: &str, subnets: &[Subnet]) -> Result<(), SwitchError> {
        let index = self.existing(name).await?;
        let mut missing: Vec<Subnet> = subnets.iter().copied().filter(|subnet| speaks(&subnet.base())).collect();
        let known = self.handle.route().get(RouteMessageBuilder::<IpAddr>::new().build()).execute();
        let known: Vec<RouteMessage> = known.try_collect().await.map_err(refused("listing routes"))?;
        for route in known.into_iter().filter(|route| route.header.protocol == RouteProtocol::Static) {
            let target = route.attributes.iter().find_map(|it| match it {
                RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
                RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
                _ => None,
            });
            let Some(target) = target.filter(|_| route.attributes.contains(&RouteAttribute::Oif(index))) else {
                continue;
            };
            let subnet = Subnet::around(target, route.header.destination_prefix_length);
            missing.retain(|other| *other != subnet);
            if !subnets.contains(&subnet) {
                self.handle
                    .route()
                    .del(route)
                    .execute()
                    .await
                    .map_err(refused(format!("ending the route to {subnet}")))?;
            }
        }
        for subnet in missing {
            let route = match subnet.base() {
                IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new()
                    .destination_prefix(ip, subnet.prefix())
                    .output_interface(index)
                    .build(),
                IpAddr::V6(ip) => RouteMessageBuilder::<std::net::Ipv6Addr>::new()
                    .destination_prefix(ip, subnet.prefix())
                    .output_interface(index)
                    .build(),
            };
            self.handle.route().add(route).execute().await.map_err(refused(format!("routing to {subnet}")))?;
        }
        Ok(())
    }

    /// Tells the bridge behind which port a hardware address is.
    pub(super) async fn place(&self, port: &str, mac: Mac) -> Result<(), SwitchError> {
        let index = self.existing(port).await?;
        let entry = self.handle.neighbours().add_bridge(index, &mac.0);
        let entry = entry.state(NeighbourState::Noarp).flags(NeighbourFlags::Controller).replace();
        entry.execute().await.map_err(refused(format!("placing {mac} at {port}")))
    }

    /// Sets the default routes by these gateways.
    pub(super) async fn route_by(&self, name: &str, gateways: impl Iterator<Item = IpAddr>) -> Result<(), SwitchError> {
        let index = self.existing(name).await?;
        for gateway in gateways.filter(speaks) {
            let route = match gateway {
                IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new().gateway(ip).output_interface(index).build(),
                IpAddr::V6(ip) => {
                    RouteMessageBuilder::<std::net::Ipv6Addr>::new().gateway(ip).output_interface(index).build()
                }
            };
            match self.handle.route().add(route).execute().await {
                Err(error) if !is_there(&error) => return Err(refused(format!("routing by {gateway}"))(error)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Leads packets for one address to a gateway, even if the address is one of the loopback. They are sent from `own`.
    pub(super) async fn lead(
        &self,
        name: &str,
        to: Ipv4Addr,
        gateway: Ipv4Addr,
        own: Ipv4Addr,
    ) -> Result<(), SwitchError> {
        // In this table, which the kernel reads first, all addresses of the loopback are the machine's own.
        let route = RouteMessageBuilder::<Ipv4Addr>::new().table_id(libc::RT_TABLE_LOCAL.into());
        let route = route.destination_prefix(to, 32).gateway(gateway).pref_source(own);
        let route = route.output_interface(self.existing(name).await?).build();
        match self.handle.route().add(route).execute().await {
            Err(error) if !is_there(&error) => Err(refused(format!("routing {to} by {gateway}"))(error)),
            _ => Ok(()),
        }
    }

    /// Removes an interface if it exists.
    pub(super) async fn remove(&self, name: &str) -> Result<(), SwitchError> {
        let Some(index) = self.index(name).await? else { return Ok(()) };
        match self.handle.link().del(index).execute().await {
            Err(error) if !is_absent(&error) => Err(refused(format!("removing {name}"))(error)),
            _ => Ok(()),
        }
    }
}

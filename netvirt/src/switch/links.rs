//! Manages a namespace's interfaces, addresses and routes through `rtnetlink(7)`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};

use fabric::model::{Mac, Subnet};
use futures_util::{FutureExt, Stream, TryStreamExt};
use libc::NETLINK_ROUTE;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{
    BridgeMulticastRouterType, InfoBridgePort, InfoData, InfoVeth, LinkAttribute, LinkFlags, LinkMessage, MacVlanMode,
};
use rtnetlink::packet_route::neighbour::{NeighbourFlags, NeighbourState};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteNextHopAttribute, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::RuleAttribute;
use rtnetlink::{
    Error, Handle, LinkBridge, LinkBridgePort, LinkMacVlan, LinkUnspec, LinkVeth, NeighbourMessageBuilder,
    RouteMessageBuilder, RuleMessageBuilder,
};
use tokio_util::task::AbortOnDropHandle;

use super::netlink::Netlink;
use super::{SwitchError, is_family_supported, kernel_error};
use crate::limits::MULTICAST_GROUPS_MAX;
use crate::netns::Netns;

/// A netlink connection to one namespace, which it keeps alive.
#[derive(Debug)]
pub(super) struct Links {
    handle: Handle,
    namespace: Netns,
    _connection: AbortOnDropHandle<()>,
}

const DUMP_ATTEMPTS_MAX: usize = 20;

/// The MAC of both ends of a point-to-point pair. Without ARP, an interface addresses frames to its own MAC.
const POINT_TO_POINT_MAC: Mac = Mac([0x02, b's', b'n', 0, 0, 3]);

/// A route on a point-to-point pair.
#[derive(Debug, Clone, Copy)]
pub(super) enum Route {
    /// The address is at the other end.
    Peer,
    /// The address is at this end.
    Local,
    /// All addresses of its IP version are at the other end.
    Default { table: u32 },
}

fn family_of(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

fn netlink_error(what: impl Into<String>) -> impl FnOnce(Error) -> SwitchError {
    |source| SwitchError::Netlink { what: what.into(), source }
}

/// Like [`netlink_error`], for creating an interface whose driver is `module`.
fn create_error(module: &'static str, name: &str) -> impl FnOnce(Error) -> SwitchError {
    move |source| match &source {
        Error::NetlinkError(error) if error.code == -libc::EOPNOTSUPP => SwitchError::MissingModule(module),
        _ => SwitchError::Netlink { what: format!("create {module} interface {name}"), source },
    }
}

fn already_exists(error: &Error) -> bool {
    matches!(error, Error::NetlinkError(error) if error.code == -libc::EEXIST)
}

fn is_no_device(error: &Error) -> bool {
    matches!(error, Error::NetlinkError(error) if error.code == -libc::ENODEV)
}

/// Lists objects, and starts again if a concurrent change interrupts the listing.
async fn dump<T, S: Stream<Item = Result<T, Error>>>(what: &str, start: impl Fn() -> S) -> Result<Vec<T>, SwitchError> {
    for _ in 1..DUMP_ATTEMPTS_MAX {
        match start().try_collect().await {
            Err(Error::IncompleteDump) => {}
            result => return result.map_err(netlink_error(what)),
        }
    }
    start().try_collect().await.map_err(netlink_error(what))
}

/// The prefix length of a single address.
fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

impl Links {
    pub(super) fn connect(namespace: &Netns) -> Result<Self, SwitchError> {
        let opened = namespace.within(rtnetlink::new_connection).map_err(kernel_error("open a netlink socket"))?;
        let (connection, handle, _) = opened;
        let namespace = namespace.try_clone().map_err(kernel_error("open a network namespace"))?;
        Ok(Links { handle, namespace, _connection: AbortOnDropHandle::new(tokio::spawn(connection.map(drop))) })
    }

    /// The index of the interface with this name, if there is one.
    pub(super) async fn index(&self, name: &str) -> Result<Option<u32>, SwitchError> {
        let links = self.handle.link().dump().match_name(name.to_owned()).execute();
        match std::pin::pin!(links).try_next().await {
            Ok(found) => Ok(found.map(|link| link.header.index)),
            Err(error) if is_no_device(&error) => Ok(None),
            Err(error) => Err(netlink_error(format!("look up interface {name}"))(error)),
        }
    }

    /// The hardware address of the interface with this name, if there is one.
    pub(super) async fn mac_address(&self, name: &str) -> Result<Option<Vec<u8>>, SwitchError> {
        let links = self.handle.link().dump().match_name(name.to_owned()).execute();
        let address = |it| if let LinkAttribute::Address(address) = it { Some(address) } else { None };
        match std::pin::pin!(links).try_next().await {
            Ok(found) => Ok(found.and_then(|link| link.attributes.into_iter().find_map(address))),
            Err(error) if is_no_device(&error) => Ok(None),
            Err(error) => Err(netlink_error(format!("look up interface {name}"))(error)),
        }
    }

    pub(super) async fn names(&self) -> Result<Vec<String>, SwitchError> {
        let links = dump("list interfaces", || self.handle.link().dump().execute()).await?;
        let name = |link: LinkMessage| {
            link.attributes
                .into_iter()
                .find_map(|it| if let LinkAttribute::IfName(name) = it { Some(name) } else { None })
        };
        let mut names: Vec<String> = links.into_iter().filter_map(name).collect();
        names.sort();
        Ok(names)
    }

    /// The number of packets that an interface dropped on transmit.
    pub(super) async fn tx_dropped(&self, name: &str) -> Result<u64, SwitchError> {
        let links = self.handle.link().dump().match_name(name.to_owned()).execute();
        let link = std::pin::pin!(links)
            .try_next()
            .await
            .map_err(netlink_error(format!("read statistics of interface {name}")))?;
        let counts = link.into_iter().flat_map(|link| link.attributes);
        Ok(counts.map(|it| if let LinkAttribute::Stats64(counts) = it { counts.tx_dropped } else { 0 }).sum())
    }

    pub(super) async fn require_index(&self, name: &str) -> Result<u32, SwitchError> {
        self.index(name).await?.ok_or_else(|| SwitchError::MissingInterface { name: name.to_owned() })
    }

    async fn set(&self, what: &str, link: LinkMessage) -> Result<(), SwitchError> {
        self.handle.link().set(link).execute().await.map_err(netlink_error(what))
    }

    /// Creates a bridge with multicast snooping (RFC 4541). The bridge acts as the querier, since there is no multicast
    /// router.
    pub(super) async fn create_bridge(&self, name: &str, mac: Mac) -> Result<(), SwitchError> {
        let bridge = LinkBridge::new(name).mcast_querier(true).mcast_query_use_ifaddr(true);
        let bridge = bridge.address(mac.0.to_vec()).down().build();
        self.handle.link().add(bridge).execute().await.map_err(create_error("bridge", name))
    }

    pub(super) async fn set_promiscuous(&self, name: &str) -> Result<(), SwitchError> {
        let link = LinkUnspec::new_with_ifindex(self.require_index(name).await?).promiscuous(true).build();
        self.set("enable promiscuous mode", link).await
    }

    /// Creates a veth pair with the interface `name` in this namespace and its peer `end` in `other`.
    pub(super) async fn create_veth(&self, name: &str, end: &str, other: &Links) -> Result<(), SwitchError> {
        // Create the peer in its namespace, since moving it there takes about 15 ms.
        let peer = LinkUnspec::new_with_name(end).setns_by_fd(other.namespace.as_fd().as_raw_fd()).build();
        let pair = LinkVeth::new(name, end).set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)])).build();
        self.handle.link().add(pair).execute().await.map_err(create_error("veth", name))?;
        if self.require_index(name).await? != other.require_index(end).await? {
            return Ok(());
        }
        // If both ends have the same index, the kernel may take a second to report their carrier.
        self.remove(name).await?;
        let pair = LinkVeth::new(name, end).build();
        self.handle.link().add(pair).execute().await.map_err(netlink_error(format!("create interface {name}")))?;
        self.move_to_namespace(end, &other.namespace).await
    }

    /// Like [`Links::create_veth`], for a pair that needs no address resolution.
    pub(super) async fn create_point_to_point(&self, name: &str, end: &str, other: &Netns) -> Result<(), SwitchError> {
        let mac = || POINT_TO_POINT_MAC.0.to_vec();
        let peer = LinkUnspec::new_with_name(end).address(mac()).arp(false).multicast(false);
        let peer = InfoData::Veth(vec![InfoVeth::Peer(peer.setns_by_fd(other.as_fd().as_raw_fd()).build())]);
        let pair = LinkVeth::new(name, end).address(mac()).arp(false).multicast(false).set_info_data(peer).build();
        self.handle.link().add(pair).execute().await.map_err(create_error("veth", name))
    }

    pub(super) async fn set_up(&self, name: &str, mtu: u16) -> Result<(), SwitchError> {
        self.set("bring up an interface", LinkUnspec::new_with_name(name).mtu(mtu.into()).up().build()).await
    }

    pub(super) async fn add_route(&self, name: &str, address: IpAddr, route: Route) -> Result<(), SwitchError> {
        let (table, scope, kind) = match route {
            Route::Peer => (libc::RT_TABLE_MAIN.into(), RouteScope::Link, RouteType::Unicast),
            Route::Local => (libc::RT_TABLE_LOCAL.into(), RouteScope::Host, RouteType::Local),
            Route::Default { table } => (table, RouteScope::Link, RouteType::Unicast),
        };
        let index = self.require_index(name).await?;
        let builder = RouteMessageBuilder::<IpAddr>::new_static().output_interface(index);
        let mut message = builder.table_id(table).scope(scope).kind(kind).build();
        message.header.address_family = family_of(address);
        if !matches!(route, Route::Default { .. }) {
            message.header.destination_prefix_length = host_prefix(address);
            message.attributes.push(RouteAttribute::Destination(address.into()));
        }
        match self.handle.route().add(message).execute().await {
            Err(error) if !already_exists(&error) => Err(netlink_error(format!("add a route to {name}"))(error)),
            _ => Ok(()),
        }
    }

    /// Routes packets from `source`, and packets of its IP version with `mark`, by `table`.
    pub(super) async fn add_reply_rules(&self, source: IpAddr, mark: u32, table: u32) -> Result<(), SwitchError> {
        for (bits, selector) in [(host_prefix(source), RuleAttribute::Source(source)), (0, RuleAttribute::FwMark(mark))]
        {
            let mut rule = RuleMessageBuilder::<IpAddr>::new().table_id(table).priority(1).build();
            (rule.header.family, rule.header.src_len) = (family_of(source), bits);
            rule.attributes.push(selector);
            match self.handle.rule().add(rule).execute().await {
                Err(error) if !already_exists(&error) => return Err(netlink_error("add a routing rule")(error)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Creates the macvlan interface `end` on `parent`, in another namespace.
    pub(super) async fn create_macvlan(&self, parent: &str, end: &str, other: &Netns) -> Result<(), SwitchError> {
        let macvlan = LinkMacVlan::new(end, self.require_index(parent).await?, MacVlanMode::Bridge);
        let macvlan = macvlan.setns_by_fd(other.as_fd().as_raw_fd()).down().build();
        self.handle.link().add(macvlan).execute().await.map_err(|error| {
            let remedy = match &error {
                Error::NetlinkError(it) if it.code == -libc::EOPNOTSUPP => " (load the macvlan kernel module)",
                Error::NetlinkError(it) if it.code == -libc::EBUSY => " (attach to its bridge or bond instead)",
                _ => "",
            };
            netlink_error(format!("create a macvlan interface on {parent}{remedy}"))(error)
        })
    }

    async fn describe(&self, name: &str) -> Result<Option<LinkMessage>, SwitchError> {
        let mut links =
            std::pin::pin!(self.handle.link().dump().match_ifindex(self.require_index(name).await?).execute());
        links.try_next().await.map_err(netlink_error(format!("look up interface {name}")))
    }

    pub(super) async fn has_carrier(&self, name: &str) -> Result<bool, SwitchError> {
        Ok(self.describe(name).await?.is_some_and(|link| link.header.flags.contains(LinkFlags::LowerUp)))
    }

    pub(super) async fn mtu(&self, name: &str) -> Result<Option<u32>, SwitchError> {
        let link = self.describe(name).await?;
        let mtu = |it| if let LinkAttribute::Mtu(mtu) = it { Some(mtu) } else { None };
        Ok(link.and_then(|link| link.attributes.into_iter().find_map(mtu)))
    }

    /// The gateways of the routes whose prefix has at most `prefix_max` bits.
    pub(super) async fn routers(&self, prefix_max: u8) -> Result<BTreeSet<IpAddr>, SwitchError> {
        // A host can have a million routes.
        let is_wide = |route: &RouteMessage| std::future::ready(route.header.destination_prefix_length <= prefix_max);
        let routes = dump("list routes", || self.handle.route().dump().execute().try_filter(is_wide)).await?;
        let mut routers = BTreeSet::new();
        for attribute in routes.iter().flat_map(|route| &route.attributes) {
            match attribute {
                RouteAttribute::Gateway(address) => routers.extend(ip_of(address)),
                RouteAttribute::MultiPath(hops) => {
                    let gateway =
                        |it: &_| if let RouteNextHopAttribute::Gateway(address) = it { ip_of(address) } else { None };
                    routers.extend(hops.iter().flat_map(|hop| &hop.attributes).filter_map(gateway));
                }
                _ => {}
            }
        }
        Ok(routers)
    }

    async fn move_to_namespace(&self, end: &str, other: &Netns) -> Result<(), SwitchError> {
        let index = self.require_index(end).await?;
        let moved = LinkUnspec::new_with_ifindex(index).setns_by_fd(other.as_fd().as_raw_fd()).build();
        self.set("move an interface to another network namespace", moved).await
    }

    /// Renames an interface and sets its hardware address.
    pub(super) async fn rename(&self, from: &str, to: &str, mac: Mac) -> Result<(), SwitchError> {
        let index = self.require_index(from).await?;
        let link = LinkUnspec::new_with_ifindex(index).name(to).address(mac.0.to_vec()).build();
        self.set("rename the machine's interface", link).await
    }

    /// Brings an interface up with these addresses.
    pub(super) async fn bring_up(
        &self,
        name: &str,
        mtu: u16,
        addresses: impl Iterator<Item = (IpAddr, u8)>,
    ) -> Result<(), SwitchError> {
        let index = self.require_index(name).await?;
        self.set("bring up an interface", LinkUnspec::new_with_ifindex(index).mtu(mtu.into()).up().build()).await?;
        for (address, prefix) in addresses.filter(|(address, _)| is_family_supported(address)) {
            let added = self.handle.address().add_ip(index, address, prefix).execute().await;
            match added {
                Err(error) if !already_exists(&error) => {
                    return Err(netlink_error(format!("add address {address} to interface {name}"))(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Sets an interface's /32 and /128 addresses to exactly `addresses`. Subnet addresses are left alone.
    pub(super) async fn set_host_addresses(&self, name: &str, addresses: &BTreeSet<IpAddr>) -> Result<(), SwitchError> {
        let index = self.require_index(name).await?;
        let current = dump("list addresses", || self.handle.address().dump().match_ifindex(index).execute()).await?;
        let mut missing: BTreeSet<IpAddr> = addresses.iter().copied().filter(is_family_supported).collect();
        for message in current {
            let address = |it: &AddressAttribute| if let AddressAttribute::Address(ip) = it { Some(*ip) } else { None };
            let Some(address) = message.attributes.iter().find_map(address) else { continue };
            if message.header.prefix_len == host_prefix(address) && !missing.remove(&address) {
                let removed = self.handle.address().del(message).execute().await;
                removed.map_err(netlink_error(format!("remove address {address} from interface {name}")))?;
            }
        }
        for address in missing {
            let added = self.handle.address().add_ip(index, address, host_prefix(address)).execute().await;
            added.map_err(netlink_error(format!("add address {address} to interface {name}")))?;
        }
        Ok(())
    }

    /// Adds or removes one /32 or /128 address.
    pub(super) async fn set_host_address(&self, name: &str, address: IpAddr, add: bool) -> Result<(), SwitchError> {
        if !is_family_supported(&address) {
            return Ok(());
        }
        let index = self.require_index(name).await?;
        let result = match add {
            true => self.handle.address().add_ip(index, address, host_prefix(address)).execute().await,
            false => self.handle.address().del_ip(index, address, host_prefix(address)).execute().await,
        };
        result.map_err(netlink_error(format!("change address {address} of interface {name}")))
    }

    /// Enables hairpin mode on a bridge port, since a service may route a machine to itself.
    pub(super) async fn enable_hairpin(&self, name: &str) -> Result<(), SwitchError> {
        let port = LinkBridgePort::new(self.require_index(name).await?).hairpin(true).build();
        self.handle.link().set_port(port).execute().await.map_err(netlink_error("enable hairpin mode on a bridge port"))
    }

    /// Adds an interface to a bridge with address learning disabled. An uplink has more machines behind it, so it also
    /// receives all multicast and unknown unicast.
    pub(super) async fn add_to_bridge(
        &self,
        name: &str,
        bridge: &str,
        mtu: u16,
        is_uplink: bool,
    ) -> Result<(), SwitchError> {
        let (index, bridge) = (self.require_index(name).await?, self.require_index(bridge).await?);
        let link = LinkUnspec::new_with_ifindex(index).controller(bridge).mtu(mtu.into()).build();
        self.set("add an interface to the bridge", link).await?;
        let router_type =
            if is_uplink { BridgeMulticastRouterType::Permanent } else { BridgeMulticastRouterType::Disabled };
        let groups = InfoBridgePort::MulticastMaxGroups(if is_uplink { 0 } else { MULTICAST_GROUPS_MAX }); // 0 means no limit
        let port =
            LinkBridgePort::new(index).learning(false).flood(is_uplink).hairpin(!is_uplink).mcast_router(router_type);
        let port = port.append_info_data(groups).build();
        self.handle.link().set_port(port).execute().await.map_err(netlink_error("configure a bridge port"))?;
        self.set("bring up a bridge port", LinkUnspec::new_with_ifindex(index).up().build()).await
    }

    /// Forwards all multicast to a bridge port, even though it joins no groups.
    pub(super) async fn receive_all_multicast(&self, name: &str) -> Result<(), SwitchError> {
        let port =
            LinkBridgePort::new(self.require_index(name).await?).mcast_router(BridgeMulticastRouterType::Permanent);
        self.handle.link().set_port(port.build()).execute().await.map_err(netlink_error("configure a bridge port"))
    }

    /// Routes exactly these subnets to an interface, removing routes left by earlier calls.
    pub(super) async fn set_routes(&self, name: &str, subnets: &[Subnet]) -> Result<(), SwitchError> {
        let index = self.require_index(name).await?;
        let mut missing: Vec<Subnet> =
            subnets.iter().copied().filter(|subnet| is_family_supported(&subnet.base())).collect();
        let current = dump("list routes", || self.handle.route().dump().execute()).await?;
        for route in current.into_iter().filter(|route| route.header.protocol == RouteProtocol::Static) {
            let target = route.attributes.iter().find_map(|it| match it {
                RouteAttribute::Destination(address) => ip_of(address),
                _ => None,
            });
            let Some(target) = target.filter(|_| route.attributes.contains(&RouteAttribute::Oif(index))) else {
                continue;
            };
            let subnet = Subnet::containing(target, route.header.destination_prefix_length);
            missing.retain(|other| *other != subnet);
            if !subnets.contains(&subnet) {
                self.handle
                    .route()
                    .del(route)
                    .execute()
                    .await
                    .map_err(netlink_error(format!("delete the route to {subnet}")))?;
            }
        }
        for subnet in missing {
            let route = match subnet.base() {
                IpAddr::V4(ip) => RouteMessageBuilder::<Ipv4Addr>::new_static()
                    .destination_prefix(ip, subnet.prefix())
                    .output_interface(index)
                    .build(),
                IpAddr::V6(ip) => RouteMessageBuilder::<std::net::Ipv6Addr>::new_static()
                    .destination_prefix(ip, subnet.prefix())
                    .output_interface(index)
                    .build(),
            };
            self.handle
                .route()
                .add(route)
                .execute()
                .await
                .map_err(netlink_error(format!("add a route to {subnet}")))?;
        }
        Ok(())
    }

    /// Adds a static forwarding entry that maps `mac` to a bridge port.
    pub(super) async fn add_fdb_entry(&self, port: &str, mac: Mac) -> Result<(), SwitchError> {
        let index = self.require_index(port).await?;
        let entry = NeighbourMessageBuilder::new().family(AddressFamily::Bridge).ifindex(index);
        let entry = entry.link_layer_address(&mac.0).state(NeighbourState::NoArp).flags(NeighbourFlags::Controller);
        let added = self.handle.neighbour().replace(entry.build()).execute().await;
        added.map_err(netlink_error(format!("add a forwarding entry for {mac} on port {port}")))
    }

    pub(super) async fn add_default_routes(
        &self,
        name: &str,
        gateways: impl Iterator<Item = IpAddr>,
    ) -> Result<(), SwitchError> {
        let index = self.require_index(name).await?;
        for gateway in gateways.filter(is_family_supported) {
            let route = match gateway {
                IpAddr::V4(ip) => {
                    RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(ip).output_interface(index).build()
                }
                IpAddr::V6(ip) => {
                    RouteMessageBuilder::<std::net::Ipv6Addr>::new_static().gateway(ip).output_interface(index).build()
                }
            };
            match self.handle.route().add(route).execute().await {
                Err(error) if !already_exists(&error) => {
                    return Err(netlink_error(format!("add a default route via {gateway}"))(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Adds a route to the single address `to` via `gateway`, with `source` as the source address. Works even if `to`
    /// is a loopback address.
    pub(super) async fn add_host_route(
        &self,
        name: &str,
        to: Ipv4Addr,
        gateway: Ipv4Addr,
        source: Ipv4Addr,
    ) -> Result<(), SwitchError> {
        // The route must be in the local table. The kernel consults that table first, and its 127.0.0.0/8 route would
        // otherwise win.
        let route = RouteMessageBuilder::<Ipv4Addr>::new_static().table_id(libc::RT_TABLE_LOCAL.into());
        let route = route.destination_prefix(to, 32).gateway(gateway).pref_source(source);
        let route = route.output_interface(self.require_index(name).await?).build();
        match self.handle.route().add(route).execute().await {
            Err(error) if !already_exists(&error) => {
                Err(netlink_error(format!("add a route to {to} via {gateway}"))(error))
            }
            _ => Ok(()),
        }
    }

    /// Removes an interface if it exists.
    pub(super) async fn remove(&self, name: &str) -> Result<(), SwitchError> {
        let Some(index) = self.index(name).await? else { return Ok(()) };
        // An `ifinfomsg` with only the index. The kernel blocks the sender for about 20 ms, so use another thread.
        let request = [0, index, 0, 0].map(u32::to_ne_bytes).concat();
        match self.namespace.within(|| Netlink::open(NETLINK_ROUTE)?.execute(libc::RTM_DELLINK, &request)) {
            Err(error) if error.raw_os_error() != Some(libc::ENODEV) => {
                Err(kernel_error(format!("delete interface {name}"))(error))
            }
            _ => Ok(()),
        }
    }
}

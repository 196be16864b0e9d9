//! Egress: a veth pair connects each network to the host, which masquerades its traffic (RFC 3022). No node depends on
//! another for external connectivity.
//!
//! ```text
//! machine ---- br0 (the gateway) ---- out ======== sn-... ---- the host's routes
//! ```
//!
//! Packets from a network may only be forwarded off the host. They cannot reach the host itself, cluster nodes, other
//! networks, or link-local addresses such as cloud metadata services. The exceptions are the ingress and published
//! ports. Inbound connections are blocked. A host that had forwarding disabled forwards only this traffic.

mod family;
mod interfaces;
mod reset_filter;
mod reset_guard;
mod restore;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use fabric::model::{Subnet, Vni};
use fabric::{Digest, NodeId};
use tokio::time::Instant;

use self::family::Family;
use self::reset_guard::{ResetGuard, marking_rules};
use super::egress_rules::{EgressPolicy, host_rules, refuse_rules};
use super::forwarding::restriction_rules;
use super::host_firewall::{HostFirewall, Ruleset};
use super::host_names::{MTU, VETH_PREFIX, pair_addresses, table_name, veth_prefix};
use super::links::Links;
use super::nftables::Nftables;
use super::ports::rules::{PortRules, dnat_renewal};
use super::ports::table::{PortTable, Reach};
use super::{
    Switch, SwitchError, disable_dad, host_firewall, host_namespace, kernel_error, nft, read_sysctl, set_ipv6_conf,
    write_sysctl,
};
use crate::netns::Netns;

/// The host-facing interface in a network's namespace.
const EGRESS_INTERFACE: &str = "out";
/// A newly started daemon does not know all nodes yet, so node addresses blocked by the previous daemon stay blocked
/// for this long.
const STARTUP_GRACE: Duration = Duration::from_secs(600);
/// Interval for rechecking third-party firewalls, in case they change without a notification.
const FIREWALL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The subnets of this host's interfaces. They are the operator's internal networks, even if their addresses are
/// public.
pub fn host_subnets() -> Vec<Subnet> {
    let ip = |address: nix::sys::socket::SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    let interfaces =
        nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|it| !it.interface_name.starts_with(VETH_PREFIX));
    let subnets = interfaces.filter_map(|interface| {
        let bits = match ip(interface.netmask?)? {
            IpAddr::V4(mask) => mask.to_bits().count_ones(),
            IpAddr::V6(mask) => mask.to_bits().count_ones(),
        };
        Some(Subnet::containing(ip(interface.address?)?, bits as u8))
    });
    subnets.collect::<BTreeSet<_>>().into_iter().collect()
}

/// The host as the egress gateway for a node's networks.
#[derive(Debug)]
pub struct EgressGateway {
    host: Netns,
    links: Links,
    nftables: Nftables,
    /// Name of the table with the node's rules.
    table: String,
    /// Name prefix of the host-side interfaces of this node's networks.
    prefix: String,
    /// IP versions that the host did not forward until smartnode enabled it. For these, unrelated traffic is still not
    /// forwarded (see [`restriction_rules`]).
    restricted_families: Vec<Family>,
    /// Name patterns of the interfaces that the operator has exempted from that restriction.
    forward_interfaces: Vec<String>,
    /// Whether the node's table may have a copy of ufw's output rules.
    has_ufw_rules: bool,
    started_at: Instant,
    /// When third-party firewalls were last checked.
    last_check: Option<Instant>,
    /// The result of that check.
    has_input_firewall: bool,
    has_polled_legacy: bool,
    /// Not every kernel supports `reject`.
    can_reject: bool,
    reset_guard: Option<ResetGuard>,
    /// `None` until this daemon replaces the port rules of the previous one.
    ports: Option<AppliedPorts>,
    networks: Vec<ConnectedNetwork>,
}

#[derive(Debug)]
struct AppliedPorts {
    table: PortTable,
    /// Commands that fail unless these rules are in effect.
    check: String,
}

#[derive(Debug)]
struct ConnectedNetwork {
    vni: Vni,
    namespace: Netns,
    policy: EgressPolicy,
    /// The rules for the cluster's ports that are in effect.
    reach_rules: String,
}

impl EgressGateway {
    /// Prepares the host for a node's networks, and blocks machines from reaching `nodes`. Steps completed before an
    /// error are harmless.
    pub async fn open(
        node: NodeId,
        nodes: &BTreeSet<IpAddr>,
        forward_interfaces: &[String],
        guards_resets: bool,
    ) -> Result<Self, SwitchError> {
        let host = host_namespace()?;
        let (links, table, prefix) = (Links::connect(&host)?, table_name(node), veth_prefix(node));
        let nftables = host.within(Nftables::open).map_err(kernel_error("open a netlink socket"))?;
        let had_rules = nftables.has_table(&format!("inet {table}")).unwrap_or(true);
        let mut egress = EgressGateway {
            host,
            links,
            nftables,
            table,
            prefix,
            restricted_families: Vec::new(),
            forward_interfaces: forward_interfaces.to_vec(),
            has_ufw_rules: had_rules,
            started_at: Instant::now(),
            last_check: None,
            has_input_firewall: true,
            has_polled_legacy: false,
            can_reject: true,
            reset_guard: guards_resets.then(|| ResetGuard::new(node)),
            ports: None,
            networks: Vec::new(),
        };
        if !guards_resets {
            remove_reset_guard(&egress.host, node);
        }
        let mut already_restricted = Vec::new();
        for family in Family::ALL {
            // If the restriction table exists, forwarding is on only because another node or an earlier daemon enabled
            // it. A leaving node removes the table last, so it is checked first.
            let has_table =
                egress.nftables.has_table(family.table()).map_err(kernel_error("look up an nftables table"))?;
            let is_off = egress
                .host
                .within(|| family.is_forwarding_off())
                .map_err(kernel_error("read the IP forwarding setting of this host"))?;
            if !had_rules && !is_off && egress.nftables.has_chain(family.table(), "forward") {
                // Rewriting the restriction would delay the first machine. The next periodic call does it.
                already_restricted.push(family);
            } else if is_off || has_table || family.is_recorded_as_enabled() {
                egress.restricted_families.push(family);
            }
        }
        if egress.apply_rules(nodes).await.is_err() {
            egress.can_reject = false;
            egress.apply_rules(nodes).await?;
        }
        egress.restricted_families.extend(already_restricted);
        Ok(egress)
    }

    /// Applies or restores all host rules, blocking machines from reaching `nodes`. On error the previous rules stay in
    /// effect. Must be called periodically, or published ports fall back to the proxy.
    pub async fn apply_rules(&mut self, nodes: &BTreeSet<IpAddr>) -> Result<(), SwitchError> {
        let restrictions: String = self
            .restricted_families
            .iter()
            .map(|family| restriction_rules(family.table(), &self.forward_interfaces))
            .collect();
        let flush = self.started_at.elapsed() > STARTUP_GRACE;
        let marking = if self.reset_guard.is_some() { marking_rules(&self.table) } else { String::new() };
        let refuse = refuse_rules(&self.table, self.can_reject);
        let rules = restrictions
            + &refuse
            + &host_rules(&self.table, &self.prefix, nodes, flush)
            + &dnat_renewal(&self.table)
            + &marking;
        // Rewriting intact port rules would restart their round-robin counters.
        let check = self.ports.as_ref().map_or("", |ports| &ports.check);
        let mut lost_ports = None;
        if let Err(error) = nft(&self.host, &format!("{rules}{check}")).await {
            lost_ports = Some(self.ports.take().ok_or(error)?.table);
            tracing::info!("restoring nftables rules that other software removed");
            self.last_check = None;
            nft(&self.host, &rules).await?;
        }
        let forward = |family: &Family| if family.is_forwarding_off()? { family.enable_forwarding() } else { Ok(()) };
        let enable_all = || self.restricted_families.iter().try_for_each(forward);
        self.host.within(enable_all).map_err(kernel_error("enable IP forwarding on this host"))?;
        if let Some(guard) = &mut self.reset_guard
            && let Err(error) = self.host.within(|| guard.update())
        {
            tracing::debug!(%error, "failed to update the tc filters");
        }
        if self.last_check.is_none_or(|at| at.elapsed() > FIREWALL_CHECK_INTERVAL) {
            self.last_check = Some(Instant::now());
            if let Err(error) = self.check_host_firewalls().await {
                tracing::debug!(%error, "failed to add host firewall rules; egress traffic may be blocked");
            }
        }
        let Some(ports) = lost_ports else { return Ok(()) };
        // The reloaded firewall may filter ports that were open before.
        self.set_ports(&PortTable { has_input_firewall: self.has_input_firewall, ..ports }).await
    }

    /// Adds allow rules to third-party firewalls. [`EgressGateway::diagnose`] reports failures.
    async fn check_host_firewalls(&mut self) -> Result<(), SwitchError> {
        let ruleset = host_firewall::read(&self.host).await;
        self.has_input_firewall = ruleset.as_ref().ok().is_none_or(Ruleset::filters_input);
        self.has_polled_legacy = !host_firewall::legacy_binaries().is_empty();
        let ruleset = ruleset?;
        let copied = self.copy_ufw_rules(&ruleset).await;
        host_firewall::update_exceptions(&self.host, &ruleset, &self.prefix, &self.table).await.and(copied)
    }

    /// Applies `ufw deny out` rules to machines.
    async fn copy_ufw_rules(&mut self, ruleset: &Ruleset) -> Result<(), SwitchError> {
        let rules = host_firewall::read_ufw_rules(&self.host, ruleset)?;
        if self.has_ufw_rules || !rules.is_empty() {
            nft(&self.host, &host_firewall::ufw_script(&self.table, &self.prefix, &rules)).await?;
            self.has_ufw_rules = !rules.is_empty();
        }
        Ok(())
    }

    /// Makes the next [`EgressGateway::apply_rules`] check third-party firewalls.
    pub fn invalidate_firewall(&mut self) {
        self.last_check = None;
    }

    pub fn firewall(&self) -> HostFirewall {
        HostFirewall { filters_input: self.has_input_firewall }
    }

    /// Whether a check since the previous call has found iptables-legacy, whose rules change without notification.
    pub fn take_legacy_poll(&mut self) -> bool {
        std::mem::take(&mut self.has_polled_legacy)
    }

    /// Replaces the rules for published ports, if they have changed. On error the previous rules stay in effect.
    pub async fn set_ports(&mut self, ports: &PortTable) -> Result<(), SwitchError> {
        let previous = self.ports.as_ref().map(|applied| &applied.table);
        if previous == Some(ports) {
            return Ok(());
        }
        let previous = previous.into_iter().flat_map(|table| &table.ports);
        let previous_count = previous.filter(|port| !port.backends.is_empty()).count();
        // Restrict the networks before the host admits more.
        for network in &mut self.networks {
            let rules = network.policy.reach_rules(&ports.reach);
            if rules != network.reach_rules {
                nft(&network.namespace, &(refuse_rules("outside", self.can_reject) + &rules)).await?;
                network.reach_rules = rules;
            }
        }
        let (table, prefix, mut result) = (&self.table, &self.prefix, Ok(()));
        let has_chain = |chain: &str| self.nftables.has_chain(&format!("inet {table}"), chain);
        let is_first = !has_chain("arrives") && has_chain("from_link");
        for is_basic in [false, true] {
            let rules = PortRules { ports, table, prefix, previous_count, is_basic, is_first }.script();
            let Digest([a, b, c, d, ..]) = Digest::of(rules.as_bytes());
            let set = format!("set inet {table} revision");
            let element = format!("element inet {table} revision {{ {} }}", u32::from_le_bytes([a, b, c, d]));
            let script = format!("{rules}add {set} {{ type mark; }}\nflush {set}\nadd {element}\n");
            result = nft(&self.host, &script).await;
            if result.is_ok() {
                let check = format!("delete {element}\nadd {element}\n");
                self.ports = Some(AppliedPorts { table: ports.clone(), check });
                break;
            }
        }
        result
    }

    /// Removes a network's egress link.
    pub async fn disconnect(&mut self, vni: Vni) -> Result<(), SwitchError> {
        self.networks.retain(|network| network.vni != vni);
        self.links.remove(&self.veth_name(vni)).await
    }

    /// Describes a third-party rule that may block egress by dropping forwarded packets, with a suggested fix.
    pub async fn diagnose() -> Option<String> {
        let ruleset = host_firewall::read(&host_namespace().ok()?).await.ok()?;
        let chain = ruleset.denying_forwarding().into_iter().find(|chain| !chain.has_exception())?;
        let (chain, remedy) = (chain.name(), chain.forwarding_command());
        Some(format!(
            "firewall chain {chain} on this host drops forwarded packets; if machines cannot reach the internet, \
             run: {remedy}"
        ))
    }

    /// Creates a network's egress link if it does not exist. Without `reach`, the network keeps its access to the
    /// cluster's ports. Safe to retry after an error.
    pub async fn connect(
        &mut self,
        switch: &Switch,
        policy: &EgressPolicy,
        reach: Option<&Reach>,
    ) -> Result<(), SwitchError> {
        let vni = switch.network.vni;
        let (inside, host_veth) = (&switch.links, self.veth_name(vni));
        let reach_rules = reach.map(|reach| policy.reach_rules(reach)).unwrap_or_default();
        let namespace = switch.namespace.try_clone().map_err(kernel_error("open the network's namespace"))?;
        let cluster = if reach.is_some() { reach_rules.as_str() } else { "add chain inet outside cluster\n" };
        nft(&namespace, &(refuse_rules("outside", self.can_reject) + cluster + &policy.rules(host_subnets()))).await?;
        self.networks.retain(|network| network.vni != vni);
        self.networks.push(ConnectedNetwork { vni, namespace, policy: policy.clone(), reach_rules });
        if self.links.index(&host_veth).await?.is_none() || inside.index(EGRESS_INTERFACE).await?.is_none() {
            // Remove leftovers first. One end can remain if a daemon was killed during setup, or if the other end's
            // namespace is being deleted.
            self.links.remove(&host_veth).await?;
            inside.remove(EGRESS_INTERFACE).await?;
            inside.create_veth(EGRESS_INTERFACE, &host_veth, &self.links).await?;
        }
        let ifindex = self
            .links
            .index(&host_veth)
            .await?
            .ok_or_else(|| SwitchError::MissingInterface { name: host_veth.clone() })?;
        let prepare = |name: &str| {
            disable_dad(name)?;
            let disabled = fabric::if_found(read_sysctl(&format!("ipv6/conf/{name}/disable_ipv6")))?;
            Ok(disabled.is_some_and(|disabled| disabled == "0"))
        };
        let with_v6 = self
            .host
            .within(|| prepare(&host_veth))
            .map_err(kernel_error(format!("configure interface {host_veth}")))?;
        let ([host_ips, network_ips], bits) =
            (pair_addresses(ifindex), |ip: &IpAddr| if ip.is_ipv4() { 30 } else { 126 });
        let with_prefix =
            |ips: [IpAddr; 2]| ips.into_iter().filter(|ip| with_v6 || ip.is_ipv4()).map(|ip| (ip, bits(&ip)));
        self.links.bring_up(&host_veth, MTU, with_prefix(host_ips)).await?;
        switch.namespace.within(enable_routing).map_err(kernel_error("configure egress routing"))?;
        inside.bring_up(EGRESS_INTERFACE, MTU, with_prefix(network_ips)).await?;
        inside.add_default_routes(EGRESS_INTERFACE, with_prefix(host_ips).map(|(ip, _)| ip)).await
    }

    fn veth_name(&self, vni: Vni) -> String {
        format!("{}{:06x}", self.prefix, vni.get())
    }

    /// Removes the node's egress interfaces and rules once its last network is gone. IP forwarding and its restriction
    /// rules stay in place until [`EgressGateway::restore_forwarding`].
    pub async fn close(node: NodeId) -> Result<(), SwitchError> {
        let (host, table, prefix) = (host_namespace()?, table_name(node), veth_prefix(node));
        // Remove the interfaces first, so that no traffic passes through them once the rules are gone.
        let links = Links::connect(&host)?;
        for end in links.names().await?.into_iter().filter(|name| name.starts_with(&prefix)) {
            links.remove(&end).await?;
        }
        remove_reset_guard(&host, node);
        nft(&host, &format!("table inet {table} {{ }}\ndelete table inet {table}\n")).await?;
        let close = || {
            host_firewall::remove_exceptions(&prefix);
            Ok(())
        };
        host.within(close).map_err(kernel_error("remove host firewall rules"))
    }

    /// A stopping daemon calls this, since the next one may be an older version that never removes them. Blocking.
    pub fn remove_tc_filters(node: NodeId) {
        if let Err(error) = reset_guard::remove(node) {
            tracing::debug!(%error, "failed to remove the tc filters");
        }
    }

    /// Removes the node's rules without needing a tokio runtime.
    pub fn remove_rules_blocking(node: NodeId) {
        Self::remove_tc_filters(node);
        let mut command = Command::new(fabric::find_binary("nft"));
        command.args(["delete", "table", "inet", &table_name(node)]).stdout(Stdio::null()).stderr(Stdio::null());
        // Fails if the table was never created.
        let _ = command.status();
        host_firewall::remove_exceptions(&veth_prefix(node));
    }

    /// Restores the host's forwarding settings after a node has removed its rules, unless another node or other software
    /// may need forwarding. Blocking.
    pub fn restore_forwarding() -> io::Result<()> {
        restore::restore()
    }

    /// Explains the settings that [`EgressGateway::restore_forwarding`] has kept for other software. Blocking.
    pub fn forwarding_notes() -> Vec<String> {
        restore::notes()
    }

    /// The host's interfaces to which a node has added a `tc` filter. Blocking.
    pub fn guarded_interfaces() -> Vec<String> {
        reset_guard::guarded_interfaces().unwrap_or_default()
    }
}

fn remove_reset_guard(host: &Netns, node: NodeId) {
    if let Err(error) = host.within(|| reset_guard::remove(node)) {
        tracing::debug!(%error, "failed to remove the tc filters");
    }
}

/// Enables routing of egress traffic in a network's namespace.
fn enable_routing() -> io::Result<()> {
    write_sysctl("ipv4/ip_forward", "1")?;
    set_ipv6_conf("all", "forwarding", "1")?;
    disable_dad(EGRESS_INTERFACE)?;
    set_ipv6_conf(EGRESS_INTERFACE, "disable_ipv6", "0")
}

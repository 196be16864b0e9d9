//! Keeps translated TCP connections open across `nft flush ruleset`.
//!
//! A flush keeps the conntrack entries, but unregisters the NAT hooks. Segments then reach the host's own TCP stack,
//! which has no socket for them and responds with a bare RST. A `tc` filter, which a flush does not affect, drops such
//! resets unless the node's table has marked them. Peers retransmit, and continue once NAT is back. Refusals and
//! aborts also have the ACK flag, and always pass.
//!
//! Keeping the hooks registered would harm other software. A table with the `owner` flag makes saved rulesets fail to
//! load and corrupts the JSON output of Debian 12's `nft`. A legacy NAT table makes iptables print a warning.
//!
//! Everything here blocks, and applies to the calling thread's network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use fabric::NodeId;
use libc::NETLINK_ROUTE;

use super::interfaces;
use super::reset_filter::{RESET_MARK, program};
use crate::switch::host_names::{VETH_PREFIX, veth_prefix};
use crate::switch::netlink::{Netlink, attribute, find, message};

/// Further host addresses are not protected.
const ADDRESSES_MAX: usize = 256;
/// Late, so that the filters of other software run first.
const PRIORITY: u32 = 0xfff0;

// From `linux/rtnetlink.h`, `linux/pkt_sched.h` and `linux/pkt_cls.h`.
const TC_HEADER_BYTES: usize = 20;
const CLSACT_HANDLE: u32 = 0xffff_0000;
const CLSACT: u32 = 0xffff_fff1;
const INGRESS: u32 = 0xffff_fff2;
const EGRESS: u32 = 0xffff_fff3;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const DIRECT_ACTION: u32 = 1;

/// The rules that let resets pass while the node's table exists.
pub(super) fn marking_rules(table: &str) -> String {
    format!(
        "add chain inet {table} resets {{ type filter hook postrouting priority 1000000; }}
flush chain inet {table} resets
add rule inet {table} resets tcp flags == rst meta mark set meta mark | {RESET_MARK}
"
    )
}

#[derive(Debug)]
pub(super) struct ResetGuard {
    node: NodeId,
    /// The host addresses in the attached filters.
    sources: Vec<IpAddr>,
    /// By interface index: whether the last attempt to attach the filter succeeded.
    attempts: BTreeMap<u32, bool>,
}

impl ResetGuard {
    pub(super) fn new(node: NodeId) -> Self {
        ResetGuard { node, sources: Vec::new(), attempts: BTreeMap::new() }
    }

    /// Attaches the filter to the node's interfaces, and to those with a host address. Requires [`marking_rules`].
    pub(super) fn update(&mut self) -> io::Result<()> {
        let (netlink, prefix) = (Netlink::open(NETLINK_ROUTE)?, veth_prefix(self.node));
        let (mut interfaces, qdiscs) = (interfaces::list()?, clsact_interfaces(&netlink)?);
        interfaces.retain(|_, it| {
            if it.name.starts_with(VETH_PREFIX) { it.name.starts_with(&prefix) } else { !it.addresses.is_empty() }
        });
        let external = interfaces.values().filter(|it| !it.name.starts_with(VETH_PREFIX));
        let sources: Vec<IpAddr> = external.flat_map(|it| &it.addresses).copied().take(ADDRESSES_MAX).collect();
        self.attempts.retain(|index, _| interfaces.contains_key(index));
        let has_changed = sources != self.sources;
        for (index, interface) in interfaces {
            let (is_own, has_qdisc) = (interface.name.starts_with(VETH_PREFIX), qdiscs.contains(&index));
            let previous = self.attempts.get(&index).copied();
            // A failed attempt may run modprobe, so it is not repeated in every pass.
            if previous.is_some_and(|is_attached| has_qdisc || !is_attached) && (is_own || !has_changed) {
                continue;
            }
            // Bridged and macvlan guests share the host's interfaces, but bypass the marking rules.
            let result = self.attach(&netlink, index, has_qdisc, (!is_own).then_some(sources.as_slice()));
            self.attempts.insert(index, result.is_ok());
            if let Some(error) = result.err().filter(|_| !is_own && previous != Some(false)) {
                tracing::info!(
                    %error,
                    interface = %interface.name,
                    "failed to add a tc filter, so a flush of nftables may reset connections; \
                     it requires the modules sch_ingress and cls_bpf, and an interface without an ingress qdisc"
                );
            }
        }
        self.sources = sources;
        Ok(())
    }

    fn attach(&self, netlink: &Netlink, index: u32, has_qdisc: bool, sources: Option<&[IpAddr]>) -> io::Result<()> {
        let qdisc = qdisc_request(index);
        if !has_qdisc {
            let created =
                netlink.execute_all(&message(libc::RTM_NEWQDISC, libc::NLM_F_CREATE | libc::NLM_F_EXCL, &qdisc));
            // Another node may have been faster. An `ingress` qdisc would apply the filter to incoming packets.
            if created.is_err() && !clsact_interfaces(netlink)?.contains(&index) {
                return created;
            }
        }
        let program = program(sources);
        let options = [
            attribute(TCA_BPF_OPS_LEN, &(program.len() as u16).to_ne_bytes()),
            attribute(TCA_BPF_OPS, program.as_flattened()),
            attribute(TCA_BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes()),
        ];
        let filter = [filter_request(self.node, index), attribute(TCA_OPTIONS, &options.concat())].concat();
        let added = netlink.execute_all(&message(libc::RTM_NEWTFILTER, libc::NLM_F_CREATE, &filter));
        if added.is_err() && !has_qdisc {
            remove_unused_qdisc(netlink, index)?;
        }
        added
    }
}

/// Removes a node's filters, and the host's qdiscs that held nothing else.
pub(super) fn remove(node: NodeId) -> io::Result<()> {
    let netlink = Netlink::open(NETLINK_ROUTE)?;
    let interfaces = interfaces::list()?;
    for index in clsact_interfaces(&netlink)? {
        // Deleting a qdisc is slow, and a node may have thousands of interfaces.
        let is_own = interfaces.get(&index).is_some_and(|it| it.name.starts_with(VETH_PREFIX));
        if netlink.execute(libc::RTM_DELTFILTER, &filter_request(node, index)).is_ok() && !is_own {
            // The interface may have vanished, and an empty qdisc has no effect on packets.
            let _ = remove_unused_qdisc(&netlink, index);
        }
    }
    Ok(())
}

/// The names of the host's own interfaces that have a node's filter.
pub(super) fn guarded_interfaces() -> io::Result<Vec<String>> {
    let (netlink, mut names) = (Netlink::open(NETLINK_ROUTE)?, Vec::new());
    for (index, interface) in interfaces::list()? {
        if !interface.name.starts_with(VETH_PREFIX) && has_filter(&netlink, &header(index, 0, EGRESS, PRIORITY << 16))?
        {
            names.push(interface.name);
        }
    }
    Ok(names)
}

fn remove_unused_qdisc(netlink: &Netlink, index: u32) -> io::Result<()> {
    if has_filter(netlink, &header(index, 0, INGRESS, 0))? || has_filter(netlink, &header(index, 0, EGRESS, 0))? {
        return Ok(());
    }
    netlink.execute(libc::RTM_DELQDISC, &qdisc_request(index))
}

fn has_filter(netlink: &Netlink, request: &[u8]) -> io::Result<bool> {
    let mut is_found = false;
    netlink.dump(libc::RTM_GETTFILTER, request, &mut |_| is_found = true)?;
    Ok(is_found)
}

fn clsact_interfaces(netlink: &Netlink) -> io::Result<BTreeSet<u32>> {
    let mut indexes = BTreeSet::new();
    netlink.dump(libc::RTM_GETQDISC, &[0; TC_HEADER_BYTES], &mut |qdisc| {
        if let Some((index, attributes)) = interfaces::split(qdisc, TC_HEADER_BYTES)
            && find(attributes, &[TCA_KIND]) == Some(b"clsact\0".as_slice())
        {
            indexes.insert(index);
        }
    })?;
    Ok(indexes)
}

/// Encodes `struct tcmsg`.
fn header(index: u32, handle: u32, parent: u32, info: u32) -> Vec<u8> {
    [0, index, handle, parent, info].map(u32::to_ne_bytes).concat()
}

fn qdisc_request(index: u32) -> Vec<u8> {
    [header(index, CLSACT_HANDLE, CLSACT, 0), attribute(TCA_KIND, b"clsact\0")].concat()
}

/// Each node on a host has its own filter handle.
fn filter_request(node: NodeId, index: u32) -> Vec<u8> {
    let [a, b, c, ..] = node.0;
    let info = (PRIORITY << 16) | u32::from((libc::ETH_P_ALL as u16).to_be());
    [header(index, u32::from_be_bytes([1, a, b, c]), EGRESS, info), attribute(TCA_KIND, b"bpf\0")].concat()
}

//! Receives the kernel's notifications about changes that other software makes to the host's nftables ruleset.

use std::io;

use fabric::NodeId;
use libc::NETLINK_NETFILTER;
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};

use super::host_names::{TABLE_PREFIX, table_name, veth_prefix};
use super::netlink::{DATAGRAM_BYTES_MAX, HEADER_BYTES, find};
use super::nftables::{Batch, MSG_DELTABLE, MSG_NEWGEN, Nftables, TABLE_NAME};

/// `NFNLGRP_NFTABLES` of `linux/netfilter/nfnetlink.h`.
const GROUP: u32 = 7;
/// The size of `struct nfgenmsg`, which precedes the attributes.
const FAMILY_HEADER_BYTES: usize = 4;
/// Holds the notifications of a transaction with thousands of rules.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RulesetChange {
    Other,
    /// The node's own table is gone, as after `nft flush ruleset`.
    TableDeleted,
}

pub struct RulesetWatch {
    socket: TokioSocket,
    nftables: Nftables,
    node: NodeId,
}

impl RulesetWatch {
    /// Watches the calling thread's network namespace. Requires `CAP_NET_ADMIN`.
    pub fn open(node: NodeId) -> io::Result<Self> {
        let socket = TokioSocket::new(NETLINK_NETFILTER)?;
        socket.socket_ref().bind_auto()?;
        socket.socket_ref().add_membership(GROUP)?;
        // This fails in a user namespace. An overflow only causes an extra check.
        let _ = setsockopt(socket.socket_ref(), sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);
        Ok(RulesetWatch { socket, nftables: Nftables::open()?, node })
    }

    /// Waits for the next change. One transaction may cause several.
    pub async fn changed(&self) -> io::Result<RulesetChange> {
        let (table, mut datagram) = (table_name(self.node), vec![0; DATAGRAM_BYTES_MAX]);
        loop {
            let received = self.socket.recv(&mut datagram).await;
            if received.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ENOBUFS)) {
                return Ok(RulesetChange::Other);
            }
            if let Some(change) = classify(&datagram[..received?], &table) {
                return Ok(change);
            }
        }
    }

    /// Bridges the time that `nft` needs to restore a deleted table. Without any NAT chain, the kernel stops translating
    /// open connections. New connections of machines are dropped, or they would never be masqueraded.
    pub fn resume_nat(&self) -> io::Result<()> {
        let table = format!("inet {}", table_name(self.node));
        let mut batch = Batch::new(table);
        batch.add_source_nat_chain("leaves");
        batch.drop_tracked_from("leaves", &veth_prefix(self.node));
        self.nftables.commit(batch)
    }
}

/// Ignores the changes within the nodes' tables, which they make themselves.
fn classify(mut datagram: &[u8], own_table: &str) -> Option<RulesetChange> {
    let mut change = None;
    while let Some(&[a, b, c, d, e, f]) = datagram.first_chunk() {
        let (length, kind) = (u32::from_ne_bytes([a, b, c, d]) as usize, u16::from_ne_bytes([e, f]));
        let Some(attributes) = datagram.get(HEADER_BYTES + FAMILY_HEADER_BYTES..length) else { break };
        let table = find(attributes, &[TABLE_NAME]).and_then(|name| name.strip_suffix(b"\0")).unwrap_or_default();
        if kind == MSG_DELTABLE && table == own_table.as_bytes() {
            return Some(RulesetChange::TableDeleted);
        }
        if kind == MSG_DELTABLE || kind != MSG_NEWGEN && !table.starts_with(TABLE_PREFIX.as_bytes()) {
            change = Some(RulesetChange::Other);
        }
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    change
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::switch::netlink::{attribute, message};

    #[test]
    fn only_foreign_changes_and_deleted_tables_are_reported() {
        let event =
            |kind, table: &str| message(kind, 0, &[vec![0; 4], attribute(TABLE_NAME, table.as_bytes())].concat());
        let own = [event(0xa06, "smartnode-a\0"), event(MSG_NEWGEN, "\0\0\0\x07")].concat();
        let after_own = |next: Vec<u8>| classify(&[own.clone(), next].concat(), "smartnode-a");
        assert_eq!(after_own(vec![0; 9]), None);
        assert_eq!(after_own(event(0xa06, "filter\0")), Some(RulesetChange::Other));
        assert_eq!(after_own(event(MSG_DELTABLE, "smartnode-closed\0")), Some(RulesetChange::Other));
        assert_eq!(after_own(event(MSG_DELTABLE, "smartnode-a\0")), Some(RulesetChange::TableDeleted));
    }
}

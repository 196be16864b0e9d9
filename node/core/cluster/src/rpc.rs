//! RPCs between nodes about machines, networks and trust.
//!
//! Only peers with the voter role may access machines on other nodes: root on a worker controls only that worker.

use std::net::SocketAddr;

use fabric::model::{MachineStatus, Tombstone, Vni};
use fabric::wire::{self, Record};
use fabric::{Code, Digest, MachineId, NodeId, Refusal, RpcKind, records};
use rkyv::{Archive, Deserialize, Serialize};

/// Requests the status of machines from a node.
pub const STATUS_RPC: RpcKind = 300;
/// Requests all of a node's tombstones.
pub(crate) const TOMBSTONES_RPC: RpcKind = 301;
/// Requests a certificate from a voter.
pub(crate) const ISSUE_RPC: RpcKind = 302;
/// Requests a signed tombstone from a voter. Same response as [`TOMBSTONES_RPC`].
pub(crate) const REVOKE_RPC: RpcKind = 303;
/// Requests a move destination for a machine from a voter, since workers do not have other nodes' records.
pub const FIND_NODE_RPC: RpcKind = 304;

/// Queries a voter for the images that the ledger references, since workers do not get this list.
pub const IMAGE_REFS_RPC: RpcKind = 305;

/// Requests a node's state of a network.
pub const NETWORK_RPC: RpcKind = 306;

/// An exec stream, in the frames of `api::frames`.
pub const EXEC_STREAM: RpcKind = 350;
/// A stream to a TCP port of a machine.
pub const CONNECT_STREAM: RpcKind = 352;
/// A datagram stream to a machine's UDP port. Same header as [`CONNECT_STREAM`].
pub const DATAGRAMS_STREAM: RpcKind = 360;
/// A stream of an image's chunks.
pub const IMAGE_STREAM: RpcKind = 353;
/// Requests a move from a machine's owner and streams its progress.
pub const MOVE_STREAM: RpcKind = 355;
/// A stream that carries a machine's writable layer.
pub const LAYER_STREAM: RpcKind = 354;
/// A stream that carries the memory of a virtual machine.
pub const MEMORY_STREAM: RpcKind = 382;

/// Maximum number of digests in one [`IMAGE_REFS_RPC`] request.
pub const IMAGE_REFS_MAX: usize = 1024;
/// Maximum number of machines in one [`STATUS_RPC`] request.
pub const STATUS_MACHINES_MAX: usize = 4096;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct StatusRequestV1 {
    /// At most [`STATUS_MACHINES_MAX`].
    pub machines: Vec<MachineId>,
}

/// The response to [`STATUS_RPC`]. Omits machines that are not on the node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct StatusResponseV1 {
    pub statuses: Vec<MachineStatus>,
}

/// The response to `TOMBSTONES_RPC`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TombstonesV1 {
    /// The receiver verifies each of them.
    pub tombstones: Vec<Tombstone>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct IssueRequestV1 {
    /// Raw Ed25519 key of an admitted node.
    pub public_key: [u8; 32],
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct IssueResponseV1 {
    /// The DER-encoded node certificate.
    pub certificate: Vec<u8>,
    /// The DER-encoded certificate of the issuing CA.
    pub ca: Vec<u8>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct RevokeRequestV1 {
    /// The node to be removed.
    pub node: NodeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct FindNodeRequestV1 {
    /// A machine on the requesting node.
    pub machine: MachineId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct FindNodeResponseV1 {
    /// The best node for the machine, other than its owner.
    pub node: NodeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ImageRefsRequestV1 {
    /// At most [`IMAGE_REFS_MAX`].
    pub images: Vec<Digest>,
}

/// The subset of the requested digests that are still in use by a named image or a machine.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ImageRefsResponseV1 {
    /// From a linearizable read.
    pub images: Vec<Digest>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct NetworkRequestV1 {
    pub vni: Vni,
}

/// The path from a node to another one in a network.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct NetworkPathV1 {
    pub to: NodeId,
    /// The node that relays packets; none for a direct path.
    pub via: Option<NodeId>,
    /// Smoothed round-trip time in microseconds. `None` while the two nodes are not connected.
    pub rtt_us: Option<u64>,
    /// Path MTU in bytes.
    pub mtu: u32,
    /// Packets sent since the connection was established.
    pub sent: u64,
    /// Packets lost in the same period.
    pub lost: u64,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkResponseV1 {
    /// Counts of dropped frames, by reason.
    pub drops: Vec<(String, u64)>,
    /// The paths to the network's other nodes.
    pub paths: Vec<NetworkPathV1>,
    /// Why egress from this network does not work, or may not work, on that node.
    pub egress_problem: Option<String>,
}

/// Header of [`EXEC_STREAM`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ExecRequestV1 {
    pub machine: MachineId,
    pub argv: Vec<String>,
    /// Whether stdin is forwarded.
    pub stdin: bool,
}

/// Header of [`CONNECT_STREAM`] and [`DATAGRAMS_STREAM`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ConnectRequestV1 {
    pub machine: MachineId,
    /// Port inside the machine.
    pub port: u16,
}

/// Header of [`CONNECT_STREAM`] and [`DATAGRAMS_STREAM`] for a client of a published port.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ConnectRequestV2 {
    pub machine: MachineId,
    /// Port inside the machine.
    pub port: u16,
    /// The source address that the machine should see.
    pub client: SocketAddr,
}

/// Decodes the header of [`CONNECT_STREAM`] or [`DATAGRAMS_STREAM`]. Also returns the client address, which only a
/// version 2 header has.
///
/// # Errors
/// `garbled` if the header is invalid.
pub fn decode_connect(header: &[u8]) -> Result<(ConnectRequestV1, Option<SocketAddr>), Refusal> {
    match decode_message::<ConnectRequestV2>(header) {
        Ok(ConnectRequestV2 { machine, port, client }) => Ok((ConnectRequestV1 { machine, port }, Some(client))),
        Err(_) => decode_message(header).map(|request| (request, None)),
    }
}

records!(
    StatusRequestV1 = (361, 1),
    StatusResponseV1 = (362, 1),
    TombstonesV1 = (363, 1),
    IssueRequestV1 = (364, 1),
    IssueResponseV1 = (365, 1),
    ExecRequestV1 = (366, 1),
    ConnectRequestV1 = (369, 1),
    ConnectRequestV2 = (369, 2),
    RevokeRequestV1 = (370, 1),
    FindNodeRequestV1 = (374, 1),
    FindNodeResponseV1 = (375, 1),
    ImageRefsRequestV1 = (376, 1),
    ImageRefsResponseV1 = (377, 1),
    NetworkRequestV1 = (378, 1),
    NetworkResponseV1 = (379, 1),
);

/// Decodes a peer's message.
///
/// # Errors
/// `garbled` if the frame does not hold a `T`.
pub fn decode_message<T: Record>(frame: &[u8]) -> Result<T, Refusal>
where
    T::Archived: wire::Readable<T>,
{
    wire::decode(frame).map_err(|error| {
        Refusal::new(Code::Garbled, error.to_string())
            .hint("check that all nodes run the same version: smartnode node list")
    })
}

/// Refuses workers, which may only act for themselves.
///
/// # Errors
/// `denied` for a worker.
pub fn require_voter(peer: fabric::Peer) -> Result<(), Refusal> {
    match peer.role {
        fabric::model::Role::Voter => Ok(()),
        _ => Err(Refusal::new(Code::Denied, "a worker cannot access machines on other nodes")
            .hint("run the command on a voter")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_header_decodes_with_and_without_client() {
        let (machine, port) = (MachineId([1; 16]), 80);
        let plain = ConnectRequestV1 { machine, port };
        assert_eq!(decode_connect(&wire::encode(&plain)), Ok((plain.clone(), None)));
        for client in ["192.0.2.7:5000", "[2001:db8::7]:5000"].map(|client| client.parse::<SocketAddr>().unwrap()) {
            let request = wire::encode(&ConnectRequestV2 { machine, port, client });
            assert_eq!(decode_connect(&request), Ok((plain.clone(), Some(client))));
            assert_eq!(decode_connect(&request[1..]).unwrap_err().code, Code::Garbled);
        }
    }
}

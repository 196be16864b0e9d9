//! Streams for ingress traffic. All use the connection for published ports, so they share its relay.

use fabric::{Code, MachineId, RpcKind, records};
use rkyv::{Archive, Deserialize, Serialize};

/// A connection of an ingress, which closes it when idle after a [`STOPPING_STREAM`].
pub(crate) const UPSTREAM_STREAM: RpcKind = 990;
/// Carries no data. Accepted if the node takes connections, and the machine in the header is healthy.
pub(crate) const PROBE_STREAM: RpcKind = 991;
/// Announces that the sender's daemon is stopping. Has no header and carries no data.
pub(crate) const STOPPING_STREAM: RpcKind = 992;
/// Makes the node listen for TCP tunnels. Has no header, and carries the listener's certificate.
pub(crate) const TCP_CERTIFICATE_STREAM: RpcKind = 993;

/// The refusal code for a probe of an unhealthy machine.
pub(crate) const UNHEALTHY: Code = Code::State;
/// The refusal code of a node that accepts no TCP tunnels.
pub(crate) const UNSUPPORTED: Code = Code::UnknownRequest;

/// A connection from an ingress to a machine.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpstreamRequestV1 {
    pub machine: MachineId,
    pub port: u16,
    /// Whether the machine should see a non-loopback address.
    pub from_network: bool,
    /// Whether to wait for a machine that is starting.
    pub when_ready: bool,
    /// Lets the ingress switch this connection to TCP.
    pub ticket: Option<smartnode_tcp_tunnel::Ticket>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeRequestV1 {
    pub machine: Option<MachineId>,
}

records!(UpstreamRequestV1 = (990, 1), ProbeRequestV1 = (991, 1));

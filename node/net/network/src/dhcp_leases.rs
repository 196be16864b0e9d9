//! Passes the DHCP lease of a LAN guest to the destination of a live move, which has not seen the server grant it.

use std::time::Duration;

use fabric::model::{MachineRecord, Vni};
use fabric::{Code, MachineId, Peer, Refusal, Rpc, RpcKind, RpcRouter, records, wire};
use netvirt::switch::DhcpLease;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started};

use crate::error::NetworkError;
use crate::handle::Network;

const DHCP_LEASE_RPC: RpcKind = 1040;
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct DhcpLeaseRequestV1 {
    pub machine: MachineId,
    pub vni: Vni,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct DhcpLeaseResponseV1 {
    /// `None` if the guest has no lease.
    pub address: Option<[u8; 4]>,
    pub remaining_ms: u64,
}

records!(DhcpLeaseRequestV1 = (1040, 1), DhcpLeaseResponseV1 = (1041, 1));

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Network>) {
    router.on_with(DHCP_LEASE_RPC, starting, serve);
}

fn transfer_error(error: NetworkError) -> Refusal {
    Refusal::new(Code::Transfer, format!("failed to transfer the guest's DHCP lease: {error}"))
}

async fn serve(starting: Starting<Network>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let network = require_started(&starting)?;
    let DhcpLeaseRequestV1 { machine, vni } = decode_message(&body)?;
    let moving = network.cluster.ledger().read(|state| state.machines.get(&machine)?.placement?.active_move);
    if moving.is_none_or(|moving| moving.to != peer.id) {
        return Err(Refusal::new(Code::NoMove, "the machine is not moving to the requesting node"));
    }
    let lease = network.overlay.lan(vni).map_err(transfer_error)?.dhcp_lease(machine);
    let remaining_ms = lease.map_or(0, |lease| lease.remaining.as_millis() as u64);
    Ok(wire::encode(&DhcpLeaseResponseV1 { address: lease.map(|lease| lease.address.octets()), remaining_ms }))
}

pub(crate) async fn fetch(network: &Network, record: &MachineRecord) -> Result<(), Refusal> {
    let Some(placement) = record.placement else { return Ok(()) };
    let leased: Vec<Vni> = record.interfaces.iter().filter(|it| it.addresses.is_empty()).map(|it| it.vni).collect();
    for vni in leased {
        let request = wire::encode(&DhcpLeaseRequestV1 { machine: record.id, vni });
        let response = network.cluster.transport().call(placement.node, DHCP_LEASE_RPC, request, RPC_TIMEOUT).await?;
        let DhcpLeaseResponseV1 { address, remaining_ms } = decode_message(&response)?;
        let lease = address.map(|it| DhcpLease { address: it.into(), remaining: Duration::from_millis(remaining_ms) });
        network.overlay.lan(vni).and_then(|lan| lan.set_dhcp_lease(record.id, lease)).map_err(transfer_error)?;
    }
    Ok(())
}

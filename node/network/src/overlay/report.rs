//! Reports this node's view of a network to other nodes.

use fabric::rpc::{Peer, Refusal};
use fabric::wire;
use smartnode_member::rpc::{NetworkRequestV1, read, require_voter};

use crate::context::{Starting, started};

/// Serves [`NETWORK`](smartnode_member::asks::NETWORK).
///
/// # Errors
/// For a worker, which must not see networks of other nodes.
pub async fn network(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let context = started(&starting)?;
    let request: NetworkRequestV1 = read(&body)?;
    Ok(wire::encode(&context.overlay.report(request.vni).await))
}

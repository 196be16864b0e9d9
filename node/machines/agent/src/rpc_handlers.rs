//! Handlers for peers' status requests and streams to this node's machines.

use fabric::{Code, Peer, Refusal, StreamRequest, StreamRouter, wire};
use smartnode_cluster::{
    EXEC_STREAM, ExecRequestV1, HostNeedV1, STATUS_MACHINES_MAX, Starting, StatusExtras, accept_or_refuse,
    decode_message, decode_status_request, encode_status_response, require_started, require_voter,
};

use super::sessions;
use crate::agent::Agent;
use crate::observed::local_statuses;

/// Registers the handler of [`EXEC_STREAM`].
pub(crate) fn register(streams: &mut StreamRouter, starting: &Starting<Agent>) {
    streams.on_with(EXEC_STREAM, starting, serve_exec);
}

/// Serves [`smartnode_cluster::STATUS_RPC`].
pub(crate) async fn serve_status(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let agent = require_started(&starting)?;
    let (machines, mut extras) = decode_status_request(&body).map_err(|error| {
        Refusal::new(Code::Garbled, error.to_string())
            .hint("check that all nodes run the same version: smartnode node list")
    })?;
    if machines.len() > STATUS_MACHINES_MAX {
        return Err(Refusal::new(
            Code::Limit,
            format!("request for {} machines exceeds the limit of {STATUS_MACHINES_MAX}", machines.len()),
        ));
    }
    if require_voter(peer).is_err() {
        extras = StatusExtras::default();
    }
    let statuses = local_statuses(&agent, &machines, &extras).await;
    Ok(encode_status_response(statuses))
}

/// Serves [`smartnode_cluster::HOST_CHECK_RPC`].
pub(crate) async fn serve_host_check(starting: Starting<Agent>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let agent = authorize(&starting, peer)?;
    let need: HostNeedV1 = decode_message(&body)?;
    Ok(wire::encode(&need.check(&*agent.host)))
}

/// Serves [`EXEC_STREAM`], which version 0.6 uses to run a plain command.
async fn serve_exec(starting: Starting<Agent>, request: StreamRequest) {
    let prepared = async {
        let agent = authorize(&starting, request.peer)?;
        let header: ExecRequestV1 = decode_message(&request.header)?;
        let share = sessions::acquire_share(&agent, &request, header.machine)?;
        sessions::open_local(&agent, header.machine, &sessions::from_legacy(header))
            .await
            .map(|session| (session, share))
    };
    let prepared = prepared.await;
    if let Some((stream, (session, _share))) = accept_or_refuse(request, prepared).await {
        session.serve(stream).await;
    }
}

fn authorize(starting: &Starting<Agent>, peer: Peer) -> Result<std::sync::Arc<Agent>, Refusal> {
    require_voter(peer)?;
    require_started(starting)
}

//! Requests between the nodes of one site. A node also sends them to itself.

use std::sync::Arc;
use std::time::Duration;

use fabric::{ConnectionClass, NodeId, Peer, RpcKind, RpcRouter, StreamRequest, StreamRouter};
use serde::de::DeserializeOwned;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{Starting, accept_or_refuse, require_started, require_voter};

use crate::handle::Sites;
use crate::pipe::{self, Pipe};
use crate::protocol::{Lane, NodeRequest};

/// The header is a [`NodeRequest`].
const SITE_STREAM: RpcKind = 751;
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

pub fn register(_: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<Sites>) {
    streams.on_with(SITE_STREAM, starting, serve);
}

async fn serve(starting: Starting<Sites>, stream: StreamRequest) {
    let peer = stream.peer;
    let prepare = || {
        let request = pipe::decode(&stream.header).map_err(|failure| *failure.refusal)?;
        if !matches!(
            request,
            NodeRequest::Relay { .. } | NodeRequest::ConfirmStart { .. } | NodeRequest::ConfirmUnitStart { .. }
        ) {
            require_voter(peer)?;
        }
        Ok((require_started(&starting)?, request))
    };
    let prepared = prepare();
    if let Some((stream, (sites, request))) = accept_or_refuse(stream, prepared).await {
        sites.spawn_node_request(peer, request, stream.into());
    }
}

impl Sites {
    fn spawn_node_request(&self, peer: Peer, request: NodeRequest, pipe: Pipe) {
        self.spawn(self.to_arc().serve_node_request(peer, request, pipe));
    }

    fn serve_node_request(self: Arc<Self>, peer: Peer, request: NodeRequest, pipe: Pipe) -> fabric::BoxFuture<()> {
        Box::pin(async move {
            match request {
                NodeRequest::Relay { site, lane } => self.relay(peer, &site, lane, pipe).await,
                NodeRequest::Status => pipe::finish(pipe, Ok(self.links.statuses())).await,
                NodeRequest::Job { group, kind } => self.serve_job(&group, kind, pipe).await,
                NodeRequest::UnitJob { unit, kind } => self.serve_unit_job(&unit, kind, pipe).await,
                NodeRequest::Send { site, group, generation, local } => {
                    self.serve_send((&site, &group, generation), &local, pipe).await
                }
                NodeRequest::Receive { index, volume, ancestry, options } => {
                    self.serve_receive((index, volume), ancestry, options, pipe).await
                }
                NodeRequest::Checkpoints(local) => pipe::finish(pipe, self.local_history(&local).await).await,
                NodeRequest::Duplicate { volumes, nonce } => {
                    pipe::finish(pipe, self.duplicate_locally(volumes, nonce).await).await
                }
                NodeRequest::ConfirmStart { volume } => pipe::finish(pipe, self.confirm_start(volume).await).await,
                NodeRequest::ConfirmUnitStart { machine } => {
                    pipe::finish(pipe, self.confirm_unit_start(machine).await).await
                }
                NodeRequest::Uptime => {
                    pipe::finish(pipe, Ok(self.cluster.started_at().elapsed().as_millis() as u64)).await
                }
                NodeRequest::Inspect(local) => pipe::finish(pipe, self.local_checkpoints(&local).await).await,
                NodeRequest::Activate { local, should_verify } => {
                    pipe::finish(pipe, self.activate_locally(&local, should_verify).await).await
                }
                NodeRequest::RetainCheckpoints(local) => self.serve_retain_checkpoints(&local, pipe).await,
                NodeRequest::ListeningPorts(machine) => pipe::finish(pipe, self.listening_ports(machine).await).await,
                NodeRequest::Retain(local) => pipe::finish(pipe, self.retain_locally(&local).await).await,
            }
        })
    }

    /// Sends a request to a node of this site, and returns its result and the rest of the stream.
    pub(crate) async fn open_node<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &NodeRequest,
    ) -> Result<(T, Pipe)> {
        let class = match request {
            NodeRequest::Relay { lane: Lane::Traffic, .. } => ConnectionClass::Published,
            NodeRequest::Relay { lane: Lane::Bulk, .. } | NodeRequest::Receive { .. } => ConnectionClass::Bulk,
            _ => ConnectionClass::Session,
        };
        let mut pipe = if node == self.cluster.me() {
            let (near, far) = pipe::pair();
            self.spawn_node_request(Peer { id: node, role: self.cluster.role() }, request.clone(), far);
            near
        } else {
            let opened = self.cluster.open_stream(node, class, SITE_STREAM, pipe::encode(request), OPEN_TIMEOUT).await;
            opened.map_err(Failure::from)?.into()
        };
        Ok((pipe::receive_result(&mut pipe).await?, pipe))
    }

    pub(crate) async fn call_node<T: DeserializeOwned>(&self, node: NodeId, request: &NodeRequest) -> Result<T> {
        self.open_node(node, request).await.map(|(result, _)| result)
    }
}

//! Replaces QUIC, membership and gossip: requests are function calls, and all nodes share one member list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::limits::FRAME_BYTES_MAX;
use fabric::{CallError, Member, MemberState, Members, NodeId, Peer, Rpc, RpcKind, RpcRouter};
use parking_lot::Mutex;
use raft_store::ledger::GossipHints;
use raft_store::limits::FEATURE_LEVEL;
use tokio::runtime::Handle;
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    pub calls: u64,
    /// Bodies of requests and responses.
    pub bytes: u64,
}

#[derive(Default)]
pub(super) struct Network {
    servers: Mutex<BTreeMap<NodeId, Arc<(RpcRouter, Handle)>>>,
    /// Lists only live nodes.
    pub members: watch::Sender<Arc<Members>>,
    /// The Raft members, with the leader first.
    pub ledger_nodes: Mutex<Vec<NodeId>>,
    pub traffic: Mutex<BTreeMap<RpcKind, Traffic>>,
}

impl Network {
    pub(super) fn connect(&self, node: NodeId, router: RpcRouter, runtime: Handle) {
        self.servers.lock().insert(node, Arc::new((router, runtime)));
        let member =
            Member { address: ([127, 0, 0, 1], 0).into(), incarnation: 0, state: MemberState::Alive, since_ms: 0 };
        self.members.send_modify(|members| _ = Arc::make_mut(members).insert(node, member));
    }

    /// From now on, requests from and to these nodes time out.
    pub(super) fn disconnect(&self, nodes: &[NodeId]) {
        self.servers.lock().retain(|node, _| !nodes.contains(node));
        self.ledger_nodes.lock().retain(|node| !nodes.contains(node));
        self.members.send_modify(|members| Arc::make_mut(members).retain(|node, _| !nodes.contains(node)));
    }

    fn route(&self, from: NodeId, to: NodeId) -> Option<Arc<(RpcRouter, Handle)>> {
        let servers = self.servers.lock();
        servers.get(&from).and(servers.get(&to)).cloned()
    }

    fn count(&self, kind: RpcKind, calls: u64, body: &[u8]) {
        assert!(body.len() <= FRAME_BYTES_MAX, "a message of kind {kind} is too large for the real transport");
        let mut traffic = self.traffic.lock();
        let total = traffic.entry(kind).or_default();
        *total = Traffic { calls: total.calls + calls, bytes: total.bytes + body.len() as u64 };
    }
}

impl GossipHints for Network {
    fn members(&self) -> Option<watch::Receiver<Arc<Members>>> {
        Some(self.members.subscribe())
    }

    fn alive(&self) -> BTreeSet<NodeId> {
        self.members.borrow().keys().copied().collect()
    }

    fn ledger_nodes(&self) -> Vec<NodeId> {
        self.ledger_nodes.lock().clone()
    }

    fn possible_replicas(&self) -> BTreeSet<NodeId> {
        self.alive()
    }

    fn feature_level(&self, _: NodeId) -> Option<u32> {
        Some(FEATURE_LEVEL)
    }
}

pub(super) struct Link {
    pub network: Arc<Network>,
    pub me: Peer,
}

#[async_trait]
impl Rpc for Link {
    async fn call(&self, to: NodeId, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, CallError> {
        let (network, me, deadline) = (&self.network, self.me, tokio::time::Instant::now() + timeout);
        if let Some(server) = network.route(me.id, to) {
            network.count(kind, 1, &body);
            let runtime = server.1.clone();
            let serving = runtime.spawn(async move { server.0.serve(me, kind, body).await });
            if let Ok(Ok(response)) = tokio::time::timeout_at(deadline, serving).await
                && network.route(to, me.id).is_some()
            {
                return response.inspect(|body| network.count(kind, 0, body)).map_err(CallError::Refused);
            }
        }
        tokio::time::sleep_until(deadline).await;
        Err(CallError::Timeout { node: to, after: timeout })
    }
}

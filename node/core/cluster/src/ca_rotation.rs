//! Distributes CA changes. The leader sends each node that lacks the change one certificate per CA, and records the
//! node's confirmation in the ledger.
//!
//! During a rotation a node presents both certificates, so nodes can be updated in any order, and clients that trust
//! either CA keep working. A new leader resumes from the progress in the ledger.
//!
//! A node takes its trusted CAs only from the leader's request, which is versioned by ledger index. Its local replica
//! may be old enough to contain a retired CA.

use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, human, records, wire};
use futures_util::future::join_all;
use raft_store::command::CaCommand;
use raft_store::state::{CaRecord, State, Topic};
use rkyv::{Archive, Deserialize, Serialize};

use crate::admission;
use crate::cluster::{Cluster, sleep_or_shutdown, wait_for_topics};
use crate::identity::Identity;
use crate::rpc::{self, IssueResponseV1};
use crate::starting::{Starting, require_started};

/// Installs a CA change on a node.
const INSTALL_CA: RpcKind = 395;
/// Long enough for the receiving node to take a ledger snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Nodes that are updated concurrently and confirmed by one ledger entry.
const BATCH_NODES: usize = 64;

/// The request of `INSTALL_CA`.
#[derive(Archive, Serialize, Deserialize)]
pub struct InstallCaV1 {
    /// Ledger index of the change.
    revision: u64,
    /// Ledger index of the entry that added the current CA.
    added_at: u64,
    current: IssueResponseV1,
    previous: Option<IssueResponseV1>,
    /// Current cluster members. Their open connections stay open even if they were authenticated by the retired CA.
    members: Vec<(NodeId, Role)>,
}
records!(InstallCaV1 = (639, 1));

/// Registers the `INSTALL_CA` handler.
pub(crate) fn register(router: &mut RpcRouter, identity: &Starting<Identity>) {
    let identity = identity.clone();
    router.on(INSTALL_CA, move |peer, body| serve_install(identity.clone(), peer, body));
}

async fn serve_install(identity: Starting<Identity>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    if peer.role != Role::Voter {
        return Err(Refusal::new(Code::Denied, "only voters can change the cluster CA"));
    }
    let identity = require_started(&identity)?;
    let InstallCaV1 { revision, added_at, current, previous, members } = rpc::decode_message(&body)?;
    // When the old CA is retired, purge the log up to the entry that added the new CA key. A witness stores that entry
    // encrypted with the old key.
    let purge_to = previous.is_none().then_some(added_at);
    let installed = match previous {
        Some(previous) => identity.install(revision, previous, Some(current)),
        None => identity.install(revision, current, None),
    };
    let members: Vec<_> = members.into_iter().map(|(id, role)| Peer { id, role }).collect();
    identity.cluster.transport().close_untrusted(&members);
    installed.map_err(|error| Refusal::internal(human::with_causes(&error)))?;
    identity.cluster.ledger().checkpoint(revision, purge_to).await?;
    Ok(Vec::new())
}

/// While this node is the leader, installs the latest CA change on the nodes that lack it. Runs until shutdown.
pub(crate) async fn run(cluster: Cluster) {
    let work = async {
        let mut logged = Vec::new();
        loop {
            wait_for_topics(&cluster, &[Topic::Settings, Topic::Nodes], |state| {
                state.nodes_pending_ca().next().is_some()
            })
            .await;
            if cluster.ledger().status().leader == Some(cluster.me()) {
                distribute(&cluster, &mut logged).await;
            }
            if !sleep_or_shutdown(&cluster, RETRY_INTERVAL).await {
                return;
            }
        }
    };
    cluster.shutdown().run_until_cancelled(work).await;
}

/// Installs the CA change on all live nodes that lack it. `logged` tracks the nodes whose failure has already been
/// logged.
async fn distribute(cluster: &Cluster, logged: &mut Vec<NodeId>) {
    let (state, alive) = (cluster.ledger().read(State::clone), cluster.membership().active());
    let Some(revision) = state.settings.extension.ca_rotation.as_ref().map(|rotation| rotation.revision) else {
        return;
    };
    let pending: Vec<_> =
        state.nodes_pending_ca().filter(|node| *node == cluster.me() || alive.contains_key(node)).collect();
    logged.retain(|node| pending.contains(node));
    for batch in pending.chunks(BATCH_NODES) {
        let results = join_all(batch.iter().map(|node| send_install(cluster, &state, revision, *node))).await;
        let mut nodes = Vec::new();
        for (node, result) in batch.iter().zip(results) {
            match result {
                Ok(()) => nodes.push(*node),
                Err(_) if logged.contains(node) => {}
                Err(error) => {
                    logged.push(*node);
                    tracing::warn!(node = state.name_of(*node), %error, "failed to install a CA change; retrying");
                }
            }
        }
        if !nodes.is_empty() && cluster.submit(CaCommand::Confirm { revision, nodes }.into()).await.is_err() {
            return;
        }
    }
}

async fn send_install(cluster: &Cluster, state: &State, revision: u64, node: NodeId) -> Result<(), Refusal> {
    let no_key = || Refusal::new(Code::NotReady, "this node does not have the private key of the cluster CA");
    let issue = |ca: &CaRecord| {
        let key = admission::signing_key(ca).ok_or_else(no_key)?;
        Ok::<_, Refusal>(admission::sign_with(cluster, &key, &state.nodes[&node]))
    };
    let (_, current) = state.current_ca().ok_or_else(no_key)?;
    let request = InstallCaV1 {
        revision,
        added_at: current.revision,
        current: issue(current)?,
        previous: state.previous_ca().map(|(_, ca)| issue(ca)).transpose()?,
        members: state.nodes.values().map(|member| (member.id, member.role)).collect(),
    };
    cluster.call(node, INSTALL_CA, wire::encode(&request), INSTALL_TIMEOUT).await.map(drop)
}

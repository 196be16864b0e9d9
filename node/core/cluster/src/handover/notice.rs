//! Makes the remaining voters record the data that a leaving node loses.
//!
//! A removed node cannot reach its peers. It therefore sends the notice first, and they hold it until the removal commits.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, NewEvent, NodeId, Refusal, RpcKind, RpcRouter};
use futures_util::future::join_all;
use parking_lot::Mutex;
use smartnode_api_types::types::DataLoss;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::cluster::{Cluster, wait_for_ledger};
use crate::starting::{Starting, require_started};

/// Announces the loss that the sender's removal will cause. The request is one line of UTF-8, and the response is empty.
const LOSS_NOTICE_RPC: RpcKind = 965;
const NOTICE_BYTES_MAX: usize = 1024;
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// A notice is discarded unless its sender is removed within this time.
const NOTICE_TTL: Duration = Duration::from_secs(60);

fn parse_notice(body: Vec<u8>) -> Result<String, Refusal> {
    let text = Some(body).filter(|it| it.len() <= NOTICE_BYTES_MAX).and_then(|it| String::from_utf8(it).ok());
    text.filter(|it| !it.contains(char::is_control)).ok_or_else(|| {
        Refusal::new(
            Code::Garbled,
            format!("invalid loss notice: expected one line of at most {NOTICE_BYTES_MAX} bytes"),
        )
    })
}

pub(super) fn register(router: &mut RpcRouter, starting: Starting<Cluster>) {
    // Each node has at most one pending notice, which is discarded when its entry is replaced.
    let pending = Mutex::new(BTreeMap::<NodeId, oneshot::Sender<()>>::new());
    let accept = move |node: NodeId, body: Vec<u8>| -> Result<Vec<u8>, Refusal> {
        let (message, cluster) = (parse_notice(body)?, require_started(&starting)?);
        let (guard, replaced) = oneshot::channel();
        let mut pending = pending.lock();
        pending.retain(|_, guard| !guard.is_closed());
        pending.insert(node, guard);
        tokio::spawn(async move {
            let name = cluster.node_name(node);
            let removed = wait_for_ledger(&cluster, move |state| state.tombstones.contains_key(&node));
            tokio::select! {
                biased;
                () = cluster.shutdown().cancelled() => {}
                _ = replaced => {}
                () = removed => record(&cluster, &name, message),
                () = sleep(NOTICE_TTL) => {}
            }
        });
        Ok(Vec::new())
    };
    router.on(LOSS_NOTICE_RPC, move |peer, body| std::future::ready(accept(peer.id, body)));
}

fn record(cluster: &Cluster, nodes: &str, message: String) {
    tracing::warn!(nodes, loss = message, "removed nodes without a complete handover");
    cluster.events().record(NewEvent { kind: "node-data-lost", subject: nodes.to_owned(), message, data: vec![] });
}

impl Cluster {
    /// Records a loss as an event and in the log. `nodes` names the removed nodes.
    pub fn report_data_loss(&self, nodes: &str, loss: &DataLoss) {
        if !loss.is_empty() {
            record(self, nodes, loss.describe().join("; "));
        }
    }

    /// Sends the loss that this node's removal will cause to the live nodes with the voter role.
    pub(crate) async fn announce_data_loss(&self, loss: &DataLoss) {
        if loss.is_empty() {
            return;
        }
        let mut message = loss.describe().join("; ");
        message.truncate(message.floor_char_boundary(NOTICE_BYTES_MAX));
        let (group, mut calls) = (self.ledger().raft_group(), Vec::new());
        for node in self.membership().active().into_keys() {
            // A worker has no records of other nodes, only the Raft group.
            let is_member = group.voters.contains(&node) || group.standbys.contains(&node);
            let role = self.ledger().read(|state| state.nodes.get(&node).map(|it| it.role));
            if node != self.me() && (is_member || role == Some(Role::Voter)) {
                calls.push(self.call(node, LOSS_NOTICE_RPC, message.clone().into_bytes(), SEND_TIMEOUT));
            }
        }
        if join_all(calls).await.iter().all(Result::is_err) {
            tracing::warn!("failed to report this node's data loss to a voter");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notice_is_one_bounded_line() {
        assert!(parse_notice(vec![b'a'; NOTICE_BYTES_MAX]).is_ok());
        for body in [vec![b'a'; NOTICE_BYTES_MAX + 1], b"a\nb".to_vec(), vec![0xff]] {
            assert!(parse_notice(body).is_err());
        }
    }
}

//! Names the data that is lost with a node, and decides whether the node may be removed.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::ids::NodeId;
use fabric::model::Role;
use fabric::rpc::Refusal;
use futures_util::future::join_all;
use raft_store::codes;
use raft_store::limits::feature_level_of;
use smartnode_api_types::types::DataLoss;
use tokio::time::timeout;

use super::remote::{HandedOver, HandoverRequestV1};
use crate::cluster::{Cluster, HANDOVER_LEVEL};
use crate::last_copy::LastCopy;

/// How long a store may take to list its last copies.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Leaves time for the removal itself within an API request.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(40);
/// The longest that a node can delay its own forced removal.
const FORCED_REMOTE_TIMEOUT: Duration = Duration::from_secs(10);

impl Cluster {
    /// The data of all stores that would be lost without `nodes`.
    pub async fn data_loss(&self, nodes: &BTreeSet<NodeId>) -> DataLoss {
        let (stores, mut loss) = (self.data_stores().all(), DataLoss::default());
        let mut queries = Vec::new();
        for store in &stores {
            queries.push(timeout(QUERY_TIMEOUT, store.last_copies(nodes)));
        }
        let results = join_all(queries).await;
        for (store, result) in stores.iter().zip(results) {
            let unknown = || vec![LastCopy::possible(format!("some {}", store.name()))];
            for copy in result.ok().and_then(Result::ok).unwrap_or_else(unknown) {
                let list = if copy.is_certain { &mut loss.lost } else { &mut loss.possibly_lost };
                list.push(copy.description);
            }
        }
        loss
    }

    async fn check_data_loss(&self, node: NodeId, force: bool) -> Result<DataLoss, Refusal> {
        let loss = self.data_loss(&BTreeSet::from([node])).await;
        if force || loss.lost.is_empty() {
            return Ok(loss);
        }
        let name = self.node_name(node);
        let message = format!("node {name} still has the only copy of {}", DataLoss::summarize(&loss.lost));
        let level = self.gossip_states().get(&node).and_then(|state| feature_level_of(&state.version));
        let is_old = level.is_some_and(|level| level < HANDOVER_LEVEL);
        let remedy = match (self.membership().active().contains_key(&node), is_old) {
            (true, false) => format!("run `smartnode leave` on {name}"),
            (true, true) => format!("upgrade {name} first and then run `smartnode leave` there"),
            (false, false) => format!("start {name} and run `smartnode leave` there"),
            (false, true) => format!("start and upgrade {name} and then run `smartnode leave` there"),
        };
        let hint = format!("{remedy}, or add --force to discard the data");
        Err(Refusal::new(codes::LAST_COPY, message).hint(hint))
    }

    /// The most that a removal would lose, or the data that it would hand over.
    pub(crate) async fn plan_removal(&self, node: NodeId, force: bool) -> Result<DataLoss, Refusal> {
        if force || !self.can_hand_over(node) {
            return self.check_data_loss(node, force).await;
        }
        for store in self.data_stores().all() {
            timeout(QUERY_TIMEOUT, store.check_removal(node)).await.unwrap_or(Ok(()))?;
        }
        let loss = self.data_loss(&BTreeSet::from([node])).await;
        Ok(DataLoss { to_hand_over: [loss.lost, loss.possibly_lost].concat(), ..DataLoss::default() })
    }

    /// Hands over a node's data, and returns the rest. The caller holds the handover until the node is removed.
    pub(crate) async fn prepare_removal(
        &self,
        node: NodeId,
        force: bool,
    ) -> Result<(Option<HandedOver>, DataLoss), Refusal> {
        let (name, work) = (self.node_name(node), self.hand_over(node, HandoverRequestV1 { is_removal: true, force }));
        let result = if node == self.me() {
            work.await
        } else {
            timeout(if force { FORCED_REMOTE_TIMEOUT } else { REMOTE_TIMEOUT }, work).await.unwrap_or_else(|_| {
                let hint = format!("run `smartnode node drain {name} --wait`, then try again");
                Some(HandedOver::failed(Refusal::new("timeout", "the transfer has not finished").hint(hint)))
            })
        };
        let Some(result) = result else {
            if self.role() == Role::Voter {
                self.merge_store().take_over(node).await;
            }
            let loss = self.check_data_loss(node, force).await?;
            return Ok((None, loss));
        };
        match result.failures.first() {
            None => return Ok((Some(result), DataLoss::default())),
            Some(failure) if !force => return Err(failure.to_refusal(&name)),
            Some(_) => {}
        }
        let mut loss = self.check_data_loss(node, force).await?;
        // A store that fails with this code has named its last copies.
        let unnamed = result.failures.iter().filter(|failure| failure.cause.code != codes::LAST_COPY);
        loss.possibly_lost.extend(unnamed.map(|failure| format!("recent changes to {}", failure.store)));
        Ok((Some(result), loss))
    }
}

//! Names the data that is lost with a node, and decides whether the node may be removed.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::{Code, NodeId, Refusal};
use futures_util::future::join_all;
use smartnode_api_types::types::DataLoss;
use tokio::time::timeout;

use super::remote::{HandedOver, HandoverRequestV1};
use crate::cluster::Cluster;
use crate::last_copy::LastCopy;

/// How long a store may take to list its last copies.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Leaves time for the removal itself within an API request.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(40);
/// The longest that a node can delay its own forced removal.
const FORCED_REMOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The last copies in one store.
struct StoreLoss {
    is_user_data: bool,
    copies: Vec<LastCopy>,
}

fn merge(stores: Vec<StoreLoss>) -> DataLoss {
    let mut loss = DataLoss::default();
    for copy in stores.into_iter().flat_map(|store| store.copies) {
        let list = if copy.is_certain { &mut loss.lost } else { &mut loss.possibly_lost };
        list.push(copy.description);
    }
    loss
}

/// Fails if the last node has user data. That node is up, so an uncertain copy means that its store failed to respond.
fn check_no_user_data(stores: &[StoreLoss]) -> Result<(), Refusal> {
    let copies: Vec<&LastCopy> = stores.iter().filter(|it| it.is_user_data).flat_map(|it| &it.copies).collect();
    if copies.is_empty() {
        return Ok(());
    }
    let verb = if copies.iter().all(|copy| copy.is_certain) { "has" } else { "may have" };
    let names: Vec<String> = copies.iter().map(|copy| copy.description.clone()).collect();
    let message = format!("this is the last node and {verb} the only copy of {}", DataLoss::summarize(&names));
    Err(Refusal::new(Code::LastCopy, message)
        .hint("join another node first, or back up what you need and discard the data with `smartnode leave --force`"))
}

impl Cluster {
    async fn losses_by_store(&self, nodes: &BTreeSet<NodeId>) -> Vec<StoreLoss> {
        let (stores, mut losses) = (self.data_stores().all(), Vec::new());
        let mut queries = Vec::new();
        for store in &stores {
            queries.push(timeout(QUERY_TIMEOUT, store.last_copies(nodes)));
        }
        let results = join_all(queries).await;
        for (store, result) in stores.iter().zip(results) {
            let unknown = || vec![LastCopy::possible(format!("some {}", store.name()))];
            let copies = result.ok().and_then(Result::ok).unwrap_or_else(unknown);
            losses.push(StoreLoss { is_user_data: store.holds_user_data(), copies });
        }
        losses
    }

    /// The data of all stores that would be lost without `nodes`.
    pub async fn data_loss(&self, nodes: &BTreeSet<NodeId>) -> DataLoss {
        merge(self.losses_by_store(nodes).await)
    }

    /// The data that is lost when this node leaves as the last one.
    ///
    /// # Errors
    /// `last-copy` if that includes user data, unless `force` is set.
    pub async fn plan_dissolution(&self, force: bool) -> Result<DataLoss, Refusal> {
        let stores = self.losses_by_store(&BTreeSet::from([self.me()])).await;
        if !force {
            check_no_user_data(&stores)?;
        }
        Ok(merge(stores))
    }

    async fn check_data_loss(&self, node: NodeId, force: bool) -> Result<DataLoss, Refusal> {
        let loss = self.data_loss(&BTreeSet::from([node])).await;
        if force || loss.lost.is_empty() {
            return Ok(loss);
        }
        let name = self.node_name(node);
        let message = format!("node {name} still has the only copy of {}", DataLoss::summarize(&loss.lost));
        let remedy = if self.membership().active().contains_key(&node) {
            format!("run `smartnode leave` on {name}")
        } else {
            format!("start {name} and run `smartnode leave` there")
        };
        let hint = format!("{remedy}, or add --force to discard the data");
        Err(Refusal::new(Code::LastCopy, message).hint(hint))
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
                Some(HandedOver::failed(Refusal::new(Code::Timeout, "the transfer has not finished").hint(hint)))
            })
        };
        let Some(result) = result else {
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
        let unnamed = result.failures.iter().filter(|failure| failure.cause.code != Code::LastCopy);
        loss.possibly_lost.extend(unnamed.map(|failure| format!("recent changes to {}", failure.store)));
        Ok((Some(result), loss))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stores(user_data: Vec<LastCopy>) -> Vec<StoreLoss> {
        let logs = StoreLoss { is_user_data: false, copies: vec![LastCopy::certain("logs")] };
        vec![logs, StoreLoss { is_user_data: true, copies: user_data }]
    }

    #[test]
    fn logs_are_named_but_do_not_block_the_last_node() {
        assert!(check_no_user_data(&stores(Vec::new())).is_ok());
        assert_eq!(merge(stores(Vec::new())).lost, ["logs"]);
    }

    #[test]
    fn user_data_or_an_unreadable_store_blocks_the_last_node() {
        let message = |copy: LastCopy| check_no_user_data(&stores(vec![copy])).unwrap_err().message;
        assert_eq!(message(LastCopy::certain("image a/b")), "this is the last node and has the only copy of image a/b");
        assert!(message(LastCopy::possible("some images")).ends_with("may have the only copy of some images"));
    }
}

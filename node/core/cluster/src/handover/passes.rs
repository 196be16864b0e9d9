//! The passes of a handover, on the departing node.

use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Role;
use fabric::{Code, NodeId, Refusal, RpcKind};
use futures_util::future::{BoxFuture, join_all};
use rkyv::{Archive, Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::last_copy::{DataStores, Departure, Handover, Seal};

/// Succeeds unless the receiver is sealed. Both messages are empty.
pub(super) const STAYING_RPC: RpcKind = 860;
const STAYING_TIMEOUT: Duration = Duration::from_secs(3);
/// Failed passes are repeated for this long after the first failure.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(15);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a store may delay a forced departure.
const FORCED_TIMEOUT: Duration = Duration::from_secs(5);
const MERGE_STORE_NAME: &str = "bills and sink queues";

/// A store that was not handed over.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct StoreFailureV1 {
    pub store: String,
    pub cause: Refusal,
}

impl StoreFailureV1 {
    pub(super) fn of_all_stores(cause: Refusal) -> Self {
        StoreFailureV1 { store: "data".to_owned(), cause }
    }

    pub(crate) fn to_refusal(&self, node: &str) -> Refusal {
        let message = format!("failed to copy the {} of {node} to another node: {}", self.store, self.cause.message);
        let hint = "check that another voter is up and has free disk space (`smartnode status`), then try again";
        Refusal::new(Code::LastCopy, message).hint(self.cause.hint.as_deref().unwrap_or(hint))
    }
}

/// The effects of a handover.
#[async_trait]
trait DepartingNode: Sync {
    fn stores(&self) -> &DataStores;
    fn retry_delay(&self) -> Duration;
    async fn successors(&self) -> Result<Vec<NodeId>, Refusal>;
    async fn copy_stores(&self, handover: &Handover, force: bool) -> Vec<StoreFailureV1>;
}

async fn copy_store(store: &str, work: BoxFuture<'_, Result<(), Refusal>>, force: bool) -> Option<StoreFailureV1> {
    let result = match force {
        true => timeout(FORCED_TIMEOUT, work).await.unwrap_or_else(|_| Err(Refusal::timeout(store, FORCED_TIMEOUT))),
        false => work.await,
    };
    result.err().map(|cause| StoreFailureV1 { store: store.to_owned(), cause })
}

impl Cluster {
    /// Those of `nodes` that respond and are not sealed, in order.
    pub async fn staying_nodes(&self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        let alive = self.membership().active();
        nodes.retain(|node| *node == self.me() || alive.contains_key(node));
        let confirm = |node: NodeId| async move {
            if node == self.me() {
                return (!self.data_stores().is_sealed()).then_some(node);
            }
            self.call(node, STAYING_RPC, Vec::new(), STAYING_TIMEOUT).await.ok().map(|_| node)
        };
        join_all(nodes.into_iter().map(confirm)).await.into_iter().flatten().collect()
    }
}

#[async_trait]
impl DepartingNode for Cluster {
    fn stores(&self) -> &DataStores {
        self.data_stores()
    }

    /// Differs by node, so that two nodes that need each other do not keep sealing at the same time.
    fn retry_delay(&self) -> Duration {
        RETRY_DELAY + Duration::from_millis(2 * u64::from(self.me().0[0]))
    }

    async fn successors(&self) -> Result<Vec<NodeId>, Refusal> {
        self.ledger().linearizable().await?;
        let group = self.ledger().raft_group();
        // A worker has no records of other nodes, and knows only the Raft group.
        let members = [group.voters, group.standbys].concat();
        let nodes = self.ledger().read(|state| {
            let is_draining = |node: &NodeId| state.nodes.get(node).is_some_and(|it| it.draining);
            let spares = state.nodes.values().filter(|it| it.role == Role::Voter && !members.contains(&it.id));
            let mut nodes: Vec<NodeId> = members.iter().copied().chain(spares.map(|it| it.id)).collect();
            nodes.retain(|node| *node != self.me() && !state.tombstones.contains_key(node));
            nodes.retain(|node| state.pending_role(*node).is_none());
            nodes.sort_by_key(is_draining);
            nodes
        });
        Ok(self.staying_nodes(nodes).await)
    }

    async fn copy_stores(&self, handover: &Handover, force: bool) -> Vec<StoreFailureV1> {
        let stores = self.data_stores().all();
        let mut copies = Vec::new();
        for store in &stores {
            copies.push(copy_store(store.name(), store.hand_over(handover), force));
        }
        let mut failures = join_all(copies).await;
        if self.role() == Role::Voter {
            let work = Box::pin(self.merge_store().hand_over(&handover.successors));
            failures.push(copy_store(MERGE_STORE_NAME, work, force).await);
        }
        failures.into_iter().flatten().collect()
    }
}

async fn run_pass(node: &dyn DepartingNode, departure: Departure, is_final: bool, force: bool) -> Vec<StoreFailureV1> {
    let handover = match node.successors().await {
        // The only voter can be drained, since it keeps its data.
        Ok(successors) if successors.is_empty() && departure == Departure::Drain => return Vec::new(),
        Ok(successors) => Handover { departure, successors, is_final },
        Err(cause) => return vec![StoreFailureV1::of_all_stores(cause)],
    };
    let mut failures = node.copy_stores(&handover, force).await;
    if is_final {
        let staying = node.successors().await.unwrap_or_default();
        if !handover.successors.iter().all(|successor| staying.contains(successor)) {
            let cause = Refusal::new(Code::NotReady, "another node left or failed during the transfer");
            failures.push(StoreFailureV1::of_all_stores(cause));
        }
    }
    failures
}

async fn run_passes(
    node: &dyn DepartingNode,
    departure: Departure,
    force: bool,
) -> (Option<Seal>, Vec<StoreFailureV1>) {
    let (needs_seal, mut failing_since) = (departure != Departure::Drain, None);
    loop {
        let (mut seal, mut failures) = (None, Vec::new());
        if !(force && needs_seal) {
            failures = run_pass(node, departure, false, force).await;
        }
        if needs_seal && failures.is_empty() {
            seal = Some(node.stores().seal());
            failures = run_pass(node, departure, true, force).await;
        }
        if failures.is_empty() || force || failing_since.get_or_insert_with(Instant::now).elapsed() > RETRY_TIME {
            return (seal, failures);
        }
        drop(seal);
        sleep(node.retry_delay()).await;
    }
}

/// Hands over this node's stores, and returns those that failed. The caller holds the seal until the node has departed.
/// A forced handover makes one short pass.
pub(crate) fn hand_over_locally(
    cluster: &Cluster,
    departure: Departure,
    force: bool,
) -> BoxFuture<'_, (Option<Seal>, Vec<StoreFailureV1>)> {
    Box::pin(run_passes(cluster, departure, force))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct Host {
        stores: DataStores,
        data: Mutex<BTreeSet<u8>>,
    }

    /// Copies its data to the first successor, which takes `transfer_ms`.
    struct TestNode<'a> {
        hosts: &'a [Host],
        me: u8,
        transfer_ms: u64,
    }

    #[async_trait]
    impl DepartingNode for TestNode<'_> {
        fn stores(&self) -> &DataStores {
            &self.hosts[usize::from(self.me)].stores
        }

        fn retry_delay(&self) -> Duration {
            RETRY_DELAY * (1 + u32::from(self.me))
        }

        async fn successors(&self) -> Result<Vec<NodeId>, Refusal> {
            let staying = (0_u8..).zip(self.hosts).filter(|(at, host)| *at != self.me && !host.stores.is_sealed());
            Ok(staying.map(|(at, _)| NodeId([at; 32])).collect())
        }

        async fn copy_stores(&self, handover: &Handover, _: bool) -> Vec<StoreFailureV1> {
            let Some(to) = handover.successors.first() else {
                return vec![StoreFailureV1::of_all_stores(Refusal::internal("no successor"))];
            };
            let own = &self.hosts[usize::from(self.me)].data;
            let sent = own.lock().clone();
            // A write arrives during the first pass.
            own.lock().insert(self.me);
            let _ = timeout(Duration::from_millis(self.transfer_ms), std::future::pending::<()>()).await;
            self.hosts[usize::from(to.0[0])].data.lock().extend(sent);
            Vec::new()
        }
    }

    /// Removes hosts 0 and 1 at once, and returns the data of those that remain.
    async fn remove_two(count: usize, transfer_ms: u64) -> Vec<BTreeSet<u8>> {
        let hosts: Vec<Host> = (0..count).map(|_| Host::default()).collect();
        let depart = async |me, transfer_ms| {
            let node = TestNode { hosts: &hosts, me, transfer_ms };
            let (seal, failures) = run_passes(&node, Departure::Removal, false).await;
            seal.filter(|_| failures.is_empty())
        };
        let _seals = tokio::join!(depart(0, 10), depart(1, transfer_ms));
        hosts.iter().filter(|host| !host.stores.is_sealed()).map(|host| host.data.lock().clone()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_departures_leave_all_writes_on_the_last_node() {
        for count in [2, 3] {
            for transfer_ms in 1..30 {
                let remaining = remove_two(count, transfer_ms).await;
                assert_eq!(remaining, [BTreeSet::from([0, 1])], "{count} nodes, {transfer_ms} ms");
            }
        }
    }
}

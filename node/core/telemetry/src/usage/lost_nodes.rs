//! Delivers the records of a lost node's last checkpoint to sinks, so that they receive all usage that a bill has.
//!
//! While a sink subscribes to usage, replicas retain the latest checkpoint of each node. After a node is removed, the
//! leader queues the records that the node's totals lack. They keep their ids, so a receiver can drop a repeated one.

use fabric::{NodeId, Refusal, wire};
use raft_store::command::Topic;
use raft_store::state::{State, USAGE_BATCH_MAX};
use smartnode_cluster::{MergeStore, StoreEntry};

use super::stored;
use crate::state::usage::UsageBatchV1;
use crate::state::usage::coverage::UsageCheckpointV1;

/// Followed by `NODE/checkpoint`.
const PREFIX: &str = "metering/open/";

/// Queues a node's batch for sinks, given the number of its predecessor.
type Enqueue<'a> = &'a (dyn Fn(NodeId, u64, &UsageBatchV1) -> Result<(), Refusal> + Sync);

pub(super) fn has_usage_sink(state: &State) -> bool {
    state.sinks().any(|record| record.subscribes(&[Topic::Usage]))
}

pub(super) fn to_entry(node: NodeId, checkpoint: &UsageCheckpointV1) -> StoreEntry {
    StoreEntry::new(format!("{PREFIX}{node}/checkpoint"), checkpoint.version, wire::encode(checkpoint))
}

/// The node's batches that only its checkpoint has. Returns `None` while the checkpoint is unreadable.
fn unbilled_batches(state: &State, store: &MergeStore, node: NodeId) -> Option<Vec<UsageBatchV1>> {
    let entry = store.get(&format!("{PREFIX}{node}/checkpoint"))?;
    let checkpoint = wire::decode::<UsageCheckpointV1>(&entry.value).ok()?;
    let (writer, mut totals) = (node.to_string(), store.list(stored::PREFIX));
    totals.retain(|it| stored::parse_key(&it.key).1 == writer && stored::is_totals(&it.key));
    let billed = totals.iter().map(|it| it.version).fold(stored::in_ledger(state, &writer), u64::max);
    let mut batches = Vec::new();
    for UsageBatchV1(number, records) in checkpoint.batches.into_iter().filter(|batch| batch.0 > billed) {
        // Only the last batch, which has the open records, can need further numbers.
        for (offset, chunk) in records.chunks(USAGE_BATCH_MAX).enumerate() {
            batches.push(UsageBatchV1(number.saturating_add(offset as u64), chunk.to_vec()));
        }
    }
    Some(batches)
}

/// Queues the checkpoints of removed nodes, and then deletes them. Safe to repeat after a failure.
pub(super) async fn deliver(state: &State, store: &MergeStore, enqueue: Enqueue<'_>) -> Result<(), Refusal> {
    let to_node = |key: &str| key.strip_prefix(PREFIX)?.split('/').next()?.parse::<NodeId>().ok();
    let mut removed: Vec<NodeId> = store.list(PREFIX).iter().filter_map(|listed| to_node(&listed.key)).collect();
    // A node that `state` does not know may have only just joined.
    removed.retain(|node| state.former_nodes.contains_key(node) && !state.nodes.contains_key(node));
    if removed.is_empty() || !store.sync().await {
        return Ok(());
    }
    for node in removed {
        let Some(batches) = unbilled_batches(state, store, node) else { continue };
        let mut previous = 0;
        for batch in &batches {
            enqueue(node, std::mem::replace(&mut previous, batch.0), batch)?;
        }
        if store.flush().await {
            store.put(&[StoreEntry::floor(format!("{PREFIX}{node}/"), u64::MAX)])?;
        }
    }
    Ok(())
}

//! A replica's side of usage reporting. `reporting` describes the protocol.

use fabric::model::month_of;
use fabric::{NodeId, Refusal, RpcKind, codes, records, wire};
use raft_store::state::{BillKeyV1, BillLineV1, STORE_LEVEL, State, check_usage_records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{MergeStore, STORE_VALUE_BYTES_MAX, StoreKey};

use super::{accounts, stored};
use crate::state::usage::UsageBatchV1;
use crate::state::usage::totals::{MonthTotalsV1, RESOURCE_POOL_BYTES};

/// Carries a [`UsageMessageV1`] from any node to a replica.
pub(super) const REPORT_USAGE: RpcKind = 741;

/// Once a month's totals have this size, the nodes divide the same amount for further lines that name a resource.
const MONTH_BYTES: usize = 16 << 20;
/// Maximum entries per node. It needs one per month, and another whenever it loses its file.
const ENTRIES_PER_NODE_MAX: usize = 100;
/// Maximum length of a line's account and name together.
const LINE_TEXT_BYTES_MAX: usize = 1_200;

/// A request or its response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum UsageMessageV1 {
    /// Queues a batch for sinks and requests `Assigned`. `index` is the ledger index that the sender has seen.
    Offer {
        batch: UsageBatchV1,
        previous: u64,
        index: u64,
    },
    Assigned {
        /// The stored line of each record.
        keys: Vec<BillKeyV1>,
        /// The sender's last batch that is already billed.
        billed: u64,
        /// The space in the sender's totals for lines that name a resource.
        pool_bytes: u32,
    },
    /// Stores the sender's totals and requests `Stored`.
    Store(MonthTotalsV1),
    Stored {
        has_majority: bool,
    },
}

records!(UsageMessageV1 = (795, 1));

/// Queues a batch for sinks, given the number of its predecessor.
type Enqueue<'a> = &'a (dyn Fn(u64, &UsageBatchV1) -> Result<(), Refusal> + Sync);

/// The inputs for serving one request on a replica.
pub(super) struct Intake<'a> {
    pub state: &'a State,
    /// The ledger index of `state`, including entries without a command.
    pub applied: u64,
    pub store: &'a MergeStore,
    pub sender: NodeId,
    /// Cluster time, derived without this host's clock.
    pub confirmed_ms: u64,
    /// Differs from `confirmed_ms` only if this node has reached no leader since it started.
    pub estimated_ms: u64,
    pub enqueue: Enqueue<'a>,
}

fn not_ready(message: &str) -> Refusal {
    Refusal::new("not-ready", message)
}

impl Intake<'_> {
    pub(super) async fn serve(&self, request: UsageMessageV1) -> Result<UsageMessageV1, Refusal> {
        if self.state.settings.feature_level < STORE_LEVEL || !self.store.is_replica() {
            return Err(not_ready("this node does not store usage"));
        }
        if month_of(self.confirmed_ms) != month_of(self.estimated_ms) {
            return Err(not_ready("this node cannot confirm the current month without a leader"));
        }
        match request {
            UsageMessageV1::Offer { batch, previous, index } => self.assign(&batch, previous, index),
            UsageMessageV1::Store(totals) => {
                self.store_totals(&totals)?;
                Ok(UsageMessageV1::Stored { has_majority: self.store.flush().await })
            }
            _ => Err(Refusal::new(codes::INVALID, "unexpected usage message")),
        }
    }

    fn keys_of_sender(&self, mut keys: Vec<StoreKey>) -> Vec<StoreKey> {
        let writer = self.sender.to_string();
        keys.retain(|listed| stored::parse_key(&listed.key).1 == writer);
        keys
    }

    fn assign(&self, batch: &UsageBatchV1, previous: u64, index: u64) -> Result<UsageMessageV1, Refusal> {
        let (state, UsageBatchV1(number, records)) = (self.state, batch);
        check_usage_records(records)?;
        // A new tenant would be mistaken for a deleted one. Meanwhile, reports fetch the batch from its node.
        if self.applied < index {
            return Err(not_ready("this node's ledger replica is behind"));
        }
        let in_ledger = state.metering.last_batches.get(&self.sender).copied().unwrap_or(0);
        if *number > in_ledger {
            (self.enqueue)(previous, batch)?;
        }
        let (listed, prefix) = (self.store.list(stored::PREFIX), stored::month_prefix(month_of(self.confirmed_ms)));
        let used: usize = listed.iter().filter(|it| it.key.starts_with(&prefix)).map(|it| it.bytes).sum();
        let pool_bytes = if used < MONTH_BYTES { RESOURCE_POOL_BYTES } else { MONTH_BYTES / state.nodes.len().max(1) };
        Ok(UsageMessageV1::Assigned {
            keys: records.iter().map(|record| accounts::stored_key(state, record, self.confirmed_ms)).collect(),
            billed: self.keys_of_sender(listed).iter().map(|it| it.version).fold(in_ledger, u64::max),
            pool_bytes: pool_bytes as u32,
        })
    }

    fn store_totals(&self, totals: &MonthTotalsV1) -> Result<(), Refusal> {
        let is_valid = |BillLineV1(key, _): &BillLineV1| {
            key.month == totals.month
                && key.tenant.len() + key.name.len() <= LINE_TEXT_BYTES_MAX
                && key.tenant.bytes().chain(key.name.bytes()).all(|byte| byte.is_ascii_graphic())
        };
        let is_month = totals.month < 1_000_000 && (1..=12).contains(&(totals.month % 100));
        if !is_month || !totals.lines.iter().all(is_valid) || wire::encoded_len(totals) > STORE_VALUE_BYTES_MAX {
            return Err(Refusal::new(codes::INVALID, "invalid usage totals"));
        }
        let entry = stored::to_entry(&self.sender.to_string(), totals);
        let is_new = self.store.version(&entry.key).is_none();
        if is_new && self.keys_of_sender(self.store.list(stored::PREFIX)).len() >= ENTRIES_PER_NODE_MAX {
            let message = format!("the node has reached the limit of {ENTRIES_PER_NODE_MAX} monthly usage totals");
            return Err(Refusal::new(codes::LIMIT, message).hint("remove the node and join it again"));
        }
        self.store.put(&[entry])?;
        if is_new {
            let listed = self.store.list(stored::PREFIX);
            self.store.put(&stored::obsolete(self.state, &listed, month_of(self.confirmed_ms)))?;
        }
        Ok(())
    }
}

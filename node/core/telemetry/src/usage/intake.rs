//! A replica's side of usage reporting. `reporting` describes the protocol.

use std::collections::BTreeMap;

use fabric::model::{HOUR_MS, Name, month_of};
use fabric::{Code, NodeId, Refusal, RpcKind, records, wire};
use raft_store::state::{BillKeyV1, BillLineV1, State, USAGE_BATCH_MAX, billing_month, check_usage_records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{MergeStore, STORE_VALUE_BYTES_MAX, StoreEntry, StoreKey};

use super::stored::OpenUsageV1;
use super::{accounts, lost_nodes, stored};
use crate::state::usage::UsageBatchV1;
use crate::state::usage::coverage::{GAP_TENANTS_MAX, UNSENT_GAPS_MAX, UsageCheckpointV1, UsageGapV1};
use crate::state::usage::totals::{MonthTotalsV1, RESOURCE_POOL_BYTES};

/// Carries a [`UsageMessageV1`] from any node to a replica.
pub(super) const REPORT_USAGE: RpcKind = 741;

/// Once a month's totals have this size, the nodes divide the same amount for further lines that name a resource.
const MONTH_BYTES: usize = 16 << 20;
/// Maximum entries per node. It needs one per month, and another whenever it loses its file.
const ENTRIES_PER_NODE_MAX: usize = 100;
/// Maximum gaps per node and month. Further ones are not marked.
const GAPS_PER_NODE_MAX: usize = 200;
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
pub(super) type Enqueue<'a> = &'a (dyn Fn(u64, &UsageBatchV1) -> Result<(), Refusal> + Sync);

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
    Refusal::new(Code::NotReady, message)
}

/// Encodes a checkpoint or one of its entries.
pub(super) fn encode_value<T: wire::Record>(value: &T) -> Result<Vec<u8>, Refusal> {
    if wire::encoded_len(value) > STORE_VALUE_BYTES_MAX {
        return Err(Refusal::new(Code::Limit, "too many unreported usage records for a checkpoint"));
    }
    Ok(wire::encode(value))
}

impl Intake<'_> {
    fn check_ready(&self) -> Result<(), Refusal> {
        if !self.store.is_replica() {
            return Err(not_ready("this node does not store usage"));
        }
        if month_of(self.confirmed_ms) != month_of(self.estimated_ms) {
            return Err(not_ready("this node cannot confirm the current month without a leader"));
        }
        Ok(())
    }

    pub(super) async fn serve(&self, request: UsageMessageV1) -> Result<UsageMessageV1, Refusal> {
        self.check_ready()?;
        match request {
            UsageMessageV1::Offer { batch, previous, index } => self.assign(&batch, previous, index),
            UsageMessageV1::Store(totals) => {
                self.store_totals(&totals)?;
                Ok(UsageMessageV1::Stored { has_majority: self.store.flush().await })
            }
            _ => Err(Refusal::new(Code::Invalid, "unexpected usage message")),
        }
    }

    fn keys_of_sender(&self, mut keys: Vec<StoreKey>) -> Vec<StoreKey> {
        let writer = self.sender.to_string();
        keys.retain(|listed| stored::parse_key(&listed.key).1 == writer && stored::is_totals(&listed.key));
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

    fn accounts_of(&self, tenants: &[String]) -> Result<Vec<String>, Refusal> {
        let to_account = |tenant: &String| Some(accounts::account_of(self.state, &tenant.parse::<Name>().ok()?));
        let all: Option<Vec<String>> = tenants.iter().take(GAP_TENANTS_MAX).map(to_account).collect();
        all.ok_or_else(|| Refusal::new(Code::Invalid, "invalid tenant in a usage checkpoint"))
    }

    /// Stores a checkpoint, with one entry for each month that it concerns. The entries replicate in the background.
    pub(super) fn store_checkpoint(&self, checkpoint: &UsageCheckpointV1) -> Result<(), Refusal> {
        self.check_ready()?;
        if self.applied < checkpoint.index {
            return Err(not_ready("this node's ledger replica is behind"));
        }
        let (sender, confirmed_ms) = (self.sender, checkpoint.confirmed_ms);
        let month_at = |at_ms: u64| billing_month(at_ms / HOUR_MS, self.confirmed_ms);
        let latest = OpenUsageV1 { confirmed_ms, accounts: self.accounts_of(&checkpoint.tenants)?, lines: Vec::new() };
        let (mut months, mut entries) = (BTreeMap::from([(month_at(confirmed_ms), latest)]), Vec::new());
        for UsageBatchV1(batch, records) in &checkpoint.batches {
            records.chunks(USAGE_BATCH_MAX).try_for_each(check_usage_records)?;
            for record in records {
                let key = accounts::stored_key(self.state, record, self.confirmed_ms);
                months.entry(key.month).or_default().lines.push((*batch, BillLineV1(key, record.amounts)));
            }
        }
        for gap in checkpoint.gaps.iter().take(UNSENT_GAPS_MAX) {
            // The entry of that month still lists the accounts from before the gap.
            months.entry(month_at(gap.start_ms)).or_default();
            let prefix = format!("{}{sender}{}", stored::month_prefix(month_at(gap.start_ms)), stored::GAP_INFIX);
            if self.store.list(&prefix).len() < GAPS_PER_NODE_MAX {
                let value = encode_value(&UsageGapV1 { tenants: self.accounts_of(&gap.tenants)?, ..gap.clone() })?;
                entries.push(StoreEntry::new(format!("{prefix}{}-{}", gap.start_ms, gap.end_ms), 1, value));
            }
        }
        for (month, open) in months {
            let key = format!("{}{sender}{}", stored::month_prefix(month), stored::OPEN_SUFFIX);
            entries.push(StoreEntry::new(key, checkpoint.version, encode_value(&open)?));
        }
        if lost_nodes::has_usage_sink(self.state) {
            entries.push(lost_nodes::to_entry(sender, checkpoint));
        }
        self.store.put(&entries)
    }

    fn store_totals(&self, totals: &MonthTotalsV1) -> Result<(), Refusal> {
        let is_valid = |BillLineV1(key, _): &BillLineV1| {
            key.month == totals.month
                && key.tenant.len() + key.name.len() <= LINE_TEXT_BYTES_MAX
                && key.tenant.bytes().chain(key.name.bytes()).all(|byte| byte.is_ascii_graphic())
        };
        let is_month = totals.month < 1_000_000 && (1..=12).contains(&(totals.month % 100));
        if !is_month || !totals.lines.iter().all(is_valid) || wire::encoded_len(totals) > STORE_VALUE_BYTES_MAX {
            return Err(Refusal::new(Code::Invalid, "invalid usage totals"));
        }
        let entry = stored::to_entry(&self.sender.to_string(), totals);
        let is_new = self.store.version(&entry.key).is_none();
        if is_new && self.keys_of_sender(self.store.list(stored::PREFIX)).len() >= ENTRIES_PER_NODE_MAX {
            let message = format!("the node has reached the limit of {ENTRIES_PER_NODE_MAX} monthly usage totals");
            return Err(Refusal::new(Code::Limit, message).hint("remove the node and join it again"));
        }
        self.store.put(&[entry])?;
        if is_new {
            let listed = self.store.list(stored::PREFIX);
            self.store.put(&stored::obsolete(self.state, &listed, month_of(self.confirmed_ms)))?;
        }
        Ok(())
    }
}

//! A node's running totals for one month. Performs no I/O.
//!
//! Only that node adds to them, one numbered batch after another. Totals with a higher batch number therefore include
//! all earlier ones, and replicas merge by that number without losing or doubling usage.

use fabric::model::{Amounts, add_amounts};
use fabric::records;
use raft_store::state::{BillKey, BillLineV1, OVERFLOW_NAME, TENANT_LINES_MAX};
use rkyv::{Archive, Deserialize, Serialize};

/// An upper bound for the encoded size of a line, without its texts.
const LINE_BYTES: usize = 104;
/// Space for lines that name a resource, unless a replica allows less.
pub(crate) const RESOURCE_POOL_BYTES: usize = 1_536 << 10;
/// Space for those lines and the overflow lines of tenants. Further usage is billed to the top-level tenant.
const TENANT_POOL_BYTES: usize = 2_048 << 10;
/// Further usage shares one line per kind, so that the totals fit in one entry of the store.
const TOTAL_BYTES_MAX: usize = smartnode_cluster::STORE_VALUE_BYTES_MAX - 4_096;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct MonthTotalsV1 {
    pub month: u32,
    /// Distinguishes these totals from others that the node started for the month, e.g. before it lost its file.
    pub first_batch: u64,
    pub last_batch: u64,
    /// Sorted by key. The tenant of a key is an account (see `usage::accounts`).
    pub lines: Vec<BillLineV1>,
}

/// How far a node has reported its batches to the store.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageProgressV1 {
    /// The last batch that was added to the totals.
    pub counted: u64,
    /// The last batch that a majority of voters has.
    pub replicated: u64,
}

records!(MonthTotalsV1 = (793, 1), UsageProgressV1 = (794, 1));

fn line_bytes(key: &BillKey) -> usize {
    LINE_BYTES + key.tenant.len() + key.name.len()
}

fn top_level(account: &str) -> &str {
    account.split_once('/').map_or(account, |(root, _)| root)
}

impl MonthTotalsV1 {
    fn position(&self, key: &BillKey) -> Result<usize, usize> {
        self.lines.binary_search_by(|line| line.0.cmp(key))
    }

    pub(crate) fn add(&mut self, key: BillKey, amounts: &Amounts, pool_bytes: usize) {
        let key = if self.position(&key).is_ok() { key } else { self.key_within_limits(key, pool_bytes) };
        match self.position(&key) {
            Ok(at) => add_amounts(&mut self.lines[at].1, amounts),
            Err(at) => self.lines.insert(at, BillLineV1(key, *amounts)),
        }
    }

    /// The most specific line for a new resource. A top-level tenant gets half of the space that others do not use.
    fn key_within_limits(&self, mut key: BillKey, pool_bytes: usize) -> BillKey {
        let root = top_level(&key.tenant).to_owned();
        let (mut own_bytes, mut other_bytes, mut tenant_lines) = (line_bytes(&key), 0, 0);
        for BillLineV1(other, _) in &self.lines {
            let is_own = other.tenant.strip_prefix(&root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
            *(if is_own { &mut own_bytes } else { &mut other_bytes }) += line_bytes(other);
            tenant_lines += usize::from(is_own && other.tenant == key.tenant);
        }
        let share_bytes = 2 * own_bytes + other_bytes;
        if tenant_lines < TENANT_LINES_MAX && share_bytes <= pool_bytes.min(RESOURCE_POOL_BYTES) {
            return key;
        }
        key.name = OVERFLOW_NAME.to_owned();
        if self.position(&key).is_err() && share_bytes > TENANT_POOL_BYTES {
            key.tenant = root;
        }
        if self.position(&key).is_err() && own_bytes + other_bytes > TOTAL_BYTES_MAX {
            key.tenant = OVERFLOW_NAME.to_owned();
        }
        key
    }
}

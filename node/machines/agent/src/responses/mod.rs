//! The response counts of machines, and the decision whether a version's error rate is worse than its predecessor's.

mod error_rate;
mod history;

use std::collections::BTreeMap;

use fabric::MachineId;
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};
use tokio::sync::Notify;

pub use self::error_rate::{ErrorRate, ErrorRateV1, ResponseCountsV1, UNDECIDED_WAIT_MAX};
use self::history::History;
pub use self::history::ResponseSourceV1;

/// Maximum entries of a report.
pub(crate) const ENTRIES_MAX: usize = 10_000;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResponderV1 {
    pub(crate) machine: MachineId,
    pub(crate) source: ResponseSourceV1,
}

#[derive(Default)]
pub(crate) struct Responses {
    pub(crate) unsent: Mutex<BTreeMap<ResponderV1, ResponseCountsV1>>,
    pub(crate) added: Notify,
    /// Filled only on voters and standbys.
    pub(crate) history: Mutex<History>,
}

impl Responses {
    pub(crate) fn add(&self, machine: MachineId, source: ResponseSourceV1, counts: ResponseCountsV1) {
        let mut unsent = self.unsent.lock();
        if unsent.len() < ENTRIES_MAX {
            let sum = unsent.entry(ResponderV1 { machine, source }).or_default();
            *sum = sum.plus(counts);
        }
        self.added.notify_one();
    }

    pub(crate) fn has_unsent_errors(&self) -> bool {
        self.unsent.lock().values().any(|counts| counts.errors > 0)
    }
}

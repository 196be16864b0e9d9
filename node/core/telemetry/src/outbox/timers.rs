//! The timers of open alerts, which the leader stores so that its successor continues them.

use fabric::{Refusal, records, wire};
use raft_store::command::{AlertKey, AlertUpdate};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::StoreEntry;

use super::store::Outbox;

const KEY: &str = "sinks/timers";

/// The course of a problem since its alert last fired. Times are cluster time.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct AlertTimerV1 {
    pub key: AlertKey,
    /// The alert's start time, which tells its occurrences apart.
    pub since_ms: u64,
    /// Set while the problem is known to be absent.
    pub absent_since_ms: Option<u64>,
    /// The longest absence that has ended.
    pub longest_absence_ms: u64,
    /// Set while the problem is present again.
    pub returned_ms: Option<u64>,
}
pub(crate) type AlertTimer = AlertTimerV1;

impl AlertTimerV1 {
    pub(crate) fn new(open: &AlertUpdate) -> Self {
        let (key, since_ms) = (open.key.clone(), open.since_ms);
        AlertTimer { key, since_ms, absent_since_ms: None, longest_absence_ms: 0, returned_ms: None }
    }

    /// `is_present` is `None` if the resource cannot be observed.
    pub(crate) fn observe(&mut self, is_present: Option<bool>, now_ms: u64) {
        // Cluster time can be corrected backwards.
        let started = |at_ms: Option<u64>| Some(at_ms.map_or(now_ms, |at_ms| at_ms.min(now_ms)));
        if is_present == Some(false) {
            self.absent_since_ms = started(self.absent_since_ms);
        } else if let Some(at_ms) = self.absent_since_ms.take() {
            self.longest_absence_ms = self.longest_absence_ms.max(now_ms.saturating_sub(at_ms));
        }
        self.returned_ms = if is_present == Some(true) { started(self.returned_ms) } else { None };
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AlertTimersV1(Vec<AlertTimerV1>);

records!(AlertTimersV1 = (1381, 1));

impl Outbox {
    pub(crate) fn alert_timers(&self) -> Vec<AlertTimer> {
        self.store.get(KEY).and_then(|it| wire::decode::<AlertTimersV1>(&it.value).ok()).unwrap_or_default().0
    }

    /// `stamp_ms` lets the later of two leaders prevail.
    pub(crate) fn save_alert_timers(&self, timers: &[AlertTimer], stamp_ms: u64) -> Result<(), Refusal> {
        let version = self.store.version(KEY).unwrap_or(0).saturating_add(1).max(stamp_ms);
        self.put(&[StoreEntry::new(KEY.to_owned(), version, wire::encode(&AlertTimersV1(timers.to_vec())))])
    }
}

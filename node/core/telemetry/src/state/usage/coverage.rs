//! Tracks how far a node's usage is certain, and which periods it could not bill. Performs no I/O.
//!
//! A node with a stale ledger cannot tell whether its machines have been replaced. It *holds* their usage, which no
//! bill or budget includes. Once its ledger is current, it bills the machines that it still owns and drops the rest.

use std::collections::BTreeSet;

use fabric::model::{Amounts, BilledKind, UsageRecord, UsageRecordV1, add_amounts};
use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};

use super::{Billable, HOST_KEY, RunningMachine, UsageBatchV1, UsageMeter, valid_name};

/// The most usage that a node's failure can lose.
pub(crate) const LOSS_MS_MAX: u64 = 60_000;
/// Maximum gaps that a node has not reported yet. Further ones are not marked.
pub(crate) const UNSENT_GAPS_MAX: usize = 4;
/// Maximum tenants that a gap names.
pub(crate) const GAP_TENANTS_MAX: usize = 4_000;
/// From this many held records on, a machine's latest record absorbs its later hours.
const HELD_HOURS_MAX: usize = 4_000;
/// Maximum held records, so that they fit in one frame. Additional machines are not counted.
const HELD_RECORDS_MAX: usize = 8_000;

/// Which machines a node may bill.
#[derive(Debug, Clone, Default)]
pub(crate) enum Ownership {
    /// The node's ledger is stale.
    #[default]
    Unknown,
    /// The sources of the machines that are placed on this node and are not deleted. A source includes the placement's
    /// epoch, since a machine may have run elsewhere and returned.
    Known(BTreeSet<String>),
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapCauseV1 {
    NodeLost,
    Superseded,
}

/// A period with unbilled usage, in cluster time.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct UsageGapV1 {
    pub start_ms: u64,
    pub end_ms: u64,
    pub cause: GapCauseV1,
    /// Tenant names on a node, and accounts in the store.
    pub tenants: Vec<String>,
}

/// A frame of the usage file. Files from before version 0.6 lack it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UsageCoverageV1 {
    /// Increases with each change of the usage. Based on the time, so that it also does if the file is lost.
    sequence: u64,
    /// Cluster time of the last sample.
    sampled_ms: u64,
    /// Cluster time of the last sample with a current ledger.
    confirmed_ms: u64,
    /// The tenants that would lose usage with this node.
    pub tenants: Vec<String>,
    pub gaps: Vec<UsageGapV1>,
    /// Oldest first.
    held: Vec<UsageRecordV1>,
}

/// All billable usage of a node that the stored totals may lack.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageCheckpointV1 {
    /// A higher version has at least the usage of a lower one, apart from batches that a majority of voters has.
    pub version: u64,
    /// The ledger index that the sender has seen.
    pub index: u64,
    /// The cluster time up to which the usage is complete.
    pub confirmed_ms: u64,
    pub tenants: Vec<String>,
    pub gaps: Vec<UsageGapV1>,
    pub batches: Vec<UsageBatchV1>,
}

records!(UsageCoverageV1 = (1109, 1), UsageCheckpointV1 = (1110, 1), UsageGapV1 = (1111, 1));

fn tenants_of<'a>(records: impl Iterator<Item = &'a UsageRecord>) -> Vec<String> {
    let tenants: BTreeSet<&str> = records.map(|record| record.tenant.as_str()).collect();
    tenants.into_iter().take(GAP_TENANTS_MAX).map(str::to_owned).collect()
}

impl UsageCoverageV1 {
    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.gaps.is_empty()
    }

    /// Whether the last sample could not bill some usage because the ledger was stale.
    pub(crate) fn is_pending(&self) -> bool {
        self.confirmed_ms != self.sampled_ms && !self.held.is_empty()
    }

    pub(super) fn holds(&self, source: &str) -> bool {
        self.held.iter().rev().any(|record| record.source == source)
    }

    pub(super) fn hold(&mut self, billable: Billable, amounts: Amounts, hour: u64, since_ms: u64) {
        let (Billable { source, tenant, kind, name }, count) = (billable, self.held.len());
        let latest = self.held.iter_mut().rev().find(|record| record.source == source);
        if let Some(record) = latest.filter(|record| record.hour == hour || count >= HELD_HOURS_MAX) {
            add_amounts(&mut record.amounts, &amounts);
        } else if count < HELD_RECORDS_MAX && amounts != Amounts::default() {
            self.held.push(UsageRecord { source, hour, since_ms, tenant, kind, name: valid_name(&name), amounts });
        }
    }

    fn add_gap(&mut self, cause: GapCauseV1, start_ms: u64, end_ms: u64, tenants: Vec<String>) {
        if start_ms < end_ms && !tenants.is_empty() && self.gaps.len() < UNSENT_GAPS_MAX {
            self.gaps.push(UsageGapV1 { start_ms, end_ms, cause, tenants });
        }
    }

    pub(super) fn set_tenants(&mut self, tenants: Vec<String>, now_ms: u64) {
        // An idle node sends no checkpoints.
        if !(tenants.is_empty() && self.tenants.is_empty()) {
            self.sequence = now_ms.max(self.sequence + 1);
        }
        self.tenants = tenants;
    }
}

impl UsageMeter {
    /// Marks a gap at a daemon's first sample, unless all that it metered before has kept running.
    pub(super) fn mark_restart(&mut self, running: &[RunningMachine], now_ms: u64) {
        let runs: BTreeSet<([u8; 16], u64)> = running.iter().filter_map(|it| Some((it.id.0, it.started_ms?))).collect();
        let has_loss = self.header.counters.iter().any(|(id, it)| *id != HOST_KEY && !runs.contains(&(*id, it[0])))
            || self.open.values().any(|record| record.kind == BilledKind::Volume);
        if has_loss {
            let (start_ms, tenants) = (self.coverage.sampled_ms, self.coverage.tenants.clone());
            let end_ms = now_ms.min(start_ms.saturating_add(LOSS_MS_MAX));
            self.coverage.add_gap(GapCauseV1::NodeLost, start_ms, end_ms, tenants);
        }
    }

    /// Bills or drops the held usage if `ownership` is known. `running` has the sources of this sample. Returns whether
    /// records were closed.
    pub(super) fn settle(
        &mut self,
        ownership: &Ownership,
        running: &BTreeSet<String>,
        now_ms: u64,
        was_absent: bool,
        has_left: &dyn Fn(&UsageRecord) -> bool,
    ) -> bool {
        let tenants = tenants_of(self.open.values().chain(&self.coverage.held));
        self.coverage.set_tenants(tenants, now_ms);
        let sampled_ms = std::mem::replace(&mut self.coverage.sampled_ms, now_ms);
        if self.coverage.confirmed_ms == 0 {
            self.coverage.confirmed_ms = now_ms;
        }
        let Ownership::Known(owned) = ownership else { return false };
        let confirmed_ms = std::mem::replace(&mut self.coverage.confirmed_ms, now_ms);
        let (billable, mut superseded): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.coverage.held).into_iter().partition(|record| owned.contains(&record.source));
        if was_absent || confirmed_ms != sampled_ms {
            let tenants = tenants_of(superseded.iter());
            self.coverage.add_gap(GapCauseV1::Superseded, confirmed_ms, now_ms, tenants);
        }
        // An instance stays held until it has exited, so that its shutdown is not billed either.
        superseded.retain(|record| running.contains(&record.source));
        self.coverage.held = superseded;
        self.release(billable, now_ms, has_left)
    }

    fn release(&mut self, records: Vec<UsageRecord>, now_ms: u64, has_left: &dyn Fn(&UsageRecord) -> bool) -> bool {
        let (suffix, mut late) = (self.id_suffix(now_ms), Vec::new());
        for mut record in records {
            if record.hour == self.header.hour && !has_left(&record) {
                let UsageRecord { source, since_ms, tenant, kind, name, amounts, .. } = record;
                self.add(Billable { source, tenant, kind, name }, &amounts, since_ms);
            } else {
                // A closed record may already have this source and hour.
                record.source.push_str(&suffix);
                late.push(record);
            }
        }
        self.push_batches(&late, now_ms)
    }

    /// The version of the next checkpoint; 0 if the node has never had usage to report.
    pub(crate) fn checkpoint_version(&self) -> u64 {
        self.coverage.sequence.max(u64::from(!self.is_idle()))
    }

    /// The meter must be on disk before the result is sent, or a power failure could withdraw usage.
    pub(crate) fn checkpoint(&self, index: u64) -> UsageCheckpointV1 {
        UsageCheckpointV1 {
            version: self.checkpoint_version(),
            index,
            confirmed_ms: self.coverage.confirmed_ms,
            tenants: self.coverage.tenants.clone(),
            gaps: self.coverage.gaps.clone(),
            batches: self.unsent().collect(),
        }
    }
}

//! Aggregates usage samples into hourly records. A record is open while it accumulates usage, and closed when its hour
//! ends. Performs no I/O.
//!
//! Durations come from a monotonic clock and the wall clock only selects the hour, so clock jumps neither lose nor
//! double usage. Closed records are kept in numbered batches until a majority of voters has them. A batch is saved
//! to disk before it is sent, and each batch number is counted once.

pub(crate) mod coverage;
pub(crate) mod runs;
pub(crate) mod signals;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod totals;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fabric::model::{Amounts, BilledKind, HOUR_MS, Meter, Name, UsageRecord, UsageRecordV1, add_amounts};
use fabric::wire::{self, Record};
use fabric::{MachineId, records};
use raft_store::state::{BillKey, USAGE_BATCH_MAX, USAGE_TEXT_BYTES_MAX};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_runtime::Meters;

use self::coverage::{Ownership, UsageCoverageV1};
use self::runs::STALL_MS;
use self::totals::{MonthTotalsV1, UsageProgressV1};

/// The meter's file in the data directory.
pub const FILE: &str = "usage";
/// Maximum number of unsent closed records. At the limit, the current hour stays open and absorbs later usage.
pub(crate) const CLOSED_RECORDS_MAX: usize = 20_000;
/// Maximum number of open records. Additional sources are not counted in this hour.
const OPEN_RECORDS_MAX: usize = 40_000;
/// If the clock jumps back by at most this many hours, the current hour stays open, so that no record ID is reused.
const BACKWARD_JUMP_HOURS_MAX: u64 = 24;
/// Longest daemon downtime that is billed to machines that kept running.
const GAP_MS_MAX: u64 = 7 * 24 * HOUR_MS;
/// A machine that started up to this long before a sample may be missing from that sample.
const START_SLACK_MS: u64 = 10_000;
/// The counter under this key is the host's uptime.
const HOST_KEY: [u8; 16] = [0xff; 16];
/// How many replicated totals a node keeps. Late usage of another month starts new ones.
const RETAINED_TOTALS: usize = 2;

/// The subject of a usage record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Billable {
    /// See [`UsageRecordV1::source`].
    pub source: String,
    /// The tenant that is billed.
    pub tenant: Name,
    /// Kind of the line item.
    pub kind: BilledKind,
    /// Name of the line item.
    pub name: String,
}

/// A machine that is up, or has run since the last sample.
#[derive(Debug, Clone)]
pub(crate) struct RunningMachine {
    pub id: MachineId,
    pub billable: Billable,
    /// Guaranteed millicores and memory bytes.
    pub reserved: (u32, u64),
    /// Running time since the last sample, without the time that it was frozen.
    pub ran_ms: u64,
    /// Start time of the current run, by the host's clock. `None` if the counters in `meters` could not be read.
    pub started_ms: Option<u64>,
    pub meters: Meters,
}

/// A reading of the host's clocks.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HostTime {
    pub wall_ms: u64,
    /// Time since the host booted.
    pub boot_ms: u64,
}

/// A node's usage at one point in time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sample {
    /// The cluster's time.
    pub now_ms: u64,
    /// The ledger's timestamp before clock corrections. Used to distinguish a tenant from a deleted one with the same
    /// name.
    pub stamp_ms: u64,
    pub host: HostTime,
    /// Monotonic time since the last sample. `None` for a daemon's first sample.
    pub elapsed_ms: Option<u64>,
    pub running: Vec<RunningMachine>,
    /// Machines whose supervisor is alive. Their counters continue across restarts.
    pub supervised: BTreeSet<MachineId>,
    /// Other usage since the last sample.
    pub other_usage: Vec<(Billable, Amounts)>,
    pub ownership: Ownership,
}

/// The first frame of the usage file.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct MeterHeaderV1 {
    hour: u64,
    wall_ms: u64,
    last_batch: u64,
    /// Each machine's start time, CPU time and network bytes at the last sample.
    counters: BTreeMap<[u8; 16], [u64; 3]>,
}

/// A batch number and its records. Open records are saved with batch number 0.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageBatchV1(pub u64, pub Vec<UsageRecordV1>);

records!(MeterHeaderV1 = (585, 1), UsageBatchV1 = (586, 1));

/// This node's unreported usage, and its totals of recent months.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UsageMeter {
    header: MeterHeaderV1,
    open: BTreeMap<String, UsageRecord>,
    /// Oldest first.
    pub closed: VecDeque<UsageBatchV1>,
    pub progress: UsageProgressV1,
    /// Least recently changed first.
    totals: Vec<MonthTotalsV1>,
    pub coverage: UsageCoverageV1,
}

/// Converts bytes held for `ms` to MiB-milliseconds, the unit of meters.
pub(crate) fn mib_ms(bytes: u64, ms: u64) -> u64 {
    u64::try_from((u128::from(bytes) * u128::from(ms)) >> 20).unwrap_or(u64::MAX)
}

/// Replaces what replicas reject in a record's name, since they would reject the other records of its batch too.
fn valid_name(name: &str) -> String {
    name.chars().take(USAGE_TEXT_BYTES_MAX).map(|it| if it.is_ascii_graphic() { it } else { '_' }).collect()
}

/// A machine's usage since the counters `before`.
fn usage_since(machine: &RunningMachine, before: Option<&[u64; 3]>, wall_ms: u64, elapsed_ms: u64) -> Amounts {
    let (Meters { cpu_micros, memory_bytes, network_bytes, .. }, ms) = (machine.meters, machine.ran_ms);
    let age_ms = wall_ms.saturating_sub(machine.started_ms.unwrap_or(wall_ms));
    let is_same_run = before.is_some_and(|before| Some(before[0]) == machine.started_ms);
    let delta = |now: u64, at: usize| match before {
        Some(before) if now >= before[at] => now - before[at],
        // The counter went backwards within one run: PID 1 had already exited, so it could not be read.
        Some(_) if is_same_run => 0,
        // The machine ran before metering started, e.g. before an upgrade.
        None if age_ms > elapsed_ms + START_SLACK_MS => 0,
        _ => now,
    };
    let mut amounts = Amounts::default();
    for (meter, amount) in [
        (Meter::Machine, ms),
        (Meter::CpuReserved, u64::from(machine.reserved.0) * ms),
        (Meter::CpuUsed, delta(cpu_micros, 1)),
        (Meter::MemoryReserved, mib_ms(machine.reserved.1, ms)),
        (Meter::MemoryUsed, mib_ms(memory_bytes, ms)),
        (Meter::Traffic, delta(network_bytes, 2)),
    ] {
        amounts[meter as usize] = amount;
    }
    amounts
}

impl UsageMeter {
    /// The time since the last saved sample, for a daemon that has just started.
    pub(crate) fn downtime_ms(&self, now: HostTime) -> u64 {
        if self.header.wall_ms == 0 {
            return START_SLACK_MS;
        }
        // The wall clock may have jumped. No machine survives a reboot, so the boot clock is a valid limit.
        let sampled = self.header.counters.get(&HOST_KEY);
        let uptime_ms = sampled.and_then(|it| now.boot_ms.checked_sub(it[0])).unwrap_or(now.boot_ms);
        now.wall_ms.saturating_sub(self.header.wall_ms).min(uptime_ms).min(GAP_MS_MAX)
    }

    /// Adds a sample. When the hour is over, closes all records. Otherwise closes only those whose resource has left
    /// this node, according to `has_left`. Returns whether any record was closed.
    pub(crate) fn add_sample(&mut self, sample: Sample, has_left: impl Fn(&UsageRecord) -> bool) -> bool {
        let Sample { now_ms, stamp_ms, host, elapsed_ms, running, supervised, other_usage: others, ownership } = sample;
        if elapsed_ms.is_none() {
            self.mark_restart(&running, now_ms);
        }
        let hour = now_ms / HOUR_MS;
        let since_last_ms = elapsed_ms.unwrap_or_else(|| self.downtime_ms(host));
        // A machine may have been replaced while the daemon was down or paused.
        let was_absent = elapsed_ms.is_none_or(|ms| ms > STALL_MS);
        let is_hour_over = hour > self.header.hour || hour + BACKWARD_JUMP_HOURS_MAX < self.header.hour;
        let can_close = self.closed.iter().map(|batch| batch.1.len()).sum::<usize>() < CLOSED_RECORDS_MAX;
        // After a restart, close the old hour first, so that this sample is not billed to it.
        let mut has_closed = false;
        if is_hour_over && can_close && (elapsed_ms.is_none() || self.header.hour == 0) {
            has_closed = self.close_records(now_ms, |_| true);
            self.header.hour = hour;
        }
        let before = self.header.counters.clone();
        self.header.counters.retain(|id, _| supervised.contains(&MachineId(*id)));
        let sources: BTreeSet<String> = running.iter().map(|machine| machine.billable.source.clone()).collect();
        for machine in running {
            let last = before.get(&machine.id.0);
            let amounts = usage_since(&machine, last, host.wall_ms, since_last_ms);
            if let Some(started_ms) = machine.started_ms {
                let floor = last.filter(|last| last[0] == started_ms).copied().unwrap_or_default();
                let Meters { cpu_micros, network_bytes, .. } = machine.meters;
                let counters = [started_ms, cpu_micros.max(floor[1]), network_bytes.max(floor[2])];
                self.header.counters.insert(machine.id.0, counters);
            }
            let is_uncertain = match ownership {
                Ownership::Unknown => true,
                Ownership::Known(_) => was_absent || self.coverage.holds(&machine.billable.source),
            };
            if is_uncertain {
                self.coverage.hold(machine.billable, amounts, self.header.hour, stamp_ms);
            } else {
                self.add(machine.billable, &amounts, stamp_ms);
            }
        }
        others.into_iter().for_each(|(billable, amounts)| self.add(billable, &amounts, stamp_ms));
        self.header.wall_ms = host.wall_ms;
        self.header.counters.insert(HOST_KEY, [host.boot_ms, 0, 0]);
        has_closed |= self.settle(&ownership, &sources, now_ms, was_absent, &has_left);
        if can_close {
            let is_hour_over = is_hour_over && self.header.hour != hour;
            has_closed |= self.close_records(now_ms, |record| is_hour_over || has_left(record));
            self.header.hour = if is_hour_over { hour } else { self.header.hour };
        }
        has_closed
    }

    fn add(&mut self, Billable { source, tenant, kind, name }: Billable, amounts: &Amounts, since_ms: u64) {
        if let Some(record) = self.open.get_mut(&source) {
            add_amounts(&mut record.amounts, amounts);
        } else if self.open.len() < OPEN_RECORDS_MAX && *amounts != Amounts::default() {
            let name = valid_name(&name);
            self.open.insert(
                source.clone(),
                UsageRecord { source, hour: self.header.hour, since_ms, tenant, kind, name, amounts: *amounts },
            );
        }
    }

    fn close_records(&mut self, now_ms: u64, is_done: impl Fn(&UsageRecord) -> bool) -> bool {
        let done: Vec<UsageRecord> =
            self.open.extract_if(.., |_, record| is_done(record)).map(|(_, record)| record).collect();
        self.push_batches(&done, now_ms)
    }

    /// Returns whether there were any records.
    fn push_batches(&mut self, done: &[UsageRecord], now_ms: u64) -> bool {
        for records in done.chunks(USAGE_BATCH_MAX) {
            // Base batch numbers on the time, so that they keep increasing even if the meter's file is lost.
            self.header.last_batch = now_ms.max(self.header.last_batch + 1);
            self.closed.push_back(UsageBatchV1(self.header.last_batch, records.to_vec()));
        }
        !done.is_empty()
    }

    /// Makes the ids of the next batch unique.
    fn id_suffix(&self, now_ms: u64) -> String {
        format!("-{:x}", now_ms.max(self.header.last_batch + 1))
    }

    /// Closes all records before their hour ends. Their ids get a suffix, because the node may stay after all and meter
    /// the same sources again in this hour. Returns whether there were any.
    pub(crate) fn close_early(&mut self, now_ms: u64) -> bool {
        let suffix = self.id_suffix(now_ms);
        self.coverage.set_tenants(Vec::new(), now_ms);
        self.open.values_mut().for_each(|record| record.source.push_str(&suffix));
        self.close_records(now_ms, |_| true)
    }

    /// Adds a batch to the totals, unless it is already counted. `keys` has the line of each record, and `billed` is
    /// this node's last batch that the cluster has.
    pub(crate) fn count(&mut self, batch: &UsageBatchV1, keys: Vec<BillKey>, billed: u64, pool_bytes: usize) {
        // The ledger has counted that batch, or this node's file was lost or rolled back. Adding to outdated totals
        // would replace the newer ones in the store.
        if billed > self.progress.counted {
            self.totals.clear();
            self.progress.counted = billed;
            self.header.last_batch = self.header.last_batch.max(billed);
        }
        if batch.0 <= self.progress.counted {
            return;
        }
        for (key, record) in keys.into_iter().zip(&batch.1) {
            let mut totals = match self.totals.iter().position(|totals| totals.month == key.month) {
                Some(at) => self.totals.remove(at),
                None => MonthTotalsV1 { month: key.month, first_batch: batch.0, ..MonthTotalsV1::default() },
            };
            totals.last_batch = batch.0;
            totals.add(key, &record.amounts, pool_bytes);
            self.totals.push(totals);
        }
        self.progress.counted = batch.0;
    }

    pub(crate) fn unreplicated_totals(&self) -> Vec<MonthTotalsV1> {
        self.totals.iter().filter(|totals| totals.last_batch > self.progress.replicated).cloned().collect()
    }

    /// Drops the batches up to `last`, once a majority of voters has them and the current totals.
    pub(crate) fn mark_replicated(&mut self, last: u64) {
        self.progress.replicated = self.progress.replicated.max(last);
        self.closed.retain(|batch| batch.0 > last);
        self.totals.drain(..self.totals.len().saturating_sub(RETAINED_TOTALS));
    }

    /// Whether there are no open, closed or held records, and no gaps to report.
    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.closed.is_empty() && self.coverage.is_empty()
    }

    /// Returns all usage that may not be billed yet. Open records are returned as a batch with the lowest number
    /// they could later get, so that a reader can skip them if they are billed in the meantime.
    pub(crate) fn unsent(&self) -> impl Iterator<Item = UsageBatchV1> + '_ {
        self.closed
            .iter()
            .cloned()
            .chain([UsageBatchV1(self.header.last_batch + 1, self.open.values().cloned().collect())])
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let open: Vec<UsageRecord> = self.open.values().cloned().collect();
        let open = open.chunks(USAGE_BATCH_MAX).flat_map(|records| wire::encode(&UsageBatchV1(0, records.to_vec())));
        let mut bytes = wire::encode(&self.header);
        bytes.extend(open);
        self.closed.iter().for_each(|batch| bytes.extend(wire::encode(batch)));
        if self.progress != UsageProgressV1::default() {
            bytes.extend(wire::encode(&self.progress));
            self.totals.iter().for_each(|totals| bytes.extend(wire::encode(totals)));
        }
        if self.coverage != UsageCoverageV1::default() {
            bytes.extend(wire::encode(&self.coverage));
        }
        bytes
    }

    /// Returns `None` if the file is damaged.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let (frame, rest) = bytes.split_at_checked(wire::frame_bytes(bytes.first_chunk()?).ok()?)?;
            frames.push(frame);
            bytes = rest;
        }
        let mut meter = UsageMeter { header: wire::decode(frames.first()?).ok()?, ..UsageMeter::default() };
        for frame in &frames[1..] {
            match wire::verify(frame).ok()?.0.kind {
                UsageProgressV1::TYPE => meter.progress = wire::decode(frame).ok()?,
                UsageCoverageV1::TYPE => meter.coverage = wire::decode(frame).ok()?,
                MonthTotalsV1::TYPE => meter.totals.push(wire::decode(frame).ok()?),
                _ => match wire::decode(frame).ok()? {
                    UsageBatchV1(0, open) => {
                        meter.open.extend(open.into_iter().map(|record| (record.source.clone(), record)))
                    }
                    closed => meter.closed.push_back(closed),
                },
            }
        }
        Some(meter)
    }
}

//! Recent resource usage history of this node's machines. No IO.
//!
//! Each node keeps in-memory sums for its machines and their services and tenants. A query adds up the responses of all
//! nodes.

mod ring;

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::MachineId;
use fabric::model::Name;
use parking_lot::{Mutex, MutexGuard};
use smartnode_runtime::Meters;

use self::ring::Ring;
pub(crate) use self::ring::{STEP_MS, Span, TIERS, UsageValues};

/// Maximum number of subjects, at up to 25 KiB each. The longest idle ones are evicted first.
const SUBJECTS_MAX: usize = 4_096;
/// A subject is dropped after this many idle samples (one week).
const IDLE_SAMPLES_MAX: u64 = 7 * 8_640;

/// The scope of a history.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    All,
    /// A tenant's machines, excluding those of its subtenants.
    Tenant(Name),
    /// All machines of a service, including replaced ones. Holds the tenant and service names.
    Service(Name, Name),
    Machine(MachineId),
}

/// The resource counters read at the end of a sampling interval.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    /// Monotonic time in milliseconds.
    pub monotonic_ms: u64,
    /// Meters of the local machines that are up.
    pub meters: BTreeMap<MachineId, Meters>,
    /// Requests per 1000 s that this node's ingress forwards to each machine, including machines on other nodes.
    pub requests: Vec<(MachineId, u64)>,
}

#[derive(Debug, Default)]
struct Inner {
    rings: BTreeMap<Subject, Ring>,
    last: Reading,
    cpu_millis: BTreeMap<MachineId, u64>,
}

/// The histories of a node. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct History(Arc<Mutex<Inner>>);

/// Each machine's usage between two readings.
fn usage_between(last: &Reading, now: &Reading) -> BTreeMap<MachineId, UsageValues> {
    let (millis, mut values) = (now.monotonic_ms.saturating_sub(last.monotonic_ms).max(1), BTreeMap::new());
    for (machine, meters) in &now.meters {
        // Without a previous reading the rate is zero: after a daemon restart, the counters may cover days.
        let before = last.meters.get(machine).unwrap_or(meters);
        let per_second = |now: u64, before: u64| now.saturating_sub(before).saturating_mul(1_000) / millis;
        let cpu_millis = meters.cpu_micros.saturating_sub(before.cpu_micros) / millis;
        let disk = per_second(meters.disk_bytes, before.disk_bytes);
        let network = per_second(meters.network_bytes, before.network_bytes);
        values.insert(*machine, [cpu_millis, meters.memory_bytes, disk, network, 0]);
    }
    for (machine, rate) in &now.requests {
        values.entry(*machine).or_insert([0; 5])[4] = *rate;
    }
    values
}

pub(crate) fn add_values(sum: &mut UsageValues, values: UsageValues) {
    sum.iter_mut().zip(values).for_each(|(sum, value)| *sum = sum.saturating_add(value));
}

impl History {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }

    /// Records sample number `sample`. `groups` returns a machine's tenant and service.
    pub(crate) fn record(&self, sample: u64, reading: Reading, groups: impl Fn(MachineId) -> Vec<Subject>) {
        let mut inner = self.lock();
        let values = usage_between(&inner.last, &reading);
        let is_measured = |machine: &&MachineId| inner.last.meters.contains_key(machine);
        inner.cpu_millis = reading.meters.keys().filter(is_measured).map(|id| (*id, values[id][0])).collect();
        let mut sums = BTreeMap::from([(Subject::All, [0; 5])]);
        for (machine, values) in values {
            for subject in groups(machine).into_iter().chain([Subject::All, Subject::Machine(machine)]) {
                add_values(sums.entry(subject).or_default(), values);
            }
        }
        inner.last = reading;
        let rings = &mut inner.rings;
        sums.into_iter().for_each(|(subject, sum)| rings.entry(subject).or_default().add(sample, sum));
        rings.retain(|_, ring| ring.newest().abs_diff(sample) < IDLE_SAMPLES_MAX);
        if rings.len() > SUBJECTS_MAX {
            // On a tie, evict machines before aggregates.
            let mut all: Vec<_> = rings.iter().map(|(it, ring)| (ring.newest().abs_diff(sample), it.clone())).collect();
            all.sort();
            all[SUBJECTS_MAX..].iter().for_each(|(_, subject)| drop(rings.remove(subject)));
        }
    }

    /// Returns a subject's data points within `span`, as `(point number, values)`.
    pub(crate) fn read(&self, subject: &Subject, span: Span) -> Vec<(u64, UsageValues)> {
        self.lock().rings.get(subject).map(|ring| ring.read(span)).unwrap_or_default()
    }

    /// A local machine's CPU usage in the last step, in millicores.
    pub(crate) fn cpu_millis(&self, machine: MachineId) -> Option<u64> {
        self.lock().cpu_millis.get(&machine).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(number: u32) -> MachineId {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&number.to_be_bytes());
        MachineId(id)
    }

    fn reading(seconds: u64, machines: std::ops::Range<u32>) -> Reading {
        let meters = Meters {
            cpu_micros: seconds * 250_000,
            memory_bytes: 1 << 20,
            disk_bytes: seconds * 4_096,
            network_bytes: seconds * 100,
        };
        Reading {
            monotonic_ms: seconds * 1_000,
            meters: machines.map(|n| (machine(n), meters)).collect(),
            requests: vec![],
        }
    }

    #[test]
    fn counters_become_rates_of_machines_and_sums_of_their_groups() {
        let (history, acme) = (History::default(), Subject::Tenant("acme".parse().unwrap()));
        let groups = |id| if id == machine(0) { vec![] } else { vec![acme.clone()] };
        history.record(7, reading(1_000, 0..3), groups);
        assert_eq!(history.cpu_millis(machine(1)), None, "one reading says nothing about a rate");
        history.record(8, Reading { requests: vec![(machine(9), 1_500)], ..reading(1_010, 0..3) }, groups);
        let read = |subject| history.read(subject, Span { tier: 0, samples: (0, 8) });
        assert_eq!(read(&acme), [(7, [0, 2 << 20, 0, 0, 0]), (8, [500, 2 << 20, 8_192, 200, 1_500])]);
        assert_eq!((read(&Subject::All)[1].1[0], history.cpu_millis(machine(1))), (750, Some(250)));
    }

    #[test]
    fn subject_count_is_bounded_under_machine_churn() {
        let history = History::default();
        for round in 0..4 {
            history.record(u64::from(round) + 1, reading(0, round * 2_000..(round + 1) * 2_000), |_| vec![]);
        }
        let has = |subject| !history.read(&subject, Span { tier: 0, samples: (0, 9) }).is_empty();
        assert_eq!(history.lock().rings.len(), SUBJECTS_MAX);
        assert!(has(Subject::All) && has(Subject::Machine(machine(7_999))) && !has(Subject::Machine(machine(0))));
    }
}

//! Decides when a change in resource usage alone is gossiped. Every node receives and verifies each update, so the
//! intervals grow with the cluster, and a node's cost does not. No IO.

use fabric::model::{NodeState, Pressure};

/// Usage is read once per this many polls.
pub(super) const POLLS_PER_SAMPLE: usize = 10;
/// Any change is gossiped after this many polls per node of the cluster.
const REFRESH_POLLS_PER_NODE: usize = 3;
/// A large change waits for one poll per node since the last update, up to this limit.
const LARGE_CHANGE_POLLS_MAX: usize = 120;
/// The steps from which a change is large. Smaller ones hardly affect placement scores.
const LOAD_STEP_MILLIS: u32 = 250;
const PRESSURE_STEP_PERCENT: u8 = 10;
const BYTES_STEP_DIVISOR: u64 = 16;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sample {
    memory_bytes: u64,
    disk_bytes: u64,
    load_millis: u32,
    pub(super) pressure: Option<Pressure>,
    /// The code of the alert that this usage raises.
    alert: Option<&'static str>,
}

impl Sample {
    pub(super) fn new(state: &NodeState, pressure: Option<Pressure>) -> Self {
        Sample {
            memory_bytes: state.memory_available_bytes,
            disk_bytes: state.free.disk_bytes,
            load_millis: state.load_millis,
            pressure,
            alert: smartnode_telemetry::resource_pressure(state).map(|(code, _)| code),
        }
    }

    /// Whether this sample replaces the one that was `gossiped` a number of `polls` ago.
    pub(super) fn is_due(&self, gossiped: &Sample, polls: usize, nodes: usize) -> bool {
        self.alert != gossiped.alert
            || polls >= nodes * REFRESH_POLLS_PER_NODE
            || (polls >= nodes.min(LARGE_CHANGE_POLLS_MAX) && self.differs_much(gossiped))
    }

    fn differs_much(&self, other: &Sample) -> bool {
        let bytes_differ = |one: u64, two: u64| one.abs_diff(two) > one.max(two) / BYTES_STEP_DIVISOR;
        let (new, old) = (self.pressure.unwrap_or_default(), other.pressure.unwrap_or_default());
        bytes_differ(self.memory_bytes, other.memory_bytes)
            || bytes_differ(self.disk_bytes, other.disk_bytes)
            || self.load_millis.abs_diff(other.load_millis) >= LOAD_STEP_MILLIS
            || new.cpu_percent.abs_diff(old.cpu_percent) >= PRESSURE_STEP_PERCENT
            || new.memory_percent.abs_diff(old.memory_percent) >= PRESSURE_STEP_PERCENT
            || new.io_percent.abs_diff(old.io_percent) >= PRESSURE_STEP_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_clusters_gossip_usage_less_often_unless_it_raises_an_alert() {
        let old = Sample { memory_bytes: 1_000, ..Sample::default() };
        let delays = |new: Sample| {
            let polls = || (1..1_000).map(|samples| samples * POLLS_PER_SAMPLE);
            [3, 10, 100, 500].map(|nodes| polls().find(|polls| new.is_due(&old, *polls, nodes)).unwrap())
        };
        assert_eq!(delays(Sample { memory_bytes: 990, load_millis: 100, ..old }), [10, 30, 300, 1_500]);
        assert_eq!(delays(Sample { memory_bytes: 900, ..old }), [10, 10, 100, 120]);
        assert_eq!(delays(Sample { load_millis: 900, ..old }), [10, 10, 100, 120]);
        assert_eq!(delays(Sample { alert: Some("overload"), ..old }), [10; 4]);
    }
}

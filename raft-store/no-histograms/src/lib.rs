//! Disables the runtime statistics of openraft, which smartnode never reads.
//!
//! openraft 0.10.0-alpha.37 always records them with the `base2histogram` crate, whose lookup tables cost every node
//! 24 MiB of memory and 80 ms at startup. This package has the names that openraft uses, and discards all samples.
//! Remove it with the upgrade to openraft 0.10.2, where the statistics are optional.

use std::fmt;
use std::marker::PhantomData;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl Histogram {
    pub fn new() -> Self {
        Histogram(PhantomData)
    }

    pub fn record(&mut self, _sample: u64) {}

    pub fn record_n(&mut self, _sample: u64, _repeats: u64) {}

    pub fn total(&self) -> u64 {
        0
    }

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("histograms are disabled")
    }
}

#[derive(Default)]
pub struct AsciiChart;

impl AsciiChart {
    pub fn new() -> Self {
        AsciiChart
    }

    pub fn add(self, _label: &str, _histogram: Histogram) -> Self {
        self
    }
}

//! Caches the autoscaling metrics of this node's machines for as long as they are requested.
//!
//! A request never waits for a machine: it gets the cached readings and triggers a refresh of stale ones.

mod samples;
pub(crate) mod scrape;

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use fabric::model::Metric;
use fabric::{MachineId, human};
use parking_lot::Mutex;
use smartnode_cluster::MetricsByMachine;
use smartnode_settings::limits::{METRICS_INTERVAL, METRICS_TIMEOUT, METRICS_TTL};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// A metric value in thousandths, or the reason why it is unavailable.
type Reading = Result<u64, ReadingError>;
type Key = (MachineId, Metric);

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ReadingError {
    #[error("waiting for the first reading of the metric")]
    Pending,
    #[error("scrape timed out after {}", human::duration(METRICS_TIMEOUT))]
    Timeout,
    #[error("{}", human::with_causes(&**.0))]
    Scrape(Arc<dyn Error + Send + Sync>),
}

/// The last readings. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Readings(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    in_flight: JoinSet<(Key, Instant, Reading)>,
    cached: BTreeMap<Key, LastReading>,
}

struct LastReading {
    started_at: Instant,
    /// The last value and the time it was received.
    value: Option<(Instant, u64)>,
    /// Why there is no value.
    error: ReadingError,
}

impl Readings {
    /// Returns the cached readings of `metrics`, and refreshes stale ones in the background with `read`.
    pub(crate) fn get_and_refresh<R>(
        &self,
        metrics: &MetricsByMachine,
        read: impl Fn(MachineId, Metric) -> R,
    ) -> BTreeMap<MachineId, Reading>
    where
        R: Future<Output = Reading> + Send + 'static,
    {
        let mut state = self.0.lock();
        let State { in_flight, cached } = &mut *state;
        while let Some(read) = in_flight.try_join_next() {
            let Ok((key, at, reading)) = read else { continue };
            let Some(cached) = cached.get_mut(&key) else { continue };
            match reading {
                Ok(value) => cached.value = Some((at, value)),
                Err(why) => cached.error = why,
            }
        }
        cached.retain(|_, cached| cached.started_at.elapsed() < METRICS_TTL);
        let mut readings = BTreeMap::new();
        for (machine, metric) in metrics {
            let key = (*machine, metric.clone());
            if cached.get(&key).is_none_or(|cached| cached.started_at.elapsed() >= METRICS_INTERVAL) {
                let (task_key, reading) = (key.clone(), read(*machine, metric.clone()));
                in_flight.spawn(async move {
                    let reading = reading.await;
                    (task_key, Instant::now(), reading)
                });
                let new = || LastReading { started_at: Instant::now(), value: None, error: ReadingError::Pending };
                cached.entry(key.clone()).or_insert_with(new).started_at = Instant::now();
            }
            let cached = &cached[&key];
            let value = cached.value.filter(|(at, _)| at.elapsed() < METRICS_TTL);
            readings.insert(*machine, value.map(|(_, value)| value).ok_or_else(|| cached.error.clone()));
        }
        readings
    }
}

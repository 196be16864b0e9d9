//! The recent requests of each route, summed over all ingress nodes. No IO.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_ingress::{LATENCY_BUCKETS, RouteSampleV1, latency_bound_us};

use super::history::{STEP_MS, Span, TIERS};

/// At up to 40 KiB each.
const ROUTES_MAX: usize = 2_048;
/// The error rate covers this many samples, which is about a minute.
const ALERT_SAMPLES: u64 = 6;
/// Errors must occur in this many samples, so that one short burst raises no alert.
const ALERT_SAMPLES_MIN: usize = 3;
const ALERT_ERRORS_MIN: u64 = 10;
const ALERT_PERCENT: u64 = 10;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteIdV1 {
    pub tenant: Name,
    /// Distinguishes tenants that had the same name.
    pub created_ms: u64,
    pub route: String,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoutePointV1 {
    /// Counted from the Unix epoch.
    pub number: u64,
    pub requests: u32,
    pub client_errors: u32,
    pub server_errors: u32,
    pub median_us: u32,
    pub p99_us: u32,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct FailingRouteV1 {
    pub id: RouteIdV1,
    pub requests: u64,
    pub errors: u64,
}

#[derive(Debug, Default)]
struct Tier {
    /// The points that had requests, oldest first.
    points: VecDeque<RoutePointV1>,
    /// The histogram of the newest point.
    latency: [u32; LATENCY_BUCKETS],
}

fn add(sum: &mut u32, count: u64) {
    *sum = sum.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
}

/// Interpolates within the bucket that holds the percentile.
fn percentile_us(buckets: &[u32], percent: f64) -> u32 {
    let mut rank = buckets.iter().copied().map(f64::from).sum::<f64>() * percent / 100.0;
    for (bucket, count) in buckets.iter().copied().map(f64::from).enumerate() {
        if count > 0.0 && rank <= count {
            let lower = bucket.checked_sub(1).map_or(0, latency_bound_us) as f64;
            return (lower + (latency_bound_us(bucket) as f64 - lower) * rank / count) as u32;
        }
        rank -= count;
    }
    0
}

impl Tier {
    fn record(&mut self, number: u64, capacity: usize, sample: &RouteSampleV1) {
        let mut point = self.points.pop_back_if(|point| point.number == number).unwrap_or_default();
        if point.number != number {
            // Later points exist if the clock was set back.
            self.points.retain(|point| (number.saturating_sub(capacity as u64)..number).contains(&point.number));
            (point.number, self.latency) = (number, [0; LATENCY_BUCKETS]);
        }
        for (sum, count) in self.latency.iter_mut().zip(sample.latency) {
            add(sum, count);
            add(&mut point.requests, count);
        }
        add(&mut point.client_errors, sample.client_errors);
        add(&mut point.server_errors, sample.server_errors);
        (point.median_us, point.p99_us) = (percentile_us(&self.latency, 50.0), percentile_us(&self.latency, 99.0));
        self.points.push_back(point);
    }
}

#[derive(Debug)]
struct Series {
    /// The top-level tenant.
    root: Name,
    updated_ms: u64,
    tiers: [Tier; TIERS.len()],
}

#[derive(Debug, Default)]
pub(crate) struct RouteHistories(BTreeMap<RouteIdV1, Series>);

impl RouteHistories {
    pub(crate) fn record(&mut self, id: RouteIdV1, root: Name, sample: &RouteSampleV1, now_ms: u64) {
        let series = self.0.entry(id).or_insert_with(|| Series { root, updated_ms: 0, tiers: Default::default() });
        series.updated_ms = now_ms;
        for (tier, (samples, capacity)) in series.tiers.iter_mut().zip(TIERS) {
            tier.record(now_ms / STEP_MS / samples, capacity, sample);
        }
    }

    /// Evicts the longest idle routes of the top-level tenants that have the most.
    pub(crate) fn trim(&mut self) {
        if self.0.len() <= ROUTES_MAX {
            return;
        }
        let mut all: Vec<_> = self.0.iter().map(|(id, it)| (&it.root, Reverse(it.updated_ms), id)).collect();
        all.sort();
        let ranks = all.chunk_by(|a, b| a.0 == b.0).flat_map(|routes| routes.iter().enumerate());
        let mut ranked: Vec<_> = ranks.map(|(rank, &(_, age, id))| (rank, age, id)).collect();
        ranked.sort();
        let evicted: Vec<RouteIdV1> = ranked[ROUTES_MAX..].iter().map(|&(.., id)| id.clone()).collect();
        for id in &evicted {
            self.0.remove(id);
        }
    }

    pub(crate) fn read(&self, id: &RouteIdV1, span: Span) -> Vec<RoutePointV1> {
        let tier = self.0.get(id).and_then(|series| series.tiers.get(usize::from(span.tier)));
        tier.iter().flat_map(|tier| &tier.points).filter(|it| span.points().contains(&it.number)).copied().collect()
    }

    /// The routes with a high error rate.
    pub(crate) fn failing(&self, now_ms: u64) -> Vec<FailingRouteV1> {
        let window = (now_ms / STEP_MS).saturating_sub(ALERT_SAMPLES - 1)..=now_ms / STEP_MS;
        let check = |(id, series): (&RouteIdV1, &Series)| {
            let recent = series.tiers[0].points.iter().rev().take_while(|point| window.contains(&point.number));
            let requests: u64 = recent.clone().map(|point| u64::from(point.requests)).sum();
            let errors: u64 = recent.clone().map(|point| u64::from(point.server_errors)).sum();
            let is_lasting = recent.filter(|point| point.server_errors > 0).count() >= ALERT_SAMPLES_MIN;
            let is_high = errors >= ALERT_ERRORS_MIN && errors * 100 >= requests * ALERT_PERCENT;
            (is_lasting && is_high).then(|| FailingRouteV1 { id: id.clone(), requests, errors })
        };
        self.0.iter().filter_map(check).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_000 * 3_600_000;

    fn id(tenant: &str, number: usize) -> RouteIdV1 {
        RouteIdV1 { tenant: tenant.parse().unwrap(), created_ms: 1, route: format!("{number}.test") }
    }

    /// Successes take 1 to 2 ms, and errors 128 to 256 ms.
    fn record(histories: &mut RouteHistories, id: RouteIdV1, step: u64, successes: u64, server_errors: u64) {
        let mut latency = [0; LATENCY_BUCKETS];
        (latency[3], latency[10]) = (successes, server_errors);
        let RouteIdV1 { tenant, route, .. } = id.clone();
        let sample = RouteSampleV1 { tenant, route, client_errors: 0, server_errors, latency };
        histories.record(id, sample.tenant.clone(), &sample, START_MS + step * STEP_MS);
    }

    #[test]
    fn route_percentiles_cover_the_reports_of_all_nodes() {
        let mut histories = RouteHistories::default();
        record(&mut histories, id("acme", 0), 0, 98, 0);
        record(&mut histories, id("acme", 0), 0, 0, 2);
        for range_ms in [0, 86_400_000 / 2, 86_400_000 * 3] {
            let point = histories.read(&id("acme", 0), Span::covering(START_MS - range_ms, START_MS + 2 * STEP_MS))[0];
            assert_eq!((point.requests, point.server_errors, point.median_us, point.p99_us), (100, 2, 1_510, 192_000));
        }
    }

    #[test]
    fn route_alert_needs_a_high_and_lasting_error_rate() {
        let cases = [(3, 36, 4, 1), (3, 37, 4, 0), (2, 0, 900, 0), (3, 0, 3, 0), (3, u64::MAX, u64::MAX, 1)];
        for (steps, successes, errors, expected) in cases {
            let mut histories = RouteHistories::default();
            (0..steps).for_each(|step| record(&mut histories, id("acme", 0), step, successes, errors));
            assert_eq!(histories.failing(START_MS + 3 * STEP_MS).len(), expected, "{steps} {successes} {errors}");
            assert!(histories.failing(START_MS + 6 * STEP_MS).is_empty());
        }
    }

    #[test]
    fn many_routes_of_one_tenant_evict_no_other_tenant() {
        let mut histories = RouteHistories::default();
        (0..1_000).for_each(|step| record(&mut histories, id("quiet", 0), step, 1, 0));
        (0..2 * ROUTES_MAX).for_each(|number| record(&mut histories, id("busy", number), 2_000, 1, 0));
        histories.trim();
        assert_eq!((histories.0.len(), histories.0[&id("quiet", 0)].tiers[0].points.len()), (ROUTES_MAX, 361));
    }
}

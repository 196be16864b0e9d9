//! Metrics of each domain, for `/metrics`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::model::Name;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::limits::METRIC_DOMAINS_MAX;

/// Upper bounds of the histogram's buckets, in seconds.
const BUCKETS: [f64; 10] = [0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0];
/// Label for all domains beyond [`METRIC_DOMAINS_MAX`].
const OVERFLOW_LABEL: &str = "other";
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    domain: String,
    status: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DomainLabels {
    domain: String,
}

/// Counts the requests of one domain.
#[derive(Debug, Clone)]
pub struct DomainMetrics {
    responses: [Counter; 5],
    seconds: Histogram,
}

impl Default for DomainMetrics {
    fn default() -> Self {
        DomainMetrics { responses: Default::default(), seconds: histogram() }
    }
}

impl DomainMetrics {
    /// Records a response and its time to first byte.
    pub fn record(&self, status: u16, latency: Duration) {
        let class = usize::from(status / 100).clamp(1, STATUS_CLASSES.len()) - 1;
        self.responses[class].inc();
        self.seconds.observe(latency.as_secs_f64());
    }

    pub fn total(&self) -> u64 {
        self.responses.iter().map(Counter::get).sum()
    }
}

fn histogram() -> Histogram {
    Histogram::new(BUCKETS)
}

/// The metrics of all domains.
#[derive(Debug)]
pub struct IngressMetrics {
    responses: Family<ResponseLabels, Counter>,
    seconds: Family<DomainLabels, Histogram>,
    domains: Mutex<BTreeMap<String, DomainMetrics>>,
    /// Unbilled requests, by tenant and host.
    unbilled: Mutex<BTreeMap<(Name, String), Arc<AtomicU64>>>,
}

impl Default for IngressMetrics {
    fn default() -> Self {
        IngressMetrics {
            responses: Family::default(),
            seconds: Family::new_with_constructor(histogram),
            domains: Mutex::default(),
            unbilled: Mutex::default(),
        }
    }
}

impl IngressMetrics {
    pub fn for_domain(&self, domain: &str) -> DomainMetrics {
        let mut domains = self.domains.lock();
        let domain =
            if domains.len() < METRIC_DOMAINS_MAX || domains.contains_key(domain) { domain } else { OVERFLOW_LABEL };
        let metrics = domains.entry(domain.to_owned()).or_insert_with(|| {
            let counter =
                |status| self.responses.get_or_create_owned(&ResponseLabels { domain: domain.to_owned(), status });
            let labels = DomainLabels { domain: domain.to_owned() };
            DomainMetrics { responses: STATUS_CLASSES.map(counter), seconds: self.seconds.get_or_create_owned(&labels) }
        });
        metrics.clone()
    }

    pub fn billing_counter(&self, tenant: &Name, host: &str) -> Arc<AtomicU64> {
        self.unbilled.lock().entry((tenant.clone(), host.to_owned())).or_default().clone()
    }

    /// Returns and resets the billable request counts, by tenant and host.
    pub fn take_requests(&self) -> Vec<((Name, String), u64)> {
        let mut taken = Vec::new();
        self.unbilled.lock().retain(|key, counter| {
            let is_in_use = Arc::strong_count(counter) > 1;
            taken.extend(
                Some(counter.swap(0, Ordering::Relaxed)).filter(|count| *count > 0).map(|count| (key.clone(), count)),
            );
            is_in_use
        });
        taken
    }

    /// Drops the metrics of domains that no longer exist.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        let mut domains = self.domains.lock();
        domains.retain(|domain, _| {
            let keep = domain == OVERFLOW_LABEL || exists(domain);
            if !keep {
                for status in STATUS_CLASSES {
                    self.responses.remove(&ResponseLabels { domain: domain.clone(), status });
                }
                self.seconds.remove(&DomainLabels { domain: domain.clone() });
            }
            keep
        });
    }

    /// Adds the metrics to a registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("ingress_requests", "Requests served by this ingress node", self.responses.clone());
        registry.register("ingress_request_duration_seconds", "Time to the first response byte", self.seconds.clone());
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn domain_metrics_are_exported_until_removal() {
        let metrics = IngressMetrics::default();
        metrics.for_domain("a.example").record(200, Duration::from_millis(3));
        metrics.for_domain("a.example").record(502, Duration::from_millis(3));
        metrics.for_domain("b.example").record(999, Duration::ZERO);
        let text = |metrics: &IngressMetrics| {
            let mut registry = Registry::default();
            metrics.register(&mut registry);
            let mut text = String::new();
            encode(&mut text, &registry).unwrap();
            text
        };
        let output = text(&metrics);
        assert!(output.contains("ingress_requests_total{domain=\"a.example\",status=\"5xx\"} 1"), "{output}");
        assert!(
            output.contains("ingress_request_duration_seconds_bucket") && output.contains("le=\"0.005\""),
            "{output}"
        );
        metrics.retain(|domain| domain == "a.example");
        let output = text(&metrics);
        assert!(output.contains("a.example") && !output.contains("b.example"), "{output}");
    }

    #[test]
    fn number_of_domains_with_metrics_is_bounded() {
        let metrics = IngressMetrics::default();
        (0..METRIC_DOMAINS_MAX + 9)
            .for_each(|number| metrics.for_domain(&format!("{number}.example")).record(200, Duration::ZERO));
        assert_eq!(metrics.domains.lock().len(), METRIC_DOMAINS_MAX + 1);
    }
}

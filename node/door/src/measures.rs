//! Metrics of each domain, for `/metrics`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use fabric::model::Name;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::limits::MEASURED_MAX;

/// Upper bounds of the histogram's buckets, in seconds.
const BUCKETS: [f64; 10] = [0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0];
/// Label for all domains beyond [`MEASURED_MAX`].
const OTHERS: &str = "other";
/// First digits of statuses.
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Answered {
    domain: String,
    status: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Asked {
    domain: String,
}

/// Counts the requests of one domain.
#[derive(Debug, Clone)]
pub struct DomainMetrics {
    answers: [Counter; 5],
    seconds: Histogram,
}

impl Default for DomainMetrics {
    fn default() -> Self {
        DomainMetrics { answers: Default::default(), seconds: histogram() }
    }
}

impl DomainMetrics {
    /// Counts an answer, and the time until its first byte.
    pub fn count(&self, status: u16, took: Duration) {
        let class = usize::from(status / 100).clamp(1, CLASSES.len()) - 1;
        self.answers[class].inc();
        self.seconds.observe(took.as_secs_f64());
    }

    /// Answers so far.
    pub fn answered(&self) -> u64 {
        self.answers.iter().map(Counter::get).sum()
    }
}

fn histogram() -> Histogram {
    Histogram::new(BUCKETS)
}

/// The metrics of all domains.
#[derive(Debug)]
pub struct Measures {
    answers: Family<Answered, Counter>,
    seconds: Family<Asked, Histogram>,
    known: Mutex<BTreeMap<String, DomainMetrics>>,
    /// Requests that no bill has yet, by tenant and host.
    billed: Mutex<BTreeMap<(Name, String), Arc<AtomicU64>>>,
}

impl Default for Measures {
    fn default() -> Self {
        Measures {
            answers: Family::default(),
            seconds: Family::new_with_constructor(histogram),
            known: Mutex::default(),
            billed: Mutex::default(),
        }
    }
}

impl Measures {
    /// The metrics of a domain, to count its requests.
    pub fn of(&self, domain: &str) -> DomainMetrics {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let domain = if known.len() < MEASURED_MAX || known.contains_key(domain) { domain } else { OTHERS };
        let measured = known.entry(domain.to_owned()).or_insert_with(|| {
            let answered = |status| self.answers.get_or_create_owned(&Answered { domain: domain.to_owned(), status });
            let asked = Asked { domain: domain.to_owned() };
            DomainMetrics { answers: CLASSES.map(answered), seconds: self.seconds.get_or_create_owned(&asked) }
        });
        measured.clone()
    }

    /// The counter of a tenant's host for the bill.
    pub fn billed(&self, tenant: &Name, host: &str) -> Arc<AtomicU64> {
        self.billed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry((tenant.clone(), host.to_owned()))
            .or_default()
            .clone()
    }

    /// The requests since the last call, by tenant and host.
    pub fn take_requests(&self) -> Vec<((Name, String), u64)> {
        let mut taken = Vec::new();
        self.billed.lock().unwrap_or_else(PoisonError::into_inner).retain(|key, counter| {
            let is_in_use = Arc::strong_count(counter) > 1;
            taken.extend(
                Some(counter.swap(0, Ordering::Relaxed)).filter(|count| *count > 0).map(|count| (key.clone(), count)),
            );
            is_in_use
        });
        taken
    }

    /// Forgets domains that are gone.
    pub fn keep(&self, is_there: impl Fn(&str) -> bool) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|domain, _| {
            let stays = domain == OTHERS || is_there(domain);
            if !stays {
                for status in CLASSES {
                    self.answers.remove(&Answered { domain: domain.clone(), status });
                }
                self.seconds.remove(&Asked { domain: domain.clone() });
            }
            stays
        });
    }

    /// Adds the metrics to a registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("door_requests", "Requests that this front door has answered", self.answers.clone());
        registry.register("door_seconds", "Time until an answer's first byte", self.seconds.clone());
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn each_domain_has_its_figures_until_it_is_gone() {
        let measures = Measures::default();
        measures.of("a.example").count(200, Duration::from_millis(3));
        measures.of("a.example").count(502, Duration::from_millis(3));
        measures.of("b.example").count(999, Duration::ZERO);
        let text = |measures: &Measures| {
            let mut registry = Registry::default();
            measures.register(&mut registry);
            let mut text = String::new();
            encode(&mut text, &registry).unwrap();
            text
        };
        let told = text(&measures);
        assert!(told.contains("door_requests_total{domain=\"a.example\",status=\"5xx\"} 1"), "{told}");
        assert!(told.contains("door_seconds_bucket") && told.contains("le=\"0.005\""), "{told}");
        measures.keep(|domain| domain == "a.example");
        let told = text(&measures);
        assert!(told.contains("a.example") && !told.contains("b.example"), "{told}");
    }

    #[test]
    fn the_number_of_domains_with_figures_is_bounded() {
        let measures = Measures::default();
        (0..MEASURED_MAX + 9).for_each(|number| measures.of(&format!("{number}.example")).count(200, Duration::ZERO));
        assert_eq!(measures.known.lock().unwrap().len(), MEASURED_MAX + 1);
    }
}

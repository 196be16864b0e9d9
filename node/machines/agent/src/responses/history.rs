//! The recent response counts of each version of each service. They outlast a version's machines. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use fabric::model::{Name, ServiceRecord};
use rkyv::{Archive, Deserialize, Serialize};

use super::error_rate::{ErrorRate, ResponseCountsV1, compare};

/// Reports kept per version and source.
const SAMPLES_MAX: usize = 60;
/// A version without responses is forgotten after twice the longest stability period.
const IDLE_MAX: Duration = Duration::from_secs(2 * 3600);
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The counter of a response. An app also counts requests from the ingress, so the sources are compared separately.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResponseSourceV1 {
    Ingress,
    App,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    tenant: Name,
    service: Name,
    /// Distinguishes a service from a deleted one with the same name.
    created_ms: u64,
    template: u64,
    source: ResponseSourceV1,
}

impl Key {
    fn new(service: &ServiceRecord, template: u64, source: ResponseSourceV1) -> Self {
        let tenant = service.tenant.clone();
        Key { tenant, service: service.name.clone(), created_ms: service.created_ms, template, source }
    }
}

#[derive(Debug)]
struct Sample {
    received: Duration,
    /// Identifies the state of the service's rollout at that time.
    rollout_ms: u64,
    counts: ResponseCountsV1,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    versions: BTreeMap<Key, VecDeque<Sample>>,
    pruned: Duration,
}

impl History {
    pub(crate) fn record(
        &mut self,
        service: &ServiceRecord,
        template: u64,
        source: ResponseSourceV1,
        counts: ResponseCountsV1,
        now: Duration,
    ) {
        if now >= self.pruned + PRUNE_INTERVAL {
            self.versions.retain(|_, samples| samples.back().is_some_and(|last| now < last.received + IDLE_MAX));
            self.pruned = now;
        }
        let samples = self.versions.entry(Key::new(service, template, source)).or_default();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(Sample { received: now, rollout_ms: service.rollout.since_ms, counts });
    }

    /// Compares the current template with `previous`. A rollback to an older template is never worse, and a resumed
    /// update is not judged by the errors that paused it.
    pub(crate) fn error_rate(&self, service: &ServiceRecord, previous: u64) -> ErrorRate {
        if previous >= service.template || service.spec.options.ignores_health {
            return ErrorRate::Normal;
        }
        let of_source = |source| {
            let samples = |template| self.versions.get(&Key::new(service, template, source)).into_iter().flatten();
            let current = samples(service.template).filter(|sample| sample.rollout_ms == service.rollout.since_ms);
            let current = current.fold(ResponseCountsV1::default(), |sum, sample| sum.plus(sample.counts));
            compare(current, &Vec::from_iter(samples(previous).map(|sample| sample.counts)))
        };
        of_source(ResponseSourceV1::Ingress).max(of_source(ResponseSourceV1::App))
    }

    /// Whether `previous` has reported responses during this update, and the current template has not.
    pub(crate) fn awaits_responses(&self, service: &ServiceRecord, previous: u64) -> bool {
        let has_responded = |template| {
            [ResponseSourceV1::Ingress, ResponseSourceV1::App].into_iter().any(|source| {
                let last = self.versions.get(&Key::new(service, template, source)).and_then(VecDeque::back);
                last.is_some_and(|sample| sample.rollout_ms == service.rollout.since_ms)
            })
        };
        let is_compared = previous < service.template && !service.spec.options.ignores_health;
        is_compared && has_responded(previous) && !has_responded(service.template)
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::ServiceSpec;
    use smartnode_cluster::fixtures;

    use super::ResponseSourceV1::{App, Ingress};
    use super::*;

    const FAILING: ResponseCountsV1 = ResponseCountsV1 { total: 20, errors: 20 };

    fn updated_service() -> ServiceRecord {
        ServiceRecord { template: 2, ..fixtures::service(ServiceSpec::new(fixtures::machine(1, None).spec)) }
    }

    #[test]
    fn each_source_is_compared_with_itself() {
        let service = updated_service();
        let mut history = History::default();
        history.record(&service, 1, Ingress, FAILING, Duration::ZERO);
        history.record(&service, 2, Ingress, FAILING, Duration::ZERO);
        assert_eq!(history.error_rate(&service, 1), ErrorRate::Normal);
        history.record(&service, 2, App, FAILING, Duration::ZERO);
        assert!(history.error_rate(&service, 1).failure().is_some());
    }

    #[test]
    fn rollbacks_resumed_updates_and_recreated_services_start_without_errors() {
        let service = updated_service();
        let mut history = History::default();
        history.record(&service, 2, Ingress, FAILING, Duration::ZERO);
        assert!(history.error_rate(&service, 1).failure().is_some());
        assert_eq!(history.error_rate(&service, 3), ErrorRate::Normal);
        let mut resumed = service.clone();
        resumed.rollout.since_ms += 1;
        assert_eq!(history.error_rate(&resumed, 1), ErrorRate::Normal);
        let recreated = ServiceRecord { created_ms: service.created_ms + 1, ..service };
        assert_eq!(history.error_rate(&recreated, 1), ErrorRate::Normal);
    }

    #[test]
    fn responses_are_awaited_only_if_the_service_has_visitors_during_the_update() {
        let mut service = updated_service();
        let mut history = History::default();
        let one = ResponseCountsV1 { total: 1, errors: 0 };
        history.record(&service, 1, Ingress, one, Duration::ZERO);
        service.rollout.since_ms += 1;
        assert!(!history.awaits_responses(&service, 1));
        history.record(&service, 1, Ingress, one, Duration::ZERO);
        assert!(history.awaits_responses(&service, 1));
        history.record(&service, 2, Ingress, one, Duration::ZERO);
        assert!(!history.awaits_responses(&service, 1));
    }

    #[test]
    fn history_is_bounded() {
        let service = updated_service();
        let mut history = History::default();
        history.record(&service, 1, Ingress, FAILING, Duration::ZERO);
        (0..2 * SAMPLES_MAX).for_each(|_| history.record(&service, 2, Ingress, FAILING, IDLE_MAX));
        assert_eq!(Vec::from_iter(history.versions.values().map(VecDeque::len)), [SAMPLES_MAX]);
    }
}

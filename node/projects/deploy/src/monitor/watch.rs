//! Decides from successive polls whether a version's services have stayed healthy. Does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use smartnode_agent::{ErrorRate, UNDECIDED_WAIT_MAX};
use smartnode_api_types::types::{Health, MachineState, RolloutState, ServiceMachine, describe_progress};

use super::Watched;
use crate::existing_service::ExistingService;

/// A service that was not updated may crash while its dependencies start. It fails the version at this count.
const CRASHES_MAX: u32 = 3;
/// Bounds the wait for a rolling update or a pending health check.
const PROGRESS_WAIT_MAX: Duration = Duration::from_secs(3600);

/// By service name. `None` if the rate could not be read.
pub(super) type ErrorRates = BTreeMap<String, Option<ErrorRate>>;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Stable,
    /// With a description of the wait.
    Pending(String),
    Failed {
        service: String,
        machine: Option<String>,
        reason: String,
    },
    /// A service is not ready, and none of its machines has failed.
    TimedOut {
        service: String,
        reason: String,
    },
}

#[derive(Debug, Default)]
pub(super) struct Watch {
    period: Duration,
    timeout: Duration,
    /// A crash resets this time. Other interruptions, such as a drain, only pause it.
    healthy_for: Duration,
    unready_for: Duration,
    was_healthy: bool,
    crashes: u32,
    /// The restart counts of the last poll, by machine.
    restarts: BTreeMap<String, u32>,
}

fn is_running_job(service: &ExistingService, machine: &ServiceMachine) -> bool {
    machine.state == MachineState::Running && service.has_one_shot_label()
}

fn failed(service: &ExistingService, machine: &ServiceMachine, reason: &str) -> Verdict {
    let reason = format!("machine {}: {reason}", machine.name);
    Verdict::Failed { service: service.name.clone(), machine: Some(machine.name.clone()), reason }
}

/// Why a machine last exited, unless its host was the cause.
fn crash_reason(machine: &ServiceMachine) -> Option<&str> {
    machine.last_exit.as_deref().filter(|reason| !fabric::model::is_host_interruption(reason))
}

impl Watch {
    pub(super) fn new(period: Duration, timeout: Duration) -> Self {
        Watch { period, timeout, ..Watch::default() }
    }

    /// `elapsed` is the time since the last poll.
    pub(super) fn observe(&mut self, services: &[(&Watched, ExistingService)], elapsed: Duration) -> Verdict {
        if let Some(failure) = services.iter().find_map(|(watched, service)| self.failure(watched, service)) {
            return failure;
        }
        let is_unready = |(_, service): &&(&Watched, ExistingService)| {
            service.current_machines().filter(|machine| machine.ready && !is_running_job(service, machine)).count()
                < service.wanted as usize
                || service.rollout.state == RolloutState::RollingBack
        };
        if let Some((watched, service)) = services.iter().find(is_unready) {
            (self.was_healthy, self.unready_for) = (false, self.unready_for + elapsed);
            return self.unready(watched, service);
        }
        self.healthy_for += if self.was_healthy { elapsed } else { Duration::ZERO };
        (self.was_healthy, self.unready_for) = (true, Duration::ZERO);
        match self.healthy_for >= self.period {
            true => Verdict::Stable,
            false => Verdict::Pending(format!(
                "checking that all services stay healthy for {}",
                fabric::human::duration(self.period)
            )),
        }
    }

    /// Fails a version that responds worse than its predecessor, and delays the success of one that may.
    pub(super) fn with_error_rates(&self, verdict: Verdict, rates: &ErrorRates) -> Verdict {
        if matches!(verdict, Verdict::Failed { .. }) {
            return verdict;
        }
        if let Some((service, reason)) = rates.iter().find_map(|(name, rate)| Some((name, rate.as_ref()?.failure()?))) {
            let reason = format!("service {service}: {reason}");
            return Verdict::Failed { service: service.clone(), machine: None, reason };
        }
        let may_wait = !self.period.is_zero() && self.healthy_for < self.period + UNDECIDED_WAIT_MAX;
        let is_open = |rate: &Option<ErrorRate>| rate.is_none_or(|rate| may_wait && rate == ErrorRate::Undecided);
        match rates.iter().find(|(_, rate)| is_open(rate)) {
            Some((service, _)) if verdict == Verdict::Stable => {
                Verdict::Pending(format!("checking the error rate of service {service}"))
            }
            _ => verdict,
        }
    }

    fn failure(&mut self, watched: &Watched, service: &ExistingService) -> Option<Verdict> {
        match service.rollout.state {
            RolloutState::RollingBack => return None,
            RolloutState::Paused | RolloutState::RolledBack if watched.is_updated => {
                let reason = service.rollout.reason.clone().unwrap_or_else(|| "its update failed".to_owned());
                return Some(Verdict::Failed { service: service.name.clone(), machine: None, reason });
            }
            // The service's own failure policy decides during an update.
            RolloutState::Running if watched.is_updated && !self.was_healthy => return None,
            _ => {}
        }
        for machine in service.current_machines().filter(|machine| machine.state != MachineState::Unknown) {
            let has_failed = machine.health == Some(Health::Unhealthy) || machine.state == MachineState::Exited;
            if let Some(reason) = machine.reason.as_ref().filter(|_| has_failed) {
                return Some(failed(service, machine, reason));
            }
            let restarts = machine.restarts.unwrap_or(0);
            let before = self.restarts.entry(machine.name.clone()).or_insert(restarts);
            if let Some(reason) = crash_reason(machine).filter(|_| std::mem::replace(before, restarts) < restarts) {
                self.crashes += u32::from(!std::mem::take(&mut self.healthy_for).is_zero());
                if watched.is_updated || self.crashes >= CRASHES_MAX {
                    return Some(failed(service, machine, reason));
                }
            }
        }
        None
    }

    fn unready(&self, watched: &Watched, service: &ExistingService) -> Verdict {
        let ExistingService { name, template, wanted, machines, waiting, rollout, .. } = service;
        let reason = describe_progress(name, *template, *wanted, machines, waiting.as_deref());
        let is_rolling = watched.is_updated && rollout.state != RolloutState::Done && waiting.is_none();
        let is_checking =
            service.current_machines().any(|it| it.health == Some(Health::Starting) && it.restarts.is_none());
        let broken = service
            .current_machines()
            .filter(|it| it.state != MachineState::Pending)
            .find_map(|it| Some((it, it.reason.as_ref()?)));
        let is_progressing = (is_rolling || is_checking) && broken.is_none();
        let has_running_job = service.current_machines().any(|machine| is_running_job(service, machine));
        if has_running_job
            || self.unready_for < self.timeout
            || (is_progressing && self.unready_for < PROGRESS_WAIT_MAX)
        {
            return Verdict::Pending(reason);
        }
        match broken {
            Some((machine, reason)) => failed(service, machine, reason),
            None => Verdict::TimedOut { service: name.clone(), reason },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Polls once per letter, a second apart: `r` ready, `c` crashed, `u` unhealthy, `?` its node is down.
    fn verdict(is_updated: bool, polls: &str) -> &'static str {
        let watched = Watched { name: "web".into(), is_updated, reverts: true, good_template: None };
        let (mut watch, mut restarts) = (Watch::new(Duration::from_secs(3), Duration::from_secs(6)), 0);
        for poll in polls.chars() {
            restarts += u32::from(poll == 'c');
            let state = if poll == '?' { "unknown" } else { "running" };
            let machine = json!({
                "name": "web-1", "state": state, "ready": poll == 'r', "template": 2, "restarts": restarts,
                "health": (poll == 'u').then_some("unhealthy"), "reason": "cu".contains(poll).then_some("why"),
                "last_exit": (restarts > 0).then_some("exited with code 1"),
            });
            let service = json!({
                "name": "web", "spec": {}, "template": 2, "rollout": { "state": "done", "since_ms": 0 }, "wanted": 1,
                "ready": 0, "image_digest": "", "machines": [machine],
            });
            match watch.observe(&[(&watched, serde_json::from_value(service).unwrap())], Duration::from_secs(1)) {
                Verdict::Pending(_) => {}
                Verdict::Stable => return "stable",
                Verdict::Failed { .. } => return "failed",
                Verdict::TimedOut { .. } => return "timed out",
            }
        }
        "pending"
    }

    #[test]
    fn updated_service_must_stay_healthy_for_the_whole_period() {
        let verdicts = ["rrr", "rrrr", "rrrc", "rru", "rr??rr", "rr??rrr", "r??????"].map(|it| verdict(true, it));
        assert_eq!(verdicts, ["pending", "stable", "failed", "failed", "pending", "stable", "timed out"]);
    }

    #[test]
    fn error_rate_fails_or_delays_a_stable_version() {
        let judge = |healthy_for_s, rate| {
            let healthy_for = Duration::from_secs(healthy_for_s);
            let watch = Watch { healthy_for, ..Watch::new(Duration::from_secs(15), Duration::from_secs(60)) };
            watch.with_error_rates(Verdict::Stable, &[("web".to_owned(), rate)].into())
        };
        let worse = ErrorRate::Worse { errors: 10, responses: 10, previous_percent: Some(0) };
        assert!(matches!(judge(15, Some(worse)), Verdict::Failed { service, .. } if service == "web"));
        assert_eq!(judge(15, Some(ErrorRate::Normal)), Verdict::Stable);
        assert!(matches!(judge(44, Some(ErrorRate::Undecided)), Verdict::Pending(_)));
        assert_eq!(judge(45, Some(ErrorRate::Undecided)), Verdict::Stable);
        assert!(matches!(judge(45, None), Verdict::Pending(_)), "a failed read is no success");
    }

    #[test]
    fn new_service_may_crash_while_it_starts() {
        let verdicts = ["ccccrrrr", "rrrcrrr", "rrcrrcrrc", "cccccc"].map(|it| verdict(false, it));
        assert_eq!(verdicts, ["stable", "pending", "failed", "failed"]);
    }
}

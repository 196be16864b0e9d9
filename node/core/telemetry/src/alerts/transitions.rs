//! Decides when an alert fires and resolves, and which sinks receive it. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::MachineRecord;
use fabric::{NodeId, human};
use raft_store::command::{AlertKey, AlertUpdate};
use raft_store::state::{ALERTS_MAX, State};
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::reports_unreachable;

use super::machines::should_run;
use super::policies::{muted_until, muting_tenant};
use super::{Alert, Observed};
use crate::outbox::alerts::{AlertEvent, ReportedAlerts};
use crate::outbox::timers::AlertTimer;

/// An alert fires once its problem has lasted this long.
const FIRE_DELAY: Duration = Duration::from_secs(4);
/// An alert resolves once its problem has been absent this long.
const RESOLVE_DELAY: Duration = Duration::from_secs(10);
/// Codes of problems that often come and go. They resolve only after `INTERMITTENT_DELAY`.
const INTERMITTENT_CODES: [&str; 10] = [
    "crashes",
    "unhealthy",
    "machines",
    "service-down",
    "overload",
    "memory",
    "copies",
    "failover-at-risk",
    "throttled",
    "error-rate",
];
const INTERMITTENT_DELAY: Duration = Duration::from_secs(60);
/// An alert that returns this soon after resolving is flapping.
const FLAP_WINDOW: Duration = Duration::from_secs(600);
const FLAPPING_DELAY: Duration = Duration::from_secs(300);
/// An open alert fires again when its problem returns after this long. After a shorter absence, and for intermittent
/// problems, it does so only once the problem has lasted for `FLAPPING_DELAY`.
const LONG_ABSENCE: Duration = Duration::from_secs(60);

/// The state of a resource that has an open alert whose problem is no longer observed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResourceState {
    /// The resource's node is not reporting, so the problem may persist.
    Unobservable,
    Removed,
    TenantDeleted,
    Up,
    /// The resource is stopped, or resolving the alert does not imply that it is healthy.
    Other,
}

fn resource_state(state: &State, observed: &Observed, key: &AlertKey) -> ResourceState {
    let is_silent = |node: NodeId| {
        observed.nodes.get(&node).is_some_and(|view| match view.liveness {
            Liveness::Alive => false,
            // A node that accepts no connections is suspect, but still gossips.
            Liveness::Suspect => !view.gossiped.as_deref().is_some_and(reports_unreachable),
            Liveness::Down | Liveness::Unknown => true,
        })
    };
    let is_unobservable = |machine: &MachineRecord| {
        should_run(machine)
            && machine.placement.is_some_and(|at| is_silent(at.node) || observed.unresponsive.contains(&at.node))
    };
    let found = match (key.kind.as_str(), &key.tenant, key.name.parse()) {
        (_, Some(tenant), _) if !state.tenants.contains_key(tenant) => return ResourceState::TenantDeleted,
        ("node", ..) => {
            let down = AlertKey { code: "node-down".to_owned(), ..key.clone() };
            if *key != down && observed.reported.get(&down).is_some() {
                return ResourceState::Unobservable;
            }
            state.nodes.values().find(|node| node.name.as_str() == key.name).map(|node| (is_silent(node.id), true))
        }
        ("machine", Some(tenant), Ok(name)) => {
            state.machine_by_name(tenant, &name).map(|machine| (is_unobservable(machine), should_run(machine)))
        }
        ("service", Some(tenant), Ok(name)) => state.service(tenant, &name).map(|service| {
            let is_health = matches!(key.code.as_str(), "machines" | "service-down")
                && service.spec.job.is_none()
                && !service.members.is_empty();
            (
                is_health && service.members.keys().filter_map(|id| state.machines.get(id)).any(is_unobservable),
                is_health,
            )
        }),
        ("volume", Some(tenant), Ok(name)) => {
            let volume = state.volume_by_name(tenant, &name).filter(|volume| !volume.deleted);
            volume.map(|volume| (volume.primary.is_some_and(|primary| is_silent(primary.node)), true))
        }
        _ => return ResourceState::Other,
    };
    match found {
        None => ResourceState::Removed,
        Some((true, _)) => ResourceState::Unobservable,
        Some((false, is_up)) => {
            if is_up {
                ResourceState::Up
            } else {
                ResourceState::Other
            }
        }
    }
}

fn resolution(open: &AlertEvent, reason: String) -> AlertEvent {
    AlertEvent {
        is_firing: false,
        is_flapping: open.is_flapping,
        muted_for: open.muted_for.clone(),
        ..AlertEvent::firing(AlertUpdate { reason, ..open.update.clone() })
    }
}

fn elapsed(since_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.saturating_sub(since_ms))
}

/// How long an alert's problem lasted. A late resolution also says how long ago the problem ended.
fn describe_duration(open_for: Duration, absent_for: Duration) -> String {
    let lasted = human::duration(open_for.saturating_sub(absent_for));
    match absent_for >= INTERMITTENT_DELAY {
        true => format!("{lasted} (no recurrence for {})", human::duration(absent_for)),
        false => lasted,
    }
}

/// Alert timers. A successor continues `timers`. The others are monotonic, and only in memory.
#[derive(Debug, Default)]
pub(crate) struct Transitions {
    /// When each new alert was first observed.
    appeared: BTreeMap<AlertKey, Duration>,
    /// When each open alert's problem was first found to be gone.
    disappeared: BTreeMap<AlertKey, Duration>,
    /// When alerts resolved, within [`FLAP_WINDOW`].
    resolved: BTreeMap<AlertKey, Duration>,
    /// The open alerts whose problem has been absent.
    timers: BTreeMap<AlertKey, AlertTimer>,
}

impl Transitions {
    /// Continues the timers of the previous leader.
    pub(crate) fn resume(timers: Vec<AlertTimer>) -> Self {
        Transitions { timers: timers.into_iter().map(|it| (it.key.clone(), it)).collect(), ..Transitions::default() }
    }

    /// The timers that a successor needs. They do not change while nothing happens.
    pub(crate) fn timers(&self) -> Vec<AlertTimer> {
        self.timers.values().cloned().collect()
    }

    /// The events that are due, with firing alerts first. `now` is the monotonic time and the cluster time.
    pub(crate) fn due(
        &mut self,
        state: &State,
        observed: &Observed,
        alerts: &[Alert],
        now: (Duration, u64),
    ) -> Vec<AlertEvent> {
        let present: BTreeMap<AlertKey, &Alert> = alerts.iter().map(|alert| (alert.key(), alert)).collect();
        self.appeared.retain(|key, _| present.contains_key(key));
        self.disappeared.retain(|key, _| observed.reported.get(key).is_some() && !present.contains_key(key));
        self.resolved.retain(|_, at| now.0.saturating_sub(*at) < FLAP_WINDOW);
        self.timers
            .retain(|key, it| observed.reported.get(key).is_some_and(|open| open.update.since_ms == it.since_ms));
        for timer in self.timers.values_mut().filter(|timer| present.contains_key(&timer.key)) {
            timer.observe(Some(true), now.1);
        }
        let mut events = self.due_to_fire(state, &observed.reported, alerts, now);
        // An alert from a later ledger index may concern a record that this replica lacks.
        let is_gone =
            |open: &&AlertEvent| !present.contains_key(&open.update.key) && open.index <= state.settings.index;
        for open in observed.reported.open().filter(is_gone) {
            let key = &open.update.key;
            let is_related =
                |it: &Alert| it.name == key.name && it.tenant == key.tenant && it.kind.as_str() == key.kind;
            let resource = resource_state(state, observed, key);
            events.extend(self.due_to_resolve(open, resource, alerts.iter().any(is_related), now));
        }
        events
    }

    /// Records that an event has been stored.
    pub(crate) fn committed(&mut self, event: &AlertEvent, now: Duration) {
        if !event.is_firing {
            self.resolved.insert(event.update.key.clone(), now);
        }
    }

    fn due_to_fire(
        &mut self,
        state: &State,
        reported: &ReportedAlerts,
        alerts: &[Alert],
        (now, now_ms): (Duration, u64),
    ) -> Vec<AlertEvent> {
        let share_filter = || {
            let stored = reported.open().map(|it| &it.update.key).filter(|key| !state.alerts.contains_key(*key));
            state.alert_filter(&stored.filter_map(|key| key.tenant.as_ref()).collect::<Vec<_>>())
        };
        let (mut events, mut within_share) = (Vec::new(), None);
        let mut free_slots = ALERTS_MAX.saturating_sub(reported.open().count());
        for alert in alerts.iter().filter(|alert| muted_until(state, alert, None, now_ms).is_none()) {
            let (key, muted_for) = (alert.key(), muting_tenant(state, alert, now_ms));
            if let Some(open) = reported.get(&key) {
                // Sinks must receive every loss and failed release, and an alert fires again only after it has resolved.
                let is_later = alert
                    .since_ms
                    .is_some_and(|ms| ms > open.update.since_ms + FIRE_DELAY.as_millis() as u64 && ms <= now_ms);
                let occurrence = match alert.code {
                    super::failover::WRITES_LOST => Some("failover"),
                    super::projects::RELEASE_FAILED => Some("failed release"),
                    _ => None,
                };
                if let Some(occurrence) = occurrence.filter(|_| is_later) {
                    events.push(resolution(open, format!("superseded by a later {occurrence}")));
                    continue;
                }
                let was_unmuted = |before: &_| !muted_for.as_ref().is_some_and(|root| state.is_within(before, root));
                // If the other side of a partition has resolved the alert, all sinks must receive it again.
                let is_disputed = reported.has_resolution(&key);
                let only_for = open.muted_for.clone().filter(was_unmuted).filter(|_| !is_disputed);
                if is_disputed || only_for.is_some() {
                    let event = resolution(open, alert.reason.clone());
                    events.push(AlertEvent { is_firing: true, muted_for, only_for, ..event });
                } else if muted_for == open.muted_for {
                    events.extend(self.due_to_repeat(open, alert, now_ms));
                }
                continue;
            }
            let age = now.saturating_sub(*self.appeared.entry(key.clone()).or_insert(now));
            if age < FIRE_DELAY
                || free_slots == 0
                || !within_share.get_or_insert_with(share_filter)(key.tenant.as_ref())
            {
                continue;
            }
            free_slots -= 1;
            let is_flapping = self.resolved.contains_key(&key)
                || reported.resolved_stamp_ms(&key).is_some_and(|ms| elapsed(state.time_of(ms), now_ms) < FLAP_WINDOW);
            let since_ms = alert.since_ms.unwrap_or_else(|| now_ms.saturating_sub(age.as_millis() as u64));
            let update = AlertUpdate { key, reason: alert.reason.clone(), since_ms: since_ms.min(now_ms) };
            events.push(AlertEvent { is_flapping, muted_for, ..AlertEvent::firing(update) });
        }
        events
    }

    /// Fires an open alert again if its problem has returned: the sinks' readers may have seen it recover.
    fn due_to_repeat(&self, open: &AlertEvent, alert: &Alert, now_ms: u64) -> Option<AlertEvent> {
        let timer = self.timers.get(&open.update.key)?;
        let (returned_ms, absence) = (timer.returned_ms?, Duration::from_millis(timer.longest_absence_ms));
        let is_urgent = absence >= LONG_ABSENCE && !INTERMITTENT_CODES.contains(&alert.code);
        let delay = if is_urgent { FIRE_DELAY } else { FLAPPING_DELAY };
        if absence < RESOLVE_DELAY || elapsed(returned_ms, now_ms) < delay {
            return None;
        }
        // The later start time also ends the timer.
        let earliest_ms = open.update.since_ms.saturating_add(1);
        let since_ms = alert.since_ms.filter(|ms| (earliest_ms..=now_ms).contains(ms)).unwrap_or(returned_ms);
        let reason = format!("the problem has returned: {}", alert.reason);
        let update = AlertUpdate { key: alert.key(), reason, since_ms: since_ms.max(earliest_ms) };
        Some(AlertEvent {
            is_flapping: open.is_flapping,
            muted_for: open.muted_for.clone(),
            ..AlertEvent::firing(update)
        })
    }

    fn due_to_resolve(
        &mut self,
        open: &AlertEvent,
        resource: ResourceState,
        has_other_alerts: bool,
        (now, now_ms): (Duration, u64),
    ) -> Option<AlertEvent> {
        let AlertUpdate { key, since_ms, .. } = &open.update;
        let delay = match resource {
            ResourceState::Unobservable => {
                self.disappeared.remove(key);
                if let Some(timer) = self.timers.get_mut(key) {
                    timer.observe(None, now_ms);
                }
                return None;
            }
            ResourceState::Removed => return Some(resolution(open, "removed".to_owned())),
            ResourceState::TenantDeleted => return Some(resolution(open, "the tenant was deleted".to_owned())),
            _ if open.is_flapping && key.code != super::projects::RELEASE_FAILED => FLAPPING_DELAY,
            _ if INTERMITTENT_CODES.contains(&key.code.as_str()) => INTERMITTENT_DELAY,
            _ => RESOLVE_DELAY,
        };
        let timer = self.timers.entry(key.clone()).or_insert_with(|| AlertTimer::new(&open.update));
        timer.observe(Some(false), now_ms);
        let observed_for = now.saturating_sub(*self.disappeared.entry(key.clone()).or_insert(now));
        let absent_for = observed_for.max(elapsed(timer.absent_since_ms.unwrap_or(now_ms), now_ms));
        // A new leader may not have received every report yet, and the stored timer may be outdated.
        if absent_for < delay || observed_for < RESOLVE_DELAY {
            return None;
        }
        let lasted = describe_duration(elapsed(*since_ms, now_ms), absent_for);
        let reason = match resource {
            _ if has_other_alerts => {
                format!("alert {:?} ended after {lasted}; other alerts are still active", key.code)
            }
            ResourceState::Up => format!("healthy again after {lasted}"),
            _ => format!("alert {:?} ended after {lasted}", key.code),
        };
        Some(resolution(open, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_resolution_states_its_delay() {
        let describe = |absent_for: Duration| describe_duration(absent_for + Duration::from_secs(11), absent_for);
        assert_eq!(describe(RESOLVE_DELAY), "11s");
        assert!(describe(FLAPPING_DELAY).starts_with("11s (no recurrence for 5"));
    }
}

//! The decision logic of `up`: how services change, and in which order they start. Does no I/O.

use std::collections::BTreeSet;

use fabric::model::SERVICE_LABEL;
use serde::Serialize;
use serde_json::{Map, Value};
use smartnode_api_types::types::{Health, MachineState, Rollout, RolloutState, ServiceMachine, create_merge_patch};
use smartnode_compose::plan::names::fnv1a;
use smartnode_compose::plan::{DependencyGraph, Plan, Service, UpdateConfig, WaitCondition};

use super::deadline::ready_within_ms;
use super::history::PinnedImage;
use crate::existing_service::ExistingService;

/// The machine label that holds a checksum of the machine settings in the compose file.
pub(crate) const CHECKSUM_LABEL: &str = "compose";
/// The service field that holds a checksum of the compose file's service-level settings, such as replicas and update
/// policy.
pub(crate) const CHECKSUM_FIELD: &str = "compose_sum";
/// How long new machines must stay up before old ones stop, if the file has no `update_config`.
const MONITOR_MS: u64 = 2_000;

impl ExistingService {
    pub(super) fn checksum(&self) -> &str {
        self.spec["machine"]["labels"][CHECKSUM_LABEL].as_str().unwrap_or_default()
    }

    pub(super) fn image(&self) -> PinnedImage {
        let name = self.spec["machine"]["image"].as_str().unwrap_or_default().to_owned();
        PinnedImage { name, digest: self.image_digest.clone(), reference: self.image_reference.clone() }
    }
}

/// The fields of a service spec that a compose file sets. The JSON encoding must stay stable, because stored checksums
/// are computed from it.
#[derive(Serialize)]
struct ComposeSpec<'a> {
    machine: Value,
    replicas: u32,
    every_node: bool,
    update: &'a UpdateConfig,
}

/// The update policy of a service without `update_config`.
#[derive(Serialize)]
struct DefaultUpdate {
    ignore_health: bool,
    monitor_ms: u64,
}

/// A service as the compose file defines it.
#[derive(Debug)]
pub(crate) struct DesiredService {
    /// The spec for the admin API, with the checksums.
    pub spec: Value,
    /// The checksum label as version 0.3 computed it: over the whole spec, including the machine count.
    legacy_checksum: String,
}

fn checksum(value: &Value) -> String {
    format!("{:016x}", fnv1a(&value.to_string()))
}

/// The spec of a service. `image` is the name of its image in the cluster.
pub(crate) fn desired_service(service: &Service, image: &str) -> serde_json::Result<DesiredService> {
    let mut machine = serde_json::to_value(&service.machine)?;
    machine["image"] = image.into();
    let machine_checksum = checksum(&machine);
    let (replicas, every_node) = (service.replicas, service.every_node);
    let mut spec = serde_json::to_value(ComposeSpec { machine, replicas, every_node, update: &service.update })?;
    let legacy_checksum = checksum(&spec);
    if !service.heeds_health {
        spec["update"] = serde_json::to_value(DefaultUpdate { ignore_health: true, monitor_ms: MONITOR_MS })?;
    } else if let Some(limit_ms) = ready_within_ms(&service.machine.health) {
        spec["update"]["ready_within_ms"] = limit_ms.into();
    }
    let rest = serde_json::to_string(&(replicas, every_node, &spec["update"]))?;
    spec[CHECKSUM_FIELD] = (fnv1a(&rest) as u32).into();
    // The checksum excludes the gate. A checksum that differs from that of version 0.5 would undo manual scaling.
    if let Some(update) = spec["update"].as_object_mut().filter(|_| service.has_health_gate) {
        update.remove("ignore_health");
        update.extend(ready_within_ms(&service.machine.health).map(|it| ("ready_within_ms".to_owned(), it.into())));
    }
    let labels = &mut spec["machine"]["labels"];
    labels[CHECKSUM_LABEL] = machine_checksum.into();
    // The cluster always adds this label. Omitting it here would show up as a change to the machines.
    labels[SERVICE_LABEL] = service.name.as_str().into();
    Ok(DesiredService { spec, legacy_checksum })
}

/// Builds the patch for an existing service, or returns `None` if its compose definition is unchanged. Machine settings
/// and service-level settings are compared separately, so a manual change to either survives until the compose file
/// changes the same group.
pub(crate) fn service_patch(current: &Value, desired: &DesiredService) -> Option<Value> {
    let label = &current["machine"]["labels"][CHECKSUM_LABEL];
    if label.as_str() == Some(desired.legacy_checksum.as_str()) {
        return None;
    }
    let has_same_machines = *label == desired.spec["machine"]["labels"][CHECKSUM_LABEL];
    let has_same_rest = current[CHECKSUM_FIELD] == desired.spec[CHECKSUM_FIELD];
    let is_same = |field: &str| if field == "machine" { has_same_machines } else { has_same_rest };
    let fields = desired.spec.as_object()?.iter().filter(|(field, _)| !is_same(field));
    let changed: Map<String, Value> =
        fields.map(|(field, value)| (field.clone(), create_merge_patch(&current[field], value))).collect();
    (!changed.is_empty()).then_some(Value::Object(changed))
}

/// Why a service will never reach the awaited state.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WaitError {
    #[error("failed to update service {service}: {reason}")]
    RolloutFailed { service: String, reason: String },
    #[error("machine {machine} is unhealthy: {reason}")]
    Unhealthy { machine: String, reason: String },
    #[error("machine {machine}: {reason}")]
    Exited { machine: String, reason: String },
    #[error("service {service} was stopped before it completed")]
    Stopped { service: String },
}

/// Whether a service has reached the state that its dependents wait for. `before` is the rollout state when this `up`
/// started.
pub(crate) fn is_condition_met(
    service: &ExistingService,
    before: Option<&Rollout>,
    until: WaitCondition,
) -> Result<bool, WaitError> {
    let Rollout { state, reason, .. } = &service.rollout;
    if matches!(state, RolloutState::Paused | RolloutState::RolledBack) && before != Some(&service.rollout) {
        let why = reason.as_deref().unwrap_or("the new machines did not become ready");
        return Err(WaitError::RolloutFailed { service: service.name.clone(), reason: why.to_owned() });
    }
    // Machines from before an update do not count.
    let is_new = |machine: &&ServiceMachine| machine.template == service.template;
    let new: Vec<&ServiceMachine> = service.machines.iter().filter(is_new).collect();
    let has_exited = |machine: &&ServiceMachine| machine.state == MachineState::Exited;
    // `Exited` counts as started.
    let is_up = |machine: &&ServiceMachine| {
        use MachineState::{Exited, Frozen, Restarting, Running};
        matches!(machine.state, Running | Frozen | Restarting | Exited)
    };
    match until {
        _ if *state == RolloutState::RollingBack => Ok(false),
        WaitCondition::Started => Ok(service.wanted == 0 || (!new.is_empty() && new.iter().all(is_up))),
        WaitCondition::Healthy => match new.iter().find(|machine| machine.health == Some(Health::Unhealthy)) {
            // Fail only if no update from this `up` is in progress. During an update, its failure policy handles
            // unhealthy machines.
            Some(unhealthy)
                if before.is_none_or(|before| *before == service.rollout) || *state == RolloutState::Done =>
            {
                Err(WaitError::Unhealthy {
                    machine: unhealthy.name.clone(),
                    reason: unhealthy.reason.as_deref().unwrap_or("health check failed").to_owned(),
                })
            }
            _ => Ok(new.iter().filter(|machine| machine.ready).count() >= service.wanted as usize),
        },
        WaitCondition::Completed if service.stopped => Err(WaitError::Stopped { service: service.name.clone() }),
        // An exited machine is `ready` if it succeeded, and has a `reason` if it failed. It has neither until its exit
        // code reaches the ledger.
        WaitCondition::Completed => {
            let is_updated = before.is_some_and(|before| *before != service.rollout);
            let has_ended = |it: &&ServiceMachine| has_exited(it) || (is_updated && keeps_crashing(it));
            match new.iter().find_map(|it| Some((&it.name, it.reason.as_ref().filter(|_| has_ended(it))?))) {
                Some((failed, why)) => Err(WaitError::Exited { machine: failed.clone(), reason: why.clone() }),
                None => Ok(!new.is_empty() && new.iter().all(|machine| has_exited(machine) && machine.ready)),
            }
        }
    }
}

/// The progress of a rollout once its new machines have reached the awaited state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RolloutProgress {
    /// There was no rollout, or it has finished: no old machine serves traffic.
    Done,
    /// Old machines are being replaced.
    Running,
    /// Only new machines remain, and one is failing. The cluster will soon roll back if an earlier version exists.
    Stuck,
}

/// Whether a started machine is unready because of its own failure, as opposed to a host reboot or similar
/// interruption.
fn is_failing(machine: &ServiceMachine) -> bool {
    use MachineState::{Exited, Failed, Restarting, Running};
    let is_resuming =
        machine.state == Restarting && machine.reason.as_deref().is_some_and(fabric::model::is_host_interruption);
    !machine.ready
        && !is_resuming
        && machine.reason.is_some()
        && matches!(machine.state, Running | Restarting | Exited | Failed)
}

pub(super) fn keeps_crashing(machine: &ServiceMachine) -> bool {
    machine.state == MachineState::Restarting && is_failing(machine)
}

/// The progress of the rollout that this `up` started. `before` is the rollout state at that time.
pub(crate) fn rollout_progress(service: &ExistingService, before: Option<&Rollout>) -> RolloutProgress {
    let is_old = |machine: &ServiceMachine| machine.template != service.template && !machine.leaving;
    let has_old = service.machines.iter().any(is_old);
    let is_updated = before.is_some_and(|before| *before != service.rollout);
    match service.rollout.state {
        RolloutState::Running if has_old => RolloutProgress::Running,
        RolloutState::Running if is_updated && service.machines.iter().any(is_failing) => RolloutProgress::Stuck,
        RolloutState::Running if is_updated => RolloutProgress::Running,
        RolloutState::RollingBack => RolloutProgress::Running,
        _ => RolloutProgress::Done,
    }
}

/// Handles ports that move between services: reorders the plan so that the old owner is updated before the new one.
/// Returns the ports that will be released, or none if no such order exists. `published` lists the current `(service,
/// port)` pairs, and `removed` the services that are deleted first.
pub(crate) fn hand_over_ports(plan: &mut Plan, published: &[(String, u16)], removed: &BTreeSet<&str>) -> BTreeSet<u16> {
    let (mut freed, mut dependencies) = (BTreeSet::new(), DependencyGraph::new());
    for (name, port) in published {
        let publishes = |service: &&Service| service.machine.publish.iter().any(|own| own.host_port == *port);
        let holder = plan.services.iter().find(|service| service.name == *name);
        if holder.as_ref().map_or(!removed.contains(name.as_str()), publishes) {
            continue;
        }
        freed.insert(*port);
        if let (Some(holder), Some(next)) = (holder, plan.services.iter().find(publishes)) {
            dependencies.entry(next.key.clone()).or_default().insert(holder.key.clone());
        }
    }
    if plan.reorder(&dependencies) { freed } else { BTreeSet::new() }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;
    use smartnode_compose::LoadOptions;

    use super::*;

    fn existing_service(states: &[(MachineState, bool)]) -> ExistingService {
        let machine = |(state, ready): &(MachineState, bool)| ServiceMachine {
            name: "shop-db-1".into(),
            node: None,
            state: *state,
            ready: *ready,
            template: 1,
            leaving: false,
            health: None,
            reason: None,
            restarts: None,
            last_exit: None,
            started_ms: None,
            memory_bytes: None,
            memory_limit_bytes: None,
        };
        let ready = states.iter().filter(|(_, ready)| *ready).count() as u32;
        let machines: Vec<_> = states.iter().map(machine).collect();
        ExistingService {
            name: "shop-db".into(),
            spec: Value::Null,
            template: 1,
            rollout: Rollout { state: RolloutState::Running, since_ms: 1, reason: None },
            wanted: machines.len() as u32,
            ready,
            image_digest: String::new(),
            image_reference: None,
            machines,
            waiting: None,
            stopped: false,
        }
    }

    pub(crate) fn service(keys: &str) -> Service {
        only_service(format!("services: {{web: {{image: x, {keys}}}}}"))
    }

    /// The only service of a file.
    fn only_service(text: String) -> Service {
        let disk: BTreeMap<String, String> = [("/shop/compose.yaml".to_owned(), text)].into();
        let options = LoadOptions { cwd: "/shop".into(), ..LoadOptions::default() };
        let project = smartnode_compose::load(&disk, smartnode_compose::find_sources(&disk, options).unwrap()).unwrap();
        smartnode_compose::plan::plan(&disk, &project).unwrap().services.remove(0)
    }

    /// The stored spec of a service that was created from `desired` and then scaled manually.
    fn scaled_manually(desired: &DesiredService, replicas: u32) -> Value {
        let mut spec = desired.spec.clone();
        spec["replicas"] = replicas.into();
        spec["scaling"] = json!({ "min": 1, "max": 5, "cpu_percent": 60 });
        spec
    }

    #[test]
    fn service_is_patched_only_when_its_file_changes() {
        let from_file = |keys: &str| desired_service(&service(keys), "x").unwrap();
        let existing = scaled_manually(&from_file("environment: {A: 1, B: 2}"), 7);
        assert_eq!(service_patch(&existing, &from_file("environment: {A: 1, B: 2}")), None);
        let new = from_file("environment: {A: 1, C: 3}");
        let machine = json!({ "env": { "B": null, "C": "3" }, "labels": { CHECKSUM_LABEL: new.spec["machine"]["labels"][CHECKSUM_LABEL] } });
        assert_eq!(
            service_patch(&existing, &new),
            Some(json!({ "machine": machine })),
            "the number that was set by hand stays"
        );
        // The machine template is unchanged, so no machine is replaced.
        let scaled = from_file("environment: {A: 1, B: 2}, scale: 3");
        let changed = service_patch(&existing, &scaled).unwrap();
        assert_eq!((&changed["replicas"], changed.get("machine")), (&json!(3), None));
        assert_eq!(service_patch(&scaled_manually(&scaled, 7), &scaled), None);
    }

    #[test]
    fn service_from_0_3_is_unchanged_for_the_same_file() {
        let from_file = |keys: &str| {
            let run = "image: sh, command: [/bin/sh, -c, 'while :; do sleep 1; done'], volumes: ['papers:/papers']";
            let text = format!("name: club\nservices: {{door: {{{run}, {keys}}}}}\nvolumes: {{papers: }}\n");
            desired_service(&only_service(text), "sh").unwrap()
        };
        let desired = from_file("environment: {ROOM: 1}");
        let mut existing = scaled_manually(&desired, 7);
        existing.as_object_mut().unwrap().remove(CHECKSUM_FIELD);
        // The checksum that version 0.3 computed for this service.
        existing["machine"]["labels"][CHECKSUM_LABEL] = "47c90c7472452230".into();
        assert_eq!(service_patch(&existing, &desired), None);
        assert!(service_patch(&existing, &from_file("environment: {ROOM: 2}")).is_some());
    }

    #[test]
    fn update_ignores_health_only_on_request() {
        let update = |keys: &str| desired_service(&service(keys), "x").unwrap().spec["update"].clone();
        assert_eq!(update("scale: 1"), json!({ "monitor_ms": MONITOR_MS }));
        assert_eq!(update("x-health-gate: false")["ignore_health"], true);
        let sum = |keys: &str| desired_service(&service(keys), "x").unwrap().spec[CHECKSUM_FIELD].clone();
        assert_eq!(sum("scale: 1"), sum("x-health-gate: false"));
        assert_eq!(update("deploy: {update_config: {order: stop-first}}"), json!({ "order": "stop-first" }));
    }

    #[test]
    fn dependents_wait_for_the_required_state() {
        use MachineState::{Exited, Pending, Preparing, Restarting, Running};
        let reached = |states: &[(MachineState, bool)], until| is_condition_met(&existing_service(states), None, until);
        assert_eq!(reached(&[(Preparing, false)], WaitCondition::Started), Ok(false));
        assert_eq!(reached(&[(Running, false), (Restarting, false)], WaitCondition::Started), Ok(true));
        assert_eq!(reached(&[(Running, true), (Pending, false)], WaitCondition::Started), Ok(false));
        assert_eq!(reached(&[(Running, true), (Running, false)], WaitCondition::Healthy), Ok(false));
        assert_eq!(reached(&[(Running, true)], WaitCondition::Completed), Ok(false));
        assert_eq!(reached(&[(Exited, true)], WaitCondition::Completed), Ok(true));
        assert_eq!(reached(&[(Exited, false)], WaitCondition::Completed), Ok(false), "its exit code is on its way");
        let mut failed = existing_service(&[(Exited, false)]);
        failed.machines[0].reason = Some("exited with code 3".into());
        assert_eq!(
            is_condition_met(&failed, None, WaitCondition::Completed).unwrap_err().to_string(),
            "machine shop-db-1: exited with code 3"
        );
    }

    #[test]
    fn old_machines_do_not_satisfy_a_wait() {
        let mut service = existing_service(&[(MachineState::Exited, true)]);
        service.template = 2;
        for until in [WaitCondition::Started, WaitCondition::Healthy, WaitCondition::Completed] {
            assert_eq!(is_condition_met(&service, None, until), Ok(false));
        }
        // The update failed and was rolled back.
        (service.template, service.rollout.state) = (1, RolloutState::RolledBack);
        assert!(is_condition_met(&service, None, WaitCondition::Completed).is_err());
        assert_eq!(
            is_condition_met(&service, Some(&service.rollout), WaitCondition::Completed),
            Ok(true),
            "that was another update"
        );
    }

    #[test]
    fn unhealthy_machine_is_reported_once_the_rollout_is_done() {
        let mut service = existing_service(&[(MachineState::Running, false)]);
        (service.machines[0].health, service.machines[0].reason) = (Some(Health::Unhealthy), Some("no answer".into()));
        let expected = "machine shop-db-1 is unhealthy: no answer";
        assert_eq!(is_condition_met(&service, None, WaitCondition::Healthy).unwrap_err().to_string(), expected);
        let before = Rollout { since_ms: 0, ..service.rollout.clone() };
        assert_eq!(is_condition_met(&service, Some(&before), WaitCondition::Healthy), Ok(false), "it may be replaced");
        service.rollout.state = RolloutState::Done;
        assert_eq!(
            is_condition_met(&service, Some(&before), WaitCondition::Healthy).unwrap_err().to_string(),
            expected
        );
        assert_eq!(is_condition_met(&service, Some(&before), WaitCondition::Started), Ok(true));
    }

    #[test]
    fn rollout_is_done_when_no_old_machine_serves() {
        let mut service = existing_service(&[(MachineState::Running, true), (MachineState::Running, true)]);
        let before = Rollout { state: RolloutState::Done, since_ms: 0, reason: None };
        assert_eq!(
            rollout_progress(&service, None),
            RolloutProgress::Done,
            "a service that is new has no old machines"
        );
        assert_eq!(rollout_progress(&service, Some(&service.rollout)), RolloutProgress::Done, "it was not changed");
        assert_eq!(
            rollout_progress(&service, Some(&before)),
            RolloutProgress::Running,
            "its machines are still watched"
        );
        (service.machines[1].ready, service.machines[1].reason) = (false, Some("exited with code 3".into()));
        assert_eq!(rollout_progress(&service, Some(&before)), RolloutProgress::Stuck);
        service.machines[1].state = MachineState::Restarting;
        service.machines[1].reason = Some(fabric::reason!(HostShutDown).to_string());
        assert_eq!(rollout_progress(&service, Some(&before)), RolloutProgress::Running, "a reboot is not a crash");
        service.template = 2;
        service.machines[0].template = 2;
        assert_eq!(rollout_progress(&service, Some(&before)), RolloutProgress::Running);
        service.machines[1].leaving = true;
        service.rollout.state = RolloutState::Done;
        assert_eq!(rollout_progress(&service, Some(&before)), RolloutProgress::Done);
    }

    #[test]
    fn port_is_taken_over_after_it_is_released() {
        let text =
            "services: {a: {image: x, ports: ['80:80']}, b: {image: x}, c: {image: x, ports: ['81:81', '82:82']}}";
        let disk: BTreeMap<String, String> = [("/shop/compose.yaml".to_owned(), text.to_owned())].into();
        let options = LoadOptions { cwd: "/shop".into(), ..LoadOptions::default() };
        let project = smartnode_compose::load(&disk, smartnode_compose::find_sources(&disk, options).unwrap()).unwrap();
        let mut plan = smartnode_compose::plan::plan(&disk, &project).unwrap();
        let named = |(name, port): (&str, u16)| (name.to_owned(), port);
        let published = [("shop-b", 80), ("shop-c", 81), ("shop-gone", 82)].map(named);
        assert_eq!(hand_over_ports(&mut plan, &published, &BTreeSet::new()), BTreeSet::from([80]));
        assert_eq!(plan.services.iter().map(|service| service.key.as_str()).collect::<Vec<_>>(), ["b", "a", "c"]);
        let removed = BTreeSet::from(["shop-gone"]);
        assert_eq!(hand_over_ports(&mut plan, &published, &removed), BTreeSet::from([80, 82]));
        let swapped = [("shop-c", 80), ("shop-a", 81)].map(named);
        assert_eq!(hand_over_ports(&mut plan, &swapped, &removed), BTreeSet::new(), "each would wait for the other");
    }
}

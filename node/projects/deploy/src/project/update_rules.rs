//! The update policy that a service gets from its role in the project. Does no I/O.
//!
//! These settings accompany a write and never cause one, so a project of smartnode 0.5 stays unchanged until its file
//! changes.

use fabric::limits::LABELS_MAX;
use fabric::model::{NO_DOWNGRADE_LABEL, ONE_SHOT_LABEL, VolumeMount};
use serde_json::Value;
use smartnode_api_types::types::MachineState;
use smartnode_compose::plan::Service;

use super::deadline::ready_within_ms;
use crate::existing_service::ExistingService;

/// A store of single files does not count: most hold only configuration, which must not prevent a rollback.
pub(super) fn writes_volumes(mounts: &[String]) -> bool {
    mounts.iter().filter_map(|mount| VolumeMount::parse(mount)).any(|mount| !mount.read_only && !mount.is_file_store())
}

/// Whether an older image could find data that a newer one has converted, and the file does not accept that.
pub(super) fn refuses_downgrade(service: &Service) -> bool {
    writes_volumes(&service.machine.volumes) && service.has_health_gate && service.update.on_failure.is_none()
}

/// Whether a service takes part in the automatic rollback of its project.
pub(super) fn rolls_back(service: &Service) -> bool {
    service.has_health_gate && service.update.on_failure.as_deref().is_none_or(|action| action == "rollback")
}

/// Marks the services that nothing waits for, but that have run to completion before.
pub(super) fn detect_one_shots(planned: &mut [Service], existing: &[ExistingService]) {
    for service in planned.iter_mut().filter(|service| service.has_health_gate) {
        let Some(existing) = existing.iter().find(|existing| existing.name == service.name) else { continue };
        let (machine, machines) = (&service.machine, &existing.machines);
        let has_completed =
            !machines.is_empty() && machines.iter().all(|it| it.state == MachineState::Exited && it.ready);
        let may_be_job = machine.restart == "never" && machine.publish.is_empty() && machine.domains.is_empty();
        service.is_one_shot |= may_be_job && (has_completed || existing.has_one_shot_label());
    }
}

/// Completes the spec of a new service, or the patch of one with the spec `current`. `has_new_image` refers to the
/// service's last good template.
pub(super) fn apply(spec: &mut Value, current: &Value, service: &Service, has_new_image: bool) {
    let labels = &current["machine"]["labels"];
    let has_label = |label: &str| labels[label] == "true" && !service.machine.labels.contains_key(label);
    let (config, update) = (&service.update, &mut spec["update"]);
    if update.is_null() {
        *update = Value::Object(Default::default());
    }
    let ignores_health = !service.has_health_gate && !service.heeds_health;
    if !current.is_null() && ignores_health != (current["update"]["ignore_health"] == true) {
        update["ignore_health"] = ignores_health.into();
        ready_within_ms(&service.machine.health).into_iter().for_each(|it| update["ready_within_ms"] = it.into());
    }
    if service.is_one_shot {
        // Two runs must not overlap, and a rollback would run the old migration on the new schema.
        update["order"] = "stop-first".into();
        update["on_failure"] = config.on_failure.as_deref().unwrap_or("continue").into();
    } else if has_label(ONE_SHOT_LABEL) {
        (update["order"], update["on_failure"]) = (config.order.clone().into(), config.on_failure.clone().into());
    }
    // A changed label replaces the machines.
    if spec.get("machine").is_none() && !has_new_image {
        return;
    }
    // Two more labels are those of the service and of the checksum.
    let has_space = service.machine.labels.len() + 2 < LABELS_MAX;
    if (service.is_one_shot && has_space) || has_label(ONE_SHOT_LABEL) {
        // The lease ends a run on an isolated node before another node takes it over.
        spec["machine"]["exclusive"] = service.is_one_shot.into();
    }
    if service.is_one_shot && has_space && !current.is_null() {
        // Only a first run is retried by default, since its database may still be starting.
        let policy = if service.has_restart_policy { service.machine.restart.as_str() } else { "never" };
        spec["machine"]["restart"] = policy.into();
    } else if has_label(ONE_SHOT_LABEL) {
        spec["machine"]["restart"] = service.machine.restart.as_str().into();
    }
    let keeps_image =
        refuses_downgrade(service) && !service.is_one_shot && (has_new_image || has_label(NO_DOWNGRADE_LABEL));
    for (label, is_set) in [(ONE_SHOT_LABEL, service.is_one_shot), (NO_DOWNGRADE_LABEL, keeps_image)] {
        if is_set && has_space {
            spec["machine"]["labels"][label] = "true".into();
        } else if has_label(label) {
            spec["machine"]["labels"][label] = Value::Null;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::steps::tests::service;
    use super::*;

    fn patch(update: Value, service: &Service, has_new_image: bool) -> Value {
        let mut spec = json!({});
        apply(&mut spec, &json!({ "update": update }), service, has_new_image);
        spec
    }

    #[test]
    fn service_of_0_5_gets_the_health_gate_unless_it_opts_out() {
        let update = |keys| patch(json!({ "ignore_health": true }), &service(keys), true)["update"].clone();
        assert_eq!(update("scale: 1"), json!({ "ignore_health": false }));
        assert_eq!(update("x-health-gate: false"), json!({}));
    }

    #[test]
    fn only_a_stateful_service_keeps_its_new_image() {
        let keeps = |keys| patch(json!({}), &service(keys), true)["machine"]["labels"][NO_DOWNGRADE_LABEL] == "true";
        assert!(keeps("volumes: [/data]") && !keeps("scale: 1"));
        assert!(!keeps("volumes: [/data], deploy: {update_config: {failure_action: rollback}}"));
    }

    #[test]
    fn one_shot_label_alone_does_not_rerun_a_migration() {
        let migration = Service { is_one_shot: true, ..service("scale: 1") };
        let update = json!({ "order": "stop-first", "on_failure": "continue" });
        assert_eq!(patch(json!({}), &migration, false), json!({ "update": update }));
        assert_eq!(patch(json!({}), &migration, true)["machine"]["labels"][ONE_SHOT_LABEL], "true");
        assert_eq!(patch(json!({}), &migration, true)["machine"]["exclusive"], true);
    }
}

//! Turns a direct change of a project's service into a project version.

use fabric::limits::LABELS_MAX;
use fabric::model::{NO_DOWNGRADE_LABEL, OnFailure, RolloutState, ServiceRecord, ServiceSpec};
use raft_store::state::{DeploymentRecord, MONITOR_KIND};
use serde_json::Value;
use smartnode_api_types::types::DeploymentPlan;

use super::history::{History, PinnedImage, Resolved};
use super::merge::edits_between;
use super::update_rules::{refuses_downgrade, writes_volumes};
use super::view::{last_deployed, planned_services, unverified_version};
use crate::context::GoodTemplate;
use crate::monitor::{Monitor, Undo, Watched};
use crate::request::{DeploymentRequest, PreparedDeployment, running_monitor};

/// Gives an update the health gate and the downgrade protection of the project's file. A service lacks them until `up`
/// has updated it.
pub(crate) fn apply_file_rules(
    record: &DeploymentRecord,
    before: &ServiceRecord,
    spec: &mut ServiceSpec,
    has_new_image: bool,
) {
    let planned = last_deployed(record).map(|version| planned_services(&record.key.name, version)).unwrap_or_default();
    let Some(service) = planned.iter().find(|it| it.name == before.name.as_str() && !it.is_one_shot) else { return };
    if service.has_health_gate && before.spec.options.ignores_health {
        spec.options.ignores_health = false;
    }
    let mut service = service.clone();
    service.machine.volumes.clone_from(&spec.machine.options.volumes);
    if has_new_image && refuses_downgrade(&service) && spec.machine.labels.len() < LABELS_MAX {
        spec.machine.labels.insert(NO_DOWNGRADE_LABEL.to_owned(), "true".to_owned());
    }
}

/// `before` is the service before the change, `specs` are its old and new machine spec, and `services` are all of the
/// project's. Returns `None` if the project has no version.
pub(crate) fn prepare_manual_version(
    record: &DeploymentRecord,
    before: &ServiceRecord,
    specs: (&Value, &Value),
    services: &[ServiceRecord],
    image_reference: impl Fn(&ServiceRecord) -> Option<String>,
) -> Option<PreparedDeployment> {
    let (last, name) = (record.versions.last()?, before.name.to_string());
    let base = last_deployed(record).unwrap_or(last);
    let release = History::of(std::slice::from_ref(base)).0.pop()?;
    let image = |it: &ServiceRecord| PinnedImage {
        name: it.spec.machine.image.to_string(),
        digest: it.image.to_string(),
        reference: image_reference(it),
    };
    let mut resolved = Resolved {
        restores: None,
        replaces_healthy: unverified_version(record).filter(|_| before.last_good_template == Some(before.template)),
        images: services.iter().map(|service| (service.name.to_string(), image(service))).collect(),
        ..release.resolved.unwrap_or_default()
    };
    resolved.edits.entry(name.clone()).or_default().extend(edits_between(specs.0, specs.1));
    resolved.edits.retain(|_, edits| !edits.is_empty());

    let version = last.number + 1;
    let mut monitor = Monitor {
        subject: format!("version {version} of project {}", record.key.name),
        previous: Some(base.number),
        ..Monitor::default()
    };
    let after = services.iter().find(|service| service.name == before.name)?;
    if !after.spec.options.ignores_health {
        // A failure must not undo a rollback.
        let reverts = after.spec.update.on_failure == OnFailure::RollBack && after.template > before.template;
        // A version can succeed before the rollouts of its services have ended.
        let verified = (last.succeeded && before.rollout.state == RolloutState::Running)
            .then(|| GoodTemplate { number: before.template, image_digest: before.image.to_string() });
        let good = verified.or_else(|| GoodTemplate::of(before));
        let good_template = good.as_ref().map(|good| good.number);
        monitor.services.push(Watched { name: name.clone(), is_updated: true, reverts, good_template });
        if good.is_some() && reverts {
            let downgrade_command = writes_volumes(&after.spec.machine.options.volumes)
                .then(|| format!("smartnode service rollback {name}"));
            monitor.undo.push(Undo {
                service: name.clone(),
                good,
                downgrade_command,
                scale: None,
                secrets: after.spec.machine.options.secrets.clone(),
            });
        }
    }
    if let Some(earlier) = running_monitor(record) {
        monitor.inherit(&earlier);
    }
    let spec = [&base.spec[..release.spec_bytes as usize], &resolved.pack()].concat();
    let request = DeploymentRequest::Monitor(monitor);
    Some(PreparedDeployment {
        version,
        spec,
        ..PreparedDeployment::new(MONITOR_KIND, request, DeploymentPlan::default())
    })
}

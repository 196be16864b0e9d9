//! Turns a direct change of a project's service into a project version.

use fabric::model::{OnFailure, ServiceRecord};
use raft_store::state::{DeploymentRecord, MONITOR_KIND};
use serde_json::Value;
use smartnode_api_types::types::DeploymentPlan;

use super::history::{History, PinnedImage, Resolved};
use super::merge::edits_between;
use super::update_rules::writes_volumes;
use super::view::{last_deployed, unverified_version};
use crate::context::GoodTemplate;
use crate::monitor::{Monitor, Undo, Watched};
use crate::request::{DeploymentRequest, PreparedDeployment, running_monitor};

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
        monitor.services.push(Watched { name: name.clone(), is_updated: true, reverts });
        if let good @ Some(_) = GoodTemplate::of(before).filter(|_| reverts) {
            let downgrade_command = writes_volumes(&after.spec.machine.options.volumes)
                .then(|| format!("smartnode service rollback {name}"));
            monitor.undo.push(Undo { service: name.clone(), good, downgrade_command, scale: None });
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

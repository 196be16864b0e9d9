//! Finds deployed services that were changed or deleted at their site.
//!
//! Such a change may be newer than the original, so it is only reported. The next rollout overwrites it.

use std::collections::BTreeMap;

use fabric::model::Name;
use raft_store::command::{SITE_ORIGIN_LABEL, SiteTarget};
use raft_store::policies::sites::SPARE_JOB_LABEL;
use serde::Deserialize;
use smartnode_api_types::backend::Result;
use smartnode_api_types::ops;
use smartnode_api_types::types::{MachineSpec, ServiceSpec, parse_name};

use super::plan::{Deployment, Version};
use crate::handle::Sites;
use crate::remote::{Remote, from_json};
use crate::traffic::{EXPORT_LABEL, proxy_command};

/// The first difference at each site.
#[derive(Debug, Default)]
pub(super) struct Drift(BTreeMap<Name, String>);

impl Drift {
    /// The sites that an earlier leader has reported.
    pub(super) fn from_watermark(watermark: u64, targets: &[SiteTarget]) -> Self {
        let differing = targets.iter().zip(0..).filter(|(_, index)| has_drifted(watermark, *index));
        Drift(differing.map(|(target, _)| (target.site.clone(), "a service was changed".to_owned())).collect())
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.0.first_key_value().map(|(site, difference)| format!("at {site}: {difference}"))
    }

    /// For the deployment's status: one bit for each target that differs.
    pub(super) fn watermark(&self, targets: &[SiteTarget]) -> u64 {
        let differing = targets.iter().zip(0..u64::BITS).filter(|(target, _)| self.0.contains_key(&target.site));
        differing.map(|(_, index)| 1 << index).sum()
    }
}

/// Reads a [`Drift::watermark`].
pub(crate) fn has_drifted(watermark: u64, target_index: u32) -> bool {
    watermark.checked_shr(target_index).is_some_and(|bits| bits & 1 == 1)
}

/// The part of a service that a rollout sets.
#[derive(Debug, Clone, Deserialize)]
struct Deployed {
    spec: ServiceSpec,
    image_digest: String,
    #[serde(default)]
    stopped: bool,
}

/// A template without the names and addresses that each site chooses.
fn portable(mut template: MachineSpec) -> MachineSpec {
    (template.image, template.node) = (String::new(), None);
    template.labels.remove(SITE_ORIGIN_LABEL);
    template.labels.remove(SPARE_JOB_LABEL);
    template.secrets.values_mut().for_each(String::clear);
    template.networks.iter_mut().for_each(|attachment| attachment.addresses.clear());
    template
}

/// Names the difference between a service and its copy, ignoring secret values. `replicas` overrides the original's.
fn difference(original: &Deployed, copy: &Deployed, replicas: Option<u32>) -> Option<&'static str> {
    let scaling = original.spec.scaling.as_ref().filter(|_| replicas.is_none());
    let is_changed = portable(copy.spec.machine.clone()) != portable(original.spec.machine.clone())
        || copy.spec.scaling.as_ref() != scaling
        || (&copy.spec.update, &copy.spec.share) != (&original.spec.update, &original.spec.share)
        || (&copy.spec.job, copy.spec.every_node) != (&original.spec.job, original.spec.every_node);
    let fixed_replicas = replicas.or(original.spec.scaling.is_none().then_some(original.spec.replicas));
    if is_changed || copy.image_digest != original.image_digest {
        Some("changed")
    } else if copy.stopped != original.stopped {
        Some(if copy.stopped { "stopped" } else { "started" })
    } else {
        fixed_replicas.filter(|replicas| *replicas != copy.spec.replicas).map(|_| "scaled")
    }
}

/// Names the difference between the proxy of an export and what its rollout has created.
fn proxy_difference(proxy: &Deployed, export: &str, ports: &[u16]) -> Option<&'static str> {
    let machine = &proxy.spec.machine;
    let is_ours = machine.labels.get(EXPORT_LABEL).is_some_and(|name| name == export);
    if !is_ours || machine.command != proxy_command(ports.iter().copied()) {
        return Some("changed");
    }
    (proxy.stopped || proxy.spec.replicas == 0).then_some("stopped")
}

impl Remote<'_> {
    async fn compare_export(&self, deployment: &Deployment, ports: &[u16]) -> Result<Option<String>> {
        let alias = deployment.record.alias.clone().map_or_else(|| parse_name("name", &deployment.name), Ok)?;
        let difference = match self.find(self.at(ops::GetService::at, &alias)).await? {
            Some(proxy) => proxy_difference(&from_json(proxy)?, &deployment.name, ports),
            None => Some("deleted"),
        };
        Ok(difference.map(|difference| format!("proxy service {alias} was {difference}")))
    }

    async fn compare_service(&self, name: &Name, version: &Version) -> Result<Option<&'static str>> {
        let get = self.at(ops::GetService::at, name);
        let mut original: Deployed = self.read_local(get.clone()).await?;
        let is_spare = version.has_spare_jobs && original.spec.job.is_some();
        original.stopped |= is_spare;
        // A spare job that the site could not stop was deleted there.
        let Some(copy) = self.find(get).await? else { return Ok((!is_spare).then_some("deleted")) };
        let copy: Deployed = from_json(copy)?;
        if let Some(difference) = difference(&original, &copy, version.replicas) {
            return Ok(Some(difference));
        }
        // Both have the same paths.
        for (own, theirs) in original.spec.machine.secrets.values().zip(copy.spec.machine.secrets.values()) {
            if !self.has_secret(theirs, &self.local_secret(own)?.1).await? {
                return Ok(Some("changed"));
            }
        }
        Ok(None)
    }

    async fn compare_version(&self, deployment: &Deployment, version: &Version) -> Result<Option<String>> {
        if !version.ports.is_empty() {
            return self.compare_export(deployment, &version.ports).await;
        }
        for name in &version.services {
            if let Some(difference) = self.compare_service(name, version).await? {
                return Ok(Some(format!("service {name} was {difference}")));
            }
        }
        Ok(None)
    }
}

impl Sites {
    /// Updates `drift` for the sites that have received the current version. One that cannot be compared keeps its entry.
    pub(super) async fn compare_sites(&self, deployment: &Deployment, drift: &mut Drift) {
        let mut before = std::mem::take(&mut drift.0);
        for target in deployment.record.targets.iter().filter(|target| target.error.is_none()) {
            let deployed = || {
                Some(self.read(|state| deployment.version(state, target))).filter(|it| target.version == Some(it.id))
            };
            let Some(version) = deployed() else { continue };
            let remote = Remote { sites: self, site: target.site.as_str(), tenant: &deployment.tenant };
            let found =
                remote.compare_version(deployment, &version).await.unwrap_or_else(|_| before.remove(&target.site));
            // The original may have changed during the comparison.
            drift.0.extend(found.filter(|_| deployed().is_some()).map(|text| (target.site.clone(), text)));
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_store::command::TargetMode;
    use serde_json::{Value, json};

    use super::*;

    fn service(machine: Value) -> Deployed {
        from_json(json!({ "spec": { "machine": machine, "replicas": 2 }, "image_digest": "0a" })).unwrap()
    }

    #[test]
    fn aliases_and_the_origin_label_are_no_difference() {
        let original = service(json!({ "image": "app", "secrets": { "/key": "key@3" }, "node": "n1" }));
        let labels = json!({ SITE_ORIGIN_LABEL: "fra" });
        let copy =
            service(json!({ "image": "app-from-fra", "secrets": { "/key": "key-from-fra@1" }, "labels": labels }));
        assert_eq!(difference(&original, &copy, None), None);
    }

    #[test]
    fn each_kind_of_change_is_named() {
        let original = service(json!({ "image": "app" }));
        let compare = |copy: Deployed, replicas| difference(&original, &copy, replicas);
        assert_eq!(compare(service(json!({ "image": "app", "env": { "A": "1" } })), None), Some("changed"));
        assert_eq!(compare(Deployed { image_digest: "0b".into(), ..original.clone() }, None), Some("changed"));
        assert_eq!(compare(Deployed { stopped: true, ..original.clone() }, None), Some("stopped"));
        assert_eq!([1, 2].map(|replicas| compare(original.clone(), Some(replicas))), [Some("scaled"), None]);
        let mut slower = original.clone();
        slower.spec.update.monitor_ms += 1;
        assert_eq!(compare(slower, None), Some("changed"));
    }

    #[test]
    fn proxy_differs_if_it_no_longer_forwards_the_export() {
        let labels = json!({ EXPORT_LABEL: "db" });
        let proxy = service(json!({ "image": "site-proxy", "command": ["site-proxy", "80"], "labels": labels }));
        assert_eq!([80, 81].map(|port| proxy_difference(&proxy, "db", &[port])), [None, Some("changed")]);
        assert_eq!(proxy_difference(&proxy, "other", &[80]), Some("changed"));
        assert_eq!(proxy_difference(&Deployed { stopped: true, ..proxy }, "db", &[80]), Some("stopped"));
    }

    #[test]
    fn watermark_marks_the_targets_that_differ() {
        let target = |site: &str| SiteTarget {
            site: site.parse().unwrap(),
            mode: TargetMode::Copy,
            version: None,
            error: None,
            replicas: 0,
        };
        let drift = Drift([("lon".parse().unwrap(), "service web was deleted".to_owned())].into());
        let watermark = drift.watermark(&["ams", "lon", "par"].map(target));
        assert!(Drift::from_watermark(watermark, &["ams", "lon"].map(target)).0.keys().eq(drift.0.keys()));
        assert_eq!([0, 1, 2, 64].map(|index| has_drifted(watermark, index)), [false, true, false, false]);
    }
}

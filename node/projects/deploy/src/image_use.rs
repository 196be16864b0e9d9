//! Reports the images that projects and apps need, so that they are not pruned.

use std::collections::BTreeSet;

use fabric::model::Name;
use raft_store::command::DeploymentKind;
use raft_store::state::{DeploymentRecord, State};
use smartnode_api_types::types::{APP_LABEL, BUILDER_IMAGE, GIT_IMAGE};
use smartnode_compose::plan::names::sanitize;
use smartnode_images::{DeployedImages, parse_reference};

use crate::app::parse_version;
use crate::deployer::Deployer;
use crate::encoding::unpack;
use crate::project::{ProjectSpec, view};

/// The names, digests and full references of the images in a project's versions. `None` if a version cannot be read.
fn images_of_versions(record: &DeploymentRecord) -> Option<BTreeSet<String>> {
    let mut images = BTreeSet::new();
    for version in &record.versions {
        let ProjectSpec { source, images: overrides, folders, .. } = unpack(&version.spec).ok()?;
        let mut named: Vec<String> = overrides.into_values().chain(view::image_names_and_digests(version)).collect();
        images.extend(folders.into_values().map(|folder| folder.image));
        let services = source.compose.as_object()?.get("services").and_then(|services| services.as_object());
        for (key, service) in services.into_iter().flatten() {
            named.extend(service["image"].as_str().map(str::to_owned));
            named.extend(service.get("build").map(|_| sanitize(&format!("{}-{key}", record.key.name))));
        }
        for name in named {
            images.extend(parse_reference(&name).ok().map(|reference| reference.to_string()));
            images.insert(name);
        }
    }
    Some(images)
}

impl Deployer {
    /// The images in all versions of a tenant's projects. Versions are decoded only after a project has changed.
    fn project_images(&self, state: &State, tenant: &Name) -> Option<BTreeSet<String>> {
        let mut cache = self.project_images.lock();
        if cache.len() > 2 * state.deployments.len() {
            let current: BTreeSet<u64> = state.deployments.values().map(|record| record.revision).collect();
            cache.retain(|revision, _| current.contains(revision));
        }
        let mut all = BTreeSet::new();
        for record in state.deployments_of(tenant).filter(|record| !record.versions.is_empty()) {
            all.append(&mut cache.entry(record.revision).or_insert_with(|| images_of_versions(record)).clone()?);
        }
        Some(all)
    }
}

impl DeployedImages for Deployer {
    fn deployed_images(&self, state: &State, tenant: &Name) -> Option<BTreeSet<Name>> {
        let named = self.project_images(state, tenant)?;
        let apps = state.services_of(tenant).filter(|service| service.spec.machine.labels.contains_key(APP_LABEL));
        let mut apps: Vec<&str> = apps.map(|service| service.name.as_str()).collect();
        let mut running_since = u64::MAX;
        for record in state.deployments_of(tenant).filter(|record| record.running().is_some()) {
            running_since = running_since.min(record.revision);
            apps.extend((record.key.kind == DeploymentKind::App).then_some(record.key.name.as_str()));
        }
        let mut needed = BTreeSet::new();
        for image in state.images_of(tenant) {
            let (name, reference) = (image.name.as_str(), image.source.reference.as_str());
            // A running deployment packs images of its own, such as one for the machine that fills a volume.
            let is_just_packed = reference.is_empty() && image.revision > running_since;
            let is_app_version = apps.iter().any(|app| parse_version(app, name).is_some());
            let is_engine = crate::engines::version_of(name).is_some() || [BUILDER_IMAGE, GIT_IMAGE].contains(&name);
            // A restore and a standby store the image of an earlier version under such a name.
            let is_alias = name.contains("-from-") && named.contains(&image.digest.to_string());
            if is_just_packed
                || is_app_version
                || crate::app::record_owner(name).is_some()
                || is_engine
                || is_alias
                || named.contains(name)
                || named.contains(reference)
            {
                needed.insert(image.name.clone());
            }
        }
        Some(needed)
    }
}

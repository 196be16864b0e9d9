//! Derives the field hashes that smartnode 0.5 did not record, so that manual changes survive an upgrade. Does no I/O.

use std::collections::BTreeMap;

use raft_store::state::ProjectVersion;
use smartnode_compose::plan::{Plan, Service};

use super::images::Images;
use super::merge::{FieldHashes, hash_fields};
use super::view::planned_services;
use crate::encoding::split_packed;
use crate::existing_service::ExistingService;

/// The fields whose deployed value follows from the stored file. The file replaces all others, as in 0.5.
const FIELDS: [&str; 7] =
    ["burst_cpu_millis", "burst_memory_bytes", "command", "cpu_millis", "env", "image", "memory_bytes"];

fn is_derived(path: &str) -> bool {
    FIELDS.contains(&path.split_once('/').map_or(path, |(field, _)| field))
}

/// By service name.
pub(super) fn derive(
    versions: &[ProjectVersion],
    plan: &Plan,
    images: &Images,
    existing: &[ExistingService],
) -> BTreeMap<String, FieldHashes> {
    let legacy = versions.iter().rfind(|version| version.succeeded && split_packed(&version.spec).1.is_empty());
    let hashes = |mut old: Service| {
        let new = plan.services.iter().find(|it| it.name == old.name)?;
        let has_same_image =
            old.machine.image == new.machine.image && plan.builds.iter().all(|it| it.service != new.key);
        old.machine.image =
            images.get(&new.key).filter(|_| has_same_image).map(|it| it.name.clone()).unwrap_or_default();
        let mut hashes = hash_fields(&existing.iter().find(|it| it.name == old.name)?.spec["machine"]);
        hashes.retain(|path, _| !is_derived(path));
        hashes.extend(
            hash_fields(&serde_json::to_value(&old.machine).ok()?).into_iter().filter(|(path, _)| is_derived(path)),
        );
        Some((old.name, hashes))
    };
    legacy.into_iter().flat_map(|version| planned_services(&plan.project, version)).filter_map(hashes).collect()
}

//! Adapts project versions to another project name or cluster. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Digest;
use fabric::model::Name;
use raft_store::state::{DeploymentRecord, ProjectVersion, State};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_compose::plan::WaitCondition;
use smartnode_compose::plan::names::{fnv1a, sanitize};

use super::history::Resolved;
use super::spec::{ProjectSpec, UNKNOWN_VERSION};
use super::view::{last_deployed, planned_services, unverified_version, was_deployed};
use crate::encoding::{pack, split_packed, unpack};

/// Translates the version of a secret to its number at the destination.
pub type SecretMapping<'a> = &'a (dyn Fn(&str, u64) -> Option<u64> + Sync);

/// A project version outside the ledger. This is a stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedVersion {
    pub number: u64,
    #[serde(with = "base64_bytes")]
    spec: Vec<u8>,
    pub succeeded: bool,
}

/// Serializes bytes as Base64 text.
pub mod base64_bytes {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl From<ProjectVersion> for ExportedVersion {
    fn from(ProjectVersion { number, spec, succeeded, .. }: ProjectVersion) -> Self {
        ExportedVersion { number, spec, succeeded }
    }
}

impl From<ExportedVersion> for ProjectVersion {
    fn from(ExportedVersion { number, spec, succeeded }: ExportedVersion) -> Self {
        ProjectVersion { number, spec, succeeded, created_by: String::new(), created_ms: 0 }
    }
}

/// The facts that follow a version's spec. Old versions have none.
fn facts_of(spec: &[u8]) -> Result<Resolved> {
    let facts = split_packed(spec).1;
    if facts.is_empty() { Ok(Resolved::default()) } else { unpack(facts) }
}

/// The needs of a project's deployed version.
#[derive(Debug, Default)]
pub struct ProjectNeeds {
    /// The services in their starting order, each with those that must be ready first.
    pub services: Vec<(String, Vec<String>)>,
    pub images: Vec<(String, Digest)>,
    pub secrets: Vec<String>,
}

impl ProjectNeeds {
    /// # Errors
    /// Fails if this node cannot decode the version.
    pub fn of(record: &DeploymentRecord) -> Result<Self> {
        let Some(version) = last_deployed(record).or(record.versions.last()) else { return Ok(Self::default()) };
        let planned = planned_services(&record.key.name, version);
        let name_of = |key: &String| planned.iter().find(|it| it.key == *key).map(|it| it.name.clone());
        let services = planned.iter().map(|service| {
            let awaited = service.after.iter().filter(|(_, condition)| **condition != WaitCondition::Started);
            (service.name.clone(), awaited.filter_map(|(key, _)| name_of(key)).collect())
        });
        let resolved = facts_of(&version.spec)?;
        let images = resolved.images.into_values().filter_map(|image| Some((image.name, image.digest.parse().ok()?)));
        let secrets = unpack::<ProjectSpec>(&version.spec)?.secrets.into_keys().collect();
        Ok(ProjectNeeds { services: services.collect(), images: images.collect(), secrets })
    }
}

/// The stored images and secret values with which a project can roll back, including those of its current version.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RollbackNeeds {
    /// The images that no registry has, newest first. Several may have had the same name.
    pub images: Vec<(String, Digest)>,
    /// Secret names and versions.
    pub secrets: BTreeSet<(Name, u64)>,
}

impl RollbackNeeds {
    /// Skips the versions that have failed, and the content that `state` no longer has.
    ///
    /// # Errors
    /// Fails if this node cannot decode a version.
    pub fn of(state: &State, record: &DeploymentRecord) -> Result<Self> {
        let (tenant, mut needs) = (&record.key.tenant, Self::default());
        let templates = state.services_of(tenant).flat_map(|it| it.history.iter().map(|it| it.image).chain([it.image]));
        let mut stored: BTreeSet<Digest> = templates.chain(state.images_of(tenant).map(|it| it.digest)).collect();
        for image in state.images_of(tenant).filter(|it| it.source.pulled && !it.source.reference.is_empty()) {
            stored.remove(&image.digest);
        }
        let mut healthy = BTreeSet::<u64>::new();
        for version in &record.versions {
            healthy.extend(facts_of(&version.spec)?.replaces_healthy);
        }
        for version in
            record.versions.iter().rev().filter(|it| was_deployed(record, it) || healthy.contains(&it.number))
        {
            let facts = facts_of(&version.spec)?;
            let images = facts.images.into_values().filter_map(|it| Some((it.name, it.digest.parse::<Digest>().ok()?)));
            let spec = unpack::<ProjectSpec>(&version.spec)?;
            let folders = spec.folders.into_values().filter_map(|folder| {
                let digest = state.images.get(&(tenant.clone(), folder.image.parse::<Name>().ok()?))?.digest;
                Some((folder.image, digest))
            });
            for image in images.chain(folders).filter(|(_, digest)| stored.contains(digest)) {
                if !needs.images.contains(&image) {
                    needs.images.push(image);
                }
            }
            for (name, number) in spec.secrets {
                let Some(secret) = name.parse::<Name>().ok().and_then(|name| state.secret(tenant, &name)) else {
                    continue;
                };
                // Without its own value, a rollback uses the current one.
                let is_stored = secret.versions.iter().any(|it| it.number == number);
                needs.secrets.insert((secret.name.clone(), if is_stored { number } else { secret.version() }));
            }
        }
        Ok(needs)
    }
}

/// The new name of a project and of its resources.
pub struct ProjectRename<'a> {
    pub from: &'a str,
    pub to: &'a str,
    /// Takes a section of the compose file, such as `volumes`, and a cluster name. `None` keeps the name.
    pub resource: &'a dyn Fn(&str, &str) -> Option<String>,
}

impl ProjectRename<'_> {
    /// The name that the compose file gives a resource. `up` compares it with the claim on a volume.
    pub fn source(&self, section: &str, name: &str) -> Option<String> {
        let renamed = (self.resource)(section, &sanitize(name))?;
        let default = name.strip_prefix(self.from).filter(|rest| rest.starts_with('_'));
        let default = default.map(|rest| format!("{}{rest}", self.to));
        Some(default.filter(|default| sanitize(default) == renamed).unwrap_or(renamed))
    }

    fn apply(&self, spec: &mut ProjectSpec, resolved: &Resolved) {
        let Some(file) = spec.source.compose.as_object_mut() else { return };
        file.insert("name".into(), self.to.into());
        for section in ["networks", "volumes", "secrets"] {
            for declared in entries(file.get_mut(section)).map(|(_, declared)| declared) {
                if let Some(name) = declared["name"].as_str().and_then(|name| self.source(section, name)) {
                    declared["name"] = name.into();
                }
            }
        }
        for (key, service) in entries(file.get_mut("services")) {
            let Some(service) = service.as_object_mut() else { continue };
            service.retain(|field, _| !["ports", "x-domains"].contains(&field.as_str()));
            if let Some(labels) = service.get_mut("labels").and_then(Value::as_object_mut) {
                labels.remove("domain");
            }
            // A built image is named after the project, and keeps that name.
            if let Some(image) = resolved.images.get(&sanitize(&format!("{}-{key}", self.from)))
                && service.contains_key("build")
            {
                spec.images.insert(key.clone(), image.name.clone());
            }
        }
        let rename = |(name, version): (String, u64)| ((self.resource)("secrets", &name).unwrap_or(name), version);
        spec.secrets = std::mem::take(&mut spec.secrets).into_iter().map(rename).collect();
        spec.file_secrets = std::mem::take(&mut spec.file_secrets).into_iter().map(rename).collect();
        spec.original = None;
    }
}

fn entries(section: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    section.and_then(Value::as_object_mut).into_iter().flatten()
}

impl ExportedVersion {
    /// A project's versions, oldest first. One that runs and awaits its result counts as succeeded, since no monitor
    /// decides that at the destination.
    pub fn all_of(record: &DeploymentRecord) -> Vec<Self> {
        let running = unverified_version(record);
        let export = |version: &ProjectVersion| {
            let succeeded = version.succeeded || running == Some(version.number);
            Self { succeeded, ..version.clone().into() }
        };
        record.versions.iter().map(export).collect()
    }

    /// This version for another project, without domains and published ports.
    pub fn renamed(&self, rename: &ProjectRename<'_>) -> Result<Self> {
        let mut spec: ProjectSpec = unpack(&self.spec)?;
        let resolved = facts_of(&self.spec)?;
        rename.apply(&mut spec, &resolved);
        // The recorded fields belong to checksums that include the old names.
        let images = resolved.images.into_iter().map(|(name, image)| {
            let key = name.strip_prefix(&sanitize(rename.from)).unwrap_or(&name);
            (sanitize(&format!("{}{key}", rename.to)), image)
        });
        let mut resolved =
            Resolved { images: images.collect(), undeployed: resolved.undeployed, ..Resolved::default() };
        Ok(ExportedVersion { spec: [pack(&spec), resolved.pack()].concat(), ..*self })
    }

    /// This version with the secret versions of its destination.
    pub(crate) fn with_secrets(&self, mapping: SecretMapping<'_>) -> Result<ProjectVersion> {
        let mut spec: ProjectSpec = unpack(&self.spec)?;
        let hash = |name: &str, version: u64| fnv1a(&Value::from(format!("{name}@{version}")).to_string());
        let mut hashes = BTreeMap::new();
        for (name, version) in spec.secrets.iter_mut().chain(&mut spec.file_secrets) {
            let old = *version;
            *version = mapping(name, old).unwrap_or(UNKNOWN_VERSION);
            hashes.extend((old != *version).then(|| (hash(name, old), hash(name, *version))));
        }
        let mut facts = split_packed(&self.spec).1.to_vec();
        if let Some(mut resolved) = unpack::<Resolved>(&facts).ok().filter(|_| !hashes.is_empty()) {
            // Otherwise a new value that gets the old version number would count as unchanged.
            let fields = resolved.fields.values_mut().flat_map(BTreeMap::values_mut).flatten();
            for (_, stored) in fields.filter(|(path, _)| path.starts_with("secrets/")) {
                *stored = hashes.get(stored).copied().unwrap_or(*stored);
            }
            facts = resolved.pack();
        }
        Ok(ExportedVersion { spec: [pack(&spec), facts].concat(), ..*self }.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use smartnode_compose::plan::plan;

    use super::super::spec::load;
    use super::*;

    const FILE: &str = "
services:
  web:
    image: nginx
    ports: ['8080:80']
    x-domains: [shop.example.org]
    volumes: ['data:/data']
    secrets: [key]
volumes: { data: }
secrets: { key: { environment: KEY } }
";

    fn version() -> ExportedVersion {
        let source = serde_json::from_value(json!({ "compose": FILE, "variables": { "KEY": "value" } })).unwrap();
        let source = load(&source, "shop").unwrap().stored_source().unwrap();
        let spec = ProjectSpec { source, secrets: [("shop-key".into(), 4)].into(), ..ProjectSpec::default() };
        ExportedVersion { number: 1, spec: pack(&spec), succeeded: true }
    }

    #[test]
    fn a_renamed_version_plans_its_own_resources_without_ports_and_domains() {
        let resource = |_: &str, name: &str| name.strip_prefix("shop").map(|rest| format!("copy{rest}"));
        let renamed = version().renamed(&ProjectRename { from: "shop", to: "copy", resource: &resource }).unwrap();
        let spec: ProjectSpec = unpack(&renamed.spec).unwrap();
        let loaded = load(&spec.source, "copy").unwrap();
        let planned = plan(&loaded.bundle, &loaded.project).unwrap();
        let machine = &planned.services[0].machine;
        assert_eq!(machine.volumes, ["copy-data:/data"]);
        assert!(machine.publish.is_empty() && machine.domains.is_empty());
        assert_eq!(planned.networks[0].name, "copy-default");
        assert!(planned.volumes[0].sources.contains("copy_data"));
        assert_eq!((planned.secrets[0].name.as_str(), spec.secrets["copy-key"]), ("copy-key", 4));
    }

    #[test]
    fn secret_versions_are_translated_or_become_unknown() {
        for (stored, expected) in [(Some(1), 1), (None, UNKNOWN_VERSION)] {
            let imported = version().with_secrets(&|_, _| stored).unwrap();
            assert_eq!(unpack::<ProjectSpec>(&imported.spec).unwrap().secrets["shop-key"], expected);
        }
    }

    #[test]
    fn facts_may_be_absent_but_not_undecodable() {
        let spec = version().spec;
        assert_eq!(facts_of(&spec).unwrap(), Resolved::default());
        assert!(facts_of(&[spec, pack(&"another format")].concat()).is_err());
    }
}

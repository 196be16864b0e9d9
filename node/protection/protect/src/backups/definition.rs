//! A unit, without the content of its volumes, images and key-value stores. These types are a stored format: add fields
//! with defaults.

use std::collections::BTreeSet;

use fabric::model::{Name, SecretRef};
use fabric::{Digest, VolumeId};
use raft_store::policies::protection::Protection;
use raft_store::policies::units::Unit;
use serde::{Deserialize, Serialize};
use smartnode_api_types::types::{AppBinding, CreateNetwork, CreateVolume, MachineSpec, ServiceSpec, SetSecret};
use smartnode_deploy::{ExportedVersion, base64_bytes};
use smartnode_kv::namespace::store_name;

/// The blocks of some content in a backup's record.
pub(crate) type Blocks = Vec<Digest>;

/// Contains secret values.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub unit: Unit,
    /// In their starting order.
    pub services: Vec<ServiceDefinition>,
    /// Only a unit of the kind `machine` has one.
    pub machines: Vec<MachineDefinition>,
    pub networks: Vec<CreateNetwork>,
    pub secrets: Vec<SecretDefinition>,
    pub images: Vec<ImageDefinition>,
    pub volumes: Vec<VolumeDefinition>,
    /// The mounted host directories, NFS exports and snapshots, which have no backup.
    pub external_volumes: Vec<String>,
    pub stores: Vec<StoreDefinition>,
    /// A project's versions, oldest first.
    pub versions: Vec<ExportedVersion>,
    /// The tenant's own domains that the routes use.
    pub domains: Vec<String>,
    /// The unit's own declaration.
    pub protection: Option<Protection>,
    /// The images that only a rollback of the project needs, newest first.
    #[serde(default)]
    pub earlier_images: Vec<ImageDefinition>,
    /// Likewise for secrets.
    #[serde(default)]
    pub earlier_secrets: Vec<SecretDefinition>,
    /// An app's bindings that other apps serve. `None` if they are unknown.
    #[serde(default)]
    pub links: Option<Vec<AppBinding>>,
    /// The hosts at which the routes require a login.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub logins: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ServiceDefinition {
    pub name: String,
    pub spec: ServiceSpec,
    pub image: Digest,
    pub is_stopped: bool,
    /// The services that must be ready before this one starts.
    pub after: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MachineDefinition {
    pub name: String,
    pub spec: MachineSpec,
    pub image: Digest,
    pub is_stopped: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SecretDefinition {
    pub name: String,
    pub version: u64,
    pub value: SetSecret,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct ImageDefinition {
    pub name: String,
    pub digest: Digest,
    pub size_bytes: u64,
    /// The id and size of each layer. A quota counts a shared layer once.
    #[serde(default)]
    pub layers: Vec<(Digest, u64)>,
    /// Set if a registry has the image, and the backup therefore does not.
    pub registry: Option<RegistrySource>,
    /// The reference of an image that was pushed to the cluster's registry. The backup lacks its compressed layers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// The image's record, which lists its chunks.
    pub record: Blocks,
    pub variants: Vec<VariantDefinition>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RegistrySource {
    pub reference: String,
    /// The registry's digest, such as `sha256:...`.
    pub digest: String,
}

/// An image for another CPU architecture.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct VariantDefinition {
    pub architecture: String,
    pub digest: Digest,
    #[serde(default)]
    pub size_bytes: u64,
    pub record: Blocks,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct VolumeDefinition {
    /// The volume's id at the time of the backup, which names its repository.
    pub id: VolumeId,
    pub settings: CreateVolume,
    /// Volumes with the same number must be on one node.
    pub group: u32,
    /// The project's claim: the names or folders in its compose file that map to the volume.
    pub claims: BTreeSet<String>,
    /// The list of the files that `up` has copied into the volume.
    #[serde(with = "base64_bytes")]
    pub manifest: Vec<u8>,
}

/// A key-value store.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoreDefinition {
    pub name: String,
    /// The `kv` field of the machines that use the store, or the home in their link to it.
    pub owner: String,
    /// `None` if the app's current version has no binding for the store.
    pub binding: Option<String>,
    /// Each part is a list of entries.
    pub parts: Vec<Blocks>,
}

impl ImageDefinition {
    /// The size of all variants.
    pub(super) fn total_bytes(&self) -> u64 {
        self.variants.iter().fold(self.size_bytes, |total, variant| total.saturating_add(variant.size_bytes))
    }
}

impl StoreDefinition {
    /// The name of this store for machines whose `kv` field is `owner`.
    pub(crate) fn name_for(&self, owner: &Name) -> Option<Name> {
        store_name(owner, self.binding.as_ref()?).ok()
    }
}

impl Definition {
    /// The name and machine spec of each service and machine.
    pub(crate) fn workloads(&self) -> impl Iterator<Item = (&str, &MachineSpec)> {
        let services = self.services.iter().map(|it| (it.name.as_str(), &it.spec.machine));
        services.chain(self.machines.iter().map(|it| (it.name.as_str(), &it.spec)))
    }

    /// Each machine spec, with the digest of its image.
    pub(super) fn specs_mut(&mut self) -> impl Iterator<Item = (&mut MachineSpec, Digest)> {
        let services = self.services.iter_mut().map(|it| (&mut it.spec.machine, it.image));
        services.chain(self.machines.iter_mut().map(|it| (&mut it.spec, it.image)))
    }

    /// `reference` is `NAME@VERSION`, as in a spec.
    pub(crate) fn secret(&self, reference: &str) -> Option<&SecretDefinition> {
        let SecretRef { name, version } = SecretRef::parse(reference)?;
        self.secrets.iter().rfind(|it| it.name == name.as_str() && version.is_none_or(|version| version == it.version))
    }

    pub(super) fn all_secrets(&self) -> impl Iterator<Item = &SecretDefinition> {
        self.secrets.iter().chain(&self.earlier_secrets)
    }

    /// Renames the secrets for which `rename` returns a name, and their uses.
    pub(super) fn rename_secrets(&mut self, rename: impl Fn(&str) -> Option<String>) {
        for (spec, _) in self.specs_mut() {
            for reference in spec.secrets.values_mut() {
                let (name, version) = reference.split_at(reference.find('@').unwrap_or(reference.len()));
                if let Some(name) = rename(name) {
                    *reference = format!("{name}{version}");
                }
            }
        }
        for secret in self.secrets.iter_mut().chain(&mut self.earlier_secrets) {
            if let Some(name) = rename(&secret.name) {
                secret.name = name;
            }
        }
    }
}

/// The start of the names of a unit's resources. A project's name may have underscores, but theirs may not.
pub(super) fn stem(unit: &str) -> String {
    unit.replace('_', "-")
}

/// The version number in the name of an app's image.
pub(super) fn app_version(app: &str, image: &str) -> Option<u32> {
    image.strip_prefix("app-")?.strip_prefix(app)?.strip_prefix('-')?.parse().ok()
}

#[cfg(test)]
pub(super) mod fixtures {
    use raft_store::policies::units::UnitKind;

    use super::*;

    pub(in crate::backups) fn unit(kind: UnitKind, name: &str) -> Definition {
        Definition {
            unit: Unit::new(&"acme".parse().unwrap(), kind, name),
            services: Vec::new(),
            machines: Vec::new(),
            networks: Vec::new(),
            secrets: Vec::new(),
            images: Vec::new(),
            volumes: Vec::new(),
            external_volumes: Vec::new(),
            stores: Vec::new(),
            versions: Vec::new(),
            domains: Vec::new(),
            protection: None,
            earlier_images: Vec::new(),
            earlier_secrets: Vec::new(),
            links: None,
            logins: Vec::new(),
        }
    }

    pub(in crate::backups) fn service(name: &str, spec: serde_json::Value) -> ServiceDefinition {
        let spec = serde_json::from_value(spec).unwrap();
        ServiceDefinition { name: name.into(), spec, image: Digest::default(), is_stopped: false, after: Vec::new() }
    }

    pub(in crate::backups) fn volume(name: &str, group: u32) -> VolumeDefinition {
        let settings = CreateVolume::named(name);
        VolumeDefinition { id: VolumeId([0; 16]), settings, group, claims: BTreeSet::new(), manifest: Vec::new() }
    }
}

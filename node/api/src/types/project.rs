//! Projects: applications that compose files describe, and plans of their changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Operation, RegistryLogin};

/// A file of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ProjectFile {
    /// Its content.
    pub content: String,
    /// `content` has the bytes in Base64.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub base64: bool,
    /// It is executable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub executable: bool,
}

/// A folder that services mount. Its volume begins with this content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ProjectFolder {
    /// The digests of uploaded chunks that are a tar archive of it, one after the other.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chunks: Vec<String>,
    /// The archive has changes alone, so it cannot fill an empty volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// Paths in the folder that `sync` deletes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// Fingerprints of the files in the archive, by path. Later plans return them as `copied`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fingerprints: Option<BTreeMap<String, String>>,
}

/// A compose file with what it names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ProjectSource {
    /// The project as `smartnode config -o json` prints it, or the text of a compose file. All its services count, whatever
    /// profiles they have.
    pub compose: Value,
    /// The absolute path at which relative ones begin; absent stands for `/project`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub directory: String,
    /// Files that it names, by their paths. Those in a folder that a service mounts are the content of that folder.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, ProjectFile>,
    /// Folders that it names, by their paths.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, ProjectFolder>,
    /// Variables that it uses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
}

/// When an image is pulled from its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, schema(as = PullWhen))]
pub enum ImagePullPolicy {
    /// Every time.
    Always,
    /// If the cluster does not have it.
    Missing,
    /// Never.
    Never,
}

/// How a project is brought up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct UpOptions {
    /// Only these services, and those that they wait for; absent stands for all.
    pub services: Vec<String>,
    /// When images are pulled; absent leaves it to the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pull: Option<ImagePullPolicy>,
    /// Delete the services of the project that the file does not have.
    pub remove_orphans: bool,
    /// Services that the file has only with other profiles: they are no orphans.
    pub left_out: Vec<String>,
    /// Copy folders also into volumes that have content.
    pub sync: bool,
    /// With `sync`, delete previously copied files that a folder in `files` no longer has, except below `.git` and
    /// `node_modules`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sync_delete: bool,
    /// The operation ends when all services are ready, and not when they are started.
    pub wait: bool,
    /// Replace machines though the plan names losses.
    pub accept_loss: bool,
}

/// What a project is to be.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutProject {
    /// Its files.
    pub source: ProjectSource,
    /// Names of images in the cluster by service, in place of what the file builds or pulls.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, String>,
    /// Logins by the names of images as the file has them. They are used for this operation, and not stored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, RegistryLogin>,
    /// How it is brought up.
    #[serde(default)]
    pub options: UpOptions,
}

/// A return to an earlier version of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RollBackProject {
    /// The version; absent stands for the last one before the present one that has worked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// How it is brought up.
    pub options: UpOptions,
}

/// The end of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schema(as = EndProject))]
pub struct DownProject {
    /// Delete its volumes, too.
    pub volumes: bool,
    /// Its files, which name its networks, volumes and secrets; absent stands for its last version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<ProjectSource>,
}

/// A change of a project.
#[derive(Debug, Clone)]
pub enum ProjectChange {
    /// Makes it as its files say.
    Up(Box<PutProject>),
    /// Makes it as an earlier version says.
    RollBack(RollBackProject),
    /// Ends it.
    Down(DownProject),
}

/// What an operation would do with one thing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PlannedAction {
    /// It stays as it is.
    Keep,
    /// It is created.
    Create,
    /// It is changed.
    Update,
    /// It is deleted.
    Delete,
    /// It is pulled from its registry.
    Pull,
}

/// One thing in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PlannedChange {
    /// `image`, `network`, `secret`, `service` or `volume`.
    pub kind: String,
    /// Its name in the cluster.
    pub name: String,
    /// What happens to it.
    pub action: PlannedAction,
    /// The fields that change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
}

impl PlannedChange {
    /// A change without fields.
    pub fn new(action: PlannedAction, kind: &str, name: impl Into<String>) -> Self {
        PlannedChange { kind: kind.to_owned(), name: name.into(), action, fields: Vec::new() }
    }
}

/// The volume of a folder, in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PlannedFolder {
    /// Path of the folder.
    pub path: String,
    /// Name of the volume.
    pub volume: String,
    /// Id of the volume, if it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_id: Option<String>,
    /// The volume needs the whole folder.
    pub empty: bool,
    /// The cluster records the `fingerprints` of copied files.
    #[serde(default)]
    pub tracked: bool,
    /// Fingerprints of the files that were copied, by path; absent if they are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied: Option<BTreeMap<String, String>>,
    /// Bytes of the volume; 0 for one without a size.
    pub size_bytes: u64,
    /// The users as whom its services run.
    pub users: Vec<String>,
}

/// What an operation on a project or an app would do: the answer to a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub struct DeploymentPlan {
    /// The revision that it was made for. With this as `If-Match`, a request is refused if another one came in between.
    pub revision: u64,
    /// What happens to each thing.
    pub changes: Vec<PlannedChange>,
    /// The folders that services mount.
    pub folders: Vec<PlannedFolder>,
    /// The volume mounts of each service of a project.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, Vec<String>>,
    /// Data on the disks of machines that would be lost, each as `MACHINE:PATH`.
    pub losses: Vec<String>,
    /// Remarks about the file: keys that have no effect.
    pub remarks: Vec<String>,
    /// Remarks about the cluster, such as changes that were made by hand.
    pub notes: Vec<String>,
}

/// A service of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ProjectService {
    /// Its name in the cluster.
    pub name: String,
    /// Machines that are ready.
    pub ready: u32,
    /// Machines that it is to have.
    pub wanted: u32,
}

/// A version of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ProjectVersion {
    /// Counted from 1.
    pub number: u64,
    /// The credential that asked for it.
    pub made_by: String,
    /// When.
    pub created_ms: u64,
    /// An operation has brought it about.
    pub worked: bool,
}

/// A project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Project {
    /// Its name.
    pub name: String,
    /// Its services.
    pub services: Vec<ProjectService>,
    /// The versions that it can return to, and the present one last. One that smartnode 0.3 has started has none.
    pub versions: Vec<ProjectVersion>,
    /// Its last operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,
    /// The resolved file of its present version; absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose: Option<Value>,
    /// Changes with each operation.
    pub revision: u64,
}

/// Digests of chunks: the blake3 of each, in hexadecimal digits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Chunks {
    /// The digests.
    pub chunks: Vec<String>,
}

/// Reads the digests of chunks.
///
/// # Errors
/// `invalid`.
pub fn parse_chunks(texts: &[String]) -> Result<Vec<fabric::ids::Digest>, crate::failure::Failure> {
    let invalid = |text| crate::failure::Failure::invalid("chunks", text, "a blake3 digest in 64 hexadecimal digits");
    texts.iter().map(|text| text.parse().map_err(|_| invalid(text))).collect()
}

//! Projects (applications defined by compose files) and deployment plans.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Commit, Operation, RegistryLogin};

/// A file of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ProjectFile {
    /// File content.
    pub content: String,
    /// Whether `content` is Base64-encoded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub base64: bool,
    /// Whether the file is executable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub executable: bool,
}

/// A folder that services mount. It provides the initial content of a volume, or the files of a read-only mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ProjectFolder {
    /// Digests of the uploaded chunks of the folder's tar archive, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chunks: Vec<String>,
    /// The archive contains only changes, so it cannot fill an empty volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// Paths to delete from the volume when the `sync` option is set, relative to the folder.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// Fingerprints of the files in the archive, by path. Later plans return them as `copied`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fingerprints: Option<BTreeMap<String, String>>,
    /// For a folder that is stored as content, up to 64 bytes that identify its files. Later plans return them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checksum: Option<String>,
}

/// A compose file and the files that it references.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ProjectSource {
    /// The project as printed by `smartnode config -o json`, or the text of a compose file. All services are included,
    /// regardless of profiles.
    pub compose: Value,
    /// Absolute base directory for relative paths. Default: `/project`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub directory: String,
    /// Referenced files by path. Files inside a mounted folder become that folder's content.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, ProjectFile>,
    /// Referenced folders by path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, ProjectFolder>,
    /// Variables for interpolation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
}

/// When an image is pulled from its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", schema(as = PullWhen))]
pub enum ImagePullPolicy {
    /// Every time.
    Always,
    /// If the cluster does not have it.
    Missing,
    /// Never.
    Never,
}

/// Options for deploying a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct UpOptions {
    /// Deploy only these services and their dependencies. Default: all.
    pub services: Vec<String>,
    /// Overrides the compose file's pull policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pull: Option<ImagePullPolicy>,
    /// Delete the project's services that are not in the file.
    pub remove_orphans: bool,
    /// Services that belong only to inactive profiles. They are not treated as orphans.
    pub left_out: Vec<String>,
    /// Rerun exited services that mount a folder. Below feature level 7, also required to copy into non-empty volumes.
    pub sync: bool,
    /// With `sync`, also delete previously copied files that are no longer in their folder. Applies to folders sent in
    /// `files`. Nothing below `.git` or `node_modules` is deleted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sync_delete: bool,
    /// Wait until the version has succeeded. Otherwise, a `monitor` operation decides that after the services have started.
    pub wait: bool,
    /// Replace machines even if the plan reports data loss.
    pub accept_loss: bool,
    /// In a dry run, assume that the client builds the missing images of services with a `build` section.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub assume_built: bool,
    /// With `services`, neither change their dependencies nor wait for them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_deps: bool,
    /// Replace the machines of `services`, or of all services, even if nothing has changed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force_recreate: bool,
    /// Replica counts by service, overriding the file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scale: BTreeMap<String, u32>,
    /// Also reset the machine settings and secrets that were changed outside the file, and replace mounted files that a
    /// service has changed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub overwrite: bool,
    /// Take a group snapshot of the project's volumes before changing any service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// How long all services must stay healthy before the version succeeds. Default: 15 s. At most one hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stable_ms: Option<u64>,
    /// The commit that is deployed. The version records it. Ignored in a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
    /// Set by the server if the request has no timeout. Waits then allow for health checks and stop timeouts.
    #[serde(skip)]
    pub has_default_timeout: bool,
}

/// The desired state of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutProject {
    /// Source files.
    pub source: ProjectSource,
    /// A deployed version that supplies the mounted files, folders, secrets and built images that the request lacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<u64>,
    /// Cluster image names by service, overriding what the file builds or pulls.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, String>,
    /// Registry logins, keyed by image name as written in the file. They are used only for this operation and are not
    /// stored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, RegistryLogin>,
    /// Deployment options.
    #[serde(default)]
    pub options: UpOptions,
}

/// A request to roll a project back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RollBackProject {
    /// The target version. Defaults to the last successful version that was not rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// Also return to the secret values of that version, where they are still stored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restore_secrets: bool,
    /// Deployment options.
    pub options: UpOptions,
}

/// A request to take a project down.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = EndProject))]
pub struct DownProject {
    /// Delete its volumes, secrets and versions, too.
    pub volumes: bool,
    /// Delete its secrets and versions, too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub purge: bool,
    /// Source files that identify the project's networks, volumes and secrets. Defaults to the last version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<ProjectSource>,
}

#[derive(Debug, Clone)]
pub enum ProjectChange {
    Up(Box<PutProject>),
    RollBack(RollBackProject),
    Down(DownProject),
    Lifecycle {
        action: LifecycleAction,
        /// Whether each service's own time limits extend the timeout.
        extends_waits: bool,
    },
}

/// An action on the machines of a service or project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LifecycleAction {
    Start,
    Stop,
    Restart,
}

impl LifecycleAction {
    /// The last segment of the action's path, and the kind of its operation.
    pub fn verb(self) -> &'static str {
        match self {
            LifecycleAction::Start => "start",
            LifecycleAction::Stop => "stop",
            LifecycleAction::Restart => "restart",
        }
    }

    pub fn participle(self) -> &'static str {
        match self {
            LifecycleAction::Start => "started",
            LifecycleAction::Stop => "stopped",
            LifecycleAction::Restart => "restarted",
        }
    }
}

/// The planned action for one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PlannedAction {
    /// Leave unchanged.
    Keep,
    /// Create.
    Create,
    /// Update.
    Update,
    /// Delete.
    Delete,
    /// Pull from the registry.
    Pull,
}

/// One resource in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedChange {
    /// `image`, `network`, `secret`, `service` or `volume`.
    pub kind: String,
    /// Resource name in the cluster.
    pub name: String,
    /// The planned action.
    pub action: PlannedAction,
    /// The fields that change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
}

impl PlannedChange {
    /// Creates a change with an empty list of changed fields.
    pub fn new(action: PlannedAction, kind: &str, name: impl Into<String>) -> Self {
        PlannedChange { kind: kind.to_owned(), name: name.into(), action, fields: Vec::new() }
    }
}

/// A mounted folder in a plan, and the volume that stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedFolder {
    /// Path of the folder.
    pub path: String,
    /// Name of the volume.
    pub volume: String,
    /// Id of the volume, if it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_id: Option<String>,
    /// Whether the volume needs a full copy of the folder.
    pub empty: bool,
    /// Whether the cluster records the `fingerprints` of copied files.
    #[serde(default)]
    pub tracked: bool,
    /// Whether uploaded changes are copied without the `sync` option, and refused if a service has changed the same files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checks_conflicts: bool,
    /// Fingerprints of the files that were copied, by path; absent if they are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied: Option<BTreeMap<String, String>>,
    /// Volume size, or 0 if no size is set.
    pub size_bytes: u64,
    /// The users that the mounting services run as.
    pub users: Vec<String>,
    /// Whether the folder is stored as read-only content. No volume is created, and each upload replaces all files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub content: bool,
    /// The `checksum` of the stored content. A request that uploads nothing keeps that content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum: Option<String>,
}

/// The result of a dry run on a project or an app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct DeploymentPlan {
    /// The revision that the plan is based on. Send it as `If-Match` to fail on a concurrent change.
    pub revision: u64,
    /// The action for each resource.
    pub changes: Vec<PlannedChange>,
    /// The folders that services mount.
    pub folders: Vec<PlannedFolder>,
    /// The volume mounts of each service of a project.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, Vec<String>>,
    /// Data on the disks of machines that would be lost, each as `MACHINE:PATH`.
    pub losses: Vec<String>,
    /// Warnings about keys in the file that have no effect.
    pub remarks: Vec<String>,
    /// Notes about the cluster, such as manual changes.
    pub notes: Vec<String>,
}

/// A service of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProjectService {
    /// Service name in the cluster.
    pub name: String,
    /// Machines that are ready.
    pub ready: u32,
    /// Desired machine count.
    pub wanted: u32,
    /// Whether the service is stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
}

/// A version of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProjectVersion {
    /// Version number, starting at 1.
    pub number: u64,
    /// The credential that deployed this version.
    pub made_by: String,
    /// Creation time.
    pub created_ms: u64,
    /// Whether this version was deployed successfully.
    pub worked: bool,
    /// The result of its deployment.
    #[serde(default)]
    pub state: VersionState,
    /// For a rollback, the version that it restores. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
    /// A summary of its diff, such as `web: environment, image app:2`. Absent in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// The commit that was deployed; for a rollback, that of the restored version. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
}

/// The result of deploying a project version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VersionState {
    /// Its deployment is running.
    Deploying,
    /// Its services have started, and must stay healthy.
    Pending,
    /// Its services stayed healthy.
    Succeeded,
    /// Its deployment failed.
    Failed,
    /// Its deployment was cancelled.
    Cancelled,
    /// It was deployed, but another operation began while it was pending.
    Unverified,
    /// No result is recorded.
    #[default]
    Incomplete,
}

/// A setting that differs between two project versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VersionDifference {
    /// The path of the setting, such as `services`, `web`, `image`.
    pub path: Vec<String>,
    /// The earlier value. Absent if the setting was added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// The later value. Absent if the setting was removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// A request to lock a project against being taken down, or to unlock it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ProjectLock {
    /// The requested state.
    pub locked: bool,
}

/// The content and the deployment log of a project version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProjectVersionFile {
    /// The resolved compose file.
    pub compose: Value,
    /// The file as written. Absent if it depends on other files or on profiles, or exceeds 64 KiB with its variables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The variables that `text` uses, except those that supply secrets.
    pub variables: BTreeMap<String, String>,
    /// Each service's image, as `NAME@DIGEST`.
    #[serde(default)]
    pub images: BTreeMap<String, String>,
    /// The version that `diff` starts from: the previous one that was deployed without a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<u64>,
    /// The changes since `base`. Files and secrets appear without their content.
    #[serde(default)]
    pub diff: Vec<VersionDifference>,
    /// The first and the latest operations that deployed and monitored this version, oldest first.
    #[serde(default)]
    pub operations: Vec<Operation>,
}

/// A project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Project {
    /// Project name.
    pub name: String,
    /// The project's services.
    pub services: Vec<ProjectService>,
    /// Versions available for rollback, with the current one last. Empty for projects started by smartnode 0.3.
    pub versions: Vec<ProjectVersion>,
    /// The latest operation. A `monitor` operation appears here only if it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,
    /// Id of the operation that monitors a pending version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monitor: Option<String>,
    /// Whether the project is locked against being taken down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub locked: bool,
    /// The resolved compose file of the current version; absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose: Option<Value>,
    /// Revision of the project. Changes with each operation.
    pub revision: u64,
}

/// A list of hex-encoded blake3 chunk digests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Chunks {
    /// The digests.
    pub chunks: Vec<String>,
}

pub fn parse_chunks(texts: &[String]) -> Result<Vec<fabric::Digest>, crate::failure::Failure> {
    let invalid = |text| crate::failure::Failure::invalid("chunks", text, "a BLAKE3 digest of 64 hexadecimal digits");
    texts.iter().map(|text| text.parse().map_err(|_| invalid(text))).collect()
}

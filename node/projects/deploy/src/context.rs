//! The interface between deployment steps and the node that runs them.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use bytes::Bytes;
use fabric::Digest;
use fabric::model::{Name, ServiceRecord, ServiceSpec};
use raft_store::state::ProjectVersion;
use serde::{Deserialize, Serialize};
use smartnode_agent::ErrorRate;
use smartnode_api_types::backend::{Method, Result};
use smartnode_project::Claims;
use smartnode_project::manifest::Manifest;

use crate::archive_scan::ArchiveScan;

/// A file of an image, with its content as uploaded chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageFile {
    /// Absolute path.
    pub path: String,
    pub mode: u32,
    /// Content chunks, in order.
    pub chunks: Vec<Digest>,
}

/// A file of an existing image.
pub(crate) struct BorrowedFile {
    pub image: Digest,
    /// Absolute path.
    pub path: String,
}

/// The content of an image for an app or an engine.
pub(crate) struct AppImage {
    pub files: Vec<ImageFile>,
    pub borrowed: Vec<BorrowedFile>,
    pub env: Vec<(String, String)>,
}

/// The engine that new app versions get.
pub(crate) struct ActiveEngine {
    pub image: Digest,
    pub version: String,
}

/// The node functions available to a deployment, scoped to one caller and one tenant.
#[async_trait]
pub(crate) trait DeployContext: DeployImages + DeployVersions + DeployVolumes {
    fn tenant(&self) -> &Name;
    /// The name of the git source, if the caller is its follower.
    fn git_source(&self) -> Option<&str>;
    fn feature_level(&self) -> u32;
    fn node_count(&self) -> usize;
    /// Whether a linked site knows this cluster by that name.
    fn is_local_site(&self, name: &str) -> bool;
    /// Checks the tenant's limits as if `services` were deployed and the `removed` services deleted. Describes the
    /// first limit that would be exceeded.
    fn exceeded_limit(&self, services: &[(Name, ServiceSpec)], removed: &[Name]) -> Option<String>;
    /// Checks that deleting the services in this order makes no protected path public.
    fn check_deletions(&self, services: &[&str]) -> Result<()>;
    /// Checks that the caller's role allows a verb on a kind of resource.
    fn check_permission(&self, verb: &str, kind: &str) -> Result<()>;
    /// This context, in which a deployer has the role member. Only for resources that are part of an app or service.
    fn as_member(&self) -> Box<dyn DeployContext + '_>;
    /// Whether the caller's token is limited to specific services. Requests of this context do not have that limit.
    fn is_service_scoped(&self) -> bool;
    /// The keys of the secrets that wait for an app's first deployment.
    fn staged_secrets(&self, app: &str) -> Vec<String>;
    async fn set_staged_secret(&self, app: &str, key: &str, is_staged: bool) -> Result<()>;
    /// Sends an admin API request and returns the response body.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes>;
    /// Whether an interrupted attempt at this deployment already made a write, identified by its audit log verb and
    /// resource name.
    fn has_written(&self, verb: &str, name: &str) -> bool;
    /// Adds a note to the operation.
    fn note(&self, message: String);
    /// Sets the operation's current phase.
    fn set_phase(&self, message: &str);
    /// An unguessable key, in hexadecimal.
    fn random_key(&self) -> String;
    /// The current time, in Unix milliseconds.
    fn now_ms(&self) -> u64;
}

/// Reads and completes the history of projects and services.
#[async_trait]
pub(crate) trait DeployVersions: Send + Sync {
    /// A project's versions, oldest first. During a deployment, they include the deployed one.
    fn project_versions(&self, project: &str) -> Result<Vec<ProjectVersion>>;
    /// See [`raft_store::command::DeployAction::Resolve`].
    async fn resolve_version(&self, is_new_version: bool, offset: u32, bytes: Vec<u8>) -> Result<()>;
    fn last_good_template(&self, service: &str) -> Option<GoodTemplate>;
    /// Compares the responses of a service's current template with those of an earlier one. `None` if no voter
    /// responds.
    async fn error_rate(&self, service: &str, previous_template: u64) -> Option<ErrorRate>;
}

/// The last template of a service whose rollout completed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct GoodTemplate {
    pub number: u64,
    pub image_digest: String,
}

impl GoodTemplate {
    pub(crate) fn of(service: &ServiceRecord) -> Option<Self> {
        let number = service.last_good_template?;
        Some(GoodTemplate { number, image_digest: service.find_template(number)?.1.to_string() })
    }
}

/// Times are in Unix milliseconds.
#[derive(Debug)]
pub(crate) struct RestoredVolume {
    pub name: Name,
    pub snapshot_ms: u64,
    pub restored_ms: u64,
}

/// Stores chunks, and packs, reads and deletes images.
#[async_trait]
pub(crate) trait DeployImages: Send + Sync {
    /// The cluster name for a registry image. Fails if the reference is invalid.
    fn pulled_image_name(&self, reference: &str) -> Result<String>;
    /// Stores content as chunks on this node and one other.
    async fn store_chunks(&self, content: Vec<u8>) -> Result<Vec<Digest>>;
    /// Reads content written by [`DeployImages::store_chunks`].
    async fn read_chunks(&self, chunks: &[Digest]) -> Result<Vec<u8>>;
    /// Creates an image from files and variables.
    async fn pack_image(&self, image: &str, files: &[ImageFile], env: Vec<(String, String)>) -> Result<()>;
    /// Creates an image whose engine counts once towards the tenant's limit.
    async fn pack_app_image(&self, image: &str, content: &AppImage) -> Result<()>;
    /// Creates an image from the uploaded tar archive of a folder.
    async fn pack_folder(&self, image: &str, archive: &[Digest]) -> Result<()>;
    /// Packs a variant of `image`. `engine` replaces the image from which workerd is borrowed.
    async fn add_app_variant(&self, image: Digest, content: &AppImage, engine: Option<Digest>) -> Result<()>;
    /// The digest and variables of a packed image. `None` if there is no such image, or if it is unavailable and has no
    /// engine.
    async fn image_variables(&self, image: &str) -> Result<Option<(Digest, Vec<(String, String)>)>>;
    /// Whether an image of that name exists and contains `path`. Fails if the image is unavailable.
    async fn has_image_file(&self, image: &str, path: &str) -> Result<bool>;
    async fn read_image_file(&self, file: &BorrowedFile) -> Result<Vec<u8>>;
    fn active_engine(&self) -> Option<ActiveEngine>;
    /// The CPU architectures of the nodes that run machines.
    fn architectures(&self) -> Vec<String>;
    /// Whether a full image reference is at the address of the cluster's registry.
    fn is_registry_reference(&self, reference: &str) -> bool;
    /// The number of nodes whose CPU can run an image.
    fn count_nodes_for(&self, image: &str) -> usize;
    /// Creates an image from the host's `/bin/sleep`.
    async fn pack_sleep_image(&self, image: &str) -> Result<()>;
    /// Deletes an image that a deployment created, regardless of the caller's role.
    async fn delete_image(&self, image: &str) -> Result<()>;
}

/// Records the origin of a project's volumes, and fills them with files.
#[async_trait]
pub(crate) trait DeployVolumes: Send + Sync {
    /// The claims on each of the tenant's volumes, by volume name. A claim records which project uses a volume, and for
    /// which Compose volume or folder.
    fn volume_claims(&self) -> BTreeMap<String, Claims>;
    /// The values of a label on the machines that mount a volume.
    fn mounting_machine_labels(&self, volume: &str, label: &str) -> BTreeSet<String>;
    /// The volumes of a project's machines that have not moved since they were restored from a snapshot.
    fn restored_volumes(&self, project: &str) -> Vec<RestoredVolume>;
    /// Replaces a project's claim on a volume. Empty `sources` release the claim.
    async fn set_claim(&self, volume: &str, project: &str, sources: &BTreeSet<String>) -> Result<()>;
    /// The compressed list of the files uploaded to a volume, with their fingerprints. Empty if none is recorded.
    fn manifest(&self, volume: &str) -> Vec<u8>;
    /// Replaces the manifest of a volume.
    async fn set_manifest(&self, volume: &str, packed: &[u8]) -> Result<()>;
    /// Unpacks a tar archive in a running machine, with owners, modes and times.
    async fn unpack_archive(&self, machine: &str, path: &str, archive: &[Digest]) -> Result<()>;
    /// Passes a file or directory of a running machine through `scan`. The result is empty if the path does not exist.
    async fn scan_files(&self, machine: &str, path: &str, scan: ArchiveScan<'_>) -> Result<Manifest>;
    /// Deletes files in a running machine.
    async fn remove_files(&self, machine: &str, paths: &[String]) -> Result<()>;
}

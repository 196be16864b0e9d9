//! Brings projects and apps about, by requests of the admin API in the name of the caller who has asked for it.
//!
//! A request becomes an [`Order`], which the ledger keeps, and which any node can run, also from the middle: every step compares
//! what is wished with what is there. [`Site`] is all that this package asks of a node. It knows no ledger, and runs no
//! code of tenants.

pub mod app;
mod job;
mod output;
pub mod project;
mod request;

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use bytes::Bytes;
use fabric::ids::Digest;
use fabric::model::{Name, ServiceSpec};
use serde::{Deserialize, Serialize};
use smartnode_api::backend::Result;
use smartnode_api::direct::Method;

pub use job::DeployJob;
pub use request::{DeploymentRequest, PreparedDeployment, pack, unpack};

/// The feature level from which the ledger keeps orders, machines have volumes and host names of their own, and nodes have an
/// engine for apps.
pub const DEPLOY_LEVEL: u32 = 4;
/// The feature level from which the ledger records the origins of volumes, and machines can mount subpaths.
const ORIGIN_LEVEL: u32 = 5;

/// The compose volume names or folders that map to one volume, by project.
pub type Claims = BTreeMap<String, BTreeSet<String>>;

/// A file of an image, with its content as uploaded chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFile {
    /// Its absolute path.
    pub path: String,
    /// Its mode.
    pub mode: u32,
    /// Its chunks, one after the other.
    pub chunks: Vec<Digest>,
}

/// A node, for the work of one caller in one tenant.
#[async_trait]
pub trait DeployContext: Send + Sync {
    /// The tenant.
    fn tenant(&self) -> &Name;
    /// The cluster's feature level.
    fn level(&self) -> u32;
    /// The number of the cluster's nodes.
    fn node_count(&self) -> usize;
    /// Describes the first limit that the machines of these services would exceed once the `removed` services are gone.
    fn exceeded_limit(&self, services: &[(Name, ServiceSpec)], removed: &[Name]) -> Option<String>;
    /// The body of the answer to a request of the admin API.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes>;
    /// Whether an earlier runner of the order has made a write, given by its verb in the audit and the name of its object.
    fn has_written(&self, verb: &str, name: &str) -> bool;
    /// Adds a note to the operation.
    fn note(&self, message: String);
    /// Shows what the operation is doing.
    fn set_phase(&self, message: &str);
    /// The name that an image of a registry gets in the cluster.
    ///
    /// # Errors
    /// When the text names none.
    fn pulled_image_name(&self, reference: &str) -> Result<String>;
    /// Keeps content as chunks, on this node and on another one.
    async fn store(&self, content: Vec<u8>) -> Result<Vec<Digest>>;
    /// Reads the content that [`Site::keep`] stored.
    async fn read(&self, chunks: &[Digest]) -> Result<Vec<u8>>;
    /// The time of day, in Unix milliseconds.
    fn now_ms(&self) -> u64;
    /// The claims on every volume of the tenant, by volume name.
    fn claims(&self) -> BTreeMap<String, Claims>;
    /// The values of a label on the machines that mount a volume.
    fn volume_user_labels(&self, volume: &str, label: &str) -> BTreeSet<String>;
    /// Replaces a project's claim on a volume. Empty `sources` release the claim.
    async fn claim(&self, volume: &str, project: &str, sources: &BTreeSet<String>) -> Result<()>;
    /// The packed manifest of the files that were copied into a volume; empty if none is recorded.
    fn manifest(&self, volume: &str) -> Vec<u8>;
    /// Replaces the manifest of a volume.
    async fn set_manifest(&self, volume: &str, packed: &[u8]) -> Result<()>;
    /// Unpacks a tar archive in a running machine, with owners, modes and times.
    async fn unpack(&self, machine: &str, path: &str, archive: &[Digest]) -> Result<()>;
    /// Deletes files in a running machine.
    async fn remove(&self, machine: &str, paths: &[String]) -> Result<()>;
    /// Makes an image of files. `with_program` adds the node's program, whose path is the result.
    async fn pack(&self, image: &str, files: &[ImageFile], with_binary: bool) -> Result<Option<String>>;
    /// Makes an image of the host's `/bin/sleep`.
    async fn pack_sleep_image(&self, image: &str) -> Result<()>;
    /// Deletes an image that an order has made, whatever role the caller has.
    async fn delete_image(&self, image: &str) -> Result<()>;
}

//! Deployment requests, stored in the ledger as compressed JSON.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smartnode_api::backend::Result;
use smartnode_api::failure::Failure;
use smartnode_api::types::{DeploymentPlan, RegistryLogin};

use crate::{DeployJob, app, project};

/// Maximum decompressed size.
const UNPACKED_BYTES_MAX: u64 = 64 << 20;

/// A requested change to a project or an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeploymentRequest {
    /// Deploys a version of a project.
    Up(project::Up),
    /// Takes a project down.
    Down(project::Down),
    App(app::Change),
}

/// A validated request and its plan.
#[derive(Debug)]
pub struct PreparedDeployment {
    pub plan: DeploymentPlan,
    /// The operation kind.
    pub kind: &'static str,
    /// The request to execute. Must not be run after a dry run.
    pub request: DeploymentRequest,
    /// The version being deployed, or 0 for none.
    pub version: u64,
    /// The packed spec of that project version. Empty for other requests.
    pub spec: Vec<u8>,
    /// Registry logins by image. Only the first executor has them.
    pub logins: BTreeMap<String, RegistryLogin>,
}

impl PreparedDeployment {
    pub(crate) fn new(kind: &'static str, request: DeploymentRequest, plan: DeploymentPlan) -> Self {
        PreparedDeployment { plan, kind, request, version: 0, spec: Vec::new(), logins: BTreeMap::new() }
    }
}

impl DeploymentRequest {
    /// Runs the remaining steps for the project or app `name`. `spec` is the packed spec of its version.
    pub async fn run(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        spec: &[u8],
        logins: &BTreeMap<String, RegistryLogin>,
    ) -> Result<()> {
        match self {
            DeploymentRequest::Up(up) => up.run(job, name, &unpack(spec)?, logins).await,
            DeploymentRequest::Down(down) => down.run(job, name).await,
            DeploymentRequest::App(change) => change.run(job, name).await,
        }
    }
}

/// Serializes and compresses a value for the ledger. The output is deterministic.
pub fn pack(value: &impl Serialize) -> Vec<u8> {
    let mut packed = DeflateEncoder::new(Vec::new(), Compression::default());
    // In-memory serialization and writes cannot fail.
    let _ = packed.write_all(&serde_json::to_vec(value).unwrap_or_default());
    packed.finish().unwrap_or_default()
}

/// Reverses [`pack`].
///
/// # Errors
/// If a later smartnode version wrote the data.
pub fn unpack<T: DeserializeOwned>(packed: &[u8]) -> Result<T> {
    let unreadable =
        |error: &dyn std::error::Error| Failure::internal(format!("this node cannot read the order: {error}"));
    let mut text = Vec::new();
    DeflateDecoder::new(packed).take(UNPACKED_BYTES_MAX).read_to_end(&mut text).map_err(|error| unreadable(&error))?;
    serde_json::from_slice(&text).map_err(|error| unreadable(&error))
}

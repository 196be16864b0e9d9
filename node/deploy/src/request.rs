//! Orders, as the ledger keeps them: JSON, compressed.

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

/// Most bytes of JSON that are unpacked.
const UNPACKED_BYTES_MAX: u64 = 64 << 20;

/// What is to be done with a project or an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeploymentRequest {
    /// Makes a project as its version says.
    Up(project::Up),
    /// Ends a project.
    Down(project::Down),
    /// Changes an app.
    App(app::Change),
}

/// A request that was checked.
#[derive(Debug)]
pub struct PreparedDeployment {
    /// What it would do.
    pub plan: DeploymentPlan,
    /// The kind of its operation.
    pub kind: &'static str,
    /// Its order, which may be run unless the request was a dry run.
    pub request: DeploymentRequest,
    /// The version that it brings about; 0 for none.
    pub version: u64,
    /// The wishes of that version of a project, packed; empty for all others.
    pub spec: Vec<u8>,
    /// Logins at registries by image, which only its first runner has.
    pub logins: BTreeMap<String, RegistryLogin>,
}

impl PreparedDeployment {
    pub(crate) fn new(kind: &'static str, request: DeploymentRequest, plan: DeploymentPlan) -> Self {
        PreparedDeployment { plan, kind, request, version: 0, spec: Vec::new(), logins: BTreeMap::new() }
    }
}

impl DeploymentRequest {
    /// Does what is left of the order of the project or app `name`. `wishes` are those of its version.
    ///
    /// # Errors
    /// Why the rest is not done.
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

/// A value for the ledger. Equal values give equal bytes.
pub fn pack(value: &impl Serialize) -> Vec<u8> {
    let mut packed = DeflateEncoder::new(Vec::new(), Compression::default());
    // Neither fails in memory.
    let _ = packed.write_all(&serde_json::to_vec(value).unwrap_or_default());
    packed.finish().unwrap_or_default()
}

/// Reads what [`pack`] wrote.
///
/// # Errors
/// When a later version of this program has written it.
pub fn unpack<T: DeserializeOwned>(packed: &[u8]) -> Result<T> {
    let unreadable =
        |error: &dyn std::error::Error| Failure::internal(format!("this node cannot read the order: {error}"));
    let mut text = Vec::new();
    DeflateDecoder::new(packed).take(UNPACKED_BYTES_MAX).read_to_end(&mut text).map_err(|error| unreadable(&error))?;
    serde_json::from_slice(&text).map_err(|error| unreadable(&error))
}

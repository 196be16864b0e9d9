//! Backend trait for the cluster CA.

use async_trait::async_trait;
use fabric::Digest;

use super::{One, Read, Result, Write};
use crate::types::CaStatus;

/// Rotation of the cluster CA.
#[async_trait]
pub trait CaBackend: Send + Sync {
    /// The trusted CAs and the progress of a rotation.
    async fn ca_status(&self, read: &Read) -> Result<One<CaStatus>>;
    /// Starts a rotation, unless one is in progress.
    async fn rotate_ca(&self, write: &Write) -> Result<CaStatus>;
    /// Removes the old CA. The returned status lists the consequences.
    async fn retire_ca(&self, write: &Write, expected: Option<Digest>, force: bool) -> Result<CaStatus>;
}

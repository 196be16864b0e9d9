//! Backend trait for secrets.

use async_trait::async_trait;
use fabric::model::Name;

use super::{One, Page, Query, Read, Result, Write};
use crate::types::{RotatedSecrets, Secret};

/// Secret management. Only machines can read the values.
#[async_trait]
pub trait SecretBackend: Send + Sync {
    /// Lists a tenant's secrets, sorted by name.
    async fn list_secrets(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Secret>>;
    async fn secret(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<Secret>>;
    /// Sets a secret's value; nothing changes when the secret has that value already.
    async fn set_secret(&self, write: &Write, tenant: &Name, name: &Name, value: Vec<u8>) -> Result<Secret>;
    /// Deletes a secret that nothing uses.
    async fn delete_secret(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
    /// Encrypts all secrets of the cluster with a new key, and forgets the old one.
    async fn rotate_secrets(&self, write: &Write) -> Result<RotatedSecrets>;
}

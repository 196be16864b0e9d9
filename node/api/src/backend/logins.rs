//! The interface between the admin port and logins of people.

use async_trait::async_trait;
use fabric::model::Name;

use super::{Read, Result, Write};
use crate::types::{BeginLogin, FinishLogin, IngressLogin, LoginResult, PendingLogin, Sso};

/// Logins through a provider, and at front doors.
#[async_trait]
pub trait LoginBackend: Send + Sync {
    /// Whether there is a provider.
    fn has_sso(&self) -> bool;
    /// The provider.
    async fn sso(&self, read: &Read) -> Result<Sso>;
    /// Sets the provider, or deletes it.
    async fn set_sso(&self, write: &Write, sso: Option<Sso>) -> Result<()>;
    /// Begins a login, for anybody. The port has checked where a browser comes back.
    async fn begin_login(&self, params: BeginLogin) -> Result<PendingLogin>;
    /// Finishes it, the same.
    async fn finish_login(&self, params: FinishLogin) -> Result<LoginResult>;
    /// Says who gets through to a host of the tenant.
    async fn set_ingress_login(&self, write: &Write, tenant: &Name, host: &str, login: IngressLogin) -> Result<()>;
}

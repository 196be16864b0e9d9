//! Backend trait for projects and apps.

use std::time::Duration;

use async_trait::async_trait;
use fabric::Digest;
use fabric::model::Name;

use super::{Archive, One, OperationView, Page, Query, Read, Result, Write};
use crate::types::{
    App, AppChange, AppEngines, DeploymentPlan, InstallAppEngine, InstalledAppEngine, Project, ProjectChange,
    ProjectVersionFile,
};

/// The result of a change to a project or app.
#[derive(Debug, Clone)]
pub enum DeployOutcome {
    /// The plan from a dry run.
    Planned(DeploymentPlan),
    /// The operation that executes the change.
    Started(Box<OperationView>),
}

/// Projects, apps and the chunks in which clients upload files. `timeout` applies to each wait within an operation.
#[async_trait]
pub trait DeploymentBackend: Send + Sync {
    /// Lists a tenant's projects, sorted by name.
    async fn list_projects(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Project>>;
    async fn project(&self, read: &Read, tenant: &Name, name: &str) -> Result<One<Project>>;
    async fn project_version(&self, read: &Read, key: (&Name, &str), number: u64) -> Result<ProjectVersionFile>;
    /// Plans or starts a project change.
    async fn change_project(
        &self,
        write: &Write,
        key: (&Name, &str),
        change: ProjectChange,
        timeout: Duration,
    ) -> Result<DeployOutcome>;
    /// Lists a tenant's apps, sorted by name.
    async fn list_apps(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<App>>;
    async fn app(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<App>>;
    /// Plans or starts an app change.
    async fn change_app(
        &self,
        write: &Write,
        key: (&Name, &Name),
        change: AppChange,
        timeout: Duration,
    ) -> Result<DeployOutcome>;
    /// The engines that a tenant's apps can use.
    async fn app_engines(&self, read: &Read, tenant: &Name) -> Result<AppEngines>;
    /// Installs workerd for a tenant, replacing the tenant's earlier version.
    async fn install_app_engine(
        &self,
        write: &Write,
        tenant: &Name,
        request: InstallAppEngine,
    ) -> Result<InstalledAppEngine>;
    /// The chunks that the tenant has not uploaded to this node yet.
    async fn missing_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Result<Vec<Digest>>;
    /// Stores a chunk on this node and one other.
    async fn put_chunk(&self, tenant: &Name, content: Vec<u8>) -> Result<Digest>;
    /// Streams the concatenated chunks.
    fn stream_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Archive;
}

//! The interface between the admin port and a node's projects and apps.

use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::Digest;
use fabric::model::Name;

use super::{Archive, One, OperationView, Page, Query, Read, Result, Write};
use crate::types::{App, AppChange, DeploymentPlan, Project, ProjectChange};

/// The answer to a change of a project or an app.
#[derive(Debug, Clone)]
pub enum DeployOutcome {
    /// It was a dry run.
    Planned(DeploymentPlan),
    /// The cluster carries it out.
    Started(Box<OperationView>),
}

/// Projects, apps, and the chunks in which clients send their files. `patience` is for each wait of an operation.
#[async_trait]
pub trait DeploymentBackend: Send + Sync {
    /// A tenant's projects by name.
    async fn list_projects(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Project>>;
    /// One project.
    async fn project(&self, read: &Read, tenant: &Name, name: &str) -> Result<One<Project>>;
    /// Plans a change of a project, or begins it.
    async fn change_project(
        &self,
        write: &Write,
        key: (&Name, &str),
        change: ProjectChange,
        timeout: Duration,
    ) -> Result<DeployOutcome>;
    /// A tenant's apps by name.
    async fn list_apps(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<App>>;
    /// One app.
    async fn app(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<App>>;
    /// Plans a change of an app, or begins it.
    async fn change_app(
        &self,
        write: &Write,
        key: (&Name, &Name),
        change: AppChange,
        timeout: Duration,
    ) -> Result<DeployOutcome>;
    /// Those of these chunks that the tenant has not sent to this node.
    async fn missing_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Result<Vec<Digest>>;
    /// Keeps a chunk, on this node and on another one.
    async fn put_chunk(&self, tenant: &Name, content: Vec<u8>) -> Result<Digest>;
    /// The content of chunks, one after the other.
    fn joined_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Archive;
}

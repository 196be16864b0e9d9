//! Projects and apps of the fake node. It has none, and every change completes immediately.

use super::*;
use crate::types::{
    App, AppChange, AppEngines, DeploymentPlan, InstallAppEngine, InstalledAppEngine, Project, ProjectChange,
    ProjectVersionFile,
};

fn empty_page<T>() -> Result<Page<T>> {
    Ok(Page { items: Vec::new(), has_more: false, staleness_ms: 0, unreachable: Vec::new(), partial: false })
}

fn completed_outcome(write: &Write, name: &str) -> Result<DeployOutcome> {
    let done = OperationView { state: OperationState::Done, ..Fake::operation_view("up", name) };
    Ok(if write.dry_run {
        DeployOutcome::Planned(DeploymentPlan::default())
    } else {
        DeployOutcome::Started(Box::new(done))
    })
}

#[async_trait]
impl DeploymentBackend for Fake {
    async fn list_projects(&self, _: &Read, _: &Name, _: &Query) -> Result<Page<Project>> {
        empty_page()
    }

    async fn project(&self, _: &Read, _: &Name, name: &str) -> Result<One<Project>> {
        Err(Failure::not_found("project", name))
    }

    async fn project_version(&self, _: &Read, (_, name): (&Name, &str), _: u64) -> Result<ProjectVersionFile> {
        Err(Failure::not_found("project", name))
    }

    async fn change_project(
        &self,
        write: &Write,
        key: (&Name, &str),
        _: ProjectChange,
        _: Duration,
    ) -> Result<DeployOutcome> {
        completed_outcome(write, key.1)
    }

    async fn list_apps(&self, _: &Read, _: &Name, _: &Query) -> Result<Page<App>> {
        empty_page()
    }

    async fn app(&self, _: &Read, _: &Name, name: &Name) -> Result<One<App>> {
        Err(Failure::not_found("app", name))
    }

    async fn change_app(&self, write: &Write, key: (&Name, &Name), _: AppChange, _: Duration) -> Result<DeployOutcome> {
        completed_outcome(write, key.1.as_str())
    }

    async fn app_engines(&self, _: &Read, _: &Name) -> Result<AppEngines> {
        Ok(AppEngines { architecture: "x86_64".to_owned(), items: Vec::new() })
    }

    async fn install_app_engine(&self, _: &Write, _: &Name, request: InstallAppEngine) -> Result<InstalledAppEngine> {
        Ok(InstalledAppEngine { name: "workerd".to_owned(), version: request.version, ..InstalledAppEngine::default() })
    }

    async fn missing_chunks(&self, _: &Name, chunks: Vec<Digest>) -> Result<Vec<Digest>> {
        Ok(chunks)
    }

    async fn put_chunk(&self, _: &Name, content: Vec<u8>) -> Result<Digest> {
        Ok(Digest::of(&content))
    }

    fn stream_chunks(&self, _: &Name, _: Vec<Digest>) -> Archive {
        Box::new(tokio::io::empty())
    }
}

//! Admin API for projects and apps: builds their views and turns changes into deployments.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Name;
use fabric::{Digest, codes};
use raft_store::command::{DeploymentKey, DeploymentKind};
use raft_store::state::{DeploymentRecord, is_deployment_name};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::DEPLOY_TIMEOUT;
use smartnode_api_types::types::{
    App, AppChange, AppEngines, DeploymentPlan, InstallAppEngine, InstalledAppEngine, Project, ProjectChange,
    ProjectService, ProjectVersion, ProjectVersionFile,
};

use crate::app;
use crate::client::DeployJob;
use crate::deployer::Deployer;
use crate::encoding::unpack;
use crate::executor::{should_replan, stored_view};
use crate::node_context::NodeDeployContext;
use crate::project::{self, ProjectSpec, Version};
use crate::request::PreparedDeployment;

/// Maximum attempts to plan a change.
const ATTEMPTS_MAX: u32 = 4;

enum Change {
    Project(ProjectChange),
    App(AppChange),
}

fn project_key(tenant: &Name, name: &str) -> Result<DeploymentKey> {
    if !is_deployment_name(DeploymentKind::Project, name) {
        return Err(Failure::invalid(
            "project",
            name,
            "up to 255 characters (a-z, 0-9, - and _), starting with a letter or digit",
        ));
    }
    Ok(DeploymentKey { tenant: tenant.clone(), kind: DeploymentKind::Project, name: name.to_owned() })
}

/// Builds a project's API view. Returns `None` if it has no services, no versions and no running deployment.
fn project_view(name: &str, services: Vec<ProjectService>, record: Option<&DeploymentRecord>) -> Option<Project> {
    let versions = record.iter().flat_map(|record| &record.versions).map(|version| ProjectVersion {
        number: version.number,
        made_by: version.created_by.clone(),
        created_ms: version.created_ms,
        worked: version.succeeded,
    });
    let project = Project {
        name: name.to_owned(),
        services,
        versions: versions.collect(),
        operation: record.and_then(|record| Some(stored_view(record, record.requests.last()?).into())),
        compose: None,
        revision: record.map_or(0, |record| record.revision),
    };
    let exists = !project.services.is_empty() || !project.versions.is_empty();
    (exists || record.is_some_and(|record| record.running().is_some())).then_some(project)
}

fn read_job<'a>(context: &'a NodeDeployContext<'_>) -> DeployJob<'a> {
    DeployJob { context, timeout: DEPLOY_TIMEOUT }
}

async fn prepare_deployment(
    job: &DeployJob<'_>,
    name: &str,
    existing: Option<&DeploymentRecord>,
    change: &Change,
    dry_run: bool,
) -> Result<PreparedDeployment> {
    match change {
        Change::Project(change) => {
            let versions = existing.iter().flat_map(|existing| &existing.versions);
            let versions = versions.map(|it| Version { number: it.number, spec: &it.spec, succeeded: it.succeeded });
            project::prepare(job, name, &versions.collect::<Vec<_>>(), change.clone(), dry_run).await
        }
        Change::App(change) => {
            let last = existing.and_then(DeploymentRecord::running).map_or(0, |request| request.version);
            app::prepare(job, name, u32::try_from(last).unwrap_or(0), change.clone(), dry_run).await
        }
    }
}

impl Deployer {
    fn deployment(&self, key: &DeploymentKey) -> Option<Arc<DeploymentRecord>> {
        self.cluster.ledger().read(|state| state.deployments.get(key).cloned())
    }

    async fn deploy_context(&self, read: &Read, tenant: &Name) -> Result<NodeDeployContext<'_>> {
        self.requests.prepare_read(read).await?;
        NodeDeployContext::new(self, &read.caller, tenant, None)
    }

    async fn change_deployment(
        &self,
        write: &Write,
        key: DeploymentKey,
        change: Change,
        timeout: Duration,
    ) -> Result<DeployOutcome> {
        let mut tries = 1;
        loop {
            // Use a linearizable read: a plan based on stale state could undo a recent write, or wrongly find nothing
            // to do.
            let ctx =
                self.deploy_context(&Read { caller: write.caller.clone(), linearizable: true }, &key.tenant).await?;
            self.requests.check_tenant(&key.tenant)?;
            if let Some(id) = self.deployment_operation_id(write, &key)
                && let Some(repeated) = self.deployment_operation(id).await
            {
                return Ok(DeployOutcome::Started(Box::new(repeated)));
            }
            let existing = self.deployment(&key);
            let revision = existing.as_ref().map_or(0, |existing| existing.revision);
            if let Some(planned) = write.if_revision.filter(|planned| *planned != revision) {
                let message = format!(
                    "{} {} changed after the plan was created: expected revision {planned}, found {revision}",
                    key.kind.as_str(),
                    key.name
                );
                return Err(Failure::new(codes::REVISION, message).hint("retry the command"));
            }
            let accepted = prepare_deployment(
                &DeployJob { context: &ctx, timeout },
                &key.name,
                existing.as_deref(),
                &change,
                write.dry_run,
            )
            .await?;
            if write.dry_run {
                return Ok(DeployOutcome::Planned(DeploymentPlan { revision, ..accepted.plan }));
            }
            match self.start_deployment(write, (key.clone(), existing.as_deref()), accepted, timeout).await {
                Err(failure) if tries < ATTEMPTS_MAX && should_replan(write, &failure) => tries += 1,
                started => return started.map(|view| DeployOutcome::Started(Box::new(view))),
            }
        }
    }
}

#[async_trait]
impl DeploymentBackend for Deployer {
    async fn list_projects(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Project>> {
        let ctx = self.deploy_context(read, tenant).await?;
        let mut all = project::services_by_project(&read_job(&ctx), None).await?;
        let projects: BTreeMap<String, Project> = self.cluster.ledger().read(|state| {
            let records = state.deployments_of(tenant).filter(|record| record.key.kind == DeploymentKind::Project);
            let records: BTreeMap<&str, _> = records.map(|record| (record.key.name.as_str(), record)).collect();
            records.keys().for_each(|name| _ = all.entry((*name).to_owned()).or_default());
            let entry = |(name, services): (String, _)| {
                project_view(&name, services, records.get(name.as_str()).copied()).map(|project| (name, project))
            };
            all.into_iter().filter_map(entry).collect()
        });
        Ok(self.requests.paginate(query, projects.into_iter()))
    }

    async fn project(&self, read: &Read, tenant: &Name, name: &str) -> Result<One<Project>> {
        let (key, ctx) = (project_key(tenant, name)?, self.deploy_context(read, tenant).await?);
        let mut services = project::services_by_project(&read_job(&ctx), Some(name)).await?;
        let record = self.deployment(&key);
        let project = project_view(name, services.remove(name).unwrap_or_default(), record.as_deref());
        let mut project = project.ok_or_else(|| Failure::not_found("project", name))?;
        if let Some(record) = record {
            let spec = record.versions.last().map(|last| unpack::<ProjectSpec>(&last.spec)).transpose()?;
            project.compose = spec.map(|spec| spec.source.compose);
            if let Some(request) = record.running() {
                project.operation = self.deployment_operation(request.id).await.map(Into::into);
            }
        }
        Ok(self.requests.single_item(project))
    }

    async fn project_version(&self, read: &Read, key: (&Name, &str), number: u64) -> Result<ProjectVersionFile> {
        self.requests.prepare_read(read).await?;
        let record = self.deployment(&project_key(key.0, key.1)?);
        let version = record.iter().flat_map(|record| &record.versions).find(|version| version.number == number);
        let spec: ProjectSpec = unpack(&version.ok_or_else(|| project::version_not_found(key.1, number))?.spec)?;
        let original = spec.original.unwrap_or_default();
        let text = original.compose.as_str().map(str::to_owned);
        Ok(ProjectVersionFile { compose: spec.source.compose, text, variables: original.variables })
    }

    async fn change_project(
        &self,
        write: &Write,
        (tenant, name): (&Name, &str),
        change: ProjectChange,
        timeout: Duration,
    ) -> Result<DeployOutcome> {
        self.change_deployment(write, project_key(tenant, name)?, Change::Project(change), timeout).await
    }

    async fn list_apps(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<App>> {
        let ctx = self.deploy_context(read, tenant).await?;
        let apps = app::list(&read_job(&ctx), |labels| query.matches_labels(labels)).await?;
        Ok(self.requests.paginate(query, apps.into_iter().map(|app| (app.name.clone(), app))))
    }

    async fn app(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<App>> {
        let ctx = self.deploy_context(read, tenant).await?;
        Ok(self.requests.single_item(app::inspect(&read_job(&ctx), name.as_str()).await?))
    }

    async fn change_app(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        change: AppChange,
        timeout: Duration,
    ) -> Result<DeployOutcome> {
        let key = DeploymentKey { tenant: tenant.clone(), kind: DeploymentKind::App, name: name.to_string() };
        self.change_deployment(write, key, Change::App(change), timeout).await
    }

    async fn app_engines(&self, read: &Read, tenant: &Name) -> Result<AppEngines> {
        self.list_engines(read, tenant).await
    }

    async fn install_app_engine(
        &self,
        write: &Write,
        tenant: &Name,
        request: InstallAppEngine,
    ) -> Result<InstalledAppEngine> {
        self.install_engine(write, tenant, &NodeDeployContext::new(self, &write.caller, tenant, None)?, request).await
    }

    async fn missing_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Result<Vec<Digest>> {
        self.chunks_missing_locally(tenant, chunks).await
    }

    async fn put_chunk(&self, tenant: &Name, content: Vec<u8>) -> Result<Digest> {
        self.replicate_chunk(tenant, content).await
    }

    fn stream_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Archive {
        self.concat_chunks(tenant, chunks)
    }
}

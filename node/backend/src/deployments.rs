//! Projects and apps through the admin port: their views, and the way from a request to its order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::codes;
use fabric::ids::Digest;
use fabric::model::Name;
use raft_store::command::{Deployed, DeploymentKey};
use raft_store::state::{DeploymentRecord, is_deployment_name};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::limits::ORDER_PATIENCE;
use smartnode_api::types::{App, AppChange, Project, ProjectChange, ProjectService, ProjectVersion};
use smartnode_deploy::project::{self, Version, Wishes};
use smartnode_deploy::{Accepted, Job, app, unpack};

use super::NodeBackend;
use super::orders::{is_overtaken, view};
use super::site::NodeSite;

/// How often a request is planned anew.
const TRIES: u32 = 4;

/// A change of either kind.
enum Change {
    Project(ProjectChange),
    App(AppChange),
}

fn project_key(tenant: &Name, name: &str) -> Result<DeploymentKey> {
    if !is_deployment_name(Deployed::Project, name) {
        return Err(Failure::invalid(
            "project",
            name,
            "up to 255 of a-z, 0-9, - and _, beginning with a letter or digit",
        ));
    }
    Ok(DeploymentKey { tenant: tenant.clone(), kind: Deployed::Project, name: name.to_owned() })
}

/// A project; none if it has neither services nor versions, and nothing is under way.
fn shown(name: &str, services: Vec<ProjectService>, record: Option<&DeploymentRecord>) -> Option<Project> {
    let versions = record.iter().flat_map(|record| &record.versions).map(|version| ProjectVersion {
        number: version.number,
        made_by: version.made_by.clone(),
        created_ms: version.made_ms,
        worked: version.has_worked,
    });
    let project = Project {
        name: name.to_owned(),
        services,
        versions: versions.collect(),
        operation: record.and_then(|record| Some(view(record, record.orders.last()?).into())),
        compose: None,
        revision: record.map_or(0, |record| record.revision),
    };
    let is_there = !project.services.is_empty() || !project.versions.is_empty();
    (is_there || record.is_some_and(|record| record.running().is_some())).then_some(project)
}

async fn accept(
    job: &Job<'_>,
    name: &str,
    known: Option<&DeploymentRecord>,
    change: &Change,
    is_dry: bool,
) -> Result<Accepted> {
    match change {
        Change::Project(change) => {
            let versions = known.iter().flat_map(|known| &known.versions);
            let versions =
                versions.map(|it| Version { number: it.number, wishes: &it.wishes, has_worked: it.has_worked });
            project::accept(job, name, &versions.collect::<Vec<_>>(), change.clone(), is_dry).await
        }
        Change::App(change) => {
            let last = known.and_then(DeploymentRecord::running).map_or(0, |order| order.version);
            app::accept(job, name, u32::try_from(last).unwrap_or(0), change.clone(), is_dry).await
        }
    }
}

impl NodeBackend {
    fn deployment(&self, key: &DeploymentKey) -> Option<Arc<DeploymentRecord>> {
        self.cluster.ledger.read(|state| state.deployments.get(key).cloned())
    }

    async fn reader(&self, read: &Read, tenant: &Name) -> Result<NodeSite<'static>> {
        self.fresh(read).await?;
        Ok(NodeSite::new(self.clone(), &read.caller, tenant, None))
    }

    async fn change_deployment(
        &self,
        write: &Write,
        key: DeploymentKey,
        change: Change,
        patience: Duration,
    ) -> Result<Deploying> {
        let mut tries = 1;
        loop {
            // A plan that missed an acknowledged write could undo it, or find nothing to do.
            let site = self.reader(&Read { caller: write.caller.clone(), linearizable: true }, &key.tenant).await?;
            self.check_tenant(&key.tenant)?;
            if let Some(id) = self.order_id(write, &key)
                && let Some(repeated) = self.order_view(id).await
            {
                return Ok(Deploying::Begun(Box::new(repeated)));
            }
            let known = self.deployment(&key);
            let revision = known.as_ref().map_or(0, |known| known.revision);
            if let Some(planned) = write.if_revision.filter(|planned| *planned != revision) {
                let words = format!(
                    "{} {} has changed since that plan: revision {revision}, not {planned}",
                    key.kind.word(),
                    key.name
                );
                return Err(Failure::new(codes::REVISION, words).hint("repeat the command"));
            }
            let accepted =
                accept(&Job { site: &site, patience }, &key.name, known.as_deref(), &change, write.dry_run).await?;
            if write.dry_run {
                return Ok(Deploying::Planned(smartnode_api::types::DeploymentPlan { revision, ..accepted.plan }));
            }
            match self.begin_order(write, (key.clone(), known.as_deref()), accepted, patience).await {
                Err(failure) if tries < TRIES && is_overtaken(write, &failure) => tries += 1,
                begun => return begun.map(|view| Deploying::Begun(Box::new(view))),
            }
        }
    }
}

#[async_trait]
impl DeploymentBackend for NodeBackend {
    async fn list_projects(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Project>> {
        let site = self.reader(read, tenant).await?;
        let mut all = project::services(&Job { site: &site, patience: ORDER_PATIENCE }, None).await?;
        let projects: BTreeMap<String, Project> = self.cluster.ledger.read(|state| {
            let records = state.deployments_of(tenant).filter(|record| record.key.kind == Deployed::Project);
            let records: BTreeMap<&str, _> = records.map(|record| (record.key.name.as_str(), record)).collect();
            records.keys().for_each(|name| _ = all.entry((*name).to_owned()).or_default());
            let named = |(name, services): (String, _)| {
                shown(&name, services, records.get(name.as_str()).copied()).map(|project| (name, project))
            };
            all.into_iter().filter_map(named).collect()
        });
        Ok(self.page(query, projects.into_iter()))
    }

    async fn project(&self, read: &Read, tenant: &Name, name: &str) -> Result<One<Project>> {
        let (key, site) = (project_key(tenant, name)?, self.reader(read, tenant).await?);
        let mut services = project::services(&Job { site: &site, patience: ORDER_PATIENCE }, Some(name)).await?;
        let record = self.deployment(&key);
        let project = shown(name, services.remove(name).unwrap_or_default(), record.as_deref());
        let mut project = project.ok_or_else(|| Failure::not_found("project", name))?;
        if let Some(record) = record {
            let wishes = record.versions.last().map(|last| unpack::<Wishes>(&last.wishes)).transpose()?;
            project.compose = wishes.map(|wishes| wishes.source.compose);
            if let Some(order) = record.running() {
                project.operation = self.order_view(order.id).await.map(Into::into);
            }
        }
        Ok(self.one(project))
    }

    async fn change_project(
        &self,
        write: &Write,
        (tenant, name): (&Name, &str),
        change: ProjectChange,
        patience: Duration,
    ) -> Result<Deploying> {
        self.change_deployment(write, project_key(tenant, name)?, Change::Project(change), patience).await
    }

    async fn list_apps(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<App>> {
        let site = self.reader(read, tenant).await?;
        let apps = app::list(&Job { site: &site, patience: ORDER_PATIENCE }, |labels| query.takes(labels)).await?;
        Ok(self.page(query, apps.into_iter().map(|app| (app.name.clone(), app))))
    }

    async fn app(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<App>> {
        let site = self.reader(read, tenant).await?;
        Ok(self.one(app::inspect(&Job { site: &site, patience: ORDER_PATIENCE }, name.as_str()).await?))
    }

    async fn change_app(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        change: AppChange,
        patience: Duration,
    ) -> Result<Deploying> {
        let key = DeploymentKey { tenant: tenant.clone(), kind: Deployed::App, name: name.to_string() };
        self.change_deployment(write, key, Change::App(change), patience).await
    }

    async fn missing_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Result<Vec<Digest>> {
        self.lacking(tenant, chunks).await
    }

    async fn put_chunk(&self, tenant: &Name, content: Vec<u8>) -> Result<Digest> {
        self.keep_chunk(tenant, content).await
    }

    fn joined_chunks(&self, tenant: &Name, chunks: Vec<Digest>) -> Archive {
        self.joined(tenant, chunks)
    }
}

//! Admin API for projects and apps: builds their views and turns changes into deployments.

mod operation_handlers;
mod pull_handler;
mod service_handlers;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Digest};
use raft_store::command::{DeployAction, DeploymentKey, DeploymentKind};
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::{DeploymentRecord, State, is_deployment_name};
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::{DEPLOY_TIMEOUT, UPLOAD_CHUNK_BYTES_MAX};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    App, AppChange, AppEngines, AppSchedules, AppTraffic, Chunks, DeploymentPlan, DownProject, Image, InstallAppEngine,
    InstalledAppEngine, ItemResponse, LifecycleAction, List, Project, ProjectChange, ProjectLock, ProjectVersionFile,
    PutApp, PutProject, RollBackApp, RollBackProject, SetSecret, UpdateAppSecrets, parse_chunks,
};

use crate::client::DeployJob;
use crate::deployer::Deployer;
use crate::executor::{deploy_command, should_replan};
use crate::node_context::NodeDeployContext;
use crate::project::{self, view};
use crate::request::PreparedDeployment;
use crate::{app, git_source};

/// Maximum attempts to plan a change.
pub(crate) const ATTEMPTS_MAX: u32 = 4;

enum Change {
    Project(ProjectChange),
    App(AppChange),
}

impl Change {
    fn is_deletion(&self) -> bool {
        matches!(self, Change::Project(ProjectChange::Down(_)) | Change::App(AppChange::Delete))
    }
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

/// Fails at the standby's site of a project or app, whose primary would undo the change.
fn check_primary(state: &State, key: &DeploymentKey) -> Result<()> {
    let kind = if key.kind == DeploymentKind::App { UnitKind::App } else { UnitKind::Project };
    let unit = Unit::new(&key.tenant, kind, &key.name);
    let Some(record) = state.site_unit(&unit).filter(|_| state.is_unit_standby(&unit)) else { return Ok(()) };
    let (site, verb) = (&record.value.site, if record.value.is_home { "failback" } else { "promote" });
    if record.value.ownership.phase.is_transferring() {
        return Err(
            Failure::new(Code::Moving, format!("{unit} is moving to site {site}")).hint("smartnode protect status")
        );
    }
    let force = format!("if {site} is lost, run `smartnode protect promote {unit} --force`");
    if record.value.ownership.phase.is_owner() {
        let message = format!("{unit} is stopped until {site} confirms that this site is still the primary");
        return Err(Failure::new(Code::Conflict, message).hint(force));
    }
    Err(Failure::new(Code::Conflict, format!("{unit} runs at site {site}, and this site has its standby")).hint(
        format!("add `--site {site}` to change it there, or first run `smartnode protect {verb} {unit}`; {force}"),
    ))
}

pub(crate) fn read_job<'a>(context: &'a NodeDeployContext<'_>) -> DeployJob<'a> {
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
        Change::Project(change) => project::prepare(job, name, existing, change.clone(), dry_run).await,
        Change::App(change) => {
            app::scope::check(job, name, change).await?;
            app::prepare(job, name, existing.and_then(DeploymentRecord::running), change.clone(), dry_run).await
        }
    }
}

impl Deployer {
    fn deployment(&self, key: &DeploymentKey) -> Option<Arc<DeploymentRecord>> {
        self.cluster.ledger().read(|state| state.deployments.get(key).cloned())
    }

    pub(crate) async fn deploy_context(&self, read: &Read, tenant: &Name) -> Result<NodeDeployContext<'_>> {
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
            let ctx = if key.kind == DeploymentKind::App { ctx.for_app() } else { ctx };
            self.requests.check_tenant(&key.tenant)?;
            if let Some(id) = self.deployment_operation_id(write, &key)
                && let Some(repeated) = self.deployment_operation(id).await
            {
                return Ok(DeployOutcome::Started(Box::new(repeated)));
            }
            self.cluster.ledger().read(|state| check_primary(state, &key))?;
            self.cluster.ledger().read(|state| git_source::check_follower(state, &write.caller))?;
            let existing = self.deployment(&key);
            let revision = existing.as_ref().map_or(0, |existing| existing.revision);
            if let Some(planned) = write.if_revision.filter(|planned| *planned != revision) {
                let message = format!(
                    "{} {} changed after the plan was created: expected revision {planned}, found {revision}",
                    key.kind.as_str(),
                    key.name
                );
                return Err(Failure::new(Code::Revision, message).hint("retry the command"));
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
                let mut plan = DeploymentPlan { revision, ..accepted.plan };
                if change.is_deletion() && self.has_git_source(&key) {
                    plan.changes.extend(self.git_source_deletions(&key));
                }
                return Ok(DeployOutcome::Planned(plan));
            }
            if change.is_deletion() && self.has_git_source(&key) {
                self.end_git_source(&write.caller, &key.tenant, &key.name).await?;
            }
            match self.start_deployment(write, (key.clone(), existing.as_deref()), accepted, timeout).await {
                Err(failure) if tries < ATTEMPTS_MAX && should_replan(write, &failure) => tries += 1,
                started => return started.map(|view| DeployOutcome::Started(Box::new(view))),
            }
        }
    }
}

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<Deployer>) -> Vec<Route> {
    let mut routes = vec![
        bind_method(ops::ListProjects, handle, Deployer::list_projects),
        bind_method(ops::GetProject, handle, Deployer::get_project),
        bind_method(ops::GetProjectVersion, handle, Deployer::get_project_version),
        bind_method(ops::PutProject, handle, Deployer::put_project),
        bind_method(ops::RollBackProject, handle, Deployer::roll_back_project),
        bind_method(ops::DownProject, handle, Deployer::down_project),
        bind_method(ops::LockProject, handle, Deployer::lock_project),
        bind_method(ops::DeleteProject, handle, Deployer::delete_project),
        bind_method(ops::RestartProject, handle, Deployer::restart_project),
        bind_method(ops::StopProject, handle, Deployer::stop_project),
        bind_method(ops::StartProject, handle, Deployer::start_project),
        bind_method(ops::ListApps, handle, Deployer::list_apps),
        bind_method(ops::GetApp, handle, Deployer::get_app),
        bind_method(ops::PutApp, handle, Deployer::put_app),
        bind_method(ops::RollBackApp, handle, Deployer::roll_back_app),
        bind_method(ops::SetAppTraffic, handle, Deployer::set_app_traffic),
        bind_method(ops::SetAppSchedules, handle, Deployer::set_app_schedules),
        bind_method(ops::SetAppSecret, handle, Deployer::set_app_secret),
        bind_method(ops::UpdateAppSecrets, handle, Deployer::update_app_secrets),
        bind_method(ops::DeleteAppSecret, handle, Deployer::delete_app_secret),
        bind_method(ops::DeleteApp, handle, Deployer::delete_app),
        bind_method(ops::ListAppEngines, handle, Deployer::list_app_engines),
        bind_method(ops::InstallAppEngine, handle, Deployer::install_app_engine),
        bind_method(ops::ListMissingChunks, handle, Deployer::list_missing_chunks),
        bind_method(ops::PutChunk, handle, Deployer::put_chunk),
        bind_method(ops::ImportImageChunks, handle, Deployer::import_image_chunks),
    ];
    routes.extend(crate::app_api::routes(handle));
    routes.extend(crate::build::routes(handle));
    routes.extend(crate::catalog::routes(handle));
    routes.extend(git_source::routes(handle));
    routes.extend(operation_handlers::routes(handle));
    routes.extend(pull_handler::routes(handle));
    routes.extend(service_handlers::routes(handle));
    routes
}

fn lifecycle(action: LifecycleAction) -> ProjectChange {
    ProjectChange::Lifecycle { action, extends_waits: false }
}

impl Deployer {
    async fn list_projects(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Project>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        let ctx = self.deploy_context(&read, tenant).await?;
        let mut all = project::services_by_project(&read_job(&ctx), None).await?;
        let projects: BTreeMap<String, Project> = self.cluster.ledger().read(|state| {
            let records = state.deployments_of(tenant).filter(|record| record.key.kind == DeploymentKind::Project);
            let records: BTreeMap<&str, _> = records.map(|record| (record.key.name.as_str(), record)).collect();
            records.keys().for_each(|name| _ = all.entry((*name).to_owned()).or_default());
            let entry = |(name, services): (String, _)| {
                view::project(&name, services, records.get(name.as_str()).copied()).map(|project| (name, project))
            };
            all.into_iter().filter_map(entry).collect()
        });
        let page = self.requests.paginate(&query, projects.into_iter());
        Ok(Json(List::from_page(page, |project| project.name.clone())))
    }

    async fn get_project(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        ResourcePath(tenant, name): ResourcePath,
    ) -> Result<WithEtag<ItemResponse<Project>>> {
        let (tenant, name) = (&api.authorize_tenant(&read.caller, &tenant)?, name.as_str());
        let (key, ctx) = (project_key(tenant, name)?, self.deploy_context(&read, tenant).await?);
        let mut services = project::services_by_project(&read_job(&ctx), Some(name)).await?;
        let record = self.deployment(&key);
        let project = view::project(name, services.remove(name).unwrap_or_default(), record.as_deref());
        let mut project = project.ok_or_else(|| Failure::not_found("project", name))?;
        if let Some(record) = record {
            view::add_details(&mut project, &record)?;
            if let Some(request) = record.running().filter(|_| project.monitor.is_none()) {
                project.operation = self.deployment_operation(request.id).await.map(Into::into);
            }
        }
        let one = self.requests.single_item(project);
        Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
    }

    async fn get_project_version(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        PathParams((tenant, name, version)): PathParams<(String, String, String)>,
    ) -> Result<Json<ProjectVersionFile>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        let number: u64 = version.parse().map_err(|_| Failure::invalid("version", &version, "a number"))?;
        self.requests.prepare_read(&read).await?;
        let record = self.deployment(&project_key(tenant, &name)?);
        view::version(&name, record.as_deref(), number).map(Json)
    }

    async fn lock_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, name): ResourcePath,
        JsonBody(request): JsonBody<ProjectLock>,
    ) -> Result<StatusCode> {
        let key = project_key(&api.authorize_tenant(&write.caller, &tenant)?, &name)?;
        let ctx = self.deploy_context(&Read { caller: write.caller.clone(), linearizable: true }, &key.tenant).await?;
        if read_job(&ctx).inspect::<Project>(&name).await?.locked != request.locked {
            let new_id =
                || self.deployment_operation_id(&write, &key).unwrap_or_else(|| self.requests.operations().new_id());
            self.requests.write(&write, deploy_command(&key, DeployAction::Lock(request.locked.then(new_id)))).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    }

    /// Plans or starts a project change. `timeout` applies to each wait within the operation.
    pub async fn change_project(
        &self,
        write: &Write,
        (tenant, name): (&Name, &str),
        change: ProjectChange,
        timeout: Duration,
    ) -> Result<DeployOutcome> {
        self.change_deployment(write, project_key(tenant, name)?, Change::Project(change), timeout).await
    }

    async fn deploy_project(
        &self,
        api: ApiState,
        write: Write,
        params: Params<impl ops::Accepts<ops::DeployOptions>>,
        path: ResourcePath,
        mut change: ProjectChange,
    ) -> Result<DeployResponse> {
        let has_default_timeout = params.get::<u64>(ops::DeployOptions::TIMEOUT_MS, "milliseconds")?.is_none();
        match &mut change {
            ProjectChange::Up(request) => request.options.has_default_timeout = has_default_timeout,
            ProjectChange::Lifecycle { extends_waits, .. } => *extends_waits = has_default_timeout,
            ProjectChange::RollBack(request) => request.options.has_default_timeout = has_default_timeout,
            _ => {}
        }
        let tenant = api.authorize_tenant(&write.caller, &path.0)?;
        self.change_project(&write, (&tenant, &path.1), change, params.deploy_timeout()?).await.map(DeployResponse)
    }

    async fn put_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::PutProject>,
        path: ResourcePath,
        BulkBody(request): BulkBody<PutProject>,
    ) -> Result<DeployResponse> {
        self.deploy_project(api, write, params, path, ProjectChange::Up(Box::new(request))).await
    }

    async fn roll_back_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::RollBackProject>,
        path: ResourcePath,
        JsonBody(request): JsonBody<RollBackProject>,
    ) -> Result<DeployResponse> {
        self.deploy_project(api, write, params, path, ProjectChange::RollBack(request)).await
    }

    async fn down_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DownProject>,
        path: ResourcePath,
        BulkBody(request): BulkBody<DownProject>,
    ) -> Result<DeployResponse> {
        self.deploy_project(api, write, params, path, ProjectChange::Down(request)).await
    }

    async fn delete_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DeleteProject>,
        path: ResourcePath,
    ) -> Result<DeployResponse> {
        let request = DownProject { purge: true, ..DownProject::default() };
        self.deploy_project(api, write, params, path, ProjectChange::Down(request)).await
    }

    async fn restart_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::RestartProject>,
        path: ResourcePath,
    ) -> Result<DeployResponse> {
        self.deploy_project(api, write, params, path, lifecycle(LifecycleAction::Restart)).await
    }

    async fn stop_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::StopProject>,
        path: ResourcePath,
    ) -> Result<DeployResponse> {
        self.deploy_project(api, write, params, path, lifecycle(LifecycleAction::Stop)).await
    }

    async fn start_project(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::StartProject>,
        path: ResourcePath,
    ) -> Result<DeployResponse> {
        self.deploy_project(api, write, params, path, lifecycle(LifecycleAction::Start)).await
    }

    async fn list_apps(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<App>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        let ctx = self.deploy_context(&read, tenant).await?;
        let apps = app::list(&read_job(&ctx), |labels| query.matches_labels(labels)).await?;
        let page = self
            .requests
            .paginate(&query, apps.into_iter().map(|app| (app.name.clone(), self.with_lost_writes(tenant, app))));
        Ok(Json(List::from_page(page, |app| app.name.clone())))
    }

    async fn get_app(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<Json<ItemResponse<App>>> {
        let (tenant, name) = &api.authorize_resource(&read.caller, "app", &path)?;
        let ctx = self.deploy_context(&read, tenant).await?.for_app();
        let app = app::inspect(&read_job(&ctx), name.as_str()).await?;
        let one = self.requests.single_item(self.with_lost_writes(tenant, app));
        Ok(Json(ItemResponse::from_one(one)))
    }

    async fn deploy_app(
        &self,
        api: ApiState,
        write: Write,
        params: Params<impl ops::Accepts<ops::DeployOptions>>,
        path: ResourcePath,
        change: AppChange,
    ) -> Result<DeployResponse> {
        let Caller { services, subject, .. } = &write.caller;
        // To a client, `not-found` would mean that the deployment creates the app.
        if !services.is_empty() && services.iter().all(|service| service.as_str() != path.1) {
            api.authorize_tenant(&write.caller, &path.0)?;
            let message = format!("{subject} is limited to specific services and may not change other apps");
            return Err(Failure::denied(message).hint("use a token that was created with --service for this app"));
        }
        let (tenant, name) = api.authorize_resource(&write.caller, "app", &path)?;
        let key = DeploymentKey { tenant, kind: DeploymentKind::App, name: name.to_string() };
        self.change_deployment(&write, key, Change::App(change), params.deploy_timeout()?).await.map(DeployResponse)
    }

    async fn put_app(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::PutApp>,
        path: ResourcePath,
        BulkBody(request): BulkBody<PutApp>,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, path, AppChange::Deploy(Box::new(request))).await
    }

    async fn roll_back_app(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::RollBackApp>,
        path: ResourcePath,
        JsonBody(request): JsonBody<RollBackApp>,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, path, AppChange::RollBack(request)).await
    }

    async fn set_app_traffic(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::SetAppTraffic>,
        path: ResourcePath,
        JsonBody(request): JsonBody<AppTraffic>,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, path, AppChange::Traffic(request)).await
    }

    async fn set_app_schedules(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::SetAppSchedules>,
        path: ResourcePath,
        JsonBody(request): JsonBody<AppSchedules>,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, path, AppChange::Schedules(request)).await
    }

    async fn set_app_secret(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::SetAppSecret>,
        PathParams((tenant, name, key)): PathParams<(String, String, String)>,
        JsonBody(request): JsonBody<SetSecret>,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, ResourcePath(tenant, name), AppChange::Secret(key, Some(request))).await
    }

    async fn update_app_secrets(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::UpdateAppSecrets>,
        path: ResourcePath,
        BulkBody(request): BulkBody<UpdateAppSecrets>,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, path, AppChange::Secrets(request)).await
    }

    async fn delete_app_secret(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DeleteAppSecret>,
        PathParams((tenant, name, key)): PathParams<(String, String, String)>,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, ResourcePath(tenant, name), AppChange::Secret(key, None)).await
    }

    async fn delete_app(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DeleteApp>,
        path: ResourcePath,
    ) -> Result<DeployResponse> {
        self.deploy_app(api, write, params, path, AppChange::Delete).await
    }

    async fn list_app_engines(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        tenant: TenantPath,
    ) -> Result<Json<AppEngines>> {
        self.list_engines(&read, &api.authorize_tenant(&read.caller, &tenant)?).await.map(Json)
    }

    async fn install_app_engine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(request): JsonBody<InstallAppEngine>,
    ) -> Result<Json<InstalledAppEngine>> {
        let (tenant, _) =
            api.authorize_resource(&write.caller, "engine", &ResourcePath(tenant.0, "workerd".to_owned()))?;
        let context = NodeDeployContext::new(&self, &write.caller, &tenant, None)?;
        self.install_engine(&write, &tenant, &context, request).await.map(Json)
    }

    async fn list_missing_chunks(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        BulkBody(request): BulkBody<Chunks>,
    ) -> Result<Json<Chunks>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        let missing = self.chunks_missing_locally(tenant, parse_chunks(&request.chunks)?).await?;
        Ok(Json(Chunks { chunks: missing.iter().map(ToString::to_string).collect() }))
    }

    async fn put_chunk(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        body: Body,
    ) -> Result<StatusCode> {
        let tenant = &api.authorize_tenant(&write.caller, &path.0)?;
        let content = read_body(body, UPLOAD_CHUNK_BYTES_MAX).await?;
        let digest = Digest::of(&content).to_string();
        if digest != path.1 {
            return Err(Failure::invalid("digest", &path.1, format!("the digest of the request body, {digest}")));
        }
        if !write.dry_run {
            self.replicate_chunk(tenant, content.into()).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    }

    async fn import_image_chunks(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        BulkBody(request): BulkBody<Chunks>,
    ) -> Result<WithEtag<Image>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "image", &path)?;
        let archive = self.concat_chunks(&tenant, parse_chunks(&request.chunks)?);
        let import = ImportImage { name: Some(name), ..ImportImage::default() };
        let slot = api.stream_slot(&write.caller)?;
        let record = slot.run_until_revoked(self.images.import_image(&write, &tenant, import, archive)).await?;
        Ok(WithEtag::created(write.dry_run, record.revision, record.into()))
    }
}

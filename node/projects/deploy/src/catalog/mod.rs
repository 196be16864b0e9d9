//! Admin API for the built-in entries of the catalog, for clients without a file system such as the web console.

mod draft;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use fabric::Code;
use raft_store::command::{DeploymentKey, DeploymentKind};
use raft_store::state::State;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    CatalogDeployment, CatalogEntry, DeployCatalogEntry, DeploymentPlan, List, PlannedAction, ProjectChange,
    PutProject, UpOptions,
};

use self::draft::Draft;
use crate::deployer::Deployer;

/// The kinds of resources that a new project must not adopt. For example, a database ignores a new password if its
/// volume has data.
const OWN_KINDS: [&str; 3] = ["service", "volume", "secret"];

pub(crate) fn routes(handle: &Weak<Deployer>) -> Vec<Route> {
    vec![
        bind_method(ops::ListCatalogEntries, handle, Deployer::list_catalog_entries),
        bind_method(ops::DeployCatalogEntry, handle, Deployer::deploy_catalog_entry),
    ]
}

fn name_taken(kind: &str, name: &str) -> Failure {
    Failure::new(Code::Exists, format!("{kind} {name} already exists"))
        .hint(format!("choose another project name, or delete the {kind} first"))
}

/// Returns the revision of the record that a deleted project has left, or 0.
fn check_name_unused(state: &State, key: &DeploymentKey) -> Result<u64> {
    if state.git_source(&key.tenant, &key.name).is_some() {
        return Err(name_taken("git source", &key.name));
    }
    match state.deployments.get(key) {
        Some(record) if !record.versions.is_empty() || record.running().is_some() => {
            Err(name_taken("project", &key.name))
        }
        record => Ok(record.map_or(0, |record| record.revision)),
    }
}

fn check_nothing_adopted(plan: &DeploymentPlan) -> Result<()> {
    let mut own = plan.changes.iter().filter(|change| OWN_KINDS.contains(&change.kind.as_str()));
    own.find(|change| change.action != PlannedAction::Create).map_or(Ok(()), |it| Err(name_taken(&it.kind, &it.name)))
}

impl Deployer {
    async fn list_catalog_entries(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<CatalogEntry>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        self.requests.prepare_read(&read).await?;
        self.requests.check_tenant(&tenant)?;
        let entries = draft::list(&*self.cluster.seams().entropy);
        let page = self.requests.paginate(&query, entries.into_iter().map(|entry| (entry.name.clone(), entry)));
        Ok(Json(List::from_page(page, |entry: &CatalogEntry| entry.name.clone())))
    }

    async fn deploy_catalog_entry(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DeployCatalogEntry>,
        ResourcePath(tenant, name): ResourcePath,
        JsonBody(request): JsonBody<DeployCatalogEntry>,
    ) -> Result<(StatusCode, Json<CatalogDeployment>)> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        let Draft { source, passwords, notes } = Draft::new(&name, request, &*self.cluster.seams().entropy)?;
        let respond = |outcome: DeployOutcome, passwords: BTreeMap<String, String>| {
            let empty = CatalogDeployment { notes: notes.clone(), ..CatalogDeployment::default() };
            match outcome {
                DeployOutcome::Planned(plan) => (StatusCode::OK, Json(CatalogDeployment { plan: Some(plan), ..empty })),
                DeployOutcome::Started(view) => {
                    let operation = Some((*view).into());
                    (StatusCode::ACCEPTED, Json(CatalogDeployment { operation, passwords, ..empty }))
                }
            }
        };
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
        let key = DeploymentKey { tenant: tenant.clone(), kind: DeploymentKind::Project, name: name.clone() };
        if let Some(id) = self.deployment_operation_id(&write, &key)
            && let Some(repeated) = self.deployment_operation(id).await
        {
            // The first request stored other passwords than those of this draft.
            return Ok(respond(DeployOutcome::Started(Box::new(repeated)), BTreeMap::new()));
        }
        let has_default_timeout = params.get::<u64>(ops::DeployOptions::TIMEOUT_MS, "milliseconds")?.is_none();
        let options = UpOptions { wait: true, has_default_timeout, ..UpOptions::default() };
        let change = ProjectChange::Up(Box::new(PutProject { source, options, ..PutProject::default() }));
        let timeout = params.deploy_timeout()?;
        // The revision stops this request if another one creates the project meanwhile.
        let revision = self.cluster.ledger().read(|state| check_name_unused(state, &key))?;
        let write = Write { if_revision: Some(revision), ..write };
        let dry_run = Write { dry_run: true, ..write.clone() };
        let mut outcome = self.change_project(&dry_run, (&tenant, &name), change.clone(), timeout).await?;
        if let DeployOutcome::Planned(plan) = &outcome {
            check_nothing_adopted(plan)?;
        }
        if !write.dry_run {
            outcome = self.change_project(&write, (&tenant, &name), change, timeout).await?;
        }
        Ok(respond(outcome, passwords))
    }
}

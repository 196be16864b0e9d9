//! Projects. Their operations make requests of this API, with the rights of the caller who has begun them.

use axum::Json;
use axum::extract::State;
use axum::response::Response;

use super::{Names, Shared};
use crate::backend::{Deploying, Query, Read, Result, Write};
use crate::extract::{At, Bulk, Input, Params};
#[cfg(test)]
use crate::extract::{ListParams, PatienceParams, ReadParams, WriteParams};
use crate::respond::Tagged;
use crate::types::*;

/// A tenant's projects by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/projects", tag = "projects",
    params(ListParams, ReadParams, ("tenant" = String, Path)), responses((status = 200, body = List<Project>))))]
pub async fn list(
    State(shared): State<Shared>,
    read: Read,
    query: Query,
    At(tenant): At<String>,
) -> Result<Json<List<Project>>> {
    let tenant = shared.tenant(&read.caller, &tenant)?;
    let page = shared.backend.list_projects(&read, &tenant, &query).await?;
    Ok(Json(List::of(page, |project| project.name.clone())))
}

/// One project, with its resolved file.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/projects/{name}", tag = "projects",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = Answer<Project>))))]
pub async fn inspect(State(shared): State<Shared>, read: Read, At(path): At<Names>) -> Result<Tagged<Answer<Project>>> {
    let tenant = shared.tenant(&read.caller, &path.0)?;
    let one = shared.backend.project(&read, &tenant, &path.1).await?;
    Ok(Tagged::ok(one.item.revision, Answer::of(one)))
}

async fn change(shared: Shared, write: Write, params: Params, path: Names, change: ProjectChange) -> Result<Deploying> {
    let tenant = shared.tenant(&write.caller, &path.0)?;
    shared.backend.change_project(&write, (&tenant, &path.1), change, params.long_patience()?).await
}

/// Make a project as a compose file says.
///
/// The node checks what it can, then the cluster carries the operation out, also when this node dies. An operation of the project
/// that is under way ends as cancelled.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/projects/{name}", tag = "projects",
    request_body = PutProject,
    params(WriteParams, PatienceParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = Operation), (status = 200, description = "A dry run", body = DeploymentPlan))))]
pub async fn put(
    State(shared): State<Shared>,
    write: Write,
    params: Params,
    At(path): At<Names>,
    Bulk(asked): Bulk<PutProject>,
) -> Result<Deploying> {
    change(shared, write, params, path, ProjectChange::Up(Box::new(asked))).await
}

/// Return to an earlier version of a project. Volumes keep their content.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/projects/{name}/rollback", tag = "projects",
    request_body = RollBackProject,
    params(WriteParams, PatienceParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = Operation), (status = 200, description = "A dry run", body = DeploymentPlan))))]
pub async fn roll_back(
    State(shared): State<Shared>,
    write: Write,
    params: Params,
    At(path): At<Names>,
    Input(asked): Input<RollBackProject>,
) -> Result<Deploying> {
    change(shared, write, params, path, ProjectChange::RollBack(asked)).await
}

/// End a project, and delete its volumes if asked for.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/projects/{name}/down", tag = "projects",
    request_body = EndProject,
    params(WriteParams, PatienceParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = Operation), (status = 200, description = "A dry run", body = DeploymentPlan))))]
pub async fn down(
    State(shared): State<Shared>,
    write: Write,
    params: Params,
    At(path): At<Names>,
    Bulk(asked): Bulk<EndProject>,
) -> Result<Deploying> {
    change(shared, write, params, path, ProjectChange::Down(asked)).await
}

/// End a project. Its volumes stay.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/projects/{name}", tag = "projects",
    params(WriteParams, PatienceParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = Operation), (status = 200, description = "A dry run", body = DeploymentPlan))))]
pub async fn delete(
    State(shared): State<Shared>,
    write: Write,
    params: Params,
    At(path): At<Names>,
) -> Result<Deploying> {
    change(shared, write, params, path, ProjectChange::Down(EndProject::default())).await
}

/// The output of the machines that a project has now, as lines of JSON.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/projects/{name}/logs", tag = "projects",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path),
        ("tail" = Option<u64>, Query, description = "The last this many lines of each machine; all without it"),
        ("since" = Option<String>, Query, description = "No lines from before, as for the log of a machine"),
        ("until" = Option<String>, Query, description = "No lines from this moment on"),
        ("follow" = Option<bool>, Query, description = "Go on with new lines of these machines")),
    responses((status = 200, description = "One a line", body = LogLine, content_type = "application/x-ndjson"))))]
pub async fn logs(State(shared): State<Shared>, read: Read, params: Params, At(path): At<Names>) -> Result<Response> {
    super::streams::logs_by_label(&shared, &read, &params, &path, "project").await
}

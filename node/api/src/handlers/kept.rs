//! Contents of volumes that nodes keep aside. Their tenants are known only once the contents are found, so the backend
//! checks the rights.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use fabric::model::Name;

use super::disks::check;
use super::{Names, Shared};
use crate::backend::{Query, Read, Result, Write};
use crate::extract::{At, Input, Params};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::Accepted;
use crate::rights;
#[cfg(test)]
use crate::types::Operation;
use crate::types::{AdoptVolumes, AdoptedVolumes, KeptVolume, List, MoveVolume, RestoreKeptVolume, parse_name};

/// Contents of deleted volumes and others that nodes keep aside, by tenant and volume.
#[cfg_attr(test, utoipa::path(get, path = "/v1/kept-volumes", tag = "volumes",
    params(ListParams, ReadParams, ("tenant" = Option<String>, Query, description = "Only those of this tenant")),
    responses((status = 200, body = List<KeptVolume>))))]
pub async fn list(
    State(shared): State<Shared>,
    read: Read,
    query: Query,
    params: Params,
) -> Result<Json<List<KeptVolume>>> {
    check(&read.caller)?;
    let tenant = params.get::<Name>("tenant", "the name of a tenant")?;
    let page = shared.backend.list_kept(&read, &query, tenant.as_ref()).await?;
    Ok(Json(List::of(page, KeptVolume::key)))
}

/// Keep the volumes in the data directory of a former node, on the host of the node that is asked. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/kept-volumes", tag = "volumes", request_body = AdoptVolumes,
    params(WriteParams),
    responses((status = 200, body = AdoptedVolumes))))]
pub async fn adopt(
    State(shared): State<Shared>,
    write: Write,
    Input(asked): Input<AdoptVolumes>,
) -> Result<Json<AdoptedVolumes>> {
    rights::operator(&write.caller)?;
    let volumes = shared.backend.adopt_volumes(&write, &asked.directory).await?;
    Ok(Json(AdoptedVolumes { volumes }))
}

/// Give a volume a kept content back, or make a volume of it. The content that the volume has is kept aside instead.
#[cfg_attr(test, utoipa::path(post, path = "/v1/kept-volumes/{id}/restore", tag = "volumes",
    request_body = RestoreKeptVolume,
    params(WriteParams, ("id" = String, Path)),
    responses((status = 202, body = Operation))))]
pub async fn restore(
    State(shared): State<Shared>,
    write: Write,
    At(id): At<String>,
    Input(request): Input<RestoreKeptVolume>,
) -> Result<Accepted> {
    check(&write.caller)?;
    let to = request.to.map(|to| parse_name("to", &to)).transpose()?;
    Ok(Accepted(shared.backend.restore_kept(&write, &id, to.as_ref()).await?.into()))
}

/// Delete a kept content.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/kept-volumes/{id}", tag = "volumes", params(WriteParams,
    ("id" = String, Path)),
    responses((status = 204, description = "Deleted"))))]
pub async fn delete(State(shared): State<Shared>, write: Write, At(id): At<String>) -> Result<StatusCode> {
    check(&write.caller)?;
    shared.backend.delete_kept(&write, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Carry a volume that no machine uses to another node. One that a machine uses moves with that.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tenants/{tenant}/volumes/{name}/move", tag = "volumes",
    request_body = MoveVolume,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 202, body = Operation))))]
pub async fn move_volume(
    State(shared): State<Shared>,
    write: Write,
    At(path): At<Names>,
    Input(asked): Input<MoveVolume>,
) -> Result<Accepted> {
    let (tenant, name) = shared.names(&write.caller, "volume", &path)?;
    rights::choose_node(&write.caller, asked.to.is_some())?;
    Ok(Accepted(shared.backend.move_volume(&write, &tenant, &name, asked.to.as_deref()).await?.into()))
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::json;

    use super::*;
    use crate::failure::Class;
    use crate::fake::{Served, TENANT};

    #[tokio::test]
    async fn a_kept_content_is_listed_restored_and_deleted() {
        let served = Served::new().await;
        let mut root = served.root();
        let list: List<KeptVolume> = root.get("/v1/kept-volumes?tenant=acme").await.unwrap();
        assert_eq!((list.items.len(), list.items[0].volume.as_str()), (1, "data"));
        let path = format!("/v1/kept-volumes/{}", list.items[0].id);
        let restore = format!("{path}/restore");
        let begun: Operation = root.send(Method::POST, &restore, &json!({ "to": "look" })).await.unwrap();
        assert_eq!((begun.kind.as_str(), begun.subject.as_str()), ("restore", "look"));
        root.send_only(Method::DELETE, &path, &json!({})).await.unwrap();
        let missing = root.send_only(Method::DELETE, "/v1/kept-volumes/none", &json!({})).await.unwrap_err();
        assert_eq!(missing.class, Class::NotFound);
        let adopt = json!({ "directory": "/srv/old" });
        let adopted: AdoptedVolumes = root.send(Method::POST, "/v1/kept-volumes", &adopt).await.unwrap();
        assert_eq!(adopted.volumes, 2);
        // Only operators may name paths of a host.
        let mut tenant = served.tcp(Some(TENANT));
        tenant.get::<List<KeptVolume>>("/v1/kept-volumes").await.unwrap();
        let denied = tenant.send::<_, AdoptedVolumes>(Method::POST, "/v1/kept-volumes", &adopt).await.unwrap_err();
        assert_eq!(denied.class, Class::Denied);
    }
}

//! Secrets of tenants.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;

use super::{Names, Shared};
use crate::backend::{Query, Read, Result, Write};
use crate::extract::{At, Input};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::Tagged;
use crate::rights;
use crate::types::{Answer, List, RotatedSecrets, Secret, SetSecret};

/// A tenant's secrets by name, without their values.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/secrets", tag = "secrets",
    params(ListParams, ReadParams, ("tenant" = String, Path)), responses((status = 200, body = List<Secret>))))]
pub async fn list(
    State(shared): State<Shared>,
    read: Read,
    query: Query,
    At(tenant): At<String>,
) -> Result<Json<List<Secret>>> {
    let tenant = shared.tenant(&read.caller, &tenant)?;
    let page = shared.backend.list_secrets(&read, &tenant, &query).await?;
    Ok(Json(List::of(page, |secret| secret.name.clone())))
}

/// One secret, without its value.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/secrets/{name}", tag = "secrets",
    params(ReadParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = Answer<Secret>))))]
pub async fn inspect(State(shared): State<Shared>, read: Read, At(path): At<Names>) -> Result<Tagged<Answer<Secret>>> {
    let (tenant, name) = shared.names(&read.caller, "secret", &path)?;
    let one = shared.backend.secret(&read, &tenant, &name).await?;
    Ok(Tagged::ok(one.item.revision, Answer::of(one)))
}

/// Give a secret a value, and make it if there is none.
///
/// Machines keep the value that they were made with. Name the secret in their specification anew to give them this one.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/secrets/{name}", tag = "secrets",
    request_body = SetSecret,
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = Secret))))]
pub async fn set(
    State(shared): State<Shared>,
    write: Write,
    At(path): At<Names>,
    Input(given): Input<SetSecret>,
) -> Result<Tagged<Secret>> {
    let (tenant, name) = shared.names(&write.caller, "secret", &path)?;
    let secret = shared.backend.set_secret(&write, &tenant, &name, given.bytes()?).await?;
    Ok(Tagged::ok(secret.revision, secret))
}

/// Delete a secret that nothing uses.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/secrets/{name}", tag = "secrets",
    params(WriteParams, ("tenant" = String, Path), ("name" = String, Path)),
    responses((status = 204, description = "Deleted"))))]
pub async fn delete(State(shared): State<Shared>, write: Write, At(path): At<Names>) -> Result<StatusCode> {
    let (tenant, name) = shared.names(&write.caller, "secret", &path)?;
    shared.backend.delete_secret(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Encrypt all secrets of the cluster with a new key. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/secrets/rotate", tag = "secrets", params(WriteParams),
    responses((status = 200, body = RotatedSecrets))))]
pub async fn rotate(State(shared): State<Shared>, write: Write) -> Result<Json<RotatedSecrets>> {
    rights::operator(&write.caller)?;
    Ok(Json(shared.backend.rotate_secrets(&write).await?))
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::failure::Class;
    use crate::fake::{Served, TENANT};

    #[tokio::test]
    async fn a_secret_is_set_and_never_told() {
        let served = Served::new().await;
        let mut tenant = served.tcp(Some(TENANT));
        let (all, one) = ("/v1/tenants/acme/secrets", "/v1/tenants/acme/secrets/db");
        let set: Secret = tenant.send(Method::PUT, one, &json!({ "value": "hunter2" })).await.unwrap();
        let again: Secret =
            tenant.send(Method::PUT, one, &json!({ "value": "68756e74657232", "hex": true })).await.unwrap();
        assert_eq!((set.version, again), (1, set.clone()), "it has that value");
        let answer = tenant.get_text(one).await.unwrap();
        assert!(answer.contains("\"db\"") && !answer.contains("hunter2"), "{answer}");
        assert_eq!(tenant.get::<List<Secret>>(all).await.unwrap().items, [set]);
        let rotate = "/v1/secrets/rotate";
        let denied = tenant.send::<_, Value>(Method::POST, rotate, &json!({})).await.unwrap_err();
        assert_eq!(denied.class, Class::Denied);
        served.root().send::<_, RotatedSecrets>(Method::POST, rotate, &json!({})).await.unwrap();
        tenant.send_only(Method::DELETE, one, &json!({})).await.unwrap();
        assert_eq!(tenant.get::<Value>(one).await.unwrap_err().class, Class::NotFound);
        let foreign = tenant.get::<Value>("/v1/tenants/other/secrets").await.unwrap_err();
        assert_eq!(foreign.class, Class::NotFound);
    }
}

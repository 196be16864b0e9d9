//! Secrets of tenants.

use super::*;
use crate::types::{ItemResponse, List, RotatedSecrets, Secret, SetSecret};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListSecrets, list),
        bind(ops::GetSecret, inspect),
        bind(ops::SetSecret, set),
        bind(ops::DeleteSecret, delete),
        bind(ops::RotateSecrets, rotate),
    ]
}

async fn list(api: ApiState, read: Read, query: Query, tenant: TenantPath) -> ApiResult<Json<List<Secret>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let page = api.backends.secret.list_secrets(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |secret| secret.name.clone())))
}

async fn inspect(api: ApiState, read: Read, path: ResourcePath) -> ApiResult<WithEtag<ItemResponse<Secret>>> {
    let (tenant, name) = api.authorize_resource(&read.caller, "secret", &path)?;
    let one = api.backends.secret.secret(&read, &tenant, &name).await?;
    Ok(WithEtag::ok(one.item.revision, ItemResponse::from_one(one)))
}

async fn set(
    api: ApiState,
    write: Write,
    path: ResourcePath,
    JsonBody(request): JsonBody<SetSecret>,
) -> ApiResult<WithEtag<Secret>> {
    let (tenant, name) = api.authorize_resource(&write.caller, "secret", &path)?;
    let secret = api.backends.secret.set_secret(&write, &tenant, &name, request.decode()?).await?;
    Ok(WithEtag::ok(secret.revision, secret))
}

async fn delete(api: ApiState, write: Write, path: ResourcePath) -> ApiResult<StatusCode> {
    let (tenant, name) = api.authorize_resource(&write.caller, "secret", &path)?;
    api.backends.secret.delete_secret(&write, &tenant, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn rotate(api: ApiState, write: Write) -> ApiResult<Json<RotatedSecrets>> {
    rights::require_operator(&write.caller)?;
    Ok(Json(api.backends.secret.rotate_secrets(&write).await?))
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::failure::Class;
    use crate::fake::{TENANT_TOKEN, TestServer};

    #[tokio::test]
    async fn secret_value_is_never_returned() {
        let server = TestServer::new().await;
        let mut tenant = server.tcp_client(Some(TENANT_TOKEN));
        let (list_path, item_path) = ("/v1/tenants/acme/secrets", "/v1/tenants/acme/secrets/db");
        let first: Secret = tenant.send(Method::PUT, item_path, &json!({ "value": "hunter2" })).await.unwrap();
        let second: Secret =
            tenant.send(Method::PUT, item_path, &json!({ "value": "68756e74657232", "hex": true })).await.unwrap();
        assert_eq!((first.version, second), (1, first.clone()), "it has that value");
        let response = tenant.get_text(item_path).await.unwrap();
        assert!(response.contains("\"db\"") && !response.contains("hunter2"), "{response}");
        assert_eq!(tenant.get::<List<Secret>>(list_path).await.unwrap().items, [first]);
        let rotate = "/v1/secrets/rotate";
        let denied = tenant.send::<_, Value>(Method::POST, rotate, &json!({})).await.unwrap_err();
        assert_eq!(denied.class, Class::Denied);
        server.root_client().send::<_, RotatedSecrets>(Method::POST, rotate, &json!({})).await.unwrap();
        tenant.send_only(Method::DELETE, item_path, &json!({})).await.unwrap();
        assert_eq!(tenant.get::<Value>(item_path).await.unwrap_err().class, Class::NotFound);
        let foreign = tenant.get::<Value>("/v1/tenants/other/secrets").await.unwrap_err();
        assert_eq!(foreign.class, Class::NotFound);
    }
}

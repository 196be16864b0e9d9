//! Tenant domains and their certificates.

use super::*;
use crate::types::{Certificate, Domain, List, PutCertificate};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::ListDomains, list),
        bind(ops::ListCertificates, list_certificates),
        bind(ops::PutCertificate, put_certificate),
        bind(ops::DeleteCertificate, delete_certificate),
    ]
}

async fn list(api: ApiState, read: Read, query: Query, tenant: TenantPath) -> ApiResult<Json<List<Domain>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let page = api.backends.ingress.list_domains(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |domain| domain.domain.clone())))
}

async fn list_certificates(
    api: ApiState,
    read: Read,
    query: Query,
    tenant: TenantPath,
) -> ApiResult<Json<List<Certificate>>> {
    let tenant = api.authorize_tenant(&read.caller, &tenant)?;
    let page = api.backends.ingress.list_certificates(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |certificate| certificate.domain.clone())))
}

async fn put_certificate(
    api: ApiState,
    write: Write,
    ResourcePath(tenant, domain): ResourcePath,
    JsonBody(request): JsonBody<PutCertificate>,
) -> ApiResult<WithEtag<Certificate>> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    let certificate = api.backends.ingress.put_certificate(&write, &tenant, &domain, request).await?;
    Ok(WithEtag::ok(certificate.revision, certificate))
}

async fn delete_certificate(
    api: ApiState,
    write: Write,
    ResourcePath(tenant, domain): ResourcePath,
) -> ApiResult<StatusCode> {
    let tenant = api.authorize_tenant(&write.caller, &tenant)?;
    api.backends.ingress.delete_certificate(&write, &tenant, &domain).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use serde_json::json;

    use super::*;
    use crate::failure::Class;
    use crate::fake::{TENANT_TOKEN, TestServer};

    #[tokio::test]
    async fn domain_owner_uploads_and_deletes_certificates() {
        let server = TestServer::new().await;
        let mut root = server.root_client();
        let domains: List<Domain> = root.get("/v1/tenants/acme/domains").await.unwrap();
        assert_eq!(domains.items[0].machines[0].machine, "web");
        let (list_path, item_path) = ("/v1/tenants/acme/certificates", "/v1/tenants/acme/certificates/*.example.org");
        let body = json!({ "chain": "chain", "key": "key" });
        let uploaded: Certificate = root.send(Method::PUT, item_path, &body).await.unwrap();
        assert!(uploaded.given && uploaded.domain == "*.example.org");
        assert_eq!(root.get::<List<Certificate>>(list_path).await.unwrap().items, [uploaded]);
        let error =
            root.send::<_, Certificate>(Method::PUT, item_path, &json!({ "chain": "chain" })).await.unwrap_err();
        assert_eq!(error.class, Class::Invalid);
        root.send_only(Method::DELETE, item_path, &json!({})).await.unwrap();
        assert_eq!(root.send_only(Method::DELETE, item_path, &json!({})).await.unwrap_err().class, Class::NotFound);
        let other =
            server.tcp_client(Some(TENANT_TOKEN)).get::<List<Domain>>("/v1/tenants/other/domains").await.unwrap_err();
        assert_eq!(other.class, Class::NotFound);
    }
}

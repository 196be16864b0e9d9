//! Tenant domains and their certificates.

use axum::extract::State;
use axum::http::StatusCode;

use super::{ApiState, ResourcePath};
use crate::backend::{Query, Read, Write};
use crate::extract::{JsonBody, PathParams};
#[cfg(test)]
use crate::extract::{ListParams, ReadParams, WriteParams};
use crate::respond::{ApiResult, Json, WithEtag};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{AcmeDnsZone, Certificate, Domain, List, PutCertificate};

/// List the domains that route to a tenant's machines, sorted by name.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/domains", tag = "domains",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::Domain>))))]
pub(crate) async fn list(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Domain>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.ingress.list_domains(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |domain| domain.domain.clone())))
}

/// List a tenant's certificates, sorted by domain. Private keys are not included.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/certificates", tag = "domains",
    params(ListParams, ReadParams, ("tenant" = String, Path)),
    responses((status = 200, body = schema::List<schema::Certificate>))))]
pub(crate) async fn list_certificates(
    State(shared): State<ApiState>,
    read: Read,
    query: Query,
    PathParams(tenant): PathParams<String>,
) -> ApiResult<Json<List<Certificate>>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let page = shared.backends.ingress.list_certificates(&read, &tenant, &query).await?;
    Ok(Json(List::from_page(page, |certificate| certificate.domain.clone())))
}

/// Upload a certificate for a domain. The ingress then stops ordering certificates for that domain.
#[cfg_attr(test, utoipa::path(put, path = "/v1/tenants/{tenant}/certificates/{domain}", tag = "domains",
    operation_id = "give_certificate",
    request_body = schema::PutCertificate, params(WriteParams, ("tenant" = String, Path), ("domain" = String, Path)),
    responses((status = 200, body = schema::Certificate))))]
pub(crate) async fn put_certificate(
    State(shared): State<ApiState>,
    write: Write,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
    JsonBody(request): JsonBody<PutCertificate>,
) -> ApiResult<WithEtag<Certificate>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    let certificate = shared.backends.ingress.put_certificate(&write, &tenant, &domain, request).await?;
    Ok(WithEtag::ok(certificate.revision, certificate))
}

/// Delete the certificate of a domain.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tenants/{tenant}/certificates/{domain}", tag = "domains",
    params(WriteParams, ("tenant" = String, Path), ("domain" = String, Path)),
    responses((status = 204, description = "Deleted"))))]
pub(crate) async fn delete_certificate(
    State(shared): State<ApiState>,
    write: Write,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
) -> ApiResult<StatusCode> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    shared.backends.ingress.delete_certificate(&write, &tenant, &domain).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Get the certificate that serves a domain, or the reason why it is pending.
#[cfg_attr(test, utoipa::path(get, path = "/v1/tenants/{tenant}/certificates/{domain}", tag = "domains",
    params(ReadParams, ("tenant" = String, Path), ("domain" = String, Path)),
    responses((status = 200, body = schema::Certificate))))]
pub(crate) async fn get_certificate(
    State(shared): State<ApiState>,
    read: Read,
    PathParams((tenant, domain)): PathParams<ResourcePath>,
) -> ApiResult<WithEtag<Certificate>> {
    let tenant = shared.authorize_tenant(&read.caller, &tenant)?;
    let certificate = shared.backends.ingress.certificate(&read, &tenant, &domain).await?;
    Ok(WithEtag::ok(certificate.revision, certificate))
}

/// Get the zone for DNS validation of certificates, with the records that delegate it.
#[cfg_attr(test, utoipa::path(get, path = "/v1/acme-dns", tag = "domains", params(ReadParams),
    responses((status = 200, body = schema::AcmeDnsZone))))]
pub(crate) async fn get_acme_dns(State(shared): State<ApiState>, read: Read) -> ApiResult<Json<AcmeDnsZone>> {
    rights::require_operator(&read.caller)?;
    Ok(Json(shared.backends.ingress.acme_dns(&read).await?))
}

/// Set the zone for DNS validation. All ingress nodes then answer DNS queries for it. Operators only.
#[cfg_attr(test, utoipa::path(put, path = "/v1/acme-dns", tag = "domains", request_body = schema::AcmeDnsZone,
    params(WriteParams), responses((status = 200, body = schema::AcmeDnsZone))))]
pub(crate) async fn set_acme_dns(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(zone): JsonBody<AcmeDnsZone>,
) -> ApiResult<Json<AcmeDnsZone>> {
    rights::require_operator(&write.caller)?;
    Ok(Json(shared.backends.ingress.set_acme_dns(&write, zone).await?))
}

/// Disable DNS validation. Wildcard certificates are no longer renewed. Operators only.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/acme-dns", tag = "domains", params(WriteParams),
    responses((status = 204, description = "Disabled"))))]
pub(crate) async fn delete_acme_dns(State(shared): State<ApiState>, write: Write) -> ApiResult<StatusCode> {
    rights::require_operator(&write.caller)?;
    shared.backends.ingress.delete_acme_dns(&write).await?;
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

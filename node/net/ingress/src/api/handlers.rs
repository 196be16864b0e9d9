//! Admin API handlers for tenant domains and their certificates.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Certificate, Domain, List, PutCertificate};

use crate::handle::Ingress;

pub(crate) fn routes(handle: &Weak<Ingress>) -> Vec<Route> {
    vec![
        bind_method(ops::ListDomains, handle, Ingress::handle_list_domains),
        bind_method(ops::ListCertificates, handle, Ingress::handle_list_certificates),
        bind_method(ops::PutCertificate, handle, Ingress::handle_put_certificate),
        bind_method(ops::DeleteCertificate, handle, Ingress::handle_delete_certificate),
    ]
}

impl Ingress {
    async fn handle_list_domains(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Domain>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let page = self.list_domains(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |domain| domain.domain.clone())))
    }

    async fn handle_list_certificates(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<Certificate>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let page = self.list_certificates(&read, &tenant, &query).await?;
        Ok(Json(List::from_page(page, |certificate| certificate.domain.clone())))
    }

    async fn handle_put_certificate(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, domain): ResourcePath,
        JsonBody(request): JsonBody<PutCertificate>,
    ) -> Result<WithEtag<Certificate>> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        let certificate = self.put_certificate(&write, &tenant, &domain, request).await?;
        Ok(WithEtag::ok(certificate.revision, certificate))
    }

    async fn handle_delete_certificate(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, domain): ResourcePath,
    ) -> Result<StatusCode> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        self.delete_certificate(&write, &tenant, &domain).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

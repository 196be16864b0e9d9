//! Records denied requests for auditing. A denial is detected from the final response, so individual authorization
//! checks do not have to report it.

use axum::body::Body;
use axum::extract::Query;
use axum::http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;

use super::backend::{Caller, Rights};
use super::respond::ErrorCode;
use super::types::DeniedRequest;
use crate::hooks::ApiHooks;

const PATH_BYTES_MAX: usize = 200;
const METHOD_BYTES_MAX: usize = 16;

/// The parts of a request that are needed after its handler has consumed it.
pub(crate) struct RequestTrace {
    method: Method,
    uri: Uri,
    /// Set once the request is authenticated.
    pub caller: Option<Caller>,
}

impl RequestTrace {
    pub(crate) fn from_request(request: &Request<Incoming>) -> Self {
        RequestTrace { method: request.method().clone(), uri: request.uri().clone(), caller: None }
    }

    /// Records the request if the response denies it.
    pub(crate) fn record_if_denied(
        self,
        hooks: &ApiHooks,
        response: &Response<Body>,
        describe_client: &dyn Fn() -> String,
    ) {
        let status = response.status();
        if !status.is_client_error() {
            return;
        }
        let dry_run = self.is_dry_run();
        if status == StatusCode::NOT_FOUND && !dry_run && !self.may_be_out_of_scope(hooks) {
            return;
        }
        let tenant = match self.caller.as_ref().map(|caller| &caller.rights) {
            Some(Rights::Tenant(tenant)) => hooks.limits.limit_scope(tenant).name.to_string(),
            _ => String::new(),
        };
        hooks.denials.record_denial(DeniedRequest {
            caller: self.caller.map(|caller| caller.subject).unwrap_or_default(),
            tenant,
            from: describe_client(),
            method: sanitize(self.method.as_str(), METHOD_BYTES_MAX),
            path: sanitize(self.uri.path(), PATH_BYTES_MAX),
            dry_run,
            status: status.as_u16(),
            code: response.extensions().get::<ErrorCode>().map(|code| code.0.clone()).unwrap_or_default(),
            count: 1,
            ..DeniedRequest::default()
        });
    }

    fn is_dry_run(&self) -> bool {
        Query::<Vec<(String, String)>>::try_from_uri(&self.uri)
            .is_ok_and(|pairs| pairs.iter().any(|(key, value)| key == "dry_run" && value.eq_ignore_ascii_case("true")))
    }

    /// Whether a 404 may actually be a denial. Resources outside a token's scope are reported as not found.
    fn may_be_out_of_scope(&self, hooks: &ApiHooks) -> bool {
        let Some(Caller { rights: Rights::Tenant(own), services, .. }) = &self.caller else { return false };
        let path_tenant =
            self.uri.path().strip_prefix("/v1/tenants/").and_then(|rest| rest.split('/').next()?.parse().ok());
        !services.is_empty() || path_tenant.is_none_or(|tenant| !hooks.auth.is_in_subtree(&tenant, own))
    }
}

fn sanitize(text: &str, bytes_max: usize) -> String {
    if fabric::contains_token(text) {
        return "(token redacted)".to_owned();
    }
    text.chars().map(|c| if c.is_ascii_graphic() { c } else { '?' }).take(bytes_max).collect()
}

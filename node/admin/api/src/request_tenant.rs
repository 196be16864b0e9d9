//! Finds the tenant that a request is about. It selects among the grants of an SSO login, and confers no rights.

use axum::http::{HeaderMap, Uri};
use fabric::model::Name;

use crate::client::TENANT_HEADER;

/// Routes that only cluster-wide roles can read. The client's current tenant does not apply to them.
const CLUSTER_ROUTES: [&str; 8] = ["audit", "backup", "ca", "history", "nodes", "sso", "status", "tokens"];

pub(crate) fn request_tenant(uri: &Uri, headers: &HeaderMap) -> Option<Name> {
    let mut segments = uri.path().strip_prefix("/v1/")?.split('/');
    let name = match (segments.next()?, segments.next()) {
        ("tenants", Some(tenant)) => tenant,
        (route, _) if CLUSTER_ROUTES.contains(&route) => return None,
        _ => {
            let in_query = uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("tenant="));
            in_query.or_else(|| headers.get(TENANT_HEADER)?.to_str().ok())?
        }
    };
    name.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_overrides_query_and_query_overrides_header() {
        let headers = HeaderMap::from_iter([(TENANT_HEADER, "c".parse().unwrap())]);
        for (uri, expected) in [
            ("/v1/tenants/a/machines?tenant=b", Some("a")),
            ("/v1/events?follow=true&tenant=b", Some("b")),
            ("/v1/whoami", Some("c")),
            ("/v1/nodes/n1", None),
            ("/v1/tenants/%20/machines", None),
        ] {
            assert_eq!(request_tenant(&uri.parse().unwrap(), &headers).as_ref().map(Name::as_str), expected, "{uri}");
        }
    }
}

//! Finds the declaration of a request's operation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::Method;

use crate::ops::{self, Spec};

/// `route` is a path template, such as `/v1/nodes/{node}`, or its alias.
pub(crate) fn find(method: &Method, route: &str) -> Option<&'static Spec> {
    static BY_ROUTE: LazyLock<BTreeMap<&str, Vec<&Spec>>> = LazyLock::new(|| {
        let mut by_route = BTreeMap::<_, Vec<_>>::new();
        for spec in ops::all() {
            spec.paths().for_each(|path| by_route.entry(path).or_default().push(spec));
        }
        by_route
    });
    let method = if *method == Method::HEAD { "GET" } else { method.as_str() };
    BY_ROUTE.get(route)?.iter().copied().find(|spec| spec.method == method)
}

/// Whether requests for this path need no token.
pub(crate) fn is_public(path: &str) -> bool {
    static PATHS: LazyLock<Vec<&str>> =
        LazyLock::new(|| ops::all().filter(|spec| spec.permission.is_none()).map(|spec| spec.path).collect());
    PATHS.contains(&path)
}

/// Names of the query parameters that a route accepts.
pub(crate) fn query_parameters(method: &Method, route: &str) -> Vec<&'static str> {
    find(method, route).into_iter().flat_map(Spec::query_parameters).map(|parameter| parameter.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_probes_and_logins_are_public() {
        let public: Vec<&str> = ops::all().map(|spec| spec.path).filter(|path| is_public(path)).collect();
        assert_eq!(public, ["/healthz", "/readyz", "/v1/login", "/v1/login/begin", "/v1/login/finish"]);
    }
}

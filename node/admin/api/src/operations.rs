//! Finds the declaration of a request's operation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::Method;

use crate::ops::{self, Operation, Spec};

/// The writes that work on a node without a quorum. None of them reports success for a change of the ledger.
const WITHOUT_QUORUM: &[&Spec] = &[
    // An operator needs these while the quorum is lost.
    ops::RecoverLedger::SPEC,
    ops::StopNode::SPEC,
    ops::CancelOperation::SPEC,
    // A full disk can be the reason that the quorum is lost.
    ops::DeleteDisk::SPEC,
    ops::DeleteRetainedVolume::SPEC,
    // Key-value stores confirm their writes with a second replica.
    ops::PutKey::SPEC,
    ops::ImportKeys::SPEC,
    ops::DeleteKey::SPEC,
    // These fill a cache.
    ops::ListMissingChunks::SPEC,
    ops::PutChunk::SPEC,
    ops::PrefetchImage::SPEC,
];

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

/// Whether a write must first confirm the quorum.
pub(crate) fn needs_quorum(method: &Method, route: &str) -> bool {
    let Some(spec) = find(method, route) else { return true };
    !WITHOUT_QUORUM.iter().any(|exempt| exempt.method == spec.method && exempt.path == spec.path)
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

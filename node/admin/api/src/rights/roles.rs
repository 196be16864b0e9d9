//! Checks a caller's role against the declared permissions. Does no I/O.

use std::collections::BTreeSet;

use axum::http::Method;
use fabric::model::AccessRole;

use crate::backend::{Caller, Rights, SITE_SUBJECT_PREFIX};
use crate::failure::Failure;
use crate::operations;
use crate::ops::{self, Permission};

/// The permissions of all operations. Those with the same verb and kind are adjacent.
fn permissions() -> impl Iterator<Item = &'static Permission> {
    ops::all().filter_map(|spec| spec.permission.as_ref())
}

fn allows(rule: &Permission, caller: &Caller) -> bool {
    rule.roles.contains(&caller.role) && (rule.allows_scoped || caller.services.is_empty())
}

/// The `denied` error for a role, with a hint that lists sufficient roles.
fn role_denied(caller: &Caller, rule: Option<&Permission>) -> Failure {
    let action = rule.map_or_else(
        || "permission for this request".to_owned(),
        |rule| format!("the `{}` permission for {} resources", rule.verb.replace("see", "view"), rule.kind),
    );
    let roles = rule.into_iter().flat_map(|rule| rule.roles).filter(|role| !role.is_cluster_wide());
    let sufficient: Vec<&str> = roles.map(|role| role.as_str()).chain(["operator"]).collect();
    if caller.subject.starts_with(SITE_SUBJECT_PREFIX) && caller.services.is_empty() {
        let hint = match rule.is_some_and(|rule| rule.roles.contains(&AccessRole::Member)) {
            true => "both your role and the link's grant must allow it; to see the grant, run: smartnode site list",
            false => "links allow at most the role member; log in to that site to do this",
        };
        return Failure::denied(format!("the role {} through a site link lacks {action}", caller.role)).hint(hint);
    }
    let message = match caller.services.is_empty() {
        true => format!("{} with role {} lacks {action}", caller.subject, caller.role),
        false => format!("{} is limited to specific services and lacks {action}", caller.subject),
    };
    if !caller.services.is_empty() && rule.is_some_and(|rule| rule.roles.contains(&caller.role)) {
        return Failure::denied(message).hint("use a token that was created without --service");
    }
    Failure::denied(message).hint(format!("use a token with a sufficient role: {}", sufficient.join(", ")))
}

/// Checks that the caller's role allows an operation, identified by method and route. Root on a worker always passes
/// this check, and handlers restrict it to its own node.
pub(crate) fn check_operation(caller: &Caller, method: &Method, path: &str) -> Result<(), Failure> {
    if caller.role == AccessRole::Operator {
        return Ok(());
    }
    let rule = operations::find(method, path).and_then(|spec| spec.permission.as_ref());
    if rule.is_some_and(|rule| allows(rule, caller)) { Ok(()) } else { Err(role_denied(caller, rule)) }
}

/// Maps synonyms and plurals, such as `list services`, to the declared verb and kind.
pub(crate) fn normalize<'a>(verb: &'a str, kind: &'a str) -> (&'a str, &'a str) {
    let verb = match verb {
        "get" | "inspect" | "list" | "read" | "view" => "see",
        "change" | "edit" | "scale" => "update",
        "copy" => "cp",
        "shell" => "exec",
        other => other,
    };
    let is_known = |kind: &str| permissions().any(|rule| rule.kind == kind);
    (verb, kind.strip_suffix('s').filter(|singular| is_known(singular)).unwrap_or(kind))
}

/// Checks whether a caller may apply a verb to a kind of resource.
///
/// # Errors
/// `denied` with the reason, or `invalid` for an unknown verb or kind.
pub(crate) fn check_permission(caller: &Caller, verb: &str, kind: &str) -> Result<(), Failure> {
    let kind_rules: Vec<&Permission> = permissions().filter(|rule| rule.kind == kind).collect();
    if kind_rules.is_empty() {
        let mut kinds: Vec<&str> = permissions().map(|rule| rule.kind).collect();
        let mut seen = BTreeSet::new();
        kinds.retain(|name| seen.insert(*name));
        return Err(Failure::invalid("resource", kind, format!("one of {}", kinds.join(", "))));
    }
    let Some(rule) = kind_rules.iter().find(|rule| rule.verb == verb) else {
        let mut verbs: Vec<&str> = kind_rules.iter().map(|rule| rule.verb).collect();
        let mut seen = BTreeSet::new();
        verbs.retain(|name| seen.insert(*name));
        return Err(Failure::invalid("verb", verb, format!("one of {} for {kind} resources", verbs.join(", "))));
    };
    let is_allowed = match caller.rights {
        Rights::Node(_) => verb == "see" && matches!(kind, "node" | "cluster"),
        _ if caller.role == AccessRole::Operator => true,
        _ => kind_rules.iter().any(|rule| rule.verb == verb && allows(rule, caller)),
    };
    if is_allowed { Ok(()) } else { Err(role_denied(caller, Some(*rule))) }
}

//! What the role of a caller allows, by the table. Pure.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use axum::http::Method;
use fabric::model::AccessRole;

use super::table::{OF_SERVICES, RULES, Rule};
use crate::backend::{Caller, Rights};
use crate::failure::Failure;

/// The rule of an operation, and whether tokens for single services may carry it out.
fn rule_of(method: &Method, path: &str) -> Option<(&'static Rule, bool)> {
    static BY_OPERATION: OnceLock<BTreeMap<&'static str, (&'static Rule, bool)>> = OnceLock::new();
    let rules = BY_OPERATION.get_or_init(|| {
        let of = |rule: &'static Rule| rule.operations.iter().map(move |it| (*it, (rule, OF_SERVICES.contains(it))));
        RULES.iter().flat_map(of).collect()
    });
    let method = if *method == Method::HEAD { "GET" } else { method.as_str() };
    rules.get(format!("{method} {path}").as_str()).copied()
}

/// The refusal of a role, with the roles that are enough.
fn not_for(caller: &Caller, rule: Option<&Rule>) -> Failure {
    let what = rule.map_or_else(|| "this".to_owned(), |rule| format!("`{} {}`", rule.verb, rule.kind));
    let roles = rule.into_iter().flat_map(|rule| rule.roles).filter(|role| !role.is_of_cluster());
    let enough: Vec<&str> = roles.map(|role| role.word()).chain(["operator"]).collect();
    let words = match caller.services.is_empty() {
        true => format!("{} has the role {}, which does not allow {what}", caller.subject, caller.role),
        false => format!("{} is for single services, and does not allow {what}", caller.subject),
    };
    if !caller.services.is_empty() && rule.is_some_and(|rule| rule.roles.contains(&caller.role)) {
        return Failure::denied(words).hint("use a token for the whole tenant");
    }
    Failure::denied(words).hint(format!("it needs a token with the role {}", enough.join(" or ")))
}

/// Whether the role of a caller allows an operation, given by its method and the path of its route. Root of a worker has no
/// role in the table: the handlers check what it may do, since that depends on the node.
///
/// # Errors
/// `denied`.
pub fn operation(caller: &Caller, method: &Method, path: &str) -> Result<(), Failure> {
    if caller.role == AccessRole::Operator {
        return Ok(());
    }
    let found = rule_of(method, path);
    let allowed = found.is_some_and(|(rule, of_services)| {
        rule.roles.contains(&caller.role) && (of_services || caller.services.is_empty())
    });
    if allowed { Ok(()) } else { Err(not_for(caller, found.map(|(rule, _)| rule))) }
}

/// The verb and the kind of the table for words that mean the same, such as `list services`.
pub fn meant<'a>(verb: &'a str, kind: &'a str) -> (&'a str, &'a str) {
    let verb = match verb {
        "get" | "inspect" | "list" | "read" | "view" => "see",
        "change" | "edit" | "scale" => "update",
        "copy" => "cp",
        "shell" => "exec",
        other => other,
    };
    let is_known = |kind: &str| RULES.iter().any(|rule| rule.kind == kind);
    (verb, kind.strip_suffix('s').filter(|one| is_known(one)).unwrap_or(kind))
}

/// Whether a caller may do something to a kind of resource.
///
/// # Errors
/// `denied`, with the reason; `invalid` for unknown words.
pub fn can(caller: &Caller, verb: &str, kind: &str) -> Result<(), Failure> {
    let of_kind: Vec<&Rule> = RULES.iter().filter(|rule| rule.kind == kind).collect();
    if of_kind.is_empty() {
        let mut kinds: Vec<&str> = RULES.iter().map(|rule| rule.kind).collect();
        kinds.dedup();
        return Err(Failure::invalid("resource", kind, format!("one of {}", kinds.join(", "))));
    }
    let Some(rule) = of_kind.iter().find(|rule| rule.verb == verb) else {
        let verbs: Vec<&str> = of_kind.iter().map(|rule| rule.verb).collect();
        return Err(Failure::invalid("verb", verb, format!("for a {kind} one of {}", verbs.join(", "))));
    };
    let is_allowed = match caller.rights {
        Rights::Node(_) => verb == "see" && matches!(kind, "node" | "cluster"),
        _ if caller.role == AccessRole::Operator => true,
        _ => {
            let is_open = rule.operations.iter().any(|it| caller.services.is_empty() || OF_SERVICES.contains(it));
            is_open && rule.roles.contains(&caller.role)
        }
    };
    if is_allowed { Ok(()) } else { Err(not_for(caller, Some(*rule))) }
}

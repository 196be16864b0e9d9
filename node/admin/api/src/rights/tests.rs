//! Checks every role against every API operation.

use std::collections::BTreeSet;

use fabric::model::{AccessRole, MachineOptions};

use super::roles;
use crate::backend::{Caller, Rights};
use crate::failure::Class;
use crate::operations::is_public;
use crate::ops;
use crate::stub::Stub;

/// Method and path of every operation in the OpenAPI document that needs a token.
fn documented_operations() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for (path, methods) in crate::openapi_generator::openapi()["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys().filter(|_| !is_public(path)) {
            all.insert(format!("{} {path}", method.to_uppercase()));
        }
    }
    all
}

fn allowed_operations(role: AccessRole) -> BTreeSet<String> {
    let allowed = ops::all().filter(|spec| spec.permission.as_ref().is_some_and(|rule| rule.roles.contains(&role)));
    allowed.map(|spec| format!("{} {}", spec.method, spec.path)).collect()
}

fn caller(role: AccessRole) -> Caller {
    let rights = if role.is_cluster_wide() { Rights::Operator } else { Rights::Tenant(crate::stub::name("acme")) };
    Caller { role, ..Caller::new(format!("token of a {role}"), rights) }
}

#[test]
fn every_operation_has_one_rule() {
    let with_rule = ops::all().filter(|spec| spec.permission.is_some());
    let mut with_rule: Vec<String> = with_rule.map(|spec| format!("{} {}", spec.method, spec.path)).collect();
    with_rule.sort();
    assert_eq!(with_rule, Vec::from_iter(documented_operations()));
}

#[test]
fn each_tenant_role_includes_the_role_below() {
    let roles =
        [AccessRole::Viewer, AccessRole::Deployer, AccessRole::Member, AccessRole::Admin].map(allowed_operations);
    for pair in roles.windows(2) {
        assert!(pair[0].is_subset(&pair[1]) && pair[0] != pair[1], "{:?}", pair[0].difference(&pair[1]));
    }
    // These two roles only read.
    for role in [AccessRole::Viewer, AccessRole::Auditor] {
        let reads = |operation: &String| operation.starts_with("GET ") || operation.contains(" /v1/session");
        assert!(allowed_operations(role).iter().all(reads), "{role}");
    }
    let auditor = allowed_operations(AccessRole::Auditor);
    for contents in ["logs", "kv/{name}/value", "archive", "trace"] {
        assert!(!auditor.iter().any(|operation| operation.ends_with(contents)), "{contents}");
    }
    // These endpoints give access to the inside of a machine, so they require the member role even for GET.
    let posts = ["exec", "console", "copy", "forward"].map(|endpoint| ("POST", endpoint));
    for (method, endpoint) in posts.into_iter().chain([("GET", "exec"), ("GET", "console")]) {
        let operation = format!("{method} /v1/tenants/{{tenant}}/machines/{{name}}/{endpoint}");
        assert!(!roles[1].contains(operation.as_str()) && roles[2].contains(operation.as_str()), "{endpoint}");
    }
}

/// The daemon's `route_tests` send the denied requests through the port.
#[test]
fn role_check_follows_the_table() {
    for role in AccessRole::ALL {
        let allowed = allowed_operations(role);
        for operation in documented_operations() {
            let (method, route) = operation.split_once(' ').unwrap();
            let is_allowed = role == AccessRole::Operator || allowed.contains(operation.as_str());
            let by_role = roles::check_operation(&caller(role), &method.parse().unwrap(), route);
            assert_eq!(by_role.is_ok(), is_allowed, "{role}: {operation}");
        }
    }
}

#[test]
fn only_operators_grant_devices_and_capabilities() {
    let none = MachineOptions::default();
    let devices = MachineOptions { devices: vec!["/dev/kvm".to_owned()], ..none.clone() };
    let capabilities = MachineOptions { cap_add: vec!["SYS_ADMIN".to_owned()], ..none.clone() };
    for options in [devices, capabilities] {
        let check = |role| super::check_privileges(&caller(role), &none, &options).map_err(|failure| failure.class);
        assert_eq!(check(AccessRole::Member), Err(Class::Denied));
        assert_eq!(check(AccessRole::Operator), Ok(()));
    }
}

#[test]
fn service_scoped_token_cannot_access_other_resources() {
    let scoped = Caller { services: vec![crate::stub::name("web")], ..caller(AccessRole::Deployer) };
    let check = |name: &str| {
        super::check_resource(
            &Stub::default(),
            &scoped,
            &crate::stub::name("acme"),
            ("service", &crate::stub::name(name)),
        )
    };
    assert!(check("web").is_ok());
    assert_eq!(check("db").unwrap_err().class, Class::NotFound);
    let operation = |line: &str| {
        let (method, route) = line.split_once(' ').unwrap();
        roles::check_operation(&scoped, &method.parse().unwrap(), route)
    };
    assert!(operation("PATCH /v1/tenants/{tenant}/services/{name}").is_ok());
    let denied = operation("GET /v1/tenants/{tenant}/secrets").unwrap_err();
    assert_eq!(denied.refusal.hint.as_deref(), Some("use a token that was created without --service"));
    assert!(roles::check_permission(&scoped, "logs", "service").is_ok());
    let fields = |fields: &[&str]| {
        let fields: Vec<String> = fields.iter().map(|field| (*field).to_owned()).collect();
        super::check_service_fields(&scoped, fields.iter())
    };
    assert!(fields(&["image", "replicas"]).is_ok());
    assert!(fields(&["image", "secrets"]).unwrap_err().refusal.message.contains("secrets"));
}

//! Every role asks for every operation of the API.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::Method;
use fabric::model::AccessRole;
use serde_json::Value;

use super::roles;
use super::table::{OF_SERVICES, RULES};
use crate::backend::{Caller, Rights};
use crate::failure::Class;
use crate::fake::Served;
use crate::gate::OPEN;

/// Method and path of every operation that needs a token, as the API's description has them.
fn described() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for (path, methods) in crate::description::openapi()["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys().filter(|_| !OPEN.contains(&path.as_str())) {
            all.insert(format!("{} {path}", method.to_uppercase()));
        }
    }
    all
}

/// The operations that a role may carry out, by the table.
fn of_role(role: AccessRole) -> BTreeSet<&'static str> {
    let rules = RULES.iter().filter(|rule| rule.roles.contains(&role));
    rules.flat_map(|rule| rule.operations).copied().collect()
}

fn caller(role: AccessRole) -> Caller {
    let rights = if role.is_of_cluster() { Rights::Operator } else { Rights::Tenant(crate::fake::name("acme")) };
    Caller { role, ..Caller::new(format!("token of a {role}"), rights) }
}

#[test]
fn every_operation_has_one_rule() {
    let mut ruled = BTreeMap::new();
    for operation in RULES.iter().flat_map(|rule| rule.operations) {
        *ruled.entry((*operation).to_owned()).or_insert(0) += 1;
    }
    let (ruled_once, described) = (ruled.iter().filter(|(_, count)| **count == 1), described());
    let ruled_once: BTreeSet<String> = ruled_once.map(|(operation, _)| operation.clone()).collect();
    let missing: Vec<_> = described.difference(&ruled_once).collect();
    assert!(missing.is_empty(), "name in rights/table.rs, once, who may do this: {missing:?}");
    assert_eq!(ruled.len(), described.len(), "{:?}", ruled_once.difference(&described).collect::<Vec<_>>());
    assert!(OF_SERVICES.iter().all(|operation| described.contains(*operation)));
}

#[test]
fn each_role_of_a_tenant_may_do_what_the_one_below_it_may() {
    let roles = [AccessRole::Viewer, AccessRole::Deployer, AccessRole::Member, AccessRole::Admin].map(of_role);
    for pair in roles.windows(2) {
        assert!(pair[0].is_subset(&pair[1]) && pair[0] != pair[1], "{:?}", pair[0].difference(&pair[1]));
    }
    // These two roles only read.
    for role in [AccessRole::Viewer, AccessRole::Auditor] {
        let reads = |operation: &&str| operation.starts_with("GET ") || operation.contains(" /v1/session");
        assert!(of_role(role).iter().all(reads), "{role}");
    }
    let auditor = of_role(AccessRole::Auditor);
    for contents in ["logs", "kv/{name}/value", "archive", "trace"] {
        assert!(!auditor.iter().any(|operation| operation.ends_with(contents)), "{contents}");
    }
    // These reach into a machine, whatever their method looks like.
    let posts = ["exec", "console", "copy", "forward"].map(|inside| ("POST", inside));
    for (method, inside) in posts.into_iter().chain([("GET", "exec"), ("GET", "console")]) {
        let operation = format!("{method} /v1/tenants/{{tenant}}/machines/{{name}}/{inside}");
        assert!(!roles[1].contains(operation.as_str()) && roles[2].contains(operation.as_str()), "{inside}");
    }
}

/// Every cell of the matrix, through the port. What happens behind the role's check does not matter here.
#[tokio::test]
async fn the_port_refuses_every_role_what_the_table_does_not_allow() {
    let served = Served::new().await;
    for role in AccessRole::ALL {
        let (mut client, allowed) = (served.tcp(Some(&format!("{role}-token"))), of_role(role));
        for operation in described() {
            let (method, route) = operation.split_once(' ').unwrap();
            let streams = ["/events", "/logs", "/archive"].iter().any(|end| route.ends_with(end));
            let is_allowed = role == AccessRole::Operator || allowed.contains(operation.as_str());
            let by_role = roles::operation(&caller(role), &method.parse().unwrap(), route);
            assert_eq!(by_role.is_ok(), is_allowed, "{role}: {operation}");
            // An allowed one may stop the node, or never end.
            if is_allowed || streams {
                continue;
            }
            let path = route.replace("{tenant}", "acme").replace("{domain}", "a.example").replace("{node}", "n1");
            let path = path.replace("{name}", "web").replace("{id}", "0a1b2c3d4e5f6071");
            let path = path.replace("{key}", "KEY").replace("{digest}", "0a");
            let failure = match method {
                "GET" => client.get::<Value>(&path).await.unwrap_err(),
                method => client.send_only(method.parse().unwrap(), &path, &serde_json::json!({})).await.unwrap_err(),
            };
            assert_eq!(
                (failure.class, failure.refusal.code.as_str()),
                (Class::Denied, "denied"),
                "{role}: {operation}"
            );
            assert!(failure.refusal.hint.is_some_and(|hint| hint.contains("operator")), "{role}: {operation}");
        }
    }
}

#[tokio::test]
async fn a_token_for_one_service_reaches_nothing_else() {
    let served = Served::new().await;
    for name in ["web", "db"] {
        let body = serde_json::json!({"name": name, "spec": {"machine": {"image": "http"}, "replicas": 1}});
        served.root().send_only(Method::POST, "/v1/tenants/acme/services", &body).await.unwrap();
    }
    let limited = Caller { services: vec![crate::fake::name("web")], ..caller(AccessRole::Deployer) };
    let may = |name: &str| {
        super::item(&*served.fake, &limited, &crate::fake::name("acme"), ("service", &crate::fake::name(name)))
    };
    assert!(may("web").is_ok());
    assert_eq!(may("db").unwrap_err().class, Class::NotFound);
    let operation = |line: &str| {
        let (method, route) = line.split_once(' ').unwrap();
        roles::operation(&limited, &method.parse().unwrap(), route)
    };
    assert!(operation("PATCH /v1/tenants/{tenant}/services/{name}").is_ok());
    let denied = operation("GET /v1/tenants/{tenant}/secrets").unwrap_err();
    assert_eq!(denied.refusal.hint.as_deref(), Some("use a token for the whole tenant"));
    assert!(roles::can(&limited, "logs", "service").is_ok());
    let fields = |fields: &[&str]| {
        let fields: Vec<String> = fields.iter().map(|field| (*field).to_owned()).collect();
        super::service_fields(&limited, fields.iter())
    };
    assert!(fields(&["image", "replicas"]).is_ok());
    assert!(fields(&["image", "secrets"]).unwrap_err().refusal.message.contains("secrets"));
}

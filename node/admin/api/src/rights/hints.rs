//! Removes from a response's hints the commands that the caller may not run.

use serde_json::Value;
use smartnode_api_types::hints;

use super::roles::{check_permission, normalize};
use crate::backend::Caller;
use crate::failure::Class;

/// Removes forbidden commands from the hints in problems, operations and alerts. Does not descend into other objects,
/// where a user-defined key could be named `hint` or `next`.
pub(crate) fn restrict(caller: &Caller, response: &mut Value) {
    let is_denied = |(verb, kind): hints::Permission<'_>| {
        // A service-scoped token may read its services and their machines, but not list them.
        if !caller.services.is_empty() && verb == "list" && matches!(kind, "machine" | "service") {
            return true;
        }
        let (verb, kind) = normalize(verb, kind);
        check_permission(caller, verb, kind).is_err_and(|failure| failure.class == Class::Denied)
    };
    match response {
        Value::Array(items) => items.iter_mut().for_each(|item| restrict(caller, item)),
        Value::Object(fields) => {
            for (key, value) in fields {
                match (key.as_str(), value) {
                    ("hint" | "next", Value::String(hint)) => *hint = hints::restrict(hint, &is_denied),
                    ("error" | "items" | "operation" | "operations" | "resolving" | "unwell", inner) => {
                        restrict(caller, inner)
                    }
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::AccessRole;
    use serde_json::json;

    use super::*;
    use crate::backend::Rights;

    #[test]
    fn hints_follow_the_permission_table() {
        for (role, command, is_allowed) in [
            (AccessRole::Admin, "node list", false),
            (AccessRole::Admin, "status", false),
            (AccessRole::Admin, "token create", false),
            (AccessRole::Admin, "token create --api --role viewer", true),
            (AccessRole::Member, "image from-host base /bin/sh", false),
            (AccessRole::Member, "volume grow data 2G", true),
            (AccessRole::Deployer, "volume grow data 2G", false),
            (AccessRole::Deployer, "service scale web=2", true),
            (AccessRole::Viewer, "up", false),
            (AccessRole::Viewer, "context list", true),
            (AccessRole::Auditor, "logs web", false),
        ] {
            let (subject, rights) = (String::new(), Rights::Tenant("acme".parse().unwrap()));
            let caller = Caller {
                subject,
                rights,
                role,
                services: vec![],
                token: None,
                client_ip: None,
                is_ip_unverified: false,
                session: None,
                fence: None,
            };
            let hint = format!("smartnode {command}");
            let mut response = json!({ "items": [{ "next": hint, "labels": { "hint": hint } }] });
            restrict(&caller, &mut response);
            assert_eq!(response["items"][0]["next"] == hint, is_allowed, "{role}: {command}");
            assert_eq!(response["items"][0]["labels"]["hint"], hint);
            for list in ["resolving", "unwell"] {
                let mut response = json!({ list: [{ "next": hint }] });
                restrict(&caller, &mut response);
                assert_eq!(response[list][0]["next"] == hint, is_allowed, "{list}, {role}: {command}");
            }
        }
    }
}

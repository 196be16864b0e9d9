//! The answers to `can-i`.

use serde_json::Value;

use super::sample::SampleServer;
use crate::failure::Class;
use crate::stub::{OPERATOR_TOKEN, TENANT_TOKEN};
use crate::types::AccessDecision;

#[tokio::test]
async fn permission_check_follows_role_and_tenant() {
    let server = SampleServer::new().await;
    for (token, verb, resource, allowed) in [
        ("viewer-token", "list", "machines", true),
        ("viewer-token", "exec", "machine", false),
        ("deployer-token", "scale", "service/web", true),
        ("deployer-token", "delete", "service", false),
        ("auditor-token", "see", "node", true),
        (TENANT_TOKEN, "exec", "machine/web", true),
        (TENANT_TOKEN, "drain", "node", false),
        (OPERATOR_TOKEN, "drain", "node/n1", true),
    ] {
        let path = format!("/v1/whoami/can?verb={verb}&resource={resource}");
        let verdict: AccessDecision = server.tcp_client(Some(token)).get(&path).await.unwrap();
        assert_eq!((verdict.allowed, verdict.reason.is_none()), (allowed, allowed), "{token} {verb} {resource}");
    }
    let foreign = "/v1/whoami/can?verb=see&resource=machine&tenant=other";
    assert!(!server.tcp_client(Some(TENANT_TOKEN)).get::<AccessDecision>(foreign).await.unwrap().allowed);
    let unknown = server.root_client().get::<Value>("/v1/whoami/can?verb=fly&resource=machine").await.unwrap_err();
    assert!(unknown.class == Class::Invalid && unknown.refusal.message.contains("restart"), "{unknown}");
}

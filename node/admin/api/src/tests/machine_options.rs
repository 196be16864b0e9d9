//! Operator-only devices and capabilities, and waiting for readiness.

use axum::http::Method;
use fabric::model::{Health, MachineState, PastRun, StatusDetails};
use serde_json::{Value, json};

use crate::failure::Class;
use crate::fake::{TENANT_TOKEN, TestServer, name};
use crate::types::{ItemResponse, Machine};

const MACHINES: &str = "/v1/tenants/acme/machines";

#[tokio::test]
async fn only_operators_grant_devices_and_capabilities() {
    let server = TestServer::new().await;
    let mut tenant = server.tcp_client(Some(TENANT_TOKEN));
    for (field, value) in [("devices", "/dev/kvm"), ("cap_add", "SYS_ADMIN")] {
        let body = json!({"name": "web", "spec": {"image": "http", field: [value]}});
        let failure = tenant.send_only(Method::POST, MACHINES, &body).await.unwrap_err();
        assert_eq!(failure.class, Class::Denied, "{field}");
    }
    let spec = json!({"image": "http", "cap_drop": ["ALL"], "user": "web", "health": {"test": ["TCP", "80"]}});
    let created: Machine = tenant.send(Method::POST, MACHINES, &json!({"name": "web", "spec": spec})).await.unwrap();
    assert_eq!((created.spec.user.as_str(), created.spec.health.test.len()), ("web", 2));
    let body = json!({"name": "vm", "spec": {"image": "http", "devices": ["/dev/kvm"]}});
    server.root_client().send_only(Method::POST, MACHINES, &body).await.unwrap();
}

#[tokio::test]
async fn request_can_wait_for_machine_readiness() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    let report = |details: &StatusDetails| {
        server.fake.set_status("web", MachineState::Running, None);
        server.fake.update_state(|state| state.statuses.get_mut(&name("web")).unwrap().details = details.clone());
    };
    let mut details = StatusDetails { ready: Some(false), health: Some(Health::Starting), ..StatusDetails::default() };
    report(&details);
    let path = format!("{MACHINES}/web?wait=ready&timeout_ms=1");
    assert_eq!(server.root_client().get::<Value>(&path).await.unwrap_err().class, Class::Timeout);
    details.health = Some(Health::Unhealthy);
    report(&details);
    let failure = server.root_client().get::<Value>(&path).await.unwrap_err();
    assert!(failure.class == Class::Conflict && failure.refusal.message.contains("is failing"), "{failure}");
    let past_runs = vec![PastRun { exit_code: 3, ..PastRun::default() }];
    report(&StatusDetails { ready: Some(true), health: Some(Health::Healthy), past_runs, ..StatusDetails::default() });
    let machine: ItemResponse<Machine> = server.root_client().get(&path).await.unwrap();
    assert_eq!((machine.item.status.ready, machine.item.status.past_runs[0].exit_code), (Some(true), 3));
}

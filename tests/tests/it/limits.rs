//! Tenant limits hold for services, projects, sub-tenants and service tokens.
#![expect(clippy::disallowed_methods, reason = "writes compose files")]

use std::time::Instant;

use serde_json::json;
use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, http, poll};

/// Writes a compose file with one service, and returns its path.
fn compose_file(cluster: &Cluster, project: &str, replicas: u32, volumes: &[&str]) -> String {
    let web = json!({
        "image": "base", "command": ["/bin/sleep", "1000"], "network_mode": "none",
        "deploy": { "replicas": replicas }, "volumes": volumes,
    });
    let file = json!({ "name": project, "services": { "web": web }, "volumes": { "data": {} } });
    let path = cluster.path(&format!("{project}.yaml"));
    std::fs::write(&path, file.to_string()).expect("write the compose file");
    path.display().to_string()
}

fn check_sub_tenant_token_limit(cluster: &Cluster) {
    let tenant = Tenant::create(cluster, "tokens", "");
    cluster.cli(0, &words("tenant create sub --parent tokens")).ok();
    let body = json!({ "tenant": "sub", "role": "viewer" }).to_string();
    for _ in 1..1_000 {
        let response = http::request(&cluster.lab.host(0).admin_socket(), "POST", "/v1/api-tokens", &[], &body);
        assert_eq!(response.status, 201, "{response:?}");
    }
    tenant.cli("token create --api --role viewer").expect_failure("1001 of 1000");
    cluster.cli(0, &words("token create --api --role operator")).ok();
}

fn check_volume_limit(cluster: &Cluster) {
    let tenant = Tenant::create(cluster, "volumes", "--limit volume_count=0");
    let create = "service create web --image base --network none --replicas 2 -v z-#:/v";
    tenant.cli_with_script(create, IDLE).expect_failure("1 of 0 volume_count");
    let file = compose_file(cluster, "store", 1, &["data:/data"]);
    tenant.cli(&format!("up -f {file}")).expect_failure("1 of 0 volume_count");
}

fn check_process_limit(cluster: &Cluster) {
    let tenant = Tenant::create(cluster, "replicas", "--limit processes=2048");
    let created = tenant.cli_with_script("service create web --image base --network none --replicas 4", IDLE).ok();
    assert!(created.stderr.contains("4096 of 2048 processes"), "{}", created.stderr);
    let service = || {
        cluster
            .get(0, "/v1/tenants/replicas/services/web")
            .filter(|it| it["machines"][1].is_object() && it["waiting"].is_string())
    };
    let (service, _) = poll::until("the service reaches the quota", service);
    assert_eq!(service["waiting"], "quota exceeded for tenant replicas: 3072 of 2048 processes");
    assert_eq!(service["machines"].as_array().map(Vec::len), Some(2));
}

fn check_project_reports_quota(cluster: &Cluster) {
    let tenant = Tenant::create(cluster, "project", "--machines 2");
    let file = compose_file(cluster, "shop", 4, &[]);
    for (flag, expected) in [("--dry-run", "4 of 2 machines"), ("", "has only 2/4 machines")] {
        let reply = tenant.cli(&format!("up -f {file} {flag}")).ok();
        let output = reply.stdout + &reply.stderr;
        assert!(output.contains(expected), "{output}");
    }
}

fn check_service_token_rate_limit(cluster: &Cluster) {
    let tenant = Tenant::create(cluster, "rate", "");
    tenant.cli_with_script("service create web --image base --api --wait", IDLE).ok();
    cluster.cli(0, &words("tenant update rate --limit requests=10")).ok();
    let curl = r#"curl -fs -H "Authorization: Bearer $(cat /run/secrets/smartnode-token)""#;
    let body = r#"'{"spec":{"scaling":{"min":1,"max":1,"cpu_percent":'$n'}}}'"#;
    let write = format!("-X PATCH -H 'Content-Type: application/json' -d {body}");
    // Both scripts exceed the burst allowance (20 writes, 50 requests) by enough that throttling makes them take at
    // least four seconds.
    let writes = format!("n=2; while [ $n -lt 28 ]; do {curl} {write} $SMARTNODE_SERVICE || exit; n=$((n+1)); done");
    let reads = format!("{curl} {}", "$SMARTNODE_SERVICE ".repeat(95));
    for script in [writes, reads] {
        let start = Instant::now();
        cluster.cli(0, &["--tenant", "rate", "exec", "web-1", "--", "/bin/sh", "-c", &script]).ok();
        assert!(start.elapsed().as_secs() >= 4, "not throttled: {script}");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn limits_hold_for_services_projects_and_tokens() {
    let cluster = &Cluster::new(1, "limit");
    std::thread::scope(|scope| {
        scope.spawn(|| check_sub_tenant_token_limit(cluster));
        scope.spawn(|| check_volume_limit(cluster));
        scope.spawn(|| check_process_limit(cluster));
        scope.spawn(|| check_project_reports_quota(cluster));
        scope.spawn(|| check_service_token_rate_limit(cluster));
    });
}

//! Security settings are either enforced or rejected, revoked tokens stay revoked, and a reused tenant name reveals
//! nothing about its predecessor.
#![expect(clippy::disallowed_methods, reason = "writes a token file")]

use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use serde_json::{Value, json};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, CommandOutput, http, poll};

const IDLE: &str = "exec sleep 3600";
/// An HTTP server that echoes the request line and headers.
const ECHO_SCRIPT: &str = r#"exec perl -e 'socket(S,2,1,0); bind(S, pack("S n x12",2,80)); listen(S,9);
    while (accept(C,S)) { $h = ""; while (<C>) { last if /^\r/; $h .= $_ } print C "HTTP/1.0 200 OK\r\n\r\n$h"; close C }'"#;

fn as_root(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.cli(0, &words(line))
}

fn create_token(cluster: &Cluster, flags: &str) -> String {
    let created = as_root(cluster, &format!("token create --api -o json {flags}")).ok().json();
    created["token"].as_str().unwrap().to_owned()
}

fn request(cluster: &Cluster, token: &str, method: &str, path: &str, body: &str) -> http::Response {
    http::request(&cluster.lab.host(0).admin_socket(), method, path, &[&format!("Authorization: Bearer {token}")], body)
}

/// Deploys a project or an app and returns its finished operation.
fn deploy(cluster: &Cluster, tenant: &Tenant<'_>, path: &str, body: &Value) -> Value {
    let path = format!("/v1/tenants/{}/{path}", tenant.name);
    let started = request(cluster, &tenant.token, "PUT", &path, &body.to_string());
    assert_eq!(started.status, 202, "{}", started.body);
    let path = format!("/v1/operations/{}?wait=done", started.json()["id"].as_str().unwrap());
    poll::until("the deployment ends", || cluster.get(0, &path)).0
}

fn curl_ingress(cluster: &Cluster, host: &str, path: &str, flags: &str) -> String {
    let line = format!("-si --noproxy * --max-time 20 --resolve {host}:80:10.77.0.1 {flags} http://{host}{path}");
    cluster.run_on(0, "curl", &words(&line)).stdout
}

fn wait_for_status(cluster: &Cluster, host: &str, status: u16) {
    let has_status = || curl_ingress(cluster, host, "/", "").starts_with(&format!("HTTP/1.1 {status}")).then_some(());
    poll::until(&format!("{host} responds with {status}"), has_status);
}

/// Runs every check even if an earlier one panics. The checks are independent, and are in one test only to share a
/// cluster.
fn run_all(checks: &[&dyn Fn()]) {
    let failed = checks.iter().filter(|check| catch_unwind(AssertUnwindSafe(check)).is_err()).count();
    assert_eq!(failed, 0, "see the failures above");
}

#[test]
#[ignore = "needs root and namespaces"]
fn protections_take_effect_or_are_refused() {
    let cluster = &Cluster::with_ingress(1, "protect");
    let acme = &Tenant::create(cluster, "acme", "--allow-egress all --ports 8080-8089");
    let wiki = &Tenant::create(cluster, "wiki", "--parent acme");
    as_root(cluster, "--tenant acme domain add example.test").ok();
    wiki.create_machine("site", "--domain wiki.example.test=80 --wait", ECHO_SCRIPT).ok();
    wait_for_status(cluster, "wiki.example.test", 200);
    let flags = "--api --update-monitor 100ms --update-drain 100ms --stop-timeout 1s --wait";
    acme.cli_with_script(&format!("service create web --image base {flags}"), IDLE).ok();
    run_all(&[
        &|| assert!(!curl_ingress(cluster, "wiki.example.test", "/", "-H X-Forwarded.Email:boss").contains("boss")),
        &|| check_domain_login(cluster, acme, wiki),
        &|| check_service_token_revocation(acme),
        &|| check_service_token_scope(cluster, acme),
        &|| check_app_login_and_preview(cluster, acme),
        &|| check_internal_network(cluster, acme),
        &|| check_pull_from_node_denied(cluster, acme),
        &|| acme.cli("vpn create laptop --network default --gateway n1").expect(4, &["may not choose a node"]),
        &|| acme.cli("tenant update wiki --limit requests=5").expect_failure("only to top-level tenants"),
        &|| {
            let arguments = ["--tenant", "wiki", "machine", "firewall", "site", "deny in any"];
            cluster.cli(0, &arguments).expect_failure("would have no effect");
        },
    ]);
}

fn check_domain_login(cluster: &Cluster, acme: &Tenant<'_>, wiki: &Tenant<'_>) {
    let host = "wiki.example.test";
    let [require, remove] = ["members", "none"].map(|login| format!("ingress update {host} --login {login}"));
    as_root(cluster, &require).expect(5, &["is served by tenant wiki", "--tenant wiki"]);
    as_root(cluster, "ingress update new.example.test --login members").expect(5, &["belongs to tenant acme"]);
    let rival = create_token(cluster, "--tenant default --role member");
    let path = format!("/v1/tenants/default/domains/{host}/login");
    let refused = request(cluster, &rival, "PUT", &path, r#"{"login":"members"}"#);
    assert!(refused.status == 409 && refused.body.contains("another tenant"), "{}", refused.body);

    acme.cli(&require).ok();
    wait_for_status(cluster, host, 301);
    let route = format!("{host}=80 allow-http");
    cluster.cli(0, &["--tenant", "wiki", "machine", "update", "site", "--domain", &route]).ok();
    wait_for_status(cluster, host, 401);
    assert!(wiki.cli("ingress list").ok().stdout.contains("(members)"));
    wiki.cli("member add anna --role viewer").ok();
    let (anna, jar) = (create_token(cluster, "--tenant wiki --member anna"), cluster.path("cookies"));
    let page = curl_ingress(cluster, host, "/.smartnode/login", &format!("-L -c {} -d token={anna}", jar.display()));
    assert!(page.contains("x-forwarded-user: anna"), "{page}");
    wiki.cli(&remove).expect(5, &["still requires a login, set in another tenant"]);
    acme.cli(&remove).ok();
    wait_for_status(cluster, host, 200);
}

fn check_service_token_revocation(acme: &Tenant<'_>) {
    let exec = |script: &str| {
        let service = acme.cli("service inspect web -o json").ok().json();
        let machines = service["machines"].as_array().unwrap();
        let current = machines.iter().find(|machine| machine["leaving"] != true).unwrap();
        acme.cli_with_script(&format!("exec {}", current["name"].as_str().unwrap()), script).ok().stdout
    };
    let status = |token: &str| {
        exec(&format!("curl -so /dev/null -w '%{{http_code}}' -H 'Authorization: Bearer {token}' $SMARTNODE_SERVICE"))
    };
    for commands in [&["update web --set api=false", "rollback web --wait"][..], &["rotate-token web --wait"]] {
        let revoked = exec("cat /run/secrets/smartnode-token");
        for command in commands {
            acme.cli(&format!("service {command}")).ok();
        }
        let current = exec("cat /run/secrets/smartnode-token");
        assert_eq!([status(&revoked), status(&current)], ["401", "200"], "{commands:?}");
    }
}

fn project_request(internal: bool) -> Value {
    let service = json!({ "image": "base", "command": ["/bin/sleep", "3600"], "scale": 0 });
    let compose = json!({ "services": { "db": service }, "networks": { "default": { "internal": internal } } });
    json!({ "source": { "compose": compose } })
}

fn check_service_token_scope(cluster: &Cluster, acme: &Tenant<'_>) {
    let other = deploy(cluster, acme, "projects/other", &project_request(false));
    let operation = format!("/v1/operations/{}", other["id"].as_str().unwrap());
    let token = create_token(cluster, "--tenant acme --role deployer --service web");
    let status = |method, path: &str| request(cluster, &token, method, path, "").status;
    let of_services = ["web/logs", "web/history", "other-db/logs", "other-db/history"]
        .map(|path| status("GET", &format!("/v1/tenants/acme/services/{path}")));
    let of_operation = ["GET", "DELETE"].map(|method| status(method, &operation));
    assert_eq!((of_services, of_operation), ([200, 200, 404, 404], [404, 404]));
}

fn check_internal_network(cluster: &Cluster, acme: &Tenant<'_>) {
    for (name, was_internal, status) in [("closed", true, 200), ("open", false, 409)] {
        deploy(cluster, acme, &format!("projects/{name}"), &project_request(was_internal));
        let path = format!("/v1/tenants/acme/projects/{name}?dry_run=true");
        let response = request(cluster, &acme.token, "PUT", &path, &project_request(true).to_string());
        assert_eq!(response.status, status, "{}", response.body);
    }
}

fn check_app_login_and_preview(cluster: &Cluster, acme: &Tenant<'_>) {
    let source = "export default { fetch() { return new Response('hello'); } };";
    let code = json!({ "main": "main.js", "modules": { "main.js": source } });
    deploy(cluster, acme, "apps/shop", &json!({ "code": code, "settings": { "domains": ["shop.example.test"] } }));
    let service = cluster.get(0, "/v1/tenants/acme/services/shop").unwrap();
    assert_eq!(service["spec"]["machine"]["domains"][0], "shop.example.test=8080");
    wait_for_status(cluster, "shop.example.test", 200);
    acme.cli("ingress update shop.example.test --login members").ok();
    let operation = deploy(cluster, acme, "apps/shop", &json!({ "code": code, "preview": true }));
    let preview = &cluster.get(0, "/v1/tenants/acme/apps/shop").unwrap()["previews"][0];
    assert!(
        operation["state"] == "done" && preview["version"] == 2 && preview["port"].is_null(),
        "{operation} {preview}"
    );
}

fn check_pull_from_node_denied(cluster: &Cluster, acme: &Tenant<'_>) {
    let registry = cluster.in_network(Some(0), || TcpListener::bind("10.77.0.1:5000")).unwrap();
    registry.set_nonblocking(true).unwrap();
    acme.cli("image pull http://10.77.0.1:5000/x/y --timeout 30s").expect(4, &["is not allowed to access"]);
    assert!(registry.accept().is_err());
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_new_tenant_sees_nothing_of_a_deleted_one() {
    let mut cluster = Cluster::new(3, "reuse");
    let old = Tenant::create(&cluster, "acme", "");
    let operation = deploy(&cluster, &old, "projects/secret", &project_request(false));
    let operation = format!("/v1/operations/{}", operation["id"].as_str().unwrap());
    let count = |cluster: &Cluster, token: &str, kind: &str| {
        request(cluster, token, "GET", &format!("/v1/{kind}"), "").json()["items"].as_array().unwrap().len()
    };
    assert_eq!(count(&cluster, &old.token, "operations"), 2, "the deployment and its monitor");
    let survivor = Tenant::create(&cluster, "survivor", "").token;
    for tenant in ["acme", "survivor"] {
        let flags = "--image base --network none --node n3 -v data:/data --wait";
        as_root(&cluster, &format!("--tenant {tenant} volume create data --size 16MiB --copies 0")).ok();
        as_root(&cluster, &format!("--tenant {tenant} machine create db {flags} -- /bin/sleep 3600")).ok();
        as_root(&cluster, &format!("--tenant {tenant} exec db -- /bin/sh -c echo>/secret;echo>/data/secret")).ok();
        // A machine that runs without a lease cannot be deleted while its node is down.
        as_root(&cluster, &format!("--tenant {tenant} machine stop db --force --wait")).ok();
        let inspect = || as_root(&cluster, &format!("--tenant {tenant} machine inspect db -o json")).ok().json();
        poll::until_true("the waiver is returned", || inspect()["lease_waived"].is_null());
    }
    // Take the node down, so that it quarantines the data only after the tenant name has been reused.
    cluster.kill_host(2);
    for resource in ["machine delete db", "volume delete data"] {
        for tenant in ["acme", "survivor"] {
            as_root(&cluster, &format!("--tenant {tenant} {resource} --yes --wait")).ok();
        }
    }
    for resource in
        ["service delete secret-db", "network delete secret-default", "image delete base", "tenant delete acme"]
    {
        as_root(&cluster, &format!("--tenant acme {resource} --yes")).ok();
    }
    as_root(&cluster, "tenant create acme").ok();
    let new = create_token(&cluster, "--tenant acme --role admin");
    // Wait a second, because quarantine timestamps are rounded down to seconds.
    poll::holds_for("no disk is listed yet", Duration::from_secs(1), || count(&cluster, &new, "disks") == 0);
    cluster.start_and_wait(2);
    let operator = create_token(&cluster, "--role operator");
    for kind in ["disks", "kept-volumes"] {
        let counts = || [&operator, &survivor].map(|token| count(&cluster, token, kind));
        poll::until_or(|| (counts() == [2, 1]).then_some(()), || format!("{kind}: {:?}", counts()));
    }
    let visible = ["operations", "disks", "kept-volumes"].map(|kind| count(&cluster, &new, kind));
    let statuses = [&new, &operator].map(|token| request(&cluster, token, "GET", &operation, "").status);
    let token_file = cluster.path("acme.token");
    std::fs::write(&token_file, &new).unwrap();
    let events = as_root(&cluster, &format!("--token-file {} --tenant acme events", token_file.display())).ok().stdout;
    let header = format!("Authorization: Bearer {new}");
    let whoami = |at| http::request(&cluster.lab.host(at).admin_socket(), "GET", "/v1/whoami", &[&header], "");
    let accepts_tokens = || (0..3).all(|at| whoami(at).status == 200);
    poll::until_true("all nodes have the token", accepts_tokens);
    cluster.isolate(1);
    cluster.isolate(2);
    run_all(&[
        &|| assert_eq!((visible, statuses), ([0, 0, 0], [404, 200])),
        &|| assert!(!events.contains("volume") && !events.contains("machine"), "{events}"),
        &|| {
            poll::holds_for("a node without a leader accepts tokens", Duration::from_secs(4), accepts_tokens);
        },
    ]);
}

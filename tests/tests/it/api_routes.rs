//! The everyday routes and commands of each subject on a single node, with their checks of rights.
#![expect(clippy::disallowed_methods, reason = "writes the files that commands read")]

use serde_json::{Value, json};
use smartnode_tests::http::{self, Response};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, CommandOutput, poll};

const ACME: &str = "/v1/tenants/acme";

/// Sends requests to the node's socket, as root unless it has a token.
struct Client<'a> {
    cluster: &'a Cluster,
    token: Option<String>,
}

impl<'a> Client<'a> {
    fn with_role(cluster: &'a Cluster, role: &str) -> Self {
        let created = cluster.run_ok(&format!("token create --api --tenant acme --role {role} -o json")).json();
        Client { cluster, token: Some(created["token"].as_str().unwrap().to_owned()) }
    }

    /// Asserts the response's status. `request` is a method and a path, in which `~` stands for the tenant `acme`.
    fn send(&self, request: &str, body: Value, status: u16) -> Response {
        let (method, path) = request.split_once(' ').unwrap();
        let authorization = self.token.as_ref().map(|token| format!("Authorization: Bearer {token}"));
        let headers: Vec<&str> = authorization.as_deref().into_iter().collect();
        let text = if body.is_null() { String::new() } else { body.to_string() };
        let socket = self.cluster.lab.host(0).admin_socket();
        let response = http::request(&socket, method, &path.replace('~', ACME), &headers, &text);
        assert_eq!(response.status, status, "{request} {text}: {response:?}");
        response
    }

    fn expect(&self, request: &str, status: u16) -> Response {
        self.send(request, Value::Null, status)
    }

    fn get(&self, path: &str) -> Value {
        self.expect(&format!("GET {path}"), 200).json()
    }
}

/// A request for a machine that is not started.
fn stopped_machine(name: &str, mut spec: Value) -> Value {
    spec["image"] = json!("base");
    spec["command"] = json!(["/bin/sleep", "1000"]);
    json!({"name": name, "desired": "stopped", "spec": spec})
}

fn check_member_is_confined(member: &Client<'_>) {
    for path in
        ["~/machines", "~/domains", "~/certificates", "~/kv/shop?prefix=a&limit=7", "/v1/disks", "/v1/kept-volumes"]
    {
        assert_eq!(member.get(path)["items"], json!([]), "{path}");
    }
    for path in ["machines", "secrets", "domains", "kv/shop/value?key=a"] {
        member.expect(&format!("GET /v1/tenants/default/{path}"), 404);
    }
    member.send("PUT /v1/tenants/default/kv/shop/value?key=a&dry_run=true", json!(1), 404);
    member.expect("POST /v1/tenants/default/archives", 404);
    for path in ["/v1/nodes", "/v1/tokens", "/v1/backup", "/metrics"] {
        assert!(member.expect(&format!("GET {path}"), 403).json()["hint"].is_string(), "{path}");
    }
    for (request, body) in [
        // These would read the files of a host.
        ("POST ~/images", json!({"name": "x", "from_host": ["/bin/sh"]})),
        ("POST ~/volumes", json!({"name": "media", "host_path": "/srv", "node": "n1"})),
        ("POST ~/volumes", json!({"name": "media", "nfs": "nas.invalid:/media"})),
        ("POST /v1/kept-volumes", json!({"directory": "/srv/old"})),
        ("POST ~/machines", stopped_machine("raw", json!({"devices": ["/dev/kvm"]}))),
        ("POST ~/machines", stopped_machine("raw", json!({"cap_add": ["SYS_ADMIN"]}))),
        ("POST /v1/secrets/rotate", json!({})),
        ("PATCH ~", json!({"quota": {"machines": null}})),
    ] {
        member.send(request, body, 403);
    }
    let refused = member.send("PUT ~/members/anna", json!({"role": "deployer"}), 403).json();
    assert!(refused["hint"].as_str().unwrap().contains("admin"), "{refused}");
}

fn check_members_and_tokens(admin: &Client<'_>, cli: &Tenant<'_>) {
    assert_eq!(admin.get("/v1/whoami")["tenant"], "acme");
    cli.cli("whoami").ok();
    cli.cli("member add anna --role deployer").ok();
    let members = cli.cli("member list -o json").ok().json();
    assert_eq!((&members["items"][0]["name"], &members["items"][0]["role"]), (&json!("anna"), &json!("deployer")));

    let created = admin.send("POST /v1/api-tokens", json!({"tenant": "acme", "member": "anna"}), 201).json();
    let id = created["id"].as_str().unwrap();
    let secret = created["token"].as_str().unwrap();
    assert!(secret.starts_with("snapi1-"));
    assert!(created["login"].is_null(), "this port serves only its own host");
    let listing = admin.expect("GET /v1/api-tokens", 200).body;
    assert!(listing.contains(id) && !listing.contains(secret), "{listing}");
    admin.send("POST /v1/api-tokens", json!({"tenant": "default", "role": "viewer"}), 404);
    admin.send("POST /v1/api-tokens", json!({"role": "operator"}), 403);

    cli.cli("token list").ok();
    cli.cli(&format!("token revoke {id}")).ok();
    cli.cli(&format!("token revoke {id}")).expect(3, &[]);
    cli.cli("token create --api --member anna -o json").ok();
    cli.cli("member remove anna --yes --revoke-created=false").ok();
}

fn check_secrets(member: &Client<'_>) {
    let first = member.send("PUT ~/secrets/db", json!({"value": "hunter2"}), 200).json();
    let second = member.send("PUT ~/secrets/db", json!({"value": "68756e74657232", "hex": true}), 200).json();
    assert_eq!((&first["version"], &second["version"]), (&json!(1), &json!(1)), "the value is the same");
    let response = member.expect("GET ~/secrets/db", 200).body;
    assert!(response.contains("\"db\"") && !response.contains("hunter2"), "{response}");
    assert_eq!(member.get("~/secrets")["items"][0]["name"], "db");
    member.expect("DELETE ~/secrets/db", 204);
    member.expect("GET ~/secrets/db", 404);
}

fn check_certificates(root: &Client<'_>) {
    let own = rcgen::generate_simple_self_signed(["*.example.org".to_owned()]).unwrap();
    let body = json!({"chain": own.cert.pem(), "key": own.signing_key.serialize_pem(), "force": true});
    let path = "/v1/tenants/default/certificates";
    let uploaded = root.send(&format!("PUT {path}/*.example.org"), body, 200).json();
    assert_eq!((&uploaded["given"], &uploaded["domain"]), (&json!(true), &json!("*.example.org")));
    assert_eq!(root.get(path)["items"][0]["domain"], "*.example.org");
    root.expect(&format!("DELETE {path}/*.example.org"), 204);
    root.expect(&format!("DELETE {path}/*.example.org"), 404);
}

fn check_machine_and_quota(root: &Client<'_>) {
    let web = json!({"name": "web", "spec": {"image": "base", "node": "n1", "command": ["/bin/sleep", "1000"]}});
    assert_eq!(root.send("POST ~/machines?dry_run=true", web.clone(), 200).json()["name"], "web");
    root.expect("GET ~/machines/web?wait=gone", 204);
    let created = root.send("POST ~/machines", web, 201);
    let machine = created.json();
    assert!(created.head.contains(&format!("etag: \"{}\"", machine["revision"])), "{created:?}");
    assert_eq!((&machine["spec"]["cpu_millis"], &machine["spec"]["node"]), (&json!(100), &json!("n1")));
    root.expect("DELETE ~/machines/web?dry_run=true", 202);
    root.expect("POST /v1/self/stop?dry_run=true", 202);
    let (running, _) = poll::until("web runs", || root.cluster.get(0, &format!("{ACME}/machines/web?wait=running")));
    assert_eq!((&running["desired"], &running["placement"]["node"]), (&json!("running"), &json!("n1")));
    root.expect("GET ~/machines/web?wait=stopped&timeout_ms=1", 504);

    let socket = root.cluster.lab.host(0).admin_socket();
    for query in ["", "?port=0", "?port=70000"] {
        let path = format!("{ACME}/machines/web/forward{query}");
        let response = http::request(&socket, "POST", &path, &["Upgrade: smartnode-stream"], "");
        assert_eq!(response.json()["field"], "port", "{query}: {response:?}");
    }

    let tenant = root.send("PATCH ~", json!({"quota": {"memory_bytes": 32_u64 << 30, "machines": null}}), 200).json();
    assert_eq!(tenant["quota"]["memory_bytes"], 32_u64 << 30);
    assert!(tenant["quota"]["machines"].is_null(), "{tenant}");
    assert_eq!(
        (&tenant["used"]["machines"], &tenant["used"]["memory_bytes"]),
        (&json!(1), &machine["spec"]["memory_bytes"])
    );
    assert_eq!(root.send("PATCH ~", json!({"quota": {"colour": 1}}), 422).json()["field"], "colour");
}

fn check_pages_have_no_gaps(root: &Client<'_>) {
    let all: Vec<String> = (0..7).map(|index| format!("m{index}")).collect();
    for name in &all {
        root.send("POST ~/machines", stopped_machine(name, json!({"labels": {"tier": "back"}})), 201);
    }
    let mut names = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = root.get(&format!("~/machines?label=tier&limit=3{cursor}"));
        let items = page["items"].as_array().unwrap();
        assert!(items.len() <= 3, "{page}");
        names.extend(items.iter().map(|machine| machine["name"].as_str().unwrap().to_owned()));
        let Some(next) = page["next_cursor"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }
    assert_eq!(names, all);
}

fn check_networks_and_options(root: &Client<'_>, member: &Client<'_>) {
    let body = json!({"name": "lan", "subnets": ["10.0.0.0/24"], "firewall": ["deny in icmp"]});
    assert_eq!(root.send("POST ~/networks", body, 201).json()["firewall"], json!(["deny in icmp from any"]));
    assert_eq!(root.get("~/networks/lan")["subnets"], json!(["10.0.0.0/24"]));
    let rules = json!({"rules": ["allow in tcp 80 from any", "deny in any"]});
    assert_eq!(root.send("PUT ~/networks/lan/firewall", rules, 200).json()["firewall"].as_array().unwrap().len(), 2);
    root.send("POST ~/networks", json!({"name": "any"}), 201);

    let networks = json!([{"network": "lan", "addresses": ["10.0.0.7"]}]);
    let spec = json!({"networks": networks, "cap_drop": ["ALL"], "user": "web", "health": {"test": ["TCP", "80"]}});
    let created = member.send("POST ~/machines", stopped_machine("plain", spec), 201).json();
    assert_eq!(created["spec"]["networks"][0]["addresses"], json!(["10.0.0.7"]));
    assert_eq!((&created["spec"]["user"], &created["spec"]["health"]["test"]), (&json!("web"), &json!(["TCP", "80"])));
    root.send("POST ~/machines", stopped_machine("raw", json!({"cap_add": ["NET_ADMIN"]})), 201);
}

fn check_service_and_one_offs(root: &Client<'_>, deployer: &Client<'_>) {
    let machine = json!({"image": "base", "command": ["/bin/sleep", "1000"]});
    let body = json!({"name": "shop", "spec": {"machine": machine, "replicas": 0}});
    let created = root.send("POST ~/services", body, 201).json();
    assert_eq!((&created["wanted"], &created["ready"]), (&json!(0), &json!(0)));
    let change = json!({"spec": {"replicas": 1, "machine": {"env": {"A": "1"}}}});
    let changed = root.send("PATCH ~/services/shop", change, 200).json();
    assert_eq!(changed["changes"]["by_replacement"], json!(["env"]), "{changed}");
    let dry_run = root.send("PATCH ~/services/shop?dry_run=true", json!({"spec": {"replicas": 2}}), 200).json();
    assert_eq!(dry_run["changes"]["at_once"], json!(["replicas"]), "{dry_run}");
    let spec = root.get("~/services/shop")["spec"].take();
    assert_eq!((&spec["replicas"], &spec["machine"]["env"]), (&json!(1), &json!({"A": "1"})));

    let own = "one-off-0123456789ab";
    for (service, machine, restart, status) in [
        ("none", own, "never", 404),
        ("shop", "other", "never", 422),
        ("shop", own, "always", 403),
        ("shop", own, "never", 201),
    ] {
        let body = stopped_machine(machine, json!({"restart": restart}));
        deployer.send(&format!("POST ~/services/{service}/one-off"), body, status);
    }
    deployer.expect("DELETE ~/machines/web/one-off", 404);
    deployer.expect(&format!("DELETE ~/machines/{own}/one-off"), 202);

    root.expect("DELETE ~/services/shop", 204);
    poll::until_true("the service is gone", || root.cluster.get(0, &format!("{ACME}/services/shop")).is_none());
}

#[test]
#[ignore = "needs root and namespaces"]
fn routes_of_each_subject_check_rights_and_take_effect() {
    let cluster = &Cluster::new(1, "subj");
    let acme = Tenant::create(cluster, "acme", "--restricted=false");
    let root = Client { cluster, token: None };
    let member = Client::with_role(cluster, "member");
    assert_eq!(root.get("/v1/whoami")["role"], "operator");
    check_member_is_confined(&member);
    check_members_and_tokens(&Client::with_role(cluster, "admin"), &acme);
    check_secrets(&member);
    check_certificates(&root);
    check_machine_and_quota(&root);
    check_pages_have_no_gaps(&root);
    check_networks_and_options(&root, &member);
    check_service_and_one_offs(&root, &Client::with_role(cluster, "deployer"));
    root.send("POST /v1/disks/0a1b2c3d4e/restore", json!({"to": "Web!"}), 422);
    root.expect("POST ~/archives?name=A+b", 422);
    assert!(root.get("~/images/base")["entries"].as_u64() > Some(0));
    assert_eq!(root.get("~/images?reference=nginx:1.28")["items"], json!([]));
    assert!(root.get("/v1/operations")["items"].is_array());
}

#[test]
#[ignore = "needs root and namespaces"]
fn commands_return_the_expected_exit_codes() {
    let cluster = Cluster::with_image(1, "codes");
    let file = cluster.path("key");
    std::fs::write(&file, "hunter2").unwrap();
    let run = |line: &str| -> CommandOutput {
        let line = line.replace("SLEEP", "--image base --network none -- /bin/sleep 1000");
        cluster.cli(0, &words(&format!("--tenant default {}", line.replace("FILE", file.to_str().unwrap()))))
    };
    let check = |cases: &[(&str, i32)]| {
        for (line, code) in cases {
            let output = run(line);
            assert_eq!(output.code, *code, "{line}: {output:?}");
        }
    };
    check(&[
        ("machine create web --secret db SLEEP", 3),
        ("machine create web --secret db=FILE --wait SLEEP", 0),
        ("machine create two --secret other=FILE --dry-run SLEEP", 0),
        ("secret set db FILE", 0),
        ("secret set db /nonexistent/file", 2),
        ("secret list", 0),
        ("machine update web --secret db", 0),
        ("machine update web --remove-secret other", 3),
    ]);
    assert_eq!(cluster.inspect(0, "web").unwrap()["spec"]["secrets"], json!({"/run/secrets/db:ro": "db@1"}));
    check(&[
        ("machine inspect web -o yaml", 0),
        ("machine top web --once", 0),
        ("machine top web none --once", 3),
        ("top none --once -l a=b", 3),
        ("ps none", 3),
        ("machine logs web --tail 3", 0),
        ("machine logs web -o yaml", 0),
        ("events -o json", 0),
        ("node remove n1", 2),
        ("node balance --auto off", 0),
        ("status --wait-tolerance 2 --timeout 100ms", 6),
        ("recover --dead n2 --yes", 2),
        ("backup /nonexistent/backup --recipient x", 2),
        ("image import /nonexistent/file", 3),
        ("tenant update default --memory 32GiB", 0),
        ("tenant update default", 2),
        ("machine delete web --yes --dry-run", 0),
        ("machine delete web --yes --wait", 0),
        ("machine delete web --yes", 3),
        ("secret delete db", 2),
        ("secret delete db --yes", 0),
        ("secret inspect db", 3),
        ("machine create one --idempotency-key k1 SLEEP", 0),
        ("machine create one --idempotency-key k1 SLEEP", 0),
        ("machine create one --idempotency-key k2 SLEEP", 5),
        ("machine create two SLEEP", 0),
        ("machine rm one two", 2),
        ("machine rm -f one two --wait", 0),
        ("machine inspect two", 3),
    ]);
}

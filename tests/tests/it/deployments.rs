//! Tests that the cluster, not the client, executes project and app deployments. They must work for any API client, and
//! survive the failure of that client or of the node that received the request.
#![expect(clippy::disallowed_methods, reason = "writes the files of projects")]

use std::fs;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use smartnode_tests::http::{self, Response};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

const SHOP_PATH: &str = "/v1/tenants/default/projects/shop";

fn service(script: &str) -> Value {
    json!({ "image": IMAGE, "command": ["/bin/sh", "-c", format!("{script}{IDLE}")] })
}

/// A service that becomes healthy once `open_gate` creates `/go` in its machine.
fn gated_service() -> Value {
    let mut gated = service("");
    gated["healthcheck"] = json!({ "test": "test -e /go", "interval": "1s", "retries": 1000 });
    gated
}

/// A deployment request in which `web` depends on `db`.
fn shop_request(db: Value, mut web: Value) -> Value {
    let condition = if db["healthcheck"].is_null() { "service_started" } else { "service_healthy" };
    web["depends_on"] = json!({ "db": { "condition": condition } });
    json!({ "source": { "compose": { "services": { "db": db, "web": web } } }, "options": { "wait": true, "stable_ms": 0 } })
}

fn open_gate(cluster: &Cluster, at: usize, machine: &str) {
    let touch = || (cluster.exec(at, machine, &["/bin/sh", "-c", ": > /go"]).code == 0).then_some(());
    poll::until(&format!("{machine} accepts exec"), touch);
}

fn request(cluster: &Cluster, at: usize, (method, path): (&str, &str), headers: &[&str], body: &Value) -> Response {
    let headers = [&["Content-Type: application/json"], headers].concat();
    http::request(&cluster.lab.host(at).admin_socket(), method, path, &headers, &body.to_string())
}

fn start_deployment(cluster: &Cluster, at: usize, body: &Value) -> String {
    let accepted = request(cluster, at, ("PUT", SHOP_PATH), &[], body);
    assert_eq!(accepted.status, 202, "{}", accepted.body);
    format!("/v1/operations/{}", accepted.json()["id"].as_str().expect("an id"))
}

fn wait_until(cluster: &Cluster, at: usize, operation: &str, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let message = || format!("{what}: {:?}", cluster.get(at, operation));
    poll::until_or(|| cluster.get(at, operation).filter(&condition), message).0
}

fn wait_finished(cluster: &Cluster, at: usize, operation: &str) -> Value {
    wait_until(cluster, at, operation, "the operation ends", |view| view["state"] != "running")
}

/// Number of events of this kind in the cluster's history.
fn count_events(cluster: &Cluster, at: usize, kind: &str) -> usize {
    let all = cluster.cli(at, &["events", "-o", "json"]).ok().stdout;
    all.lines().filter(|line| serde_json::from_str::<Value>(line).is_ok_and(|event| event["kind"] == kind)).count()
}

/// A host outside the cluster with an operator's token.
struct RemoteClient<'a> {
    cluster: &'a Cluster,
    token: String,
}

impl RemoteClient<'_> {
    fn curl(&self, method: &str, path: &str, body: &Value) -> Value {
        let (node, file) = (self.cluster.lab.host(0), self.cluster.path("body.json"));
        fs::write(&file, body.to_string()).expect("a file");
        let mut curl = self.cluster.command_on(1, "curl");
        curl.args(["-sS", "--noproxy", "*", "--connect-to", &format!("::{}:7421", node.address), "--cacert"]);
        curl.arg(node.data_dir.join("ca.pem")).args(["-H", &format!("Authorization: Bearer {}", self.token)]);
        if !body.is_null() {
            curl.args(["-H", "Content-Type: application/json", "-d", &format!("@{}", file.display())]);
        }
        curl.args(["-X", method, &format!("https://voter.role.smartnode{path}")]);
        let output = CommandOutput::from_output(&curl.output().expect("curl runs")).ok().stdout;
        serde_json::from_str(&output).unwrap_or(Value::String(output))
    }

    /// Starts an operation and returns its final state.
    fn run_operation(&self, method: &str, path: &str, body: &Value) -> Value {
        let accepted = self.curl(method, path, body);
        let path =
            format!("/v1/operations/{}?wait=done", accepted["id"].as_str().unwrap_or_else(|| panic!("{accepted}")));
        let check = || Some(self.curl("GET", &path, &Value::Null)).filter(|view| view["code"] != "timeout");
        poll::until("the operation ends", check).0
    }

    fn fetch_app_page(&self) -> String {
        let url = format!("http://{}:8080/", self.cluster.lab.host(0).address);
        self.cluster.run_on(1, "curl", &["-sS", "--noproxy", "*", &url]).ok().stdout
    }

    fn command(&self, args: &[&str]) -> Command {
        let (node, home) = (self.cluster.lab.host(0), self.cluster.path("home"));
        let mut command = self.cluster.command_on(1, &smartnode().display().to_string());
        command.current_dir(&home).env("HOME", &home).env_remove("XDG_STATE_HOME").env_remove("XDG_CONFIG_HOME");
        let (ca, admin) = (node.data_dir.join("ca.pem"), format!("https://{}:7421", node.address));
        let context =
            format!("[far]\nadmin = {admin:?}\nca = {ca:?}\ntoken_file = {:?}\n", node.data_dir.join("admin.token"));
        fs::create_dir_all(home.join(".config/smartnode")).expect("a folder");
        fs::write(home.join(".config/smartnode/contexts.toml"), context).expect("a file");
        command.env("SMARTNODE_CONTEXT", "far").args(args).stdin(Stdio::null());
        command
    }

    fn cli(&self, args: &[&str]) -> CommandOutput {
        CommandOutput::from_output(&self.command(args).output().expect("the CLI runs"))
    }
}

fn deploy_project_with_curl(remote: &RemoteClient<'_>) {
    let version = |word: &str| {
        let file = format!(
            "services:\n  web:\n    image: {IMAGE}\n    command: [/bin/sh, -c, 'cat /etc/word /site/page; echo $$TURN; {IDLE}']\n    \
             environment: ['TURN=${{TURN}}']\n    volumes: ['./word:/etc/word', './site:/site']\n"
        );
        let files = json!({ "word": { "content": format!("{word}\n") }, "site/page": { "content": "a page\n" } });
        json!({ "source": { "compose": file, "files": files, "variables": { "TURN": "turn" } }, "options": { "wait": true } })
    };
    let wait_log = |word: &str| {
        let has = |output: &str| [word, "a page", "turn"].iter().all(|word| output.contains(word));
        let check =
            || remote.curl("GET", &format!("{SHOP_PATH}/logs"), &Value::Null).as_str().filter(|it| has(it)).map(drop);
        poll::until(word, check);
    };
    let plan = remote.curl("PUT", &format!("{SHOP_PATH}?dry_run=true"), &version("first"));
    let created = json!({ "kind": "service", "name": "shop-web", "action": "create" });
    assert!(plan["changes"].as_array().is_some_and(|changes| changes.contains(&created)), "{plan}");
    assert_eq!(remote.curl("GET", SHOP_PATH, &Value::Null)["code"], "not-found", "a plan changes nothing");
    for word in ["first", "second"] {
        let result = remote.run_operation("PUT", SHOP_PATH, &version(word));
        assert_eq!(result["state"], "done", "{result}");
        wait_log(word);
    }
    assert_eq!(remote.run_operation("POST", &format!("{SHOP_PATH}/rollback"), &json!({}))["state"], "done");
    wait_log("first");
    let listed = remote.curl("GET", "/v1/tenants/default/projects", &Value::Null);
    assert_eq!(listed["items"][0]["services"][0]["name"], "shop-web", "{listed}");

    let mut large = version("third");
    large["source"]["compose"] = format!("x-large: {}", "x".repeat(10_000_000)).into();
    let refused = remote.curl("PUT", SHOP_PATH, &large);
    assert!(refused["detail"].as_str().is_some_and(|detail| detail.contains("2 MiB")), "{refused}");
    assert_eq!(
        remote.run_operation("POST", &format!("{SHOP_PATH}/down"), &json!({ "volumes": true }))["state"],
        "done"
    );
    assert_eq!(remote.cli(&["machine", "list", "-o", "name"]).ok().stdout, "");
}

fn deploy_app_with_curl(remote: &RemoteClient<'_>) {
    const APP_PATH: &str = "/v1/tenants/default/apps/hello";
    let app = |main: &str| json!({ "code": { "main": "main.js", "modules": { "main.js": main } } });
    let app_with =
        |word: &str| app(&format!("export default {{ fetch: (_, env) => new Response(`{word} ${{env.KEY}}`) }};"));
    let succeed = |method: &str, path: &str, body: &Value| {
        let result = remote.run_operation(method, &format!("{APP_PATH}{path}"), body);
        assert_eq!(result["state"], "done", "{result}");
    };
    let wait_page = |text: &str| _ = poll::until(text, || (remote.fetch_app_page() == text).then_some(()));
    succeed("PUT", "", &app_with("one"));
    wait_page("one undefined");
    let images = remote.curl("GET", "/v1/tenants/default/images", &Value::Null);
    let image = images["items"].as_array().into_iter().flatten().find(|image| image["name"] != IMAGE);
    assert!(image.and_then(|image| image["size_bytes"].as_u64()).is_some_and(|bytes| bytes < 10_000), "{images}");

    let failed = remote.run_operation("PUT", APP_PATH, &app("throw new Error('not today');"));
    assert!(failed["state"] == "failed" && failed["error"].to_string().contains("not today"), "{failed}");
    wait_page("one undefined");
    succeed("PUT", "", &app_with("two"));
    succeed("PUT", "/secrets/KEY", &json!({ "value": "hidden" }));
    wait_page("two hidden");
    succeed("POST", "/rollback", &json!({ "to": 1 }));
    wait_page("one hidden");
    succeed("DELETE", "", &Value::Null);
    assert_eq!(remote.curl("GET", "/v1/tenants/default/apps", &Value::Null)["items"], json!([]));
}

/// Checks that the project comes up although the client is killed, and that its folder is uploaded only once.
fn deploy_with_killed_client(remote: &RemoteClient<'_>) {
    let (cluster, home) = (remote.cluster, remote.cluster.path("home"));
    fs::create_dir_all(home.join("shop/site")).expect("a folder");
    let noise: Vec<u8> = (0..200_000u32).flat_map(|n| fabric::Digest::of(&n.to_le_bytes()).0).collect();
    fs::write(home.join("shop/site/film"), noise).expect("a file");
    let mut web = service("");
    web["volumes"] = json!(["./site:/site"]);
    fs::write(home.join("shop/compose.yaml"), shop_request(gated_service(), web)["source"]["compose"].to_string())
        .expect("a file");
    let up = ["up", "--file", "shop/compose.yaml", "--wait"];
    let mut client = remote.command(&up).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the CLI runs");
    poll::until("the first service is created", || cluster.inspect(0, "shop-db-1"));
    client.kill().expect("it waits for the database");
    client.wait().expect("the process exits");
    open_gate(cluster, 0, "shop-db-1");
    wait_until(cluster, 0, SHOP_PATH, "the project is up", |shop| shop["operation"]["state"] == "done");
    assert_eq!(cluster.exec(0, "shop-web-1", &["/bin/ls", "/site"]).ok().stdout, "film\n");
    assert!(cluster.lab.host(0).data_dir.join("uploads").is_dir(), "chunks are stored in the data directory");

    remote.cli(&["scale", "shop-web=2"]).ok();
    let again = remote.cli(&[&up[..], &["--sync=all"]].concat());
    again.expect(0, &["0 B uploaded", "service shop-web was modified manually (replicas)"]);
    assert_eq!(remote.cli(&["projects", "-o", "name"]).ok().stdout, "shop\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn remote_host_deploys_with_curl_and_cli() {
    let mut cluster = Cluster::with_hosts(2, "curl");
    let address = format!("{}:7421", cluster.lab.host(0).address);
    cluster.lab.start_daemon(0, &["init", "--admin-listen", &address]).expect("a daemon");
    cluster.wait_ready(0);
    cluster.pack_image(0);
    let created = cluster.cli(0, &["token", "create", "--api", "--role", "operator", "-o", "json"]).ok().json();
    let remote = RemoteClient { cluster: &cluster, token: created["token"].as_str().expect("a token").to_owned() };
    deploy_project_with_curl(&remote);
    deploy_app_with_curl(&remote);
    deploy_with_killed_client(&remote);
}

/// Starts a deployment, kills the executing node's daemon once the operation reports `step`, and checks that another
/// node finishes it without repeating writes.
fn kill_executor_at(cluster: &mut Cluster, step: &str) {
    let before = ["create-service", "create-network"].map(|kind| count_events(cluster, 0, kind));
    let operation = start_deployment(cluster, 2, &shop_request(gated_service(), gated_service()));
    let is_after_db = step.contains("shop-web");
    if is_after_db {
        open_gate(cluster, 0, "shop-db-1");
    }
    wait_until(cluster, 2, &operation, step, |view| view.to_string().contains(step));
    cluster.kill_daemon(2);
    let is_resumed = |view: &Value| view["notes"].to_string().contains("shop-db created");
    wait_until(cluster, 0, &operation, "another node resumes the deployment", is_resumed);
    cluster.start(2);
    ["shop-db-1", "shop-web-1"].iter().for_each(|machine| open_gate(cluster, 0, machine));
    let result = wait_finished(cluster, 2, &operation);
    assert_eq!(result["state"], "done", "{step}: {result}");
    let after = ["create-service", "create-network"].map(|kind| count_events(cluster, 0, kind));
    assert_eq!((after, count_events(cluster, 0, "update-service")), ([before[0] + 2, before[1] + 1], 0), "{step}");
    cluster.cli(0, &["down", "--project-name", "shop"]).ok();
}

fn check_concurrent_deployments(cluster: &Cluster) {
    let plain = shop_request(service(""), service(""));
    let plan = request(cluster, 1, ("PUT", &format!("{SHOP_PATH}?dry_run=true")), &[], &plain).json();
    let first = start_deployment(cluster, 0, &shop_request(gated_service(), service("")));
    let old = request(cluster, 1, ("PUT", SHOP_PATH), &[&format!("If-Match: \"{}\"", plan["revision"])], &plain);
    assert!(old.status == 412 && old.body.contains("changed after the plan was created"), "{}", old.body);
    let second = start_deployment(cluster, 1, &plain);
    let result = wait_finished(cluster, 0, &first);
    assert!(result["state"] == "cancelled" && result.to_string().contains("superseded by a newer change"), "{result}");
    assert_eq!(wait_finished(cluster, 2, &second)["state"], "done");
    let db = cluster.get(1, "/v1/tenants/default/services/shop-db").expect("a service");
    assert!(!db["spec"].to_string().contains("/go"), "{db}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn deployment_survives_node_failure_and_yields_to_newer_one() {
    let mut cluster = Cluster::with_image(3, "orders");
    for step in ["running", "network shop-default created", "shop-db created", "shop-web created"] {
        kill_executor_at(&mut cluster, step);
        cluster.wait_tolerance(0);
    }
    check_concurrent_deployments(&cluster);
}

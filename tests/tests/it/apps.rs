//! JavaScript apps: developed without a cluster, and deployed to one.
#![expect(clippy::disallowed_methods, reason = "changes the sources of apps")]

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use smartnode_lab::external_client::REQUEST;
use smartnode_tests::machines::{is_running, owner, pid};
use smartnode_tests::{Cluster, http, poll, runtimes, smartnode};

/// Client read timeout. Longer than the ingress ever holds a request.
const READ_TIMEOUT: Duration = Duration::from_secs(16);

/// A process that is killed with its children when the test ends.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0.id() as i32), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

fn run(arguments: &[&str]) -> Output {
    Command::new(smartnode()).args(arguments).stdin(Stdio::null()).output().expect("run the command")
}

/// Replaces a word in the source of the example.
fn replace_in_source(app: &Path, from: &str, to: &str) {
    let main = app.join("main.js");
    let source = fs::read_to_string(&main).unwrap();
    assert!(source.contains(from), "{source}");
    fs::write(main, source.replace(from, to)).unwrap();
}

#[test]
fn app_dev_works_without_a_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let (app, socket) = (folder.path().join("shop"), folder.path().join("app.sock"));
    let path = app.to_str().unwrap();
    assert!(run(&["app", "init", path]).status.success());
    let tested = run(&["app", "test", path]);
    assert!(String::from_utf8_lossy(&tested.stdout).ends_with("2 tests passed\n"), "{tested:?}");

    fs::write(app.join(".dev.vars"), "GREETED=everybody\n").unwrap();
    let listen = format!("unix:{}", socket.display());
    let mut command = Command::new(smartnode());
    command.args(["app", "dev", path, "--listen", &listen]).stdin(Stdio::null()).stderr(Stdio::null());
    let running = ChildGuard(command.spawn().unwrap());
    let responds = |text: &str| http::get(&socket, "/?name=Ada").as_deref() == Some(text);
    poll::until_true("the server responds", || responds("Hello, Ada!\n"));
    assert_eq!(
        http::get(&socket, "/").as_deref(),
        Some("Hello, everybody!\n"),
        "the app uses the variables from its directory"
    );
    replace_in_source(&app, "Hello", "Goodbye");
    poll::until_true("the changed app responds", || responds("Goodbye, Ada!\n"));
    replace_in_source(&app, "export default {", "export default {{");
    poll::holds_for("the previous version keeps running", Duration::from_millis(500), || responds("Goodbye, Ada!\n"));
    drop(running);
    assert!(!responds("Goodbye, Ada!\n"), "the app process has exited");
}

fn send(address: SocketAddr, request: &[u8]) -> io::Result<String> {
    http::exchange(address, request, 1, READ_TIMEOUT.as_secs())
}

/// Sends a request to a node's port and returns the response head and body.
fn request_at(cluster: &Cluster, at: usize, port: u16, request: &[u8]) -> Option<(String, String)> {
    let address = SocketAddr::new(cluster.lab.host(at).address, port);
    let text = cluster.in_network(None, || send(address, request)).ok()?;
    text.split_once("\r\n\r\n").map(|(head, body)| (head.to_lowercase(), body.to_owned()))
}

fn get_request(host: &str, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
}

fn post_request(path: &str, body: &str) -> String {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nHost: app\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// The response body from port 8080 of the first node.
fn app_body(cluster: &Cluster) -> Option<String> {
    request_at(cluster, 0, 8080, REQUEST).map(|(_, body)| body)
}

/// The response body from the ingress for a host name.
fn ingress_body(cluster: &Cluster, host: &str) -> Option<String> {
    let (head, body) = request_at(cluster, 0, 80, get_request(host, "/").as_bytes())?;
    head.starts_with("http/1.1 200").then_some(body)
}

const IDLE_APP_PATH: &str = "/v1/tenants/default/services/quiet";

/// Deploys apps that are reachable only through the ingress and scale to zero as soon as they are idle.
fn deploy_idle_apps(cluster: &Cluster, path: &str) {
    cluster.cli(0, &["app", "deploy", path, "--name", "quiet", "--domain", "quiet.example.org"]).ok();
    let patch = r#"{"spec": {"scaling": {"shrink_after_ms": 1}, "update": {"drain_ms": 1}}}"#;
    let changed = http::request(&cluster.lab.host(0).admin_socket(), "PATCH", IDLE_APP_PATH, &[], patch);
    assert_eq!(changed.status, 200, "{changed:?}");
    // Deploy far more apps than the node could run at once.
    runtimes::deploy_clones(cluster, "quiet", (1..=100).map(|number| format!("quiet{number}")));
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_deploys_and_rolls_back() {
    let cluster = Cluster::with_ingress(1, "apps");
    let folder = tempfile::tempdir().unwrap();
    let app = folder.path().join("shop");
    let path = app.to_str().unwrap();
    cluster.cli(0, &["app", "init", path]).ok();
    let deploy = ["app", "deploy", path, "--port", "8080", "-e", "GREETED=all", "-o", "json"];
    let deployed = cluster.cli(0, &deploy).ok().json();
    assert!(
        deployed["version"] == 1 && deployed["url"].as_str().is_some_and(|url| url.ends_with(":8080")),
        "{deployed}"
    );
    let responds = |text: &str| (app_body(&cluster).as_deref() == Some(text)).then_some(());
    poll::until("the server responds", || responds("Hello, all!\n"));
    deploy_idle_apps(&cluster, path);

    replace_in_source(&app, "Hello", "Goodbye");
    assert_eq!(cluster.cli(0, &deploy).ok().json()["version"], 2);
    poll::until("the new version responds", || responds("Goodbye, all!\n"));
    replace_in_source(&app, "export default {", "export default {{");
    cluster.cli(0, &deploy).expect(1, &["main.js:", "SyntaxError"]);
    assert!(responds("Goodbye, all!\n").is_some(), "the previous version keeps running");

    assert_eq!(cluster.run_ok("image prune --all --min-age 0s --yes").stdout, "");
    cluster.cli(0, &["app", "rollback", "shop"]).ok();
    poll::until("the previous version responds", || responds("Hello, all!\n"));

    replace_in_source(&app, "export default {{", "export default {");
    let preview = cluster.cli(0, &["app", "deploy", path, "--preview", "-o", "json"]).ok().json();
    assert!(preview["version"] == 3 && preview["url"].as_str().is_some_and(|url| url.ends_with(":8081")), "{preview}");
    let previewed = || request_at(&cluster, 0, 8081, REQUEST).filter(|(_, body)| body == "Goodbye, all!\n");
    poll::until("the preview responds at its own address", previewed);
    assert!(responds("Hello, all!\n").is_some(), "the preview does not affect the app");
    cluster
        .cli(0, &["app", "traffic", "shop", "1=50", "3=50"])
        .expect(5, &["requires a domain, but app shop has none"]);
    cluster.cli(0, &["service", "update", "shop", "--domain", "shop.example.org=8080", "--wait"]).ok();
    cluster.cli(0, &["app", "traffic", "shop", "1=50", "3=50"]).ok();
    poll::until_true("both versions respond at the domain", || {
        let bodies: BTreeSet<String> = (0..20).filter_map(|_| ingress_body(&cluster, "shop.example.org")).collect();
        bodies.iter().map(String::as_str).eq(["Goodbye, all!\n", "Hello, all!\n"])
    });
    cluster.cli(0, &["app", "traffic", "shop", "3=100"]).ok();
    poll::until("the preview replaces the app", || responds("Goodbye, all!\n"));
    crash_pending_version(&cluster, path);
    poll::until("the last good version responds", || responds("Goodbye, all!\n"));

    // If an app calls `fetch` but has no network, both `app deploy` and the runtime error suggest `--network`.
    fs::write(app.join("main.js"), FETCHING_APP).unwrap();
    let output = cluster.run_ok(&format!("app deploy {path} --name asking --port 8085 --wait --stable-for 0s"));
    assert!(output.stderr.contains("version 1 of app asking is live"), "{output:?}");
    assert!(output.stderr.contains("--network default"), "{output:?}");
    let refused = || request_at(&cluster, 0, 8085, REQUEST).filter(|(_, body)| body.contains("--network default"));
    poll::until("fetch reports the missing network", refused);
    fs::write(app.join("main.js"), "export default { fetch() { throw new Error('broken'); } };").unwrap();
    cluster.cli(0, &["app", "deploy", path, "--name=asking", "--health-path=/up"]).expect(5, &["health check", "500"]);
    assert!(refused().is_some(), "a version that fails its requests gets no traffic");

    cluster.cli(0, &["app", "delete", "shop", "--yes"]).ok();
    assert!(!cluster.cli(0, &["app", "list", "-o", "name"]).ok().stdout.contains("shop"));
    let instances = || Some(cluster.get(0, IDLE_APP_PATH)?["machines"].as_array()?.len());
    poll::until("an idle app scales to zero", || (instances()? == 0).then_some(()));
    for host in ["quiet.example.org", "quiet100.example.org"] {
        assert_eq!(ingress_body(&cluster, host).as_deref(), Some("Hello, world!\n"), "a request starts an instance");
    }
}

/// Deploys version 4 of `shop`, and kills its instances until the cluster has rolled it back and deleted it.
fn crash_pending_version(cluster: &Cluster, path: &str) {
    let deploy = ["app", "deploy", path, "-e", "GREETED=nobody", "--stable-for", "1h"];
    cluster.cli(0, &deploy).expect(0, &["version 4 of app shop is pending"]);
    cluster.cli(0, &["app", "traffic", "shop", "4=100"]).expect(0, &["version 4 of app shop is pending"]);
    let mut killed = BTreeSet::new();
    poll::until("the failed version is deleted", || {
        let app = cluster.get(0, "/v1/tenants/default/apps/shop")?;
        let machines = app["instances"].as_array()?.iter().filter_map(|it| cluster.inspect(0, it["name"].as_str()?));
        for machine in machines.filter(|it| is_running(it) && it["spec"]["image"] == "app-shop-4") {
            if let Some(process) = pid(&machine).filter(|process| killed.insert(*process)) {
                let _ = kill(Pid::from_raw(process as i32), Signal::SIGKILL);
            }
        }
        (app["version"] == 3 && app["versions"].as_array()?.last()?["number"] == 3).then_some(())
    });
}

/// An app that responds with the error from its `fetch`.
const FETCHING_APP: &str = "export default {
  fetch: async () => new Response(await fetch('http://example.invalid/').then(() => 'well', (error) => error.message)),
};";
/// An app that responds with the time, cacheable for a minute.
const ORIGIN_APP: &str = "export default {
  fetch: () => new Response(`made at ${Date.now()}`, { headers: { 'cache-control': 'max-age=60' } }),
};";
/// The apps to deploy, as (app name, `app init --example` value, `app deploy` flags).
const EXAMPLES: [(&str, &str, &[&str]); 4] = [
    ("links", "shortener", &["--port", "8080", "--instances", "3"]),
    ("chat", "chat", &["--port", "8081", "--db"]),
    ("proxy", "proxy", &["--port", "8082", "--network", "default", "-e", "ORIGIN=http://origin:8080"]),
    ("reporter", "reporter", &["--port", "8083", "--network", "default", "--cron", "0 3 1 1 *", "-e", SITES_ENV]),
];
const SITES_ENV: &str = "SITES=http://origin:8080/";
/// API path of the reporter app's cron job.
const REPORTER_JOB_PATH: &str = "/v1/tenants/default/services/reporter-cron-1-1";

/// Deploys the origin app that the examples call, then all examples concurrently.
fn deploy_examples(cluster: &Cluster, folder: &Path) {
    let origin = folder.join("origin");
    fs::create_dir(&origin).unwrap();
    fs::write(origin.join("main.js"), ORIGIN_APP).unwrap();
    let flags = ["--domain", "origin.example.org", "--network", "default", "--instances", "2"];
    cluster.cli(0, &[&["app", "deploy", origin.to_str().unwrap()][..], &flags].concat()).ok();
    std::thread::scope(|scope| {
        for (name, example, flags) in EXAMPLES {
            scope.spawn(move || {
                let path = folder.join(name);
                let path = path.to_str().unwrap();
                cluster.cli(0, &["app", "init", path, "--example", example]).ok();
                cluster.cli(0, &[&["app", "deploy", path][..], flags].concat()).ok();
            });
        }
    });
}

/// Posts a message in the chat, and returns its number.
fn post_message(cluster: &Cluster, at: usize) -> u64 {
    let text = post_request("/messages", r#"{"name":"Ada","words":"Hi!"}"#);
    let try_post =
        || request_at(cluster, at, 8081, text.as_bytes()).filter(|(head, _)| head.starts_with("http/1.1 201"));
    let ((_, body), _) = poll::until("a message is posted", try_post);
    serde_json::from_str::<Value>(&body).unwrap()["id"].as_u64().unwrap()
}

/// Checks that the proxy caches its origin's responses, and that the reporter finds the origin alive.
fn check_proxy_and_reporter(cluster: &Cluster, at: usize) {
    let proxied = || Some(request_at(cluster, at, 8082, REQUEST)?.1).filter(|body| body.starts_with("made at"));
    poll::until("the proxy returns a cached response", || (proxied()? == proxied()?).then_some(()));
    let last_run = || {
        let job = cluster.get(at, REPORTER_JOB_PATH)?;
        Some(job["runs"].as_array().and_then(|runs| runs.last()).cloned().unwrap_or_default())
    };
    let before = last_run().unwrap()["number"].as_u64();
    cluster.cli(at, &["service", "run", "reporter-cron-1-1"]).ok();
    poll::until("the reporter has run", || {
        let run = last_run()?;
        (run["number"].as_u64() > before && run["ended_ms"].is_u64() && run["failure"].is_null()).then_some(())
    });
    let reported = || request_at(cluster, at, 8083, REQUEST).filter(|(_, body)| body.contains("8080/: status 200"));
    poll::until("the report is served", reported);
}

#[test]
#[ignore = "needs root and namespaces"]
fn example_apps_survive_updates_moves_and_node_loss() {
    let mut cluster = Cluster::with_ingress(3, "kv");
    let folder = tempfile::tempdir().unwrap();
    deploy_examples(&cluster, folder.path());
    let shorten = || {
        let (head, short) = request_at(&cluster, 0, 8080, post_request("/", "https://example.org").as_bytes())?;
        head.starts_with("http/1.1 201").then(|| short.trim().rsplit('/').next().unwrap_or_default().to_owned())
    };
    let (name, _) = poll::until("an address is shortened", shorten);
    let redirects = |cluster: &Cluster, at| {
        let (head, _) = request_at(cluster, at, 8080, get_request("links", &format!("/{name}")).as_bytes())?;
        head.contains("location: https://example.org/").then_some(())
    };
    poll::until("the link redirects through another node", || redirects(&cluster, 1));
    let first = post_message(&cluster, 0);
    check_proxy_and_reporter(&cluster, 0);

    let address = SocketAddr::new(cluster.lab.host(0).address, 80);
    let probe = || match send(address, get_request("origin.example.org", "/").as_bytes())? {
        response if response.starts_with("HTTP/1.1 200") => Ok(()),
        response => Err(io::Error::other(response)),
    };
    let origin = folder.path().join("origin");
    replace_in_source(&origin, "made at", "made at about");
    cluster.cli_without_downtime(&["app", "deploy", origin.to_str().unwrap()], probe).ok();
    let app = cluster.get(0, "/v1/tenants/default/services/origin").unwrap();
    let instance = app["machines"].as_array().unwrap().iter().find(|machine| machine["leaving"] != true).unwrap();
    cluster.cli_without_downtime(&["machine", "move", instance["name"].as_str().unwrap(), "--wait"], probe).ok();

    cluster.cli(0, &["volume", "copies", "chat-db", "1", "--every", "1s"]).ok();
    cluster.wait_synced(0, "chat-db");
    let victim = owner(&cluster.inspect(0, "chat-1").unwrap()).unwrap();
    cluster.kill_host(victim);
    let at = cluster.other_than(&[victim]);
    poll::until("the link redirects after the node failure", || redirects(&cluster, at));
    assert!(post_message(&cluster, at) > first, "earlier messages are preserved");
    check_proxy_and_reporter(&cluster, at);
    assert_eq!(cluster.cli(at, &["app", "kv", "get", "links", &name]).ok().stdout, "https://example.org");
    cluster.cli(at, &["app", "kv", "delete", "links", &name]).ok();
    assert_eq!(cluster.cli(at, &["app", "kv", "list", "links", "-o", "name"]).ok().stdout, "");
}

//! Running apps: secrets and tokens for CI, client headers, and requests during updates, drains and failovers.
#![expect(clippy::disallowed_methods, reason = "writes the projects")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use serde_json::{Value, json};
use smartnode_tests::machines::owner;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll, wrangler};

const PLAIN: &str =
    "export default { fetch: (_, env) => new Response(`${env.KEY} ${env.mixedCase}`), scheduled() {} };";
const HEADERS: &str = "export default { fetch: ({ headers }) => new Response(
  ['cf-connecting-ip', 'x-forwarded-for', 'cf-ipcountry'].map((name) => String(headers.get(name))).join(' ')) };";
const OBJECTS: &str = "durable_objects.bindings = [{ name = 'NOTES', class_name = 'Notes' }]";
/// Each kind of work leaves a note when it ends, well after the 9 s that other connections get.
const NOTES: &str = "import { DurableObject, waitUntil } from 'cloudflare:workers';
export class Notes extends DurableObject {
  add(note) { return this.ctx.storage.put(note, true); }
  addLater(note, ms) { this.ctx.waitUntil(scheduler.wait(ms).then(() => this.add(note))); }
  async list() { return [...(await this.ctx.storage.list()).keys()].join(' '); }
}
export default {
  async fetch(request, env, ctx) {
    const [notes, path] = [env.NOTES.getByName('a'), new URL(request.url).pathname.slice(1)];
    // SOCKET
    if (path === 'slow') {
      ctx.waitUntil(scheduler.wait(19000).then(() => notes.add('context')));
      waitUntil(scheduler.wait(20000).then(() => notes.add('imported')));
      await notes.addLater('object', 21000);
      await notes.add('started');
      await scheduler.wait(18000);
    } else if (path) {
      await notes.add(path);
    }
    return new Response(`${env.VERSION}: ${await notes.list()}`);
  },
};";
const SOCKET: &str = "if (path === 'socket') {
  const [client, server] = Object.values(new WebSocketPair());
  server.accept();
  await notes.add('accepted');
  return new Response(null, { status: 101, webSocket: client });
}";

fn write_project(cluster: &Cluster, name: &str, toml: &str, main: &str) -> PathBuf {
    let project = cluster.path(name);
    fs::create_dir_all(&project).unwrap();
    let toml = format!("name = '{name}'\nmain = 'main.js'\ncompatibility_date = '2025-06-01'\n{toml}");
    fs::write(project.join("wrangler.toml"), toml).unwrap();
    fs::write(project.join("main.js"), main).unwrap();
    project
}

fn deploy(cluster: &Cluster, project: &Path, flags: &str) -> CommandOutput {
    wrangler::deploy(cluster, project, &words(&format!("--stable-for 0s {flags}")))
}

/// Sends a request from outside the cluster. Returns the body, or else the error.
fn get(cluster: &Cluster, (at, port): (usize, u16), host: &str, path: &str, headers: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sSf", "--noproxy", "*", "-m", "100", "-H", &format!("Host: {host}")]);
    curl.args(headers.iter().flat_map(|header| ["-H", header]));
    curl.arg(format!("http://{}:{port}/{path}", cluster.lab.host(at).address));
    let output = CommandOutput::from_output(&cluster.in_network(None, || curl.output().unwrap()));
    if output.code == 0 { output.stdout } else { output.stderr }
}

fn wait_for(expected: &str, response: impl Fn() -> String) -> String {
    poll::until_or(|| Some(response()).filter(|it| it.contains(expected)), || format!("{expected}: {}", response())).0
}

fn secrets_wait_for_the_first_deployment(cluster: &Cluster, project: &Path) {
    let set = |directory: &Path, line: &str| {
        fs::write(cluster.path("value"), line.split(' ').nth(1).unwrap().to_lowercase()).unwrap();
        let mut command = cluster.client(0, &words(&format!("app secrets set {line}")));
        command.current_dir(directory).stdin(fs::File::open(cluster.path("value")).unwrap());
        CommandOutput::from_output(&command.output().unwrap())
    };
    let elsewhere = cluster.path("");
    set(project, "shpo KEY").expect(3, &["--new"]);
    set(&elsewhere, "shop KEY").expect(3, &["--new"]);
    set(project, "shop KEY").expect(0, &["does not exist yet"]);
    set(&elsewhere, "shop mixedCase").ok();
    set(&elsewhere, "shop not-valid").expect(2, &["invalid secret name"]);
    set(&elsewhere, "blog KEY --new").ok();
    assert_eq!(cluster.run_ok("app secrets list shop -o name").stdout, "KEY\nmixedCase\n");
    cluster.run_ok("app secrets delete blog KEY");
    cluster.run("app secrets list blog").expect(3, &[]);

    deploy(cluster, project, "--engine quickjs --port 8090").ok();
    wait_for("key mixedcase", || get(cluster, (0, 8090), "shop", "", &[]));
}

fn limited_token_deploys_only_its_app(cluster: &Cluster, shop: &Path) {
    let blog = write_project(cluster, "blog", "", PLAIN);
    deploy(cluster, &blog, "--engine quickjs --port 8091").ok();
    let token = cluster.path("token");
    let created = cluster.run_ok("token create --api --role deployer --tenant default --service shop");
    fs::write(&token, created.stdout).unwrap();
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
    // No download can succeed, so each denial precedes one.
    let run = |project: &Path, line: &str| {
        let mut command = cluster.client(0, &words(&format!("{line} --token-file {}", token.display())));
        let empty = cluster.path("empty");
        wrangler::use_offline_npm(command.current_dir(project), &empty).env("npm_config_cache", &empty);
        CommandOutput::from_output(&command.output().unwrap())
    };
    run(shop, "app deploy --port 8090 --wait --stable-for 1s").ok();
    cluster.run_ok("tenant update default --ports 8180-8189");
    run(shop, "app deploy --preview").ok();
    run(shop, "app rollback shop --to 1").ok();
    run(shop, "app traffic shop 1=100").ok();

    run(shop, "app deploy --engine workerd").expect(4, &["app engine install"]);
    for flags in ["--port 8099", "--domain bank.test", "--network default", "--db", "--cron @daily", "--name new"] {
        run(shop, &format!("app deploy {flags}")).expect(4, &[]);
    }
    for line in ["app deploy", "app rollback blog", "app list", "app delete shop --yes", "secret list"] {
        run(&blog, line).expect(4, &[]);
    }
    run(shop, "app inspect blog").expect(3, &[]);
    let pull = format!("image pull {}:8091/a --name app-blog-1", cluster.lab.host(0).address);
    run(shop, &pull).expect(4, &["app-blog-1"]);
    write_project(cluster, "shop", "services = [{ binding = 'BLOG', service = 'blog' }]", PLAIN);
    run(shop, "app deploy --engine workerd").expect(4, &["may not"]);
    let app = cluster.run_ok("app inspect shop -o json").json();
    assert!(app["version"] == 1 && app["versions"].as_array().unwrap().len() == 3, "{app}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_gets_early_secrets_and_its_own_token() {
    let cluster = Cluster::new(1, "appci");
    let shop = write_project(&cluster, "shop", "triggers.crons = ['0 3 1 1 *']", PLAIN);
    secrets_wait_for_the_first_deployment(&cluster, &shop);
    limited_token_deploys_only_its_app(&cluster, &shop);

    cluster.run("app delete shop --yes").expect(0, &["deleted the app's secrets", "KEY, mixedCase"]);
    cluster.run("app secrets list shop").expect(3, &[]);
    assert_eq!(cluster.run_ok("secret list -o name").stdout, "");
}

fn clients_cannot_describe_themselves(cluster: &Cluster, engine: &str, port: u16) {
    let (project, host) = (write_project(cluster, engine, "", HEADERS), format!("{engine}.test"));
    deploy(cluster, &project, &format!("--engine {engine} --port {port} --domain {host}")).ok();
    let claims = ["CF-Connecting-IP: 192.0.2.9", "X-Forwarded-For: 192.0.2.9", "CF-IPCountry: DE"];
    let seen = |port: u16| get(cluster, (0, port), &host, "", &claims);
    let through_ingress = wait_for(" null", || seen(80));
    let client = through_ingress.split(' ').next().unwrap();
    assert!(!["192.", "127.", "169."].iter().any(|prefix| client.starts_with(prefix)), "{client}");
    assert_eq!([&through_ingress, &wait_for(" null", || seen(port))], [&format!("{client} {client} null"); 2]);
    let local = format!("http://127.0.0.1:{port}/");
    wait_for("127.0.0.1 127.0.0.1 null", || cluster.run_on(0, "curl", &["-s", "--noproxy", "*", &local]).stdout);

    deploy(cluster, &project, &format!("-e SMARTNODE_TRUSTED_PROXIES={client}")).ok();
    wait_for("192.0.2.9 192.0.2.9 DE", || seen(port));
}

/// Sends requests until `task` has ended, and expects all of them to succeed.
fn while_serving(task: impl FnOnce() + Send, response: impl Fn() -> String) {
    thread::scope(|scope| {
        let task = scope.spawn(task);
        poll::within("the change is complete", 4 * fabric::testing::deadline(), || {
            let response = response();
            assert!(!response.starts_with("curl:"), "{response}");
            task.is_finished().then_some(())
        });
    });
}

fn slow_work_outlasts_an_update(cluster: &Cluster, name: &str, has_socket: bool) {
    let main = if has_socket { NOTES.replace("// SOCKET", SOCKET) } else { NOTES.to_owned() };
    let (project, host) = (write_project(cluster, name, OBJECTS, &main), format!("{name}.test"));
    let get = |path: &str, headers: &[&str]| get(cluster, (0, 80), &host, path, headers);
    deploy(cluster, &project, &format!("--domain {host} -e VERSION=old")).ok();
    wait_for("old:", || get("", &[]));
    thread::scope(|scope| {
        let upgrade = [
            "Connection: upgrade",
            "Upgrade: websocket",
            "Sec-WebSocket-Version: 13",
            "Sec-WebSocket-Key: AQIDBAUGBwgJCgsMDQ4PEA==",
        ];
        let socket = has_socket.then(|| scope.spawn(move || get("socket", &upgrade)));
        let slow = scope.spawn(move || (get("slow", &[]), socket.is_none_or(|socket| socket.is_finished())));
        wait_for(if has_socket { "accepted started" } else { "started" }, || get("", &[]));
        // Unlike a deployment, this update has no build before it.
        let update = || drop(cluster.run_ok(&format!("service update {name} -e APP_VAR_VERSION=new --wait")));
        while_serving(update, || get("", &[]));
        let (response, was_socket_closed) = slow.join().unwrap();
        assert!(response.starts_with("old:") && was_socket_closed, "{response}");
    });
    assert!(wait_for("new:", || get("", &[])).ends_with("context imported object started"), "{}", get("", &[]));
}

#[test]
#[ignore = "needs root and namespaces"]
fn requests_have_true_headers_and_outlast_updates() {
    let cluster = Cluster::with_ingress(1, "appreq");
    wrangler::install_engine(&cluster);
    clients_cannot_describe_themselves(&cluster, "quickjs", 8090);
    clients_cannot_describe_themselves(&cluster, "workerd", 8091);
    thread::scope(|scope| {
        scope.spawn(|| slow_work_outlasts_an_update(&cluster, "direct", false));
        slow_work_outlasts_an_update(&cluster, "sockets", true);
    });
}

fn node_of_notes(cluster: &Cluster) -> usize {
    owner(&cluster.inspect(0, "notes-1").unwrap()).unwrap()
}

fn drain_holds_requests(cluster: &Cluster) {
    let source = node_of_notes(cluster);
    let name = &cluster.lab.host(source).name;
    let get = |path: &str| get(cluster, (0, 80), "notes.test", path, &[]);
    wait_for("added", || get("added"));
    let plan = cluster.run_ok(&format!("node drain {name} --dry-run"));
    assert!(!format!("{plan:?}").contains("--force"), "{plan:?}");
    thread::scope(|scope| {
        let slow = scope.spawn(|| get("slow"));
        wait_for("started", || get(""));
        while_serving(|| drop(cluster.run_ok(&format!("node drain {name} --wait --timeout 3m"))), || get(""));
        assert!(slow.join().unwrap().contains("added started"));
    });
    assert!(node_of_notes(cluster) != source && get("").ends_with("added context imported object started"));
    cluster.run_ok(&format!("node uncordon {name}"));
}

fn app_shows_lost_writes(cluster: &mut Cluster) {
    cluster.wait_synced(0, "notes-db");
    let victim = node_of_notes(cluster);
    let at = cluster.other_than(&[victim]);
    cluster.kill_host(victim);
    let run = |line: &str| cluster.cli(at, &words(line));
    let losses =
        || Some(run("app inspect notes -o json")).filter(|it| it.code == 0).map(|it| it.json()["lost_writes"].clone());
    let loss: Value = poll::until("the app has a loss", || losses().filter(Value::is_array)).0[0].clone();
    wait_for("listening", || format!("{:?}", run("app logs notes")));
    for line in ["app list", "app inspect notes", "app logs notes"] {
        run(line).expect(0, &["may have lost acknowledged writes", "volume/default/notes-db:writes-lost"]);
    }
    assert!(run("app list").stdout.contains("(writes lost)"));
    wait_for("may have discarded", || run("status").stdout);

    // The event reports the same span, which ends before the app has resumed.
    let time = |value: &Value| value.as_u64().unwrap();
    let seconds = (time(&loss["until_ms"]) - time(&loss["synced_ms"])).div_ceil(1000);
    wait_for(&format!("from a copy {seconds} s old"), || run("events --since 10m").stdout);
    assert!(time(&loss["until_ms"]) <= time(&run("volume inspect notes-db -o json").json()["losses"][0]["at_ms"]));

    run("alert ack volume/default/notes-db:writes-lost").ok();
    poll::until("the warning is gone", || (losses()? == json!(null)).then_some(()));
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_with_a_volume_moves_in_a_drain_and_shows_a_failover() {
    let mut cluster = Cluster::with_ingress(3, "appmove");
    wrangler::install_engine(&cluster);
    deploy(&cluster, &write_project(&cluster, "notes", OBJECTS, NOTES), "--domain notes.test").ok();
    drain_holds_requests(&cluster);
    app_shows_lost_writes(&mut cluster);
}

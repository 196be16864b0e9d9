//! Cloudflare Workers projects from `tests/workers`, on the real workerd.
#![expect(clippy::disallowed_methods, reason = "changes the sources of projects")]

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use fabric::testing::{deadline, scaled};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde::Deserialize;
use smartnode_tests::machines::owner;
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::wrangler::{self, copy_project, replace_in_file};
use smartnode_tests::{Cluster, CommandOutput, http, poll, smartnode};

/// A WebAssembly module that exports `add(i32, i32) -> i32`.
const ADD_WASM: &[u8] = b"\0asm\x01\0\0\0\x01\x07\x01\x60\x02\x7f\x7f\x01\x7f\x03\x02\x01\0\x07\x07\x01\x03add\0\0\
                          \x0a\x09\x01\x07\0\x20\0\x20\x01\x6a\x0b";

/// A running `app dev`.
struct DevServer {
    process: Child,
    socket: PathBuf,
    log: PathBuf,
}

impl DevServer {
    /// Returns when the server responds.
    fn start(project: &Path) -> Self {
        let (socket, log) = (project.with_extension("sock"), project.with_extension("log"));
        let output = File::create(&log).unwrap();
        let mut command = Command::new(smartnode());
        command.args(["app", "dev", "--listen", &format!("unix:{}", socket.display())]).current_dir(project);
        // The checks exceed these limits sooner than the defaults.
        command.args(["--cpu-time", "1s", "--memory", "128MiB"]);
        command.env(wrangler::BINARY_VAR, wrangler::workerd()).stdin(Stdio::null());
        let process = command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        let mut server = DevServer { process, socket, log };
        poll::until("the server responds", || {
            assert_eq!(server.process.try_wait().unwrap(), None, "app dev exited");
            http::try_request(&server.socket, "GET", "/", &[], "").ok()
        });
        server
    }

    fn get(&self, path: &str) -> http::Response {
        http::request(&self.socket, "GET", path, &[], "")
    }

    fn expect(&self, path: &str, status: u16, body: &str) {
        let response = self.get(path);
        assert_eq!((response.status, response.body.trim()), (status, body), "{path}");
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for DevServer {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.process.id() as i32), Signal::SIGTERM);
        let _ = self.process.wait();
        if thread::panicking() {
            eprintln!("--- {}:\n{}", self.log.display(), self.log());
        }
    }
}

#[test]
#[ignore = "needs workerd"]
fn bindings_conform_and_an_endless_loop_is_ended() {
    let folder = tempfile::tempdir().unwrap();
    let project = copy_project("bindings", folder.path());
    let server = DevServer::start(&project);
    for file in fs::read_dir(project.join("checks")).unwrap() {
        let response = server.get(&format!("/checks/{}", file.unwrap().path().file_stem().unwrap().display()));
        assert!(response.status == 200 && response.body.starts_with("ok "), "{}", response.body);
    }
    server.expect("/digits.txt", 200, "0123456789");
    let headers = http::request(&server.socket, "GET", "/headers", &["CF-Cache-Namespace: other"], "").body;
    assert!(headers.contains("cf-connecting-ip"), "{headers}");
    let forged = ["CF-Connecting-IP: 192.0.2.9", "X-Forwarded-For: 198.51.100.7"];
    let replaced = http::request(&server.socket, "GET", "/headers", &forged, "").body;
    assert!(replaced.contains(r#""cf-connecting-ip":"198.51.100.7""#), "{replaced}");
    assert!(headers.contains("host") && !headers.contains("cf-cache-namespace"), "a client chose a cache: {headers}");

    assert_eq!(server.get("/spin").status, 503);
    poll::until("the app serves again", || http::get(&server.socket, "/checks/kv"));
    assert!(server.log().contains("exceeded its CPU limit"));
    drop(server);
    check_that_data_of_0_5_keeps_its_results();
}

fn check_that_data_of_0_5_keeps_its_results() {
    let folder = tempfile::tempdir().unwrap();
    let project = copy_project("bindings", folder.path());
    fs::create_dir(project.join(".smartnode")).unwrap();
    fs::write(project.join(".smartnode/app.sqlite"), "").unwrap();
    fs::write(project.join(".dev.vars"), "RUNTIME=smartnode-0.5\n").unwrap();
    let response = DevServer::start(&project).get("/checks/changes");
    assert!(response.status == 200 && response.body.starts_with("ok "), "{}", response.body);
}

#[test]
#[ignore = "needs workerd"]
fn projects_of_each_shape_run_in_app_dev() {
    let folder = tempfile::tempdir().unwrap();
    let [service_worker, wasm, framework, site] =
        ["service-worker", "wasm", "framework", "static"].map(|name| copy_project(name, folder.path()));
    DevServer::start(&service_worker).expect("/?a=\"b\"", 200, "Hello from a service worker");

    fs::write(wasm.join("add.wasm"), ADD_WASM).unwrap();
    replace_in_file(&wasm.join("main.js"), "export default", "export const NAME = 'add';\nexport default");
    DevServer::start(&wasm).expect("/", 200, "2 + 3 = 5");

    fs::create_dir_all(framework.join(".wrangler/deploy")).unwrap();
    let redirect = r#"{"configPath": "../../dist/server/wrangler.json"}"#;
    fs::write(framework.join(".wrangler/deploy/config.json"), redirect).unwrap();
    let server = DevServer::start(&framework);
    server.expect("/pages/about", 200, "<h1>Rendered /pages/about</h1>");
    server.expect("/settings", 200, r#"<div id="root"></div>"#);

    DevServer::start(&site).expect("/", 200, "<h1>Static</h1>");
    let pages = folder.path().join("pages");
    fs::create_dir(&pages).unwrap();
    fs::write(pages.join("wrangler.toml"), "pages_build_output_dir = '.'").unwrap();
    fs::write(pages.join("index.html"), "").unwrap();
    assert_eq!(DevServer::start(&pages).get("/index.html").status, 308);
}

/// Sends a request from the current network namespace, and returns the status and the body.
fn get_from(address: SocketAddr, host: &str, path: &str, timeout: Duration) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0), body.trim().to_owned()))
}

/// A tenant that deploys to a cluster of one node.
struct Developer<'a> {
    cluster: &'a Cluster,
    tenant: Tenant<'a>,
}

impl Developer<'_> {
    /// Runs `app deploy` in the project's directory.
    fn deploy(&self, project: &Path, flags: &str) -> CommandOutput {
        let mut command = self.tenant.command(&words(&format!("app deploy {flags}")));
        wrangler::use_offline_npm(command.current_dir(project), &self.cluster.path("cache"));
        CommandOutput::from_output(&command.output().unwrap())
    }

    fn get(&self, port: u16, host: &str, path: &str) -> Option<(u16, String)> {
        let address = SocketAddr::new(self.cluster.lab.host(0).address, port);
        self.cluster.in_network(None, || get_from(address, host, path, deadline())).ok()
    }

    /// Requests a path of the shop through the ingress.
    fn get_shop(&self, path: &str) -> Option<(u16, String)> {
        self.get(80, "shop.example.org", path)
    }

    fn wait_shop(&self, path: &str, body: &str) {
        let responds = || (self.get_shop(path)? == (200, body.to_owned())).then_some(());
        poll::until_or(responds, || {
            format!("{path} returns {body:?}, not {:?}: {:?}", self.get_shop(path), self.tenant.cli("app logs shop"))
        });
    }

    fn check_static_site(&self) {
        let site = copy_project("static", &self.cluster.path(""));
        fs::write(site.join(".dev.vars"), "API_KEY=local\n").unwrap();
        self.deploy(&site, "--domain static.example.org --yes").ok();
        let get = |path| self.get(80, "static.example.org", path);
        poll::until("the site responds", || (get("/")? == (200, "<h1>Static</h1>".to_owned())).then_some(()));
        assert_eq!(get("/.dev.vars").unwrap().0, 404);
        assert_eq!(self.tenant.cli("app engine list -o name").ok().stdout, "", "a static site needs no engine");
    }

    fn check_secret_and_cron(&self) {
        self.wait_shop("/secret", "unset");
        let secret = self.cluster.path("secret");
        fs::write(&secret, "deployed").unwrap();
        let mut set = self.tenant.command(&words("app secrets set shop API_KEY"));
        CommandOutput::from_output(&set.stdin(File::open(secret).unwrap()).output().unwrap()).ok();
        self.wait_shop("/secret", "deployed");

        let services = self.tenant.cli("service list -o name").ok().stdout;
        let job = services.lines().find(|name| name.starts_with("pricing-cron")).expect("the cron trigger has a job");
        self.tenant.cli(&format!("service run {job}")).ok();
        self.wait_shop("/cron", "0 3 1 1 *");
    }

    /// A retry of the request would kill workerd a second time.
    fn check_endless_loop(&self) {
        assert_eq!(self.get_shop("/loop").unwrap().0, 502);
        self.wait_shop("/?a=\"b\"", "first version sells tea");
        let count = || self.tenant.cli("app logs shop").ok().stdout.matches("exceeded its CPU limit").count();
        assert_eq!(poll::until("the kill is logged", || Some(count()).filter(|count| *count > 0)).0, 1);
    }

    fn check_console_deployment(&self) {
        let browser = self.cluster.open_console(0);
        browser.navigate("apps/shop?tenant=acme");
        browser.wait_text("STOCK");
        browser.click("Deploy code");
        browser.fill(
            "Main module",
            "export default { fetch: (_, env) => new Response(`${env.CURRENCY} on ${navigator.userAgent}`) };",
        );
        browser.wait_text("app-shop-");
        browser.click("Deploy");
        self.wait_shop("/", "EUR on Cloudflare-Workers");
    }

    fn check_hyperdrive(&self) {
        let project = copy_project("hyperdrive", &self.cluster.path(""));
        let deploy = |url: &str| {
            fs::write(project.join("secrets.env"), format!("HYPERDRIVE_PG_URL={url}\n")).unwrap();
            self.deploy(&project, "--domain hyperdrive.example.org --secrets-file secrets.env")
        };
        self.deploy(&project, "").expect(1, &["HYPERDRIVE_PG_URL", "nothing was deployed"]);
        deploy("pricing:8080").expect(1, &["invalid connection string in HYPERDRIVE_PG_URL"]);
        deploy("postgres://ada:secret@pricing:8080/shop").ok();
        let expected = Some((200, "ada received HTTP/1.1 200 OK".to_owned()));
        let get = || self.get(80, "hyperdrive.example.org", "/");
        poll::until_or(|| (get() == expected).then_some(()), || format!("the app connects, not {:?}", get()));
    }

    fn check_failed_deployments(&self, shop: &Path, running: &str) {
        let migration = shop.join("migrations/0002_broken.sql");
        fs::write(&migration, "DELETE FROM items;\nINSERT INTO missing VALUES (1);\n").unwrap();
        self.deploy(shop, "").expect(1, &["0002_broken.sql", "no such table"]);
        assert_eq!(self.get_shop("/"), Some((200, running.to_owned())));
        fs::remove_file(migration).unwrap();

        replace_in_file(&shop.join("wrangler.toml"), "2025-06-01", "2999-01-01");
        self.deploy(shop, "").expect(1, &["compatibility_date 2999-01-01"]);
        assert_eq!(self.get_shop("/"), Some((200, running.to_owned())));
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenant_deploys_updates_and_rolls_back_projects() {
    let cluster = Cluster::with_ingress(1, "wrangler");
    let developer = Developer { cluster: &cluster, tenant: Tenant::create(&cluster, "acme", "--ports 8080-8089") };
    cluster.run_ok("--tenant acme domain add example.org");
    developer.check_static_site();

    let [pricing, shop] = ["pricing", "shop"].map(|name| copy_project(name, &cluster.path("")));
    fs::write(shop.join(".dev.vars"), "API_KEY=local\n").unwrap();
    developer.deploy(&pricing, "").expect(0, &["installed workerd"]);
    let deployed = developer.deploy(&shop, "--cpu-time 1s").ok();
    assert!(!deployed.stderr.contains("installed workerd"), "{deployed:?}");
    assert_eq!(developer.tenant.cli("app engine list -o name").ok().stdout, "workerd\n");
    let port = deployed.stdout.trim().rsplit(':').next().unwrap().parse().expect("the URL has a port");
    let get_version = || developer.get(port, "shop", "/version").filter(|(status, _)| *status == 200);
    let (_, first_version) = poll::until("the app responds at its port", get_version).0;

    replace_in_file(&shop.join("main.js"), "first version", "second version");
    developer.deploy(&shop, "--domain shop.example.org").ok();
    developer.wait_shop("/", "second version sells tea");
    developer.wait_shop("/price", "3 EUR");
    assert!(developer.get_shop("/version").is_some_and(|(status, id)| status == 200 && id != first_version));
    developer.wait_shop("/undeclared", "undefined undefined");
    developer.check_secret_and_cron();
    developer.check_failed_deployments(&shop, "second version sells tea");
    developer.tenant.cli("app rollback shop --to 1").ok();
    developer.wait_shop("/", "first version sells tea");
    developer.wait_shop("/version", &first_version);
    developer.wait_shop("/undeclared", "undefined undefined");
    developer.check_endless_loop();
    developer.check_console_deployment();
    developer.check_hyperdrive();
}

/// The response to one write of `tests/workers/counter`.
#[derive(Debug, Clone, Deserialize)]
struct Receipt {
    instance: String,
    alarms: u64,
    count: u64,
    highest: u64,
}

/// Clients that write to the counter through the port of each node.
#[derive(Default)]
struct Writers {
    receipts: Mutex<Vec<Receipt>>,
    is_stopped: AtomicBool,
}

impl Writers {
    /// Sends one write at a time, so that the receipts are in order.
    fn run(&self, nodes: &[SocketAddr]) {
        let mut nodes = nodes.iter().cycle();
        poll::within("the writes are stopped", 4 * deadline(), || {
            if let Ok((200, body)) = get_from(*nodes.next()?, "counter", "/", scaled(Duration::from_secs(1))) {
                self.receipts.lock().push(serde_json::from_str(&body).unwrap());
            }
            self.is_stopped.load(Ordering::Relaxed).then_some(())
        });
    }

    fn wait(&self, what: &str, condition: impl Fn(&Receipt) -> bool) -> Receipt {
        poll::until(what, || self.receipts.lock().last().filter(|last| condition(last)).cloned()).0
    }
}

/// Stops the writers when it is dropped, so that a failed test ends too.
struct StopOnDrop<'a>(&'a Writers);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn durable_object_resumes_once_with_its_alarm_after_node_loss() {
    let mut cluster = Cluster::new(3, "objects");
    wrangler::install_engine(&cluster);
    wrangler::deploy(&cluster, &copy_project("counter", &cluster.path("")), &["--port", "8080"]).ok();
    let nodes: Vec<_> = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, 8080)).collect();
    let schedule = || cluster.in_network(None, || get_from(nodes[0], "counter", "/schedule", deadline())).ok();
    poll::until("the alarm is set", || schedule().filter(|(status, _)| *status == 200));

    let (writers, outside) = (Writers::default(), File::open(format!("/run/netns/{}", cluster.lab.switch_namespace())));
    let copied = thread::scope(|scope| {
        let _stop = StopOnDrop(&writers);
        scope.spawn(|| {
            nix::sched::setns(outside.unwrap(), nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            writers.run(&nodes);
        });
        let copied =
            writers.wait("the object is written and its alarm fires", |last| last.alarms > 0 && last.count > 20);
        cluster.wait_synced(0, "counter-db");
        let victim = owner(&cluster.inspect(0, "counter-1").unwrap()).unwrap();
        cluster.kill_host(victim);
        writers.wait("the alarm fires on another node", |last| last.instance != copied.instance && last.alarms > 0);

        cluster.start(victim);
        cluster.wait_members(3);
        assert_ne!(cluster.expect_single_instance(victim, "counter-1"), victim);
        let rejoined = writers.wait("the object responds", |_| true);
        writers.wait("writes continue after the node has rejoined", |last| last.count > rejoined.count + 20);
        copied
    });

    let receipts = writers.receipts.into_inner();
    let instances: Vec<&[Receipt]> = receipts.chunk_by(|a, b| a.instance == b.instance).collect();
    let firsts: Vec<&Receipt> = instances.iter().map(|receipts| &receipts[0]).collect();
    assert_eq!(instances.len(), 2, "the instances alternated or restarted: {firsts:?}");
    assert!(firsts[1].count > copied.count, "copied writes were lost: {copied:?}, then {firsts:?}");
    assert!(instances.iter().all(|receipts| receipts.is_sorted_by(|a, b| a.count < b.count)), "{receipts:?}");
    assert!(receipts.iter().all(|receipt| receipt.count == receipt.highest), "{receipts:?}");
}

//! Images from ordinary sources: registries with and without logins, archives, and tags that change.
#![expect(clippy::disallowed_methods, reason = "writes the settings of a registry, and reads archives")]

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};
use std::thread;

use serde_json::Value;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::registry::Registry;
use smartnode_tests::{Cluster, Reply, poll};

/// The login that the registry accepts, and its stored form.
const PASSWORD: &str = "right-one";
const HTPASSWD: &str = "me:$2b$04$j1VdyyCdcZs4ir3ZgJZNfuw7aS/wpkQnaZ3940w5W0bY263fDFcsu\n";

/// A command of a user without settings of other tools.
fn user(cluster: &Cluster, at: usize, words: &[&str]) -> Command {
    let mut command = cluster.client(at, words);
    command.env("DOCKER_CONFIG", cluster.path("settings")).stdin(Stdio::null());
    command
}

fn ask(cluster: &Cluster, at: usize, words: &[&str]) -> Reply {
    Reply::of(&user(cluster, at, words).output().expect("the CLI runs"))
}

/// Configures an image of an OCI layout to print these words, and pushes it as `app:1`.
fn push(cluster: &Cluster, registry: &Registry, layout: &str, words: &str) {
    let said = format!("--config.cmd=echo $WHO: {words}; {IDLE}");
    let image = format!("{layout}:1");
    let config =
        ["config", "--image", &image, "--config.env=WHO=app", "--config.cmd=/bin/sh", "--config.cmd=-c", &said];
    cluster.run_on(0, "umoci", &config).ok();
    registry.push(cluster, &image, "app:1");
}

/// The configuration of an archive's image, as skopeo reads it.
fn config(cluster: &Cluster, archive: &str) -> Value {
    let read = cluster.run_on(0, "skopeo", &["inspect", "--config", &format!("oci-archive:{archive}")]).ok().json();
    read["config"].clone()
}

fn wait_says(cluster: &Cluster, machine: &str, words: &str) {
    let says = || cluster.cli(0, &["logs", machine]).stdout.contains(words).then_some(());
    poll::until(&format!("{machine} says {words:?}"), says);
}

/// The first two machines, created at once on two nodes, must get the same network.
fn share_a_network(cluster: &Cluster) {
    thread::scope(|scope| {
        for (at, name) in [(0, "left"), (1, "right")] {
            let words = ["machine", "create", name, "--image", IMAGE, "--wait", "--", "/bin/sh", "-c", IDLE];
            scope.spawn(move || ask(cluster, at, &words).ok());
        }
    });
    assert_eq!(ask(cluster, 0, &["network", "list", "-o", "name"]).ok().stdout, "default\n");
    for name in ["left", "right"] {
        let machine = cluster.inspect(0, name).expect("it is there");
        assert_eq!(machine["interfaces"][0]["network"], "default", "{machine}");
    }
}

/// A registry that requires a login gets it from the user's settings, through a node that does not store it.
fn pull_with_a_login(cluster: &Cluster) {
    let htpasswd = cluster.path("htpasswd");
    fs::write(&htpasswd, HTPASSWD).unwrap();
    let _registry =
        Registry::start(cluster, 5001, &format!("auth: {{htpasswd: {{realm: test, path: {htpasswd:?}}}}}\n"));
    let pull = ["image", "pull", "http://127.0.0.1:5001/app:1", "--name", "secret"];
    ask(cluster, 0, &pull).expect(4, &["wants a login", "smartnode image login 127.0.0.1:5001"]);
    let login = |password: &str| {
        let words = ["image", "login", "http://127.0.0.1:5001", "--username", "me", "--password-stdin"];
        let piped =
            user(cluster, 0, &words).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut running = piped.expect("the CLI runs");
        running.stdin.take().expect("a pipe").write_all(password.as_bytes()).expect("it reads");
        Reply::of(&running.wait_with_output().expect("it ends"))
    };
    login("wrong-one\n").expect(4, &["refuses"]);
    login(&format!("{PASSWORD}\n")).ok();
    ask(cluster, 0, &pull).ok();
    let data = cluster.lab.host(0).data_dir.display().to_string();
    assert_eq!(cluster.run_on(0, "grep", &["-rlsF", "-D", "skip", PASSWORD, &data]).stdout, "");
    assert!(!cluster.log(0).contains(PASSWORD));
}

#[test]
#[ignore = "needs root and namespaces"]
fn an_image_of_a_registry_runs_wherever_it_is_wanted() {
    let cluster = &Cluster::of(2, "image");
    cluster.pack(0);
    share_a_network(cluster);

    // Other tools can read and change the exported image. It is pushed, and runs under its name in the registry.
    let place = |name: &str| cluster.path(name).display().to_string();
    let (archive, layout) = (place("base.tar"), place("layout"));
    ask(cluster, 1, &["image", "export", IMAGE, &archive]).ok();
    let (from, to) = (format!("oci-archive:{archive}"), format!("oci:{layout}:1"));
    cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", &from, &to]).ok();
    let registry = Registry::start(cluster, 5000, "");
    push(cluster, &registry, &layout, "first");
    let app = "http://127.0.0.1:5000/app:1";
    ask(cluster, 0, &["image", "pull", "127.0.0.1:5000/app:1"]).expect(7, &["answers without TLS"]);
    ask(cluster, 0, &["machine", "create", "web", "--image", app, "--pull", "never"]).expect(3, &[app]);
    ask(cluster, 0, &["machine", "create", "web", "--image", app, "--wait"]).expect(0, &["pull"]);
    wait_says(cluster, "web", "app: first");

    // When its tag changes, the machine follows on request.
    push(cluster, &registry, &layout, "second");
    assert!(!ask(cluster, 0, &["image", "list"]).ok().stdout.contains("update available"));
    assert!(ask(cluster, 0, &["image", "list", "--check"]).ok().stdout.contains("app:1 (update available)"));
    ask(cluster, 0, &["machine", "update", "web", "--pull", "--wait"]).ok();
    wait_says(cluster, "web", "app: second");
    pull_with_a_login(cluster);

    // Without the registry the cluster still has the image, on every node.
    drop(registry);
    ask(cluster, 1, &["machine", "create", "two", "--image", app, "--node", "n2", "--wait"]).ok();
    wait_says(cluster, "two", "app: second");
    ask(cluster, 0, &["image", "prefetch", "secret"]).ok();
    poll::until("both nodes have a copy", || {
        let image = cluster.get(0, "/v1/tenants/default/images/secret")?;
        (image["nodes"] == serde_json::json!(["n1", "n2"])).then_some(())
    });

    // The image is exported as an archive, and imported again without changes.
    let (out, back) = (place("app.tar"), place("back.tar"));
    ask(cluster, 1, &["image", "export", app, &out]).ok();
    let archive = fs::File::open(&out).unwrap();
    let import = user(cluster, 1, &["image", "import", "-", "--name", "again"]).stdin(archive).output().unwrap();
    assert_eq!(Reply::of(&import).ok().stdout, "again\n");
    ask(cluster, 0, &["image", "export", "again", &back]).ok();
    assert_eq!(config(cluster, &out)["Env"], serde_json::json!(["WHO=app"]));
    assert_eq!(config(cluster, &out), config(cluster, &back));
}

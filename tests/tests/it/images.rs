//! Tests images from registries (with and without login) and from archives, and updates when a tag changes.
#![expect(clippy::disallowed_methods, reason = "writes the settings of a registry, and reads archives")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::thread;

use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::registry::Registry;
use smartnode_tests::{Cluster, CommandOutput, poll};

/// The password that the registry accepts. `HTPASSWD` contains its hash.
pub(crate) const PASSWORD: &str = "right-one";
pub(crate) const HTPASSWD: &str = "me:$2b$04$j1VdyyCdcZs4ir3ZgJZNfuw7aS/wpkQnaZ3940w5W0bY263fDFcsu\n";

/// A CLI command with an isolated Docker configuration.
fn user_command(cluster: &Cluster, at: usize, args: &[&str]) -> Command {
    let mut command = cluster.client(at, args);
    command.env("DOCKER_CONFIG", cluster.path("settings")).stdin(Stdio::null());
    command
}

fn cli(cluster: &Cluster, at: usize, args: &[&str]) -> CommandOutput {
    CommandOutput::from_output(&user_command(cluster, at, args).output().expect("the CLI runs"))
}

/// Configures an OCI layout's image to print `text`, and pushes it as `app:1`.
fn push_app_image(cluster: &Cluster, registry: &Registry, layout: &str, text: &str) {
    let cmd = format!("--config.cmd=echo $WHO: {text}; {IDLE}");
    let image = format!("{layout}:1");
    let config = ["config", "--image", &image, "--config.env=WHO=app", "--config.cmd=/bin/sh", "--config.cmd=-c", &cmd];
    cluster.run_on(0, "umoci", &config).ok();
    registry.push(cluster, &image, "app:1");
}

/// The configuration of an archive's image, as skopeo reads it.
fn archive_config(cluster: &Cluster, archive: &str) -> Value {
    let read = cluster.run_on(0, "skopeo", &["inspect", "--config", &format!("oci-archive:{archive}")]).ok().json();
    read["config"].clone()
}

fn wait_log(cluster: &Cluster, machine: &str, text: &str) {
    let is_logged = || cluster.cli(0, &["logs", machine]).stdout.contains(text).then_some(());
    poll::until(&format!("{machine} logs {text:?}"), is_logged);
}

/// Checks that two machines created concurrently through different nodes end up in the same default network.
fn check_default_network(cluster: &Cluster) {
    thread::scope(|scope| {
        for (at, name) in [(0, "left"), (1, "right")] {
            let args = ["machine", "create", name, "--image", IMAGE, "--wait", "--", "/bin/sh", "-c", IDLE];
            scope.spawn(move || cli(cluster, at, &args).ok());
        }
    });
    assert_eq!(cli(cluster, 0, &["network", "list", "-o", "name"]).ok().stdout, "default\n");
    for name in ["left", "right"] {
        let machine = cluster.inspect(0, name).expect("the resource exists");
        assert_eq!(machine["interfaces"][0]["network"], "default", "{machine}");
    }
}

/// Checks that a pull uses the client's saved registry credentials, and that the node neither stores nor logs them.
fn check_authenticated_pull(cluster: &Cluster) {
    let htpasswd = cluster.path("htpasswd");
    fs::write(&htpasswd, HTPASSWD).unwrap();
    let _registry =
        Registry::start(cluster, 5001, &format!("auth: {{htpasswd: {{realm: test, path: {htpasswd:?}}}}}\n"));
    let pull = ["image", "pull", "http://127.0.0.1:5001/app:1", "--name", "secret"];
    cli(cluster, 0, &pull).expect(4, &["requires a login", "smartnode image login 127.0.0.1:5001"]);
    let login = |password: &str| {
        let args = ["image", "login", "http://127.0.0.1:5001", "--username", "me", "--password-stdin"];
        let piped =
            user_command(cluster, 0, &args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut running = piped.expect("the CLI runs");
        running.stdin.take().expect("a pipe").write_all(password.as_bytes()).expect("write to stdin");
        CommandOutput::from_output(&running.wait_with_output().expect("the process exits"))
    };
    login("wrong-one\n").expect(4, &["rejected the username or password"]);
    login(&format!("{PASSWORD}\n")).ok();
    cli(cluster, 0, &pull).ok();
    let data = cluster.lab.host(0).data_dir.display().to_string();
    assert_eq!(cluster.run_on(0, "grep", &["-rlsF", "-D", "skip", PASSWORD, &data]).stdout, "");
    assert!(!cluster.log(0).contains(PASSWORD));
}

#[test]
#[ignore = "needs root and namespaces"]
fn registry_image_runs_on_any_node() {
    let cluster = &Cluster::with_image(2, "image");
    check_default_network(cluster);

    // Export the image, modify it with skopeo and umoci, push it to the registry, and run it from there.
    let path = |name: &str| cluster.path(name).display().to_string();
    let (archive, layout) = (path("base.tar"), path("layout"));
    cli(cluster, 1, &["image", "export", IMAGE, &archive]).ok();
    let (from, to) = (format!("oci-archive:{archive}"), format!("oci:{layout}:1"));
    cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", &from, &to]).ok();
    let registry = Registry::start(cluster, 5000, "");
    push_app_image(cluster, &registry, &layout, "first");
    let app = "http://127.0.0.1:5000/app:1";
    cli(cluster, 0, &["image", "pull", "127.0.0.1:5000/app:1"]).expect(7, &["does not use TLS"]);
    cli(cluster, 0, &["machine", "create", "web", "--image", app, "--pull", "never"]).expect(3, &[app]);
    cli(cluster, 0, &["machine", "create", "web", "--image", app, "--wait"]).expect(0, &["pull"]);
    wait_log(cluster, "web", "app: first");

    // After the tag moves, `--pull` updates the machine to the new image.
    push_app_image(cluster, &registry, &layout, "second");
    assert!(!cli(cluster, 0, &["image", "list"]).ok().stdout.contains("update available"));
    assert!(cli(cluster, 0, &["image", "list", "--check"]).ok().stdout.contains("app:1 (update available)"));
    cli(cluster, 0, &["machine", "update", "web", "--pull", "--wait"]).ok();
    wait_log(cluster, "web", "app: second");
    check_authenticated_pull(cluster);

    // Without the registry the cluster still has the image, on every node.
    drop(registry);
    cli(cluster, 1, &["machine", "create", "two", "--image", app, "--node", "n2", "--wait"]).ok();
    wait_log(cluster, "two", "app: second");
    cli(cluster, 0, &["image", "prefetch", "secret"]).ok();
    poll::until("both nodes have a copy", || {
        let image = cluster.get(0, "/v1/tenants/default/images/secret")?;
        (image["nodes"] == serde_json::json!(["n1", "n2"])).then_some(())
    });

    // Exporting and reimporting the image must not change its configuration.
    let (out, back) = (path("app.tar"), path("back.tar"));
    cli(cluster, 1, &["image", "export", app, &out]).ok();
    let archive = fs::File::open(&out).unwrap();
    let import =
        user_command(cluster, 1, &["image", "import", "-", "--name", "again"]).stdin(archive).output().unwrap();
    assert_eq!(CommandOutput::from_output(&import).ok().stdout, "again\n");
    cli(cluster, 0, &["image", "export", "again", &back]).ok();
    assert_eq!(archive_config(cluster, &out)["Env"], serde_json::json!(["WHO=app"]));
    assert_eq!(archive_config(cluster, &out), archive_config(cluster, &back));
}

/// Runs a command, whose arguments contain no spaces, on the first host.
fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cli(cluster, 0, &line.split(' ').collect::<Vec<_>>())
}

/// Pushes `app:amd64`, `app:arm64` and the index `app:1`. Both have this host's binaries, and print their label.
fn push_variants(cluster: &Cluster, registry: &Registry) {
    let [archive, image] = ["base.tar", "layout:1"].map(|name| cluster.path(name).display().to_string());
    cli(cluster, 0, &["image", "export", IMAGE, &archive]).ok();
    let (from, to) = (format!("oci-archive:{archive}"), format!("oci:{image}"));
    cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", &from, &to]).ok();
    for name in ["amd64", "arm64"] {
        let (label, cmd) = (format!("--architecture={name}"), format!("--config.cmd=echo built for {name}; {IDLE}"));
        let config = ["config", "--image", &image, &label, "--config.cmd=/bin/sh", "--config.cmd=-c", &cmd];
        cluster.run_on(0, "umoci", &config).ok();
        registry.push(cluster, &image, &format!("app:{name}"));
    }
    registry.push_index(cluster, "app", "1", &["amd64", "arm64"]);
}

/// Makes the second host a worker that reports ARM64.
fn join_arm64_worker(cluster: &mut Cluster) {
    let wrapper = cluster.path("smartnode-arm64");
    let binary = std::mem::replace(&mut cluster.lab.host_mut(1).binary, wrapper.clone());
    fs::write(&wrapper, format!("#!/bin/sh\nexec env SMARTNODE_TEST_ARCHITECTURE=arm64 {binary:?} \"$@\"\n")).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let token = run(cluster, "token create --role worker -o json").ok().json();
    cluster.join(1, token["token"].as_str().expect("a token"));
    cluster.lab.host_mut(1).binary = binary;
    cluster.wait_ready(1);
    cluster.wait_alive(0, 2);
}

/// The mirror on port 5001 would accept the password that is stored for the registry.
fn check_mirror_login(cluster: &Cluster) {
    let (htpasswd, password) = (cluster.path("htpasswd"), cluster.path("password"));
    fs::write(&htpasswd, HTPASSWD).and_then(|()| fs::write(&password, PASSWORD)).unwrap();
    let _mirror = Registry::start(cluster, 5001, &format!("auth: {{htpasswd: {{realm: test, path: {htpasswd:?}}}}}\n"));
    let login = |registry: &str| {
        let args = ["image", "login", registry, "--username", "me", "--password-stdin", "--cluster"];
        let output = user_command(cluster, 0, &args).stdin(fs::File::open(&password).unwrap()).output();
        CommandOutput::from_output(&output.unwrap()).ok();
    };
    login("http://127.0.0.1:5000");
    let pull = "image pull http://127.0.0.1:5000/app:amd64";
    run(cluster, "image mirror set 127.0.0.1:5000 http://127.0.0.1:5001").ok();
    assert!(run(cluster, pull).ok().stderr.contains("fell back to 127.0.0.1:5000"));
    // A new URL keeps the fallback setting.
    run(cluster, "image mirror set 127.0.0.1:5000 http://127.0.0.1:5002 --no-fallback").ok();
    run(cluster, "image mirror set 127.0.0.1:5000 http://127.0.0.1:5001").ok();
    run(cluster, pull).expect(4, &["mirror http://127.0.0.1:5001", "requires a login", "login http://127.0.0.1:5001"]);
    login("http://127.0.0.1:5001");
    run(cluster, pull).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn node_of_another_architecture_gets_its_variant_through_a_mirror() {
    let cluster = &mut Cluster::with_first_node(2, "arch");
    cluster.pack_image(0);
    let registry = Registry::start(cluster, 5000, "");
    push_variants(cluster, &registry);
    // Only the mirror exists.
    run(cluster, "image mirror set 127.0.0.1:5999 http://127.0.0.1:5000").ok();
    for (name, tag) in [("both", "1"), ("x86", "amd64")] {
        run(cluster, &format!("image pull 127.0.0.1:5999/app:{tag} --name {name}")).ok();
        run(cluster, &format!("machine create {name} --image {name} --wait")).ok();
    }
    // The later variant must come from the pulled index, although the tag has moved.
    registry.push_index(cluster, "app", "1", &["amd64"]);
    assert!(run(cluster, "image list --check").ok().stdout.contains("app:1 (update available)"));

    join_arm64_worker(cluster);
    poll::until_true("the image has both variants", || {
        let image = run(cluster, "image inspect both -o json").ok().json();
        image["architectures"]["available"] == json!(["amd64", "arm64"])
    });
    run(cluster, "machine move both --to n2 --wait").ok();
    wait_log(cluster, "both", "built for arm64");
    run(cluster, "machine move x86 --to n2 --wait").expect_failure("CPU architecture of image x86 (amd64)");
    let planned = run(cluster, "service create agent --image x86 --every-node --dry-run").ok();
    assert!(planned.stderr.contains("agent skips arm64 nodes"), "{}", planned.stderr);

    run(cluster, "image pull 127.0.0.1:5999/app:arm64 --name arm").ok();
    run(cluster, "image add-variant x86 arm").ok();
    run(cluster, "machine move x86 --to n2 --wait").ok();
    wait_log(cluster, "x86", "built for arm64");
    check_mirror_login(cluster);
}

/// Creates the images `perl` and `bare`, which lack `sleep`. The second is labelled as ARM64.
fn import_bare_images(cluster: &Cluster) {
    let [archive, image, labelled] = ["a.tar", "layout:1", "b.tar"].map(|it| cluster.path(it).display().to_string());
    let copy = |from: String, to: String| cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", &from, &to]).ok();
    run(cluster, "image from-host perl /usr/bin/perl").ok();
    cli(cluster, 0, &["image", "export", "perl", &archive]).ok();
    copy(format!("oci-archive:{archive}"), format!("oci:{image}"));
    cluster.run_on(0, "umoci", &["config", "--image", &image, "--architecture=arm64"]).ok();
    copy(format!("oci:{image}"), format!("oci-archive:{labelled}"));
    cli(cluster, 0, &["image", "import", &labelled, "--name", "bare"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn volumes_are_filled_and_copied_only_where_their_image_runs() {
    let cluster = &mut Cluster::with_first_node(2, "mixv");
    join_arm64_worker(cluster);
    import_bare_images(cluster);
    let (folder, file) = (cluster.path("html"), cluster.path("compose.yaml").display().to_string());
    fs::create_dir(&folder).and_then(|()| fs::write(folder.join("index"), "hello")).unwrap();
    let web = json!({
        "image": "bare", "pull_policy": "never", "entrypoint": ["/usr/bin/perl", "-e", "sleep"],
        "volumes": ["./html:/www"],
    });
    fs::write(&file, json!({ "name": "shop", "services": { "web": web } }).to_string()).unwrap();
    cli(cluster, 0, &["up", "--timeout", "5m", "--file", &file]).ok();
    assert_eq!(run(cluster, "machine exec shop-web-1 -- /usr/bin/perl -pe1 /www/index").ok().stdout, "hello");

    run(cluster, "volume copies shop-html 1 --every 2s").ok();
    let volume = || run(cluster, "volume inspect shop-html -o json").ok().json();
    poll::until_true("the volume reports why it has no copy", || {
        volume().to_string().contains("must match the CPU architecture of image bare (arm64)")
    });
    assert_eq!(volume()["copies"], json!([]));
    run(cluster, "image add-variant bare perl").ok();
    poll::until_true("the x86-64 node has a copy", || volume()["copies"][0]["node"] == "n1");
}

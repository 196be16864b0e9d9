//! Tests the removal of unused images, stored registry logins, and projects that share a built image.
#![expect(clippy::disallowed_methods, reason = "writes image layers and compose files")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use smartnode_tests::machines::IMAGE;
use smartnode_tests::registry::Registry;
use smartnode_tests::{Cluster, CommandOutput, poll};

use crate::images::{HTPASSWD, PASSWORD};

/// Size of the layer that differs between tags.
pub(crate) const LAYER_BYTES: u64 = 256 << 10;

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.path(name).display().to_string()
}

/// Starts a registry, and prepares the base layer for [`push_tag`].
pub(crate) fn start_registry(cluster: &Cluster) -> Registry {
    cluster.pack_image(0);
    let (archive, layout) = (path(cluster, "base.tar"), path(cluster, "layout"));
    cluster.cli(0, &["image", "export", IMAGE, &archive]).ok();
    let (from, to) = (format!("oci-archive:{archive}"), format!("oci:{layout}:base"));
    cluster.run_on(0, "skopeo", &["--insecure-policy", "copy", &from, &to]).ok();
    Registry::start(cluster, 5000, "")
}

/// Pushes the base layer and a layer of random data under a new tag. Returns the image's reference.
pub(crate) fn push_tag(cluster: &Cluster, registry: &Registry, tag: usize) -> String {
    let script = format!(
        "cd {} && head -c {LAYER_BYTES} /dev/urandom > build && tar cf layer.tar build && \
         umoci raw add-layer --image layout:base --tag new layer.tar",
        path(cluster, "")
    );
    cluster.run_on(0, "sh", &["-c", &script]).ok();
    registry.push(cluster, &path(cluster, "layout:new"), &format!("app:{tag}"));
    format!("http://127.0.0.1:5000/app:{tag}")
}

/// The tags of the pulled images, sorted.
pub(crate) fn tags(cluster: &Cluster) -> Vec<usize> {
    let images = cluster.get(0, "/v1/tenants/default/images").expect("the image list");
    let tag = |image: &Value| image["reference"].as_str()?.rsplit(':').next()?.parse().ok();
    let mut tags: Vec<usize> = images["items"].as_array().unwrap().iter().filter_map(tag).collect();
    tags.sort_unstable();
    tags
}

/// Writes the compose file of the project `shop`, and returns its path.
pub(crate) fn write_project(cluster: &Cluster, services: Value) -> String {
    let file = path(cluster, "compose.yaml");
    fs::write(&file, json!({ "name": "shop", "services": services }).to_string()).unwrap();
    file
}

#[test]
#[ignore = "needs root and namespaces"]
fn pulls_at_the_limit_and_prune_remove_only_unneeded_images() {
    let cluster = &Cluster::new(1, "prune");
    let registry = start_registry(cluster);
    let push = |tag| push_tag(cluster, &registry, tag);
    cluster.run_ok(&format!("machine create stopped --image {} -- /bin/sleep 999", push(1)));
    cluster.run_ok("machine stop stopped");
    // After the second deployment, only the project's first version refers to tag 2.
    for (service, tag) in [("old", 2), ("new", 3)] {
        let file = write_project(cluster, json!({ service: { "image": push(tag), "scale": 0 } }));
        cluster.run_ok(&format!("up -f {file} --remove-orphans --stable-for 0s"));
    }
    let base_bytes = cluster.run_ok(&format!("image inspect {IMAGE} -o json")).json()["size_bytes"].as_u64().unwrap();
    let limit = 2 * base_bytes + 11 * LAYER_BYTES + LAYER_BYTES / 2;
    cluster.run_ok(&format!("tenant update default --limit image_bytes={limit}"));
    cluster.run_ok(&format!("service create web --replicas 0 --image {}", push(4)));
    for tag in 5..=13 {
        cluster.run_ok(&format!("service update web --image {}", push(tag)));
    }
    assert_eq!(tags(cluster), [1, 2, 3, 6, 7, 8, 9, 10, 11, 12, 13]);

    cluster.run_ok("image prune --all --yes").expect(0, &["no images to delete", "kept 3 recent images"]);
    cluster
        .run_ok("image prune --min-age 0s --dry-run")
        .expect(0, &["2 unused images would be deleted, freeing 512 KiB"]);
    cluster.run_ok("image prune --min-age 0s --yes").expect(0, &["deleted 2 unused images"]);
    assert_eq!(cluster.run_ok("image prune --min-age 0s --all --yes").stdout, format!("{IMAGE}\n"));
    assert_eq!(tags(cluster), [1, 2, 3, 8, 9, 10, 11, 12, 13]);

    drop(registry);
    cluster.run_ok(&format!("up -f {} --rollback", path(cluster, "compose.yaml")));
    cluster.run_ok("machine start stopped --wait");
}

#[test]
#[ignore = "needs root and namespaces"]
fn stored_registry_login_serves_only_its_tenant() {
    let mut cluster = Cluster::with_hosts(2, "stored");
    cluster.form_with_workers();
    let cluster = &cluster;
    push_tag(cluster, &start_registry(cluster), 1);
    let (users, password) = (cluster.path("htpasswd"), cluster.path("password"));
    fs::write(&users, HTPASSWD).unwrap();
    fs::write(&password, PASSWORD).unwrap();
    let _registry = Registry::start(cluster, 5001, &format!("auth: {{htpasswd: {{realm: test, path: {users:?}}}}}\n"));
    let image = "http://127.0.0.1:5001/app:1";
    let login = |registry: &str| {
        let mut login = cluster.client(0, &["image", "login", registry, "-u", "me", "--password-stdin", "--cluster"]);
        CommandOutput::from_output(&login.stdin(fs::File::open(&password).unwrap()).output().unwrap()).ok();
    };
    login("127.0.0.1:5001");
    cluster.cli(0, &["image", "pull", image]).expect(4, &["only sent over TLS"]);
    login("http://127.0.0.1:5001");
    let listed = cluster.run_ok("image logins -o json").json();
    assert_eq!(listed["items"], json!([{ "registry": "127.0.0.1:5001", "user": "me", "plain_http": true }]));
    cluster.run_ok("ca rotate --yes --wait");
    let on_worker = json!({ "placement": { "constraints": ["node.hostname==n2"] } });
    let services = json!({ "web": { "image": image, "command": ["/bin/sleep", "999"], "deploy": on_worker } });
    cluster.run_ok(&format!("up -f {} --wait", write_project(cluster, services)));
    cluster.cli(1, &["image", "pull", image]).expect(4, &["worker"]);

    for at in 0..2 {
        let data = cluster.lab.host(at).data_dir.display().to_string();
        assert_eq!(cluster.run_on(at, "grep", &["-rlsF", "-D", "skip", PASSWORD, &data]).stdout, "");
    }
    cluster.run_ok("tenant create other");
    cluster.cli(0, &["image", "pull", image, "--tenant", "other"]).expect(4, &["requires a login"]);
    cluster.run_ok("image logout 127.0.0.1:5001 --cluster");
    cluster.cli(0, &["image", "pull", image]).expect(4, &["requires a login"]);
}

/// An `up --build` whose builder runs `script` and then returns the test image.
fn up_with_builder(cluster: &Cluster, services: Value, script: &str) -> Command {
    cluster.pack_image(0);
    let (archive, builder) = (path(cluster, "base.tar"), path(cluster, "buildah"));
    cluster.cli(0, &["image", "export", IMAGE, &archive]).ok();
    fs::write(&builder, format!("#!/bin/sh\n{script}\n[ $1 = build ] || /bin/cat {archive}\n")).unwrap();
    fs::set_permissions(&builder, fs::Permissions::from_mode(0o755)).unwrap();
    let mut up = cluster.client(0, &["up", "-f", &write_project(cluster, services), "--build", "--wait"]);
    up.env("PATH", format!("{}:{}", path(cluster, ""), std::env::var("PATH").unwrap()));
    up
}

#[test]
#[ignore = "needs root and namespaces"]
fn up_survives_a_prune_between_its_builds() {
    let cluster = &Cluster::new(1, "between");
    let service = json!({ "build": { "dockerfile_inline": "FROM scratch" }, "scale": 0 });
    let (gate, reached) = (cluster.path("gate"), cluster.path("reached"));
    fs::write(&gate, "").unwrap();
    let script = format!("case $* in *shop-b*) : > {reached:?}; while [ -e {gate:?} ]; do sleep 0.1; done; esac");
    let mut up = up_with_builder(cluster, json!({ "a": service, "b": service }), &script);
    let up = up.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    poll::until_true("the second build starts", || reached.exists());
    assert_eq!(cluster.run_ok("image prune --all --yes").stdout, "");
    assert!(cluster.run_ok("image prune --all --yes --min-age 0s").stdout.contains("shop-a"));
    fs::remove_file(gate).unwrap();
    CommandOutput::from_output(&up.wait_with_output().unwrap()).expect(0, &["image shop-a was deleted"]);
    assert_eq!(cluster.run_ok("image prune --all --yes --min-age 0s").stdout, "");
}

#[test]
#[ignore = "needs root and namespaces"]
fn up_builds_a_shared_image_once_and_passes_many_variables() {
    let cluster = &Cluster::new(1, "built");
    let variables: Vec<String> = (0..4_096).map(|n| format!("V{n}=1")).collect();
    let (image, build) = ("127.0.0.1:1/app:dev", json!({ "dockerfile_inline": "FROM scratch" }));
    let services = json!({
        "web": { "image": image, "build": build, "scale": 0 },
        "worker": { "image": image, "command": ["/bin/sleep", "999"], "environment": variables },
    });
    let output = CommandOutput::from_output(&up_with_builder(cluster, services, "").output().unwrap()).ok();
    assert_eq!(output.stderr.matches("building shop-web").count(), 1, "{}", output.stderr);
    assert!(cluster.exec(0, "shop-worker-1", &["/usr/bin/env"]).ok().stdout.contains("V4095=1"));
}

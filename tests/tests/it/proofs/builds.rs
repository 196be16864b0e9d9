//! Builds in the cluster, with the host's buildah package.
#![expect(clippy::disallowed_methods, reason = "writes build contexts")]

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use smartnode_tests::builds::{BASE_STAGE, write_context};
use smartnode_tests::machines::owner;
use smartnode_tests::push::{Client, enable_registry};
use smartnode_tests::tenants::{Tenant, words};
use smartnode_tests::{Cluster, CommandOutput, http, poll};

const SHOP: &str = r#"FROM base AS compile
RUN mkdir -p /out/stale && echo old > /out/stale/file
RUN rm -r /out && mkdir /out && echo "slow step $((6 * 7))"
COPY version /
ARG SUFFIX
RUN --mount=type=cache,target=/runs echo run >> /runs/all && echo $(cat /version)$SUFFIX $(cat /runs/all) > /out/page
FROM base
COPY . /context
COPY --from=compile --chown=33 /out /out
USER 33
HEALTHCHECK --interval=1s CMD cat /out/page
CMD ["perl", "/context/server.pl"]
"#;
const SERVER: &str = r#"socket(S, 2, 1, 0); bind(S, pack("Sna12", 2, 8000, "")) or die; listen(S, 9);
while (accept(C, S)) { sysread(C, $_, 999); print C `cat /out/page`; close C }"#;
/// Records what a step can see of its builder, and resolves the name of another machine.
const INSPECTION: &str = r#"RUN cat /proc/self/environ /proc/[0-9]*/cmdline > /seen
RUN perl -le 'print "peer ", 0 + @{[gethostbyname "peer"]}'
"#;
const ENDLESS: &str = "RUN echo started $((6 * 7)) && sleep 3600\n";

fn set_dockerfile(context: &Path, steps: &str) {
    fs::write(context.join("Dockerfile"), format!("{BASE_STAGE}{steps}")).unwrap();
}

fn set_limits(context: &Path, limits: Value) {
    let build = json!({ "context": ".", "args": { "SUFFIX": "!" }, "x-limits": limits });
    let file = json!({ "name": "shop", "services": { "web": { "build": build, "ports": ["8080:8000"] } } });
    fs::write(context.join("compose.yaml"), file.to_string()).unwrap();
}

fn page(cluster: &Cluster) -> io::Result<String> {
    http::exchange(SocketAddr::new(cluster.lab.host(0).address, 8080), b"GET /\n", 5, 20)
}

fn wait_for_page(cluster: &Cluster, expected: &str) {
    let read = || cluster.in_network(None, || page(cluster)).unwrap_or_default();
    poll::until_or(|| (read() == expected).then_some(()), || format!("expected {expected:?}, found {:?}", read()));
}

fn allow_builds(cluster: &Cluster, tenant: &str) {
    cluster.run_ok(&format!("tenant update {tenant} --allow-builds"));
    cluster.run_ok(&format!("--tenant {tenant} image create-builder"));
}

fn builders(cluster: &Cluster) -> Vec<Value> {
    let mut list = cluster.get(0, "/v1/tenants/default/machines?label=build").expect("the machines");
    serde_json::from_value(list["items"].take()).unwrap()
}

/// Starts a command, and returns once it has printed a line with `text`.
fn start_until(mut command: Command, text: &str) -> Child {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines().map_while(Result::ok);
    let mut seen = Vec::new();
    assert!(lines.any(|line| (line.contains(text), seen.push(line)).0), "no {text:?} in {seen:#?}");
    child
}

fn finish(child: Child) -> CommandOutput {
    CommandOutput::from_output(&child.wait_with_output().unwrap())
}

/// `up` on a host without a builder.
fn up_without_builder(cluster: &Cluster, line: &str) -> CommandOutput {
    let path = cluster.path("bin");
    if fs::create_dir(&path).is_ok() {
        std::os::unix::fs::symlink(fabric::find_binary("nsenter"), path.join("nsenter")).unwrap();
    }
    CommandOutput::from_output(&cluster.client(0, &words(line)).env("PATH", path).output().unwrap())
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn up_builds_in_the_cluster_and_bad_builds_leave_the_release_running() {
    let cluster = &Cluster::new(1, "bup");
    let context = &write_context(cluster, "shop", SHOP);
    for (name, text) in [("version", "v1"), ("server.pl", SERVER), ("key", "secret"), (".dockerignore", "key\nDocker*")]
    {
        fs::write(context.join(name), text).unwrap();
    }
    set_limits(context, json!({ "disk": "512MiB" }));
    let project = format!("-f {}", context.join("compose.yaml").display());
    let up = format!("up {project} --build --wait --stable-for 1s");
    up_without_builder(cluster, &up).expect(1, &["no builder is installed", "--allow-builds"]);
    allow_builds(cluster, "default");
    // The builder needs this place first, and then the service.
    cluster.run_ok("tenant update default --machines 1");
    up_without_builder(cluster, &up).expect(0, &["building shop-web in the cluster", "slow step 42"]);
    wait_for_page(cluster, "v1! run\n");
    cluster.run_ok("tenant update default --machines none");
    let image = cluster.run_ok("image inspect shop-web -o json").json();
    assert_eq!(image["config"]["health_check"], json!(["CMD-SHELL", "cat /out/page"]));
    let files = cluster.run_ok("exec shop-web-1 ls /context /out").stdout;
    assert!(files.contains("server.pl") && !files.contains("key") && !files.contains("stale"), "{files}");

    let up = format!("{up} --build-on cluster");
    fs::write(context.join("version"), "v2").unwrap();
    let cached = cluster.run_ok(&up).stderr;
    assert!(cached.contains("Using cache") && !cached.contains("slow step 42"), "{cached}");
    wait_for_page(cluster, "v2! run run\n");

    let digest = || cluster.run_ok("image inspect shop-web -o json").json()["digest"].take();
    let (released, disk) = (digest(), json!({ "disk": "512MiB" }));
    for (steps, limits, code, message) in [
        ("BUILD it\n", &disk, 1, "BUILD"),
        ("RUN echo broken $((6 * 7)) && exit 3\n", &disk, 1, "broken 42"),
        (ENDLESS, &json!({ "timeout": "10s" }), 6, "exceeded its time limit of 10"),
        ("RUN perl -e '$x = \"x\" x 1e9'\n", &json!({ "memory": "256MiB" }), 1, "256 MiB of memory"),
        ("RUN --mount=type=cache,target=/c dd if=/dev/zero of=/c/all bs=1M\n", &disk, 1, "No space left on device"),
    ] {
        set_dockerfile(context, steps);
        set_limits(context, limits.clone());
        let probe = || page(cluster).map(|text| assert_eq!(text, "v2! run run\n"));
        cluster.cli_without_downtime(&words(&up), probe).expect(code, &[message]);
        assert_eq!(digest(), released);
        assert_eq!(builders(cluster), [] as [Value; 0], "the client has printed the log");
    }

    set_dockerfile(context, SHOP);
    fs::write(context.join("version"), "v3").unwrap();
    cluster.run(&up).expect(0, &["emptying the build cache"]);
    wait_for_page(cluster, "v3! run\n");
    cluster.run_ok(&format!("up {project} --rollback --wait --stable-for 1s"));
    wait_for_page(cluster, "v2! run run\n");
    cluster.run_ok(&format!("down {project} --volumes --yes"));
    assert!(builders(cluster).is_empty());
    assert_eq!(cluster.run_ok("volume list -o name").stdout, "");
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn a_restricted_tenant_builds_only_with_a_grant_and_its_builder_has_no_credentials() {
    let cluster = &Cluster::new(1, "bgrant");
    let acme = Tenant::create(cluster, "acme", "");
    let context = &write_context(cluster, "app", INSPECTION);
    let build = format!("image build -t app --disk 512MiB {}", context.display());
    acme.cli(&build).expect(4, &["not allowed for tenant acme", "--allow-builds"]);
    acme.cli("tenant update acme --allow-builds").expect(4, &[]);
    allow_builds(cluster, "acme");
    acme.create_machine("peer", "--network default --wait", "sleep 3600").ok();

    let token = cluster.run_ok("token create --api --tenant acme --role deployer -o json").json();
    let token = token["token"].as_str().unwrap();
    fs::write(cluster.path("acme.token"), token).unwrap();
    acme.cli(&build).expect(0, &["peer 5", "image app built"]);
    acme.cli(&format!("image build -t smartnode-git {}", context.display())).expect(4, &["cannot change image"]);
    let list_builders = || cluster.run_ok("--tenant acme machine list --label build -o json").stdout;
    poll::until_true("the deployer deletes its builder", || !list_builders().contains("build-app"));
    cluster.run_ok("--tenant acme run --name app --network none --wait app sleep 3600");
    let seen = cluster.run_ok("--tenant acme exec app cat /seen").stdout;
    assert!(seen.contains("buildah") && !seen.contains(token), "{seen}");

    set_dockerfile(context, ENDLESS);
    let running = start_until(acme.command(&words(&build)), "started 42");
    let builder = list_builders();
    assert!(builder.contains("\"builder\": true") && !builder.contains(token), "{builder}");
    let running_builder = cluster.run_ok("--tenant acme machine list --label build -o name").stdout;
    for (name, status) in [("peer", 404), (running_builder.trim(), 409)] {
        let path = format!("/v1/tenants/acme/builders/{name}");
        assert_eq!(http::request(&cluster.lab.host(0).admin_socket(), "DELETE", &path, &[], "").status, status);
    }
    cluster.run_ok(&format!("--tenant acme machine delete {} --yes", running_builder.trim()));
    finish(running).expect(1, &["failed to build image app", "was deleted"]);

    let running = start_until(acme.command(&words(&build)), "started 42");
    cluster.run_ok("tenant update acme --allow-builds=false");
    finish(running).expect(4, &["not allowed for tenant acme"]);
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn builds_take_turns_and_recover_from_the_loss_of_a_node() {
    let mut cluster = Cluster::new(3, "bloss");
    allow_builds(&cluster, "default");
    let (endless, quick) = (write_context(&cluster, "endless", ENDLESS), write_context(&cluster, "quick", ""));
    let build = |cluster: &Cluster, at, context: &Path| {
        cluster.client(at, &words(&format!("image build -t app --disk 512MiB --timeout 5m {}", context.display())))
    };
    let first = start_until(build(&cluster, 0, &endless), "started 42");
    let host = owner(&builders(&cluster)[0]).expect("a node");
    let second = start_until(build(&cluster, 1, &quick), "in the cluster");
    poll::until_true("the second build waits", || {
        cluster.get(0, "/v1/operations").is_some_and(|list| list.to_string().contains("waiting for another build"))
    });
    cluster.run_on(0, "kill", &["-INT", &first.id().to_string()]).ok();
    finish(first).expect(130, &["build cancelled"]);
    finish(second).expect(0, &["image app built"]);

    // The node that runs the operation.
    let lost = start_until(build(&cluster, 1, &endless), "started 42");
    cluster.kill_daemon(1);
    assert_ne!(finish(lost).code, 0);
    cluster.start_and_wait(1);
    cluster.wait_alive(0, 3);
    CommandOutput::from_output(&build(&cluster, 0, &quick).output().unwrap()).expect(0, &["Using cache"]);

    // The node with the builder and the cache.
    let other = cluster.other_than(&[host]);
    let lost = start_until(build(&cluster, other, &endless), "started 42");
    cluster.kill_host(host);
    finish(lost).expect(7, &["builder"]);
    let repeated = build(&cluster, other, &quick).output().unwrap();
    CommandOutput::from_output(&repeated).expect(0, &["its node is down", "image app built"]);
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn a_build_starts_from_the_tenants_images_and_names_a_drain() {
    let cluster = &Cluster::with_ingress(2, "bbase");
    allow_builds(cluster, "default");
    enable_registry(cluster, 1);
    cluster.run_ok("image prune --all --yes --min-age 0s");
    let client = Client::new(cluster, "--tenant default --role deployer");
    crate::registry::write_layout(cluster, &client, "one two");
    let context = write_context(cluster, "tools", "");
    let build = |name: &str| format!("image build -t {name} --cache all --disk 512MiB {}", context.display());
    cluster.run_ok(&build("tools"));
    let steps = "ARG TAG=live\nFROM registry.test/default/base:$TAG AS private\nFROM tools\n\
                 COPY --from=private /version /\nRUN echo found $(cat /version)\n";
    fs::write(context.join("Dockerfile"), steps).unwrap();
    for (version, flag) in [("one", ""), ("two", ""), ("one", "--pull --no-cache")] {
        client.output(&format!("skopeo --insecure-policy copy -q oci:layout:{version} docker://$R/default/base:live"));
        cluster.run(&format!("{} {flag}", build("app"))).expect(0, &[&format!("found {version}")]);
    }
    assert_eq!(cluster.run_ok("image inspect app -o json").json()["reference"], "localhost/app:latest");
    // A service gets a rebuilt image without a registry.
    cluster.run_ok("service create web --image app --replicas 0");
    fs::write(context.join("Dockerfile"), format!("{steps}ENV REBUILT=1\n")).unwrap();
    cluster.run_ok(&build("app"));
    cluster.run_ok("service update web --pull").expect(0, &["image"]);
    let digest = cluster.run_ok("image inspect app -o json").json()["digest"].take();
    assert_eq!(cluster.run_ok("service inspect web -o json").json()["image_digest"], digest);
    cluster.run_ok("service update web --image app --pull");

    set_dockerfile(&context, ENDLESS);
    let running = start_until(cluster.client(0, &words(&build("app"))), "started 42");
    cluster.run_ok(&format!("node drain n{} --yes", owner(&builders(cluster)[0]).expect("a node") + 1));
    finish(running).expect(7, &["drain"]);
}

/// Layers with deleted and replaced files, a hard link, an owner and a name that is not UTF-8.
const LAYERS: &str = r#"RUN mkdir -p /d/old && echo 1 > /d/old/f && echo 1 > /gone && echo 1 > "$(printf '/d/\377')"
RUN rm -r /gone /d/old && mkdir /d/old && perl -e 'chown 33, 34, "/bin/dd"; link "/bin/dd", "/d/link" or die'
COPY version /
"#;
/// Moves the storage to where the direct export does not look.
const OTHER_STORAGE: &str = "#!/bin/sh\nexec /usr/bin/buildah --root /cache/storage/other \"$@\"\n";

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn all_exports_give_the_same_files_and_a_damaged_cache_is_emptied() {
    let cluster = &Cluster::new(1, "bexport");
    allow_builds(cluster, "default");
    let context = write_context(cluster, "app", LAYERS);
    let build = |tag: &str, version: &str| {
        fs::write(context.join("version"), version).unwrap();
        cluster.run(&format!("image build -t {tag} --cache all --disk 512MiB {}", context.display()))
    };
    let digest = |tag: &str| cluster.run_ok(&format!("image inspect {tag} -o json")).json()["digest"].take();
    let run = |image: &str, script: &str| {
        cluster.run_ok(&format!("run --name shell --network none --stop-timeout 0s --wait {image} sleep 3600"));
        let output = cluster.exec(0, "shell", &["sh", "-c", script]).ok().stdout;
        cluster.run_ok("machine delete shell --wait --yes");
        output
    };
    let files = |tag: &str| run(tag, "cat /version; ls -bR /d /gone 2>&1; ls -ln --time-style=+ /d/link");
    let in_cache = |script: &str| {
        let cache = cluster.run_ok("volume list -o name").stdout;
        poll::until_true("the builder is deleted", || builders(cluster).is_empty());
        run(&format!("-v {}:/cache app:1", cache.trim()), script);
    };
    let is_direct = |output: CommandOutput| !output.ok().stderr.contains("exporting with buildah push");

    assert!(is_direct(build("app:1", "v1")));
    let (expected, complete) = (files("app:1"), digest("app:1"));
    assert!(expected.contains("\\377") && expected.contains(" 2 33 34 ") && expected.contains("No such"), "{expected}");
    assert!(expected.contains("/d/old:\n-"), "the directory is empty: {expected}");

    // The node has the lower layers, so the export does not read their records.
    in_cache("for record in /cache/storage/overlay-layers/*.gz; do : >$record; done");
    assert!(is_direct(build("app:1", "v1")) && is_direct(build("app:2", "v2")));
    assert_eq!((digest("app:1"), files("app:2")), (complete, expected.replace("v1", "v2")));
    build("other", "v2").expect(1, &["failed to export the image"]);
    build("other", "v2").expect(0, &["emptying the build cache, which may be damaged"]);
    in_cache("test ! -e /cache/unfinished && echo an earlier boot >/cache/unfinished");
    build("other", "v2").expect(0, &["emptying the build cache, which may be damaged"]);

    let wrapper = context.join("wrapper");
    fs::write(&wrapper, OTHER_STORAGE).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let steps = "FROM smartnode-builder\nCOPY wrapper /usr/local/sbin/buildah\n";
    let dockerfile = fs::read(context.join("Dockerfile")).unwrap();
    fs::write(context.join("Dockerfile"), steps).unwrap();
    build("smartnode-builder", "").ok();
    fs::write(context.join("Dockerfile"), dockerfile).unwrap();
    in_cache("rm -r /cache/storage");
    assert!(!is_direct(build("pushed", "v1")));
    assert_eq!(files("pushed"), expected);
}

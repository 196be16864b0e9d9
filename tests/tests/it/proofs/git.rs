//! From a git push to a running release, with Gitea, git and buildah.

mod bad_input;
mod credentials;
mod interruptions;
mod irreversible;
mod node_loss;
mod previews;
mod soak;

use serde_json::{Value, json};
use smartnode_tests::builds::{BASE_STAGE, write_context};
use smartnode_tests::git::{Repository, Source, WEB_SERVER, add_domains, pack_images, pages_during, wait_page};
use smartnode_tests::gitea::Gitea;
use smartnode_tests::machines::owner;
use smartnode_tests::{Cluster, http};

const DOMAIN: &str = "shop.test";
const UP: &str = "up --domain shop.test --stable-for 2s --timeout 10m";
const STEPS: &str = "COPY server.pl version /\nCMD [\"perl\", \"/server.pl\"]\n";

/// Also creates the follower's image, and adds the domains.
fn allow_builds(cluster: &Cluster, tenant: &str) {
    cluster.run_ok(&format!("tenant update {tenant} --allow-builds"));
    cluster.run_ok(&format!("--tenant {tenant} image create-builder --timeout 5m"));
    add_domains(cluster, tenant);
}

fn built_project() -> Value {
    json!({ "services": { "web": {
        "build": { "context": ".", "x-limits": { "disk": "512MiB" } },
        "expose": ["8000"],
        "deploy": { "replicas": 2, "update_config": { "monitor": "2s" } },
    } } })
}

/// Fills the work tree of the repository `shop` with a project whose image serves the file `version`.
fn write_built_project(cluster: &Cluster, repository: &Repository, steps: &str) {
    write_context(cluster, "shop.work", steps);
    repository.write("server.pl", WEB_SERVER);
    repository.write("compose.yaml", built_project());
}

fn push_built(repository: &Repository, version: &str) -> String {
    repository.write("version", version);
    repository.push("main", &format!("Build {version}"))
}

fn expect_failure(source: Source<'_>, commit: &str, cause: &str) {
    let status = source.expect("main", commit, "failed");
    assert!(status["message"].as_str().is_some_and(|text| text.contains(cause)), "no {cause:?} in {status}");
}

/// The host of the machine with a label.
fn host_of(source: Source<'_>, label: &str) -> usize {
    let running = || {
        let list = source.get(&format!("machines?label={label}"));
        list["items"].as_array()?.iter().filter(|machine| machine["status"]["state"] == "running").find_map(owner)
    };
    source.wait(&format!("a machine with the label {label} runs"), running)
}

#[test]
#[ignore = "needs root, namespaces and scripts/setup catalog"]
fn hooks_from_gitea_release_good_commits_and_no_request_fails() {
    let cluster = &Cluster::with_ingress(1, "ghook");
    allow_builds(cluster, "default");
    let (gitea, source) = (Gitea::start(cluster), Source::new(cluster, "shop"));
    let repository = &gitea.work_tree(cluster);
    write_built_project(cluster, repository, STEPS);
    let first = push_built(repository, "v1");

    // With this interval, only a hook starts a poll.
    let up = format!("{UP} --git {} --interval 1d", repository.url);
    let hooked = cluster.run(&format!("{up} --hook shop.test/.hook"));
    hooked.expect(1, &["credential"]);
    gitea.add_hook(hooked.stdout.lines().find_map(|line| line.strip_prefix("hook secret: ")).expect("a secret"));
    repository.write("../token", &gitea.token);
    cluster.run(&format!("{up} --credential-file {}", cluster.path("token").display())).expect(0, &["COPY server.pl"]);
    wait_page(cluster, DOMAIN, "v1");

    let pages = pages_during(cluster, DOMAIN, || {
        let second = push_built(repository, "v2");
        source.expect("main", &second, "released");

        repository.write("Dockerfile", format!("{BASE_STAGE}{STEPS}RUN echo broken $((6 * 7)) && exit 3\n"));
        let broken = push_built(repository, "broken");
        expect_failure(source, &broken, "exited with code 3");
        assert!(source.log().contains("broken 42") && source.versions_of(&broken).is_empty());

        repository.write("Dockerfile", format!("{BASE_STAGE}{STEPS}"));
        let unhealthy = push_built(repository, "unhealthy");
        expect_failure(source, &unhealthy, "shop-web");
        source.poll();
        assert_eq!(source.versions_of(&unhealthy), ["failed"]);
        wait_page(cluster, DOMAIN, "v2");

        repository.git(&["reset", "--hard", &first]);
        let forced = push_built(repository, "rewritten");
        source.expect("main", &forced, "released");
        wait_page(cluster, DOMAIN, "rewritten");
        assert_eq!(source.versions_of(&forced), ["succeeded"]);
    });
    assert_eq!(Vec::from_iter(pages), ["rewritten", "v1", "v2"]);
    assert!(!format!("{}{}{}", source.log(), source.inspect(), cluster.log(0)).contains(&gitea.token));
}

#[test]
#[ignore = "needs root and namespaces"]
fn an_app_in_a_subdirectory_follows_its_branch() {
    let cluster = &Cluster::with_ingress(1, "gapp");
    pack_images(cluster, "default");
    add_domains(cluster, "default");
    let (repository, source) = (Repository::serve(cluster, "all"), Source::new(cluster, "hello"));
    let push = |branch: &str, version: &str| {
        let response = format!("new Response('{version} ' + env.GREETED)");
        repository.write("apps/hello/main.js", format!("export default {{ fetch: (request, env) => {response} }};"));
        repository.push(branch, version)
    };
    let first = push("main", "v1");
    let flags = "--env GREETED=all --previews try/* --preview-domain previews.test --preview-env GREETED=testers";
    cluster.run_ok(&format!("{UP} --git {} --path apps/hello --interval 1s {flags}", repository.url));
    wait_page(cluster, DOMAIN, "v1 all");

    let pages = pages_during(cluster, DOMAIN, || {
        let second = push("main", "v2");
        source.expect("main", &second, "released");
        wait_page(cluster, DOMAIN, "v2 all");
        let versions = source.get("apps/hello")["versions"].to_string();
        assert!(versions.contains(&first) && versions.contains(&second), "{versions}");
        expect_failure(source, &push("main", "unterminated'"), "main.js");

        let preview = source.expect("try/it", &push("try/it", "v3"), "released");
        wait_page(cluster, previews::host(&preview), "v3 testers");
        let name = preview["name"].as_str().expect("a name");
        cluster.run_ok(&format!("app kv put {name} word test"));
        // The CLI would delete the preview's keys itself.
        let (socket, path) = (cluster.lab.host(0).admin_socket(), "/v1/tenants/default/git-sources/hello");
        assert_eq!(http::request(&socket, "DELETE", path, &[], "").status, 204);
        let is_gone = || source.get(&format!("kv/{name}"))["items"] == json!([]);
        source.wait("the preview's keys are deleted", || is_gone().then_some(()));
    });
    assert_eq!(Vec::from_iter(pages), ["v1 all", "v2 all"]);
    assert_eq!(cluster.run_ok("app list -o name").stdout, "hello\n");
}

#[test]
#[ignore = "needs root and namespaces"]
fn an_apps_source_sets_its_database_health_path_and_domain() {
    let cluster = &Cluster::with_ingress(1, "ghealth");
    pack_images(cluster, "default");
    add_domains(cluster, "default");
    let (repository, source) = (Repository::serve(cluster, "hello"), Source::new(cluster, "hello"));
    let push = |query: &str| {
        let response = format!("new Response(await env.DB.prepare(`{query}`).first('text'))");
        repository.write("main.js", format!("export default {{ fetch: async (request, env) => {response} }};"));
        repository.push("main", query)
    };
    push("SELECT 'v1' AS text");
    let up = format!("up --git {} --interval 1s --stable-for 2s --timeout 10m", repository.url);
    cluster.run_ok(&format!("{up} --domain {DOMAIN} --db --health-path /"));
    wait_page(cluster, DOMAIN, "v1");
    source.expect("main", &push("SELECT text FROM missing"), "failed");
    wait_page(cluster, DOMAIN, "v1");

    source.expect("main", &push("SELECT 'v2' AS text"), "released");
    let routes = || source.get("services/hello")["spec"]["machine"]["domains"].take();
    cluster.run_ok(&format!("{up} --domain previews.test"));
    wait_page(cluster, "previews.test", "v2");
    assert_eq!(routes(), json!(["previews.test=8080"]));
    cluster.run_ok(&format!("{up} --domain none"));
    assert!(routes().as_array().is_none_or(Vec::is_empty), "{}", routes());
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn a_follower_on_a_worker_builds_and_releases() {
    let mut cluster = Cluster::with_hosts(2, "gwork");
    cluster.lab.start_daemon(0, &["init", "--ingress"]).unwrap();
    cluster.wait_ready(0);
    let token = cluster.run_ok("token create --role worker -o json").json();
    cluster.join(1, token["token"].as_str().unwrap());
    cluster.wait_alive(0, 2);
    cluster.run_ok("node cordon n1");
    allow_builds(&cluster, "default");
    let repository = Repository::serve(&cluster, "shop");
    write_built_project(&cluster, &repository, STEPS);
    push_built(&repository, "v1");
    cluster.run_ok(&format!("{UP} --git {} --interval 1s", repository.url));
    assert_eq!(host_of(Source::new(&cluster, "shop"), "git-source"), 1);
    wait_page(&cluster, DOMAIN, "v1");
    assert!(!cluster.run_ok("protect status").stdout.contains("build-"), "a builder needs no protection");

    // The follower outlives the daemon that serves its socket.
    cluster.restart(1);
    Source::new(&cluster, "shop").expect("main", &push_built(&repository, "v2"), "released");
    wait_page(&cluster, DOMAIN, "v2");
}

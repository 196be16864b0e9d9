//! Builds that never end, and a follower that is stopped during a release.

use smartnode_tests::Cluster;
use smartnode_tests::builds::BASE_STAGE;
use smartnode_tests::git::{Repository, Source, add_domains, pack_images, wait_page};

use super::{DOMAIN, STEPS, UP, allow_builds, built_project, expect_failure, push_built, write_built_project};

fn wait_log(source: Source<'_>, text: &str) {
    source.wait(&format!("the log has {text:?}"), || source.log().contains(text).then_some(()));
}

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn an_endless_build_delays_no_other_commit_and_is_not_repeated() {
    let cluster = &Cluster::with_ingress(1, "gendless");
    allow_builds(cluster, "default");
    let (repository, source) = (&Repository::serve(cluster, "shop"), Source::new(cluster, "shop"));
    write_built_project(cluster, repository, STEPS);
    push_built(repository, "v1");
    let previews = "--previews try/* --preview-domain previews.test";
    cluster.run_ok(&format!("{UP} --git {} --interval 1s {previews}", repository.url));

    let endless = format!("{BASE_STAGE}{STEPS}RUN echo endless $((6 * 7)) && sleep 9999\n");
    repository.write("Dockerfile", &endless);
    let stuck = repository.push("main", "Never finish");
    repository.push("try/it", "Never finish either");
    ["[main] endless 42", "[try/it] endless 42"].into_iter().for_each(|line| wait_log(source, line));

    repository.write("Dockerfile", format!("{BASE_STAGE}{STEPS}"));
    source.expect("main", &push_built(repository, "v2"), "released");
    wait_page(cluster, DOMAIN, "v2");
    assert!(source.versions_of(&stuck).is_empty());

    repository.delete_branch("try/it");
    wait_log(source, "[try/it] removed the preview");
    assert!(!cluster.run_ok("volume list -o name").stdout.contains("try-it"));

    let mut project = built_project();
    project["services"]["web"]["build"]["x-limits"]["timeout"] = "10s".into();
    repository.write("compose.yaml", project);
    repository.write("Dockerfile", &endless);
    let capped = repository.push("main", "Reach the time limit");
    expect_failure(source, &capped, "time limit");
    let status = source.expect("main", &capped, "failed");
    assert!(status["attempts"] == 1 && status["retry_ms"].is_null(), "{status}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_restarted_follower_finds_the_release_of_an_app() {
    let cluster = &Cluster::with_ingress(1, "gresume");
    pack_images(cluster, "default");
    add_domains(cluster, "default");
    let (repository, source) = (Repository::serve(cluster, "hello"), Source::new(cluster, "hello"));
    let push = |version: &str| {
        repository.write("main.js", format!("export default {{ fetch: () => new Response('{version}') }};"));
        repository.push("main", version)
    };
    push("v1");
    cluster
        .run_ok(&format!("up --git {} --domain {DOMAIN} --interval 1s --stable-for 20s --timeout 5m", repository.url));

    let second = push("v2");
    wait_log(source, &format!("releasing {}", &second[..7]));
    cluster.run_ok("service restart git-hello");
    let status = source.expect("main", &second, "released");
    assert_eq!(status["attempts"], 2, "{}", source.log());
    assert_eq!(source.get("apps/hello")["version"], 2);
    wait_page(cluster, DOMAIN, "v2");
}

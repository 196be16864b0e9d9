//! A project that follows a branch. `proofs::git` adds Gitea, builds and faults.

use serde_json::json;
use smartnode_tests::Cluster;
use smartnode_tests::git::{Repository, Source, add_domains, pack_images, page, wait_page, web_project};

#[test]
#[ignore = "needs root and namespaces"]
fn project_follows_its_branch_with_a_rollback_and_a_preview() {
    let cluster = &Cluster::with_ingress(1, "git");
    pack_images(cluster, "default");
    add_domains(cluster, "default");
    let (repository, source) = (Repository::serve(cluster, "shop"), Source::new(cluster, "shop"));
    let first = repository.push_version("main", "v1");
    let flags = "--domain shop.test --interval 1s --stable-for 1s --previews try/* --preview-domain previews.test";
    cluster.run_ok(&format!("up --git {} --branch main {flags}", repository.url));
    wait_page(cluster, "shop.test", "v1");

    let second = repository.push_version("main", "v2");
    assert_eq!(source.expect("main", &second, "released")["subject"], "Serve v2");
    wait_page(cluster, "shop.test", "v2");
    let versions = cluster.run_ok("projects shop").stdout;
    assert!(versions.contains(&first[..7]) && versions.contains(&second[..7]), "{versions}");

    cluster.run_ok("up -p shop --rollback --wait --stable-for 0s");
    let tried = repository.push_version("try/colors", "colors");
    let preview = source.expect("try/colors", &tried, "released");
    let host = preview["url"].as_str().and_then(|url| url.split('/').nth(2)).expect("a URL");
    assert!(host.starts_with("try-colors") && host.ends_with(".previews.test"), "{preview}");
    wait_page(cluster, host, "colors");
    repository.delete_branch("try/colors");
    source.wait("the preview ends", || source.branch("try/colors").is_null().then_some(()));
    assert_eq!(cluster.run_ok("service list -o name").stdout, "git-shop\nshop-web\n");

    // The follower has polled several times since the rollback.
    wait_page(cluster, "shop.test", "v1");
    assert!(cluster.run_ok("git list").stdout.contains("replaced"));
    assert_eq!(source.versions_of(&first), ["succeeded"; 2]);
    assert_eq!(source.versions_of(&second), ["succeeded"]);
    source.expect("main", &repository.push_version("main", "v3"), "released");
    wait_page(cluster, "shop.test", "v3");

    cluster.run_ok("git unfollow shop --yes");
    assert_eq!(cluster.run_ok("service list -o name").stdout, "shop-web\n");
    assert_eq!(page(cluster, "shop.test").unwrap(), "v3");
}

#[test]
#[ignore = "needs root and namespaces"]
fn port_error_suggests_a_domain_and_release_url_includes_the_route_path() {
    let cluster = &Cluster::with_ingress(1, "giturl");
    pack_images(cluster, "default");
    add_domains(cluster, "default");
    let app = Repository::serve(cluster, "hello");
    app.write("main.js", "export default { fetch: () => new Response('hello') };");
    app.push("main", "Greet");
    cluster.run(&format!("up --git {}", app.url)).expect(1, &["port 8080 is not granted", "--domain HOST", "--ports"]);

    let (repository, mut project) = (Repository::serve(cluster, "shop"), web_project("v1"));
    project["services"]["web"]["x-domains"] = json!(["shop.test/store=8000"]);
    repository.write("compose.yaml", project);
    let commit = repository.push("main", "Serve a path");
    cluster.run_ok(&format!("up --git {} --stable-for 1s", repository.url));
    let status = Source::new(cluster, "shop").expect("main", &commit, "released");
    assert!(status["url"].as_str().is_some_and(|url| url.ends_with("://shop.test/store")), "{status}");
}

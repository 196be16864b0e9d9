//! A commit makes no change that a rollback could not undo, unless a user has asked for it.

use serde_json::{Value, json};
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::git::{Source, page, wait_page, web_project};

use super::bad_input::start;
use super::{DOMAIN, UP, expect_failure};

#[test]
#[ignore = "needs root and namespaces"]
fn a_commit_neither_abandons_a_volume_nor_deletes_its_service_before_the_health_checks() {
    let (cluster, repository) = &start("gkeep", "--interval 1s");
    let source = Source::new(cluster, "shop");
    let push = |version: &str, service: &str, volume: &str| {
        let mut project = web_project(version);
        let (command, mounts) = (json!(["/usr/bin/perl", "-e", "sleep"]), [format!("{volume}:/data")]);
        project["services"][service] = json!({ "image": "web", "command": command, "init": true, "volumes": mounts });
        project["volumes"] = json!({ volume: { "x-size": "16MiB" } });
        repository.write("compose.yaml", project);
        repository.push("main", version)
    };
    let run_in = |service: &str, script: &str| cluster.exec(0, service, &["/bin/sh", "-c", script]).ok().stdout;
    source.expect("main", &push("v2", "db", "data"), "released");
    run_in("shop-db", "echo order > /data/orders");

    expect_failure(source, &push("v3", "db", "renamed"), "smartnode volume create shop-renamed");
    let renamed = push("v4", "postgres", "data");
    expect_failure(source, &renamed, "smartnode service delete shop-db");
    assert_eq!(
        (run_in("shop-db", "cat /data/orders"), page(cluster, DOMAIN).unwrap()),
        ("order\n".into(), "v2".into())
    );

    cluster.run_ok("service delete shop-db --yes --wait");
    cluster.run_ok("git poll shop --retry --wait");
    assert_eq!(run_in("shop-postgres", "cat /data/orders"), "order\n");
    cluster.run_ok("volume create shop-renamed --size 16MiB");
    source.expect("main", &push("v5", "postgres", "renamed"), "released");

    cluster.run_ok("projects lock shop");
    expect_failure(source, &repository.push_version("main", "v6"), "project shop is locked");
    wait_page(cluster, DOMAIN, "v5");

    // A new source takes over a project only by name.
    cluster.run_ok("git unfollow shop --yes");
    cluster.run(&format!("{UP} --git {}", repository.url)).expect(5, &["project shop already exists", "-p shop"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_commit_changes_a_writable_directory_only_on_request_and_without_a_conflict() {
    let (cluster, repository) = &start("gwrite", "--interval 1s");
    let (source, mut project) = (Source::new(cluster, "shop"), web_project("v1"));
    let push = |project: &Value, text: &str| {
        repository.write("compose.yaml", project);
        repository.write("site/page", text);
        repository.push("main", text)
    };
    let mounted = || {
        let machine = source.get("services/shop-web")["machines"][0]["name"].take();
        cluster.run(&format!("machine exec {} -- cat /site/page", machine.as_str().unwrap())).stdout
    };
    project["services"]["web"]["volumes"] = json!(["./site:/site"]);
    source.expect("main", &push(&project, "first"), "released");
    expect_failure(source, &push(&project, "unrequested"), "1 file in directory site");
    assert_eq!(mounted(), "first");

    project["services"]["web"]["x-folder"] = json!("volume");
    source.expect("main", &push(&project, "second"), "released");
    assert_eq!(mounted(), "second");

    let machine = source.get("services/shop-web")["machines"][0]["name"].take();
    let write = "open(my $page, '>', '/site/page') or die; print $page 'written'";
    cluster.exec(0, machine.as_str().unwrap(), &["/usr/bin/perl", "-e", write]).ok();
    expect_failure(source, &push(&project, "third"), "page in volume shop-site");
    assert_eq!(mounted(), "written");

    project["services"]["web"]["x-folder"] = json!("content");
    project["services"]["web"]["volumes"] = json!(["./site:/site:ro"]);
    source.expect("main", &push(&project, "fourth"), "released");
    // The replaced machine is listed until it has stopped.
    wait_eq("fourth", mounted);
}

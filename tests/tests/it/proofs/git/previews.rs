//! A follower's previews of a project with a volume, a secret and a variable.

use serde_json::{Value, json};
use smartnode_tests::Cluster;
use smartnode_tests::git::{Repository, Source, add_domains, pack_images, page, wait_page, web_project};

use super::{DOMAIN, UP};

/// The host name in a branch's status.
pub(super) fn host(status: &Value) -> &str {
    status["url"].as_str().and_then(|url| url.split('/').nth(2)).unwrap_or_else(|| panic!("no URL in {status}"))
}

fn name(status: &Value) -> &str {
    status["name"].as_str().expect("a name")
}

/// Runs a script in the machine of a project's service `web`.
fn run_in(cluster: &Cluster, project: &str, script: &str) -> String {
    cluster.exec(0, &format!("{project}-web"), &["/bin/sh", "-c", script]).ok().stdout
}

/// The names of all resources that previews can have.
fn resources(cluster: &Cluster) -> [String; 4] {
    ["service", "volume", "secret", "network"].map(|kind| cluster.run_ok(&format!("{kind} list -o name")).stdout)
}

#[test]
#[ignore = "needs root and namespaces"]
fn previews_are_isolated_cloned_on_request_limited_and_expire() {
    let cluster = &Cluster::with_ingress(1, "gprev");
    pack_images(cluster, "default");
    add_domains(cluster, "default");
    let (repository, source) = (Repository::serve(cluster, "shop"), Source::new(cluster, "shop"));
    let mut project = web_project("${STAGE}");
    project["services"]["web"]["volumes"] = json!(["data:/data"]);
    project["services"]["web"]["secrets"] = json!(["password"]);
    project["volumes"] = json!({ "data": { "x-size": "16MiB" } });
    project["secrets"] = json!({ "password": { "environment": "PASSWORD" } });
    repository.write("compose.yaml", project);
    repository.push("main", "Add the project");
    let up = format!("{UP} --git {} --interval 1s", repository.url);
    let previews = "--previews try/* --preview-domain previews.test --preview-max 2 --preview-env STAGE=preview";
    cluster.run_ok(&format!("{up} --env STAGE=production --env PASSWORD=real-password {previews}"));
    wait_page(cluster, DOMAIN, "production");
    run_in(cluster, "shop", "echo order > /data/orders");
    let production = resources(cluster);

    repository.push("other", "Match no pattern");
    let empty = source.expect("try/empty", &repository.push("try/empty", "Try it"), "released");
    wait_page(cluster, host(&empty), "preview");
    let seen = run_in(cluster, name(&empty), "ls /data; cat /run/secrets/password; echo own > /data/own");
    assert!(!seen.contains("orders") && !seen.contains("real-password"), "{seen}");
    assert!(source.branch("other").is_null());

    cluster.run_ok(&format!("{up} --preview-clone-volumes"));
    let cloned = source.expect("try/cloned", &repository.push("try/cloned", "Try it with data"), "released");
    assert_eq!(run_in(cluster, name(&cloned), "echo test >> /data/orders; cat /data/orders"), "order\ntest\n");
    assert_eq!(run_in(cluster, name(&empty), "cat /data/o*"), "own\n");
    assert_eq!(run_in(cluster, "shop", "cat /data/o* /run/secrets/password"), "order\nreal-password");

    // The third preview starts only when another has ended.
    let third = repository.push("try/third", "Exceed the limit");
    source.poll();
    assert_eq!(cluster.run_ok("service list -o name").stdout.matches("-web\n").count(), 3);
    repository.delete_branch("try/empty");
    let waiting = || Some(source.branch("try/third")).filter(|status| status["state"] == "released");
    source.wait("the third preview starts", waiting);
    assert!(page(cluster, host(&empty)).is_err());

    cluster.run_ok(&format!("{up} --preview-ttl 1s"));
    source.expect("try/cloned", cloned["commit"].as_str().unwrap(), "expired");
    source.expect("try/third", &third, "expired");
    source.wait("the previews leave nothing behind", || (resources(cluster) == production).then_some(()));
    source.poll();
    assert_eq!(resources(cluster), production, "an expired preview waits for a new commit");

    cluster.run_ok(&format!("{up} --preview-ttl 1h"));
    let resumed = source.expect("try/third", &repository.push("try/third", "Continue"), "released");
    cluster.run_ok(&format!("down -p {} --yes", name(&resumed)));
    source.wait("a preview that was taken down is removed", || (resources(cluster) == production).then_some(()));
    source.expect("try/third", &repository.push("try/third", "Return"), "released");
    cluster.run_ok("git unfollow shop --yes");
    assert_eq!(resources(cluster)[1..], production[1..]);
    assert_eq!(run_in(cluster, "shop", "cat /data/orders"), "order\n");
}

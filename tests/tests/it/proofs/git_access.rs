//! A follower deploys only while its source allows that.
#![expect(clippy::disallowed_methods, reason = "creates a backup repository and removes a data directory")]

use std::fs;

use smartnode_lab::processes;
use smartnode_tests::Cluster;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::git::{Repository, Source, add_domains, pack_images};

const FLAGS: &str = "--interval 1s --stable-for 1s --previews try/* --preview-domain previews.test";

fn follow(cluster: &Cluster) -> Repository {
    pack_images(cluster, "default");
    add_domains(cluster, "default");
    let repository = Repository::serve(cluster, "shop");
    repository.push_version("main", "v1");
    cluster.run_ok(&format!("up --git {} {FLAGS}", repository.url));
    repository
}

#[test]
#[ignore = "needs root and namespaces"]
fn changed_follower_loses_its_access_and_down_ends_the_source() {
    let cluster = &Cluster::with_ingress(1, "gitacc");
    let (repository, source) = (follow(cluster), Source::new(cluster, "shop"));
    cluster.run_ok("service update git-shop --env CHANGED=1 --wait");
    assert!(source.inspect()["problem"].as_str().is_some_and(|it| it.contains("lost its access")));
    let second = repository.push_version("main", "v2");
    source.wait("the follower reports the refusal", || source.log().contains("failed to").then_some(()));
    assert!(source.versions_of(&second).is_empty());

    cluster.run_ok(&format!("up --git {} {FLAGS}", repository.url));
    assert_eq!(source.versions_of(&second), ["succeeded"]);
    source.expect("try/a", &repository.push_version("try/a", "a"), "released");
    cluster.cli(0, &["down", "-p", "shop"]).expect(2, &["deletes git source shop", "1 preview", "--yes"]);
    cluster.run_ok("down -p shop --dry-run").expect(0, &["git-source"]);
    assert!(source.inspect()["problem"].is_null() && !source.inspect().is_null());
    cluster.run_ok("down -p shop --yes");
    assert!(source.inspect().is_null());
    wait_eq("", || cluster.run_ok("machine list -o name").stdout);
}

#[test]
#[ignore = "needs root and namespaces"]
fn restored_cluster_deploys_only_after_its_follower_is_started() {
    let mut cluster = Cluster::with_ingress(1, "gitres");
    let repository = follow(&cluster);
    let [target, key] = ["repository", "key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    cluster.run_ok(&format!("backup --to {target} --key {key}"));
    cluster.kill_host(0);
    let (data_dir, address) = (cluster.lab.host(0).data_dir.clone(), cluster.lab.host(0).address);
    processes::remove_leftovers(&data_dir);
    fs::remove_dir_all(&data_dir).unwrap();
    let second = repository.push_version("main", "v2");

    let node = format!("--data-dir {} --name n1 --listen {address}:7420", data_dir.display());
    cluster.run(&format!("restore --from {target} --key {key} {node}")).expect(0, &["pauses 1 git source"]);
    cluster.start_and_wait(0);
    let source = Source::new(&cluster, "shop");
    source.wait("the project runs", || (source.get("services/shop-web")["ready"] == 1).then_some(()));
    assert!(source.inspect()["problem"].as_str().is_some_and(|it| it.starts_with("paused")));
    assert!(source.get("services/git-shop")["ready"] == 0 && source.versions_of(&second).is_empty());
    cluster.run_ok("service start git-shop");
    source.expect("main", &second, "released");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_drain_moves_the_follower_and_a_restore_pauses_it() {
    let cluster = &Cluster::with_ingress(2, "gitdrain");
    let (repository, source) = (follow(cluster), Source::new(cluster, "shop"));
    let node = source.get("services/git-shop")["machines"][0]["node"].take();
    cluster.run_ok(&format!("node drain {} --yes --wait", node.as_str().unwrap()));
    source.expect("main", &repository.push_version("main", "v2"), "released");

    let [target, key] = ["repository", "key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    cluster.run_ok(&format!("protect target set nightly --to {target} --key {key} --every 1d"));
    cluster.run_ok("protect set shop --backup nightly");
    wait_eq("1", || cluster.run_ok("protect backups shop -o name").stdout.lines().count().to_string());
    cluster.run(&format!("protect restore shop --key {key} --yes")).expect(0, &["paused git source shop"]);
    assert!(source.inspect()["problem"].as_str().is_some_and(|it| it.starts_with("paused")));
}

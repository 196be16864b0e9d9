//! Read-only directories of compose projects, which are stored as images instead of in volumes.
#![expect(clippy::disallowed_methods, reason = "writes the files of a project")]

use std::fs;
use std::process::Stdio;

use serde_json::{Value, json};
use smartnode_tests::machines::{IMAGE, owner};
use smartnode_tests::{Cluster, CommandOutput, poll};

const UP: &str = "up --wait --stable-for=0s";

fn write(cluster: &Cluster, path: &str, content: &str) {
    let path = cluster.path("shop").join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn write_project(cluster: &Cluster, mounts: &[&str], storage: Option<&str>) {
    let command = ["/bin/sh", "-c", "trap exit TERM; sleep 9999 & wait"];
    let mut web = json!({ "image": IMAGE, "command": command, "volumes": mounts, "network_mode": "none" });
    if let Some(storage) = storage {
        web["x-folder"] = json!(storage);
    }
    write(cluster, "compose.yaml", &json!({ "name": "shop", "services": { "web": web } }).to_string());
}

fn run(cluster: &Cluster, at: usize, line: &str) -> CommandOutput {
    let mut command = cluster.client(at, &Vec::from_iter(line.split(' ')));
    command.current_dir(cluster.path("shop")).env("XDG_STATE_HOME", cluster.path("state")).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().unwrap())
}

/// Waits until a current machine of the service has this text in a file. Returns the machine's name.
fn wait_file(cluster: &Cluster, at: usize, path: &str, text: &str) -> String {
    let has_text = || {
        let service = cluster.get(at, "/v1/tenants/default/services/shop-web")?;
        let is_current = |machine: &&Value| machine["state"] == "running" && machine["leaving"] != true;
        let name = service["machines"].as_array()?.iter().find(is_current)?["name"].as_str()?.to_owned();
        (cluster.exec(at, &name, &["/bin/cat", path]).stdout == text).then_some(name)
    };
    poll::until(&format!("{path} is {text:?}"), has_text).0
}

fn volumes(cluster: &Cluster) -> String {
    run(cluster, 0, "volume list -o name").ok().stdout
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_read_only_folder_follows_versions_and_survives_its_node() {
    let mut cluster = Cluster::with_image(3, "rofold");
    write_project(&cluster, &["./site:/site:ro", "./site/css:/css:ro"], None);
    write(&cluster, "site/page", "one");
    write(&cluster, "site/old", "old");
    // A few bytes would round to no usage.
    write(&cluster, "site/css/large", &"x".repeat(1 << 20));
    write(&cluster, "site/css/main", "style");
    run(&cluster, 0, "up --dry-run").expect(0, &["would be uploaded as read-only content"]);
    run(&cluster, 0, UP).expect(0, &["directory ./site (", "is stored as image shop-site-folder-"]);
    let machine = wait_file(&cluster, 0, "/css/main", "style");
    cluster.exec(0, &machine, &["/bin/sh", "-c", "echo x > /site/new"]).expect_failure("Read-only");
    assert_eq!(volumes(&cluster), "");
    poll::until_true("the folder is billed", || {
        run(&cluster, 0, "usage -o csv").ok().stdout.contains(",shop-site(folder),disk,")
    });

    fs::rename(cluster.path("shop/site"), cluster.path("moved")).unwrap();
    run(&cluster, 0, UP).expect(2, &["does not exist on this host"]);
    fs::rename(cluster.path("moved"), cluster.path("shop/site")).unwrap();
    write(&cluster, "site/page", "one");
    run(&cluster, 0, UP).expect(0, &["shop-web unchanged"]);
    write(&cluster, "site/page", "two");
    fs::remove_file(cluster.path("shop/site/old")).unwrap();
    run(&cluster, 0, UP).expect(0, &["shop-web updated"]);
    let machine = wait_file(&cluster, 0, "/site/page", "two");
    assert_eq!(cluster.exec(0, &machine, &["/bin/ls", "/site"]).ok().stdout, "css\npage\n");

    run(&cluster, 0, "image prune --all --min-age 0s --yes").ok();
    run(&cluster, 0, &format!("{UP} --rollback")).ok();
    let machine = wait_file(&cluster, 0, "/site/old", "old");

    let lost = owner(&cluster.inspect(0, &machine).unwrap()).unwrap();
    let survivor = cluster.other_than(&[lost]);
    cluster.kill_host(lost);
    wait_file(&cluster, survivor, "/site/page", "one");
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_folder_leaves_its_volume_only_on_request_and_gets_one_when_writable() {
    let cluster = &Cluster::with_image(1, "roconv");
    write(cluster, "site/page", "one");
    write_project(cluster, &["./site:/site:ro"], Some("volume"));
    run(cluster, 0, UP).ok();
    write_project(cluster, &["./site:/site:ro"], None);
    run(cluster, 0, UP).expect(0, &["stays in volume shop-site", "x-folder: content", "shop-web unchanged"]);

    write(cluster, "site/page", "two");
    write_project(cluster, &["./site:/site:ro"], Some("content"));
    run(cluster, 0, UP).expect(0, &["smartnode volume delete shop-site"]);
    wait_file(cluster, 0, "/site/page", "two");
    poll::until_true("the old volume is unused", || {
        run(cluster, 0, "volume delete shop-site --yes");
        volumes(cluster).is_empty()
    });

    write_project(cluster, &["./site:/site"], None);
    run(cluster, 0, UP).ok();
    poll::until_true("the directory is writable", || {
        let machine = wait_file(cluster, 0, "/site/page", "two");
        cluster.exec(0, &machine, &["/bin/sh", "-c", "echo x > /site/new && echo done"]).stdout == "done\n"
    });
    assert_eq!(volumes(cluster), "shop-site\n");
}

//! Declarations, defaults and named backup targets decide how many copies volumes get and who may use which target.
#![expect(clippy::disallowed_methods, reason = "writes compose files and tokens")]

use std::fs;

use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, poll};

const VOLUMES: [&str; 3] = ["shop-data", "shop-cache-at-cache-1", "shop-scratch"];

/// Writes the compose file of the project `shop`, and returns the command that deploys it.
fn write_project(cluster: &Cluster, protect: Option<Value>) -> String {
    let service = |mount: &str| {
        json!({
            "image": IMAGE, "command": ["/bin/sh", "-c", IDLE], "volumes": [mount], "x-size": "32MiB",
            "stop_grace_period": "1s", "mem_limit": "32m",
        })
    };
    let mut project = json!({
        "name": "shop",
        "services": { "db": service("data:/data"), "cache": service("/cache"), "work": service("scratch:/scratch") },
        "volumes": { "data": { "x-size": "32MiB" }, "scratch": { "x-size": "32MiB", "x-copies": 0 } },
    });
    protect.into_iter().for_each(|protect| project["x-protect"] = protect);
    let file = cluster.path("compose.yaml");
    fs::write(&file, project.to_string()).unwrap();
    format!("up --yes --wait --stable-for 1s --file {}", file.display())
}

fn wait_counts(cluster: &Cluster, expected: [u64; 3]) {
    let count = |name: &str| cluster.get(0, &format!("/v1/tenants/default/volumes/{name}"))?["copies_wanted"].as_u64();
    poll::until_true(&format!("the volumes have the counts {expected:?}"), || VOLUMES.map(count) == expected.map(Some));
}

#[test]
#[ignore = "needs root and namespaces"]
fn volumes_get_the_default_and_the_declared_number_of_copies() {
    let mut cluster = Cluster::with_hosts(3, "declar");
    cluster.lab.host_mut(0).has_default_copies = true;
    cluster.init();
    cluster.pack_image(0);
    let up = write_project(&cluster, None);
    cluster.run(&up).ok();
    cluster.cli(0, &["exec", "shop-cache", "--", "/bin/sh", "-c", "echo warm > /cache/state"]).ok();
    wait_counts(&cluster, [0, 0, 0]);
    assert_eq!(cluster.run("alert list -o json").ok().json()["items"], json!([]));

    cluster.join_all();
    wait_counts(&cluster, [1, 1, 0]);
    let plan = cluster.run(&format!("{up} --dry-run")).ok();
    assert!(!plan.stderr.contains("would be"), "{plan:?}");

    let up = write_project(&cluster, Some(json!({ "copies": 2 })));
    cluster.run(&up).expect(0, &["protection of project shop set: copies"]);
    wait_counts(&cluster, [2, 2, 2]);
    let plan = cluster.run(&format!("{up} --dry-run")).ok();
    assert!(!plan.stderr.contains("would be"), "{plan:?}");
    assert!(cluster.run("export -p shop").ok().stdout.contains("x-protect"));
    cluster.run("volume copies shop-data 1").expect(0, &["keeps the count 2"]);

    cluster.run("down --yes -p shop").ok();
    let up = write_project(&cluster, None);
    cluster.run(&up).ok();
    assert_eq!(cluster.run("protect set shop -o json").ok().json()["declared"], json!({ "copies": 2 }));
    cluster.run("protect unset shop").ok();
    wait_counts(&cluster, [1, 1, 0]);

    let volume = cluster.get(0, "/v1/tenants/default/volumes/shop-cache-at-cache-1").unwrap();
    let primary = volume["node"].as_str().unwrap()[1..].parse::<usize>().unwrap() - 1;
    cluster.wait_synced(0, VOLUMES[1]);
    cluster.kill_host(primary);
    let survivor = cluster.other_than(&[primary]);
    poll::until_true("the anonymous volume has failed over with its data", || {
        cluster.cli_stale(survivor, &["exec", "shop-cache", "--", "/bin/cat", "/cache/state"]).stdout == "warm\n"
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn tenants_use_named_targets_within_their_roles() {
    let cluster = Cluster::with_image(1, "target");
    let (key, folder) = (cluster.path("backup.key"), cluster.path("backups"));
    fs::create_dir(&folder).unwrap();
    cluster.run(&format!("volume backups key {}", key.display())).ok();
    cluster.run("tenant create other").ok();
    let place = format!("--to {} --key {} --no-cluster-backup", folder.display(), key.display());
    cluster.run(&format!("protect target set nightly {place} --keep 3")).ok();
    cluster.run(&format!("protect target set private {place} --tenants other")).ok();
    cluster.run("protect target set nightly --every 12h").ok();
    cluster.run("protect target set nightly --every 1s").expect_failure("every");
    let as_role = |role: &str, line: &str| {
        let file = cluster.path(&format!("{role}.token"));
        if !file.exists() {
            let created = cluster.run(&format!("token create --api --tenant default --role {role} -o json")).ok();
            fs::write(&file, created.json()["token"].as_str().unwrap()).unwrap();
            fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        }
        cluster.run(&format!("--token-file {} {line}", file.display()))
    };
    let expected = json!([{
        "name": "nightly", "every_ms": 43_200_000, "keep": 3, "keep_hourly": 0, "keep_daily": 0, "keep_weekly": 0,
        "paused": false,
    }]);
    assert_eq!(as_role("member", "protect target list -o json").ok().json()["items"], expected);
    as_role("member", "protect target delete nightly").expect(4, &[]);
    as_role("admin", "protect default --cluster --copies 2").expect(4, &[]);

    let file = cluster.path("misplaced.yaml");
    let misplaced = json!({ "name": "a", "services": { "db": { "image": IMAGE, "x-protect": { "copies": 1 } } } });
    fs::write(&file, misplaced.to_string()).unwrap();
    as_role("member", &format!("up --dry-run --file {}", file.display()))
        .expect(2, &["services.db.x-protect: misplaced"]);
    let up = write_project(&cluster, Some(json!({ "backup": "private" })));
    as_role("member", &up).expect(3, &["backup target private not found"]);
    assert_eq!(cluster.run("volume list -o json").ok().json()["items"], json!([]));
    let up = write_project(&cluster, Some(json!({ "backup": "nightly" })));
    as_role("member", &up).ok();
    as_role("deployer", &up).ok();
    as_role("deployer", &write_project(&cluster, Some(json!({ "backup": "none" })))).expect(4, &[]);
    as_role("deployer", &write_project(&cluster, None)).expect(0, &["x-protect no longer sets backup"]);
    as_role("member", "protect set shop --standby-site ams").expect_failure("not linked");
    as_role("member", "protect set shop --drill-every 1d").expect_failure("needs a standby");
    as_role("member", "protect set shop-db --copies 1").expect(3, &["part of project/shop"]);

    as_role("admin", "protect default --backup nightly").ok();
    let rules = as_role("member", "protect set shop --backup none -o json").ok().json();
    assert_eq!(rules["effective"], json!({ "backup": "none" }));
    cluster.run("protect target delete nightly").expect(5, &["in use"]);
    as_role("admin", "protect default --backup inherit").ok();
    cluster.run("protect target delete nightly").ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_worker_is_backed_up_through_a_voter_and_the_cluster_follows_its_target() {
    let cluster = crate::workers::cluster_with_worker(1, "relay");
    let (key, first, second) = (cluster.path("backup.key"), cluster.path("first"), cluster.path("second"));
    cluster.run(&format!("volume backups key {}", key.display())).ok();
    for (folder, flags) in [(&first, "--keep 3"), (&second, "--keep 1")] {
        fs::create_dir(folder).unwrap();
        cluster
            .run(&format!("protect target set nightly --to {} --key {} {flags}", folder.display(), key.display()))
            .ok();
    }
    let schedule = cluster.get(0, "/v1/backup").unwrap();
    assert_eq!((&schedule["to"], &schedule["keep"]), (&json!(second), &json!(1)));

    cluster.run("volume create data --size 32MiB").ok();
    let create = ["machine", "create", "db", "--image", IMAGE, "--node", "n2", "-v", "data:/data", "--wait", "--"];
    cluster.cli(0, &[&create[..], &["/bin/sh", "-c", IDLE]].concat()).ok();
    let shell = |script: &str| cluster.cli(0, &["exec", "db", "--", "/bin/sh", "-c", script]).ok().stdout;
    let changes = std::thread::scope(|scope| {
        let set = |line: &'static str| {
            let mut command = cluster.client(0, &line.split(' ').collect::<Vec<_>>());
            scope.spawn(move || command.output().unwrap())
        };
        [set("protect set db --backup nightly"), set("protect set db --copies 0")].map(|it| it.join().unwrap())
    });
    let declared = &cluster.run("protect set db -o json").ok().json()["declared"];
    assert_eq!(*declared, json!({ "copies": 0, "backup": "nightly" }), "{changes:?}");
    for content in ["old", "older", "kept"] {
        shell(&format!("echo {content} > /data/file"));
        cluster.run("protect backup db --wait").ok();
    }
    shell("echo mistake > /data/file");
    cluster.run(&format!("protect restore db --key {} --yes", key.display())).ok();
    assert_eq!(shell("cat /data/file"), "kept\n");
}

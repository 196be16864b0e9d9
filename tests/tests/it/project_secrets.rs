//! `up` preserves rotated secrets, works without their files, and snapshots a project's data.
#![expect(clippy::disallowed_methods, reason = "writes compose files")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use serde_json::json;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, CommandOutput};

fn cli(cluster: &Cluster, line: &str) -> CommandOutput {
    let mut command = cluster.client(0, &line.split_whitespace().collect::<Vec<_>>());
    command.current_dir(cluster.path("")).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().expect("the CLI runs"))
}

#[test]
#[ignore = "needs root and namespaces"]
fn up_keeps_rotated_secrets_and_snapshots_volumes() {
    let cluster = &Cluster::with_image(1, "upsecret");
    let run = |line: &str| cli(cluster, line).ok().stdout;
    let up = |flags: &str| cli(cluster, &format!("up --wait --stable-for 0s {flags}"));
    let write = |name: &str, text: &str| fs::write(cluster.path(name), text).expect("a file");
    let secret = || run("exec db cat /run/secrets/word");
    let rotate = |value: &str| {
        write("rotated", value);
        run("secret set shop-word rotated");
    };
    let db = json!({
        "image": IMAGE, "command": ["/bin/sh", "-c", IDLE], "network_mode": "none", "secrets": ["word"],
        "volumes": ["data:/data", "wal:/wal"], "deploy": { "update_config": { "monitor": "100ms" } },
    });
    let (volumes, secrets) = (json!({ "data": {}, "wal": {} }), json!({ "word": { "file": "word" } }));
    let file = json!({ "name": "shop", "services": { "db": db }, "volumes": volumes, "secrets": secrets });
    write("compose.yaml", &file.to_string());
    write("token", &run("token create --api --role deployer --tenant default"));
    fs::set_permissions(cluster.path("token"), fs::Permissions::from_mode(0o600)).expect("a private file");

    up("").expect(2, &["secret shop-word is not stored in the cluster", "smartnode secret set shop-word"]);
    write("word", "one");
    up("--snapshot").expect(0, &["no volume data to snapshot"]);
    let restore = "smartnode snapshot restore shop-data-before-v1 --group";
    up("--snapshot").expect(0, &["of shop-data, shop-wal created", restore]);
    up("--snapshot --token-file token").expect(4, &["failed to snapshot project shop"]);
    up("--token-file token").expect(0, &["shop-db unchanged"]);
    write("word", "new");
    up("--token-file token").expect(4, &["secret"]);
    assert_eq!(secret(), "one");
    run("exec db dd count=0 of=/wal/later");

    rotate("two");
    run("projects restart");
    fs::remove_file(cluster.path("word")).expect("the secret's file");
    up("--token-file token").expect(0, &["secret shop-word keeps its stored value", "shop-db unchanged"]);
    up("--rollback=1").ok();
    run("down --yes");
    run("snapshot restore shop-data-before-v1 --group --yes --wait");
    write("word", "one");
    up("--snapshot").expect(0, &["--overwrite applies the file's older value", "of shop-data, shop-wal created"]);
    assert_eq!(secret(), "two");
    assert!(!run("exec db ls /wal").contains("later"));

    write("word", "three");
    up("--dry-run").expect(0, &["the file's value replaces that change"]);
    // This deletes the unused first version, so the file's value can no longer be compared with it.
    rotate("four");
    up("--dry-run").expect(0, &["if the file's value is newer", "stays at version 2"]);
    up("--overwrite").expect(0, &["secret shop-word updated"]);
    assert_eq!(secret(), "three");

    let mut crashing = file.clone();
    let script = "trap exit TERM; until test -e /crash; do sleep 0.2; done; exit 3";
    crashing["services"]["db"]["command"] = json!(["/bin/sh", "-c", script]);
    write("compose.yaml", &crashing.to_string());
    run("up --stable-for 1h");
    rotate("five");
    run("projects restart");
    // The machine may exit before this command returns.
    cluster.exec(0, "shop-db", &["/bin/sh", "-c", ": > /crash"]);
    smartnode_tests::poll::until_true("the version is reverted", || run("projects shop").contains("last error"));
    assert_eq!(secret(), "five");
}

#[test]
#[ignore = "needs root and namespaces"]
fn start_does_not_repeat_a_migration_on_restored_data() {
    let cluster = &Cluster::with_image(1, "uprestore");
    let run = |line: &str| cli(cluster, line).ok().stdout;
    let service = |script: &str| json!({ "image": IMAGE, "command": ["/bin/sh", "-c", script], "network_mode": "none", "volumes": ["data:/data"] });
    for script in ["echo rows > /data/table", ": > /data/table"] {
        let mut services = json!({ "db": service(IDLE), "migrate": service(script) });
        services["migrate"]["x-one-shot"] = true.into();
        let file = json!({ "name": "shop", "services": services, "volumes": { "data": {} } });
        fs::write(cluster.path("compose.yaml"), file.to_string()).expect("a file");
        run("up --wait --stable-for 0s --snapshot");
    }
    run("projects stop");
    run("snapshot restore shop-data-before-v2 --group --yes --wait");
    cli(cluster, "projects start").expect(5, &["restored to before version 2", "up -p shop --rollback"]);
    run("up -p shop --rollback --wait --stable-for 0s");
    run("projects stop");
    run("projects start");
    assert_eq!(run("exec db cat /data/table"), "rows\n");
}

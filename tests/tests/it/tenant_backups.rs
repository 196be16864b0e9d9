//! Tenants create and restore backups in a target that they share.
#![expect(clippy::disallowed_methods, reason = "creates and replaces the backup target")]

use std::fs;

use smartnode_tests::machines::IDLE;
use smartnode_tests::tenants::Tenant;
use smartnode_tests::{Cluster, poll};

#[test]
#[ignore = "needs root and namespaces"]
fn tenants_restore_only_their_own_group_backups() {
    let cluster = Cluster::new(1, "ownbak");
    let [target, key] = ["target", "key"].map(|name| cluster.path(name).display().to_string());
    fs::create_dir(&target).unwrap();
    cluster.run_ok(&format!("volume backups key {key}"));
    let last_backup =
        |tenant: &Tenant| tenant.cli("volume inspect data -o json").ok().json()["backups"]["last_ms"].as_u64();
    let write = |tenant: &Tenant, text: &str| {
        tenant.cli_with_script("exec db", &format!("echo {text} >/data/f; echo {text} >/wal/f")).ok();
    };
    let [a, b] = ["a", "b"].map(|name| {
        let tenant = Tenant::create(&cluster, name, "");
        tenant.cli("volume create data --size 32m").ok();
        tenant.cli("volume create wal --size 32m").ok();
        tenant.create_machine("db", "-v data:/data -v wal:/wal --wait", IDLE).ok();
        write(&tenant, name);
        cluster.run_ok(&format!("volume backup data --tenant {name} --to {target} --key {key} --every 1d --group"));
        poll::until("the first scheduled backup completes", || last_backup(&tenant));
        tenant
    });
    let scheduled = last_backup(&a);
    a.cli("volume backup data").ok();
    assert!(last_backup(&a) > scheduled);

    let [of_a, of_b] = [&a, &b].map(|tenant| tenant.cli("volume list-backups data -o name").ok().stdout);
    assert_eq!((of_a.lines().count(), of_b.lines().count()), (2, 1));
    let restore = format!("volume restore-backup data {} --key {key} --yes", of_a.lines().last().unwrap());
    b.cli(&format!("{restore} --to old")).expect(3, &["does not exist"]);
    let created = a.cli(&format!("{restore} --to old")).ok();
    assert!(format!("{}{}", created.stdout, created.stderr).contains("old-wal"), "{created:?}");

    write(&a, "newer");
    a.cli(&restore).expect(5, &["is used by machine db"]);
    a.cli("machine stop db --wait").ok();
    a.cli(&restore).ok();
    a.cli("machine start db --wait").ok();
    assert_eq!(a.cli("exec db cat /data/f /wal/f").ok().stdout, "a\na\n");

    // A disk that is not mounted looks like an empty target.
    fs::remove_dir_all(&target).unwrap();
    fs::create_dir(&target).unwrap();
    a.cli("volume list-backups data").expect(5, &["are missing"]);
    a.cli("volume backup data").expect(5, &["are missing"]);
}

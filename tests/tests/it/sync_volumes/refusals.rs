//! Requests that a cluster cannot serve synchronously.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use smartnode_tests::machines::IMAGE;
use smartnode_tests::{Cluster, smartnode};

use super::{volume, waived_hosts};

const CREATE: &str = "volume create data --size 16MiB --copies 1 --replication sync";

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn volume_needs_a_second_node_a_copy_and_one_mode_in_its_group() {
    let mut cluster = waived_hosts(2, "syncno");
    cluster.init();
    cluster.run(CREATE).expect_failure("node");
    cluster.join_all();
    cluster.pack_image(0);
    cluster.run("volume create data --copies 0 --replication strict").expect_failure("at least one copy");
    assert!(cluster.get(0, "/v1/tenants/default/volumes/data").is_none());

    cluster.run_ok(CREATE);
    cluster.run("volume copies data 0").expect_failure("at least one copy");
    cluster.run_ok("volume create other --size 16MiB --copies 1");
    let create = format!("machine create db --image {IMAGE} --volume data:/data --volume other:/other -- /bin/sh");
    cluster.run(&create).expect_failure("volume data is synchronous and volume other is not");

    let create = format!("machine create app --image {IMAGE} --disk 64MiB --volume data:/data -- /bin/sh");
    cluster.run_ok(&create);
    let disk = volume(&cluster, 0, "app-disk");
    assert!(disk["replication"] == "sync" && disk["copies_wanted"] == 1, "{disk}");
    cluster.run_ok("machine delete app --yes --wait");

    cluster.run_ok("volume copies data 0 --replication async");
    assert!(volume(&cluster, 0, "data")["replication"].is_null());
}

#[test]
#[ignore = "needs root, namespaces and FUSE"]
fn missing_capability_is_reported_without_a_waiver() {
    let mut cluster = Cluster::with_hosts(2, "synccp");
    let (wrapper, binary) = (cluster.path("restricted"), smartnode());
    let flags = "--bounding-set -sys_resource --inh-caps -sys_resource";
    let command = format!("exec setpriv {flags} '{}' \"$@\"", binary.display());
    fs::write(&wrapper, format!("#!/bin/sh\nunset SMARTNODE_UNPROTECTED_SYNC_VOLUMES\n{command}\n")).unwrap();
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    for at in 0..2 {
        cluster.lab.host_mut(at).binary = wrapper.clone();
    }
    cluster.form();
    cluster.run(CREATE).expect_failure("CAP_SYS_RESOURCE");
    cluster.run_ok("volume create data --size 16MiB --copies 1");
    cluster.run("volume copies data 1 --replication sync").expect_failure("CAP_SYS_RESOURCE");
}

//! Deployments as a CI pipeline makes them: hundreds of new tags, and services that take minutes to become healthy.

use std::time::Duration;

use serde_json::json;
use smartnode_tests::machines::IMAGE;
use smartnode_tests::{Cluster, CommandOutput, poll};

use crate::image_retention::{LAYER_BYTES, push_tag, start_registry, tags, write_project};

/// The current image, five rollback versions and five unused images.
const RETAINED: usize = 11;
const GC_TIMEOUT: Duration = Duration::from_secs(180);

/// The size of the larger of the two nodes' image stores. `options` are for `du`.
fn store_bytes(cluster: &Cluster, options: &[&str]) -> u64 {
    let bytes_on = |at: usize| -> u64 {
        let store = cluster.lab.host(at).data_dir.join("images").display().to_string();
        let arguments = [options, &["-sB1", store.as_str()]].concat();
        cluster.run_on(at, "du", &arguments).stdout.split('\t').next().unwrap().parse().unwrap()
    };
    bytes_on(0).max(bytes_on(1))
}

#[test]
#[ignore = "needs root and namespaces"]
fn three_hundred_deployments_use_a_fixed_amount_of_disk() {
    let cluster = &Cluster::new(2, "tags");
    let registry = start_registry(cluster);
    let first = push_tag(cluster, &registry, 0);
    let flags = "--update-monitor 0s --update-drain 0s --stop-signal KILL --wait";
    cluster.run_ok(&format!("service create web --image {first} {flags} -- /bin/sleep 9999"));
    let image_bytes = cluster.run_ok(&format!("image inspect {first} -o json")).json()["size_bytes"].as_u64().unwrap();
    // Every retained image may still be unpacked. The rest allows for the base image and for directories.
    let limit = (RETAINED as u64 + 6) * (image_bytes + LAYER_BYTES);
    // That limit could hide leaked layers, which are small, so the store is also measured without unpacked files.
    let (total, packed) = (|| store_bytes(cluster, &[]), || store_bytes(cluster, &["--exclude=rootfs"]));
    let packed_limit = packed() + 3 * RETAINED as u64 * LAYER_BYTES;
    for tag in 1..=300 {
        cluster.run_ok(&format!("service update web --image {} --wait", push_tag(cluster, &registry, tag)));
        if tag % 150 == 0 {
            let usage = || format!("{} of {limit} bytes, {} of {packed_limit} packed", total(), packed());
            eprintln!("after {tag} deployments: {}", usage());
            let is_collected = || tags(cluster).len() == RETAINED && total() <= limit && packed() <= packed_limit;
            let failure = || format!("tags {:?} use {}", tags(cluster), usage());
            poll::until_every(Duration::from_secs(1), GC_TIMEOUT, || is_collected().then_some(()), failure);
            eprintln!("after garbage collection: {}", usage());
        }
    }
    drop(registry);
    cluster.run_ok("service rollback web --wait");
}

#[test]
#[ignore = "needs root and namespaces"]
fn up_waits_for_a_health_check_that_passes_after_the_default_timeout() {
    let cluster = &Cluster::with_image(1, "slow");
    let check = json!({ "test": ["CMD", "/bin/ls", "/ready"], "interval": "1s", "start_period": "5m" });
    let services = json!({
        "db": { "image": IMAGE, "command": ["/bin/sh", "-c", "sleep 75; : > /ready; sleep 999"], "healthcheck": check },
        "web": { "image": IMAGE, "command": ["/bin/sleep", "999"], "depends_on": { "db": { "condition": "service_healthy" } } },
    });
    let file = write_project(cluster, services);
    cluster.cli(0, &["up", "-f", &file, "--timeout", "2s"]).expect(6, &["timed out"]);
    // `Cluster::cli` would add a timeout.
    let output = cluster.lab.client(0, &["up", "-f", &file]).output().unwrap();
    CommandOutput::from_output(&output).expect(0, &["service shop-web created"]);
}

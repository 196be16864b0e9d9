//! Helpers that query and poll nodes during measurements. They use the admin socket, since a CLI process for each
//! request would distort the result.

use std::time::{Duration, Instant};

use serde_json::Value;
use smartnode_tests::machines::owner;
use smartnode_tests::{Cluster, http, poll};

/// Interval at which a measured condition is checked.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum time to wait for a condition.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn ms_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}

/// Waits for a condition, and checks it every 2 ms.
pub(crate) fn until<T>(what: &str, condition: impl FnMut() -> Option<T>) -> T {
    poll::until_every(POLL_INTERVAL, WAIT_TIMEOUT, condition, || what.to_owned()).0
}

/// All nodes as listed by node `at`, or `None` if it does not respond.
pub(crate) fn list_nodes(cluster: &Cluster, at: usize) -> Option<Vec<Value>> {
    let text = http::get(&cluster.lab.host(at).admin_socket(), "/v1/nodes")?;
    let list: Value = serde_json::from_str(&text).ok()?;
    list["items"].as_array().cloned()
}

/// Whether `observer` reports this liveness for `target`.
pub(crate) fn reports_liveness(cluster: &Cluster, observer: usize, target: usize, liveness: &str) -> bool {
    let name = format!("n{}", target + 1);
    let matches = |node: &Value| node["name"] == *name && node["liveness"] == liveness;
    list_nodes(cluster, observer).is_some_and(|nodes| nodes.iter().any(matches))
}

/// Waits until all `observers` report this liveness for `target`.
pub(crate) fn until_all_report(cluster: &Cluster, observers: &[usize], target: usize, liveness: &str) {
    for at in observers {
        until(&format!("n{} reports n{} as {liveness}", at + 1, target + 1), || {
            reports_liveness(cluster, *at, target, liveness).then_some(())
        });
    }
}

/// Whether `target` accepts machines: its `/readyz` succeeds, and `observer` reports it alive with free capacity.
pub(crate) fn is_schedulable(cluster: &Cluster, observer: usize, target: usize) -> bool {
    let name = format!("n{}", target + 1);
    let matches = |node: &Value| {
        let free = node["free"]["memory_bytes"].as_u64().unwrap_or_default();
        node["name"] == *name && node["liveness"] == "alive" && free > 0
    };
    http::get(&cluster.lab.host(target).admin_socket(), "/readyz").is_some()
        && list_nodes(cluster, observer).is_some_and(|nodes| nodes.iter().any(matches))
}

/// The index of a machine's node. The read is linearizable, because `observer` may have just restarted.
pub(crate) fn current_owner(cluster: &Cluster, observer: usize, machine: &str) -> usize {
    let path = format!("/v1/tenants/default/machines/{machine}?consistency=linearizable");
    until(&format!("{machine} has a node"), || owner(&cluster.get(observer, &path)?))
}

/// Waits until every node has a copy of the image.
pub(crate) fn until_image_everywhere(cluster: &Cluster) {
    for at in 0..cluster.lab.hosts().len() {
        until("every node has the image", || {
            let nodes = list_nodes(cluster, at)?;
            nodes.iter().all(|node| node["gossip"]["images"].as_u64() > Some(0)).then_some(())
        });
    }
}

//! Gossips the state and the resources of this node.

use std::task::Poll;
use std::time::Duration;

use fabric::gossip::Supplement;
use fabric::model::{Capacity, HostFacts, MachineState, NodeState};
use smartnode_machines::hosting::Hosting;
use smartnode_member::cluster::{Cluster, GOSSIPED_IMAGES_MAX, pause};
use smartnode_member::status_details;
use smartnode_runtime::Observed;
use smartnode_storage::space::usable_bytes;
use smartnode_tend::alerts::local::{self, DowntimeTracker};

/// Interval for checking the node's state. Changes are gossiped immediately.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Changes in load alone are gossiped only after this many polls, since each update costs every node in the cell a
/// signature check.
const USAGE_POLLS: u32 = 10;

/// Gossips this node's state.
pub async fn run(cluster: Cluster, hosting: Hosting) {
    let (mut last, mut polls, mut pressure) = (None, 0, None);
    let mut downtime = DowntimeTracker::default();
    loop {
        let observed = hosting.runtime.list().await.unwrap_or_default();
        local::check(&cluster, &hosting, &observed, &mut downtime);
        let current = node_state(&cluster, &hosting, &observed);
        polls += 1;
        if polls >= USAGE_POLLS || last.as_ref().is_none_or(|last| !eq_ignoring_usage(last, &current)) {
            cluster.gossip.publish(current.clone());
            (last, polls, pressure) = (Some(current), 0, hosting.host.pressure());
        }
        cluster.gossip.publish_supplement(Supplement {
            unready: status_details::unready(&observed),
            pressure,
            condition: local::gossiped_condition(&cluster, &hosting),
            host: facts(&cluster, &hosting),
        });
        if !pause(&cluster, POLL_INTERVAL).await {
            return;
        }
    }
}

/// The facts of this host, once all nodes can read them.
fn facts(cluster: &Cluster, hosting: &Hosting) -> HostFacts {
    if cluster.ledger.read(|state| state.settings.feature_level < local::ALERTS_LEVEL) {
        return HostFacts::default();
    }
    let (kernel, is_reboot_due) = hosting.host.kernel();
    let hypervisor = if let Poll::Ready(found) = hosting.host.hypervisor() { found } else { None };
    HostFacts { kernel, is_reboot_due, nat: cluster.advertise.nat(), hypervisor }
}

/// Whether two states differ only in constantly changing values: host load and ledger index.
fn eq_ignoring_usage(last: &NodeState, current: &NodeState) -> bool {
    let mut free = current.free;
    if (last.free.disk_bytes == 0) == (free.disk_bytes == 0) {
        free.disk_bytes = last.free.disk_bytes;
    }
    let steady = NodeState {
        free,
        memory_available_bytes: last.memory_available_bytes,
        load_millis: last.load_millis,
        applied: last.applied,
        ..current.clone()
    };
    steady == *last
}

fn node_state(cluster: &Cluster, hosting: &Hosting, observed: &[Observed]) -> NodeState {
    let ledger = cluster.ledger.status();
    let usage = hosting.host.usage();
    let mut machines = [0; 4];
    for machine in observed {
        let at = match machine.status.state {
            MachineState::Running | MachineState::Preparing => 0,
            MachineState::Frozen => 1,
            MachineState::Failed | MachineState::Restarting => 3,
            _ => 2,
        };
        machines[at] += 1;
    }
    let mut images = hosting.images.held();
    images.truncate(GOSSIPED_IMAGES_MAX);
    let mut free: Capacity = cluster.ledger.read(|state| state.free_capacity(cluster.me));
    // The free disk space is for images. Zero means that the node starts no machines.
    free.disk_bytes = match hosting.host.disk() {
        _ if hosting.disk_space.borrow().full => 0,
        Some(disk) => usable_bytes(disk).max(1),
        None => free.disk_bytes,
    };
    let tombstones = cluster.trust.read().expect("no holder of this lock panics").digest();
    NodeState {
        node: cluster.me,
        sequence: 0, // gossip numbers its statements
        address: cluster.advertise.for_gossip(),
        host_addresses: hosting.host.addresses(),
        version: cluster.version.to_owned(),
        capacity: hosting.offered,
        free,
        memory_available_bytes: usage.memory_available_bytes,
        load_millis: usage.load_millis,
        machines,
        images,
        raft: ledger.role,
        leader: ledger.leader,
        applied: (ledger.epoch, ledger.applied),
        tombstones,
    }
}

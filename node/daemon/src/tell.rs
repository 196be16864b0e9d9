//! Gossips the state and the resources of this node.

use std::task::Poll;
use std::time::Duration;

use fabric::gossip::Supplement;
use fabric::model::{Capacity, HostFacts, MachineState, NodeState};
use smartnode_machines::hosting::Hosting;
use smartnode_member::cluster::{Cluster, IMAGES_TOLD_MAX, pause};
use smartnode_member::details;
use smartnode_runtime::Observed;
use smartnode_storage::space::to_spare;
use smartnode_tend::troubles::own::{self, NotUp};

/// Pause between two looks at the node's state. Changes are gossiped at once.
const TELL: Duration = Duration::from_secs(1);
/// Changes of the host's load alone are gossiped only after this many looks, since each statement costs every node of
/// the cell a signature check.
const TELL_USAGE: u32 = 10;

/// Gossips this node's state.
pub async fn tell(cluster: Cluster, hosting: Hosting) {
    let (mut told, mut looks, mut pressure) = (None, 0, None);
    let mut not_up = NotUp::default();
    loop {
        let observed = hosting.runtime.list().await.unwrap_or_default();
        own::look(&cluster, &hosting, &observed, &mut not_up);
        let now = statement(&cluster, &hosting, &observed);
        looks += 1;
        if looks >= TELL_USAGE || told.as_ref().is_none_or(|told| !same_but_for_usage(told, &now)) {
            cluster.gossip.publish(now.clone());
            (told, looks, pressure) = (Some(now), 0, hosting.host.pressure());
        }
        cluster.gossip.publish_supplement(Supplement {
            unready: details::unready(&observed),
            pressure,
            ailing: own::told(&cluster, &hosting),
            host: facts(&cluster, &hosting),
        });
        if !pause(&cluster, TELL).await {
            return;
        }
    }
}

/// The facts of this host, once all nodes can read them.
fn facts(cluster: &Cluster, hosting: &Hosting) -> HostFacts {
    if cluster.ledger.read(|state| state.settings.feature_level < own::TOLD_AT) {
        return HostFacts::default();
    }
    let (kernel, is_reboot_due) = hosting.host.kernel();
    let hypervisor = if let Poll::Ready(found) = hosting.host.hypervisor() { found } else { None };
    HostFacts { kernel, is_reboot_due, hidden: cluster.advertise.hidden(), hypervisor }
}

/// Whether two statements differ only in values that change all the time: the load of the host, and the index of its ledger.
fn same_but_for_usage(told: &NodeState, now: &NodeState) -> bool {
    let mut free = now.free;
    if (told.free.disk_bytes == 0) == (free.disk_bytes == 0) {
        free.disk_bytes = told.free.disk_bytes;
    }
    let steady = NodeState {
        free,
        memory_available_bytes: told.memory_available_bytes,
        load_millis: told.load_millis,
        applied: told.applied,
        ..now.clone()
    };
    steady == *told
}

fn statement(cluster: &Cluster, hosting: &Hosting, observed: &[Observed]) -> NodeState {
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
    images.truncate(IMAGES_TOLD_MAX);
    let mut free: Capacity = cluster.ledger.read(|state| state.free(cluster.me));
    // The free disk space is for images. Zero means that the node starts no machines.
    free.disk_bytes = match hosting.host.disk() {
        _ if hosting.room.borrow().full => 0,
        Some(disk) => to_spare(disk).max(1),
        None => free.disk_bytes,
    };
    let tombstones = cluster.trust.read().expect("no holder of this lock panics").digest();
    NodeState {
        node: cluster.me,
        sequence: 0, // gossip numbers its statements
        address: cluster.advertise.told(),
        host_addresses: hosting.host.addresses(),
        version: cluster.version.to_owned(),
        capacity: hosting.offered,
        free,
        memory_available_bytes: usage.memory_available_bytes,
        load_millis: usage.load_millis,
        machines,
        images,
        raft: ledger.part,
        leader: ledger.leader,
        applied: (ledger.epoch, ledger.applied),
        tombstones,
    }
}

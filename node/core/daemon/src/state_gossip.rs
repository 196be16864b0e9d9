//! Gossips the state and the resources of this node.

mod usage;

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use fabric::Supplement;
use fabric::model::{Capacity, HostFacts, MachineState, NodeState};
use smartnode_agent::Agent;
use smartnode_cluster::{Cluster, GOSSIPED_IMAGES_MAX, sleep_or_shutdown, unready_machines};
use smartnode_data_io::space::usable_bytes;
use smartnode_runtime::ObservedMachine;
use smartnode_telemetry::{DowntimeTracker, Telemetry};

use self::usage::{POLLS_PER_SAMPLE, Sample};

/// Interval for checking the node's state. Changes are gossiped immediately.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Gossips this node's state.
pub(crate) async fn run(agent: Arc<Agent>, telemetry: Arc<Telemetry>) {
    let cluster = agent.cluster();
    let (mut last, mut polls, mut gossiped) = (None, 0_usize, Sample::default());
    let mut downtime = DowntimeTracker::default();
    loop {
        let observed = agent.machine_states().list().await.unwrap_or_default();
        telemetry.check_local(&observed, &mut downtime);
        let mut current = node_state(cluster, &agent, &observed);
        polls += 1;
        let has_changed = last.as_ref().is_none_or(|last| !eq_ignoring_usage(last, &current));
        if has_changed || polls.is_multiple_of(POLLS_PER_SAMPLE) {
            let usage = agent.host().usage();
            (current.memory_available_bytes, current.load_millis) = (usage.memory_available_bytes, usage.load_millis);
            let sample = Sample::new(&current, agent.host().pressure());
            if has_changed || sample.is_due(&gossiped, polls, cluster.gossip().states().len()) {
                cluster.gossip().publish(current.clone());
                (last, polls, gossiped) = (Some(current), 0, sample);
            }
        }
        cluster.gossip().publish_supplement(Supplement {
            unready: unready_machines(&observed),
            pressure: gossiped.pressure,
            condition: telemetry.gossiped_condition(),
            host: host_facts(cluster, &agent),
        });
        if !sleep_or_shutdown(cluster, POLL_INTERVAL).await {
            return;
        }
    }
}

fn host_facts(cluster: &Cluster, agent: &Agent) -> HostFacts {
    let (kernel, is_reboot_due) = agent.host().kernel_status();
    let hypervisor = if let Poll::Ready(found) = agent.host().hypervisor() { found } else { None };
    HostFacts { kernel, is_reboot_due, nat: cluster.advertise().nat(), hypervisor }
}

/// Whether two states differ only in constantly changing values: host load and ledger index. The leader is also ignored:
/// it announces its own role, and an election must not make every node publish at once.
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
        leader: last.leader,
        ..current.clone()
    };
    steady == *last
}

/// The node's state without its memory usage and load, which are read less often.
fn node_state(cluster: &Cluster, agent: &Agent, observed: &[ObservedMachine]) -> NodeState {
    let ledger = cluster.ledger().status();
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
    let mut images = agent.images().store().local_images();
    images.truncate(GOSSIPED_IMAGES_MAX);
    let mut free: Capacity = cluster.ledger().read(|state| state.free_capacity(cluster.me()));
    // Gossip the disk space that is usable for images. Zero is reserved to signal a full disk, on which no machine
    // starts.
    free.disk_bytes = match agent.host().disk() {
        _ if agent.disk_space().full => 0,
        Some(disk) => usable_bytes(disk).max(1),
        None => free.disk_bytes,
    };
    let tombstones = cluster.trust().read().tombstones_digest();
    NodeState {
        node: cluster.me(),
        sequence: 0, // gossip numbers its statements
        address: cluster.advertise().for_gossip(),
        host_addresses: agent.host().addresses(),
        version: cluster.version().to_owned(),
        capacity: agent.offered_capacity(),
        free,
        memory_available_bytes: 0,
        load_millis: 0,
        machine_counts: machines,
        images,
        raft_role: ledger.role,
        leader: ledger.leader,
        applied: (ledger.epoch, ledger.applied),
        tombstones_digest: tombstones,
    }
}

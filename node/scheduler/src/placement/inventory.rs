//! The scheduler's input: this node's view of all nodes, from the ledger, membership and gossip.

use fabric::membership::State as MemberState;
use fabric::model::{MachineRecord, NodeRecord, NodeState};
use raft_store::limits::feature_level_of;
use raft_store::state::{Ineligible, Purpose, State};
use smartnode_cluster::{Cluster, GOSSIPED_IMAGES_MAX, reports_disk_full, reports_unreachable};

use super::constraints::Requirements;
use super::{Candidate, ImageFit, Inventory, Unschedulable, count_zone_siblings};

/// Whether a machine's image fits on a node, according to the node's gossip.
pub fn image_fit(state: &State, reported: &NodeState, machine: &MachineRecord) -> ImageFit {
    let image = state.images.get(&(machine.tenant.clone(), machine.spec.image.clone()));
    let Some(image) = image.filter(|image| image.digest == machine.image) else { return ImageFit::Enough };
    // A full image list may be truncated, so the node may have the image without listing it. A free space of 0 means
    // either full or unknown, so no estimate is made for it.
    let may_have = reported.images.contains(&machine.image) || reported.images.len() >= GOSSIPED_IMAGES_MAX;
    match reported.free.disk_bytes {
        spare if spare > 0 && !may_have => ImageFit::estimate(image.size_bytes, spare),
        _ => ImageFit::Enough,
    }
}

/// Builds the scheduling candidates for `machine`, one per node.
pub fn inventory(cluster: &Cluster, machine: &MachineRecord) -> Inventory {
    let (members, gossiped) = (cluster.membership().members(), cluster.gossip_states());
    let (members, supplements) = (members.borrow(), cluster.gossip().supplements());
    let (service, now_ms) = (machine.spec.service(), cluster.ledger().confirmed_time().as_millis() as u64);
    cluster.ledger().read(|state| {
        let (required_level, copy_nodes) = (state.settings.feature_level, state.nodes_with_copies(machine));
        let group =
            if machine.placement.is_some() { state.migration_group(machine) } else { state.scheduling_group(machine) };
        let requirements = Requirements::new(state, group.machines());
        let candidate = |record: &NodeRecord| {
            let alive =
                record.id == cluster.me() || members.get(&record.id).is_some_and(|m| m.state == MemberState::Alive);
            let gossip = gossiped.get(&record.id);
            let eligibility = state.check_eligibility(record.id, &machine.tenant, Purpose::Placement { now_ms });
            let sibling = |other: &&MachineRecord| {
                other.id != machine.id
                    && other.tenant == machine.tenant
                    && service.is_some()
                    && other.spec.service() == service
            };
            Candidate {
                id: record.id,
                name: record.name.clone(),
                zone: record.zone.clone(),
                mismatch: requirements.mismatch(record.id, gossip.map(|reported| &**reported)),
                missed_preferences: requirements.missed_preferences(record.id),
                capacity: record.capacity,
                free: state.free_capacity(record.id),
                alive,
                disk_full: gossip.is_some_and(|reported| reports_disk_full(reported)),
                // The scheduler reports missing capacity separately.
                unschedulable: match eligibility {
                    Err(Ineligible::Cordoned) if state.is_witness(record.id) => Some(Unschedulable::Witness),
                    Err(reason) if reason != Ineligible::NoCapacity => Some(Unschedulable::Ineligible(reason)),
                    _ => gossip.filter(|reported| reports_unreachable(reported)).map(|_| Unschedulable::NoInbound),
                },
                outdated: gossip
                    .and_then(|reported| feature_level_of(&reported.version))
                    .is_some_and(|level| level < required_level),
                has_image: gossip.is_some_and(|reported| reported.images.contains(&machine.image)),
                image_fit: gossip.map_or(ImageFit::Enough, |reported| image_fit(state, reported, machine)),
                failure_rank: machine.spec.options.history.failure_recency(record.id),
                has_copies: copy_nodes.contains(&record.id),
                hypervisor: supplements.host(record.id).and_then(|host| host.hypervisor.clone()),
                load_millis: gossip.map_or(0, |reported| reported.load_millis),
                pressure: supplements.pressure(record.id).unwrap_or_default(),
                available_bytes: gossip.map(|reported| reported.memory_available_bytes).filter(|bytes| *bytes > 0),
                siblings: state.machines_on(record.id).filter(sibling).count() as u32,
                zone_siblings: 0,
            }
        };
        let mut inventory = state.nodes.values().map(|record| (record.id, candidate(record))).collect();
        count_zone_siblings(&mut inventory);
        inventory
    })
}

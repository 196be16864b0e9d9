//! Chooses the nodes that should have copies of a volume.
//!
//! A machine can fail over only to a node that has all its volumes, plus the volumes of any machine that it shares a
//! volume with. Volumes that are used together, directly or transitively, therefore share one node ranking. A volume
//! that needs N copies uses the top N nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{MachineRecord, RaftRole, Role, VolumeRecord};
use fabric::{Code, MemberState::Alive, NodeId, Refusal, RpcKind, VolumeId, records, wire};
use raft_store::limits::feature_level_of;
use raft_store::state::{Purpose, State};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Cluster, has_planned_absence, reports_disk_full, reports_unreachable};
use smartnode_scheduler::image_fit;

use crate::copy_lag::lag_tolerance_ms;

/// Requests the nodes for a volume's copies from a voter, since workers have no records of other nodes.
pub(crate) const HOLDERS: RpcKind = 348;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct HoldersRequestV2 {
    pub volume: VolumeId,
    /// Nodes on which a copy of any volume in the group lags.
    pub unfit: Vec<NodeId>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct HoldersResponseV1 {
    pub nodes: Vec<NodeId>,
}

records!(HoldersRequestV2 = (490, 2), HoldersResponseV1 = (491, 1));

/// Maximum size of a group of volumes that are used together.
const GROUP_MAX: usize = 256;

/// How useful a copy on a node would be, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suitability {
    /// The volume's machines can fail over to the node.
    Failover,
    /// The node is in the tenant's pool, but is cordoned, is too small, lacks a hypervisor, or misses a constraint
    /// of the machines or of their other volumes.
    Restricted,
    /// The node is shared and the tenant has dedicated nodes. The copy only preserves the data.
    Fallback,
    /// The node is dedicated to another tenant, misses a constraint of the volume, or cannot run the machines' images.
    /// An existing copy stays only until it can be replaced.
    Forbidden,
}

/// A node that could have a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CopyCandidate {
    pub id: NodeId,
    /// Failure domain.
    pub zone: String,
    /// Whether a failover could use the copy.
    pub suitability: Suitability,
    /// Number of the volumes' preferred constraints that the node does not meet.
    pub missed_preferences: usize,
    /// The node can take neither a new copy nor a failover: its disk is nearly full, it accepts no connections, or it
    /// is older than the cluster's feature level.
    pub unusable: bool,
    /// A copy on this node has recently lagged or been corrupted.
    pub unfit: bool,
    /// The node may lack disk space for the images of the volume's machines.
    pub low_on_space: bool,
    /// The node was the volume's previous primary, so little has to be sent.
    pub was_primary: bool,
}

/// Chooses the copy nodes for `volumes[0]`. The other `volumes` are those used together with it.
///
/// Nodes are ranked by these criteria, in order:
/// - not unusable, unfit or forbidden (such a node keeps its copies only if there is no alternative)
/// - best [`Suitability`], so that a copy that no failover could use moves to an eligible node
/// - most preferred constraints met
/// - most of the group's data already copied there, so that copies stay in place and together
/// - enough disk space for the machines' images
/// - fewest copies in the same zone
/// - the previous primary, whose copy completes soonest
/// - a per-group hash, which spreads copies evenly
pub(crate) fn choose_nodes(volumes: &[VolumeRecord], mut candidates: Vec<CopyCandidate>) -> Vec<NodeId> {
    let Some((volume, primary)) = volumes.first().and_then(|volume| Some((volume, volume.primary?))) else {
        return Vec::new();
    };
    let group = volumes.iter().map(|volume| volume.id).min().unwrap_or(volume.id);
    let copied_bytes = |candidate: &CopyCandidate| -> u64 {
        // A synchronous copy counts twice while it is in sync.
        let count = |volume: &VolumeRecord| volume.copy_nodes().filter(|node| *node == candidate.id).count() as u64;
        volumes.iter().map(|volume| volume.size_bytes * count(volume)).sum()
    };
    let is_poor = |candidate: &CopyCandidate| {
        candidate.unusable || candidate.unfit || candidate.suitability == Suitability::Forbidden
    };
    let mut zones: Vec<String> = candidates
        .iter()
        .filter(|candidate| candidate.id == primary.node)
        .map(|candidate| candidate.zone.clone())
        .collect();
    candidates.retain(|candidate| candidate.id != primary.node && (copied_bytes(candidate) > 0 || !is_poor(candidate)));
    let mut chosen = Vec::new();
    while chosen.len() < volume.desired_copies as usize {
        let rank = |candidate: &CopyCandidate| {
            let in_zone = zones.iter().filter(|zone| **zone == candidate.zone).count();
            let order = *blake3::Hasher::new().update(&group.0).update(&candidate.id.0).finalize().as_bytes();
            (
                is_poor(candidate),
                candidate.suitability,
                candidate.missed_preferences,
                Reverse(copied_bytes(candidate)),
                candidate.low_on_space,
                in_zone,
                !candidate.was_primary,
                order,
            )
        };
        let best = candidates.iter().enumerate().min_by_key(|(_, candidate)| rank(candidate)).map(|(at, _)| at);
        let Some(candidate) = best.map(|at| candidates.swap_remove(at)) else { break };
        zones.push(candidate.zone);
        chosen.push(candidate.id);
    }
    chosen
}

/// The nodes to sync to: the `chosen` nodes and, until enough of them have a complete copy, the other nodes that have a
/// copy. Of those, `unfit` nodes are skipped only if there are enough replacements.
pub(crate) fn sync_targets(volume: &VolumeRecord, chosen: &[NodeId], unfit: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let has_copy = |node: &NodeId| volume.copies.iter().any(|copy| copy.node == *node);
    let are_enough = chosen.len() >= volume.desired_copies as usize;
    let are_complete = are_enough && chosen.iter().all(has_copy);
    let others = volume.copies.iter().map(|copy| copy.node);
    let others = others.filter(|node| !(are_complete || chosen.contains(node) || (are_enough && unfit.contains(node))));
    chosen.iter().copied().chain(others).collect()
}

/// A volume, followed by the replicated volumes that are used with it, directly or transitively. External volumes such
/// as NFS exports do not link volumes, since machines on different nodes can share them.
pub(crate) fn volume_group(state: &State, volume: &VolumeRecord) -> Vec<VolumeRecord> {
    let mut group = vec![volume];
    let mut at = 0;
    while let Some(next) = group.get(at).copied().filter(|_| group.len() < GROUP_MAX) {
        let mounts = state.users_of(next).into_iter().flat_map(|user| state.mounts_of(user));
        for other in mounts.map(|(_, other)| other).chain(state.former_peers(next)) {
            if other.options.outside.is_none() && !group.iter().any(|member| member.id == other.id) {
                group.push(other);
            }
        }
        at += 1;
    }
    let others = group[1..].iter().filter(|other| other.desired_copies > 0);
    std::iter::once(volume).chain(others.copied()).cloned().collect()
}

/// The nodes that should have copies of a volume. `unfit` are those where a copy lags.
///
/// # Errors
/// Fails on a worker or spare if no voter responds.
pub(crate) async fn select_nodes(
    cluster: &Cluster,
    volume: &VolumeRecord,
    unfit: BTreeSet<NodeId>,
) -> Result<Vec<NodeId>, Refusal> {
    if volume.desired_copies == 0 {
        return Ok(Vec::new());
    }
    // Workers and spares (nodes outside Raft) query a voter, since their view of the ledger may lack recent cordons and
    // dedications.
    if cluster.role() == Role::Worker || cluster.ledger().status().role == RaftRole::Spare {
        let request = wire::encode(&HoldersRequestV2 { volume: volume.id, unfit: unfit.into_iter().collect() });
        return Ok(cluster.call_voters::<HoldersResponseV1>(HOLDERS, request).await?.nodes);
    }
    Ok(choose_locally(cluster, volume, &unfit))
}

/// Like [`select_nodes`], but always decides from this node's ledger replica.
pub(crate) fn choose_locally(cluster: &Cluster, volume: &VolumeRecord, unfit: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let volumes = cluster.ledger().read(|state| volume_group(state, volume));
    choose_nodes(&volumes, candidates(cluster, &volumes, unfit))
}

/// Whether the other nodes can hold all copies of a volume, if `node` gives up its own.
pub async fn can_replace_copy(cluster: &Cluster, volume: &VolumeRecord, node: NodeId) -> bool {
    let chosen = select_nodes(cluster, volume, BTreeSet::new()).await;
    chosen.is_ok_and(|chosen| chosen.len() >= volume.desired_copies as usize && !chosen.contains(&node))
}

/// Whether a copy is on a node that is ineligible for failover. Such a copy should move now rather than at the next
/// sync, which may be a day away.
pub(crate) fn has_ineligible_copy(state: &State, volume: &VolumeRecord) -> bool {
    let mut on_members = volume.copies.iter().filter(|copy| state.nodes.contains_key(&copy.node));
    on_members.any(|copy| {
        state.check_eligibility(copy.node, &volume.tenant, Purpose::Failover).is_err()
            || state.find_mismatch(copy.node, &volume.options.constraints).is_some()
            || state.copy_architecture_mismatch(copy.node, volume).is_some()
    })
}

/// Milliseconds since a node became suspect or down; `None` while it is alive.
fn downtime_ms(cluster: &Cluster, node: NodeId) -> Option<u64> {
    match cluster.membership().members().borrow().get(&node) {
        _ if node == cluster.me() => None,
        Some(member) => (member.state != Alive).then(|| cluster.now_ms().abs_diff(member.since_ms)),
        None => Some(cluster.started_at().elapsed().as_millis() as u64),
    }
}

/// Fails at once for a node that is down, so that its copy does not delay updates of the other copies.
pub(crate) fn ensure_node_up(cluster: &Cluster, node: NodeId) -> Result<(), Refusal> {
    match cluster.membership().active().contains_key(&node) {
        true => Ok(()),
        false => Err(Refusal::new(Code::NodeDown, "the node is down")),
    }
}

/// Whether an unreachable node should keep its copies. It does during brief or planned downtime, since catching up is
/// far cheaper than a full transfer.
fn keeps_copies(volumes: &[VolumeRecord], node: NodeId, downtime_ms: u64, is_announced: bool) -> bool {
    let has_copy = volumes.iter().flat_map(VolumeRecord::copy_nodes).any(|holder| holder == node);
    has_copy && (is_announced || volumes.iter().all(|volume| downtime_ms < lag_tolerance_ms(volume.interval_ms)))
}

/// The candidates: nodes that run machines, are not draining, and are alive or only briefly absent. Workers are
/// excluded, since they do not see volumes of other nodes.
fn candidates(cluster: &Cluster, volumes: &[VolumeRecord], unfit: &BTreeSet<NodeId>) -> Vec<CopyCandidate> {
    let Some(first) = volumes.iter().min_by_key(|volume| volume.id) else { return Vec::new() };
    let (gossiped, supplements) = (cluster.gossip_states(), cluster.gossip().supplements());
    let now_ms = cluster.ledger().confirmed_time().as_millis() as u64;
    let nodes: Vec<NodeId> = cluster.ledger().read(|state| state.nodes.keys().copied().collect());
    let down: BTreeMap<NodeId, u64> =
        nodes.into_iter().filter_map(|node| Some((node, downtime_ms(cluster, node)?))).collect();
    cluster.ledger().read(|state| {
        let needed = state.settings.feature_level;
        let users: Vec<&MachineRecord> = volumes.iter().flat_map(|volume| state.users_of(volume)).collect();
        let previous_nodes: BTreeSet<&str> =
            users.iter().filter_map(|user| Some(user.spec.options.history.moves.last()?.from.as_str())).collect();
        let eligible = state.nodes.values().filter(|node| {
            let is_available = down
                .get(&node.id)
                .is_none_or(|ms| keeps_copies(volumes, node.id, *ms, has_planned_absence(node, now_ms)));
            is_available && node.role == Role::Voter && node.capacity.memory_bytes > 0 && !node.draining
        });
        let excludes = |volume: &VolumeRecord, node| state.find_mismatch(node, &volume.options.constraints).is_some();
        let (own, holders) = (&volumes[0], state.nodes_with_good_copy(&volumes[0]));
        let is_forbidden = |node: NodeId| {
            excludes(own, node)
                || users.iter().any(|it| state.architecture_mismatch(node, &it.tenant, &it.spec, it.image).is_some())
        };
        let eligible = eligible.filter(|node| !is_forbidden(node.id) || holders.contains(&node.id));
        let check = state.failover_checker(first);
        let suitability = |node| {
            let allows = |purpose| state.check_eligibility(node, &first.tenant, purpose).is_ok();
            let lacks_hypervisor = supplements.host(node).is_some_and(|host| {
                users.iter().any(|user| user.spec.options.unmet_requirement(host.hypervisor.as_ref()).is_some())
            });
            match check(node) {
                _ if is_forbidden(node) => Suitability::Forbidden,
                Ok(()) if !lacks_hypervisor && !volumes.iter().any(|volume| excludes(volume, node)) => {
                    Suitability::Failover
                }
                _ if allows(Purpose::Primary) => Suitability::Restricted,
                _ if allows(Purpose::Storage) => Suitability::Fallback,
                _ => Suitability::Forbidden,
            }
        };
        let candidate = eligible.map(|node| CopyCandidate {
            id: node.id,
            zone: node.zone.clone(),
            suitability: suitability(node.id),
            missed_preferences: volumes
                .iter()
                .map(|it| state.missed_preferences(node.id, &it.options.preferences))
                .sum(),
            unusable: gossiped.get(&node.id).is_some_and(|reported| {
                let level = feature_level_of(&reported.version);
                reports_disk_full(reported)
                    || reports_unreachable(reported)
                    || level.is_some_and(|level| level < needed)
            }),
            unfit: unfit.contains(&node.id),
            low_on_space: gossiped
                .get(&node.id)
                .is_some_and(|reported| users.iter().any(|user| image_fit(state, reported, user).is_scarce())),
            was_primary: previous_nodes.contains(node.name.as_str()),
        });
        candidate.collect()
    })
}

#[cfg(test)]
mod tests {
    use fabric::model::{ExternalSource, VolumeOptions};
    use raft_store::snapshot::{CaKeys, from_records, to_records};
    use smartnode_cluster::fixtures;

    use super::*;

    fn candidate(number: u8, zone: &str) -> CopyCandidate {
        CopyCandidate {
            id: NodeId([number; 32]),
            zone: zone.to_owned(),
            suitability: Suitability::Failover,
            missed_preferences: 0,
            unusable: false,
            unfit: false,
            low_on_space: false,
            was_primary: false,
        }
    }

    fn volume(copies_wanted: u32, copies: &[u8]) -> VolumeRecord {
        smartnode_cluster::fixtures::replicated_volume(copies.iter().map(|n| NodeId([*n; 32])), copies_wanted, 10_000)
    }

    #[test]
    fn copies_spread_over_zones_and_stay_in_place() {
        let choose = |volume: VolumeRecord, candidates| super::choose_nodes(&[volume], candidates);
        let nodes = vec![candidate(1, "a"), candidate(2, "a"), candidate(3, "a"), candidate(4, "b"), candidate(5, "c")];
        let chosen = choose(volume(2, &[]), nodes.clone());
        assert_eq!(chosen.iter().copied().collect::<BTreeSet<_>>(), [NodeId([4; 32]), NodeId([5; 32])].into());
        assert_eq!(choose(volume(1, &[2]), nodes.clone()), [NodeId([2; 32])]);
        assert_eq!(choose(volume(4, &[]), nodes.clone()).len(), 4);
        for last in 2..=5 {
            let mark_former =
                |node: CopyCandidate| CopyCandidate { was_primary: node.id == NodeId([last; 32]), ..node };
            let chosen = choose(volume(1, &[]), nodes.iter().cloned().map(mark_former).collect());
            assert_eq!(chosen == [NodeId([last; 32])], last > 3, "unless that is in its home's zone");
        }
        let small = |node: CopyCandidate| CopyCandidate { low_on_space: node.id == NodeId([4; 32]), ..node };
        let one_small: Vec<CopyCandidate> = nodes.iter().cloned().map(small).collect();
        assert_eq!(choose(volume(1, &[]), one_small.clone()), [NodeId([5; 32])], "its machine could not start there");
        assert_eq!(choose(volume(1, &[4]), one_small), [NodeId([4; 32])], "a copy is a copy");
        let unusable = nodes.into_iter().map(|node| CopyCandidate { unusable: true, ..node }).collect();
        assert_eq!(choose(volume(2, &[3]), unusable), [NodeId([3; 32])], "one that is there already");
    }

    #[test]
    fn lagging_copy_is_dropped_once_its_replacement_is_complete() {
        let [bad, good] = [2, 3].map(|number| NodeId([number; 32]));
        for (unusable, unfit) in [(true, false), (false, true)] {
            let nodes =
                vec![candidate(1, "a"), CopyCandidate { unusable, unfit, ..candidate(2, "b") }, candidate(3, "a")];
            assert_eq!(choose_nodes(&[volume(1, &[2])], nodes.clone()), [good]);
            assert_eq!(choose_nodes(&[volume(1, &[2])], nodes[..2].to_vec()), [bad], "no other node can have it");
        }
        assert_eq!(sync_targets(&volume(1, &[2]), &[good], &BTreeSet::new()), [good, bad], "it follows until then");
        assert_eq!(sync_targets(&volume(1, &[2]), &[good], &[bad].into()), [good]);
        assert_eq!(sync_targets(&volume(2, &[2, 3]), &[good], &BTreeSet::new()), [good, bad], "no replacement exists");
        assert_eq!(sync_targets(&volume(2, &[2, 3]), &[good], &[bad].into()), [good, bad], "the node may recover");
        assert_eq!(sync_targets(&volume(1, &[2, 3]), &[good], &BTreeSet::new()), [good]);
    }

    #[test]
    fn unusable_copies_move_to_an_eligible_node_if_there_is_one() {
        for suitability in [Suitability::Restricted, Suitability::Fallback, Suitability::Forbidden] {
            let nodes = [candidate(1, "a"), CopyCandidate { suitability, ..candidate(2, "b") }, candidate(3, "a")];
            assert_eq!(choose_nodes(&[volume(1, &[2])], nodes.to_vec()), [nodes[2].id]);
            assert_eq!(choose_nodes(&[volume(1, &[2])], nodes[..2].to_vec()), [nodes[1].id]);
            let new = choose_nodes(&[volume(1, &[])], nodes[..2].to_vec());
            assert_eq!(new.is_empty(), suitability == Suitability::Forbidden);
        }
    }

    #[test]
    fn copies_move_to_preferred_nodes() {
        let nodes =
            [candidate(1, "a"), CopyCandidate { missed_preferences: 1, ..candidate(2, "b") }, candidate(3, "a")];
        assert_eq!(choose_nodes(&[volume(1, &[2])], nodes.to_vec()), [nodes[2].id]);
        assert_eq!(choose_nodes(&[volume(1, &[])], nodes[..2].to_vec()), [nodes[1].id]);
    }

    #[test]
    fn copies_outlast_short_and_announced_absences() {
        let keeps = |node, ms, is_announced| keeps_copies(&[volume(1, &[2])], NodeId([node; 32]), ms, is_announced);
        assert!(keeps(2, 49_999, false) && keeps(2, 600_000, true));
        assert!(!keeps(2, 50_000, false) && !keeps(3, 0, true));
    }

    #[test]
    fn volumes_used_together_share_copy_nodes() {
        let nodes = || (1..=6).map(|number| candidate(number, "a")).collect::<Vec<_>>();
        let with_id = |id: u8, volume: VolumeRecord| VolumeRecord { id: VolumeId([id; 16]), ..volume };
        let apart = [with_id(1, volume(1, &[2])), with_id(2, volume(1, &[3])), with_id(3, volume(2, &[3, 4]))];
        let chosen: Vec<Vec<NodeId>> = (0..3)
            .map(|first| {
                let mut volumes = apart.clone();
                volumes.swap(0, first);
                choose_nodes(&volumes, nodes())
            })
            .collect();
        assert_eq!(chosen[0], [NodeId([3; 32])], "where most of them is");
        assert_eq!((chosen[1].as_slice(), &chosen[2][..1]), (&chosen[0][..], &chosen[0][..]));
        // New copies share nodes, too.
        let new = [with_id(1, volume(2, &[])), with_id(2, volume(2, &[]))];
        let mut other = new.clone();
        other.reverse();
        assert_eq!(choose_nodes(&new, nodes()), choose_nodes(&other, nodes()));
    }
    #[test]
    fn external_volumes_do_not_link_volume_groups() {
        let mut state = State::default();
        for name in ["a", "b", "c", "films"] {
            let external = (name == "films").then(|| ExternalSource::Nfs("nas:/films".into()));
            let options = VolumeOptions { outside: external, ..VolumeOptions::default() };
            let volume = VolumeRecord { desired_copies: 1, options, ..fixtures::volume(name, None) };
            state.volumes.insert(volume.id, volume);
        }
        for (number, volumes) in [(1, ["a:/a", "films:/films"]), (2, ["films:/films", "b:/b"]), (3, ["b:/b", "c:/c"])] {
            let mut machine = fixtures::machine(number, None);
            machine.spec.options.volumes = volumes.map(str::to_owned).to_vec();
            state.machines.insert(machine.id, machine);
        }
        // Reloading the records builds the index of volume users.
        let state = from_records(to_records(&state, CaKeys::With)).unwrap();
        let group_of = |name: &str| -> Vec<String> {
            let volume = &state.volumes[&fixtures::volume(name, None).id];
            volume_group(&state, volume).into_iter().map(|volume| volume.name.to_string()).collect()
        };
        assert_eq!((group_of("a"), group_of("b")), (vec!["a".to_owned()], vec!["b".to_owned(), "c".to_owned()]));
    }
}

//! Chooses the nodes that are to have copies of a volume.
//!
//! A machine can continue only on a node that has all of its volumes, and those of the machines that share one with it.
//! So volumes that are used together, directly or through others, have one order of nodes, from which each takes as many
//! as it wants copies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use fabric::ids::{NodeId, VolumeId};
use fabric::membership::State::Alive;
use fabric::model::{MachineRecord, RaftRole, Role, VolumeRecord};
use fabric::rpc::{Kind, Refusal};
use fabric::{records, wire};
use raft_store::limits::feature_level_of;
use raft_store::state::{Purpose, State};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_member::address::says_unreached;
use smartnode_member::cluster::Cluster;
use smartnode_member::owners::is_absent;
use smartnode_member::room;
use smartnode_member::schedule::inventory::image_room;

use super::following::{NODE_DOWN, patience_ms};

/// Ask a voter which nodes are to have copies of a volume: a worker does not know the other nodes.
pub const HOLDERS: Kind = 348;

/// [`HOLDERS`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldersAskV1 {
    /// The volume.
    pub volume: VolumeId,
}

/// [`HOLDERS`], from feature level 4 on.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct HoldersAskV2 {
    /// The volume.
    pub volume: VolumeId,
    /// Nodes on which a copy of it, or of a volume that is used with it, does not keep up.
    pub unfit: Vec<NodeId>,
}

/// The answer to [`HOLDERS`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct HoldersAnswerV1 {
    /// Those nodes.
    pub nodes: Vec<NodeId>,
}

records!(HoldersAskV1 = (490, 1), HoldersAskV2 = (490, 2), HoldersAnswerV1 = (491, 1));

/// From this feature level on all voters read [`HoldersAskV2`].
const UNFIT_LEVEL: u32 = 4;
/// Most volumes that are searched for those that are used together.
const TOGETHER_MAX: usize = 256;

/// The value of a copy on a node, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suitability {
    /// The volume's machines can fail over to the node.
    Failover,
    /// The node is in the tenant's pool, but is cordoned, is too small or lacks a hypervisor.
    Restricted,
    /// The node is shared and the tenant has dedicated nodes. The copy only preserves the data.
    Fallback,
    /// The node is dedicated to another tenant. An existing copy stays only until it can be replaced.
    Forbidden,
}

/// A node that could have a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyCandidate {
    /// Its id.
    pub id: NodeId,
    /// Failure domain.
    pub zone: String,
    /// Whether a failover could use the copy.
    pub suitability: Suitability,
    /// It can take no new copy, and no machine can continue there: its disk is nearly full, no node can connect to it,
    /// or its version is older than the cluster's feature level.
    pub full: bool,
    /// A copy does not keep up there.
    pub unfit: bool,
    /// Its disk may have no room for the images of the machines that use the volume.
    pub cramped: bool,
    /// The volume was there before it moved to its present home: little has to be sent.
    pub left: bool,
}

/// Chooses nodes for the copies of the first of these volumes, which are used together. Nodes that already have most of
/// the group's copies come first, so that copies stay, and the others join them. New copies go to nodes on which their
/// machines can start, and to zones with the fewest other copies. Of equal nodes, the last home comes first, since its
/// copy is complete soonest. A node that is full or unfit keeps its copies only while no other one can have them. Each
/// group of volumes has its own order of nodes, so that copies spread evenly.
///
/// Suitability outranks existing copies, so a copy that no failover could use moves to an eligible node.
pub fn choose(together: &[VolumeRecord], mut places: Vec<CopyCandidate>) -> Vec<NodeId> {
    let Some((volume, home)) = together.first().and_then(|volume| Some((volume, volume.home?))) else {
        return Vec::new();
    };
    let group = together.iter().map(|volume| volume.id).min().unwrap_or(volume.id);
    let copied = |place: &CopyCandidate| -> u64 {
        let there = together.iter().filter(|volume| volume.copies.iter().any(|copy| copy.node == place.id));
        there.map(|volume| volume.size_bytes).sum()
    };
    let is_poor = |place: &CopyCandidate| place.full || place.unfit || place.suitability == Suitability::Forbidden;
    let mut zones: Vec<String> =
        places.iter().filter(|place| place.id == home.node).map(|place| place.zone.clone()).collect();
    places.retain(|place| place.id != home.node && (copied(place) > 0 || !is_poor(place)));
    let mut chosen = Vec::new();
    while chosen.len() < volume.copies_wanted as usize {
        let rank = |place: &CopyCandidate| {
            let near = zones.iter().filter(|zone| **zone == place.zone).count();
            let order = *blake3::Hasher::new().update(&group.0).update(&place.id.0).finalize().as_bytes();
            (is_poor(place), place.suitability, Reverse(copied(place)), place.cramped, near, !place.left, order)
        };
        let best = places.iter().enumerate().min_by_key(|(_, place)| rank(place)).map(|(at, _)| at);
        let Some(place) = best.map(|at| places.swap_remove(at)) else { break };
        zones.push(place.zone);
        chosen.push(place.id);
    }
    chosen
}

/// The nodes that take part in a round: those that are to have copies. While one of them has none yet, other nodes
/// whose copies keep up take part, too.
pub(crate) fn taking_part(volume: &VolumeRecord, chosen: &[NodeId], unfit: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let has_copy = |node: &NodeId| volume.copies.iter().any(|copy| copy.node == *node);
    let are_complete = chosen.iter().all(has_copy);
    let others = volume.copies.iter().map(|copy| copy.node);
    let others = others.filter(|node| !are_complete && !chosen.contains(node) && !unfit.contains(node));
    chosen.iter().copied().chain(others).collect()
}

/// A volume, followed by the volumes with copies that machines use together with it, directly or through others. What no
/// node keeps, such as an export of an NFS server, does not join volumes: machines can share it from different nodes.
pub fn together(state: &State, volume: &VolumeRecord) -> Vec<VolumeRecord> {
    let mut found = vec![volume];
    let mut at = 0;
    while let Some(next) = found.get(at).copied().filter(|_| found.len() < TOGETHER_MAX) {
        let mounts = state.users_of(next).into_iter().flat_map(|user| state.mounts_of(user));
        for other in mounts.map(|(_, other)| other).chain(state.former_peers(next)) {
            if other.options.outside.is_none() && !found.iter().any(|known| known.id == other.id) {
                found.push(other);
            }
        }
        at += 1;
    }
    let others = found[1..].iter().filter(|other| other.copies_wanted > 0);
    std::iter::once(volume).chain(others.copied()).cloned().collect()
}

/// The nodes that are to have copies of a volume. `unfit` are those on which a copy does not keep up.
///
/// # Errors
/// On a worker or spare when no voter answers.
pub async fn of(cluster: &Cluster, volume: &VolumeRecord, unfit: BTreeSet<NodeId>) -> Result<Vec<NodeId>, Refusal> {
    if volume.copies_wanted == 0 {
        return Ok(Vec::new());
    }
    // A spare's replica may lack recent cordons and dedications.
    if cluster.role == Role::Worker || cluster.ledger.status().part == RaftRole::Spare {
        let question = match cluster.ledger.read(|state| state.settings.feature_level >= UNFIT_LEVEL) {
            true => wire::encode(&HoldersAskV2 { volume: volume.id, unfit: unfit.into_iter().collect() }),
            false => wire::encode(&HoldersAskV1 { volume: volume.id }),
        };
        return Ok(cluster.ask_voters::<HoldersAnswerV1>(HOLDERS, question).await?.nodes);
    }
    Ok(choose_locally(cluster, volume, &unfit))
}

/// Like [`of`], but always decides from this node's ledger replica.
pub fn choose_locally(cluster: &Cluster, volume: &VolumeRecord, unfit: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let together = cluster.ledger.read(|state| together(state, volume));
    choose(&together, places(cluster, &together, unfit))
}

/// Whether a copy should move now, rather than at the next interval, which may be a day away.
pub(super) fn has_ineligible_copy(state: &State, volume: &VolumeRecord) -> bool {
    let mut known = volume.copies.iter().filter(|copy| state.nodes.contains_key(&copy.node));
    known.any(|copy| state.eligibility(copy.node, &volume.tenant, Purpose::Failover).is_err())
}

/// Milliseconds since a node became suspect or down; `None` while it is alive.
fn downtime_ms(cluster: &Cluster, node: NodeId) -> Option<u64> {
    match cluster.membership.members().borrow().get(&node) {
        _ if node == cluster.me => None,
        Some(member) => (member.state != Alive).then(|| cluster.now_ms().abs_diff(member.since_ms)),
        None => Some(cluster.started.elapsed().as_millis() as u64),
    }
}

/// Fails at once for a node that is down, so that its copy does not delay updates of the other copies.
pub(super) fn check_up(cluster: &Cluster, node: NodeId) -> Result<(), Refusal> {
    match cluster.membership.active().contains_key(&node) {
        true => Ok(()),
        false => Err(Refusal::new(NODE_DOWN, "the node is down")),
    }
}

/// Whether an unreachable node keeps its copies, since catching up is far cheaper than a full transfer.
fn keeps_copies(together: &[VolumeRecord], node: NodeId, downtime_ms: u64, is_announced: bool) -> bool {
    let has_copy = together.iter().flat_map(|volume| &volume.copies).any(|copy| copy.node == node);
    has_copy && (is_announced || together.iter().all(|volume| downtime_ms < patience_ms(volume.every_ms)))
}

/// The candidates: nodes that run machines, are not draining, and are alive or only briefly absent. Workers are
/// excluded, since they do not see volumes of other nodes.
fn places(cluster: &Cluster, together: &[VolumeRecord], unfit: &BTreeSet<NodeId>) -> Vec<CopyCandidate> {
    let Some(first) = together.iter().min_by_key(|volume| volume.id) else { return Vec::new() };
    let (gossiped, supplements) = (cluster.gossiped(), cluster.gossip.supplements());
    let now_ms = cluster.ledger.time().as_millis() as u64;
    let nodes: Vec<NodeId> = cluster.ledger.read(|state| state.nodes.keys().copied().collect());
    let down: BTreeMap<NodeId, u64> =
        nodes.into_iter().filter_map(|node| Some((node, downtime_ms(cluster, node)?))).collect();
    cluster.ledger.read(|state| {
        let needed = state.settings.feature_level;
        let users: Vec<&MachineRecord> = together.iter().flat_map(|volume| state.users_of(volume)).collect();
        let left: BTreeSet<&str> =
            users.iter().filter_map(|user| Some(user.spec.options.history.moves.last()?.from.as_str())).collect();
        let able = state.nodes.values().filter(|node| {
            let is_there =
                down.get(&node.id).is_none_or(|ms| keeps_copies(together, node.id, *ms, is_absent(node, now_ms)));
            is_there && node.role == Role::Voter && node.capacity.memory_bytes > 0 && !node.draining
        });
        let check = state.failover_check(first);
        let suitability = |node| {
            let allows = |purpose| state.eligibility(node, &first.tenant, purpose).is_ok();
            let lacks_hypervisor = supplements.host(node).is_some_and(|host| {
                users.iter().any(|user| user.spec.options.lacks(host.hypervisor.as_ref()).is_some())
            });
            match check(node) {
                Ok(()) if !lacks_hypervisor => Suitability::Failover,
                _ if allows(Purpose::Primary) => Suitability::Restricted,
                _ if allows(Purpose::Storage) => Suitability::Fallback,
                _ => Suitability::Forbidden,
            }
        };
        let place = able.map(|node| CopyCandidate {
            id: node.id,
            zone: node.zone.clone(),
            suitability: suitability(node.id),
            full: gossiped.get(&node.id).is_some_and(|said| {
                let level = feature_level_of(&said.version);
                room::says_full(said) || says_unreached(said) || level.is_some_and(|level| level < needed)
            }),
            unfit: unfit.contains(&node.id),
            cramped: gossiped
                .get(&node.id)
                .is_some_and(|said| users.iter().any(|user| image_room(state, said, user).is_scarce())),
            left: left.contains(node.name.as_str()),
        });
        place.collect()
    })
}

#[cfg(test)]
mod tests {
    use fabric::model::{Beginning, Outside, VolumeCopy, VolumeHome, VolumeOptions};
    use raft_store::snapshot::{CaKeys, from_records, to_records};
    use smartnode_member::fixtures;

    use super::*;

    fn place(number: u8, zone: &str) -> CopyCandidate {
        CopyCandidate {
            id: NodeId([number; 32]),
            zone: zone.to_owned(),
            suitability: Suitability::Failover,
            full: false,
            unfit: false,
            cramped: false,
            left: false,
        }
    }

    fn volume(copies_wanted: u32, copies: &[u8]) -> VolumeRecord {
        let node = NodeId([1; 32]);
        let (begins, from) = (Beginning::Empty, None);
        let home = VolumeHome { node, epoch: 1, begins, from, settled: true, lost: false, since_ms: 0 };
        VolumeRecord {
            id: VolumeId([1; 16]),
            tenant: "default".parse().unwrap(),
            name: "data".parse().unwrap(),
            size_bytes: 1 << 30,
            copies_wanted,
            every_ms: 10_000,
            snapshot_of: None,
            home: Some(home),
            copies: copies.iter().map(|n| VolumeCopy { node: NodeId([*n; 32]), epoch: 1 }).collect(),
            backup: None,
            deleted: false,
            created_ms: 0,
            revision: 1,
            options: VolumeOptions::default(),
        }
    }

    #[test]
    fn copies_go_where_little_is_lost_together_and_stay_there() {
        let choose = |volume: VolumeRecord, places| super::choose(&[volume], places);
        let nodes = vec![place(1, "a"), place(2, "a"), place(3, "a"), place(4, "b"), place(5, "c")];
        let chosen = choose(volume(2, &[]), nodes.clone());
        assert_eq!(chosen.iter().copied().collect::<BTreeSet<_>>(), [NodeId([4; 32]), NodeId([5; 32])].into());
        assert_eq!(choose(volume(1, &[2]), nodes.clone()), [NodeId([2; 32])]);
        assert_eq!(choose(volume(4, &[]), nodes.clone()).len(), 4);
        for last in 2..=5 {
            let left = |place: CopyCandidate| CopyCandidate { left: place.id == NodeId([last; 32]), ..place };
            let chosen = choose(volume(1, &[]), nodes.iter().cloned().map(left).collect());
            assert_eq!(chosen == [NodeId([last; 32])], last > 3, "unless that is in its home's zone");
        }
        let small = |place: CopyCandidate| CopyCandidate { cramped: place.id == NodeId([4; 32]), ..place };
        let roomy: Vec<CopyCandidate> = nodes.iter().cloned().map(small).collect();
        assert_eq!(choose(volume(1, &[]), roomy.clone()), [NodeId([5; 32])], "its machine could not start there");
        assert_eq!(choose(volume(1, &[4]), roomy), [NodeId([4; 32])], "a copy is a copy");
        let full = nodes.into_iter().map(|place| CopyCandidate { full: true, ..place }).collect();
        assert_eq!(choose(volume(2, &[3]), full), [NodeId([3; 32])], "one that is there already");
    }

    #[test]
    fn a_copy_leaves_a_node_on_which_it_does_not_follow_once_another_one_is_complete() {
        let [bad, good] = [2, 3].map(|number| NodeId([number; 32]));
        for (full, unfit) in [(true, false), (false, true)] {
            let nodes = vec![place(1, "a"), CopyCandidate { full, unfit, ..place(2, "b") }, place(3, "a")];
            assert_eq!(choose(&[volume(1, &[2])], nodes.clone()), [good]);
            assert_eq!(choose(&[volume(1, &[2])], nodes[..2].to_vec()), [bad], "nobody else can have it");
        }
        assert_eq!(taking_part(&volume(1, &[2]), &[good], &BTreeSet::new()), [good, bad], "it follows until then");
        assert_eq!(taking_part(&volume(1, &[2]), &[good], &[bad].into()), [good]);
        assert_eq!(taking_part(&volume(1, &[2, 3]), &[good], &BTreeSet::new()), [good]);
    }

    #[test]
    fn unusable_copies_move_to_an_eligible_node_if_there_is_one() {
        for suitability in [Suitability::Restricted, Suitability::Fallback, Suitability::Forbidden] {
            let nodes = [place(1, "a"), CopyCandidate { suitability, ..place(2, "b") }, place(3, "a")];
            assert_eq!(choose(&[volume(1, &[2])], nodes.to_vec()), [nodes[2].id]);
            assert_eq!(choose(&[volume(1, &[2])], nodes[..2].to_vec()), [nodes[1].id]);
            let new = choose(&[volume(1, &[])], nodes[..2].to_vec());
            assert_eq!(new.is_empty(), suitability == Suitability::Forbidden);
        }
    }

    #[test]
    fn copies_outlast_short_and_announced_absences() {
        let keeps = |node, ms, is_announced| keeps_copies(&[volume(1, &[2])], NodeId([node; 32]), ms, is_announced);
        assert!(keeps(2, 49_999, false) && keeps(2, 600_000, true));
        assert!(!keeps(2, 50_000, false) && !keeps(3, 0, true));
    }

    #[test]
    fn copies_of_volumes_that_are_used_together_come_together() {
        let nodes = || (1..=6).map(|number| place(number, "a")).collect::<Vec<_>>();
        let with_id = |id: u8, volume: VolumeRecord| VolumeRecord { id: VolumeId([id; 16]), ..volume };
        let apart = [with_id(1, volume(1, &[2])), with_id(2, volume(1, &[3])), with_id(3, volume(2, &[3, 4]))];
        let chosen: Vec<Vec<NodeId>> = (0..3)
            .map(|first| {
                let mut together = apart.clone();
                together.swap(0, first);
                choose(&together, nodes())
            })
            .collect();
        assert_eq!(chosen[0], [NodeId([3; 32])], "where most of them is");
        assert_eq!((chosen[1].as_slice(), &chosen[2][..1]), (&chosen[0][..], &chosen[0][..]));
        // New copies come together, too.
        let new = [with_id(1, volume(2, &[])), with_id(2, volume(2, &[]))];
        let mut other = new.clone();
        other.reverse();
        assert_eq!(choose(&new, nodes()), choose(&other, nodes()));
    }
    #[test]
    fn what_no_node_keeps_does_not_join_the_copies_of_volumes() {
        let mut state = State::default();
        for name in ["a", "b", "c", "films"] {
            let outside = (name == "films").then(|| Outside::Nfs("nas:/films".into()));
            let options = VolumeOptions { outside, ..VolumeOptions::default() };
            let volume = VolumeRecord { copies_wanted: 1, options, ..fixtures::volume(name, None) };
            state.volumes.insert(volume.id, volume);
        }
        for (number, volumes) in [(1, ["a:/a", "films:/films"]), (2, ["films:/films", "b:/b"]), (3, ["b:/b", "c:/c"])] {
            let mut machine = fixtures::machine(number, None);
            machine.spec.options.volumes = volumes.map(str::to_owned).to_vec();
            state.machines.insert(machine.id, machine);
        }
        // Reading the records makes the index of who uses what.
        let state = from_records(to_records(&state, CaKeys::With)).unwrap();
        let with = |name: &str| -> Vec<String> {
            let volume = &state.volumes[&fixtures::volume(name, None).id];
            together(&state, volume).into_iter().map(|volume| volume.name.to_string()).collect()
        };
        assert_eq!((with("a"), with("b")), (vec!["a".to_owned()], vec!["b".to_owned(), "c".to_owned()]));
    }
}

//! Finds the nodes on which a machine has its volumes, and those of the machines that get a node together with it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use fabric::human;
use fabric::ids::{NodeId, VolumeId};
use fabric::model::{Beginning, MachineRecord, MachineSpec, VolumeRecord};
use fabric::rpc::Refusal;
use smartnode_member::cluster::Cluster;
use smartnode_member::cold_start::{GRACE, is_booting};
use smartnode_member::owners::{Owner, owners};
use smartnode_member::schedule::{Inventory, obstacle};

use super::seen::{self, VolumeSeen};
use super::used_together;
use crate::hosting::Hosting;

/// Most nodes for which a message says why they do not take a machine.
const NAMED: usize = 3;
/// How often nodes are asked for the age of their copies: one that does not answer may have the newest, and others much
/// older ones.
const ASKED: usize = 2;

/// The nodes that have a machine's volumes, or copies of those whose home is dead.
pub fn having(cluster: &Cluster, record: &MachineRecord, inventory: &Inventory) -> Inventory {
    having_or(cluster, record, inventory, |_, _| false)
}

/// The nodes that may still be booting after a cold start.
fn booting(cluster: &Cluster, owners: &BTreeMap<NodeId, Owner>) -> BTreeSet<NodeId> {
    owners.keys().copied().filter(|node| is_booting(cluster, *node)).collect()
}

/// As [`having`]; `follows(home, node)` tells whether a node may stand in for a home that is up.
fn having_or(
    cluster: &Cluster,
    record: &MachineRecord,
    inventory: &Inventory,
    follows: impl Fn(NodeId, NodeId) -> bool,
) -> Inventory {
    if record.spec.options.volumes.is_empty() {
        return inventory.clone();
    }
    let owners = owners(cluster);
    let booting = booting(cluster, &owners);
    let is_gone = |node| owners.get(&node).is_none_or(|owner| *owner == Owner::Dead) && !booting.contains(&node);
    cluster.ledger.read(|state| {
        let company = state.placed_with(record);
        let has_all = |node: NodeId| company.lacks(node, |home| is_gone(home) || follows(home, node)).is_none();
        inventory.iter().filter(|(node, _)| has_all(**node)).map(|(id, node)| (*id, node.clone())).collect()
    })
}

/// As [`having`], and also nodes whose copies equal the volumes at their homes, since nothing was written there after
/// the last round. A machine that does not start at its volumes' home may start there.
pub async fn having_all(
    cluster: &Cluster,
    hosting: &Hosting,
    record: &MachineRecord,
    inventory: &Inventory,
) -> Inventory {
    let mut asked: BTreeMap<NodeId, Vec<VolumeId>> = BTreeMap::new();
    let (volumes, mut homes) = (used_together(cluster, record), BTreeMap::<NodeId, Vec<VolumeId>>::new());
    for volume in &volumes {
        let Some(home) = volume.home.filter(|home| home.settled && !home.lost) else { continue };
        homes.entry(home.node).or_default().push(volume.id);
        let holders = volume.copies.iter().map(|copy| copy.node).chain([home.node]);
        holders.for_each(|node| asked.entry(node).or_default().push(volume.id));
    }
    let seen = seen::at(cluster, hosting, asked).await;
    having_or(cluster, record, inventory, |home, node| {
        homes.get(&home).is_some_and(|volumes| volumes.iter().all(|volume| is_equal(&seen, *volume, (home, node))))
    })
}

/// Whether two nodes have the content of a volume as of the same time. A volume that was used after the last round has
/// no such time.
fn is_equal(seen: &BTreeMap<NodeId, Vec<VolumeSeen>>, volume: VolumeId, (home, copy): (NodeId, NodeId)) -> bool {
    let moment = |node: NodeId| {
        let seen = seen.get(&node)?.iter().find(|seen| seen.volume == volume)?;
        Some((seen.epoch, seen.at_ms?))
    };
    moment(home).is_some_and(|at| moment(copy) == Some(at))
}

/// Why a machine with volumes finds no node; `near` are the nodes that have its volumes. None for a machine without
/// volumes.
pub fn waits_for(cluster: &Cluster, record: &MachineRecord, near: &Inventory) -> Option<String> {
    let owners = owners(cluster);
    let booting = booting(cluster, &owners);
    let is_up = |node: &NodeId| matches!(owners.get(node), Some(Owner::Alive | Owner::Excused));
    cluster.ledger.read(|state| {
        let company = state.placed_with(record);
        // The ledger's message, which names the home of a volume.
        let bound = company.lacks(NodeId::default(), |_| true)?;
        let is_delayed = company.volumes().filter_map(|volume| volume.home).any(|home| booting.contains(&home.node));
        if is_delayed && state.copied_to(record).iter().any(|node| company.lacks(*node, |_| true).is_none()) {
            return Some(format!(
                "{bound}; failover is delayed for up to {} after a cluster restart",
                human::duration(GRACE)
            ));
        }
        let names: Vec<String> = company.volumes().map(|volume| volume.name.to_string()).collect();
        if let Some(words) = told(&names, &company.spec(), near) {
            let holder = state.holder(record).filter(|_| record.placement.is_none());
            let more = holder.map_or_else(String::new, |other| {
                format!("; smartnode machine move {} takes all that share it to another node", other.name)
            });
            return Some(words + &more);
        }
        let volumes: Vec<&VolumeRecord> = company.volumes().collect();
        let name_of = |node| state.name_of(node);
        Some(apart(&volumes, is_up, name_of).unwrap_or(bound))
    })
}

/// Why machines wait whose volumes are on several nodes that are up: nothing but a command brings these together.
fn apart(
    volumes: &[&VolumeRecord],
    is_up: impl Fn(&NodeId) -> bool,
    name_of: impl Fn(NodeId) -> String,
) -> Option<String> {
    let home = |volume: &&VolumeRecord| {
        let home = volume.home.filter(|home| home.settled || home.begins != Beginning::Empty)?;
        (!home.lost && is_up(&home.node)).then(|| (volume.name.clone(), home.node))
    };
    let mut homes = volumes.iter().filter_map(home);
    let (first, node) = homes.next()?;
    let (other, at) = homes.find(|(_, at)| *at != node)?;
    let (node, at) = (name_of(node), name_of(at));
    Some(format!("its volumes {first} and {other} are on {node} and {at}: smartnode volume move {other} --to {node}"))
}

/// Why none of the nodes that are up and have a machine's volumes can take it; none if there is no such node.
fn told(volumes: &[String], spec: &MachineSpec, near: &Inventory) -> Option<String> {
    let up = near.values().filter(|node| node.alive).take(NAMED);
    let told: Vec<(String, String)> =
        up.filter_map(|node| Some((node.name.to_string(), obstacle(node, spec)?))).collect();
    let whose = match volumes {
        [only] => format!("its volume {only}"),
        volumes => format!("its volumes {}", volumes.join(", ")),
    };
    match &told[..] {
        [] => None,
        [(node, why)] => Some(format!("only {node} has {whose}, and cannot take it: {why}")),
        all => {
            let each: Vec<String> = all.iter().map(|(node, why)| format!("{node} ({why})")).collect();
            Some(format!("the nodes that have {whose} cannot take it: {}", each.join(", ")))
        }
    }
}

/// Keeps only the nodes to which a machine can take its volumes along.
///
/// # Errors
/// When there is none, with the reason.
pub(crate) fn within_reach(
    cluster: &Cluster,
    record: &MachineRecord,
    inventory: &mut Inventory,
) -> Result<(), Refusal> {
    if record.spec.options.volumes.is_empty() {
        return Ok(());
    }
    let mut refused = None;
    cluster.ledger.read(|state| {
        inventory.retain(|node, _| match state.check_travel(record, *node) {
            Ok(()) => true,
            Err(refusal) => {
                refused = Some(refusal);
                false
            }
        });
    });
    refused.filter(|_| inventory.is_empty()).map_or(Ok(()), Err)
}

/// Sorts nodes by the age of their copies, newest first. Only volumes whose home is none of these nodes count.
pub async fn newest_first(
    cluster: &Cluster,
    hosting: &Hosting,
    record: &MachineRecord,
    mut candidates: Vec<NodeId>,
) -> Vec<NodeId> {
    let volumes = used_together(cluster, record);
    let lost = volumes.iter().filter(|volume| volume.home.is_some_and(|home| !candidates.contains(&home.node)));
    let lost: BTreeSet<VolumeId> = lost.map(|volume| volume.id).collect();
    if lost.is_empty() || candidates.len() < 2 {
        return candidates;
    }
    let mut asked: BTreeMap<NodeId, Vec<VolumeId>> =
        candidates.iter().map(|node| (*node, lost.iter().copied().collect())).collect();
    let mut seen = BTreeMap::new();
    for _ in 0..ASKED {
        seen.append(&mut seen::at(cluster, hosting, asked.clone()).await);
        asked.retain(|node, _| !seen.contains_key(node));
        if asked.is_empty() {
            break;
        }
    }
    rank(&mut candidates, &seen, lost.len());
    // Nodes on which it has failed to start come last: after a second death, a third node may be able to start it.
    candidates.sort_by_key(|node| record.spec.options.history.failed_lately(*node));
    candidates
}

/// The node that has the newest copy of a volume; none while one of the nodes does not answer.
pub async fn newest(cluster: &Cluster, hosting: &Hosting, volume: VolumeId, nodes: BTreeSet<NodeId>) -> Option<NodeId> {
    let seen = seen::at(cluster, hosting, nodes.iter().map(|node| (*node, vec![volume])).collect()).await;
    if seen.len() < nodes.len() {
        return None;
    }
    let mut candidates: Vec<NodeId> = nodes.into_iter().collect();
    rank(&mut candidates, &seen, 1);
    candidates.into_iter().next()
}

/// Sorts nodes by the oldest of the copies that each has, newest first. Those that have fewer than `needed`, or do not
/// answer, come last. Equal ones stay in their order.
fn rank(candidates: &mut [NodeId], seen: &BTreeMap<NodeId, Vec<VolumeSeen>>, needed: usize) {
    let age = |seen: &VolumeSeen| (seen.epoch, seen.at_ms);
    let oldest = |node: &NodeId| {
        let volumes = seen.get(node).filter(|volumes| volumes.len() >= needed)?;
        volumes.iter().map(age).min().filter(|(epoch, _)| *epoch > 0)
    };
    candidates.sort_by_key(|node| Reverse(oldest(node)));
}

#[cfg(test)]
mod tests {
    use fabric::model::VolumeHome;

    use super::*;
    use crate::volumes::seen::VolumeSeenV1;
    use smartnode_member::fixtures;
    use smartnode_member::schedule::Candidate;

    #[test]
    fn a_copy_stands_in_for_a_home_that_nobody_has_written_to_since() {
        let [home, copy, volume] = [NodeId([1; 32]), NodeId([2; 32]), NodeId([3; 32])];
        let volume = VolumeId(*volume.0.first_chunk().unwrap());
        let equal = |of_home: Option<u64>, of_copy: (u64, Option<u64>)| {
            let seen = |epoch, at_ms| {
                let seen = VolumeSeenV1 { volume, epoch, at_ms, bytes: 0, copies: vec![] };
                vec![VolumeSeen::from(seen)]
            };
            is_equal(&[(home, seen(3, of_home)), (copy, seen(of_copy.0, of_copy.1))].into(), volume, (home, copy))
        };
        assert!(equal(Some(70), (3, Some(70))));
        assert!(!equal(Some(70), (3, Some(50))) && !equal(Some(70), (2, Some(70))), "it lacks something");
        assert!(!equal(None, (3, None)), "it has been given to a machine");
        assert!(!is_equal(&BTreeMap::new(), volume, (home, copy)), "nobody answers");
    }

    #[test]
    fn what_keeps_a_machine_from_its_volumes_is_told_of_each_node_that_has_them() {
        let spec = MachineSpec::new("shell".parse().unwrap());
        let full = |number| Candidate { full: true, ..fixtures::candidate(number) };
        let told = |nodes: &[Candidate]| {
            told(&["data".to_owned()], &spec, &nodes.iter().map(|node| (node.id, node.clone())).collect())
        };
        let one = "only n3 has its volume data, and cannot take it: the disk of n3 is nearly full";
        assert_eq!(told(&[full(3)]).as_deref(), Some(one));
        let closed = Some(smartnode_member::schedule::Closed::NoInbound);
        let both = told(&[full(3), Candidate { closed, ..fixtures::candidate(4) }]).unwrap();
        assert!(both.contains("n3 (the disk of n3 is nearly full), n4 (it accepts no connections"), "{both}");
        assert_eq!(told(&[Candidate { alive: false, ..full(3) }]), None, "it waits for that node");
    }

    #[test]
    fn volumes_on_two_nodes_come_together_by_a_command() {
        let volume = |name: &str, node: u8| {
            let (begins, from) = (Beginning::Empty, None);
            let node = NodeId([node; 32]);
            let home = VolumeHome { node, epoch: 1, begins, from, settled: true, lost: false, since_ms: 0 };
            fixtures::volume(name, Some(home))
        };
        let (a, b) = (volume("a", 1), volume("b", 2));
        let of = |volumes: &[&VolumeRecord], down: u8| {
            apart(volumes, |node| node.0[0] != down, |node| format!("n{}", node.0[0]))
        };
        let words = "its volumes a and b are on n1 and n2: smartnode volume move b --to n1";
        assert_eq!(of(&[&a, &b], 0).as_deref(), Some(words));
        assert_eq!(of(&[&a, &b], 2), None, "they wait for that node, or for a copy");
        assert_eq!(of(&[&a, &volume("c", 1)], 0), None);
    }

    #[test]
    fn the_newest_copy_of_the_last_epoch_is_best() {
        let node = |number: u8| NodeId([number; 32]);
        let copy = |epoch, at_ms| {
            let seen = VolumeSeenV1 { volume: VolumeId([1; 16]), epoch, at_ms: Some(at_ms), bytes: 0, copies: vec![] };
            vec![VolumeSeen::from(seen)]
        };
        let seen = [(node(1), copy(3, 50)), (node(2), copy(3, 70)), (node(3), copy(2, 90)), (node(5), copy(0, 99))];
        let seen = seen.into();
        let mut candidates = [node(4), node(5), node(3), node(1), node(2)];
        rank(&mut candidates, &seen, 1);
        assert_eq!(candidates, [node(2), node(1), node(3), node(4), node(5)]);
        rank(&mut candidates, &seen, 2);
        assert_eq!(candidates[0], node(2), "nobody has all: in the order that there was");
    }
}

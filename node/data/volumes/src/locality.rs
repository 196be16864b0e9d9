//! Finds the nodes that have the volumes of a machine's placement group.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use fabric::model::{EpochOrigin, MachineRecord, MachineSpec, VolumeRecord};
use fabric::{Code, NodeId, Refusal, VolumeId, human};
use smartnode_cluster::{COLD_START_GRACE, Cluster, OwnerState, is_booting, owner_states};
use smartnode_scheduler::{Inventory, VolumeLocality, rejection_reason};

use crate::failover;
use crate::lookup::group_volumes;
use crate::manager::VolumeManager;
use crate::status::{self, VolumeStatus};

/// Maximum number of nodes listed in a waiting reason.
const LISTED_NODES_MAX: usize = 3;
/// Attempts to query the age of copies. Retried because a node that misses one query may have by far the newest copy.
const QUERY_ATTEMPTS: usize = 2;

#[async_trait]
impl VolumeLocality for VolumeManager {
    /// The nodes that have a machine's volumes, or copies of those whose primary is dead.
    fn nodes_with_volumes(&self, record: &MachineRecord, inventory: &Inventory) -> Inventory {
        let cluster = &self.cluster;
        filter_nodes(cluster, record, inventory, |_, _| false)
    }

    /// Like `nodes_with_volumes`, plus nodes whose copies equal the primary because nothing was written since the last
    /// sync. A machine that fails to start on the primary may start there.
    async fn nodes_in_sync(&self, record: &MachineRecord, inventory: &Inventory) -> Inventory {
        let cluster = &self.cluster;
        let mut queries: BTreeMap<NodeId, Vec<VolumeId>> = BTreeMap::new();
        let (volumes, mut primaries) = (group_volumes(cluster, record), BTreeMap::<NodeId, Vec<VolumeId>>::new());
        for volume in &volumes {
            let Some(primary) = volume.primary.filter(|primary| primary.settled && !primary.lost) else { continue };
            primaries.entry(primary.node).or_default().push(volume.id);
            let holders = volume.copies.iter().map(|copy| copy.node).chain([primary.node]);
            holders.for_each(|node| queries.entry(node).or_default().push(volume.id));
        }
        let status = status::query_all(self, queries).await;
        // The ledger lists a synchronous copy only while it is in sync.
        let is_synchronous = |id: &VolumeId| volumes.iter().any(|it| it.id == *id && it.options.sync.is_some());
        filter_nodes(cluster, record, inventory, |primary, node| {
            primaries.get(&primary).is_some_and(|volumes| {
                volumes.iter().all(|id| is_synchronous(id) || is_same_checkpoint(&status, *id, (primary, node)))
            })
        })
    }

    /// Why a machine with volumes cannot be placed. `holders` are the nodes that have its volumes. `None` for a machine
    /// without volumes.
    fn waiting_reason(&self, record: &MachineRecord, holders: &Inventory) -> Option<fabric::Reason> {
        let cluster = &self.cluster;
        let owners = owner_states(cluster);
        let booting = booting_nodes(cluster, &owners);
        let is_up = |node: &NodeId| matches!(owners.get(node), Some(OwnerState::Alive | OwnerState::Away));
        cluster.ledger().read(|state| {
            let group = state.scheduling_group(record);
            // The ledger's default reason, which names the node that holds a volume.
            let base = group.missing_volume_reason(NodeId::default(), |_| true)?;
            let is_delayed =
                group.volumes().filter_map(|volume| volume.primary).any(|primary| booting.contains(&primary.node));
            if is_delayed
                && state
                    .nodes_with_copies(record)
                    .iter()
                    .any(|node| group.missing_volume_reason(*node, |_| true).is_none())
            {
                return Some(fabric::reason!(FailoverDelayed, base, human::duration(COLD_START_GRACE)));
            }
            let names: Vec<String> = group.volumes().map(|volume| volume.name.to_string()).collect();
            if let Some(message) = describe_obstacles(&names, &group.spec(), holders) {
                let holder = state.group_anchor(record).filter(|_| record.placement.is_none());
                let hint = holder.map_or_else(String::new, |other| {
                    format!("; run `smartnode machine move {}` to move all machines that share the volume", other.name)
                });
                return Some((message + &hint).into());
            }
            let volumes: Vec<&VolumeRecord> = group.volumes().collect();
            let name_of = |node| state.name_of(node);
            Some(split_reason(&volumes, is_up, name_of).map_or(base, Into::into))
        })
    }

    async fn within_max_loss(
        &self,
        record: &MachineRecord,
        candidates: Vec<NodeId>,
    ) -> Result<Vec<NodeId>, fabric::Reason> {
        if record.spec.options.volumes.is_empty() {
            return Ok(candidates);
        }
        let cluster = &self.cluster;
        let mut volumes: Vec<VolumeRecord> =
            cluster.ledger().read(|state| state.scheduling_group(record).volumes().cloned().collect());
        volumes.retain(|volume| !candidates.iter().all(|node| failover::has_latest(volume, *node)));
        let (owners, mut failing, mut candidates) = (owner_states(cluster), Vec::new(), candidates);
        for volume in volumes {
            let is_up = |node| matches!(owners.get(&node), Some(OwnerState::Alive | OwnerState::Away));
            let Some(primary) = volume.primary.filter(|primary| !primary.lost && is_up(primary.node)) else {
                failing.push(volume);
                continue;
            };
            // The primary may have returned since the candidates were chosen. Only an identical copy can replace it.
            let queries = candidates.iter().chain([&primary.node]).map(|node| (*node, vec![volume.id])).collect();
            let status = status::query_all(self, queries).await;
            candidates.retain(|node| {
                failover::has_latest(&volume, *node) || is_same_checkpoint(&status, volume.id, (primary.node, *node))
            });
        }
        failover::screen(self, &failing, candidates).await
    }

    /// Sorts nodes by the age of their copies, newest first. Considers only volumes whose primary is not among the
    /// candidates.
    async fn newest_first(&self, record: &MachineRecord, mut candidates: Vec<NodeId>) -> Vec<NodeId> {
        let cluster = &self.cluster;
        let volumes = group_volumes(cluster, record);
        let lost =
            volumes.iter().filter(|volume| volume.primary.is_some_and(|primary| !candidates.contains(&primary.node)));
        let lost: BTreeSet<VolumeId> = lost.map(|volume| volume.id).collect();
        if lost.is_empty() || candidates.len() < 2 {
            return candidates;
        }
        let mut queries: BTreeMap<NodeId, Vec<VolumeId>> =
            candidates.iter().map(|node| (*node, lost.iter().copied().collect())).collect();
        let mut status = BTreeMap::new();
        for _ in 0..QUERY_ATTEMPTS {
            status.append(&mut status::query_all(self, queries.clone()).await);
            queries.retain(|node, _| !status.contains_key(node));
            if queries.is_empty() {
                break;
            }
        }
        sort_by_copy_age(&mut candidates, &status, lost.len());
        // Nodes where the machine failed to start come last, so that another node gets tried.
        candidates.sort_by_key(|node| record.spec.options.history.failure_recency(*node));
        candidates
    }
}

impl VolumeManager {
    /// The best destination for a machine whose node has lost its volumes.
    ///
    /// # Errors
    /// Fails if every copy exceeds the maximum loss.
    pub async fn best_copy_holder(&self, record: &MachineRecord, candidates: Vec<NodeId>) -> Result<NodeId, Refusal> {
        let mut lost = group_volumes(&self.cluster, record);
        lost.retain(|volume| volume.primary.is_some_and(|primary| primary.lost));
        let allowed =
            failover::screen(self, &lost, candidates).await.map_err(|reason| Refusal::new(Code::InUse, reason))?;
        let best = self.newest_first(record, allowed).await.into_iter().next();
        best.ok_or_else(|| Refusal::new(Code::NoNode, fabric::reason!(NoNode)))
    }
}

/// The nodes that may still be booting after a cold start.
fn booting_nodes(cluster: &Cluster, owners: &BTreeMap<NodeId, OwnerState>) -> BTreeSet<NodeId> {
    owners.keys().copied().filter(|node| is_booting(cluster, *node)).collect()
}

/// Like `nodes_with_volumes`. `in_sync(primary, node)` is whether `node` may replace a live primary.
fn filter_nodes(
    cluster: &Cluster,
    record: &MachineRecord,
    inventory: &Inventory,
    in_sync: impl Fn(NodeId, NodeId) -> bool,
) -> Inventory {
    if record.spec.options.volumes.is_empty() {
        return inventory.clone();
    }
    let owners = owner_states(cluster);
    let booting = booting_nodes(cluster, &owners);
    let is_gone = |node| owners.get(&node).is_none_or(|owner| *owner == OwnerState::Dead) && !booting.contains(&node);
    cluster.ledger().read(|state| {
        let group = state.scheduling_group(record);
        let has_all = |node: NodeId| {
            group.missing_volume_reason(node, |primary| is_gone(primary) || in_sync(primary, node)).is_none()
        };
        inventory.iter().filter(|(node, _)| has_all(**node)).map(|(id, node)| (*id, node.clone())).collect()
    })
}

/// Whether two nodes have the same checkpoint of a volume. A primary that was used since the last sync has no
/// checkpoint, so the result is false.
fn is_same_checkpoint(
    status: &BTreeMap<NodeId, Vec<VolumeStatus>>,
    volume: VolumeId,
    (primary, copy): (NodeId, NodeId),
) -> bool {
    let stamp = |node: NodeId| {
        let status = status.get(&node)?.iter().find(|status| status.volume == volume)?;
        Some((status.epoch, status.at_ms?))
    };
    stamp(primary).is_some_and(|at| stamp(copy) == Some(at))
}

/// The waiting reason for volumes whose primaries are on different live nodes, with the command that fixes it.
fn split_reason(
    volumes: &[&VolumeRecord],
    is_up: impl Fn(&NodeId) -> bool,
    name_of: impl Fn(NodeId) -> String,
) -> Option<String> {
    let primary = |volume: &&VolumeRecord| {
        let primary = volume.primary.filter(|primary| primary.settled || primary.origin != EpochOrigin::Empty)?;
        (!primary.lost && is_up(&primary.node)).then(|| (volume.name.clone(), primary.node))
    };
    let mut primaries = volumes.iter().filter_map(primary);
    let (first, node) = primaries.next()?;
    let (other, at) = primaries.find(|(_, at)| *at != node)?;
    let (node, at) = (name_of(node), name_of(at));
    Some(format!(
        "volume {first} is on {node}, but volume {other} is on {at}; run `smartnode volume move {other} --to {node}`"
    ))
}

/// Describes why the live nodes that have the machine's volumes cannot run it. `None` if no such node rejects the
/// machine.
fn describe_obstacles(volumes: &[String], spec: &MachineSpec, holders: &Inventory) -> Option<String> {
    let up = holders.values().filter(|node| node.alive).take(LISTED_NODES_MAX);
    let blocked: Vec<_> = up.filter_map(|node| Some((node.name.to_string(), rejection_reason(node, spec)?))).collect();
    let subject = match volumes {
        [only] => format!("volume {only}"),
        volumes => format!("volumes {}", volumes.join(", ")),
    };
    match &blocked[..] {
        [] => None,
        [(node, why)] => Some(format!("cannot run on {node}, the only node with {subject}: {why}")),
        all => {
            let each: Vec<String> = all.iter().map(|(node, why)| format!("{node} ({why})")).collect();
            Some(format!("cannot run on any node with {subject}: {}", each.join(", ")))
        }
    }
}

/// The node with the newest copy of a volume. `None` if any node does not respond.
pub(crate) async fn newest_copy_node(
    manager: &VolumeManager,
    volume: VolumeId,
    nodes: BTreeSet<NodeId>,
) -> Option<NodeId> {
    let status = status::query_all(manager, nodes.iter().map(|node| (*node, vec![volume])).collect()).await;
    if status.len() < nodes.len() {
        return None;
    }
    let mut candidates: Vec<NodeId> = nodes.into_iter().collect();
    sort_by_copy_age(&mut candidates, &status, 1);
    candidates.into_iter().next()
}

/// Stably sorts nodes by their oldest copy, newest first. Nodes with fewer than `needed` copies or no response come
/// last.
fn sort_by_copy_age(candidates: &mut [NodeId], status: &BTreeMap<NodeId, Vec<VolumeStatus>>, needed: usize) {
    let age = |status: &VolumeStatus| (status.epoch, status.at_ms);
    let oldest = |node: &NodeId| {
        let volumes = status.get(node).filter(|volumes| volumes.len() >= needed)?;
        volumes.iter().map(age).min().filter(|(epoch, _)| *epoch > 0)
    };
    candidates.sort_by_key(|node| Reverse(oldest(node)));
}

#[cfg(test)]
mod tests {
    use fabric::model::VolumePrimary;

    use super::*;
    use smartnode_cluster::fixtures;
    use smartnode_scheduler::Candidate;
    use smartnode_scheduler::fixtures::candidate;

    #[test]
    fn copy_equals_primary_only_without_later_writes() {
        let [primary, copy, volume] = [NodeId([1; 32]), NodeId([2; 32]), NodeId([3; 32])];
        let volume = VolumeId(*volume.0.first_chunk().unwrap());
        let equal = |primary_ms: Option<u64>, copy_stamp: (u64, Option<u64>)| {
            let status = |epoch, at_ms| vec![VolumeStatus::at_checkpoint(volume, epoch, at_ms)];
            is_same_checkpoint(
                &[(primary, status(3, primary_ms)), (copy, status(copy_stamp.0, copy_stamp.1))].into(),
                volume,
                (primary, copy),
            )
        };
        assert!(equal(Some(70), (3, Some(70))));
        assert!(!equal(Some(70), (3, Some(50))) && !equal(Some(70), (2, Some(70))), "it lacks something");
        assert!(!equal(None, (3, None)), "it has been given to a machine");
        assert!(!is_same_checkpoint(&BTreeMap::new(), volume, (primary, copy)), "no node responds");
    }

    #[test]
    fn waiting_reason_lists_each_holders_obstacle() {
        let spec = MachineSpec::new("shell".parse().unwrap());
        let full = |number| Candidate { disk_full: true, ..candidate(number) };
        let reason = |nodes: &[Candidate]| {
            describe_obstacles(&["data".to_owned()], &spec, &nodes.iter().map(|node| (node.id, node.clone())).collect())
        };
        let one = "cannot run on n3, the only node with volume data: the disk of n3 is nearly full";
        assert_eq!(reason(&[full(3)]).as_deref(), Some(one));
        let closed = Some(smartnode_scheduler::Unschedulable::NoInbound);
        let both = reason(&[full(3), Candidate { unschedulable: closed, ..candidate(4) }]).unwrap();
        assert!(both.contains("n3 (the disk of n3 is nearly full), n4 (the node accepts no connections"), "{both}");
        assert_eq!(reason(&[Candidate { alive: false, ..full(3) }]), None, "it waits for that node");
    }

    #[test]
    fn split_volumes_suggest_a_move_command() {
        let volume = |name: &str, node: u8| {
            let (origin, from) = (EpochOrigin::Empty, None);
            let node = NodeId([node; 32]);
            let primary =
                VolumePrimary { node, epoch: 1, origin, previous_node: from, settled: true, lost: false, since_ms: 0 };
            fixtures::volume(name, Some(primary))
        };
        let (a, b) = (volume("a", 1), volume("b", 2));
        let reason = |volumes: &[&VolumeRecord], down: u8| {
            split_reason(volumes, |node| node.0[0] != down, |node| format!("n{}", node.0[0]))
        };
        let message = "volume a is on n1, but volume b is on n2; run `smartnode volume move b --to n1`";
        assert_eq!(reason(&[&a, &b], 0).as_deref(), Some(message));
        assert_eq!(reason(&[&a, &b], 2), None, "they wait for that node, or for a copy");
        assert_eq!(reason(&[&a, &volume("c", 1)], 0), None);
    }

    #[test]
    fn the_newest_copy_of_the_last_epoch_is_best() {
        let node = |number: u8| NodeId([number; 32]);
        let copy = |epoch, at_ms| vec![VolumeStatus::at_checkpoint(VolumeId([1; 16]), epoch, Some(at_ms))];
        let status = [(node(1), copy(3, 50)), (node(2), copy(3, 70)), (node(3), copy(2, 90)), (node(5), copy(0, 99))];
        let status = status.into();
        let mut candidates = [node(4), node(5), node(3), node(1), node(2)];
        sort_by_copy_age(&mut candidates, &status, 1);
        assert_eq!(candidates, [node(2), node(1), node(3), node(4), node(5)]);
        sort_by_copy_age(&mut candidates, &status, 2);
        assert_eq!(candidates[0], node(2), "the order is kept if no node has all volumes");
    }
}

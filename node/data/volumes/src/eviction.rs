//! Chooses the retained data that a nearly full node deletes early.
//!
//! The volumes of a placement group are useful only together, so they are evicted together. Data that a user discarded
//! goes before writes that a failover discarded, and the last good data of an existing volume stays. Each last copy
//! that is deleted is named.

use std::collections::{BTreeMap, BTreeSet};

use fabric::{NewEvent, VolumeId};
use futures_util::future::join_all;
use smartnode_api_types::types::DataLoss;
use smartnode_volume_store::RetainedContent;

use crate::handover::retained::last_copy;
use crate::manager::VolumeManager;
use crate::retained::{self, DELETED, LEFT_BEHIND, PROMOTED, REPLACED, RESTORED};

/// Maximum time between the retention of two volumes by one failover, restore or deletion.
const SAME_EVENT_MS: u64 = 3_600_000;

#[derive(Debug)]
struct Candidate {
    content: RetainedContent,
    /// The other volumes of its placement group. `None` if unknown, as on a worker after a failover.
    siblings: Option<BTreeSet<VolumeId>>,
    is_protected: bool,
    /// Whether a failover discarded writes of this epoch, and that is not acknowledged. False if unknown.
    has_open_loss: bool,
}

impl Candidate {
    fn rank(&self) -> u8 {
        match self.content.retention.reason.as_str() {
            RESTORED | DELETED | PROMOTED => 0,
            REPLACED => 1,
            LEFT_BEHIND if self.has_open_loss => 3,
            _ => 2,
        }
    }

    fn distance_ms(&self, other: &Candidate) -> u64 {
        self.content.retention.since_ms.abs_diff(other.content.retention.since_ms)
    }

    fn belongs_with(&self, other: &Candidate) -> bool {
        let tenant = |it: &Candidate| it.content.identity.as_ref().map(|identity| identity.tenant.clone());
        let is_sibling = match (&self.siblings, &other.siblings) {
            (Some(own), Some(others)) => own.contains(&other.content.volume) || others.contains(&self.content.volume),
            _ => tenant(self) == tenant(other),
        };
        is_sibling
            && self.content.retention.reason == other.content.retention.reason
            && self.distance_ms(other) <= SAME_EVENT_MS
    }
}

/// `first` and the content of its siblings. Of several versions of a volume, the closest in time belongs to the group.
fn group_of<'a>(first: &'a Candidate, all: &'a [Candidate]) -> Vec<&'a Candidate> {
    let mut group = BTreeMap::from([(first.content.volume, first)]);
    for other in all.iter().filter(|other| first.belongs_with(other)) {
        let closest = group.entry(other.content.volume).or_insert(other);
        if first.distance_ms(other) < first.distance_ms(closest) {
            *closest = other;
        }
    }
    group.into_values().collect()
}

fn next_group(all: &[Candidate]) -> Option<Vec<&Candidate>> {
    let mut order: Vec<&Candidate> = all.iter().filter(|it| !it.is_protected).collect();
    order.sort_by_key(|it| (it.rank(), it.content.retention.since_ms));
    order.into_iter().map(|first| group_of(first, all)).find(|group| group.iter().all(|it| !it.is_protected))
}

async fn candidate(manager: &VolumeManager, content: RetainedContent) -> Candidate {
    let (id, ledger) = (content.retention.id, manager.cluster.ledger());
    let siblings: Option<BTreeSet<VolumeId>> = if content.retention.reason == DELETED {
        let options = manager.store.retained_record(id).await.map(|record| record.options).unwrap_or_default();
        Some(options.written_with.iter().chain(&options.snapshot_group).copied().collect())
    } else {
        ledger.read(|state| {
            let volume = state.volumes.get(&content.volume)?;
            Some(state.sibling_volumes(volume).iter().map(|sibling| sibling.id).collect())
        })
    };
    // If no voter responds, this may be the last good data of a volume. The node stops machines instead.
    let is_protected = retained::is_protected(manager, &content).await.unwrap_or(true);
    let has_open_loss = ledger.read(|state| {
        state.volumes.get(&content.volume).is_some_and(|it| it.open_losses().any(|loss| loss.epoch == content.epoch))
    });
    Candidate { content, siblings, is_protected, has_open_loss }
}

/// Reports deleted content and names its last copies. `None` if nothing was deleted.
fn removal_event(node: &str, removed: &[&RetainedContent]) -> Option<NewEvent> {
    let mut names: Vec<String> = removed.iter().copied().map(retained::name_of).collect();
    names.sort();
    let (subject, noun) = (names.first()?.clone(), if names.len() == 1 { "volume" } else { "volumes" });
    let names = names.join(", ");
    let mut clauses =
        vec![format!("retained data of {noun} {names} on {node} was deleted early because the disk is nearly full")];
    let lost = removed.iter().copied().filter_map(last_copy).map(|copy| copy.description).collect();
    clauses.extend(DataLoss { lost, ..DataLoss::default() }.describe());
    Some(NewEvent { kind: "kept-volume-removed", subject, message: clauses.join("; "), data: vec![] })
}

/// Deletes a standby's earlier checkpoints, or else one group. Returns the event to record, if anything was deleted.
pub(crate) async fn evict_next(manager: &VolumeManager) -> Option<NewEvent> {
    if let Some(event) = crate::sites::checkpoints::evict(manager).await {
        return Some(event);
    }
    let contents = manager.store.list_retained().await.ok()?;
    let all = join_all(contents.into_iter().map(|content| candidate(manager, content))).await;
    let mut removed = Vec::new();
    for Candidate { content, .. } in next_group(&all)? {
        let name = retained::name_of(content);
        match manager.store.remove_retained(content.retention.id).await {
            Ok(()) => removed.push(content),
            Err(error) => tracing::warn!(volume = name, %error, "failed to remove retained volume data"),
        }
    }
    removal_event(manager.cluster.name().as_str(), &removed)
}

#[cfg(test)]
mod tests {
    use smartnode_volume_store::RetentionInfo;

    use super::*;

    fn entry(since_ms: u64, volume: u8, reason: &str, siblings: &[u8]) -> Candidate {
        let content = RetainedContent {
            retention: RetentionInfo { id: VolumeId::default(), reason: reason.into(), since_ms, host_ms: 0 },
            volume: VolumeId([volume; 16]),
            identity: None,
            epoch: 1,
            as_of_ms: 0,
            size_bytes: 0,
            bytes: 0,
            created_host_ms: 0,
        };
        let siblings = Some(siblings.iter().map(|number| VolumeId([*number; 16])).collect());
        Candidate { content, siblings, is_protected: false, has_open_loss: false }
    }

    /// The retention times of each evicted group.
    fn evictions(mut all: Vec<Candidate>) -> Vec<Vec<u64>> {
        let mut evicted = Vec::new();
        loop {
            let Some(group) = next_group(&all) else { return evicted };
            let times: Vec<u64> = group.iter().map(|it| it.content.retention.since_ms).collect();
            all.retain(|it| !times.contains(&it.content.retention.since_ms));
            evicted.push(times);
        }
    }

    #[test]
    fn groups_are_evicted_whole_and_unreplicated_writes_last() {
        let all = vec![
            entry(1, 1, LEFT_BEHIND, &[2]),
            entry(2, 3, LEFT_BEHIND, &[]),
            entry(3, 2, LEFT_BEHIND, &[1]),
            entry(50, 1, LEFT_BEHIND, &[2]),
            entry(51, 2, LEFT_BEHIND, &[1]),
            entry(60, 1, REPLACED, &[2]),
            entry(70, 4, DELETED, &[]),
        ];
        assert_eq!(evictions(all), [vec![70], vec![60], vec![1, 3], vec![2], vec![50, 51]]);
    }

    #[test]
    fn writes_of_an_unacknowledged_failover_are_evicted_last() {
        let open = Candidate { has_open_loss: true, ..entry(1, 1, LEFT_BEHIND, &[]) };
        assert_eq!(evictions(vec![open, entry(2, 2, LEFT_BEHIND, &[])]), [[2], [1]]);
    }

    #[test]
    fn an_evicted_last_copy_is_named() {
        let message = |reason: &str| removal_event("n1", &[&entry(1, 1, reason, &[]).content]).unwrap().message;
        let (lost, id) = (message(LEFT_BEHIND), VolumeId::default().short());
        assert!(lost.contains(&format!("; lost the only copy of retained volume {id} (")), "{lost}");
        assert!(lost.ends_with("left-behind)"), "{lost}");
        assert!(!message(RESTORED).contains("only copy"), "the backup still has the data");
        assert!(removal_event("n1", &[]).is_none());
    }

    #[test]
    fn a_protected_member_keeps_its_whole_group() {
        let last = Candidate { is_protected: true, ..entry(2, 2, LEFT_BEHIND, &[1]) };
        assert_eq!(evictions(vec![entry(1, 1, LEFT_BEHIND, &[2]), last, entry(3, 3, LEFT_BEHIND, &[])]), [[3]]);
    }

    #[test]
    fn volumes_without_a_record_are_grouped_by_time() {
        let unknown = |since_ms, volume| Candidate { siblings: None, ..entry(since_ms, volume, LEFT_BEHIND, &[]) };
        let later = 2 * SAME_EVENT_MS;
        assert_eq!(evictions(vec![unknown(1, 1), unknown(2, 2), unknown(later, 3)]), [vec![1, 2], vec![later]]);
    }
}

//! Scheduled snapshots. The primary starts and finishes each one, and the ledger decides which have expired: snapshots
//! stay behind when their volume moves, and a worker has no record of those.
//!
//! An unfinished scheduled snapshot never pins its source. It is cancelled if the source moves, is replaced or is
//! deleted, and the next primary takes another. The snapshots of a deleted volume stay, like all others.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{EpochOrigin, Name, Retention, ScheduledSnapshot, VOLUME_SYNC_INTERVAL_MS, VolumeRecord};
use fabric::{Code, NodeId, Refusal, VolumeId, reason};

use super::super::{State, truncate};
use super::maintenance::outdated;
use super::pending_source;
use crate::command::{Outcome, VolumeCommand};

const PROBLEM_BYTES_MAX: usize = 500;
/// How many later seconds are tried if a snapshot's name is taken.
const NAME_ATTEMPTS: u64 = 10;

/// The snapshots of one instant, as retention sees them.
#[derive(Debug, Clone, Copy)]
struct Taken {
    at_ms: u64,
    /// Whether all members could be restored.
    is_ready: bool,
}

/// The indexes of the expired items, which are sorted oldest first. An unusable item displaces no ready one, and only
/// expires once a newer one is ready.
fn expired_indexes(keep: Retention, all: &[Taken]) -> Vec<usize> {
    let ready: Vec<usize> = (0..all.len()).filter(|index| all[*index].is_ready).collect();
    let mut kept = keep.kept(&all.iter().map(|it| it.at_ms).collect::<Vec<_>>());
    let ready_times: Vec<u64> = ready.iter().map(|index| all[*index].at_ms).collect();
    kept.extend(keep.kept(&ready_times).into_iter().map(|position| ready[position]));
    (0..ready.last().copied().unwrap_or(0)).filter(|index| !kept.contains(index)).collect()
}

/// The names of a group's snapshots: `first`, and then `first-VOLUME`, or `first-NUMBER` if one would be too long.
fn member_names(first: &str, sources: &[&VolumeRecord]) -> Option<Vec<Name>> {
    let with_suffix = |suffix: &dyn Fn(usize) -> String| -> Option<Vec<Name>> {
        let text = |index: usize| if index == 0 { first.to_owned() } else { format!("{first}-{}", suffix(index)) };
        (0..sources.len()).map(|index| text(index).parse().ok()).collect()
    };
    with_suffix(&|index| sources[index].name.to_string()).or_else(|| with_suffix(&|index| index.to_string()))
}

/// Whether a change keeps the volume's unfinished snapshots from reading it.
pub(super) fn ends_snapshots(old: &VolumeRecord, new: &VolumeRecord) -> bool {
    let content = |volume: &VolumeRecord| volume.primary.map(|primary| (primary.node, primary.epoch, primary.lost));
    new.deleted || new.options.is_standby() || content(old) != content(new)
}

impl State {
    /// The volumes that the next scheduled snapshot reads, starting with `volume`. A group omits the volumes that have
    /// no data, or that its machines only read.
    pub fn snapshot_sources<'a>(&'a self, volume: &'a VolumeRecord) -> Vec<&'a VolumeRecord> {
        let is_group = volume.options.snapshot_schedule.as_ref().is_some_and(|schedule| schedule.is_group);
        let mut sources = if is_group { self.sibling_volumes(volume) } else { Vec::new() };
        sources.retain(|other| {
            let users = self.users_of(other);
            let is_written = users.is_empty() || users.iter().any(|it| it.spec.options.writes_to(Some(&other.name)));
            let has_data = other.primary.is_some_and(|it| it.settled || it.origin != EpochOrigin::Empty);
            is_written && has_data && other.snapshot_of.is_none()
        });
        sources.sort_by(|a, b| a.name.cmp(&b.name));
        sources.insert(0, volume);
        sources
    }

    pub(super) fn start_snapshot(&mut self, actor: NodeId, (id, epoch): (VolumeId, u64)) -> Result<Outcome, Refusal> {
        let (volume, now_ms) = (self.volume_on_primary(actor, id, epoch)?, self.now_ms());
        let schedule = volume.options.snapshot_schedule.as_deref();
        let schedule = schedule.filter(|it| it.pending.is_none() && it.due_ms(id) <= now_ms);
        let mut schedule = schedule.cloned().ok_or_else(|| outdated(volume))?;
        let sources = self.snapshot_sources(volume);
        self.check_group_snapshot(&sources)?;
        let names = self.free_snapshot_names(volume, &sources)?;
        let ids: Vec<VolumeId> = sources.iter().map(|source| self.new_snapshot_id(source.id)).collect();
        let mut next = self.clone();
        for ((source, name), snapshot_id) in sources.iter().zip(names).zip(&ids) {
            next.create_volume(&VolumeCommand::Create {
                id: *snapshot_id,
                tenant: volume.tenant.clone(),
                name: name.clone(),
                size_bytes: 0,
                copies: 0,
                sync_interval_ms: VOLUME_SYNC_INTERVAL_MS,
                source: Some(source.name.clone()),
                snapshot: true,
            })?;
            let mut snapshot = next.require_volume(&volume.tenant, &name, None)?.clone();
            snapshot.options.scheduled = Some(Box::new(ScheduledSnapshot { owner: id, ..Default::default() }));
            if ids.len() > 1 {
                snapshot.options.snapshot_group.clone_from(&ids);
            }
            next.put_volume(snapshot);
        }
        (schedule.attempt_ms, schedule.pending) = (Some(now_ms), ids.first().copied());
        let mut volume = volume.clone();
        volume.options.snapshot_schedule = Some(Box::new(schedule));
        next.put_volume(volume);
        *self = next;
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn free_snapshot_names(&self, volume: &VolumeRecord, sources: &[&VolumeRecord]) -> Result<Vec<Name>, Refusal> {
        let first = |seconds: u64| volume.snapshot_name(self.now_ms().saturating_add(seconds * 1_000));
        let mut candidates = (0..NAME_ATTEMPTS).filter_map(|seconds| member_names(&first(seconds), sources));
        let free =
            candidates.find(|names| names.iter().all(|name| self.volume_by_name(&volume.tenant, name).is_none()));
        free.ok_or_else(|| Refusal::new(Code::Exists, reason!(VolumeExists, volume.tenant, first(0))))
    }

    /// The entry's index makes the id unique.
    fn new_snapshot_id(&self, source: VolumeId) -> VolumeId {
        let mut hash = blake3::Hasher::new();
        hash.update(b"snapshot").update(&source.0).update(&self.revision().to_le_bytes());
        let mut id = VolumeId::default();
        id.0.copy_from_slice(&hash.finalize().as_bytes()[..16]);
        id
    }

    pub(super) fn finish_snapshot(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        pending: Option<VolumeId>,
        problem: Option<&str>,
    ) -> Result<Outcome, Refusal> {
        let mut volume = self.volume_on_primary(actor, id, epoch)?.clone();
        let schedule = volume.options.snapshot_schedule.as_deref().filter(|schedule| schedule.pending == pending);
        let mut schedule = schedule.cloned().ok_or_else(|| outdated(&volume))?;
        let snapshot = pending.and_then(|id| self.volumes.get(&id));
        let members = snapshot.map(|snapshot| self.snapshot_members(snapshot)).unwrap_or_default();
        if self.is_restorable(&members) {
            (schedule.ready_ms, schedule.problem) = (members.first().map(|member| member.created_ms), None);
        } else {
            schedule.attempt_ms = problem.map(|_| self.now_ms());
            schedule.problem = problem.map(|problem| truncate(problem, PROBLEM_BYTES_MAX)).or(schedule.problem);
            let unfinished: Vec<VolumeId> =
                members.iter().filter(|member| pending_source(member).is_some()).map(|member| member.id).collect();
            unfinished.into_iter().for_each(|member| self.expire_snapshot(member));
        }
        schedule.pending = None;
        // Also after a failure, since a lowered retention may free the quota or space that the snapshot needs.
        self.expired_snapshots(&volume, schedule.keep).into_iter().for_each(|id| self.expire_snapshot(id));
        volume.options.snapshot_schedule = Some(Box::new(schedule));
        self.put_volume(volume);
        Ok(Outcome::Done { revision: self.revision() })
    }

    pub(super) fn hold_snapshot(&mut self, actor: NodeId, id: VolumeId) -> Result<Outcome, Refusal> {
        self.check_voter_report(actor)?;
        let mut snapshot = self.volume_in_epoch(id, None)?.clone();
        if let Some(mark) = &mut snapshot.options.scheduled {
            mark.held_ms = Some(self.now_ms());
        }
        Ok(self.put_changed_volumes(vec![snapshot]))
    }

    /// The scheduled snapshots of the same instant that have not been deleted.
    fn snapshot_members<'a>(&'a self, snapshot: &'a VolumeRecord) -> Vec<&'a VolumeRecord> {
        let group = &snapshot.options.snapshot_group;
        let mut members: Vec<&VolumeRecord> = group.iter().filter_map(|id| self.volumes.get(id)).collect();
        members.extend(group.is_empty().then_some(snapshot));
        members.retain(|member| !member.deleted && member.options.scheduled.is_some());
        members
    }

    fn is_restorable(&self, members: &[&VolumeRecord]) -> bool {
        let is_intact = |member: &&VolumeRecord| {
            pending_source(member).is_none() && member.damage().is_none() && !self.is_lost(member)
        };
        members.first().is_some_and(|first| members.len() >= first.options.snapshot_group.len())
            && members.iter().all(is_intact)
    }

    /// Whether a machine mounts a snapshot, or it is being cloned or restored.
    fn is_snapshot_needed(&self, snapshot: &VolumeRecord) -> bool {
        !self.users_of(snapshot).is_empty()
            || self.index.pending_clones.contains_key(&snapshot.id)
            || snapshot.options.scheduled.as_ref().is_some_and(|mark| mark.is_held(self.now_ms()))
    }

    /// Whether a schedule may delete this snapshot, along with the rest of its group.
    pub(super) fn is_disposable_snapshot(&self, snapshot: &VolumeRecord) -> bool {
        snapshot.options.scheduled.is_some()
            && !self.snapshot_members(snapshot).into_iter().any(|member| self.is_snapshot_needed(member))
    }

    /// One member of each expired group. The name only narrows the search; the mark decides.
    fn expired_snapshots(&self, volume: &VolumeRecord, keep: Retention) -> Vec<VolumeId> {
        let prefix = volume.snapshot_prefix();
        let named = self.volumes_after(&volume.tenant, &prefix);
        let mut groups: BTreeMap<VolumeId, &VolumeRecord> = BTreeMap::new();
        for snapshot in named.take_while(|it| it.name.as_str().starts_with(&prefix)) {
            if snapshot.options.scheduled.as_ref().is_some_and(|mark| mark.owner == volume.id) {
                let first = snapshot.options.snapshot_group.first().copied().unwrap_or(snapshot.id);
                groups.entry(first).or_insert(snapshot);
            }
        }
        let mut groups: Vec<&VolumeRecord> = groups.into_values().collect();
        groups.sort_by(|a, b| (a.created_ms, &a.name).cmp(&(b.created_ms, &b.name)));
        let taken = |snapshot: &&VolumeRecord| Taken {
            at_ms: snapshot.created_ms,
            is_ready: self.is_restorable(&self.snapshot_members(snapshot)),
        };
        let all: Vec<Taken> = groups.iter().map(taken).collect();
        expired_indexes(keep, &all).into_iter().map(|index| groups[index].id).collect()
    }

    /// Deletes a scheduled snapshot and the rest of its group without retaining their data, unless one is needed.
    fn expire_snapshot(&mut self, id: VolumeId) {
        let Some(snapshot) = self.volumes.get(&id).filter(|it| self.is_disposable_snapshot(it)) else { return };
        let members: Vec<VolumeRecord> = self.snapshot_members(snapshot).into_iter().cloned().collect();
        for mut member in members {
            member.options.scheduled.iter_mut().for_each(|mark| mark.is_expired = true);
            self.mark_deleted(member);
        }
    }

    /// Cancels the scheduled snapshots that still have to read `source`.
    pub(super) fn cancel_scheduled_snapshots(&mut self, source: VolumeId) {
        let pending: BTreeSet<VolumeId> = self.index.pending_clones.get(&source).cloned().unwrap_or_default();
        pending.into_iter().for_each(|id| self.expire_snapshot(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_snapshots_displace_no_ready_one() {
        let expired = |ready: &[bool]| {
            let all: Vec<Taken> = ready.iter().zip(0..).map(|(&is_ready, at_ms)| Taken { at_ms, is_ready }).collect();
            expired_indexes(Retention { last: 2, ..Retention::default() }, &all)
        };
        assert_eq!(expired(&[true, true, true, true]), [0, 1]);
        assert_eq!(expired(&[true, false, true, false, true]), [0, 1]);
        assert!(expired(&[true, true, false, false, false]).is_empty());
        assert!(expired(&[false, false, false]).is_empty() && expired(&[]).is_empty());
    }
}

//! Syncs volume sets (volumes that are replicated together) between simulated hosts. The real daemon code decides which
//! volumes a node commits and which messages it sends. The simulated content is a single number, sent in the commit's
//! `size_bytes` field.

use fabric::{Refusal, VolumeId};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{Pipe, decode, finish, flush, read_frame, read_record, write_record};
use smartnode_volume_store::{
    CommitAckV1, CommitV1, CopyHelloV1, DecideV1, PendingCommit, PrepareV1, SetSync, Stamp, SyncResult, VolumeError,
    commit_set, member_failed_error,
};
use tokio::time::sleep;

use super::{COUNTER_BITS, FakeVolumes, SYNC_BYTES, SYNC_DURATION, SYNC_WAIT_MAX, StoredVolume};
use crate::invariants::last_copies;

async fn acknowledge(primary: &mut Pipe, stamp: Stamp) -> Result<(), VolumeError> {
    write_record(&mut primary.writer, &CommitAckV1 { stamp }).await?;
    Ok(flush(&mut primary.writer).await?)
}

impl FakeVolumes {
    /// Captures all volumes of the set at the same instant.
    fn checkpoint(&self, set: &SetSync<'_>) -> Result<Vec<CommitV1>, VolumeError> {
        let mut commits = Vec::new();
        let is_unverified = set.members.iter().any(|member| self.stored(member.volume).verification.is_some());
        for member in &set.members {
            self.check_intact(member.volume)?;
            if is_unverified {
                self.store.lock().unverified_checkpoints.insert(member.stamp.nonce);
            }
            if member.copies.iter().any(|copy| copy.0.ends_with(&[0; 16])) {
                self.store.lock().local_checkpoints.insert(member.stamp.nonce);
            }
            let stored = self.stored(member.volume);
            if stored.epoch != member.stamp.epoch {
                return Err(VolumeError::WrongEpoch { epoch: member.stamp.epoch, local: stored.epoch });
            }
            self.store.lock().content_checker.pin(member.volume, stored.content_id());
            commits.push(CommitV1 { stamp: member.stamp, size_bytes: stored.content });
        }
        if (set.is_current)() { Ok(commits) } else { Err(VolumeError::Preempted) }
    }

    /// `ids` has each member's id at the receiver.
    pub(super) async fn send_set(&self, set: &SetSync<'_>, ids: &[VolumeId]) -> Result<Vec<SyncResult>, VolumeError> {
        sleep(SYNC_DURATION).await;
        let commits = self.checkpoint(set)?;
        let mut results = vec![SyncResult::default(); commits.len()];
        // Take all streams now, so that a copy that connects later does not receive this older checkpoint.
        let mut streams = Vec::new();
        for node in set.nodes() {
            let (mut copies, mut pipes) = (self.copies.lock().await, Vec::new());
            for (index, member) in set.members.iter().enumerate().filter(|(_, member)| member.copies.contains(&node)) {
                pipes.extend(copies.remove(&(member.volume, node)).map(|pipe| (index, pipe)));
            }
            streams.push((node, pipes));
        }
        for (node, mut pipes) in streams {
            let committable = set.committable_members(node, &|index| pipes.iter().any(|(joined, _)| *joined == index));
            let mut pending = Vec::new();
            for (index, pipe) in &mut pipes {
                pending.push(PendingCommit { volume: ids[*index], commit: commits[*index], pipe });
            }
            let result = match committable.is_empty() {
                true => Err(member_failed_error()),
                false => commit_set(&mut pending, set.atomic).await.map_err(Refusal::from),
            };
            for (index, pipe) in pipes {
                if let Err(reason) = &result {
                    results[index].failed.insert(node, reason.clone());
                } else {
                    results[index].copies.push(node);
                    self.stamp_if_idle(set.members[index].volume, commits[index]);
                    self.copies.lock().await.insert((set.members[index].volume, node), pipe);
                }
            }
        }
        Ok(results)
    }

    pub(super) async fn receive_member(
        &self,
        volume: VolumeId,
        mut primary: Pipe,
        free_space: SpaceCheck<'_>,
    ) -> Result<(), VolumeError> {
        let generation = self.receivers.lock().await.entry(volume).or_default().next_generation();
        write_record(&mut primary.writer, &CopyHelloV1 { stamp: self.stored(volume).stamp }).await?;
        flush(&mut primary.writer).await?;
        while let Some(frame) = read_frame(&mut primary.reader, SYNC_WAIT_MAX).await? {
            let prepare = decode::<PrepareV1>(&frame).ok();
            let commit = prepare.map_or_else(|| decode::<CommitV1>(&frame), |prepare| Ok(prepare.commit))?;
            sleep(SYNC_DURATION).await;
            let is_outdated = !self.is_local_checkpoint(commit) && self.stored(volume).epoch > commit.stamp.epoch;
            if is_outdated || self.receivers.lock().await[&volume].generation != generation {
                return Err(VolumeError::Preempted);
            }
            if free_space(SYNC_BYTES).is_some_and(|free_space| free_space < SYNC_BYTES) {
                self.store.lock().record_coverage("copies-without-room");
                write_record(&mut primary.writer, &Refusal::from(&VolumeError::NoSpace)).await?;
                finish(&mut primary.writer).await?;
                return Err(VolumeError::NoSpace);
            }
            if prepare.is_some() {
                self.receivers.lock().await.entry(volume).or_default().prepared = Some(commit);
                acknowledge(&mut primary, commit.stamp).await?;
                self.apply_decision(&read_record(&mut primary.reader, SYNC_WAIT_MAX).await?).await;
                if self.stored(volume).stamp != Some(commit.stamp) {
                    return Err(VolumeError::Preempted);
                }
            } else {
                self.apply_commit(volume, commit);
            }
            acknowledge(&mut primary, commit.stamp).await?;
        }
        Ok(())
    }

    /// Commits all volumes of the set, if each is still prepared and no failover has advanced its epoch.
    async fn apply_decision(&self, decision: &DecideV1) {
        let (mut receivers, mut commits) = (self.receivers.lock().await, Vec::new());
        for member in &decision.members {
            let prepared = &mut receivers.entry(member.volume).or_default().prepared;
            let Some(commit) = prepared.take_if(|commit| commit.stamp == member.stamp) else { return };
            if self.stored(member.volume).epoch > commit.stamp.epoch {
                return;
            }
            commits.push((member.volume, commit));
        }
        commits.into_iter().for_each(|(volume, commit)| self.apply_commit(volume, commit));
    }

    /// Marks an unmounted, unchanged primary as identical to its copy by giving it the same sync stamp. Its machine may
    /// then start on either node.
    fn stamp_if_idle(&self, volume: VolumeId, commit: CommitV1) {
        let (stored, is_tracked) = (self.stored(volume), self.store.lock().observer.is_tracked(volume));
        let is_tracked = is_tracked || self.store.lock().is_multi_site;
        let is_unchanged = (stored.epoch, stored.content) == (commit.stamp.epoch, commit.size_bytes);
        if is_tracked && is_unchanged && !self.is_local_checkpoint(commit) && self.check_unmounted(volume).is_ok() {
            self.save(volume, StoredVolume { stamp: Some(commit.stamp), ..stored });
        }
    }

    fn is_local_checkpoint(&self, commit: CommitV1) -> bool {
        self.store.lock().local_checkpoints.contains(&commit.stamp.nonce)
    }

    fn apply_commit(&self, volume: VolumeId, commit: CommitV1) {
        let local = self.stored(volume);
        if local.epoch > 0
            && local.stamp.is_none()
            && local.epoch < commit.stamp.epoch
            && !self.is_local_checkpoint(commit)
        {
            let mut others = self.store.lock().other_contents(volume, self.me);
            others.retain(|other| !self.store.lock().writes.has_diverged(volume, local.content, *other));
            let lost = last_copies::check_overwrite(volume, (local.content, COUNTER_BITS), others);
            lost.into_iter().for_each(|violation| self.recorder.violation(&violation));
        }
        let (epoch, stamp) = (commit.stamp.epoch, Some(commit.stamp));
        let is_unverified = self.store.lock().unverified_checkpoints.contains(&commit.stamp.nonce);
        let earlier = local.earlier_checkpoint().filter(|_| is_unverified && !self.is_local_checkpoint(commit));
        self.save(
            volume,
            StoredVolume { epoch, stamp, content: commit.size_bytes, earlier, ..StoredVolume::default() },
        );
    }
}

/// The receiving side of one volume, in the daemon's memory.
#[derive(Debug, Default)]
pub(super) struct Receiver {
    /// Incremented for each incoming stream. A stream stops once a newer one has arrived.
    generation: u64,
    prepared: Option<CommitV1>,
}

impl Receiver {
    fn next_generation(&mut self) -> u64 {
        *self = Receiver { generation: self.generation + 1, prepared: None };
        self.generation
    }
}

//! Sends and commits volume sets: groups of volumes that are synced to the same point in time.
//!
//! To avoid deadlocks, a set's volumes are locked in id order, the same order that a machine start uses.

use std::collections::BTreeMap;

use fabric::VolumeId;
use fabric::wire::{self, Record};
use futures_util::future::select_all;
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{self, Pipe, StreamError, blocking, read_record, write_record};
use tokio::sync::watch;

use super::receiving::ReceivingCopy;
use super::{HostVolumes, SYNC_TIMEOUT};
use crate::volumes::incoming::IncomingCopy;
use crate::volumes::messages::{CommitAckV1, DecideV1, PrepareV1, Stamp};
use crate::volumes::primary::checkpoint::{self, Source};
use crate::volumes::primary::remote::{self, RemoteSource};
use crate::volumes::primary::{Preemption, preemptible};
use crate::volumes::{SET_VOLUMES_MAX, SetSync, SyncResult, VolumeError, decision};

#[cfg(test)]
mod tests;

/// Keeps `total` equal to the number of urgent tasks, such as machine starts, that are waiting to lock any volume in
/// the set.
async fn sum_waiters(mut members: Vec<Preemption>, total: watch::Sender<usize>) {
    loop {
        total.send_replace(members.iter_mut().map(|member| *member.borrow_and_update()).sum());
        if select_all(members.iter_mut().map(|member| Box::pin(member.changed()))).await.0.is_err() {
            return;
        }
    }
}

async fn acknowledge(primary: &mut Pipe, stamp: Stamp) -> Result<(), StreamError> {
    write_record(&mut primary.writer, &CommitAckV1 { stamp }).await?;
    stream::flush(&mut primary.writer).await
}

impl HostVolumes {
    /// Runs a sync with all members locked. Urgent work on any of them preempts it.
    pub(super) async fn send_set(&self, set: &SetSync<'_>) -> Result<Vec<SyncResult>, VolumeError> {
        let states: BTreeMap<_, _> =
            set.members.iter().map(|member| (member.volume, self.state(member.volume))).collect();
        if states.is_empty() {
            return Ok(Vec::new());
        }
        let (total, preempt) = watch::channel(0);
        let waiters = states.values().map(|state| state.preempt.subscribe()).collect();
        let syncing = async {
            let mut locked = BTreeMap::new();
            for (volume, state) in &states {
                let lock = state.live.clone().lock_owned();
                let live = if locked.is_empty() { lock.await } else { preemptible(&mut preempt.clone(), lock).await? };
                locked.insert(*volume, live);
            }
            let mut sources = Vec::new();
            for member in &set.members {
                let live = locked.remove(&member.volume).ok_or(VolumeError::InUse)?;
                self.check_undamaged(member.volume).await?;
                sources.push(Source::new(member, self.dir(member.volume), live));
            }
            checkpoint::sync(set, sources, &preempt).await
        };
        tokio::select! {
            biased;
            () = sum_waiters(waiters, total) => Err(VolumeError::Preempted),
            results = syncing => results,
        }
    }

    pub(super) async fn send_to_site(
        &self,
        set: &SetSync<'_>,
        remote_ids: &[VolumeId],
    ) -> Result<Vec<SyncResult>, VolumeError> {
        let Some(node) = set.nodes().pop() else { return Ok(Vec::new()) };
        let mut sources = Vec::new();
        for (member, remote_id) in set.members.iter().zip(remote_ids.iter().copied()) {
            self.check_undamaged(member.volume).await?;
            sources.push(RemoteSource {
                member,
                remote_id,
                dir: self.dir(member.volume),
                live: self.state(member.volume).live.clone(),
            });
        }
        remote::sync(set, &sources, node).await
    }

    /// Syncs one volume to all connected copies.
    #[cfg(test)]
    pub(crate) async fn sync_one(&self, volume: VolumeId, stamp: Stamp) -> Result<SyncResult, VolumeError> {
        let copies = self.state(volume).live.lock().await.replicas.keys().copied().collect();
        let members = vec![crate::volumes::SetMember { volume, stamp, copies, required: Vec::new() }];
        Ok(self.send_set(&SetSync::new(members)).await?.remove(0))
    }

    /// Handles a message from the primary. After a `PrepareV1`, the next message must be the commit decision.
    pub(super) async fn dispatch(
        &self,
        receiving: ReceivingCopy,
        frame: &[u8],
        primary: &mut Pipe,
        space: SpaceCheck<'_>,
    ) -> Result<ReceivingCopy, VolumeError> {
        if wire::verify(frame).map_err(StreamError::from)?.0.kind != PrepareV1::TYPE {
            return receiving.handle_frame(frame, primary, space).await;
        }
        let PrepareV1 { commit } = stream::decode(frame)?;
        let (receiving, ()) = receiving.with_copy(move |copy| copy.prepare(&commit)).await?;
        {
            let mut live = receiving.live.lock().await;
            if live.generation != receiving.generation {
                return Err(VolumeError::Preempted);
            }
            live.prepared = Some(commit.stamp);
        }
        acknowledge(primary, commit.stamp).await?;
        self.record_decision(read_record(&mut primary.reader, SYNC_TIMEOUT).await?).await?;
        let (receiving, ()) = receiving.with_copy(move |copy| copy.commit_prepared(&commit)).await?;
        acknowledge(primary, commit.stamp).await?;
        Ok(receiving.with_copy(IncomingCopy::apply).await?.0)
    }

    /// Records the commit decision if all members are still prepared. Does nothing if another stream delivered the
    /// decision first, or if a failover has started to use one of the copies.
    async fn record_decision(&self, decision: DecideV1) -> Result<(), VolumeError> {
        if decision.members.len() > SET_VOLUMES_MAX {
            return Err(StreamError::TooLarge(decision.members.len() as u32).into());
        }
        let members: BTreeMap<VolumeId, Stamp> =
            decision.members.iter().map(|member| (member.volume, member.stamp)).collect();
        let (mut locked, mut dirs) = (Vec::new(), Vec::new());
        for (volume, stamp) in members {
            let state = self.states.lock().get(&volume).cloned();
            let Some(state) = state else { return Ok(()) };
            let live = state.live.clone().lock_owned().await;
            if live.prepared != Some(stamp) {
                return Ok(());
            }
            locked.push(live);
            dirs.push(self.dir(volume));
        }
        // Clear the prepared state first, so that the decision is never retried: after a disk error, a member may
        // discard its journal.
        locked.iter_mut().for_each(|live| live.prepared = None);
        let recorded = blocking(move || {
            let _locked = locked;
            decision::commit(&dirs, &decision)
        });
        Ok(recorded.await??)
    }
}

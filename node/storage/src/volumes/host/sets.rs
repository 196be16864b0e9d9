//! Locks the members of a volume set, to send them or to commit their copies.
//!
//! Volumes are always locked in the order of their ids, as at the start of a machine.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use fabric::ids::VolumeId;
use fabric::wire::{self, Record};
use futures_util::future::select_all;
use tokio::sync::watch;

use super::{HostVolumes, ROUND_MAX, ReceivingCopy};
use crate::images::Pipe;
use crate::stream::{self, StreamError, blocking, read_record, write_record};
use crate::transfer::AskRoom;
use crate::volumes::home::checkpoint::{self, Source};
use crate::volumes::home::{Hurry, unless};
use crate::volumes::incoming::Incoming;
use crate::volumes::messages::{DecideV1, PrepareV1, Stamp, TakenV1};
use crate::volumes::{Round, SET_VOLUMES_MAX, SetRound, VolumeError, decision};

#[cfg(test)]
mod tests;

/// Keeps `total` equal to the number of urgent tasks that wait for any member.
async fn sum_waiters(mut members: Vec<Hurry>, total: watch::Sender<usize>) {
    loop {
        total.send_replace(members.iter_mut().map(|member| *member.borrow_and_update()).sum());
        if select_all(members.iter_mut().map(|member| Box::pin(member.changed()))).await.0.is_err() {
            return;
        }
    }
}

async fn acknowledge(primary: &mut Pipe, stamp: Stamp) -> Result<(), StreamError> {
    write_record(&mut primary.writer, &TakenV1 { stamp }).await?;
    stream::flush(&mut primary.writer).await
}

impl HostVolumes {
    /// Runs a round with all members locked. Urgent work on any of them interrupts it.
    pub(super) async fn send_set(&self, set: &SetRound<'_>) -> Result<Vec<Round>, VolumeError> {
        let states: BTreeMap<_, _> =
            set.members.iter().map(|member| (member.volume, self.known(member.volume))).collect();
        if states.is_empty() {
            return Ok(Vec::new());
        }
        let (total, hurry) = watch::channel(0);
        let waiters = states.values().map(|state| state.hurry.subscribe()).collect();
        let round = async {
            let mut locked = BTreeMap::new();
            for (volume, state) in &states {
                let lock = state.live.clone().lock_owned();
                let live = if locked.is_empty() { lock.await } else { unless(&mut hurry.clone(), lock).await? };
                locked.insert(*volume, live);
            }
            let mut sources = Vec::new();
            for member in &set.members {
                let live = locked.remove(&member.volume).ok_or(VolumeError::InUse)?;
                self.check_undamaged(member.volume).await?;
                sources.push(Source::new(member, self.place(member.volume), live));
            }
            checkpoint::round(set, sources, &hurry).await
        };
        tokio::select! {
            biased;
            () = sum_waiters(waiters, total) => Err(VolumeError::Outrun),
            rounds = round => rounds,
        }
    }

    /// Runs a round for one volume and all of its joined copies.
    #[cfg(test)]
    pub(crate) async fn round(&self, volume: VolumeId, stamp: Stamp) -> Result<Round, VolumeError> {
        let copies = self.known(volume).live.lock().await.replicas.keys().copied().collect();
        let members = vec![crate::volumes::SetMember { volume, stamp, copies, required: Vec::new() }];
        Ok(self.send_set(&SetRound { members, atomic: true, pass_time: None, is_current: &|| true }).await?.remove(0))
    }

    /// Handles a message of the primary. After a prepare message, only the decision may follow.
    pub(super) async fn dispatch(
        &self,
        receiving: ReceivingCopy,
        frame: &[u8],
        primary: &mut Pipe,
        room: AskRoom<'_>,
    ) -> Result<ReceivingCopy, VolumeError> {
        if wire::verify(frame).map_err(StreamError::from)?.0.kind != PrepareV1::TYPE {
            return receiving.hear(frame, primary, room).await;
        }
        let PrepareV1 { commit } = stream::decode(frame)?;
        let (receiving, ()) = receiving.on(move |copy| copy.prepare(&commit)).await?;
        {
            let mut live = receiving.live.lock().await;
            if live.turn != receiving.turn {
                return Err(VolumeError::Outrun);
            }
            live.prepared = Some(commit.stamp);
        }
        acknowledge(primary, commit.stamp).await?;
        self.decide(read_record(&mut primary.reader, ROUND_MAX).await?).await?;
        let (receiving, ()) = receiving.on(move |copy| copy.commit_prepared(&commit)).await?;
        acknowledge(primary, commit.stamp).await?;
        Ok(receiving.on(Incoming::settle).await?.0)
    }

    /// Records the decision if all members are still prepared. They are not if another stream has delivered the decision
    /// first, or if a failover has started to use one of the copies.
    async fn decide(&self, decision: DecideV1) -> Result<(), VolumeError> {
        if decision.members.len() > SET_VOLUMES_MAX {
            return Err(StreamError::Large(decision.members.len() as u32).into());
        }
        let members: BTreeMap<VolumeId, Stamp> =
            decision.members.iter().map(|member| (member.volume, member.stamp)).collect();
        let (mut locked, mut places) = (Vec::new(), Vec::new());
        for (volume, stamp) in members {
            let state = self.known.lock().unwrap_or_else(PoisonError::into_inner).get(&volume).cloned();
            let Some(state) = state else { return Ok(()) };
            let live = state.live.clone().lock_owned().await;
            if live.prepared != Some(stamp) {
                return Ok(());
            }
            locked.push(live);
            places.push(self.place(volume));
        }
        // There is no second attempt: after a disk error, a member may discard its round.
        locked.iter_mut().for_each(|live| live.prepared = None);
        let recorded = blocking(move || {
            let _locked = locked;
            decision::record(&places, &decision)
        });
        Ok(recorded.await??)
    }
}

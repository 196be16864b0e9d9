//! Keeps damaged content from being sent or used.

use std::io;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use fabric::ids::{NodeId, VolumeId};

use super::{HostVolumes, LOOKED_MAX, ReceivingCopy, is_in_use, written};
use crate::images::Pipe;
use crate::stream::{self, StreamError, blocking, write_record};
use crate::volumes::changes::SharedTracer;
use crate::volumes::checksums::CheckChunksV1;
use crate::volumes::home::Live;
use crate::volumes::incoming::finish;
use crate::volumes::place::{UNVERIFIED, VolumeDir};
use crate::volumes::{Damage, VolumeError, damage, is_on_a_node};

#[cfg(test)]
mod tests;

/// Starts to trace a volume's writes.
pub(super) fn start_tracing(
    place: &VolumeDir,
    live: &mut Live,
    tracer: Option<&SharedTracer>,
    can_verify: bool,
) -> io::Result<()> {
    if live.watch.is_none() && !live.open(place)?.is_mounted() {
        damage::detect_outside_writes(place, can_verify && tracer.is_some())?;
    }
    live.watch(place, tracer)
}

impl HostVolumes {
    /// Whether the cluster's feature level allows checksum requests and damage reports.
    pub(super) fn handles_damage(&self) -> bool {
        self.handles_damage.load(Ordering::Relaxed)
    }

    pub(super) async fn find_damage(&self, volume: VolumeId) -> io::Result<Option<Damage>> {
        let unrepairable = self.known(volume).beyond.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let place = self.place(volume);
        let found = blocking(move || match unrepairable {
            Some((at, reason)) if written(&place).ok() == Some(at) => Ok(Some(Damage { reason, is_mountable: false })),
            _ => damage::find(&place),
        });
        found.await?
    }

    pub(super) async fn check_undamaged(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.find_damage(volume).await?.map_or(Ok(()), |damage| Err(VolumeError::Damaged(damage.reason)))
    }

    /// Records that the primary is corrupt. The caller holds the volume's lock.
    pub(super) async fn mark_corrupt(&self, volume: VolumeId, bytes: u64) -> io::Result<()> {
        let place = self.place(volume);
        blocking(move || damage::mark_primary(&place, bytes)).await?
    }

    /// Compares a primary that may have been modified outside its device with a copy that has just joined.
    pub(super) async fn verify_primary(
        &self,
        volume: VolumeId,
        live: &mut Live,
        node: NodeId,
    ) -> Result<(), VolumeError> {
        let (known, place) = (self.known(volume), self.place(volume));
        if !self.handles_damage() || !is_on_a_node(&node) || !place.file(UNVERIFIED).try_exists()? {
            return Ok(());
        }
        let mut next = known.verified_chunks.lock().await;
        let corrupt_bytes = live.verify_against(node, &mut next, &mut known.hurry.subscribe()).await?;
        *next = 0;
        match corrupt_bytes {
            None => {}
            Some(0) => place.remove(UNVERIFIED)?,
            Some(bytes) => self.mark_corrupt(volume, bytes).await?,
        }
        self.check_undamaged(volume).await
    }

    /// Reads a copy once per epoch, however many machines of its group start.
    pub(super) async fn verify_copy(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError> {
        let known = self.known(volume);
        let verified = self.with(volume, move |place, live| {
            let is_done = known.verified_epoch.load(Ordering::Relaxed) == epoch || place.note()?.epoch >= epoch;
            if !is_done && !is_in_use(place)? {
                live.close();
                finish(place)?;
                damage::verify_copy(place)?;
                known.verified_epoch.store(epoch, Ordering::Relaxed);
            }
            Ok(())
        });
        let _locked = verified.await?;
        self.check_undamaged(volume).await
    }

    /// Prepares a resize. A damaged image is left alone, since extending it would hide a truncation.
    pub(super) async fn prepare_resize(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.check_undamaged(volume).await?;
        let place = self.place(volume);
        Ok(blocking(move || if is_in_use(&place)? { Ok(()) } else { damage::forget_checkpoint(&place) }).await??)
    }
}

impl ReceivingCopy {
    pub(super) async fn check(self, request: CheckChunksV1, primary: &mut Pipe) -> Result<Self, VolumeError> {
        let count = request.matching.len() + request.differing.len();
        if count > LOOKED_MAX {
            return Err(StreamError::Large(count as u32).into());
        }
        let (receiving, checked) = self.on(move |copy| copy.check(&request)).await?;
        write_record(&mut primary.writer, &checked).await?;
        stream::flush(&mut primary.writer).await?;
        Ok(receiving)
    }
}

//! Compares complete copies with their volume, a little at a time. Otherwise, a disk that corrupts data would go unnoticed
//! until the copy is needed.
//!
//! A copy returns the digests of some pieces. Pieces that were not written since the copy's last moment must be equal on
//! both nodes; otherwise one of the disks has corrupted them. A piece counts as damaged only when it differs twice, because
//! a write reaches the disk before the kernel reports it.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::ids::{Digest, NodeId};
use futures_util::future::join_all;

use super::blocks::BLOCK;
use super::checksums::{CheckChunksV1, CheckedChunksV1};
use super::home::{Hurry, Live, Replica, hold, unless};
use super::image::PIECE;
use super::messages::{LookV1, LookedV1};
use super::{VolumeError, boottime, is_on_a_node};
use crate::stream::{self, blocking, read_record, write_record};

/// Pieces that are compared at once: 64 MiB.
const LOOK: u64 = 64;
/// Up to this many pieces, a copy always answers, so that a second comparison does not wait until its disk has time.
pub const SURE: usize = 4;
/// Interval between two complete comparisons of a copy.
const REST: Duration = Duration::from_secs(86_400);
/// Time-out for a copy to read these pieces.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// The result of a comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Compared {
    /// Bytes that are damaged in copies. The next round repairs them.
    pub damaged: BTreeMap<NodeId, u64>,
    /// Bytes of the volume that differ from its good copies: the volume itself is damaged.
    pub own: u64,
}

/// The result of verifying one batch of a copy's chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyCheck {
    /// No chunk failed its checksums.
    Intact {
        /// The start of the next batch.
        next_chunk: u64,
    },
    /// The next sync replaces the corrupt chunks.
    Corrupt,
    /// No chunks are left.
    Finished,
}

/// Progress of comparing a copy.
#[derive(Debug, Default)]
pub struct Progress {
    /// The next piece to compare.
    next: u64,
    /// Time since boot when the first piece was compared.
    begun: Option<Duration>,
    /// Pieces that differed once.
    suspects: Vec<u64>,
}

impl Progress {
    /// Whether pieces have to be compared again at once.
    pub fn is_urgent(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Whether there are pieces to compare now.
    fn is_due(&self, now: Duration) -> bool {
        self.next > 0 || self.begun.is_none_or(|begun| now.saturating_sub(begun) >= REST)
    }

    /// The next pieces to compare; the volume has `pieces`.
    fn window(&self, pieces: u64) -> Vec<u64> {
        (self.next..pieces.min(self.next + LOOK)).collect()
    }

    /// Records that these pieces were compared; the volume has `pieces`.
    fn done(&mut self, window: &[u64], pieces: u64, now: Duration) {
        if self.next == 0 {
            self.begun = Some(now);
        }
        self.next = window.last().map_or(0, |last| last + 1);
        if self.next >= pieces {
            self.next = 0;
        }
    }
}

/// Returns the copies whose chunk is corrupt, and whether the primary's is. The primary is at fault if a differing copy
/// `is_intact` by its checksums, or if several copies agree and none matches the primary.
fn judge(own: &Digest, copies: &[(NodeId, Digest)], is_intact: bool) -> (Vec<NodeId>, bool) {
    let differ: Vec<NodeId> = copies.iter().filter(|(_, digest)| digest != own).map(|(node, _)| *node).collect();
    let agree = copies.iter().enumerate().any(|(at, one)| copies[..at].iter().any(|other| one.1 == other.1));
    let is_own = is_intact || (agree && differ.len() == copies.len());
    if is_own { (Vec::new(), true) } else { (differ, false) }
}

/// A chunk, with its digests on the primary and on copies.
type ChunkDigests = (u64, Digest, Vec<(NodeId, Digest)>);

/// Sorts chunks by whether a node's copy matches the primary.
fn classify(found: &[ChunkDigests], node: NodeId) -> CheckChunksV1 {
    let mut sorted = CheckChunksV1::default();
    for (chunk, own, copies) in found {
        match copies.iter().find(|(other, _)| *other == node) {
            Some((_, digest)) if digest == own => sorted.matching.push((*chunk, *own)),
            Some(_) => sorted.differing.push(*chunk),
            None => {}
        }
    }
    sorted
}

impl Replica {
    async fn check(&mut self, request: &CheckChunksV1) -> Result<CheckedChunksV1, VolumeError> {
        write_record(&mut self.pipe.writer, request).await?;
        stream::flush(&mut self.pipe.writer).await?;
        Ok(read_record(&mut self.pipe.reader, ANSWER_MAX).await?)
    }

    async fn look(&mut self, pieces: &[u64]) -> Result<Vec<Digest>, VolumeError> {
        write_record(&mut self.pipe.writer, &LookV1 { pieces: pieces.to_vec() }).await?;
        stream::flush(&mut self.pipe.writer).await?;
        let looked: LookedV1 = read_record(&mut self.pipe.reader, ANSWER_MAX).await?;
        Ok(looked.digests)
    }
}

impl Live {
    /// Gets the digests of these pieces from copies, and computes them here. Returns both for each piece, without the
    /// copies for which the piece was written since their last moment.
    async fn look(
        &mut self,
        nodes: &[NodeId],
        pieces: &[u64],
        hurry: &mut Hurry,
    ) -> Result<Vec<ChunkDigests>, VolumeError> {
        let (Some(image), Some(watch)) = (self.image.clone(), self.watch.clone()) else { return Ok(Vec::new()) };
        let asked: Vec<_> = nodes.iter().filter_map(|node| Some((*node, self.replicas.remove(node)?))).collect();
        let looks = asked.into_iter().map(|(node, mut replica)| async move {
            let looked = replica.look(pieces).await;
            let (told, done) = match looked {
                Ok(digests) => (digests, Ok(())),
                Err(error) => (Vec::new(), Err(error)),
            };
            ((node, told), (node, replica.after(done).await))
        });
        let (mut told, replicas): (Vec<_>, Vec<_>) = unless(hurry, join_all(looks)).await?.into_iter().unzip();
        self.take_back(replicas);
        told.retain(|(node, digests)| digests.len() == pieces.len() && self.replicas.contains_key(node));
        if told.is_empty() {
            return Ok(Vec::new());
        }
        let (wanted, noted) = (pieces.to_vec(), watch.clone());
        let working = self.working.clone().lock_owned().await;
        let own = blocking(move || {
            let _working = working;
            let own = image.pieces(&wanted)?;
            hold(&noted).gather(&image).map(|()| own)
        });
        let own = own.await??;
        self.tell(&watch);
        let since = |node: &NodeId| self.replicas.get(node)?.has.and_then(|has| self.history.since(has));
        let told: Vec<_> =
            told.into_iter().filter_map(|(node, digests)| Some((node, digests, since(&node)?))).collect();
        let found = pieces.iter().zip(own).enumerate().map(|(at, (piece, own))| {
            let unwritten = told.iter().filter(|(.., since)| since.bits(piece * PIECE) == [0; 4]);
            (*piece, own, unwritten.map(|(node, digests, _)| (*node, digests[at])).collect())
        });
        Ok(found.collect())
    }

    /// Has a copy check chunks against its checksums. A copy that fails is removed.
    async fn check(
        &mut self,
        node: NodeId,
        request: &CheckChunksV1,
        hurry: &mut Hurry,
    ) -> Result<CheckedChunksV1, VolumeError> {
        let mut replica = self.replicas.remove(&node).ok_or(VolumeError::Outrun)?;
        let checked = unless(hurry, replica.check(request)).await??;
        self.replicas.insert(node, replica);
        Ok(checked)
    }

    /// Has a copy verify the next chunks that contain data, and schedules the repair of corrupt ones.
    ///
    /// # Errors
    /// When the copy is disconnected, or more urgent work is waiting.
    pub async fn check_copy(&mut self, node: NodeId, first: u64, hurry: &mut Hurry) -> Result<CopyCheck, VolumeError> {
        let image = self.image.clone().ok_or(VolumeError::Outrun)?;
        let batch = blocking(move || {
            let has_data = |chunk: &u64| !image.is_hole(chunk * PIECE * BLOCK, (chunk + 1) * PIECE * BLOCK);
            image.blocks().map(|blocks| (first..blocks.div_ceil(PIECE)).filter(has_data).take(LOOK as usize).collect())
        });
        let request = CheckChunksV1 { matching: Vec::new(), differing: batch.await?? };
        let Some(last) = request.differing.last() else { return Ok(CopyCheck::Finished) };
        let corrupt = self.check(node, &request, hurry).await?.corrupt;
        if corrupt.is_empty() {
            return Ok(CopyCheck::Intact { next_chunk: last + 1 });
        }
        let replica = self.replicas.get_mut(&node).ok_or(VolumeError::Outrun)?;
        for chunk in request.differing.iter().filter(|chunk| corrupt.contains(chunk)) {
            replica.behind.insert(chunk * PIECE, PIECE);
        }
        replica.is_damaged = true;
        Ok(CopyCheck::Corrupt)
    }

    /// Compares an image that may have been modified outside its device with a copy that has just joined, from chunk
    /// `next` on. Returns the size of the first differences, or `None` if the copy is too old to compare.
    ///
    /// # Errors
    /// When the comparison is interrupted; `next` is where it resumes.
    pub async fn verify_against(
        &mut self,
        node: NodeId,
        next: &mut u64,
        hurry: &mut Hurry,
    ) -> Result<Option<u64>, VolumeError> {
        let known = self.replicas.get(&node).and_then(|replica| self.history.since(replica.has?));
        let is_traced = self.watch.as_ref().is_some_and(|watch| hold(watch).changes.are_told());
        let Some(image) = self.image.clone().filter(|_| known.is_some() && is_traced) else { return Ok(None) };
        let chunks = blocking(move || image.blocks()).await??.div_ceil(PIECE);
        while *next < chunks {
            let mut differing: Vec<u64> = (*next..chunks).take(SURE).collect();
            // The second pass rules out writes that the kernel had not reported yet.
            for _ in 0..2 {
                if !differing.is_empty() {
                    let found = self.look(&[node], &differing, hurry).await?;
                    if found.is_empty() {
                        return Err(VolumeError::Outrun);
                    }
                    differing = classify(&found, node).differing;
                }
            }
            if !differing.is_empty() {
                let request = CheckChunksV1 { matching: Vec::new(), differing };
                let corrupt = self.check(node, &request, hurry).await?.corrupt;
                let own = request.differing.iter().filter(|chunk| !corrupt.contains(chunk)).count() as u64;
                if own > 0 {
                    return Ok(Some(own * PIECE * BLOCK));
                }
            }
            *next += SURE as u64;
        }
        Ok(Some(0))
    }

    /// Compares some pieces of one complete copy. Does nothing if changes can only be found by reading the whole volume.
    ///
    /// # Errors
    /// When the volume cannot be read, or more urgent work is waiting.
    pub async fn compare(
        &mut self,
        progress: &mut BTreeMap<NodeId, Progress>,
        has_checksums: bool,
        hurry: &mut Hurry,
    ) -> Result<Compared, VolumeError> {
        let is_told = self.watch.as_ref().is_some_and(|watch| hold(watch).changes.are_told());
        let Some(image) = self.image.clone().filter(|_| is_told) else { return Ok(Compared::default()) };
        let complete = |(node, replica): &(&NodeId, &Replica)| is_on_a_node(node) && replica.has.is_some();
        let nodes: Vec<NodeId> = self.replicas.iter().filter(complete).map(|(node, _)| *node).collect();
        let pieces = blocking(move || image.blocks()).await??.div_ceil(PIECE);
        progress.retain(|node, _| nodes.contains(node));
        let now = boottime();
        let suspected = nodes.iter().find(|node| progress.get(node).is_some_and(Progress::is_urgent));
        if let Some(node) = suspected {
            let suspects = std::mem::take(&mut progress.entry(*node).or_default().suspects);
            return self.be_sure(&nodes, &suspects, has_checksums, hurry).await;
        }
        // The copy that has waited longest.
        let due = nodes.iter().filter(|node| progress.get(node).is_none_or(|progress| progress.is_due(now)));
        let Some(node) = due.min_by_key(|node| progress.get(node).map(|progress| (progress.begun, progress.next)))
        else {
            return Ok(Compared::default());
        };
        let progress = progress.entry(*node).or_default();
        let window = progress.window(pieces);
        let found = self.look(&[*node], &window, hurry).await?;
        if !found.is_empty() {
            progress.done(&window, pieces, now);
        }
        let mut request = classify(&found, *node);
        progress.suspects = std::mem::take(&mut request.differing);
        if has_checksums && !request.matching.is_empty() {
            self.check(*node, &request, hurry).await?;
        }
        Ok(Compared::default())
    }

    /// Compares the suspected chunks again, in all copies. Corrupt copies are repaired unless the primary is damaged.
    async fn be_sure(
        &mut self,
        nodes: &[NodeId],
        suspects: &[u64],
        has_checksums: bool,
        hurry: &mut Hurry,
    ) -> Result<Compared, VolumeError> {
        let (mut compared, mut repairs) = (Compared::default(), Vec::new());
        for batch in suspects.chunks(SURE) {
            let (found, mut intact) = (self.look(nodes, batch, hurry).await?, Vec::new());
            for node in nodes.iter().filter(|_| has_checksums) {
                intact.extend(self.check(*node, &classify(&found, *node), hurry).await?.intact);
            }
            for (chunk, own, copies) in found {
                let (damaged, is_own) = judge(&own, &copies, intact.contains(&chunk));
                compared.own += u64::from(is_own) * PIECE * BLOCK;
                repairs.extend(damaged.into_iter().map(|node| (node, chunk)));
            }
        }
        if compared.own > 0 {
            return Ok(compared);
        }
        for (node, chunk) in repairs {
            let Some(replica) = self.replicas.get_mut(&node) else { continue };
            replica.behind.insert(chunk * PIECE, PIECE);
            replica.is_damaged = true;
            *compared.damaged.entry(node).or_default() += PIECE * BLOCK;
        }
        Ok(compared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_of_a_copy_is_compared_once_a_day() {
        let (mut progress, day) = (Progress::default(), REST);
        for first in [0, 64, 128] {
            assert!(progress.is_due(day));
            let window = progress.window(130);
            assert_eq!(window.first(), Some(&first));
            progress.done(&window, 130, day);
        }
        assert!(!progress.is_due(day + day / 2) && progress.is_due(day + day));
        assert_eq!(progress.window(10).len(), 10);
    }

    #[test]
    fn the_disk_that_differs_from_all_others_is_the_damaged_one() {
        let [a, b] = [1, 2].map(|node| NodeId([node; 32]));
        let [good, bad] = [b"good", b"evil"].map(|text| Digest::of(text));
        assert_eq!(judge(&good, &[(a, good), (b, bad)], false), (vec![b], false));
        assert_eq!(judge(&good, &[(a, bad)], false), (vec![a], false), "the copy has no valid checksums");
        assert_eq!(judge(&bad, &[(a, good)], true), (vec![], true));
        assert_eq!(judge(&bad, &[(a, good), (b, good)], false), (vec![], true));
        assert_eq!(judge(&good, &[(a, good), (b, good)], false), (vec![], false));
        assert_eq!(judge(&good, &[], false), (vec![], false));
    }
}

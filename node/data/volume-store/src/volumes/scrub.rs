//! Scrubbing: compares complete copies with their primary, a little at a time. Otherwise disk corruption would go
//! unnoticed until the copy is needed.
//!
//! A copy returns the digests of some chunks. Chunks not written since the copy's last checkpoint must be equal on both
//! nodes; otherwise one of the disks has corrupted them. A chunk counts as damaged only when it differs twice, because
//! a write reaches the disk before the kernel reports it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Digest, NodeId, records};
use futures_util::future::join_all;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::stream::{self, blocking, read_record, write_record};
use tokio::sync::Mutex;

use super::blocks::{BLOCK, BlockSet};
use super::checksums::{CheckChunksV1, CheckedChunksV1};
use super::dir::VolumeDir;
use super::image::{CHUNK_BLOCKS, Image};
use super::messages::{CompareRequestV1, DescribeRequestV1, DigestRequestV1, DigestResponseV1};
use super::primary::{LiveVolume, Preemption, Replica, preemptible};
use super::{VolumeError, boottime, is_real_node};

/// Chunks compared per batch: 64 MiB.
const BATCH_CHUNKS: usize = 64;
const SCRUBBED: &str = "scrubbed";
/// Requests for up to this many chunks bypass the copy's scrub throttle, so that rechecks are not delayed.
pub(crate) const RECHECK_CHUNKS: usize = 4;
const COPIES_REMEMBERED: usize = 8;
/// Interval between two complete comparisons of a copy.
const SCRUB_INTERVAL: Duration = Duration::from_secs(86_400);
/// Timeout for a copy to read a batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubResult {
    /// Damaged bytes in each copy. The next sync repairs them.
    pub damaged: BTreeMap<NodeId, u64>,
    /// Bytes in which the primary differs from its good copies, meaning that the primary is damaged.
    pub primary_damaged_bytes: u64,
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
pub(crate) struct ScrubProgress {
    next_chunk: u64,
    /// Time since boot when the first chunk was compared.
    started_at: Option<Duration>,
    /// Chunks that differed once.
    suspects: Vec<u64>,
    /// When the last complete comparison ended, in Unix milliseconds by the host's clock.
    finished_ms: Option<u64>,
}

/// For each copy's node, the next chunk and the end of the last complete comparison.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
struct ScrubbedV1 {
    copies: Vec<(NodeId, u64, Option<u64>)>,
}

records!(ScrubbedV1 = (1057, 1));

/// The progress that was last saved. A large volume takes longer to scrub than a daemon runs.
pub(crate) fn load_progress(dir: &VolumeDir) -> BTreeMap<NodeId, ScrubProgress> {
    let saved = dir.read::<ScrubbedV1>(SCRUBBED).ok().flatten().unwrap_or_default().copies.into_iter();
    saved
        .map(|(node, next_chunk, finished_ms)| (node, ScrubProgress { next_chunk, finished_ms, ..Default::default() }))
        .collect()
}

pub(crate) fn finished_ms(dir: &VolumeDir) -> BTreeMap<NodeId, u64> {
    load_progress(dir).into_iter().filter_map(|(node, progress)| Some((node, progress.finished_ms?))).collect()
}

fn save_progress(dir: &VolumeDir, all: &BTreeMap<NodeId, ScrubProgress>) {
    let copies = all.iter().map(|(node, progress)| (*node, progress.next_chunk, progress.finished_ms)).collect();
    if let Err(error) = dir.write_unsynced(SCRUBBED, &ScrubbedV1 { copies }) {
        tracing::debug!(volume = %dir.0.display(), %error, "failed to save the progress of a scrub");
    }
}

#[expect(clippy::disallowed_methods, reason = "scrubs of volume files are not simulated")]
fn wall_ms() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl ScrubProgress {
    /// Whether chunks must be rechecked immediately.
    pub(crate) fn is_urgent(&self) -> bool {
        !self.suspects.is_empty()
    }

    fn is_due(&self, now: Duration) -> bool {
        self.next_chunk > 0 || self.started_at.is_none_or(|started| now.saturating_sub(started) >= SCRUB_INTERVAL)
    }

    /// Records that the chunks before `end` were compared, in a volume of `chunks` chunks.
    fn advance(&mut self, end: u64, chunks: u64, (now, wall_ms): (Duration, u64)) {
        if self.next_chunk == 0 || self.started_at.is_none() {
            self.started_at = Some(now);
        }
        self.next_chunk = end;
        if end >= chunks {
            (self.next_chunk, self.finished_ms) = (0, Some(wall_ms));
        }
    }
}

/// Decides which side has a corrupt chunk. Returns the corrupt copies, and whether the primary is corrupt.
///
/// The primary is corrupt if a differing copy passes its checksums (`is_intact`), or if several copies agree and none
/// matches the primary.
fn locate_damage(primary: &Digest, copies: &[(NodeId, Digest)], is_intact: bool) -> (Vec<NodeId>, bool) {
    let differing: Vec<NodeId> = copies.iter().filter(|(_, digest)| digest != primary).map(|(node, _)| *node).collect();
    let agree = copies.iter().enumerate().any(|(at, one)| copies[..at].iter().any(|other| one.1 == other.1));
    let is_primary_corrupt = is_intact || (agree && differing.len() == copies.len());
    if is_primary_corrupt { (Vec::new(), true) } else { (differing, false) }
}

/// A chunk, with its digests on the primary and on copies.
type ChunkDigests = (u64, Digest, Vec<(NodeId, Digest)>);

/// Partitions chunks by whether a node's copy matches the primary.
fn partition_chunks(found: &[ChunkDigests], node: NodeId) -> CheckChunksV1 {
    let mut request = CheckChunksV1::default();
    for (chunk, primary, copies) in found {
        match copies.iter().find(|(other, _)| *other == node) {
            Some((_, digest)) if digest == primary => request.matching.push((*chunk, *primary)),
            Some(_) => request.differing.push(*chunk),
            None => {}
        }
    }
    request
}

/// A request to check the next chunks that contain data; `None` after the last.
async fn next_check(image: Arc<Image>, first: u64) -> Result<Option<CheckChunksV1>, VolumeError> {
    let differing = blocking(move || image.data_chunks(first..u64::MAX, BATCH_CHUNKS)).await??;
    Ok((!differing.is_empty()).then_some(CheckChunksV1 { matching: Vec::new(), differing }))
}

/// Like [`LiveVolume::check_copy`], for a copy at another site. The volume is unlocked while the link is in use.
pub(crate) async fn check_remote_copy(
    live: &Mutex<LiveVolume>,
    node: NodeId,
    first: u64,
) -> Result<CopyCheck, VolumeError> {
    let image = live.lock().await.image.clone().ok_or(VolumeError::Preempted)?;
    let Some(request) = next_check(image, first).await? else { return Ok(CopyCheck::Finished) };
    let mut replica = live.lock().await.detach(node)?;
    let checked = replica.request_check(&request).await?;
    let outcome = replica.record_check(&request, &checked);
    live.lock().await.reattach(node, replica).map(|()| outcome)
}

impl Replica {
    /// Schedules the repair of corrupt chunks.
    fn record_check(&mut self, request: &CheckChunksV1, checked: &CheckedChunksV1) -> CopyCheck {
        if checked.corrupt.is_empty() {
            return CopyCheck::Intact { next_chunk: request.differing.last().map_or(0, |last| last + 1) };
        }
        for chunk in request.differing.iter().filter(|chunk| checked.corrupt.contains(chunk)) {
            self.missing.insert(chunk * CHUNK_BLOCKS, CHUNK_BLOCKS);
        }
        self.is_damaged = true;
        CopyCheck::Corrupt
    }

    async fn request_check(&mut self, request: &CheckChunksV1) -> Result<CheckedChunksV1, VolumeError> {
        write_record(&mut self.pipe.writer, request).await?;
        stream::flush(&mut self.pipe.writer).await?;
        Ok(read_record(&mut self.pipe.reader, RESPONSE_TIMEOUT).await?)
    }

    async fn request_digests(&mut self, chunks: &[u64]) -> Result<Vec<Digest>, VolumeError> {
        write_record(&mut self.pipe.writer, &DigestRequestV1 { chunks: chunks.to_vec() }).await?;
        stream::flush(&mut self.pipe.writer).await?;
        let response: DigestResponseV1 = read_record(&mut self.pipe.reader, RESPONSE_TIMEOUT).await?;
        Ok(response.digests)
    }
}

impl LiveVolume {
    /// Up to `count` chunks from the start of a range that may have data here or on `node`, and the chunk at which to
    /// continue.
    async fn next_batch(
        &mut self,
        node: NodeId,
        (chunks, count): (Range<u64>, usize),
        preempt: &mut Preemption,
    ) -> Result<(Vec<u64>, u64), VolumeError> {
        let image = self.image.clone().ok_or(VolumeError::Preempted)?;
        let mut replica = self.replicas.remove(&node).ok_or(VolumeError::Preempted)?;
        let (mut batch, mut end) = (Vec::from_iter(chunks.clone().take(count + 1)), chunks.end);
        if replica.is_extended && !chunks.is_empty() {
            let request = DescribeRequestV1 { first: chunks.start, end, with_hashes: false };
            let described = preemptible(preempt, replica.describe(request)).await??;
            end = described.end;
            batch = blocking(move || image.data_chunks(chunks.start..end, count + 1)).await??;
            batch.extend(described.chunks.into_iter().map(|(chunk, _)| chunk));
            batch.sort_unstable();
            batch.dedup();
        }
        self.replicas.insert(node, replica);
        let end = batch.get(count).copied().unwrap_or(end);
        batch.truncate(count);
        Ok((batch, end))
    }

    /// Like [`Self::next_batch`], for a copy that cannot list its chunks, such as one at another site. One round trip
    /// covers up to 1 GiB, and leaves only the chunks that differ without having been `written`.
    async fn next_suspects(
        &mut self,
        node: NodeId,
        (chunks, written): (Range<u64>, &BlockSet),
        preempt: &mut Preemption,
    ) -> Result<(Vec<u64>, u64), VolumeError> {
        let (image, Range { start: first, end }) = (self.image.clone().ok_or(VolumeError::Preempted)?, chunks);
        let digests = blocking(move || image.digests(first, image.batch_length(first, end)?)).await??;
        let end = first + (digests.len() as u64).max(1);
        let mut replica = self.replicas.remove(&node).ok_or(VolumeError::Preempted)?;
        let response = preemptible(preempt, replica.compare(CompareRequestV1 { first, digests })).await??;
        self.replicas.insert(node, replica);
        let is_suspect =
            |chunk: &u64| (first..end).contains(chunk) && written.chunk_bitmap(chunk * CHUNK_BLOCKS) == [0; 4];
        let mut suspects: Vec<u64> = response.chunks.into_iter().filter(is_suspect).collect();
        suspects.sort_unstable();
        suspects.dedup();
        let end = suspects.get(RECHECK_CHUNKS).copied().unwrap_or(end);
        suspects.truncate(RECHECK_CHUNKS);
        Ok((suspects, end))
    }

    /// Returns each chunk's digest on the primary and on the copies in `nodes`. A copy is omitted for any chunk that
    /// was written after that copy's last checkpoint.
    async fn collect_digests(
        &mut self,
        nodes: &[NodeId],
        chunks: &[u64],
        preempt: &mut Preemption,
    ) -> Result<Vec<ChunkDigests>, VolumeError> {
        let (Some(image), Some(watch)) = (self.image.clone(), self.watch.clone()) else { return Ok(Vec::new()) };
        let targets: Vec<_> = nodes.iter().filter_map(|node| Some((*node, self.replicas.remove(node)?))).collect();
        let requests = targets.into_iter().map(|(node, mut replica)| async move {
            let result = replica.request_digests(chunks).await;
            let (responses, done) = match result {
                Ok(digests) => (digests, Ok(())),
                Err(error) => (Vec::new(), Err(error)),
            };
            ((node, responses), (node, replica.or_error(done).await))
        });
        let (mut responses, replicas): (Vec<_>, Vec<_>) =
            preemptible(preempt, join_all(requests)).await?.into_iter().unzip();
        self.restore_replicas(replicas);
        responses.retain(|(node, digests)| digests.len() == chunks.len() && self.replicas.contains_key(node));
        if responses.is_empty() {
            return Ok(Vec::new());
        }
        let wanted = chunks.to_vec();
        let guard = self.device_lock.clone().lock_owned().await;
        let primary = blocking(move || {
            let _guard = guard;
            let primary = image.chunk_digests(&wanted)?;
            watch.lock().collect_changes(&image).map(|_| primary)
        });
        let primary = primary.await??;
        self.record_pending();
        let written_since =
            |node: &NodeId| self.replicas.get(node)?.checkpoint.and_then(|stamp| self.history.since(stamp));
        let responses: Vec<_> =
            responses.into_iter().filter_map(|(node, digests)| Some((node, digests, written_since(&node)?))).collect();
        let found = chunks.iter().zip(primary).enumerate().map(|(at, (chunk, primary))| {
            let unwritten = responses
                .iter()
                .filter(|(.., written_since)| written_since.chunk_bitmap(chunk * CHUNK_BLOCKS) == [0; 4]);
            (*chunk, primary, unwritten.map(|(node, digests, _)| (*node, digests[at])).collect())
        });
        Ok(found.collect())
    }

    /// Requests a checksum check of chunks from a copy. Disconnects the copy if the request fails.
    async fn request_check(
        &mut self,
        node: NodeId,
        request: &CheckChunksV1,
        preempt: &mut Preemption,
    ) -> Result<CheckedChunksV1, VolumeError> {
        let mut replica = self.replicas.remove(&node).ok_or(VolumeError::Preempted)?;
        let checked = preemptible(preempt, replica.request_check(request)).await??;
        self.replicas.insert(node, replica);
        Ok(checked)
    }

    /// Has a copy verify the next chunks that contain data, and schedules the repair of corrupt ones.
    ///
    /// # Errors
    /// When the copy is disconnected, or more urgent work is waiting.
    pub(crate) async fn check_copy(
        &mut self,
        node: NodeId,
        first: u64,
        preempt: &mut Preemption,
    ) -> Result<CopyCheck, VolumeError> {
        let image = self.image.clone().ok_or(VolumeError::Preempted)?;
        let Some(request) = next_check(image, first).await? else { return Ok(CopyCheck::Finished) };
        let checked = self.request_check(node, &request, preempt).await?;
        Ok(self.replicas.get_mut(&node).ok_or(VolumeError::Preempted)?.record_check(&request, &checked))
    }

    /// Compares the primary's image with a newly connected copy, starting at chunk `next`. Used when the image may have
    /// been modified without going through its loop device.
    ///
    /// Returns the bytes that differ in the first mismatching batch, 0 if none does, or `None` if the copy is too old
    /// to compare. If the comparison is interrupted, `next` holds the position to resume from.
    pub(crate) async fn verify_against(
        &mut self,
        node: NodeId,
        next: &mut u64,
        preempt: &mut Preemption,
    ) -> Result<Option<u64>, VolumeError> {
        let written = self.replicas.get(&node).and_then(|replica| self.history.since(replica.checkpoint?));
        let Some((image, written)) = self.image.clone().zip(written).filter(|_| self.is_traced()) else {
            return Ok(None);
        };
        let chunks = blocking(move || image.block_count()).await??.div_ceil(CHUNK_BLOCKS);
        while *next < chunks {
            let (mut differing, end) = match self.replicas.get(&node).is_some_and(|replica| replica.is_extended) {
                true => self.next_batch(node, (*next..chunks, RECHECK_CHUNKS), preempt).await?,
                false => self.next_suspects(node, (*next..chunks, &written), preempt).await?,
            };
            // The second pass rules out writes that the kernel had not reported yet.
            for _ in 0..2 {
                if !differing.is_empty() {
                    let found = self.collect_digests(&[node], &differing, preempt).await?;
                    if found.is_empty() {
                        return Err(VolumeError::Preempted);
                    }
                    differing = partition_chunks(&found, node).differing;
                }
            }
            if !differing.is_empty() {
                let request = CheckChunksV1 { matching: Vec::new(), differing };
                let corrupt = self.request_check(node, &request, preempt).await?.corrupt;
                let primary_chunks = request.differing.iter().filter(|chunk| !corrupt.contains(chunk)).count() as u64;
                if primary_chunks > 0 {
                    return Ok(Some(primary_chunks * CHUNK_BLOCKS * BLOCK));
                }
            }
            *next = end;
        }
        Ok(Some(0))
    }

    /// Compares a batch of chunks with one complete copy. Does nothing without kernel write tracing, or
    /// while the primary is unverified and could pass its corruption on as a repair.
    ///
    /// # Errors
    /// Fails if the volume cannot be read, or an urgent operation preempts the comparison.
    pub(crate) async fn scrub_batch(
        &mut self,
        (dir, all): (&VolumeDir, &mut BTreeMap<NodeId, ScrubProgress>),
        preempt: &mut Preemption,
    ) -> Result<ScrubResult, VolumeError> {
        let is_possible = self.is_traced() && self.verification.is_none();
        let Some(image) = self.image.clone().filter(|_| is_possible) else { return Ok(ScrubResult::default()) };
        let complete = |(node, replica): &(&NodeId, &Replica)| is_real_node(node) && replica.checkpoint.is_some();
        let nodes: Vec<NodeId> = self
            .replicas
            .iter()
            .filter(|(node, _)| !super::is_remote(node))
            .filter(complete)
            .map(|(node, _)| *node)
            .collect();
        let chunks = blocking(move || image.block_count()).await??.div_ceil(CHUNK_BLOCKS);
        let now = boottime();
        let suspected = nodes.iter().find(|node| all.get(node).is_some_and(ScrubProgress::is_urgent));
        if let Some(node) = suspected {
            let suspects = std::mem::take(&mut all.entry(*node).or_default().suspects);
            return self.recheck(&nodes, &suspects, preempt).await;
        }
        // A copy that is down for a while keeps its position.
        let has_many = all.len() > COPIES_REMEMBERED;
        all.retain(|node, progress| nodes.contains(node) || !(has_many || progress.is_urgent()));
        // The copy that has waited longest.
        let due = nodes.iter().filter(|node| all.get(node).is_none_or(|progress| progress.is_due(now)));
        let Some(node) =
            due.min_by_key(|node| all.get(node).map(|progress| (progress.started_at, progress.next_chunk)))
        else {
            return Ok(ScrubResult::default());
        };
        let progress = all.entry(*node).or_default();
        let (batch, end) = self.next_batch(*node, (progress.next_chunk..chunks, BATCH_CHUNKS), preempt).await?;
        let found = self.collect_digests(&[*node], &batch, preempt).await?;
        let mut request = partition_chunks(&found, *node);
        progress.suspects = std::mem::take(&mut request.differing);
        if !found.is_empty() || batch.is_empty() {
            progress.advance(end, chunks, (now, wall_ms()));
            save_progress(dir, all);
        }
        if !request.matching.is_empty() {
            self.request_check(*node, &request, preempt).await?;
        }
        Ok(ScrubResult::default())
    }

    /// Compares the suspected chunks again, in all copies. Corrupt copies are repaired unless the primary is damaged.
    async fn recheck(
        &mut self,
        nodes: &[NodeId],
        suspects: &[u64],
        preempt: &mut Preemption,
    ) -> Result<ScrubResult, VolumeError> {
        let (mut result, mut repairs) = (ScrubResult::default(), Vec::new());
        for batch in suspects.chunks(RECHECK_CHUNKS) {
            let (found, mut intact) = (self.collect_digests(nodes, batch, preempt).await?, Vec::new());
            for node in nodes {
                intact.extend(self.request_check(*node, &partition_chunks(&found, *node), preempt).await?.intact);
            }
            for (chunk, primary, copies) in found {
                let (damaged, is_primary) = locate_damage(&primary, &copies, intact.contains(&chunk));
                result.primary_damaged_bytes += u64::from(is_primary) * CHUNK_BLOCKS * BLOCK;
                repairs.extend(damaged.into_iter().map(|node| (node, chunk)));
            }
        }
        if result.primary_damaged_bytes > 0 {
            return Ok(result);
        }
        for (node, chunk) in repairs {
            let Some(replica) = self.replicas.get_mut(&node) else { continue };
            replica.missing.insert(chunk * CHUNK_BLOCKS, CHUNK_BLOCKS);
            replica.is_damaged = true;
            *result.damaged.entry(node).or_default() += CHUNK_BLOCKS * BLOCK;
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_copy_is_compared_once_a_day() {
        let (mut progress, day) = (ScrubProgress::default(), SCRUB_INTERVAL);
        for end in [64, 128, 130] {
            assert!(progress.is_due(day) && progress.finished_ms.is_none());
            progress.advance(end, 130, (day, 7));
        }
        assert!(!progress.is_due(day + day / 2) && progress.is_due(day + day));
        assert_eq!((progress.next_chunk, progress.finished_ms), (0, Some(7)));
    }

    #[test]
    fn damage_is_attributed_to_the_outlier() {
        let [a, b] = [1, 2].map(|node| NodeId([node; 32]));
        let [good, bad] = [b"good", b"evil"].map(|text| Digest::of(text));
        assert_eq!(locate_damage(&good, &[(a, good), (b, bad)], false), (vec![b], false));
        assert_eq!(locate_damage(&good, &[(a, bad)], false), (vec![a], false), "the copy has no valid checksums");
        assert_eq!(locate_damage(&bad, &[(a, good)], true), (vec![], true));
        assert_eq!(locate_damage(&bad, &[(a, good), (b, good)], false), (vec![], true));
        assert_eq!(locate_damage(&good, &[(a, good), (b, good)], false), (vec![], false));
        assert_eq!(locate_damage(&good, &[], false), (vec![], false));
    }
}

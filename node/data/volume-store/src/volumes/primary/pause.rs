//! Pauses the writers of several volumes at the same time, and reads the blocks that their copies lack.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use fabric::Digest;

use super::writes::VolumeHandles;
use crate::volumes::blocks::{BLOCK, BlockSet};
use crate::volumes::boottime;
use crate::volumes::device::Device;
use crate::volumes::freeze::FreezeGuard;
use crate::volumes::image::{CHUNK_BLOCKS, Image, digest};

/// Maximum blocks of one volume read into memory during a pause: 64 MiB.
const VOLUME_BLOCKS_MAX: u64 = 16_384;
/// Maximum blocks of all volumes read during a pause: 256 MiB.
const SET_BLOCKS_MAX: u64 = 65_536;

/// A run of blocks with their content.
#[derive(Debug)]
pub(super) struct BlockRun {
    pub first: u64,
    pub count: u64,
    pub digest: Digest,
    /// Empty for a hole.
    pub bytes: Vec<u8>,
}

impl BlockRun {
    pub(super) fn read(image: &Image, (first, count): (u64, u64)) -> io::Result<Self> {
        let bytes = image.read_data(first, count)?.unwrap_or_default();
        Ok(BlockRun { first, count, digest: digest(&bytes), bytes })
    }
}

/// A volume to pause.
pub(super) struct Target {
    pub handles: VolumeHandles,
    /// Blocks that any of its copies lacks.
    pub missing: BlockSet,
}

/// The changes of one volume up to the pause.
pub(super) struct Delta {
    pub runs: Vec<BlockRun>,
    pub size_bytes: u64,
    /// The volume is not mounted, so it keeps this content until a machine attaches it.
    pub is_unmounted: bool,
}

#[derive(Default)]
pub(super) struct Capture {
    /// One for each target; none if too much has changed, or reading it took too long.
    pub deltas: Option<Vec<Delta>>,
    /// How long writers were paused.
    pub pause: Duration,
}

/// A volume that cannot be written to. Dropping this resumes its writers.
pub(super) struct Paused {
    /// Taken when the writers resume.
    device: Option<Arc<Device>>,
    frozen: Option<FreezeGuard>,
    /// An exclusive handle, which prevents mounting an unmounted device.
    _claimed: Option<File>,
}

impl Paused {
    pub(super) fn begin(device: &Arc<Device>, limit: Duration) -> io::Result<Self> {
        let mut paused = Paused { device: Some(device.clone()), frozen: device.gate.lend(), _claimed: None };
        if paused.frozen.is_none() {
            match device.open_exclusive()? {
                None => paused.frozen = Some(FreezeGuard::freeze(device.mount_root()?, limit)?),
                claimed => paused._claimed = claimed,
            }
        }
        Ok(paused)
    }

    pub(super) fn frozen_since(&self) -> Option<Duration> {
        self.frozen.as_ref().map(|frozen| frozen.since)
    }

    /// Resumes writing. Returns false if writers may have resumed earlier.
    pub(super) fn resume(mut self) -> bool {
        self.release()
    }

    fn release(&mut self) -> bool {
        self.device.take().is_some_and(|device| device.gate.give_back(self.frozen.take()))
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        self.release();
    }
}

/// Reads the missing blocks of all targets as of one instant, by pausing all volumes before reading any. See
/// [`crate::volumes::SetSync::is_idle`].
pub(super) fn capture(mut targets: Vec<Target>, is_idle: bool) -> io::Result<Capture> {
    let (mut limit, mut are_traced) = (Duration::ZERO, true);
    for Target { handles: (device, _, watch), .. } in &targets {
        // Flush now. Otherwise the freeze would have to flush all dirty pages while writers are blocked.
        device.flush()?;
        let watch = watch.lock();
        limit = limit.max(watch.changes.pause_max());
        are_traced &= watch.changes.is_traced();
    }
    if are_traced && !add_latest_writes(&mut targets)? {
        return Ok(Capture::default());
    }
    if is_idle
        && are_traced
        && targets.iter().all(|target| target.handles.0.is_mounted())
        && let Some(deltas) = read_unfrozen(&targets)?
    {
        return Ok(Capture { deltas: Some(deltas), pause: Duration::ZERO });
    }
    let paused = pause_all(targets.iter().map(|target| &target.handles.0), limit)?;
    let since = paused.iter().filter_map(Paused::frozen_since).min();
    let deltas = read_deltas(&mut targets, &paused);
    // `all` stops at the first freeze that timed out; the remaining volumes resume when they are dropped.
    let in_time = paused.into_iter().all(Paused::resume);
    let pause = since.map_or(Duration::ZERO, |since| boottime().saturating_sub(since));
    Ok(Capture { deltas: deltas?.filter(|_| in_time), pause })
}

/// Pauses in parallel, because each freeze waits for the disk.
pub(super) fn pause_all<'a>(
    mut devices: impl Iterator<Item = &'a Arc<Device>>,
    limit: Duration,
) -> io::Result<Vec<Paused>> {
    let Some(first) = devices.next() else { return Ok(Vec::new()) };
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for device in devices {
            threads.push(thread::Builder::new().spawn_scoped(scope, move || Paused::begin(device, limit))?);
        }
        let mut paused = vec![Paused::begin(first, limit)?];
        for thread in threads {
            paused.push(thread.join().map_err(|_| io::Error::other("a thread panicked while freezing a volume"))??);
        }
        Ok(paused)
    })
}

/// Adds the latest writes to the missing blocks. Returns false if write events were lost or the blocks exceed the
/// memory limits.
fn add_latest_writes(targets: &mut [Target]) -> io::Result<bool> {
    let mut total = 0;
    for Target { handles: (_, image, watch), missing } in targets {
        let mut watch = watch.lock();
        watch.collect_changes(image)?;
        missing.union_with(&watch.pending);
        if watch.overflowed || missing.count() > VOLUME_BLOCKS_MAX {
            return Ok(false);
        }
        total += missing.count();
    }
    Ok(total <= SET_BLOCKS_MAX)
}

fn read_deltas(targets: &mut [Target], paused: &[Paused]) -> io::Result<Option<Vec<Delta>>> {
    if !add_latest_writes(targets)? {
        return Ok(None);
    }
    let mut deltas = Vec::new();
    for (target, paused) in targets.iter().zip(paused) {
        deltas.push(read_delta(target, paused.frozen_since().is_none())?);
    }
    Ok(Some(deltas))
}

/// Reads flushed volumes without freezing them, which would take about 50 ms. Returns `None` if a write has completed
/// since [`add_latest_writes`]. Otherwise the blocks are those that a power cut would have left, and the next mount
/// replays the ext4 journal.
fn read_unfrozen(targets: &[Target]) -> io::Result<Option<Vec<Delta>>> {
    let mut deltas = Vec::new();
    for target in targets {
        deltas.push(read_delta(target, false)?);
    }
    for Target { handles: (_, image, watch), .. } in targets {
        let mut watch = watch.lock();
        if !watch.collect_changes(image)?.is_empty() || watch.overflowed {
            return Ok(None);
        }
    }
    Ok(Some(deltas))
}

fn read_delta(Target { handles: (_, image, _), missing }: &Target, is_unmounted: bool) -> io::Result<Delta> {
    let runs = missing.runs(CHUNK_BLOCKS).into_iter().map(|run| BlockRun::read(image, run));
    Ok(Delta { runs: runs.collect::<io::Result<_>>()?, size_bytes: image.block_count()? * BLOCK, is_unmounted })
}

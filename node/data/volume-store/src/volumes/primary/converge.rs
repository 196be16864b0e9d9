//! Copies blocks of volumes that are in use to local files, as of one instant.
//!
//! Blocks are copied while the machines run, and again once they have changed. Writers are paused only for the last few.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use super::pause::{self, Paused};
use super::writes::VolumeHandles;
use crate::volumes::blocks::{BLOCK, BlockSet};
use crate::volumes::boottime;
use crate::volumes::device::ioctl;
use crate::volumes::files::BlockFile;
use crate::volumes::gate::PAUSE_MAX;
use crate::volumes::image::{CHUNK_BLOCKS, Image, write_blocks};

/// Writers are paused once a pass takes no longer than this.
const QUICK_PASS: Duration = Duration::from_millis(20);
/// Copying stops this long into a pause, so that the freeze does not time out.
const PAUSED_COPY_MAX: Duration = Duration::from_millis(1_500);
/// Blocks shared by one call (32 MiB), which blocks writes to the image.
const SHARED_BLOCKS_MAX: u64 = 8_192;
/// From linux/fs.h.
const FICLONERANGE: u32 = 0x4020_940D;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Copy,
    Reflink,
}

/// One volume's part.
pub(super) struct Job {
    pub handles: VolumeHandles,
    pub to: Arc<dyn BlockFile>,
    /// Blocks that `to` lacks.
    pub missing: BlockSet,
    /// Blocks that were written to `to`.
    pub copied: BlockSet,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Each file has the length of its image, and no block is missing.
    Captured,
    /// Call again. The writers are still ahead.
    Unfinished,
    /// Write events were lost, so any block may be missing.
    Overflowed,
}

#[repr(C)]
struct CloneRange {
    source: i64,
    source_offset: u64,
    length: u64,
    offset: u64,
}

fn reflink(from: &File, to: &File, (first, count): (u64, u64)) -> io::Result<()> {
    let (source, offset) = (from.as_raw_fd().into(), first * BLOCK);
    let mut range = CloneRange { source, source_offset: offset, length: count * BLOCK, offset };
    ioctl(to, FICLONERANGE, Some(&mut range)).map(drop)
}

/// Joins runs with short gaps. A reflink costs mostly per call, and the blocks in between may be shared again.
fn join_runs(runs: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    let mut joined: Vec<(u64, u64)> = Vec::new();
    for (first, count) in runs {
        match joined.last_mut() {
            Some(last) if first < last.0 + last.1 + CHUNK_BLOCKS => last.1 = first + count - last.0,
            _ => joined.push((first, count)),
        }
    }
    joined
}

impl Job {
    fn image(&self) -> &Image {
        &self.handles.1
    }

    /// Adds the latest writes. Returns false if some are unknown.
    fn collect(&mut self) -> io::Result<bool> {
        let mut watch = self.handles.2.lock();
        self.missing.union_with(&watch.collect_changes(&self.handles.1)?);
        Ok(!watch.overflowed)
    }

    /// Returns whether all missing blocks were copied before the deadline.
    fn copy(&mut self, method: Method, deadline: Duration) -> io::Result<bool> {
        let length = self.image().file.length()?;
        if self.to.length()? != length {
            self.to.resize(length)?;
        }
        loop {
            let runs = match method {
                Method::Copy => self.missing.pop_runs(CHUNK_BLOCKS),
                Method::Reflink => join_runs(self.missing.pop_runs(SHARED_BLOCKS_MAX)),
            };
            if runs.is_empty() {
                return Ok(true);
            }
            for (index, &(first, count)) in runs.iter().enumerate() {
                if index > 0 && boottime() >= deadline {
                    self.missing.insert(first, count);
                    continue;
                }
                match self.image().file.host_file().zip(self.to.host_file()).filter(|_| method == Method::Reflink) {
                    Some((from, to)) => reflink(from, to, (first, count))?,
                    None => {
                        write_blocks(&*self.to, first, count as u32, self.image().read_data(first, count)?.as_deref())?
                    }
                }
                self.copied.insert(first, count);
            }
            if boottime() >= deadline {
                return Ok(self.missing.is_empty());
            }
        }
    }
}

fn run_pass(jobs: &mut [Job], method: Method, deadline: Duration) -> io::Result<Outcome> {
    for job in jobs.iter_mut() {
        if !job.collect()? {
            return Ok(Outcome::Overflowed);
        }
    }
    for job in jobs {
        if !job.copy(method, deadline)? {
            return Ok(Outcome::Unfinished);
        }
    }
    Ok(Outcome::Captured)
}

/// Works for about `limit` before it pauses writers, or returns.
///
/// `is_outpaced` is for a writer that is as fast as the local disk: it is paused at once, and gets ahead no further.
pub(super) fn run(jobs: &mut [Job], method: Method, limit: Duration, is_outpaced: bool) -> io::Result<Outcome> {
    let (deadline, mut previous) = (boottime() + limit, Duration::MAX);
    while !is_outpaced && previous > QUICK_PASS {
        jobs.iter().try_for_each(|job| job.handles.0.flush())?;
        let started = boottime();
        let outcome = run_pass(jobs, method, deadline.max(started + limit / 2))?;
        if outcome != Outcome::Captured {
            return Ok(outcome);
        }
        let took = boottime().saturating_sub(started);
        if took > previous / 2 {
            break;
        }
        previous = took;
    }
    jobs.iter().try_for_each(|job| job.handles.0.flush())?;
    let paused = pause::pause_all(jobs.iter().map(|job| &job.handles.0), PAUSE_MAX)?;
    let outcome = run_pass(jobs, method, boottime() + PAUSED_COPY_MAX);
    let in_time = paused.into_iter().all(Paused::resume);
    outcome.map(|outcome| if outcome == Outcome::Captured && !in_time { Outcome::Unfinished } else { outcome })
}

/// Tells from the calls of [`run`] whether the writers are as fast as the local copy.
#[derive(Debug, Default)]
pub(super) struct Pace {
    least_missing: Option<u64>,
    stalled_calls: u32,
}

impl Pace {
    const STALLED_CALLS_MAX: u32 = 2;

    pub(super) fn record(&mut self, jobs: &[Job]) {
        let missing: u64 = jobs.iter().map(|job| job.missing.count()).sum();
        self.stalled_calls += u32::from(self.least_missing.is_some_and(|least| missing >= least));
        self.least_missing = Some(self.least_missing.map_or(missing, |least| least.min(missing)));
    }

    pub(super) fn is_outpaced(&self) -> bool {
        self.stalled_calls >= Self::STALLED_CALLS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nearby_runs_are_joined() {
        assert_eq!(join_runs(vec![(0, 1), (9, 2), (266, 1), (523, 4)]), [(0, 267), (523, 4)]);
    }
}

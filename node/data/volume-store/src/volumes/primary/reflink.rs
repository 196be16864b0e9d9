//! Clones volumes that are in use by sharing their blocks, on file systems with reflinks.
//!
//! A single `FICLONE` would block writers for as long as it takes, which is minutes for a fragmented image.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fabric::{NodeId, VolumeId};
use rustix::fs::{Mode, OFlags};
use smartnode_data_io::stream::blocking;
use tokio::sync::Mutex;

use super::LiveVolume;
use super::converge::{self, Job, Method, Outcome, Pace};
use super::remote::DetachedWrites;
use crate::volumes::VolumeError;
use crate::volumes::blocks::{BLOCK, BlockSet};
use crate::volumes::files::BlockFile;

/// The volumes are unlocked this often, so that their syncs and machine starts continue.
const LOCK_TIME_LIMIT: Duration = Duration::from_secs(1);

/// Whether files in a directory can share blocks.
pub fn supports_reflinks(dir: &Path) -> bool {
    let create = || rustix::fs::open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    let probe = || {
        let (from, to) = (create()?, create()?);
        rustix::fs::ftruncate(&from, BLOCK)?;
        rustix::fs::ioctl_ficlone(to, from)
    };
    probe().is_ok()
}

/// A volume whose writes are traced, and the empty file of its clone.
pub(crate) type Source = (Arc<Mutex<LiveVolume>>, Arc<dyn BlockFile>);

/// Makes each file equal to its volume at one common instant, without flushing it. Writes are buffered under the pseudo
/// node id `reader`, which the caller must disconnect.
pub(crate) async fn clone_all(
    sources: &BTreeMap<VolumeId, Source>,
    reader: NodeId,
    is_wanted: &(dyn Fn() -> bool + Sync),
) -> Result<(), VolumeError> {
    // The missing and the copied blocks of each volume. `None` if everything is missing.
    let mut states: Vec<(Option<BlockSet>, BlockSet)> = vec![Default::default(); sources.len()];
    let mut pace = Pace::default();
    while is_wanted() {
        let (mut locked, mut guards, mut jobs, mut restarts) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for ((live, to), (missing, copied)) in sources.values().zip(states) {
            let mut live = live.clone().lock_owned().await;
            guards.push(live.device_lock.clone().lock_owned().await);
            live.record_pending();
            let (handles, writes) = live.handles().zip(live.detached.remove(&reader)).ok_or(VolumeError::Preempted)?;
            live.detached.insert(reader, DetachedWrites::default());
            restarts.push(missing.is_none() || writes.overflowed);
            let mut missing = missing.unwrap_or_default();
            missing.union_with(&writes.blocks);
            jobs.push(Job { handles, to: to.clone(), missing, copied });
            locked.push(live);
        }
        let is_outpaced = pace.is_outpaced();
        let cloned = blocking(move || -> io::Result<_> {
            let _guards = guards;
            for (job, _) in jobs.iter_mut().zip(restarts).filter(|(_, restarts)| *restarts) {
                job.missing.union_with(&job.copied);
                job.handles.1.add_data_blocks(0..u64::MAX, &mut job.missing)?;
            }
            Ok((converge::run(&mut jobs, Method::Reflink, LOCK_TIME_LIMIT, is_outpaced)?, jobs))
        });
        let (outcome, jobs) = cloned.await??;
        if outcome == Outcome::Captured {
            return Ok(());
        }
        for live in &mut locked {
            live.record_pending();
            // The job has seen these writes.
            live.detached.insert(reader, DetachedWrites::default());
        }
        pace.record(&jobs);
        let state = |job: Job| ((outcome != Outcome::Overflowed).then_some(job.missing), job.copied);
        states = jobs.into_iter().map(state).collect();
    }
    Err(VolumeError::Preempted)
}

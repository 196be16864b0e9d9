//! Completes a sync although writes outpace the link, by taking the checkpoint first and sending it afterwards.
//!
//! The missing blocks are copied to an unlinked file beside the image, as of one instant. Later passes send that file,
//! however much is written meanwhile, and then commit its checkpoint.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;
use rustix::fs::{Mode, OFlags};

use super::LiveVolume;
use super::converge::{self, Job, Method, Outcome, Pace};
use crate::space::{space, usable_bytes};
use crate::stream::blocking;
use crate::volumes::VolumeError;
use crate::volumes::blocks::{BLOCK, BlockSet};
use crate::volumes::image::Image;
use crate::volumes::messages::{CommitV1, Stamp};

/// How long one call may copy blocks before it releases the volumes.
const FILL_TIME_LIMIT: Duration = Duration::from_secs(3);

pub(super) struct Spool {
    pub image: Arc<Image>,
    /// The blocks in the file that are not sent yet.
    pub blocks: BlockSet,
    /// Set once the file has all blocks of this checkpoint.
    pub commit: Option<CommitV1>,
    pace: Pace,
}

fn has_space(image: &Image, bytes: u64) -> bool {
    image.path.parent().and_then(space).is_none_or(|disk| usable_bytes(disk) >= bytes)
}

impl Spool {
    /// Creates a spool on the file system of `image`. Returns `None` unless that has space for `bytes` twice, since the
    /// volume keeps growing meanwhile.
    pub(super) fn create(image: &Image, bytes: u64) -> Option<Self> {
        let created = || -> io::Result<File> {
            let dir = image.path.parent().ok_or(io::ErrorKind::NotFound)?;
            if !has_space(image, 2 * bytes) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
            Ok(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?.into())
        };
        let file =
            created().inspect_err(|error| tracing::debug!(%error, "failed to create a spool for a sync")).ok()?;
        let image = Arc::new(Image { file: Arc::new(file), path: image.path.clone() });
        Some(Spool { image, blocks: BlockSet::default(), commit: None, pace: Pace::default() })
    }

    pub(super) fn is_sent(&self) -> bool {
        self.commit.is_some() && self.blocks.is_empty()
    }
}

impl LiveVolume {
    pub(super) fn spool(&self, node: NodeId) -> Option<&Spool> {
        self.replicas.get(&node)?.spool.as_ref()
    }
}

/// Copies what the copies on `node` lack to their spools, and seals the spools if it reaches one instant. Each member
/// comes with the stamp for its checkpoint.
pub(super) async fn fill(
    members: &mut [(&mut LiveVolume, Stamp)],
    node: NodeId,
    is_current: &(dyn Fn() -> bool + Sync),
) -> Result<(), VolumeError> {
    let (mut jobs, mut guards, mut is_outpaced) = (Vec::new(), Vec::new(), false);
    for (live, _) in members.iter_mut() {
        guards.push(live.device_lock.clone().lock_owned().await);
        live.record_pending();
        let (handles, replica) = live.handles().zip(live.replicas.get_mut(&node)).ok_or(VolumeError::Preempted)?;
        replica.spool = replica.spool.take().or_else(|| Spool::create(&handles.1, 0));
        let Some(spool) = &replica.spool else { break };
        is_outpaced |= spool.pace.is_outpaced();
        let (to, missing) = (spool.image.file.clone(), replica.missing.clone());
        jobs.push(Job { handles, to, missing, copied: BlockSet::default() });
    }
    let needed_bytes = jobs.iter().map(|job| job.missing.count() * BLOCK).sum();
    let is_whole = jobs.len() == members.len() && jobs.iter().all(|job| has_space(&job.handles.1, needed_bytes));
    let filled = blocking(move || {
        let _guards = guards;
        let outcome = is_whole.then(|| converge::run(&mut jobs, Method::Copy, FILL_TIME_LIMIT, is_outpaced));
        (outcome.unwrap_or_else(|| Err(io::ErrorKind::StorageFull.into())), jobs)
    });
    let (outcome, jobs) = filled.await?;
    members.iter_mut().for_each(|(live, _)| live.record_pending());
    let outcome = outcome.unwrap_or_else(|error| {
        tracing::info!(node = %node.short(), %error, "failed to spool the changes for a volume copy");
        Outcome::Overflowed
    });
    if outcome == Outcome::Overflowed || !is_current() {
        for replica in members.iter_mut().filter_map(|(live, _)| live.replicas.get_mut(&node)) {
            replica.abandon_spool();
            replica.failed_spools += 1;
        }
        return Ok(());
    }
    for ((live, stamp), job) in members.iter_mut().zip(&jobs) {
        if outcome == Outcome::Captured {
            live.begin_checkpoint(*stamp, &[node]);
        }
        let Some(replica) = live.replicas.get_mut(&node) else { continue };
        let Some(spool) = &mut replica.spool else { continue };
        spool.blocks.union_with(&job.copied);
        spool.pace.record(&jobs);
        replica.missing = job.missing.clone();
        if outcome == Outcome::Captured {
            spool.commit = Some(CommitV1 { stamp: *stamp, size_bytes: job.to.length()? });
            let blocks = spool.blocks.count();
            replica.update_meter(|meter, now| meter.begin_round(blocks, now));
        } else {
            replica.update_meter(|meter, now| meter.record_sent(0, now));
        }
    }
    Ok(())
}

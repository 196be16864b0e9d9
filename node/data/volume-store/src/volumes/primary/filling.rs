//! Fills the spools of a volume set for one node.

use std::io;
use std::time::Duration;

use fabric::NodeId;
use smartnode_data_io::stream::blocking;

use super::LiveVolume;
use super::converge::{self, Job, Method, Outcome};
use super::spool::{Spool, has_space};
use crate::volumes::VolumeError;
use crate::volumes::blocks::{BLOCK, BlockSet};
use crate::volumes::messages::{CommitV1, Stamp};

/// How long one call may copy blocks before it releases the volumes.
const FILL_TIME_LIMIT: Duration = Duration::from_secs(3);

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
            replica.update_meter(|meter, now| meter.progress_at = now);
        }
    }
    Ok(())
}

//! The earlier checkpoints of a standby that is promoted.
//!
//! The undo logs need the image as it was, and the new primary writes to it. So a duplicate of the image is retained
//! together with the logs, and expires like any retained content.

use std::io;
use std::path::Path;
use std::time::Duration;

use fabric::VolumeId;

use super::checkpoint::Duplicate;
use super::{RetentionInfo, list_dir, parse_ids};
use crate::volumes::dir::VolumeDir;
use crate::volumes::past::{self, Past};
use crate::volumes::{Stamp, VolumeError};

/// Each retained content of a volume that has earlier checkpoints, with all its checkpoints.
fn sets(root: &Path, volume: VolumeId) -> io::Result<Vec<(VolumeDir, Vec<Stamp>)>> {
    let dirs = list_dir(root)?.into_iter().filter(|dir| parse_ids(dir).is_some_and(|(of, _)| of == volume));
    let dirs = dirs.map(VolumeDir::new).filter(|dir| dir.has(past::INDEX).unwrap_or(false));
    // Content may expire meanwhile.
    Ok(dirs.filter_map(|dir| past::list(&dir).ok().map(|stamps| (dir, stamps))).collect())
}

/// The retained checkpoints of a volume, oldest first.
pub(crate) fn list(root: &Path, volume: VolumeId) -> io::Result<Vec<Stamp>> {
    let mut all: Vec<Stamp> = sets(root, volume)?.into_iter().flat_map(|(_, stamps)| stamps).collect();
    all.sort_by_key(|stamp| (stamp.at_ms, stamp.nonce));
    all.dedup();
    Ok(all)
}

/// The retained content that has the checkpoint with this nonce.
pub(crate) fn find(root: &Path, volume: VolumeId, nonce: u64) -> io::Result<Option<VolumeDir>> {
    let found = sets(root, volume)?.into_iter().find(|(_, stamps)| stamps.iter().any(|stamp| stamp.nonce == nonce));
    Ok(found.map(|(dir, _)| dir))
}

/// Retains a standby's earlier checkpoints unless they are retained already, and returns whether it did. The caller
/// holds the volume's lock.
pub(crate) fn retain(
    dir: &VolumeDir,
    volume: VolumeId,
    retention: &RetentionInfo,
    (has_space, timeout): (bool, Duration),
) -> Result<bool, VolumeError> {
    let Some(current) = dir.checkpoint()? else { return Ok(false) };
    let retained = list(dir.0.parent().unwrap_or(&dir.0), volume)?;
    if past::list(dir)?.iter().all(|stamp| *stamp == current || retained.contains(stamp)) {
        return Ok(false);
    }
    let duplicate = Duplicate::within(dir, has_space, timeout)?;
    Past::open(dir, current)?.link_into(duplicate.staging())?;
    duplicate.retain(None, volume, retention).map(|()| true)
}

/// Retains a duplicate of the content that [`find`] has returned, at the checkpoint with this nonce.
pub(crate) fn duplicate(
    (dir, volume): (&VolumeDir, VolumeId),
    nonce: u64,
    retention: &RetentionInfo,
    has_space: bool,
) -> Result<Stamp, VolumeError> {
    let stamps = past::list(dir)?;
    let wanted = stamps.iter().find(|stamp| stamp.nonce == nonce);
    let (wanted, last) = wanted.zip(stamps.last()).ok_or(VolumeError::NotRetained)?;
    let logs = Past::open(dir, *last)?.logs_to(*wanted)?.unwrap_or_default();
    Duplicate::for_clone(dir, has_space)?.retain(&logs, volume, retention).map(|()| *wanted)
}

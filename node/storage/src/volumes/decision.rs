//! The commit record for a volume set (volumes that are synced together) on the receiving node.
//!
//! An empty file is hard-linked into the directory of every volume in the set, then written once. That single write
//! commits all of them. After a crash, each volume recovers using its own link. The file is deleted with its last link.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;

use fabric::wire;

use super::dir::VolumeDir;
use super::messages::{DecideV1, Stamp};

const DECISION: &str = "decision";

/// Commits the prepared syncs in these directories. Even on error, either all are committed or none.
pub(crate) fn commit(dirs: &[VolumeDir], decision: &DecideV1) -> io::Result<()> {
    let Some((first, others)) = dirs.split_first() else { return Ok(()) };
    // Unlink any old decision file instead of overwriting it: a volume that has left the set may still need it.
    dirs.iter().try_for_each(remove)?;
    let path = first.file(DECISION);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    others.iter().try_for_each(|dir| fs::hard_link(&path, dir.file(DECISION)))?;
    dirs.iter().try_for_each(|dir| File::open(&dir.0)?.sync_all())?;
    file.write_all(&wire::encode(decision))?;
    file.sync_all()
}

/// Whether the sync prepared with this stamp is committed.
pub(crate) fn is_committed(dir: &VolumeDir, stamp: Stamp) -> io::Result<bool> {
    let Some(mut file) = fabric::if_found(File::open(dir.file(DECISION)))? else { return Ok(false) };
    let mut frame = Vec::new();
    file.read_to_end(&mut frame)?;
    // The daemon that wrote the file may have been killed before it flushed it.
    file.sync_all()?;
    let decision = wire::decode::<DecideV1>(&frame);
    Ok(decision.is_ok_and(|decision| decision.members.iter().any(|member| member.stamp == stamp)))
}

/// Removes a member's link to the decision.
pub(crate) fn remove(dir: &VolumeDir) -> io::Result<()> {
    dir.remove(DECISION)
}

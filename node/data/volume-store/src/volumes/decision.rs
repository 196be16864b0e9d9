//! The commit record for a volume set (volumes that are synced together) on the receiving node.
//!
//! An empty file is hard-linked into the directory of every volume in the set, then written once. That single write
//! commits all of them. After a crash, each volume recovers using its own link. The file is deleted with its last link.

use std::io;

use fabric::wire;

use super::dir::VolumeDir;
use super::files::OpenMode;
use super::messages::{DecideV1, Stamp};

const DECISION: &str = "decision";

/// Commits the prepared syncs in these directories. Even on error, either all are committed or none.
pub(crate) fn commit(dirs: &[VolumeDir], decision: &DecideV1) -> io::Result<()> {
    let Some((first, others)) = dirs.split_first() else { return Ok(()) };
    // Unlink any old decision file instead of overwriting it: a volume that has left the set may still need it.
    dirs.iter().try_for_each(remove)?;
    let (files, file) = (first.files(), first.open(DECISION, OpenMode::Create)?);
    others.iter().try_for_each(|dir| files.hard_link(&first.file(DECISION), &dir.file(DECISION)))?;
    dirs.iter().try_for_each(VolumeDir::sync)?;
    file.write_from(&wire::encode(decision), 0)?;
    file.sync_content()
}

/// Whether the sync prepared with this stamp is committed.
pub(crate) fn is_committed(dir: &VolumeDir, stamp: Stamp) -> io::Result<bool> {
    let Some(file) = fabric::if_found(dir.open(DECISION, OpenMode::Read))? else { return Ok(false) };
    let mut frame = vec![0; file.length()? as usize];
    file.read_into(&mut frame, 0)?;
    // The daemon that wrote the file may have been killed before it flushed it.
    file.sync_content()?;
    let decision = wire::decode::<DecideV1>(&frame);
    Ok(decision.is_ok_and(|decision| decision.members.iter().any(|member| member.stamp == stamp)))
}

/// Removes a member's link to the decision.
pub(crate) fn remove(dir: &VolumeDir) -> io::Result<()> {
    dir.remove(DECISION)
}

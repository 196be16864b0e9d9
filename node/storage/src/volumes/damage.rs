//! Detects and records damage to a volume's content on this node.

use std::io;

use fabric::{human, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::checksums::Checksums;
use super::dirty::{DETACHED, DirtyLog};
use super::image::Image;
use super::messages::VolumeNote;
use super::place::{CHECKSUMS, CORRUPT, DIRTY, IMAGE, UNVERIFIED, VolumeDir};

/// Damage that keeps a node from sending a volume, and from starting machines with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// A description for users.
    pub reason: String,
    /// Only some blocks are corrupt, so a user may choose to continue with the content.
    pub is_mountable: bool,
}

/// Marks the content of one epoch as corrupt.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct CorruptionV1 {
    epoch: u64,
    reason: String,
}

records!(CorruptionV1 = (603, 1));

/// Returns the known damage. Reads only metadata.
pub fn find(place: &VolumeDir) -> io::Result<Option<Damage>> {
    // A primary rewrites a damaged note from the ledger; its data is unaffected.
    let structural = if place.has_bad_note() { place.truncation() } else { place.damage()? };
    if let Some(reason) = structural {
        return Ok(Some(Damage { reason, is_mountable: false }));
    }
    let reason = match place.read::<CorruptionV1>(CORRUPT) {
        Ok(Some(marker)) if marker.epoch >= place.note()?.epoch => marker.reason,
        Ok(_) => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => "some blocks are corrupt".to_owned(),
        Err(error) => return Err(error),
    };
    Ok(Some(Damage { reason, is_mountable: true }))
}

/// Records that a primary differs from its good copies.
pub fn mark_primary(place: &VolumeDir, bytes: u64) -> io::Result<()> {
    let reason = format!("corrupt blocks in {} of data", human::bytes(bytes));
    place.write(CORRUPT, &CorruptionV1 { epoch: place.note()?.epoch, reason })?;
    forget_checkpoint(place)
}

/// Checks a copy against its checksums, and records a mismatch.
pub fn verify_copy(place: &VolumeDir) -> io::Result<()> {
    let note = place.note()?;
    let Some(checksums) = note.stamp.and_then(|stamp| Checksums::find(place, stamp)) else { return Ok(()) };
    let Some(offset) = checksums.first_corrupt(&Image::open(&place.file(IMAGE))?)? else { return Ok(()) };
    let reason = format!("checksum mismatch at offset {}", human::bytes(offset));
    place.write(CORRUPT, &CorruptionV1 { epoch: note.epoch, reason })
}

/// Records that the image no longer derives from a checkpoint by logged writes, so copies must be compared in full.
pub fn forget_checkpoint(place: &VolumeDir) -> io::Result<()> {
    let note = place.note()?;
    if note.stamp.is_some() {
        place.set_note(VolumeNote { stamp: None, ..note })?;
    }
    [DIRTY, UNVERIFIED, CHECKSUMS].into_iter().try_for_each(|name| place.remove(name))
}

/// Accepts the content as it is.
pub fn clear(place: &VolumeDir) -> io::Result<()> {
    forget_checkpoint(place)?;
    place.remove(CORRUPT)
}

/// Prepares the directory for receiving a copy. Suspect content is compared in full.
pub fn prepare_for_copy(place: &VolumeDir) -> io::Result<()> {
    let is_suspect = place.file(CORRUPT).try_exists()? || place.file(UNVERIFIED).try_exists()?;
    if is_suspect { clear(place) } else { place.remove(DIRTY) }
}

/// Handles an image whose modification time changed while it had no device. With `can_verify` the history stays, and
/// the image must match a copy before anything is sent. Otherwise the image is trusted, as before feature level 5.
pub fn detect_outside_writes(place: &VolumeDir, can_verify: bool) -> io::Result<()> {
    let note = place.note()?;
    let is_note_stale = note.stamp.is_some() && place.is_at()?.is_none();
    let is_detached = DirtyLog::open(place).is_some_and(|log| log.cursor == DETACHED);
    if is_note_stale || (is_detached && place.is_modified_after(DIRTY)?) {
        place.mark_unverified()?;
    }
    if !can_verify && place.file(UNVERIFIED).try_exists()? {
        return forget_checkpoint(place);
    }
    if is_note_stale { place.set_note(note) } else { Ok(()) }
}

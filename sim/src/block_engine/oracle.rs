//! Invariant I46: a power cut, a killed daemon or a full disk at any operation leaves a copy's last checkpoint usable.
//!
//! After recovery, a complete copy equals its last acknowledged checkpoint or the one in flight, and passes its checksums.
//! Only an update in place makes it incomplete again. The complete members of a set are from one instant, an earlier
//! checkpoint restores exactly, and a flipped bit is detected.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use rand::rngs::StdRng;
use smartnode_volume_store::{CopyDir, Files, OpenMode, Stamp};

use super::primary::{Primary, number_of};
use crate::disk::FileSystem;

/// The situations that runs have reached.
pub(super) type Coverage = BTreeSet<&'static str>;

fn member_path(member: usize) -> PathBuf {
    PathBuf::from(format!("/volumes/{member}"))
}

pub(super) fn copy_dir(files: &Arc<dyn Files>, member: usize) -> CopyDir {
    CopyDir::new(files.clone(), member_path(member))
}

/// Whether a copy has failed its checksums. Recovery reports such a copy like an incomplete one.
fn is_marked_corrupt(files: &dyn Files, member: usize) -> bool {
    files.modified(&member_path(member).join("corrupt")).is_ok()
}

/// Whether the start of the journal has been freed.
fn is_journal_freed(files: &dyn Files, member: usize) -> bool {
    let path = member_path(member);
    files.modified(&path.join("applying")).is_ok()
        && files.open(&path.join("round"), OpenMode::Read).is_ok_and(|file| file.next_data(0) != Some(0))
}

/// The guarantees that one copy has given to its primary. Checkpoints are identified by number.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Promise {
    /// The last checkpoint that the copy has acknowledged, or reported when it was opened.
    pub checkpoint: Option<usize>,
    /// Set from the first acknowledgement until an update in place.
    pub stays_complete: bool,
    /// The copy can restore this checkpoint or an older one.
    pub earlier: Option<usize>,
}

#[derive(Debug)]
pub(super) struct Oracle {
    pub promises: Vec<Promise>,
    /// The checkpoint whose commit has started. It may survive without an acknowledgement.
    pub in_flight: Option<usize>,
    pub coverage: Coverage,
}

impl Oracle {
    pub(super) fn new(members: usize) -> Self {
        Oracle { promises: vec![Promise::default(); members], in_flight: None, coverage: Coverage::new() }
    }

    fn reach_if(&mut self, situation: &'static str, is_reached: bool) {
        self.coverage.extend(is_reached.then_some(situation));
    }

    /// Checks the checkpoint that a copy reports.
    pub(super) fn check_stamp(&mut self, member: usize, stamp: Option<Stamp>) -> anyhow::Result<()> {
        let (Promise { checkpoint, stays_complete, .. }, in_flight) = (self.promises[member], self.in_flight);
        let found = stamp.map(number_of);
        if found.is_none() {
            ensure!(!stays_complete, "copy {member} is incomplete after it acknowledged checkpoint {checkpoint:?}");
            self.reach_if("in-place-interrupted", checkpoint.is_some());
            return Ok(());
        }
        ensure!(
            found == checkpoint || found == in_flight,
            "copy {member} is at checkpoint {found:?}, expected {checkpoint:?} or {in_flight:?}"
        );
        self.reach_if("rolled-back", found < in_flight);
        self.reach_if("rolled-forward", stays_complete && found > checkpoint);
        Ok(())
    }

    /// Recovers all copies as a failover does, and checks their content.
    pub(super) fn check_recovery(&mut self, disk: &FileSystem, primary: &Primary) -> anyhow::Result<()> {
        let (files, mut checkpoints) = (disk.start_process(), BTreeSet::new());
        for member in 0..self.promises.len() {
            let dir = copy_dir(&files, member);
            let (before, is_freed) = (dir.read_image().ok(), is_journal_freed(&*files, member));
            let stamp = dir.recover_and_verify().with_context(|| format!("failed to recover copy {member}"))?;
            ensure!(!is_marked_corrupt(&*files, member), "copy {member} fails its checksums");
            self.check_stamp(member, stamp)?;
            let Some(checkpoint) = stamp.map(number_of) else { continue };
            let image = dir.read_image()?;
            let is_equal = image.as_slice() == primary.image(checkpoint, member);
            ensure!(is_equal, "copy {member} differs from its checkpoint {checkpoint}");
            let is_replayed = before.as_ref() != Some(&image);
            self.reach_if("journal-replayed", is_replayed);
            self.reach_if("freed-journal-replayed", is_replayed && is_freed);
            self.check_earlier(&files, member, &image, primary)?;
            checkpoints.insert(checkpoint);
        }
        ensure!(checkpoints.len() <= 1, "the members of the set are at different checkpoints: {checkpoints:?}");
        Ok(())
    }

    fn check_earlier(
        &mut self,
        files: &Arc<dyn Files>,
        member: usize,
        image: &[u8],
        primary: &Primary,
    ) -> anyhow::Result<()> {
        files.create_dir(Path::new("/duplicates"))?;
        let duplicate = files.open(Path::new(&format!("/duplicates/{member}")), OpenMode::Create)?;
        duplicate.write_from(image, 0)?;
        let found = copy_dir(files, member).restore_earlier(&*duplicate)?.map(number_of);
        if let Some(promised) = self.promises[member].earlier {
            let is_kept = found.is_some_and(|found| found <= promised);
            ensure!(is_kept, "copy {member} has the earlier checkpoint {found:?}, expected {promised}");
        }
        let Some(earlier) = found else { return Ok(()) };
        let mut restored = vec![0_u8; duplicate.length()? as usize];
        duplicate.read_into(&mut restored, 0)?;
        let is_equal = restored.as_slice() == primary.image(earlier, member);
        ensure!(is_equal, "copy {member} restores its earlier checkpoint {earlier} incorrectly");
        self.reach_if("earlier-restored", restored.as_slice() != image);
        Ok(())
    }

    /// Flips a bit in a complete, recovered copy, and checks that a failover rejects the copy.
    pub(super) fn check_bit_rot(&mut self, disk: &FileSystem, member: usize, rng: &mut StdRng) -> anyhow::Result<()> {
        if disk.flip_bit(&member_path(member).join("image"), rng)? {
            let files = disk.start_process();
            let stamp = copy_dir(&files, member).recover_and_verify()?;
            ensure!(stamp.is_none(), "copy {member} passes its checksums with a flipped bit");
            self.reach_if("rot-detected", is_marked_corrupt(&*files, member));
        }
        Ok(())
    }
}

//! The earlier checkpoints of a standby, as a chain of undo logs.
//!
//! Each checkpoint has one [`Earlier`] log with the blocks that were overwritten until the next one was kept. Applying
//! the logs to a duplicate of the image, newest first, restores a checkpoint. That needs no reflinks, and only the
//! space of the changes.
//!
//! The file `past` lists the logs, and names the checkpoint of the image that they apply to. Any other change of the
//! image therefore invalidates them. A sync never fails or waits for lack of space here: the oldest logs are dropped.
#![expect(clippy::disallowed_methods, reason = "the simulator keeps no earlier checkpoints")]

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

use fabric::records;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::space::{DiskSpace, space, watermarks};

use super::blocks::BLOCK;
use super::dir::{IMAGE, VolumeDir};
use super::earlier::{Earlier, LogFiles};
use super::files::OpenMode;
use super::image::Image;
use super::messages::{Stamp, StampV1};

pub(crate) const INDEX: &str = "past";
const LOG_PREFIX: &str = "past-";
/// Marks that checkpoints were dropped before their time, until that is reported.
const DROPPED: &str = "dropped-past";
/// The logs leave `1 / SPARE_DIVISOR` of the disk free for other data, but at most [`SPARE_BYTES_MAX`].
const SPARE_DIVISOR: u64 = 10;
const SPARE_BYTES_MAX: u64 = 4 << 30;

/// Which checkpoints a standby keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointPolicy {
    pub count: u32,
    pub interval_ms: u64,
}

impl CheckpointPolicy {
    /// The first checkpoint of each period is kept, so the volumes of a group choose the same ones.
    fn is_due(self, newest: Option<Stamp>, current: Stamp) -> bool {
        let period = |stamp: Stamp| stamp.at_ms / self.interval_ms.max(1);
        self.count > 0 && newest.is_none_or(|newest| period(newest) != period(current))
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct PastIndexV1 {
    /// The image is at this checkpoint, or at `next`.
    image: StampV1,
    /// Recorded before a sync writes to the image.
    next: Option<StampV1>,
    /// Oldest first.
    checkpoints: Vec<StampV1>,
    /// Whether the newest log exists only for a running clone.
    is_pinned: bool,
}

records!(PastIndexV1 = (1105, 1));

impl PastIndexV1 {
    fn applies_to(&self, stamp: Stamp) -> bool {
        self.image == stamp || self.next == Some(stamp)
    }
}

fn read_index(dir: &VolumeDir) -> io::Result<Option<PastIndexV1>> {
    match dir.read(INDEX) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        read => read,
    }
}

fn log_files(stamp: Stamp) -> LogFiles {
    let data = format!("{LOG_PREFIX}{:016x}", stamp.nonce);
    LogFiles { flags: format!("{data}-blocks"), data }
}

fn has_space(disk: DiskSpace, needed_bytes: u64) -> bool {
    let spare_bytes = (disk.total_bytes / SPARE_DIVISOR).min(SPARE_BYTES_MAX).max(watermarks(disk.total_bytes).high);
    disk.free_bytes >= spare_bytes.saturating_add(needed_bytes)
}

/// Durably removes all earlier checkpoints, and returns whether there were any.
pub(crate) fn discard(dir: &VolumeDir) -> io::Result<bool> {
    if !dir.has(INDEX)? {
        return Ok(false);
    }
    for entry in fs::read_dir(&dir.0)? {
        let name = entry?.file_name();
        name.to_str().filter(|name| name.starts_with(LOG_PREFIX)).map_or(Ok(()), |name| dir.remove(name))?;
    }
    dir.remove(INDEX)?;
    dir.sync().map(|()| true)
}

/// Records an early drop for [`take_dropped`]. A disk without space for an empty file has its own alert.
pub(crate) fn mark_dropped(dir: &VolumeDir) {
    let _ = dir.open(DROPPED, OpenMode::Create);
}

/// Whether checkpoints were dropped early since the last call.
pub(crate) fn take_dropped(dir: &VolumeDir) -> io::Result<bool> {
    let has_dropped = dir.has(DROPPED)?;
    if has_dropped {
        dir.remove(DROPPED)?;
    }
    Ok(has_dropped)
}

/// The kept checkpoints, oldest first, and then the image's. Needs no lock.
pub(crate) fn list(dir: &VolumeDir) -> io::Result<Vec<Stamp>> {
    let index = read_index(dir)?;
    let Some(current) = dir.meta()?.stamp else { return Ok(Vec::new()) };
    let mut all = Vec::new();
    if let Some(index) = index.filter(|index| index.applies_to(current)) {
        all = index.checkpoints;
        all.truncate(all.len().saturating_sub(usize::from(index.is_pinned)));
    }
    all.retain(|stamp| *stamp != current);
    all.push(current);
    Ok(all)
}

/// The image's checkpoint, if the index shows that no later one is partly applied.
pub(crate) fn checkpoint_at_rest(dir: &VolumeDir) -> io::Result<Option<Stamp>> {
    let expected = read_index(dir)?.map(|index| index.next.unwrap_or(index.image));
    Ok(dir.checkpoint()?.filter(|stamp| expected == Some(*stamp)))
}

/// The logs of one volume. The caller holds the volume's lock.
#[derive(Debug)]
pub(crate) struct Past {
    dir: VolumeDir,
    index: PastIndexV1,
}

impl Past {
    /// Opens the logs of an image that is at `stamp`. Discards those that belong to other content.
    pub(crate) fn open(dir: &VolumeDir, stamp: Stamp) -> io::Result<Self> {
        let index = match read_index(dir)?.filter(|index| index.applies_to(stamp)) {
            Some(index) => PastIndexV1 { image: stamp, next: None, ..index },
            None => {
                discard(dir)?;
                PastIndexV1 { image: stamp, next: None, checkpoints: Vec::new(), is_pinned: false }
            }
        };
        Ok(Past { dir: dir.clone(), index })
    }

    /// Opens the logs for a sync that is about to be applied.
    pub(crate) fn before_sync(dir: &VolumeDir, since: Option<Stamp>, next: Stamp) -> io::Result<Option<Self>> {
        let Some(since) = since else { return Ok(None) };
        if !dir.has(INDEX)? {
            return Ok(None);
        }
        let mut past = Past::open(dir, since)?;
        past.index.next = Some(next);
        let stored = past.store();
        past.discard_on_error(stored)?;
        Ok(Some(past))
    }

    fn store(&self) -> io::Result<()> {
        if self.index.checkpoints.is_empty() {
            discard(&self.dir).map(drop)
        } else {
            self.dir.write(INDEX, &self.index)
        }
    }

    fn discard_on_error(&mut self, result: io::Result<()>) -> io::Result<()> {
        let Err(error) = result else { return Ok(()) };
        tracing::warn!(volume = %self.dir.0.display(), %error, "failed to keep a standby's earlier checkpoints");
        (self.index.checkpoints, self.index.is_pinned) = (Vec::new(), false);
        self.store().inspect(|()| mark_dropped(&self.dir))
    }

    fn log(&self, stamp: Stamp) -> io::Result<Earlier> {
        let log = Earlier::open(&self.dir, &log_files(stamp))?.filter(|log| log.stamp == stamp);
        log.ok_or_else(|| io::Error::other("the log of an earlier checkpoint is missing"))
    }

    fn remove_log(&self, stamp: Stamp) -> io::Result<()> {
        let files = log_files(stamp);
        self.dir.remove(&files.flags).and(self.dir.remove(&files.data))
    }

    fn drop_oldest(&mut self) -> io::Result<()> {
        let oldest = self.index.checkpoints.remove(0);
        self.index.is_pinned &= !self.index.checkpoints.is_empty();
        self.remove_log(oldest)?;
        self.store()
    }

    fn has_space(&self, needed_bytes: u64) -> bool {
        space(&self.dir.0).is_none_or(|disk| has_space(disk, needed_bytes))
    }

    /// Drops logs until the disk has space, and they use no more than the volume's size. One log never does.
    fn make_space(&mut self, needed_bytes: u64) -> io::Result<()> {
        let budget_bytes = fs::metadata(self.dir.file(IMAGE))?.len();
        loop {
            let usage =
                |stamp: &Stamp| fs::metadata(self.dir.file(&log_files(*stamp).data)).map_or(0, |it| it.blocks());
            let (count, used_bytes) =
                (self.index.checkpoints.len(), self.index.checkpoints.iter().map(usage).sum::<u64>() * 512);
            if count == 0 || (self.has_space(needed_bytes) && (count == 1 || used_bytes <= budget_bytes)) {
                return Ok(());
            }
            self.drop_oldest()?;
            mark_dropped(&self.dir);
        }
    }

    /// Durably saves the blocks of `runs`, which are about to be overwritten, or else gives up the checkpoints.
    pub(crate) fn save(&mut self, image: &Image, runs: &[(u64, u64)]) -> io::Result<()> {
        // The image may need as much space as the log.
        let saved = self.make_space(2 * BLOCK * runs.iter().map(|(_, count)| count).sum::<u64>()).and_then(|()| {
            let Some(newest) = self.index.checkpoints.last() else { return Ok(()) };
            self.log(*newest)?.save(image, runs.iter().copied())
        });
        self.discard_on_error(saved)
    }

    fn keep_current(&mut self, is_pinned: bool) -> io::Result<()> {
        let stamp = self.index.image;
        self.remove_log(stamp)?;
        Earlier::create(&self.dir, &log_files(stamp), stamp, fs::metadata(self.dir.file(IMAGE))?.len())?;
        self.index.checkpoints.push(stamp);
        self.index.is_pinned = is_pinned;
        self.store()
    }

    /// Keeps the image's checkpoint if that is due, and drops the oldest ones.
    pub(crate) fn rotate(&mut self, policy: CheckpointPolicy) -> io::Result<()> {
        self.unpin()?;
        self.make_space(0)?;
        if policy.is_due(self.index.checkpoints.last().copied(), self.index.image) && self.has_space(0) {
            self.keep_current(false)?;
        }
        while self.index.checkpoints.len() > policy.count as usize {
            self.drop_oldest()?;
        }
        Ok(())
    }

    /// Keeps a checkpoint restorable until [`Past::unpin`], and returns it. `None` as the nonce selects the image's.
    pub(crate) fn pin(&mut self, nonce: Option<u64>) -> io::Result<Option<Stamp>> {
        self.unpin()?;
        let (current, nonce) = (self.index.image, nonce.unwrap_or(self.index.image.nonce));
        let kept = self.index.checkpoints.iter().copied().find(|stamp| stamp.nonce == nonce);
        if kept.is_some() || nonce != current.nonce {
            return Ok(kept);
        }
        self.keep_current(true).map(|()| Some(current))
    }

    /// Merges the log that [`Past::pin`] has added into its predecessor.
    pub(crate) fn unpin(&mut self) -> io::Result<()> {
        let Some((&pinned, older)) = self.index.checkpoints.split_last().filter(|_| self.index.is_pinned) else {
            return Ok(());
        };
        let merged = older.last().map_or(Ok(()), |previous| self.log(*previous)?.merge(&self.log(pinned)?));
        self.index.checkpoints.pop();
        self.index.is_pinned = false;
        let stored = merged.and_then(|()| self.store());
        self.discard_on_error(stored)?;
        self.remove_log(pinned)
    }

    /// Gives a duplicate of the image the same checkpoints. The logs are shared: any block that a later sync adds to one
    /// is still that of its checkpoint.
    pub(crate) fn link_into(&self, duplicate: &VolumeDir) -> io::Result<()> {
        for LogFiles { data, flags } in self.index.checkpoints.iter().copied().map(log_files) {
            [data, flags].iter().try_for_each(|name| fs::hard_link(self.dir.file(name), duplicate.file(name)))?;
        }
        duplicate.write(INDEX, &self.index)
    }

    /// The logs that lead back to a checkpoint, newest first. `None` if it is not kept.
    pub(crate) fn logs_to(&self, stamp: Stamp) -> io::Result<Option<Vec<Earlier>>> {
        let all = &self.index.checkpoints;
        let first = all.iter().position(|kept| *kept == stamp);
        first.map(|first| all[first..].iter().rev().map(|kept| self.log(*kept)).collect()).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::super::incoming::IncomingCopy;
    use super::super::messages::{BlockRunV1, CommitV1};
    use super::super::retained::{RetentionInfo, promoted};
    use super::super::superblock;
    use super::*;

    const BLOCKS: u64 = 64;
    const POLICY: CheckpointPolicy = CheckpointPolicy { count: 3, interval_ms: 10 };

    fn stamp(at_ms: u64) -> Stamp {
        Stamp { epoch: 1, at_ms, nonce: at_ms }
    }

    /// Fills some blocks with the checkpoint's time.
    fn sync(dir: &VolumeDir, at_ms: u64, blocks: std::ops::Range<u64>) {
        let mut copy = IncomingCopy::open(dir.clone()).unwrap();
        let filled = blocks.map(|block| (block, vec![at_ms as u8; BLOCK as usize]));
        for (first, bytes) in filled.chain([(0, superblock::fake(BLOCKS * BLOCK))]) {
            copy.store_run(&BlockRunV1 { first, count: 1, digest: fabric::Digest::of(&bytes) }, Some(&bytes)).unwrap();
        }
        copy.commit(&CommitV1 { stamp: stamp(at_ms), size_bytes: BLOCKS * BLOCK }).unwrap();
        copy.apply().unwrap();
    }

    fn open(dir: &VolumeDir) -> Past {
        Past::open(dir, dir.checkpoint().unwrap().unwrap()).unwrap()
    }

    fn times(dir: &VolumeDir) -> Vec<u64> {
        list(dir).unwrap().iter().map(|stamp| stamp.at_ms).collect()
    }

    /// The first byte of the blocks 1 to 3 at a checkpoint.
    fn content(dir: &VolumeDir, at_ms: u64) -> [u8; 3] {
        fs::copy(dir.file(IMAGE), dir.file("duplicate")).unwrap();
        let duplicate = dir.open("duplicate", OpenMode::Write).unwrap();
        for log in open(dir).logs_to(stamp(at_ms)).unwrap().unwrap() {
            log.restore_into(&*duplicate).unwrap();
        }
        let bytes = fs::read(dir.file("duplicate")).unwrap();
        [1, 2, 3].map(|block| bytes[block * BLOCK as usize])
    }

    #[test]
    fn first_checkpoint_of_each_period_is_restorable() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        for (at_ms, blocks) in [(1, 1..2), (11, 1..3), (15, 2..3), (21, 3..4), (31, 1..2), (35, 1..4)] {
            sync(&dir, at_ms, blocks);
            open(&dir).rotate(POLICY).unwrap();
        }
        assert_eq!(times(&dir), [11, 21, 31, 35]);
        assert_eq!([11, 21, 31].map(|at_ms| content(&dir, at_ms)), [[11, 11, 0], [11, 15, 21], [31, 15, 21]]);
        open(&dir).rotate(CheckpointPolicy { count: 0, ..POLICY }).unwrap();
        assert_eq!((times(&dir), dir.has(INDEX).unwrap()), (vec![35], false));
    }

    #[test]
    fn pinned_checkpoint_outlasts_syncs_and_leaves_older_ones_intact() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        sync(&dir, 1, 1..4);
        open(&dir).rotate(POLICY).unwrap();
        sync(&dir, 2, 1..2);
        assert_eq!(open(&dir).pin(Some(9)).unwrap(), None);
        assert_eq!(open(&dir).pin(None).unwrap(), Some(stamp(2)));
        sync(&dir, 3, 1..3);
        assert_eq!((times(&dir), content(&dir, 2)), (vec![1, 3], [2, 1, 1]));
        open(&dir).unpin().unwrap();
        assert_eq!(content(&dir, 1), [1, 1, 1]);
    }

    #[test]
    fn logs_are_limited_to_the_volumes_size() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        for at_ms in [1, 11, 21] {
            sync(&dir, at_ms, 1..BLOCKS * 3 / 4);
            open(&dir).rotate(POLICY).unwrap();
        }
        assert_eq!((times(&dir), content(&dir, 11)), (vec![11, 21], [11; 3]));
        assert_eq!([(); 2].map(|()| take_dropped(&dir).unwrap()), [true, false]);
    }

    #[test]
    fn retained_checkpoints_outlast_later_syncs_and_the_standbys_logs() {
        let directory = tempfile::tempdir().unwrap();
        let (dir, volume) = (VolumeDir::new(directory.path().join("v")), fabric::VolumeId([1; 16]));
        for (at_ms, blocks) in [(1, 1..4), (11, 1..2), (15, 2..3)] {
            sync(&dir, at_ms, blocks);
            open(&dir).rotate(POLICY).unwrap();
        }
        let retain = |id: u8, timeout| {
            let info = RetentionInfo { id: fabric::VolumeId([id; 16]), reason: String::new(), since_ms: 0, host_ms: 0 };
            promoted::retain(&dir, volume, &info, (true, timeout)).unwrap()
        };
        assert_eq!([2, 3].map(|id| retain(id, std::time::Duration::from_secs(600))), [true, false]);
        sync(&dir, 16, 1..4);
        discard(&dir).unwrap();
        let retained = promoted::find(directory.path(), volume, 1).unwrap().unwrap();
        assert_eq!(times(&retained), [1, 11, 15]);
        assert_eq!([1, 11].map(|at_ms| content(&retained, at_ms)), [[1, 1, 1], [11, 1, 1]]);
    }

    #[test]
    fn sync_succeeds_without_its_log_and_other_content_invalidates_the_logs() {
        let directory = tempfile::tempdir().unwrap();
        let dir = VolumeDir::new(directory.path().join("v"));
        sync(&dir, 1, 1..2);
        open(&dir).rotate(POLICY).unwrap();
        dir.remove(&log_files(stamp(1)).data).unwrap();
        sync(&dir, 2, 1..2);
        assert_eq!(times(&dir), [2]);
        open(&dir).rotate(POLICY).unwrap();
        assert!(Past::open(&dir, stamp(7)).unwrap().logs_to(stamp(2)).unwrap().is_none());
    }

    #[test]
    fn logs_leave_space_for_other_data() {
        let fits = |free_gib: u64| has_space(DiskSpace { total_bytes: 100 << 30, free_bytes: free_gib << 30 }, 1 << 30);
        assert_eq!([4, 5].map(fits), [false, true]);
    }
}

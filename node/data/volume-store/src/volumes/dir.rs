//! A volume's directory on a node, `<data>/volumes/<id>/`:
//!
//! - `image`: the file system, a sparse file
//! - `note`: a framed `VolumeMeta` with the content's epoch and checkpoint
//! - `round`: the journal of blocks that a copy has received since its last checkpoint
//! - `decision`: commits the journals of a volume set; one file, linked into all its directories
//! - `applying`: how much of a large journal is in the image already
//! - `checksums`, `recent`: a copy's block checksums, and the blocks of its latest syncs
//! - `earlier`, `earlier-blocks`: a copy's checkpoint from before its primary changed
//! - `past`, `past-*`: a standby's earlier checkpoints
//! - `dirty`, `verifying`, `scrubbed`: a primary's dirty log, and the progress of its verification and scrubs
//! - `log` and the other files of [`smartnode_sync_volumes`]: the store and the server of a synchronous volume
//! - `damaged`: a file system that could not be repaired, and was replaced by a copy
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::SystemTime;

use fabric::human;
use fabric::model::EpochOrigin;
use fabric::wire::{self, Readable, Record};
use rustix::fs::AtFlags;
use smartnode_sync_volumes::Store;

use super::child::{self, Call};
use super::device::{Device, open_content};
use super::files::{BlockFile, Files, HostFiles, OpenMode};
use super::image::Image;
use super::messages::{CommitV1, Stamp, VolumeMeta};
use super::superblock::{self, Superblock};
use super::{VolumeError, btrfs, journal};

/// The file with the file system.
pub(crate) const IMAGE: &str = "image";
/// A framed `CommitV1` that marks a complete update as being applied to the image. Only versions before 0.4 write it.
pub(crate) const COMMIT: &str = "commit";
/// The block checksums of a copy.
pub(crate) const CHECKSUMS: &str = "checksums";
/// The dirty log of a primary.
pub(crate) const DIRTY: &str = "dirty";
/// Marks an image with corrupt blocks.
pub(crate) const CORRUPT: &str = "corrupt";
/// Marks an image that may have been modified outside its device.
pub(crate) const UNVERIFIED: &str = "unverified";
/// Marks a primary whose blocks are still being checked against the checksums that it had as a copy.
pub(crate) const VERIFYING: &str = "verifying";
/// Marks a primary whose verification could not be finished. It has content once that has been reported.
pub(crate) const ABANDONED: &str = "abandoned";
/// Marks a copy whose earlier checkpoint is to be retained.
pub(crate) const EARLIER_WANTED: &str = "earlier-wanted";
pub(crate) const EARLIER_DATA: &str = "earlier";
pub(crate) const EARLIER_BLOCKS: &str = "earlier-blocks";
/// The state of the last backup. While it exists, writes are tracked even without copies.
pub(crate) const BACKUP_BASE: &str = "backup-base";
pub(crate) const META: &str = "note";
/// A quarantined image that could not be mounted.
const DAMAGED: &str = "damaged";
const TEMPORARY: &str = "tmp";
/// A file system that is being created.
const NEW_IMAGE: &str = "image.new";

/// The directory of a volume on this node.
#[derive(Debug, Clone)]
pub(crate) struct VolumeDir(pub PathBuf, Arc<dyn Files>);

/// An image that still matches a checkpoint. The checkpoint was removed from the metadata in advance, because a machine
/// may be about to write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnwrittenImage {
    /// The checkpoint that the image equals.
    pub stamp: Stamp,
    modified: SystemTime,
}

impl UnwrittenImage {
    pub(crate) fn is_unchanged(&self, dir: &VolumeDir) -> bool {
        let modified = fs::metadata(dir.file(IMAGE)).and_then(|meta| meta.modified());
        modified.is_ok_and(|modified| modified == self.modified)
    }
}

/// The number of volumes and copies in a data directory that need buffered I/O. `None` if they are not on btrfs, or
/// cannot be read.
pub fn count_buffered_volumes(data_dir: &Path) -> Option<usize> {
    let root = data_dir.join("volumes");
    if !root.try_exists().ok()? {
        return btrfs::is_on_btrfs(&File::open(data_dir).ok()?).then_some(0);
    }
    File::open(&root).ok().filter(btrfs::is_on_btrfs)?;
    let is_volume = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().parse::<fabric::VolumeId>().is_ok();
    let dirs = fs::read_dir(root).ok()?.flatten().filter(is_volume);
    Some(dirs.filter(|dir| File::open(dir.path().join(IMAGE)).is_ok_and(|image| btrfs::has_checksums(&image))).count())
}

/// Adds the failed action to an error.
pub(crate) fn with_context<T>(what: &str, path: &Path, result: io::Result<T>) -> Result<T, VolumeError> {
    result.map_err(|source| VolumeError::Io { what: format!("{what} {}", path.display()), source })
}

impl VolumeDir {
    pub(crate) fn new(path: PathBuf) -> Self {
        VolumeDir(path, Arc::new(HostFiles))
    }

    /// A directory on another file system. Only the functions that a copy needs work there.
    pub(crate) fn on(files: Arc<dyn Files>, path: PathBuf) -> Self {
        VolumeDir(path, files)
    }

    pub(crate) fn files(&self) -> &dyn Files {
        &*self.1
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub(crate) fn open(&self, name: &str, mode: OpenMode) -> io::Result<Arc<dyn BlockFile>> {
        self.1.open(&self.file(name), mode)
    }

    pub(crate) fn image(&self) -> io::Result<Image> {
        Ok(Image { file: self.open(IMAGE, OpenMode::ReadDirect)?, path: self.file(IMAGE) })
    }

    pub(crate) fn has(&self, name: &str) -> io::Result<bool> {
        Ok(fabric::if_found(self.1.modified(&self.file(name)))?.is_some())
    }

    /// Makes renames, links and removals durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.1.sync_dir(&self.0)
    }

    /// Creates the directory if it does not exist.
    pub(crate) fn create_dir(&self) -> io::Result<()> {
        self.1.create_dir(&self.0)
    }

    /// Reads a framed record. Returns `None` if the file does not exist, and an `InvalidData` error if it is corrupt.
    pub(crate) fn read<T: Record>(&self, name: &str) -> io::Result<Option<T>>
    where
        T::Archived: Readable<T>,
    {
        let Some(file) = fabric::if_found(self.open(name, OpenMode::Read))? else { return Ok(None) };
        let mut frame = vec![0; file.length()? as usize];
        file.read_into(&mut frame, 0)?;
        wire::decode(&frame).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Writes a framed record durably and atomically.
    pub(crate) fn write<T: Record>(&self, name: &str, record: &T) -> io::Result<()> {
        self.write_with(name, record, &[])
    }

    /// Overwrites a record without flushing it. After a power cut it may be old, missing or corrupt.
    pub(crate) fn write_unsynced<T: Record>(&self, name: &str, record: &T) -> io::Result<Arc<dyn BlockFile>> {
        let (file, frame) = (self.open(name, OpenMode::Create)?, wire::encode(record));
        file.write_from(&frame, 0)?;
        file.resize(frame.len() as u64).map(|()| file)
    }

    /// Like [`Self::write`], and first flushes the `files` that the record describes.
    pub(crate) fn write_with<T: Record>(&self, name: &str, record: &T, files: &[&dyn BlockFile]) -> io::Result<()> {
        let temporary = self.write_unsynced(TEMPORARY, record)?;
        self.1.sync_files(&[files, &[&*temporary]].concat())?;
        self.1.rename(&self.file(TEMPORARY), &self.file(name))?;
        self.sync()
    }

    /// Reads the volume metadata. The epoch is 0 if the content is damaged.
    pub(crate) fn meta(&self) -> io::Result<VolumeMeta> {
        // Without the image, stale metadata would describe content that is gone.
        let is_usable = self.has(IMAGE)? && self.structural_damage()?.is_none();
        if is_usable { Ok(self.read(META)?.unwrap_or_default()) } else { Ok(VolumeMeta::default()) }
    }

    /// Whether the image was written to after its last sync. Unlike [`Self::meta`], this also covers damaged content.
    pub(crate) fn has_unsynced_writes(&self) -> io::Result<bool> {
        if !self.has(IMAGE)? {
            return Ok(false);
        }
        if self.has_bad_meta() {
            // Only a primary has a dirty log.
            return self.has(DIRTY);
        }
        Ok(self.read::<VolumeMeta>(META)?.is_some_and(|meta| meta.epoch > 0 && meta.stamp.is_none()))
    }

    /// Whether the metadata file exists but is corrupt.
    pub(crate) fn has_bad_meta(&self) -> bool {
        self.read::<VolumeMeta>(META).is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
    }

    /// Describes known damage to the content. Examines only the metadata and the superblock, so it is cheap.
    pub(crate) fn structural_damage(&self) -> io::Result<Option<String>> {
        let commit = self.read::<CommitV1>(COMMIT);
        let meta = match self.read::<VolumeMeta>(META).and_then(|meta| commit.map(|commit| (meta, commit))) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Ok(Some("corrupt volume metadata".to_owned()));
            }
            read => read?,
        };
        let (Some(meta), commit) = meta else { return Ok(None) };
        let Some((length, found)) = fabric::if_found(self.read_superblock())? else { return Ok(None) };
        // Check the superblock strictly only if the image is at a checkpoint. Otherwise an interrupted update may have
        // left it partly written.
        let is_at_rest = meta.stamp.is_some() && commit.is_none();
        let damage = match found {
            _ if meta.epoch == 0 => None,
            Some(found) if found.bytes > length => self.describe_truncation(),
            Some(found) if is_at_rest && !found.is_checksum_ok => Some("corrupt superblock".to_owned()),
            None if is_at_rest || length <= superblock::OFFSET => {
                Some("no file system found in the volume file".to_owned())
            }
            _ => None,
        };
        // A bad superblock is not damage while a sealed journal is pending, because applying the journal rewrites it.
        let is_being_written = || -> io::Result<bool> {
            Ok(found.is_none_or(|found| found.bytes <= length) && journal::sealed_commit(self, meta.stamp)?.is_some())
        };
        // The image of a synchronous volume lags behind its log, and has its own checks.
        if damage.is_some() && (self.has(Store::LOG)? || is_being_written()?) { Ok(None) } else { Ok(damage) }
    }

    /// Returns the image's length and its superblock, which is `None` if the image has no file system.
    pub(crate) fn read_superblock(&self) -> io::Result<(u64, Option<Superblock>)> {
        let image = self.open(IMAGE, OpenMode::Read)?;
        let (length, mut block) = (image.length()?, [0; superblock::BYTES]);
        match image.read_into(&mut block, superblock::OFFSET) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok((length, None)),
            read => read.map(|()| (length, Superblock::parse(&block))),
        }
    }

    /// Renames a file system that cannot be mounted, so that a copy can take its place.
    pub(crate) fn quarantine(&self) -> io::Result<()> {
        fs::rename(self.file(IMAGE), self.file(DAMAGED))?;
        File::open(&self.0)?.sync_all()
    }

    /// The checkpoint that the image equals, if known.
    pub(crate) fn checkpoint(&self) -> io::Result<Option<Stamp>> {
        let Some(stamp) = self.meta()?.stamp else { return Ok(None) };
        // Metadata that is older than the image no longer describes it.
        Ok((!self.is_modified_after(META)?).then_some(stamp))
    }

    pub(crate) fn set_meta(&self, meta: VolumeMeta) -> io::Result<()> {
        self.write(META, &meta)
    }

    /// Writes the metadata of a changed image, and flushes the image and its checksums.
    pub(crate) fn flush_with_meta(&self, meta: VolumeMeta, image: &dyn BlockFile) -> io::Result<()> {
        match fabric::if_found(self.open(CHECKSUMS, OpenMode::Read))? {
            Some(checksums) => self.write_with(META, &meta, &[image, &*checksums]),
            None => self.write_with(META, &meta, &[image]),
        }
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        fabric::ignore_not_found(self.1.remove(&self.file(name)))
    }

    /// Durably stops keeping a copy's earlier checkpoint. This must precede any write that does not save old blocks.
    pub(crate) fn remove_earlier(&self) -> io::Result<()> {
        if self.has(EARLIER_BLOCKS)? || self.has(EARLIER_DATA)? {
            self.remove(EARLIER_BLOCKS)?;
            self.remove(EARLIER_DATA)?;
            self.remove(EARLIER_WANTED)?;
            self.sync()?;
        }
        Ok(())
    }

    /// Requires a comparison with a copy before the next sync.
    pub(crate) fn mark_unverified(&self) -> io::Result<()> {
        File::create(self.file(UNVERIFIED)).map(drop)
    }

    /// Whether the image was modified later than the file `name`.
    pub(crate) fn is_modified_after(&self, name: &str) -> io::Result<bool> {
        let modified = |name: &str| self.1.modified(&self.file(name));
        Ok(modified(IMAGE)? > modified(name)?)
    }

    /// Describes an image that is shorter than its file system.
    pub(crate) fn describe_truncation(&self) -> Option<String> {
        let (length, found) = self.read_superblock().ok()?;
        let bytes = found?.bytes;
        (bytes > length)
            .then(|| format!("the volume file is truncated ({} of {})", human::bytes(length), human::bytes(bytes)))
    }

    /// Disk space that the file system takes, in bytes.
    pub(crate) fn disk_usage(&self) -> u64 {
        fs::metadata(self.file(IMAGE)).map_or(0, |meta| meta.blocks() * 512)
    }

    /// Removes an image that was quarantined before this time, in Unix milliseconds.
    pub(crate) fn prune_quarantined(&self, before_ms: u64) -> io::Result<()> {
        let path = self.file(DAMAGED);
        match fs::symlink_metadata(&path) {
            // The rename updated the file's ctime.
            Ok(meta) if meta.ctime().saturating_mul(1_000) < before_ms as i64 => fs::remove_file(path),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Starts an epoch with the local content, or with a new file system of `size` bytes if the epoch starts empty. The
    /// image must not be open, and sealed journals must have been applied.
    ///
    /// Set `for_use` if a machine may write to the volume next. The checkpoint is then returned instead of being stored
    /// in the metadata.
    ///
    /// # Errors
    /// [`VolumeError::WrongEpoch`] or [`VolumeError::Damaged`].
    pub(crate) fn begin_epoch(
        &self,
        (epoch, origin, size): (u64, EpochOrigin, u64),
        for_use: bool,
    ) -> Result<Option<UnwrittenImage>, VolumeError> {
        if origin == EpochOrigin::Epoch(epoch) && self.has_bad_meta() {
            // The ledger confirms that this node held the volume in this epoch, so the image is valid and only its
            // metadata needs rewriting.
            tracing::warn!(volume = %self.0.display(), "rewriting corrupt volume metadata");
            with_context("write volume metadata in", &self.0, self.set_meta(VolumeMeta { epoch, stamp: None }))?;
        }
        let damage = with_context("read", &self.0, self.structural_damage())?;
        let stored = with_context("read volume metadata in", &self.0, self.meta())?;
        let is_expected = match origin {
            _ if stored.epoch == epoch => true,
            // Epochs after `before` were handovers that never completed, so nothing relies on data written during them.
            EpochOrigin::Epoch(before) => (before..epoch).contains(&stored.epoch),
            // A machine may have written to the volume and moved here before the ledger recorded it as running.
            EpochOrigin::Empty if (1..epoch).contains(&stored.epoch) => true,
            EpochOrigin::Empty if damage.is_some() || stored.epoch > epoch => false,
            EpochOrigin::Empty => {
                self.create_fs(size)?;
                true
            }
            EpochOrigin::Volume(_) => false,
        };
        if !is_expected {
            let wrong_epoch = VolumeError::WrongEpoch { epoch, local: stored.epoch };
            return Err(damage.map_or(wrong_epoch, VolumeError::Damaged));
        }
        let mut unwritten = None;
        if stored.epoch != epoch {
            with_context("remove an earlier checkpoint in", &self.0, self.remove_earlier())?;
            // Check now for writes since the checkpoint. The check compares mtimes, so it cannot detect them once the
            // metadata is rewritten.
            let stamp = with_context("read volume metadata in", &self.0, self.checkpoint())?;
            // No other node has the checkpoint of a volume that started empty.
            let stamp = stamp.filter(|_| origin != EpochOrigin::Empty);
            let modified = with_context(
                "stat the volume file in",
                &self.0,
                fs::metadata(self.file(IMAGE)).and_then(|meta| meta.modified()),
            )?;
            with_context(
                "write volume metadata in",
                &self.0,
                self.set_meta(VolumeMeta { epoch, stamp: stamp.filter(|_| !for_use) }),
            )?;
            unwritten = stamp.filter(|_| for_use).map(|stamp| UnwrittenImage { stamp, modified });
        }
        Ok(unwritten)
    }

    /// Creates an empty file system.
    fn create_fs(&self, size: u64) -> Result<(), VolumeError> {
        with_context("create", &self.0, self.create_dir())?;
        let path = self.file(NEW_IMAGE);
        let make = || -> io::Result<()> {
            let new = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
            btrfs::disable_checksums(&new);
            new.set_len(size)?;
            self.remove(DIRTY)?;
            // The file is sparse: its zeros need not be written, now or later.
            let options = "nodiscard,lazy_itable_init=1,lazy_journal_init=1";
            let layout = ["-b", "4096", "-I", "256", "-m", "0", "-O", EXT4_FEATURES];
            let behaviour = ["-q", "-F", "-e", "remount-ro", "-E", options];
            run_tool("mkfs.ext4", &[&layout[..], &behaviour[..]].concat(), &path, &[0])?;
            let device = Device::attach(&path)?;
            // Some applications require an empty directory.
            rustix::fs::unlinkat(device.mount_root()?, "lost+found", AtFlags::REMOVEDIR)?;
            drop(device);
            new.sync_all()?;
            fs::rename(&path, self.file(IMAGE))?;
            File::open(&self.0)?.sync_all()
        };
        with_context("create a file system in", &path, make())
    }

    /// Current size of the file system in bytes, or `None` if the image has no file system.
    pub(crate) fn size(&self) -> io::Result<Option<u64>> {
        let (length, found) = self.read_superblock()?;
        Ok(found.map(|found| found.effective_size(length)))
    }

    /// Whether the file system has at least `size` bytes.
    pub(crate) fn has_size(&self, size: u64) -> io::Result<bool> {
        Ok(self.size()?.is_some_and(|bytes| bytes >= size))
    }

    /// Extends the file; the file system is unchanged.
    pub(crate) fn extend_image(&self, size: u64) -> io::Result<()> {
        match open_content(&self.file(IMAGE))? {
            _ if fs::metadata(self.file(IMAGE))?.len() >= size => Ok(()),
            (file, true) => child::call(file, Call::SetLength(size)),
            (file, false) => file.set_len(size),
        }
    }
}

/// Every node must be able to mount and repair a volume, so its features do not follow the creating host's defaults.
/// e2fsprogs 1.43 supports all of these.
const EXT4_FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,\
                             sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

/// Runs a file system tool on a file or device. Returns its exit code, and fails unless that is in `ok_codes`.
pub(crate) fn run_tool(tool: &str, arguments: &[&str], file: &Path, ok_codes: &[i32]) -> io::Result<i32> {
    let output = Command::new(fabric::find_binary(tool)).args(arguments).arg(file).output().map_err(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            let message = format!("{tool} not found on this host: install the e2fsprogs package");
            return io::Error::new(error.kind(), fabric::MissingRequirement(message));
        }
        io::Error::new(error.kind(), format!("failed to run {tool}: {error}"))
    })?;
    if let Some(code) = output.status.code().filter(|code| ok_codes.contains(code)) {
        return Ok(code);
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().chars().take(300).collect::<String>();
    Err(io::Error::other(format!("{tool} failed ({}): {stderr}", output.status)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_tool_is_a_missing_requirement() {
        let path = Path::new("/dev/null");
        let error = with_context("format", path, run_tool("no-such-tool", &[], path, &[0])).unwrap_err();
        let missing = fabric::MissingRequirement::from_refusal(&fabric::Refusal::from(error)).unwrap();
        assert_eq!(missing.0, "no-such-tool not found on this host: install the e2fsprogs package");
    }

    /// A volume's directory with a small file system.
    fn new_volume_dir(directory: &Path) -> VolumeDir {
        let dir = VolumeDir::new(directory.join("v"));
        dir.create_dir().unwrap();
        fs::write(dir.file(IMAGE), superblock::fake(4096)).unwrap();
        dir
    }

    #[test]
    fn ext4_features_ignore_the_hosts_defaults() {
        let directory = tempfile::tempdir().unwrap();
        let (config, image) = (directory.path().join("mke2fs.conf"), directory.path().join(IMAGE));
        fs::write(&config, "[fs_types]\next4 = {\nfeatures = inline_data,metadata_csum_seed\n}\n").unwrap();
        let mut mkfs = Command::new(fabric::find_binary("mkfs.ext4"));
        mkfs.env("MKE2FS_CONFIG", config).args(["-q", "-O", EXT4_FEATURES]).arg(&image).arg("16M");
        assert!(mkfs.output().unwrap().status.success());
        // The superblock's compatible, incompatible and read-only feature masks.
        assert_eq!(fs::read(image).unwrap()[0x45c..0x468], [0x3c, 0x2c2, 0x46b].map(u32::to_le_bytes).concat());
    }

    #[test]
    fn unsettled_volume_resumes_on_its_previous_node() {
        let directory = tempfile::tempdir().unwrap();
        let dir = new_volume_dir(directory.path());
        // The volume's machine could start neither here nor on the next node.
        dir.set_meta(VolumeMeta { epoch: 6, stamp: None }).unwrap();
        assert!(dir.begin_epoch((8, EpochOrigin::Epoch(7), 0), false).is_err(), "it had settled there");
        dir.begin_epoch((8, EpochOrigin::Epoch(5), 0), false).unwrap();
        assert_eq!(dir.meta().unwrap().epoch, 8);
        fs::remove_file(dir.file(IMAGE)).unwrap();
        assert_eq!(dir.meta().unwrap().epoch, 0, "there is no image");
    }

    #[test]
    fn moved_content_is_not_replaced_by_an_empty_volume() {
        let directory = tempfile::tempdir().unwrap();
        let dir = new_volume_dir(directory.path());
        dir.set_meta(VolumeMeta { epoch: 1, stamp: None }).unwrap();
        // The ledger has not recorded any write yet.
        dir.begin_epoch((2, EpochOrigin::Empty, 0), false).unwrap();
        assert_eq!((fs::read(dir.file(IMAGE)).unwrap(), dir.meta().unwrap().epoch), (superblock::fake(4096), 2));
        assert!(matches!(dir.begin_epoch((1, EpochOrigin::Empty, 0), false), Err(VolumeError::WrongEpoch { .. })));
        fs::write(dir.file(IMAGE), &superblock::fake(8192)[..4096]).unwrap();
        let refused = dir.begin_epoch((3, EpochOrigin::Empty, 0), false).unwrap_err();
        assert!(matches!(refused, VolumeError::Damaged(_)), "{refused}");
    }

    #[test]
    fn writes_after_a_checkpoint_invalidate_it_in_the_next_epoch() {
        let directory = tempfile::tempdir().unwrap();
        let dir = new_volume_dir(directory.path());
        let stamp = Some(Stamp { epoch: 5, at_ms: 0, nonce: 7 });
        dir.set_meta(VolumeMeta { epoch: 5, stamp }).unwrap();
        dir.begin_epoch((6, EpochOrigin::Epoch(5), 0), false).unwrap();
        assert_eq!(dir.checkpoint().unwrap(), stamp);
        // The file system was extended here, but the machine did not start.
        let meta_mtime = fs::metadata(dir.file(META)).unwrap().modified().unwrap();
        let image = OpenOptions::new().write(true).open(dir.file(IMAGE)).unwrap();
        image.set_modified(meta_mtime + std::time::Duration::from_secs(1)).unwrap();
        dir.begin_epoch((7, EpochOrigin::Epoch(5), 0), false).unwrap();
        assert_eq!(dir.meta().unwrap(), VolumeMeta { epoch: 7, stamp: None });

        // The next machine may write before the metadata is updated again.
        dir.set_meta(VolumeMeta { epoch: 7, stamp }).unwrap();
        image.set_modified(meta_mtime).unwrap();
        let unwritten = dir.begin_epoch((8, EpochOrigin::Epoch(7), 0), true).unwrap().unwrap();
        assert_eq!(
            (dir.meta().unwrap().stamp, Some(unwritten.stamp), unwritten.is_unchanged(&dir)),
            (None, stamp, true)
        );
        image.set_modified(meta_mtime + std::time::Duration::from_secs(1)).unwrap();
        assert!(!unwritten.is_unchanged(&dir));
    }

    #[test]
    fn truncated_or_unidentifiable_content_has_no_epoch() {
        let directory = tempfile::tempdir().unwrap();
        let dir = new_volume_dir(directory.path());
        let stamp = Some(Stamp { epoch: 5, at_ms: 0, nonce: 7 });
        dir.set_meta(VolumeMeta { epoch: 5, stamp }).unwrap();
        assert_eq!((dir.structural_damage().unwrap(), dir.meta().unwrap().epoch), (None, 5));
        fs::write(dir.file(IMAGE), superblock::fake(1 << 20)).unwrap();
        assert_eq!(dir.structural_damage().unwrap().unwrap(), "the volume file is truncated (4 KiB of 1 MiB)");
        assert_eq!(dir.meta().unwrap(), VolumeMeta::default());
        for length in [0, 1 << 20] {
            File::create(dir.file(IMAGE)).unwrap().set_len(length).unwrap();
            assert_eq!(dir.structural_damage().unwrap().unwrap(), "no file system found in the volume file");
        }
        // Without a checkpoint the image may be in use, so a missing superblock is not reported as damage: `e2fsck` can
        // recover it.
        dir.set_meta(VolumeMeta { epoch: 5, stamp: None }).unwrap();
        assert_eq!(dir.structural_damage().unwrap(), None);

        fs::write(dir.file(IMAGE), superblock::fake(4096)).unwrap();
        fs::write(dir.file(META), &fs::read(dir.file(META)).unwrap()[..10]).unwrap();
        assert_eq!(
            (dir.structural_damage().unwrap().unwrap().as_str(), dir.meta().unwrap().epoch),
            ("corrupt volume metadata", 0)
        );
        assert!(dir.begin_epoch((6, EpochOrigin::Epoch(5), 0), false).is_err(), "the content is unknown");
        dir.begin_epoch((5, EpochOrigin::Epoch(5), 0), false).unwrap();
        assert_eq!(dir.meta().unwrap().epoch, 5, "its home has nothing else");
    }
}

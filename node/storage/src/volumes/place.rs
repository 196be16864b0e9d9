//! A volume's directory on a node.
//!
//! ```text
//! <data>/volumes/<id>/image    the file system, a sparse file
//!                     note     framed VolumeNote: epoch and moment of the content
//!                     round    blocks that a copy has received since its last moment
//!                     decision commits the rounds of a volume set; one file, linked into all its directories
//!                     damaged  a file system that could not be repaired, and was replaced by a copy
//! ```
#![expect(clippy::disallowed_methods, reason = "volumes are files of the host, below the seam of volumes")]

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use fabric::human;
use fabric::model::Beginning;
use fabric::programs;
use fabric::wire::{self, Readable, Record};
use rustix::fs::AtFlags;

use super::device::Device;
use super::messages::{CommitV1, Stamp, VolumeNote};
use super::superblock::{self, Superblock};
use super::{VolumeError, round};
use crate::tree::flush;

/// The file with the file system.
pub const IMAGE: &str = "image";
/// A complete update of a copy that is being put into the image; a framed Commit, written by versions before 0.4.
pub const COMMIT: &str = "commit";
/// The block checksums of a copy.
pub const CHECKSUMS: &str = "checksums";
/// The dirty log of a primary.
pub const DIRTY: &str = "dirty";
/// Marks an image with corrupt blocks.
pub const CORRUPT: &str = "corrupt";
/// Marks an image that may have been modified outside its device.
pub const UNVERIFIED: &str = "unverified";
const NOTE: &str = "note";
/// A file system that cannot be mounted.
const DAMAGED: &str = "damaged";
/// A file system that is being created.
const NEW: &str = "image.new";

/// The directory of a volume on this node.
#[derive(Debug, Clone)]
pub struct VolumeDir(pub PathBuf);

/// An image that was not written to, although its note has no moment.
#[derive(Debug, Clone, Copy)]
pub struct Unwritten {
    /// The moment to which it is equal.
    pub stamp: Stamp,
    modified: SystemTime,
}

impl Unwritten {
    /// Whether the image is still unchanged.
    pub fn is_still(&self, place: &VolumeDir) -> bool {
        let modified = fs::metadata(place.file(IMAGE)).and_then(|meta| meta.modified());
        modified.is_ok_and(|modified| modified == self.modified)
    }
}

/// Adds the failed action to an error.
pub fn doing<T>(what: &str, path: &Path, done: io::Result<T>) -> Result<T, VolumeError> {
    done.map_err(|source| VolumeError::Io { what: format!("{what} {}", path.display()), source })
}

impl VolumeDir {
    /// The path of one of its files.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Creates the directory if it does not exist.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn make_dir(&self) -> io::Result<()> {
        if self.0.is_dir() {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        // Without flushing the parent directories, a power failure could remove this one with its content.
        self.0.ancestors().skip(1).take(2).try_for_each(|above| File::open(above)?.sync_all())
    }

    /// Reads a framed record; none when there is no such file.
    ///
    /// # Errors
    /// When it cannot be read, or is damaged.
    pub fn read<T: Record>(&self, name: &str) -> io::Result<Option<T>>
    where
        T::Archived: Readable<T>,
    {
        match fs::read(self.file(name)) {
            Ok(frame) => {
                wire::decode(&frame).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes a framed record. It is on disk when this returns.
    ///
    /// # Errors
    /// When the disk refuses; then the file is either the old one or the new one.
    pub fn write<T: Record>(&self, name: &str, record: &T) -> io::Result<()> {
        self.write_of(name, record, Vec::new())
    }

    /// The same for a record that describes a file's content, which is flushed as well.
    fn write_of<T: Record>(&self, name: &str, record: &T, of: Vec<File>) -> io::Result<()> {
        let temporary = self.file("tmp");
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(&wire::encode(record))?;
        flush::all(of.into_iter().chain([file]).map(Into::into).collect())?;
        fs::rename(&temporary, self.file(name))?;
        File::open(&self.0)?.sync_all()
    }

    /// The note of the volume's content; without an epoch when that is damaged.
    ///
    /// # Errors
    /// When the disk cannot be read.
    pub fn note(&self) -> io::Result<VolumeNote> {
        // Without the image, an old note would describe a content that is gone.
        let is_here = self.file(IMAGE).try_exists()? && self.damage()?.is_none();
        if is_here { Ok(self.read(NOTE)?.unwrap_or_default()) } else { Ok(VolumeNote::default()) }
    }

    /// Whether there is a note that cannot be read.
    pub fn has_bad_note(&self) -> bool {
        self.read::<VolumeNote>(NOTE).is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
    }

    /// A description of the damage to the content; none if none is known. Only the note and the superblock are examined, so
    /// that this is cheap.
    ///
    /// # Errors
    /// When the disk cannot be read.
    pub fn damage(&self) -> io::Result<Option<String>> {
        let commit = self.read::<CommitV1>(COMMIT);
        let note = match self.read::<VolumeNote>(NOTE).and_then(|note| commit.map(|commit| (note, commit))) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Ok(Some("its note is damaged".to_owned()));
            }
            read => read?,
        };
        let (Some(note), commit) = note else { return Ok(None) };
        let (length, found) = match self.superblock() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };
        // An update of the image may have been interrupted while the superblock was written.
        let is_still = note.stamp.is_some() && commit.is_none();
        let damage = match found {
            _ if note.epoch == 0 => None,
            Some(found) if found.bytes > length => self.truncation(),
            Some(found) if is_still && !found.is_whole => Some("its superblock is damaged".to_owned()),
            None if is_still || length <= superblock::AT => Some("there is no file system in its file".to_owned()),
            _ => None,
        };
        // A complete round will write the superblock again when it is applied.
        let is_being_written = || -> io::Result<bool> {
            Ok(found.is_none_or(|found| found.bytes <= length) && round::sealed(self, note.stamp)?.is_some())
        };
        if damage.is_some() && is_being_written()? { Ok(None) } else { Ok(damage) }
    }

    /// Length of the image, and its superblock; none if it has no file system.
    ///
    /// # Errors
    /// When there is no image, or the disk cannot be read.
    pub fn superblock(&self) -> io::Result<(u64, Option<Superblock>)> {
        let image = File::open(self.file(IMAGE))?;
        let (length, mut block) = (image.metadata()?.len(), [0; superblock::BYTES]);
        match image.read_exact_at(&mut block, superblock::AT) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok((length, None)),
            read => read.map(|()| (length, Superblock::read(&block))),
        }
    }

    /// Renames a file system that cannot be mounted, so that a copy can take its place.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn set_aside(&self) -> io::Result<()> {
        fs::rename(self.file(IMAGE), self.file(DAMAGED))?;
        File::open(&self.0)?.sync_all()
    }

    /// The moment to which the image is equal, if that is known.
    ///
    /// # Errors
    /// When the disk cannot be read.
    pub fn is_at(&self) -> io::Result<Option<Stamp>> {
        let Some(stamp) = self.note()?.stamp else { return Ok(None) };
        // If the image was modified after the note, the note does not describe it any more.
        Ok((!self.is_modified_after(NOTE)?).then_some(stamp))
    }

    /// Writes the note of the content.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn set_note(&self, note: VolumeNote) -> io::Result<()> {
        self.write(NOTE, &note)
    }

    /// Writes the note of an image that was changed, and flushes the image and its checksums.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn set_note_of(&self, note: VolumeNote, image: File) -> io::Result<()> {
        let files = match File::open(self.file(CHECKSUMS)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => vec![image],
            checksums => vec![image, checksums?],
        };
        self.write_of(NOTE, &note, files)
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.file(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Requires a comparison with a copy before the next sync.
    pub fn mark_unverified(&self) -> io::Result<()> {
        File::create(self.file(UNVERIFIED)).map(drop)
    }

    /// Whether the image was modified after this file.
    pub fn is_modified_after(&self, name: &str) -> io::Result<bool> {
        let modified = |name: &str| fs::metadata(self.file(name))?.modified();
        Ok(modified(IMAGE)? > modified(name)?)
    }

    /// Describes an image that is shorter than its file system.
    pub fn truncation(&self) -> Option<String> {
        let (length, found) = self.superblock().ok()?;
        let bytes = found?.bytes;
        (bytes > length).then(|| format!("its file has {} of {}", human::bytes(length), human::bytes(bytes)))
    }

    /// Disk space that the file system takes, in bytes.
    pub fn bytes(&self) -> u64 {
        fs::metadata(self.file(IMAGE)).map_or(0, |meta| meta.blocks() * 512)
    }

    /// Removes a damaged image that was set aside before this time, in Unix milliseconds.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn tidy(&self, before_ms: u64) -> io::Result<()> {
        let path = self.file(DAMAGED);
        match fs::symlink_metadata(&path) {
            // The file's status changed when it was renamed.
            Ok(meta) if meta.ctime().saturating_mul(1_000) < before_ms as i64 => fs::remove_file(path),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Begins an epoch of the volume with the content on this node; creates an empty file system of `size` bytes if the
    /// epoch begins with nothing. The image must not be open, and complete updates must have been applied to it. With
    /// `used`, the new note has no moment; the result has it instead.
    ///
    /// # Errors
    /// [`VolumeError::NotHere`] when another content is here, [`VolumeError::Damaged`] when it is damaged.
    pub fn begin_as(
        &self,
        (epoch, begins, size): (u64, Beginning, u64),
        used: bool,
    ) -> Result<Option<Unwritten>, VolumeError> {
        if begins == Beginning::Epoch(epoch) && self.has_bad_note() {
            // The ledger says that the volume has settled on this node in this epoch: so this is its content.
            tracing::warn!(volume = %self.0.display(), "the note of a volume was damaged, and is written anew");
            doing("note", &self.0, self.set_note(VolumeNote { epoch, stamp: None }))?;
        }
        let damage = doing("read", &self.0, self.damage())?;
        let note = doing("read the note of", &self.0, self.note())?;
        let is_its = match begins {
            _ if note.epoch == epoch => true,
            // In the epochs in between, the volume went to other nodes or came to this one, but never settled: nothing
            // relies on what was written there.
            Beginning::Epoch(before) => (before..epoch).contains(&note.epoch),
            // A machine may have written to the volume and moved here before the ledger knew that it runs.
            Beginning::Empty if (1..epoch).contains(&note.epoch) => true,
            Beginning::Empty if damage.is_some() => false,
            Beginning::Empty => {
                self.make(size)?;
                true
            }
            Beginning::Volume(_) => false,
        };
        if !is_its {
            let not_here = VolumeError::NotHere { epoch, here: note.epoch };
            return Err(damage.map_or(not_here, VolumeError::Damaged));
        }
        let mut begun = None;
        if note.epoch != epoch {
            // The new note will be newer than the image. So writes after the old note have to be detected now, or they
            // would be overlooked later.
            let stamp = doing("read the note of", &self.0, self.is_at())?;
            // The moment of a volume that began empty is not known to other nodes.
            let stamp = stamp.filter(|_| begins != Beginning::Empty);
            let modified = doing("look at", &self.0, fs::metadata(self.file(IMAGE)).and_then(|meta| meta.modified()))?;
            doing("note", &self.0, self.set_note(VolumeNote { epoch, stamp: stamp.filter(|_| !used) }))?;
            begun = stamp.filter(|_| used).map(|stamp| Unwritten { stamp, modified });
        }
        Ok(begun)
    }

    /// Creates an empty file system.
    fn make(&self, size: u64) -> Result<(), VolumeError> {
        doing("make", &self.0, self.make_dir())?;
        let path = self.file(NEW);
        let make = || -> io::Result<()> {
            let new = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
            new.set_len(size)?;
            self.remove(DIRTY)?;
            // The file is sparse: its zeros need not be written, now or later.
            let empty = "nodiscard,lazy_itable_init=1,lazy_journal_init=1";
            run("mkfs.ext4", &["-q", "-F", "-b", "4096", "-m", "0", "-e", "remount-ro", "-E", empty], &path, &[0])?;
            let device = Device::of(&path)?;
            // Some programs require an empty directory.
            rustix::fs::unlinkat(device.root()?, "lost+found", AtFlags::REMOVEDIR)?;
            drop(device);
            new.sync_all()?;
            fs::rename(&path, self.file(IMAGE))?;
            File::open(&self.0)?.sync_all()
        };
        doing("make a file system in", &path, make())
    }

    /// Present size of the file system in bytes; none if there is none.
    ///
    /// # Errors
    /// When there is no image, or the disk cannot be read.
    pub fn size(&self) -> io::Result<Option<u64>> {
        let (length, found) = self.superblock()?;
        Ok(found.map(|found| found.used_of(length)))
    }

    /// Whether the file system has at least `size` bytes.
    ///
    /// # Errors
    /// As [`VolumeDir::size`].
    pub fn has_size(&self, size: u64) -> io::Result<bool> {
        Ok(self.size()?.is_some_and(|bytes| bytes >= size))
    }

    /// Extends the file; the file system is unchanged.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn lengthen(&self, size: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(self.file(IMAGE))?;
        if file.metadata()?.len() < size { file.set_len(size) } else { Ok(()) }
    }
}

/// Runs one of the file system's programs on a file or device. Returns its exit code, which is one of `good`.
///
/// # Errors
/// When the program does not exist, or ends in another way.
pub fn run(program: &str, arguments: &[&str], file: &Path, good: &[i32]) -> io::Result<i32> {
    let output = Command::new(programs::find(program)).args(arguments).arg(file).output().map_err(|error| {
        let hint = if error.kind() == io::ErrorKind::NotFound { ": install e2fsprogs" } else { "" };
        io::Error::new(error.kind(), format!("{program}: {error}{hint}"))
    })?;
    if let Some(code) = output.status.code().filter(|code| good.contains(code)) {
        return Ok(code);
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().chars().take(300).collect::<String>();
    Err(io::Error::other(format!("{program} ended with {}: {said}", output.status)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A volume's directory with a small file system.
    fn place(directory: &Path) -> VolumeDir {
        let place = VolumeDir(directory.join("v"));
        place.make_dir().unwrap();
        fs::write(place.file(IMAGE), superblock::fake(4096)).unwrap();
        place
    }

    #[test]
    fn a_node_that_gets_a_volume_back_before_it_has_settled_goes_on_with_it() {
        let directory = tempfile::tempdir().unwrap();
        let place = place(directory.path());
        // The volume's machine could start neither here nor on the next node.
        place.set_note(VolumeNote { epoch: 6, stamp: None }).unwrap();
        assert!(place.begin_as((8, Beginning::Epoch(7), 0), false).is_err(), "it had settled there");
        place.begin_as((8, Beginning::Epoch(5), 0), false).unwrap();
        assert_eq!(place.note().unwrap().epoch, 8);
        fs::remove_file(place.file(IMAGE)).unwrap();
        assert_eq!(place.note().unwrap().epoch, 0, "there is no image");
    }

    #[test]
    fn what_has_moved_here_is_not_replaced_by_an_empty_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let place = place(directory.path());
        place.set_note(VolumeNote { epoch: 1, stamp: None }).unwrap();
        // The ledger does not know yet that something was written.
        place.begin_as((2, Beginning::Empty, 0), false).unwrap();
        assert_eq!((fs::read(place.file(IMAGE)).unwrap(), place.note().unwrap().epoch), (superblock::fake(4096), 2));
        fs::write(place.file(IMAGE), &superblock::fake(8192)[..4096]).unwrap();
        let refused = place.begin_as((3, Beginning::Empty, 0), false).unwrap_err();
        assert!(matches!(refused, VolumeError::Damaged(_)), "{refused}");
    }

    #[test]
    fn what_was_written_after_a_moment_is_not_taken_for_that_in_the_next_epoch() {
        let directory = tempfile::tempdir().unwrap();
        let place = place(directory.path());
        let stamp = Some(Stamp { epoch: 5, at_ms: 0, nonce: 7 });
        place.set_note(VolumeNote { epoch: 5, stamp }).unwrap();
        place.begin_as((6, Beginning::Epoch(5), 0), false).unwrap();
        assert_eq!(place.is_at().unwrap(), stamp);
        // The file system was extended here, but the machine did not start.
        let noted = fs::metadata(place.file(NOTE)).unwrap().modified().unwrap();
        let image = OpenOptions::new().write(true).open(place.file(IMAGE)).unwrap();
        image.set_modified(noted + std::time::Duration::from_secs(1)).unwrap();
        place.begin_as((7, Beginning::Epoch(5), 0), false).unwrap();
        assert_eq!(place.note().unwrap(), VolumeNote { epoch: 7, stamp: None });

        // A machine that gets the volume next may write before any other note is made.
        place.set_note(VolumeNote { epoch: 7, stamp }).unwrap();
        image.set_modified(noted).unwrap();
        let begun = place.begin_as((8, Beginning::Epoch(7), 0), true).unwrap().unwrap();
        assert_eq!((place.note().unwrap().stamp, Some(begun.stamp), begun.is_still(&place)), (None, stamp, true));
        image.set_modified(noted + std::time::Duration::from_secs(1)).unwrap();
        assert!(!begun.is_still(&place));
    }

    #[test]
    fn a_content_that_was_cut_off_or_cannot_be_told_is_of_no_epoch() {
        let directory = tempfile::tempdir().unwrap();
        let place = place(directory.path());
        let stamp = Some(Stamp { epoch: 5, at_ms: 0, nonce: 7 });
        place.set_note(VolumeNote { epoch: 5, stamp }).unwrap();
        assert_eq!((place.damage().unwrap(), place.note().unwrap().epoch), (None, 5));
        fs::write(place.file(IMAGE), superblock::fake(1 << 20)).unwrap();
        assert_eq!(place.damage().unwrap().unwrap(), "its file has 4 KiB of 1 MiB");
        assert_eq!(place.note().unwrap(), VolumeNote::default());
        for rest in [0, 1 << 20] {
            File::create(place.file(IMAGE)).unwrap().set_len(rest).unwrap();
            assert_eq!(place.damage().unwrap().unwrap(), "there is no file system in its file");
        }
        // While a machine may be using it, this is no damage: `e2fsck` can find the file system again.
        place.set_note(VolumeNote { epoch: 5, stamp: None }).unwrap();
        assert_eq!(place.damage().unwrap(), None);

        fs::write(place.file(IMAGE), superblock::fake(4096)).unwrap();
        fs::write(place.file(NOTE), &fs::read(place.file(NOTE)).unwrap()[..10]).unwrap();
        assert_eq!(
            (place.damage().unwrap().unwrap().as_str(), place.note().unwrap().epoch),
            ("its note is damaged", 0)
        );
        assert!(place.begin_as((6, Beginning::Epoch(5), 0), false).is_err(), "nobody knows what this is");
        place.begin_as((5, Beginning::Epoch(5), 0), false).unwrap();
        assert_eq!(place.note().unwrap().epoch, 5, "its home has nothing else");
    }
}

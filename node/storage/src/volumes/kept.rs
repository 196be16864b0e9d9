//! Contents that a node sets aside: those of deleted volumes, and last writes that a former home had alone.
//!
//! Each is a volume's whole directory under another name, so that no data is copied:
//!
//! ```text
//! <data>/volumes/<id>/about                 framed About: the volume's owner and name
//! <data>/volumes/<id>-<kept id>/kept        framed Aside: the reason and the time
//!                               record      framed SavedRecord: the ledger record of a deleted volume
//!                               image, note unchanged
//! ```
//!
//! The node decides how long they are kept.
#![expect(clippy::disallowed_methods, reason = "volumes are files of the host, below the seam of volumes")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use fabric::ids::VolumeId;
use fabric::model::{Name, VolumeRecord};
use fabric::{extension, records};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use rkyv::{Archive, Deserialize, Serialize};

use super::VolumeError;
use super::device::Device;
use super::incoming::recover;
use super::messages::VolumeNote;
use super::place::{IMAGE, VolumeDir, doing};

const ABOUT: &str = "about";
const KEPT: &str = "kept";
const RECORD: &str = "record";
/// Most contents in a list.
const LISTED_MAX: usize = 10_000;

/// The owner and the name of a volume.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AboutV1 {
    /// Its tenant.
    pub tenant: Name,
    /// Its name.
    pub name: Name,
}
/// The current version of the record.
pub type About = AboutV1;

/// Why and since when a content is set aside.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AsideV1 {
    /// The id of the content.
    pub id: VolumeId,
    /// The reason, in one word.
    pub why: String,
    /// The time since when, by the ledger's clock, in Unix milliseconds.
    pub since_ms: u64,
    /// The same time by the host's clock.
    pub host_ms: u64,
}
/// The current version of the record.
pub type Aside = AsideV1;

/// A content that a node has set aside.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct KeptV1 {
    /// Why and since when.
    pub aside: AsideV1,
    /// The volume to which it belonged.
    pub volume: VolumeId,
    /// That volume's owner and name; none if they were not recorded.
    pub about: Option<AboutV1>,
    /// The epoch of the content.
    pub epoch: u64,
    /// The time of the last write, in Unix milliseconds.
    pub as_of_ms: u64,
    /// Size of its file system in bytes.
    pub size_bytes: u64,
    /// Disk space that it takes, in bytes.
    pub bytes: u64,
    /// When it was created on this node, by the host's clock, in Unix milliseconds. Not sent to other nodes.
    #[rkyv(with = rkyv::with::Skip)]
    pub created_host_ms: u64,
}
/// The current version of the record.
pub type Kept = KeptV1;

records!(AboutV1 = (530, 1), AsideV1 = (531, 1), KeptV1 = (532, 1));

/// The ledger record of a deleted volume, encoded with its extension fields.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct SavedRecordV1 {
    frames: Vec<u8>,
}

records!(SavedRecordV1 = (610, 1));

/// Saves a deleted volume's record beside its content, if this node has any.
///
/// # Errors
/// If the file cannot be written.
pub fn save_record(dir: &VolumeDir, record: &VolumeRecord) -> io::Result<()> {
    if !dir.0.is_dir() {
        return Ok(());
    }
    dir.write(RECORD, &SavedRecordV1 { frames: extension::encode(record) })
}

/// The record saved with retained content. An unreadable record counts as missing, so the data stays recoverable.
pub fn saved_record(root: &Path, id: VolumeId) -> Option<VolumeRecord> {
    let saved: SavedRecordV1 = VolumeDir(find(root, id).ok()?).read(RECORD).ok()??;
    extension::decode(&saved.frames).ok()
}

/// Records the owner and the name of a volume.
///
/// # Errors
/// When the disk refuses.
pub fn describe(place: &VolumeDir, about: &About) -> io::Result<()> {
    if !place.0.is_dir() || place.read::<About>(ABOUT).is_ok_and(|known| known.as_ref() == Some(about)) {
        return Ok(());
    }
    place.write(ABOUT, about)
}

/// Parses the name of a content's directory: the ids of the volume and the content.
fn ids(dir: &Path) -> Option<(VolumeId, VolumeId)> {
    let (volume, id) = dir.file_name()?.to_str()?.split_once('-')?;
    Some((volume.parse().ok()?, id.parse().ok()?))
}

fn place_of(root: &Path, volume: VolumeId, id: VolumeId) -> PathBuf {
    root.join(format!("{volume}-{id}"))
}

fn entries(root: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| entry.map(|entry| entry.path())).collect(),
    }
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn read(dir: PathBuf) -> Option<Kept> {
    let (volume, id) = ids(&dir)?;
    let place = VolumeDir(dir);
    let image = fs::metadata(place.file(IMAGE)).ok()?;
    // Without a valid record, the time of the last write is used. The record is missing if a crash came before it was
    // written.
    let written_ms = image.modified().ok()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let noted = place.read::<Aside>(KEPT).ok().flatten();
    let aside = noted.unwrap_or_else(|| Aside { id, why: String::new(), since_ms: written_ms, host_ms: written_ms });
    // Some file systems record no creation time, and a copy of the data directory resets it.
    let named = fs::metadata(place.file(ABOUT)).and_then(|metadata| metadata.modified());
    let earliest = image.created().into_iter().chain(named).min().unwrap_or(UNIX_EPOCH);
    Some(Kept {
        aside: Aside { id, ..aside },
        volume,
        about: place.read(ABOUT).ok().flatten(),
        epoch: place.note().map_or(0, |note| note.epoch),
        as_of_ms: place.is_at().ok().flatten().map_or(written_ms, |stamp| stamp.at_ms),
        size_bytes: image.len(),
        bytes: place.bytes(),
        created_host_ms: earliest.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
    })
}

/// All contents that are set aside below `root`, oldest first.
///
/// # Errors
/// When the disk cannot be read.
pub fn list(root: &Path) -> io::Result<Vec<Kept>> {
    let mut all: Vec<Kept> = entries(root)?.into_iter().filter_map(read).collect();
    all.sort_by_key(|kept| (kept.aside.since_ms, kept.aside.id));
    all.truncate(LISTED_MAX);
    Ok(all)
}

/// Whether only this node has the latest content: it was written to, and no copy has been made since.
///
/// # Errors
/// When the disk cannot be read.
pub fn is_last(place: &VolumeDir) -> io::Result<bool> {
    let note = place.note()?;
    Ok(note.epoch > 0 && note.stamp.is_none())
}

/// Whether there is neither a complete content nor a damaged one, which might still be repaired.
fn is_nothing(place: &VolumeDir) -> io::Result<bool> {
    Ok(place.note()?.epoch == 0 && place.damage()?.is_none())
}

/// Completes an interrupted update, unless the content is damaged.
fn finish(place: &VolumeDir) -> io::Result<()> {
    if place.0.is_dir() && place.damage()?.is_none() { recover(place) } else { Ok(()) }
}

/// Sets the content in a volume's directory aside if it is complete, and returns whether it was. An incomplete content is
/// removed.
///
/// # Errors
/// When the disk refuses.
pub fn keep(place: &VolumeDir, volume: VolumeId, aside: &Aside) -> io::Result<bool> {
    if !place.0.is_dir() {
        return Ok(false);
    }
    finish(place)?;
    if is_nothing(place)? {
        fs::remove_dir_all(&place.0)?;
        return Ok(false);
    }
    let root = place.0.parent().unwrap_or(&place.0);
    place.write(KEPT, aside)?;
    fs::rename(&place.0, place_of(root, volume, aside.id))?;
    sync(root)?;
    Ok(true)
}

/// Starts a copy with a content that was just set aside, if the file system can share the data: then only few blocks have
/// to be sent.
///
/// # Errors
/// When the file system cannot do that, or the disk refuses; nothing is created then.
pub fn seed(place: &VolumeDir, volume: VolumeId, id: VolumeId) -> io::Result<()> {
    let from = File::open(place_of(place.0.parent().unwrap_or(&place.0), volume, id).join(IMAGE))?;
    place.make_dir()?;
    let path = place.file(IMAGE);
    let share = || -> io::Result<()> {
        let image = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(rustix::fs::ioctl_ficlone(image, from)?)
    };
    share().inspect_err(|_| drop(fs::remove_dir_all(&place.0)))
}

fn find(root: &Path, id: VolumeId) -> Result<PathBuf, VolumeError> {
    let found = entries(root)?.into_iter().find(|dir| ids(dir).is_some_and(|(_, known)| known == id));
    found.ok_or(VolumeError::NotKept)
}

/// Replaces the content of a volume by one that was set aside, for this epoch. The present content is set aside instead:
/// both are exchanged atomically. The volume must not be in use.
///
/// # Errors
/// [`VolumeError::NotKept`]; when the disk refuses.
pub fn restore(
    id: VolumeId,
    place: &VolumeDir,
    (volume, epoch): (VolumeId, u64),
    aside: &Aside,
) -> Result<(), VolumeError> {
    let root = place.0.parent().unwrap_or(&place.0);
    let kept = VolumeDir(find(root, id)?);
    let exchange = || -> io::Result<()> {
        finish(place)?;
        kept.set_note(VolumeNote { epoch, stamp: None })?;
        if is_nothing(place)? {
            if place.0.is_dir() {
                fs::remove_dir_all(&place.0)?;
            }
            fs::rename(&kept.0, &place.0)?;
        } else {
            place.write(KEPT, aside)?;
            renameat2(AT_FDCWD, kept.0.as_path(), AT_FDCWD, place.0.as_path(), RenameFlags::RENAME_EXCHANGE)?;
            // The replaced content gets a new id, so that repeating the request does not undo the exchange.
            fs::rename(&kept.0, place_of(root, volume, aside.id))?;
        }
        let _ = fs::remove_file(place.file(KEPT));
        let _ = fs::remove_file(place.file(RECORD));
        sync(root)
    };
    doing("restore", &kept.0, exchange())
}

/// Removes a content that was set aside.
///
/// # Errors
/// [`VolumeError::NotKept`]; when the disk refuses.
pub fn remove(root: &Path, id: VolumeId) -> Result<(), VolumeError> {
    let dir = find(root, id)?;
    doing("remove", &dir, fs::remove_dir_all(&dir))
}

/// The volumes with a content in a node's data directory: by name if that was recorded, otherwise by short id.
pub fn in_data_dir(data_dir: &Path) -> Vec<String> {
    let root = data_dir.join("volumes");
    let mut names: Vec<String> = Vec::new();
    for dir in entries(&root).unwrap_or_default() {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let (Ok(volume), place) = (name.parse::<VolumeId>(), VolumeDir(dir.clone())) else { continue };
        if place.note().is_ok_and(|note| note.epoch > 0) {
            let about = place.read::<About>(ABOUT).ok().flatten();
            names.push(about.map_or_else(|| volume.short(), |about| format!("{}/{}", about.tenant, about.name)));
        }
    }
    names.sort();
    names
}

/// Takes over the volumes in another node's data directory, including those that it had set aside. Returns their number.
///
/// # Errors
/// When the directory is on another file system, or the disk refuses; volumes taken over before stay.
pub fn adopt(root: &Path, data_dir: &Path, aside: &Aside) -> Result<usize, VolumeError> {
    let from = data_dir.join("volumes");
    let is_same = fs::canonicalize(&from).ok() == fs::canonicalize(root).ok();
    let found = doing("read", &from, fs::read_dir(&from).map(drop).and_then(|()| entries(&from)))?;
    doing("make", root, fs::create_dir_all(root))?;
    let mut taken = 0;
    for dir in found.into_iter().filter(|_| !is_same) {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(volume) = name.parse().ok().or_else(|| ids(&dir).map(|(volume, _)| volume)) else { continue };
        if Device::find(&dir.join(IMAGE))?.is_some_and(|device| device.is_mounted()) {
            return Err(VolumeError::InUse);
        }
        let place = VolumeDir(dir.clone());
        doing("read", &dir, recover(&place))?;
        if doing("read the note of", &dir, place.note())?.epoch == 0 {
            continue;
        }
        // The id is derived, so that it is the same when this is repeated.
        let mut id = VolumeId::default();
        let drawn = blake3::Hasher::new().update(&aside.id.0).update(name.as_bytes()).finalize();
        id.0.copy_from_slice(&drawn.as_bytes()[..16]);
        doing("note", &dir, place.write(KEPT, &Aside { id, ..aside.clone() }))?;
        doing("move", &dir, fs::rename(&dir, place_of(root, volume, id)))?;
        taken += 1;
    }
    doing("sync", root, sync(root))?;
    Ok(taken)
}

#[cfg(test)]
mod tests {
    use super::super::messages::Stamp;
    use super::super::superblock;
    use super::*;

    const VOLUME: VolumeId = VolumeId([7; 16]);

    fn aside(n: u8) -> Aside {
        Aside { id: VolumeId([n; 16]), why: "deleted".into(), since_ms: n.into(), host_ms: n.into() }
    }

    /// A volume's directory with this text in its content.
    fn volume(root: &Path, epoch: u64, content: &str) -> VolumeDir {
        let place = VolumeDir(root.join(VOLUME.to_string()));
        place.make_dir().unwrap();
        // There is room for a text before the superblock.
        let mut image = superblock::fake(4096);
        image[..content.len()].copy_from_slice(content.as_bytes());
        fs::write(place.file(IMAGE), image).unwrap();
        place.set_note(VolumeNote { epoch, stamp: None }).unwrap();
        place
    }

    fn begins_with(place: &VolumeDir, content: &str) -> bool {
        fs::read(place.file(IMAGE)).unwrap().starts_with(content.as_bytes())
    }

    #[test]
    fn a_content_is_kept_and_comes_back_in_place_of_the_present_one() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let place = volume(root, 3, "old");
        let about = About { tenant: "default".parse().unwrap(), name: "data".parse().unwrap() };
        describe(&place, &about).unwrap();
        assert!(keep(&place, VOLUME, &aside(1)).unwrap() && !place.0.exists());
        volume(root, 5, "new");
        let kept = list(root).unwrap();
        assert_eq!((kept.len(), kept[0].epoch, kept[0].about.as_ref()), (1, 3, Some(&about)));
        assert_eq!((kept[0].aside.clone(), kept[0].size_bytes), (aside(1), 4096));

        restore(VolumeId([1; 16]), &place, (VOLUME, 6), &aside(2)).unwrap();
        assert!(begins_with(&place, "old") && place.note().unwrap().epoch == 6);
        let kept = list(root).unwrap();
        assert_eq!((kept.len(), kept[0].epoch, kept[0].aside.clone()), (1, 5, aside(2)));
        let again = restore(VolumeId([1; 16]), &place, (VOLUME, 7), &aside(3));
        assert!(matches!(again, Err(VolumeError::NotKept)), "{again:?}");
        remove(root, VolumeId([2; 16])).unwrap();
        assert_eq!(list(root).unwrap(), []);
    }

    #[test]
    fn a_copy_that_others_have_is_not_the_last_one() {
        let directory = tempfile::tempdir().unwrap();
        let place = volume(directory.path(), 3, "data");
        assert!(is_last(&place).unwrap());
        let stamp = Some(Stamp { epoch: 3, at_ms: 0, nonce: 1 });
        place.set_note(VolumeNote { epoch: 3, stamp }).unwrap();
        assert!(!is_last(&place).unwrap());
        place.set_note(VolumeNote::default()).unwrap();
        assert!(!is_last(&place).unwrap(), "part of a copy");
    }

    #[test]
    fn a_saved_record_lasts_until_its_content_is_restored() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let dir = volume(root, 3, "data");
        let key = (VOLUME, "default".parse().unwrap(), "data".parse().unwrap());
        let record = VolumeRecord::new(key, 1 << 30, (2, 5_000), 7);
        save_record(&dir, &record).unwrap();
        keep(&dir, VOLUME, &aside(1)).unwrap();
        assert_eq!(saved_record(root, aside(1).id), Some(record));
        restore(aside(1).id, &dir, (VOLUME, 4), &aside(2)).unwrap();
        keep(&dir, VOLUME, &aside(3)).unwrap();
        assert_eq!(saved_record(root, aside(3).id), None);
    }

    #[test]
    fn part_of_a_copy_is_not_kept() {
        let directory = tempfile::tempdir().unwrap();
        let place = volume(directory.path(), 0, "part");
        assert!(!keep(&place, VOLUME, &aside(1)).unwrap());
        assert!(!place.0.exists() && list(directory.path()).unwrap().is_empty());
        assert!(!keep(&place, VOLUME, &aside(1)).unwrap(), "there is nothing");
    }

    #[test]
    fn the_volumes_of_an_old_data_directory_are_taken_in() {
        let directory = tempfile::tempdir().unwrap();
        let [old, root] = ["old", "new/volumes"].map(|name| directory.path().join(name));
        let place = volume(&old.join("volumes"), 4, "data");
        keep(&place, VOLUME, &aside(1)).unwrap();
        volume(&old.join("volumes"), 6, "more");
        assert_eq!(in_data_dir(&old), [VOLUME.short()]);
        fs::write(old.join("volumes/notes"), "").unwrap();
        assert_eq!(adopt(&root, &old, &aside(9)).unwrap(), 2);
        let kept = list(&root).unwrap();
        let mut epochs: Vec<u64> = kept.iter().map(|kept| kept.epoch).collect();
        epochs.sort_unstable();
        assert_eq!((epochs, kept[0].aside.since_ms), (vec![4, 6], 9));
        assert_eq!(adopt(&root, &old, &aside(9)).unwrap(), 0);
        assert!(adopt(&root, &directory.path().join("none"), &aside(9)).is_err());
        assert_eq!(adopt(&root, root.parent().unwrap(), &aside(9)).unwrap(), 0, "they are here already");
    }
}

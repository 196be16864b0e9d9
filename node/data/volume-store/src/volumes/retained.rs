//! Retained volume content: deleted volumes, and unsynced writes left on a former primary.
//!
//! Content is retained by renaming the volume's directory to `<data>/volumes/<id>-<retention id>`, so no data is
//! copied. Besides the unchanged `image` and `note` (metadata) files, the directory holds these framed records:
//! - `about`: the volume's tenant and name (live volumes have it too)
//! - `kept`: why and since when it is retained
//! - `record`: the ledger record of a deleted volume
//!
//! The caller decides how long content is retained.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use fabric::model::{Name, VolumeRecord};
use fabric::{VolumeId, extension, records};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::space::{space, usable_bytes};

use super::device::Device;
use super::dir::{IMAGE, VERIFYING, VolumeDir, with_context};
use super::image::Image;
use super::incoming::recover;
use super::messages::VolumeMeta;
use super::primary::LiveVolume;
use super::{VolumeError, block_store, btrfs, handover, past};

pub(super) mod checkpoint;
pub(super) mod promoted;

pub(super) const IDENTITY_FILE: &str = "about";
pub(super) const RETENTION_FILE: &str = "kept";
pub(super) const RECORD_FILE: &str = "record";
/// The unfinished copy of content that is adopted from another file system.
const ADOPTION_DIR: &str = "adopting";
/// Maximum entries in a listing.
const LISTED_MAX: usize = 10_000;

/// The owner and the name of a volume.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VolumeIdentityV1 {
    pub tenant: Name,
    pub name: Name,
}
pub type VolumeIdentity = VolumeIdentityV1;

/// Why and since when content is retained.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RetentionInfoV1 {
    pub id: VolumeId,
    /// The reason, in one word.
    pub reason: String,
    /// Start of retention by the ledger's clock, in Unix milliseconds.
    pub since_ms: u64,
    /// Start of retention by the host's clock.
    pub host_ms: u64,
}
pub type RetentionInfo = RetentionInfoV1;

/// Volume content that a node retains.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RetainedContentV1 {
    pub retention: RetentionInfoV1,
    /// The volume that the content belonged to.
    pub volume: VolumeId,
    /// `None` if it was not recorded.
    pub identity: Option<VolumeIdentityV1>,
    pub epoch: u64,
    /// The time of the last write, in Unix milliseconds.
    pub as_of_ms: u64,
    /// File system size.
    pub size_bytes: u64,
    /// Disk usage.
    pub bytes: u64,
    /// When the content was created on this node, in Unix milliseconds by the host's clock. Not sent to other nodes.
    #[rkyv(with = rkyv::with::Skip)]
    pub created_host_ms: u64,
}
pub type RetainedContent = RetainedContentV1;

records!(VolumeIdentityV1 = (530, 1), RetentionInfoV1 = (531, 1), RetainedContentV1 = (532, 1));

/// The ledger record of a deleted volume, encoded with its extension fields.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct SavedRecordV1 {
    frames: Vec<u8>,
}

records!(SavedRecordV1 = (610, 1));

/// Saves a deleted volume's record beside its content. Does nothing if this node has no content for the volume.
pub(crate) fn save_record(dir: &VolumeDir, record: &VolumeRecord) -> io::Result<()> {
    if !dir.0.is_dir() {
        return Ok(());
    }
    dir.write(RECORD_FILE, &SavedRecordV1 { frames: extension::encode(record) })
}

/// The record saved with retained content. An unreadable record counts as missing, so the data stays recoverable.
pub(crate) fn saved_record(root: &Path, id: VolumeId) -> Option<VolumeRecord> {
    let saved: SavedRecordV1 = VolumeDir::new(find_dir(root, id).ok()?).read(RECORD_FILE).ok()??;
    extension::decode(&saved.frames).ok()
}

/// Records the owner and the name of a volume.
pub(crate) fn save_identity(volume_dir: &VolumeDir, identity: &VolumeIdentity) -> io::Result<()> {
    if !volume_dir.0.is_dir()
        || volume_dir.read::<VolumeIdentity>(IDENTITY_FILE).is_ok_and(|saved| saved.as_ref() == Some(identity))
    {
        return Ok(());
    }
    volume_dir.write(IDENTITY_FILE, identity)
}

/// Parses a retained directory's name into the volume id and the retention id.
fn parse_ids(dir: &Path) -> Option<(VolumeId, VolumeId)> {
    let (volume, id) = dir.file_name()?.to_str()?.split_once('-')?;
    Some((volume.parse().ok()?, id.parse().ok()?))
}

pub(super) fn retained_path(root: &Path, volume: VolumeId, id: VolumeId) -> PathBuf {
    root.join(format!("{volume}-{id}"))
}

fn list_dir(root: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = fabric::if_found(fs::read_dir(root))? else { return Ok(Vec::new()) };
    entries.map(|entry| entry.map(|entry| entry.path())).collect()
}

pub(super) fn sync_dir(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn read_retained(dir: PathBuf) -> Option<RetainedContent> {
    let (volume, id) = parse_ids(&dir)?;
    let volume_dir = VolumeDir::new(dir);
    let image = fs::metadata(volume_dir.file(IMAGE)).ok()?;
    // The retention record may be missing after a crash. Fall back to the image's last write time.
    let written_ms = image.modified().ok()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let saved = volume_dir.read::<RetentionInfo>(RETENTION_FILE).ok().flatten();
    let retention =
        saved.unwrap_or_else(|| RetentionInfo { id, reason: String::new(), since_ms: written_ms, host_ms: written_ms });
    // Also consider the identity file's mtime: some file systems record no creation time, and copying the data
    // directory resets it.
    let identity_mtime = fs::metadata(volume_dir.file(IDENTITY_FILE)).and_then(|metadata| metadata.modified());
    let earliest = image.created().into_iter().chain(identity_mtime).min().unwrap_or(UNIX_EPOCH);
    Some(RetainedContent {
        retention: RetentionInfo { id, ..retention },
        volume,
        identity: volume_dir.read(IDENTITY_FILE).ok().flatten(),
        epoch: volume_dir.meta().map_or(0, |meta| meta.epoch),
        as_of_ms: volume_dir.checkpoint().ok().flatten().map_or(written_ms, |stamp| stamp.at_ms),
        size_bytes: image.len(),
        bytes: volume_dir.disk_usage(),
        created_host_ms: earliest.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
    })
}

/// Lists the retained content below `root`, oldest first.
pub(crate) fn list(root: &Path) -> io::Result<Vec<RetainedContent>> {
    let mut all: Vec<RetainedContent> = list_dir(root)?.into_iter().filter_map(read_retained).collect();
    all.sort_by_key(|retained| (retained.retention.since_ms, retained.retention.id));
    all.truncate(LISTED_MAX);
    Ok(all)
}

/// Whether there is neither complete content nor damaged content that might be repaired.
fn is_disposable(volume_dir: &VolumeDir) -> io::Result<bool> {
    Ok(volume_dir.meta()?.epoch == 0 && volume_dir.structural_damage()?.is_none())
}

/// Completes an interrupted update, unless the content is damaged.
fn recover_if_intact(volume_dir: &VolumeDir) -> io::Result<()> {
    if volume_dir.0.is_dir() && volume_dir.structural_damage()?.is_none() { recover(volume_dir) } else { Ok(()) }
}

/// Retains a volume's content if it is complete, and returns whether it did. Incomplete content is removed.
pub(crate) fn retain(volume_dir: &VolumeDir, volume: VolumeId, retention: &RetentionInfo) -> io::Result<bool> {
    if !volume_dir.0.is_dir() {
        return Ok(false);
    }
    recover_if_intact(volume_dir)?;
    if is_disposable(volume_dir)? {
        fs::remove_dir_all(&volume_dir.0)?;
        return Ok(false);
    }
    let root = volume_dir.0.parent().unwrap_or(&volume_dir.0);
    past::discard(volume_dir)?;
    volume_dir.write(RETENTION_FILE, retention)?;
    fs::rename(&volume_dir.0, retained_path(root, volume, retention.id))?;
    sync_dir(root)?;
    Ok(true)
}

/// Seeds a new copy with a reflink of content that was just retained, so that few blocks have to be sent. Creates
/// nothing if the file system has no reflinks or the disk fails.
pub(crate) fn seed_copy(volume_dir: &VolumeDir, volume: VolumeId, id: VolumeId) -> io::Result<()> {
    let from = File::open(retained_path(volume_dir.0.parent().unwrap_or(&volume_dir.0), volume, id).join(IMAGE))?;
    volume_dir.create_dir()?;
    let path = volume_dir.file(IMAGE);
    let reflink = || -> io::Result<()> {
        let image = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        // btrfs shares blocks only between files with the same setting.
        if !btrfs::has_checksums(&from) {
            btrfs::disable_checksums(&image);
        }
        Ok(rustix::fs::ioctl_ficlone(image, from)?)
    };
    reflink().inspect_err(|_| drop(fs::remove_dir_all(&volume_dir.0)))
}

/// The most recently written content that is retained of a volume. A new copy takes its unchanged blocks from there.
pub(crate) fn find_seed(root: &Path, volume: VolumeId) -> Option<Image> {
    let dirs = list_dir(root).ok()?.into_iter().filter(|dir| parse_ids(dir).is_some_and(|(of, _)| of == volume));
    let latest =
        dirs.map(|dir| dir.join(IMAGE)).max_by_key(|image| fs::metadata(image).and_then(|it| it.modified()).ok());
    Image::open(&latest?).ok()
}

fn find_dir(root: &Path, id: VolumeId) -> Result<PathBuf, VolumeError> {
    let found = list_dir(root)?.into_iter().find(|dir| parse_ids(dir).is_some_and(|(_, other)| other == id));
    found.ok_or(VolumeError::NotRetained)
}

/// Atomically replaces a volume's content with retained content, and assigns it `epoch`. The replaced content is
/// retained in turn. The volume must not be in use.
pub(crate) fn restore(
    id: VolumeId,
    volume_dir: &VolumeDir,
    (volume, epoch): (VolumeId, u64),
    retention: &RetentionInfo,
) -> Result<(), VolumeError> {
    let root = volume_dir.0.parent().unwrap_or(&volume_dir.0);
    let retained = VolumeDir::new(find_dir(root, id)?);
    block_store::release(&retained, &mut LiveVolume::default())?;
    let exchange = || -> io::Result<()> {
        recover_if_intact(volume_dir)?;
        retained.remove_earlier()?;
        retained.remove(VERIFYING)?;
        retained.set_meta(VolumeMeta { epoch, stamp: None })?;
        if is_disposable(volume_dir)? {
            if volume_dir.0.is_dir() {
                fs::remove_dir_all(&volume_dir.0)?;
            }
            fs::rename(&retained.0, &volume_dir.0)?;
        } else {
            volume_dir.write(RETENTION_FILE, retention)?;
            renameat2(AT_FDCWD, retained.0.as_path(), AT_FDCWD, volume_dir.0.as_path(), RenameFlags::RENAME_EXCHANGE)?;
            // The replaced content gets a new id, so that repeating the request does not undo the exchange.
            fs::rename(&retained.0, retained_path(root, volume, retention.id))?;
        }
        let _ = fs::remove_file(volume_dir.file(RETENTION_FILE));
        let _ = fs::remove_file(volume_dir.file(RECORD_FILE));
        sync_dir(root)
    };
    with_context("restore", &retained.0, exchange())
}

pub(crate) fn remove(root: &Path, id: VolumeId) -> Result<(), VolumeError> {
    let dir = find_dir(root, id)?;
    with_context("remove", &dir, fs::remove_dir_all(&dir))
}

/// The volumes with content in a data directory: by name if recorded, otherwise by short id. Unreadable content counts,
/// since an empty result suggests that the directory can be deleted.
pub fn names_in_data_dir(data_dir: &Path) -> Vec<String> {
    let root = data_dir.join("volumes");
    let mut names: Vec<String> = Vec::new();
    let Ok(dirs) = list_dir(&root) else { return vec![format!("{} (unreadable)", root.display())] };
    for dir in dirs {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let (Ok(volume), volume_dir) = (name.parse::<VolumeId>(), VolumeDir::new(dir.clone())) else { continue };
        if !volume_dir.meta().is_ok_and(|meta| meta.epoch == 0) {
            let identity = volume_dir.read::<VolumeIdentity>(IDENTITY_FILE).ok().flatten();
            names.push(
                identity.map_or_else(|| volume.short(), |identity| format!("{}/{}", identity.tenant, identity.name)),
            );
        }
    }
    names.sort();
    names
}

/// Moves content from another file system to `target` in `root`. The source is removed once the copy is durable.
fn move_by_copy(source: &VolumeDir, root: &Path, target: &Path) -> Result<(), VolumeError> {
    let staging = VolumeDir::new(root.join(ADOPTION_DIR));
    if staging.0.try_exists()? {
        fs::remove_dir_all(&staging.0)?;
    }
    if space(root).is_some_and(|disk| usable_bytes(disk) < source.disk_usage()) {
        return Err(VolumeError::NoSpace);
    }
    let copied = handover::copy(source, &staging).and_then(|()| fs::rename(&staging.0, target));
    with_context("copy", &source.0, copied.inspect_err(|_| drop(fs::remove_dir_all(&staging.0))))?;
    sync_dir(root)?;
    with_context("remove", &source.0, fs::remove_dir_all(&source.0))
}

/// Adopts the volumes in another node's data directory, including retained ones. Returns their number.
///
/// # Errors
/// On a disk error, or without space for the volumes of another file system. Volumes adopted until then stay.
pub(crate) fn adopt(root: &Path, data_dir: &Path, retention: &RetentionInfo) -> Result<usize, VolumeError> {
    let from = data_dir.join("volumes");
    let is_same = fs::canonicalize(&from).ok() == fs::canonicalize(root).ok();
    with_context("create", root, fs::create_dir_all(root))?;
    // A long copy outlasts its request, so a retry must wait for it.
    let _lock = with_context("lock", root, File::open(root).and_then(|root| root.lock().map(|()| root)))?;
    let found = with_context("read", &from, fs::read_dir(&from).map(drop).and_then(|()| list_dir(&from)))?;
    let mut adopted = 0;
    for dir in found.into_iter().filter(|_| !is_same) {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(volume) = name.parse().ok().or_else(|| parse_ids(&dir).map(|(volume, _)| volume)) else { continue };
        if Device::find(&dir.join(IMAGE))?.is_some_and(|device| device.is_mounted()) {
            return Err(VolumeError::InUse);
        }
        let volume_dir = VolumeDir::new(dir.clone());
        block_store::release(&volume_dir, &mut LiveVolume::default())?;
        with_context("read", &dir, recover(&volume_dir))?;
        if with_context("read volume metadata in", &dir, volume_dir.meta())?.epoch == 0 {
            continue;
        }
        // Derive the id from a hash, so that a retry produces the same one.
        let mut id = VolumeId::default();
        let hash = blake3::Hasher::new().update(&retention.id.0).update(name.as_bytes()).finalize();
        id.0.copy_from_slice(&hash.as_bytes()[..16]);
        with_context(
            "write retention metadata in",
            &dir,
            volume_dir.write(RETENTION_FILE, &RetentionInfo { id, ..retention.clone() }),
        )?;
        let target = retained_path(root, volume, id);
        match fs::rename(&dir, &target) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => move_by_copy(&volume_dir, root, &target)?,
            renamed => with_context("move", &dir, renamed)?,
        }
        adopted += 1;
    }
    with_context("sync", root, sync_dir(root))?;
    Ok(adopted)
}

#[cfg(test)]
mod tests {
    use super::super::messages::Stamp;
    use super::super::superblock;
    use super::*;

    const VOLUME: VolumeId = VolumeId([7; 16]);

    fn retention(n: u8) -> RetentionInfo {
        RetentionInfo { id: VolumeId([n; 16]), reason: "deleted".into(), since_ms: n.into(), host_ms: n.into() }
    }

    /// A volume's directory with this text in its content.
    fn create_volume(root: &Path, epoch: u64, content: &str) -> VolumeDir {
        let volume_dir = VolumeDir::new(root.join(VOLUME.to_string()));
        volume_dir.create_dir().unwrap();
        // The bytes before the superblock are unused.
        let mut image = superblock::fake(4096);
        image[..content.len()].copy_from_slice(content.as_bytes());
        fs::write(volume_dir.file(IMAGE), image).unwrap();
        volume_dir.set_meta(VolumeMeta { epoch, stamp: None }).unwrap();
        volume_dir
    }

    fn begins_with(volume_dir: &VolumeDir, content: &str) -> bool {
        fs::read(volume_dir.file(IMAGE)).unwrap().starts_with(content.as_bytes())
    }

    #[test]
    fn restore_swaps_retained_and_current_content() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let volume_dir = create_volume(root, 3, "old");
        let identity = VolumeIdentity { tenant: "default".parse().unwrap(), name: "data".parse().unwrap() };
        save_identity(&volume_dir, &identity).unwrap();
        assert!(retain(&volume_dir, VOLUME, &retention(1)).unwrap() && !volume_dir.0.exists());
        create_volume(root, 5, "new");
        let retained = list(root).unwrap();
        assert_eq!((retained.len(), retained[0].epoch, retained[0].identity.as_ref()), (1, 3, Some(&identity)));
        assert_eq!((retained[0].retention.clone(), retained[0].size_bytes), (retention(1), 4096));

        restore(VolumeId([1; 16]), &volume_dir, (VOLUME, 6), &retention(2)).unwrap();
        assert!(begins_with(&volume_dir, "old") && volume_dir.meta().unwrap().epoch == 6);
        let retained = list(root).unwrap();
        assert_eq!((retained.len(), retained[0].epoch, retained[0].retention.clone()), (1, 5, retention(2)));
        let again = restore(VolumeId([1; 16]), &volume_dir, (VOLUME, 7), &retention(3));
        assert!(matches!(again, Err(VolumeError::NotRetained)), "{again:?}");
        remove(root, VolumeId([2; 16])).unwrap();
        assert_eq!(list(root).unwrap(), []);
    }

    #[test]
    fn synced_content_has_no_unsynced_writes() {
        let directory = tempfile::tempdir().unwrap();
        let volume_dir = create_volume(directory.path(), 3, "data");
        assert!(volume_dir.has_unsynced_writes().unwrap());
        let stamp = Some(Stamp { epoch: 3, at_ms: 0, nonce: 1 });
        volume_dir.set_meta(VolumeMeta { epoch: 3, stamp }).unwrap();
        assert!(!volume_dir.has_unsynced_writes().unwrap());
        volume_dir.set_meta(VolumeMeta::default()).unwrap();
        assert!(!volume_dir.has_unsynced_writes().unwrap(), "part of a copy");
    }

    #[test]
    fn a_truncated_primary_keeps_its_unsynced_writes() {
        let directory = tempfile::tempdir().unwrap();
        let volume_dir = create_volume(directory.path(), 3, "data");
        fs::write(volume_dir.file(IMAGE), superblock::fake(1 << 20)).unwrap();
        assert!(volume_dir.structural_damage().unwrap().is_some() && volume_dir.has_unsynced_writes().unwrap());
        assert!(retain(&volume_dir, VOLUME, &retention(1)).unwrap());
    }

    #[test]
    fn a_saved_record_lasts_until_its_content_is_restored() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let dir = create_volume(root, 3, "data");
        let key = (VOLUME, "default".parse().unwrap(), "data".parse().unwrap());
        let record = VolumeRecord::new(key, 1 << 30, (2, 5_000), 7);
        save_record(&dir, &record).unwrap();
        retain(&dir, VOLUME, &retention(1)).unwrap();
        assert_eq!(saved_record(root, retention(1).id), Some(record));
        restore(retention(1).id, &dir, (VOLUME, 4), &retention(2)).unwrap();
        retain(&dir, VOLUME, &retention(3)).unwrap();
        assert_eq!(saved_record(root, retention(3).id), None);
    }

    #[test]
    fn partial_copy_is_not_retained() {
        let directory = tempfile::tempdir().unwrap();
        let volume_dir = create_volume(directory.path(), 0, "part");
        assert!(!retain(&volume_dir, VOLUME, &retention(1)).unwrap());
        assert!(!volume_dir.0.exists() && list(directory.path()).unwrap().is_empty());
        assert!(!retain(&volume_dir, VOLUME, &retention(1)).unwrap(), "there is nothing");
    }

    #[test]
    fn volumes_of_an_old_data_directory_are_adopted() {
        let directory = tempfile::tempdir().unwrap();
        let [old, root] = ["old", "new/volumes"].map(|name| directory.path().join(name));
        let volume_dir = create_volume(&old.join("volumes"), 4, "data");
        retain(&volume_dir, VOLUME, &retention(1)).unwrap();
        create_volume(&old.join("volumes"), 6, "more");
        assert_eq!(names_in_data_dir(&old), [VOLUME.short()]);
        fs::write(old.join("volumes/notes"), "").unwrap();
        assert_eq!(adopt(&root, &old, &retention(9)).unwrap(), 2);
        let retained = list(&root).unwrap();
        let mut epochs: Vec<u64> = retained.iter().map(|retained| retained.epoch).collect();
        epochs.sort_unstable();
        assert_eq!((epochs, retained[0].retention.since_ms), (vec![4, 6], 9));
        assert_eq!(adopt(&root, &old, &retention(9)).unwrap(), 0);
        assert!(adopt(&root, &directory.path().join("none"), &retention(9)).is_err());
        assert_eq!(adopt(&root, root.parent().unwrap(), &retention(9)).unwrap(), 0, "they are here already");
    }

    #[test]
    fn volumes_on_another_file_system_are_adopted() {
        let (old, new) = (tempfile::tempdir_in("/dev/shm").unwrap(), tempfile::tempdir().unwrap());
        let source = create_volume(&old.path().join("volumes"), 4, "data");
        let image = fs::read(source.file(IMAGE)).unwrap();
        assert_eq!(fs::rename(&source.0, new.path().join("x")).unwrap_err().kind(), io::ErrorKind::CrossesDevices);
        assert_eq!(adopt(new.path(), old.path(), &retention(9)).unwrap(), 1);
        let retained = list(new.path()).unwrap().remove(0);
        assert_eq!((retained.epoch, retained.retention.since_ms), (4, 9));
        assert_eq!(fs::read(retained_path(new.path(), VOLUME, retained.retention.id).join(IMAGE)).unwrap(), image);
        assert!(!source.0.exists() && !new.path().join(ADOPTION_DIR).exists());
    }
}

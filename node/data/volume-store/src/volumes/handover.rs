//! Sends content at rest to another node: retained data, or a standby's checkpoint.
//!
//! Unlike a sync, this copies the files as they are, so that epoch, checkpoint, checksums and any damage are preserved.
//! The receiver acknowledges the manifest if it has the space, and again once the content is durable.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fabric::{Digest, VolumeId, records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::space::SpaceCheck;
use smartnode_data_io::stream::{
    Pipe, StreamError, blocking, flush, read_block, read_record, write_block, write_record,
};
use smartnode_data_io::zeros::is_zero;

use super::dir::{CHECKSUMS, CORRUPT, IMAGE, META, UNVERIFIED, VolumeDir};
use super::primary::LiveVolume;
use super::retained::{IDENTITY_FILE, RECORD_FILE, RETENTION_FILE, retained_path, sync_dir};
use super::writeback::Writeback;
use super::{BLOCK, CHUNK_BLOCKS, Image, VolumeError, block_store, btrfs};

const FILES: [&str; 8] = [IMAGE, CHECKSUMS, CORRUPT, UNVERIFIED, META, IDENTITY_FILE, RETENTION_FILE, RECORD_FILE];
const CHUNK_BYTES: u64 = CHUNK_BLOCKS * BLOCK;
/// The receiver leaves a hole for zeros of this length.
const HOLE_BYTES: usize = 64 << 10;
/// The peer may be flushing a file, or skipping zeros.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(900);

/// Identifies content that no machine or sync changes.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentIdV1 {
    pub volume: VolumeId,
    /// The retention id; `None` for the volume's current content.
    pub retained: Option<VolumeId>,
}
pub type ContentId = ContentIdV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct ContentFileV1 {
    name: String,
    length: u64,
    /// Unix time. It shows when the image was last written, and whether its checkpoint is still valid.
    modified_ns: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct ContentManifestV1 {
    files: Vec<ContentFileV1>,
    disk_bytes: u64,
    /// Distinguishes the content's tenant from a later one with the same name.
    age_ms: u64,
}

impl ContentManifestV1 {
    /// The modification time for a file's copy. The identity file's time records the age of the content.
    fn modified_time(&self, entry: &ContentFileV1) -> SystemTime {
        match entry.name.as_str() {
            IDENTITY_FILE => SystemTime::now().checked_sub(Duration::from_millis(self.age_ms)).unwrap_or(UNIX_EPOCH),
            _ => UNIX_EPOCH + Duration::from_nanos(entry.modified_ns),
        }
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
enum ContentMessageV1 {
    /// The data follows as a block.
    Chunk { offset: u64, digest: Digest },
    /// Ends a file or a step.
    Done,
}

records!(ContentManifestV1 = (955, 1), ContentMessageV1 = (956, 1));

fn invalid(problem: &str) -> VolumeError {
    io::Error::new(io::ErrorKind::InvalidData, problem).into()
}

fn content_dir(root: &Path, ContentId { volume, retained }: ContentId) -> VolumeDir {
    VolumeDir::new(retained.map_or_else(|| root.join(volume.to_string()), |id| retained_path(root, volume, id)))
}

fn read_manifest(dir: &VolumeDir) -> io::Result<ContentManifestV1> {
    let (mut files, mut disk_bytes, mut created) = (Vec::new(), 0, fs::metadata(dir.file(IMAGE))?.created().ok());
    for name in FILES {
        let Some(metadata) = fabric::if_found(fs::metadata(dir.file(name)))? else { continue };
        let modified = metadata.modified()?;
        if name == IDENTITY_FILE {
            created = Some(created.map_or(modified, |created| created.min(modified)));
        }
        disk_bytes += metadata.blocks() * 512;
        let modified_ns = modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
        files.push(ContentFileV1 { name: name.to_owned(), length: metadata.len(), modified_ns });
    }
    let age = SystemTime::now().duration_since(created.unwrap_or(UNIX_EPOCH)).unwrap_or_default();
    Ok(ContentManifestV1 { files, disk_bytes, age_ms: age.as_millis() as u64 })
}

/// The first chunk at or after `from` that is not all zeros, with its offset.
fn next_chunk(path: &Path, from: u64, length: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
    let image = Image::open(path)?;
    let mut next = from / CHUNK_BYTES;
    while let Some(chunk) = image.next_data_chunk(next)?.filter(|chunk| chunk * CHUNK_BYTES < length) {
        let offset = chunk * CHUNK_BYTES;
        let size = CHUNK_BYTES.min(length - offset);
        next = chunk + 1;
        let bytes = if size.is_multiple_of(BLOCK) {
            image.read(offset / BLOCK, size / BLOCK)?
        } else {
            let mut tail = vec![0; size as usize];
            File::open(path)?.read_exact_at(&mut tail, offset)?;
            tail
        };
        if !is_zero(&bytes) {
            return Ok(Some((offset, bytes)));
        }
    }
    Ok(None)
}

pub(super) async fn send_done(pipe: &mut Pipe) -> Result<(), VolumeError> {
    write_record(&mut pipe.writer, &ContentMessageV1::Done).await?;
    Ok(flush(&mut pipe.writer).await?)
}

async fn read_message(pipe: &mut Pipe) -> Result<ContentMessageV1, StreamError> {
    read_record(&mut pipe.reader, MESSAGE_TIMEOUT).await
}

async fn expect_done(pipe: &mut Pipe) -> Result<(), VolumeError> {
    if read_message(pipe).await? == ContentMessageV1::Done { Ok(()) } else { Err(invalid("unexpected chunk")) }
}

/// See [`super::Volumes::send_content`].
pub(super) async fn send(root: &Path, content: ContentId, pipe: &mut Pipe) -> Result<(), VolumeError> {
    let dir = content_dir(root, content);
    let listed = dir.clone();
    let manifest = blocking(move || {
        block_store::release(&listed, &mut LiveVolume::default())?;
        Ok::<_, VolumeError>(read_manifest(&listed)?)
    });
    let manifest = manifest.await??;
    write_record(&mut pipe.writer, &manifest).await?;
    flush(&mut pipe.writer).await?;
    expect_done(pipe).await?;
    for file in &manifest.files {
        let (mut from, length) = (0, file.length);
        loop {
            let path = dir.file(&file.name);
            let Some((offset, bytes)) = blocking(move || next_chunk(&path, from, length)).await?? else { break };
            write_record(&mut pipe.writer, &ContentMessageV1::Chunk { offset, digest: Digest::of(&bytes) }).await?;
            write_block(&mut pipe.writer, Some(&bytes[..])).await?;
            from = offset + CHUNK_BYTES;
        }
        send_done(pipe).await?;
    }
    // A promotion or restore does not wait for the transfer.
    if blocking(move || read_manifest(&dir)).await??.files != manifest.files {
        return Err(VolumeError::Preempted);
    }
    send_done(pipe).await?;
    expect_done(pipe).await
}

fn create_file(dir: &VolumeDir, entry: &ContentFileV1) -> io::Result<File> {
    dir.create_dir()?;
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.file(&entry.name))?;
    if entry.name == IMAGE {
        btrfs::disable_checksums(&file);
    }
    file.set_len(entry.length)?;
    Ok(file)
}

fn write_chunk(file: &File, offset: u64, bytes: &[u8], mut writeback: Writeback) -> io::Result<Writeback> {
    for (index, part) in bytes.chunks(HOLE_BYTES).enumerate().filter(|(_, part)| !is_zero(part)) {
        file.write_all_at(part, offset + (index * HOLE_BYTES) as u64)?;
    }
    if writeback.is_due(Some(bytes)) {
        smartnode_data_io::os::start_writeback(file)?;
    }
    Ok(writeback)
}

/// Receives content into a new directory.
pub(super) async fn receive(dir: &VolumeDir, pipe: &mut Pipe, space: SpaceCheck<'_>) -> Result<(), VolumeError> {
    let manifest: ContentManifestV1 = read_record(&mut pipe.reader, MESSAGE_TIMEOUT).await?;
    if manifest.files.len() > FILES.len() || manifest.files.iter().any(|file| !FILES.contains(&file.name.as_str())) {
        return Err(invalid("unexpected file in volume content"));
    }
    let times: Vec<SystemTime> = manifest.files.iter().map(|entry| manifest.modified_time(entry)).collect();
    let mut reserve = |needed: u64| match space(needed) {
        Some(available) if available < needed => Err(VolumeError::NoSpace),
        _ => Ok(()),
    };
    let mut remaining = manifest.disk_bytes;
    reserve(remaining)?;
    send_done(pipe).await?;
    for (entry, modified) in manifest.files.into_iter().zip(times) {
        let (dir, length, mut writeback) = (dir.clone(), entry.length, Writeback::default());
        let file = Arc::new(blocking(move || create_file(&dir, &entry)).await??);
        while let ContentMessageV1::Chunk { offset, digest } = read_message(pipe).await? {
            let bytes = read_block(&mut pipe.reader, &digest).await?.ok_or(StreamError::Corrupt { digest })?;
            let (size, file) = (bytes.len() as u64, file.clone());
            if offset.saturating_add(size) > length {
                return Err(invalid("chunk beyond the end of its file"));
            }
            reserve(remaining.max(size))?;
            remaining = remaining.saturating_sub(size);
            writeback = blocking(move || write_chunk(&file, offset, &bytes, writeback)).await??;
        }
        blocking(move || file.set_modified(modified).and_then(|()| file.sync_all())).await??;
    }
    expect_done(pipe).await
}

/// Like a transfer, but to a new directory on this host. The copy is durable on return.
pub(super) fn copy(from: &VolumeDir, to: &VolumeDir) -> io::Result<()> {
    let manifest = read_manifest(from)?;
    for entry in &manifest.files {
        let (file, mut next, mut writeback) = (create_file(to, entry)?, 0, Writeback::default());
        while let Some((offset, bytes)) = next_chunk(&from.file(&entry.name), next, entry.length)? {
            writeback = write_chunk(&file, offset, &bytes, writeback)?;
            next = offset + CHUNK_BYTES;
        }
        file.set_modified(manifest.modified_time(entry))?;
        file.sync_all()?;
    }
    sync_dir(&to.0)
}

/// Moves received content into place. Retained content that is already complete stays as it is.
pub(super) fn install(root: &Path, received: &VolumeDir, content: ContentId) -> io::Result<()> {
    let target = content_dir(root, content);
    let mut is_incomplete = false;
    for name in FILES.iter() {
        is_incomplete |= received.file(name).try_exists()? && !target.file(name).try_exists()?;
    }
    if content.retained.is_none() || is_incomplete {
        sync_dir(&received.0)?;
        if target.0.try_exists()? {
            fs::rename(&target.0, received.0.with_extension("old"))?;
        }
        fs::rename(&received.0, &target.0)?;
    }
    sync_dir(root)
}

#[cfg(test)]
mod tests {
    use super::super::messages::{Stamp, VolumeMeta};
    use super::super::traits::*;
    use super::super::{HostVolumes, superblock};
    use super::*;

    const STAMP: Option<Stamp> = Some(Stamp { epoch: 3, at_ms: 5, nonce: 7 });

    /// Returns whether the sender and the receiver succeeded.
    async fn transfer(from: &Path, to: &Path, content: ContentId, free_bytes: u64) -> (bool, bool) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (receiver, mut space) = (HostVolumes::new(to.to_owned(), "test".into()), |_: u64| Some(free_bytes));
        let sending = async { send(from, content, &mut Pipe::split(near)).await.is_ok() };
        let receiving = async {
            receiver.receive_content(content, VolumeId([9; 16]), &mut Pipe::split(far), &mut space).await.is_ok()
        };
        tokio::join!(sending, receiving)
    }

    #[tokio::test]
    async fn content_arrives_unchanged_or_not_at_all() {
        for retained in [None, Some(VolumeId([2; 16]))] {
            let directory = tempfile::tempdir().unwrap();
            let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
            let content = ContentId { volume: VolumeId([1; 16]), retained };
            let (source, target) = (content_dir(&from, content), content_dir(&to, content));
            let mut image = superblock::fake(4096).to_vec();
            image.resize(3 << 20, 0);
            image.extend_from_slice(b"tail");
            source.create_dir().unwrap();
            fs::write(source.file(IMAGE), &image).unwrap();
            source.set_meta(VolumeMeta { epoch: 3, stamp: STAMP }).unwrap();

            assert_eq!(transfer(&from, &to, content, 0).await, (false, false));
            assert!(!target.0.exists());
            for _ in 0..2 {
                assert_eq!(transfer(&from, &to, content, u64::MAX).await, (true, true));
                assert!(fs::read(target.file(IMAGE)).unwrap() == image);
                assert_eq!(target.checkpoint().unwrap(), STAMP);
                assert_eq!(read_manifest(&target).unwrap().files, read_manifest(&source).unwrap().files);
                assert_eq!(fs::read_dir(&to).unwrap().count(), 1);
            }
        }
    }
}

//! The previous backup of a volume, from which the next one continues.
//!
//! A file next to the volume names that backup. The name is only a hint: the content list and its checkpoint come from
//! the repository, where they are authenticated, and the primary compares the volume unless it knows that checkpoint.
//!
//! Nodes cannot decrypt patches, and so cannot merge them. Each backup instead stores a few patched chunks whole again,
//! in the order of their numbers, and about as many bytes as earlier backups added in patches. After one round through
//! the volume, no older patch is needed. A backup's patches therefore total at most 1.5 times its data, plus the latest
//! changes, and the packs of one period become unused together.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use fabric::{Digest, random_bytes};
use serde::{Deserialize, Serialize};
use smartnode_data_io::stream::blocking;
use smartnode_volume_store::CHUNK_BLOCKS;

use super::checkpoint::upload_from_image;
use super::content::BackupContent;
use super::patch::PATCH_BLOCKS;
use super::repo::{Backup, Repository};
use super::scrub::PackScrub;
use super::writer::BackupWriter;
use super::{BackupProgress, RepoError};

/// While this file exists, the primary tracks the writes of a volume even if it has no copies.
const BASE_FILE: &str = "backup-base";
const BASE_FILE_BYTES_MAX: u64 = 64 << 10;
const PATCHES_PER_CHUNK: u64 = CHUNK_BLOCKS / PATCH_BLOCKS;
/// A backup rewrites at most one in this many patched chunks, unless the rewrites have fallen far behind.
const REWRITE_DIVISOR: usize = 128;

#[derive(Debug, Default, Serialize, Deserialize)]
struct BaseFile {
    backup: String,
    /// Rewrites continue at this chunk.
    next_chunk: u64,
    /// Patches for which no chunk has been rewritten yet.
    owed_patches: u64,
    scrub: PackScrub,
}

/// Selects the chunks to store whole again, among the ascending `patched` ones.
fn plan_rewrites(patched: &[u64], next_chunk: u64, owed_patches: u64) -> Vec<u64> {
    let owed = (owed_patches / PATCHES_PER_CHUNK) as usize;
    let limit = (patched.len() / REWRITE_DIVISOR).max(1).max(owed.saturating_sub(patched.len() / 2));
    let (before, after) = patched.split_at(patched.partition_point(|chunk| *chunk < next_chunk));
    after.iter().chain(before).take(owed.min(limit)).copied().collect()
}

/// Creates the file if it is missing, so that tracking continues after the first capture. Returns `None` unless the
/// file is valid.
fn read_or_create(path: &Path) -> io::Result<Option<BaseFile>> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let mut json = Vec::new();
    file.take(BASE_FILE_BYTES_MAX).read_to_end(&mut json)?;
    let is_id = |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    Ok(serde_json::from_slice::<BaseFile>(&json).ok().filter(|file| is_id(&file.backup)))
}

/// The content of a backup in format 2, if the repository has it and it belongs to `lineage`.
async fn find_content(
    repository: &Repository,
    id: &str,
    lineage: Option<&str>,
) -> Result<Option<BackupContent>, RepoError> {
    let found = async {
        let (backup, _) = repository.read::<Backup>(&repository.object_name(&format!("backups/{id}"))).await?;
        let content = repository.read_content_by_id(id).await?;
        Ok::<_, RepoError>((backup.lineage.as_deref() == lineage && content.stamp.is_some()).then_some(content))
    };
    match found.await {
        Err(RepoError::Missing(_) | RepoError::Damaged(_)) => Ok(None),
        found => found,
    }
}

pub struct BackupBase {
    image: PathBuf,
    file: BaseFile,
    /// Empty if there is no usable backup.
    pub content: BackupContent,
    /// The object that the check of the packs found to be corrupt. The new backup does not use it.
    pub corrupt_pack: Option<String>,
}

impl BackupBase {
    /// Finds the previous backup of the volume whose file is `image`, and checks some of its packs.
    pub async fn load(writer: &mut BackupWriter, image: &Path, lineage: Option<&str>) -> Result<Self, RepoError> {
        let path = image.with_file_name(BASE_FILE);
        let (file, content) = match blocking(move || read_or_create(&path)).await?? {
            Some(file) => {
                let content = find_content(&writer.repository, &file.backup, lineage).await?;
                (file, content)
            }
            None => {
                // Otherwise a volume that often moves would always check the same packs.
                let scrub = PackScrub::starting_after(Digest(random_bytes(&*writer.repository.env.entropy)));
                (BaseFile { scrub, ..BaseFile::default() }, None)
            }
        };
        let content = content.unwrap_or_default();
        let mut base = BackupBase { image: image.to_owned(), file, content, corrupt_pack: None };
        if base.content.stamp.is_some() {
            base.scrub(writer).await?;
        }
        if base.content.names().any(|name| writer.index.find(name).is_none()) {
            base.content = BackupContent::default();
        }
        Ok(base)
    }

    async fn scrub(&mut self, writer: &mut BackupWriter) -> Result<(), RepoError> {
        let used: BTreeSet<Digest> = self.content.names().filter_map(|name| writer.index.pack_of(name)).collect();
        let mut packs = writer.repository.list_packs().await?;
        packs.retain(|pack, _| used.contains(pack));
        let Some(pack) = self.file.scrub.advance(&writer.repository, &packs).await else { return Ok(()) };
        tracing::warn!(folder = writer.repository.folder, %pack, "found a corrupt backup pack file");
        self.corrupt_pack = Some(writer.repository.pack_object_name(pack));
        // The object stays, since older backups may need its intact blocks.
        writer.index.remove_pack(pack);
        writer.replace_index().await
    }

    /// Stores some patched chunks whole again. Must precede the capture.
    ///
    /// The volume may be in use: a block that differs from the previous backup was written since, so the capture
    /// replaces it. That needs traced writes, but without them the primary sends whole chunks, and none is patched.
    pub async fn rewrite_chunks(
        &mut self,
        writer: &mut BackupWriter,
        progress: BackupProgress<'_>,
    ) -> Result<(), RepoError> {
        let (patched, file) = (self.content.patched_chunks(), &mut self.file);
        let chunks = plan_rewrites(&patched, file.next_chunk, file.owed_patches);
        file.owed_patches = match chunks.len() == patched.len() {
            true => 0,
            false => file.owed_patches - chunks.len() as u64 * PATCHES_PER_CHUNK,
        };
        let Some(last) = chunks.last() else { return Ok(()) };
        file.next_chunk = last + 1;
        let names = upload_from_image(writer, &self.image, &chunks, progress).await?;
        chunks.into_iter().zip(names).for_each(|(chunk, name)| self.content.set_chunk(chunk, name));
        // Chunks outlive the patches that follow, so a shared pack would have to be rewritten.
        writer.end_pack().await
    }

    /// Makes a committed backup the next one's base. The file is not flushed, since a power cut also ends the tracking.
    pub async fn save(&mut self, backup: &Backup, content: &BackupContent) -> io::Result<()> {
        self.file.owed_patches = self.file.owed_patches.saturating_add(content.new_patches);
        self.file.backup.clone_from(&backup.id);
        let path = self.image.with_file_name(BASE_FILE);
        let json = serde_json::to_vec(&self.file)?;
        blocking(move || fs::write(path, json)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_follow_the_patches_at_a_limited_pace() {
        let patched: Vec<u64> = (0..256).map(|chunk| chunk * 2).collect();
        let plan = |next_chunk, owed_chunks: u64| plan_rewrites(&patched, next_chunk, owed_chunks * PATCHES_PER_CHUNK);
        assert!(plan(0, 0).is_empty());
        assert_eq!((plan(3, 1), plan(3, 100), plan(509, 100)), (vec![4], vec![4, 6], vec![510, 0]));
        assert_eq!((plan(0, 138).len(), plan(0, 9_999).len()), (10, 256));
    }
}

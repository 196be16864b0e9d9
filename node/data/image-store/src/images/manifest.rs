//! The manifest of an image of format 1. Pure; the digest of its framed record identifies the image everywhere.

use std::collections::BTreeMap;

use fabric::limits::{CHUNK_BYTES, COMMAND_ARGS_MAX, COMMAND_BYTES_MAX, ENV_BYTES_MAX, ENV_MAX_LEVEL_4};
use fabric::{Digest, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::tree::confined::{is_safe_path, parent};
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1};
use smartnode_data_io::tree::limits::PATH_BYTES_MAX;
use thiserror::Error;

use super::limits::*;

pub use kind::ImageKindV1;

mod kind {
    //! In a module of its own, because rkyv's derive copies no comments to the fields that it generates.
    use super::{Archive, Deserialize, Digest, Serialize};

    /// The type of an entry.
    #[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
    pub enum ImageKindV1 {
        Dir,
        File {
            size: u64,
            /// The digests of its chunks in order, each of `CHUNK_BYTES` except for a shorter last one.
            chunks: Vec<Digest>,
        },
        Symlink {
            /// The link target. It is never resolved on the host, only inside a machine.
            target: String,
        },
    }
}

/// A file, directory or link of an image. Everything belongs to root.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ImageEntryV1 {
    /// Relative path.
    pub path: String,
    pub kind: ImageKindV1,
    /// Permission bits, without set-id bits.
    pub mode: u32,
}

/// An image of format 1.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageManifestV1 {
    /// Sorted by path; a parent comes before its children.
    pub entries: Vec<ImageEntryV1>,
    /// Default command line, for machines that set none.
    pub command: Vec<String>,
    /// Environment, `(name, value)`.
    pub env: Vec<(String, String)>,
    /// Working directory; empty means `/`.
    pub workdir: String,
    /// CPU architecture, as in `uname -m`.
    pub architecture: String,
}
pub type ImageManifest = ImageManifestV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageRequestV1 {
    pub digest: Digest,
}

records!(ImageManifestV1 = (330, 1), ImageRequestV1 = (337, 1));

/// Why a manifest is refused.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum ManifestError {
    /// A path escapes the image or is out of order.
    #[error("invalid path {0:?} in the image")]
    Path(String),
    /// An entry's directory is missing.
    #[error("parent directory of {0:?} not found in the image")]
    Orphan(String),
    #[error("the image exceeds the limit of {max} {what}")]
    Limit {
        /// The quantity that is too large.
        what: &'static str,
        max: u64,
    },
    /// An entry's data is inconsistent.
    #[error("invalid image entry {path:?}: {what}")]
    Entry { path: String, what: &'static str },
}

impl ImageManifestV1 {
    /// Encodes the manifest, and returns its digest and frame.
    ///
    /// # Panics
    /// May panic if the manifest has not passed [`Self::check`], since it might not fit in a frame.
    pub fn encode(&self) -> (Digest, Vec<u8>) {
        let frame = wire::encode(self);
        (Digest::of(&frame), frame)
    }

    /// Bytes of all files.
    pub fn size_bytes(&self) -> u64 {
        let size = |entry: &ImageEntryV1| if let ImageKindV1::File { size, .. } = entry.kind { size } else { 0 };
        self.entries.iter().map(size).sum()
    }

    /// Every chunk once, with its length, ordered by digest.
    pub fn chunks(&self) -> BTreeMap<Digest, usize> {
        let mut out = BTreeMap::new();
        for entry in &self.entries {
            if let ImageKindV1::File { size, chunks } = &entry.kind {
                let length = |index: usize| (size - (index * CHUNK_BYTES) as u64).min(CHUNK_BYTES as u64) as usize;
                out.extend(chunks.iter().enumerate().map(|(index, digest)| (*digest, length(index))));
            }
        }
        out
    }

    /// The same entries as a tree in which everything belongs to root.
    pub fn to_tree(&self) -> Layer {
        let entry = |path: &str, kind, mode| {
            let path = path.as_bytes().to_vec();
            LayerEntryV1 { path, kind, mode, uid: 0, gid: 0, mtime_s: 0, mtime_ns: 0, xattrs: Vec::new() }
        };
        let mut entries = vec![entry("", LayerKindV1::Dir, 0o755)];
        entries.extend(self.entries.iter().map(|item| {
            let kind = match &item.kind {
                ImageKindV1::Dir => LayerKindV1::Dir,
                ImageKindV1::File { size, chunks } => LayerKindV1::File { size: *size, blocks: chunks.clone() },
                ImageKindV1::Symlink { target } => LayerKindV1::Symlink { target: target.as_bytes().to_vec() },
            };
            entry(&item.path, kind, item.mode)
        }));
        Layer { entries }
    }

    /// Checks the manifest; callers must do this before they use it.
    pub fn check(&self) -> Result<(), ManifestError> {
        self.check_bounds()?;
        let mut dirs: BTreeMap<&str, bool> = BTreeMap::new();
        let mut last = "";
        for entry in &self.entries {
            let path = entry.path.as_str();
            if path <= last || !is_safe_path(path.as_bytes()) {
                return Err(ManifestError::Path(path.chars().take(200).collect()));
            }
            let parent_dir = parent(path.as_bytes()).map(|parent_dir| &path[..parent_dir.len()]);
            if parent_dir.is_some_and(|parent_dir| !dirs.contains_key(parent_dir)) {
                return Err(ManifestError::Orphan(path.chars().take(200).collect()));
            }
            check_entry(entry)?;
            if entry.kind == ImageKindV1::Dir {
                dirs.insert(path, true);
            }
            last = path;
        }
        Ok(())
    }

    fn check_bounds(&self) -> Result<(), ManifestError> {
        let (mut bytes, mut chunks, mut text) = (0u64, 0, 0);
        for entry in &self.entries {
            text += entry.path.len();
            match &entry.kind {
                ImageKindV1::File { size, chunks: digests } => {
                    bytes = bytes.saturating_add(*size);
                    chunks += digests.len();
                }
                ImageKindV1::Symlink { target } => text += target.len(),
                ImageKindV1::Dir => {}
            }
        }
        let command: usize = self.command.iter().map(String::len).sum();
        let env: usize = self.env.iter().map(|(name, value)| name.len() + value.len()).sum();
        let bounds = [
            ("entries", self.entries.len() as u64, IMAGE_ENTRIES_MAX as u64),
            ("bytes", bytes, IMAGE_BYTES_MAX),
            ("chunks", chunks as u64, IMAGE_CHUNKS_MAX as u64),
            ("bytes of paths", text as u64, IMAGE_TEXT_BYTES_MAX as u64),
            ("arguments", self.command.len() as u64, COMMAND_ARGS_MAX as u64),
            ("bytes of arguments", command as u64, COMMAND_BYTES_MAX as u64),
            ("environment variables", self.env.len() as u64, ENV_MAX_LEVEL_4 as u64),
            ("bytes of environment variables", env as u64, ENV_BYTES_MAX as u64),
            ("bytes for the working directory path", self.workdir.len() as u64, PATH_BYTES_MAX as u64),
            ("bytes for the architecture name", self.architecture.len() as u64, 64),
        ];
        match bounds.into_iter().find(|(_, have, max)| have > max) {
            Some((what, _, max)) => Err(ManifestError::Limit { what, max }),
            None => Ok(()),
        }
    }
}

fn check_entry(entry: &ImageEntryV1) -> Result<(), ManifestError> {
    let bad = |what| Err(ManifestError::Entry { path: entry.path.chars().take(200).collect(), what });
    match &entry.kind {
        _ if entry.mode & !0o1777 != 0 => bad("unsupported file mode bits"),
        ImageKindV1::File { size, chunks } if size.div_ceil(CHUNK_BYTES as u64) != chunks.len() as u64 => {
            bad("chunk count does not match the size")
        }
        ImageKindV1::Symlink { target }
            if target.is_empty() || target.len() > PATH_BYTES_MAX || target.contains('\0') =>
        {
            bad("invalid symbolic link target")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn manifest(entries: Vec<(&str, ImageKindV1)>) -> ImageManifest {
        let entry = |(path, kind): (&str, ImageKindV1)| ImageEntryV1 { path: path.to_owned(), kind, mode: 0o755 };
        ImageManifest { entries: entries.into_iter().map(entry).collect(), ..Default::default() }
    }

    fn file() -> ImageKindV1 {
        ImageKindV1::File { size: 1, chunks: vec![Digest::of(b"x")] }
    }

    #[test]
    fn hostile_paths_are_refused() {
        assert_eq!(manifest(vec![("a", ImageKindV1::Dir), ("a/b", file())]).check(), Ok(()));
        for bad in ["..", "../a", "/a", "a/../b", "", "a//b", "a/b"] {
            assert!(manifest(vec![(bad, file())]).check().is_err(), "{bad}");
        }
        let link = ImageKindV1::Symlink { target: "/etc".into() };
        assert!(matches!(manifest(vec![("l", link), ("l/a", file())]).check(), Err(ManifestError::Orphan(_))));
        assert!(manifest(vec![("b", file()), ("a", file())]).check().is_err());
        assert!(manifest(vec![("a", file()), ("a", file())]).check().is_err());
        let mut setuid = manifest(vec![("a", file())]);
        setuid.entries[0].mode = 0o4755;
        assert!(setuid.check().is_err());
    }

    #[test]
    fn the_largest_manifest_fits_a_frame() {
        // With every bound at its maximum.
        let text = IMAGE_TEXT_BYTES_MAX / IMAGE_ENTRIES_MAX;
        let extra = IMAGE_CHUNKS_MAX - IMAGE_ENTRIES_MAX;
        let entry = |n: usize| {
            let count = if n == 0 { extra + 1 } else { 1 };
            let kind = ImageKindV1::File { size: 0, chunks: vec![Digest::default(); count] };
            ImageEntryV1 { path: format!("{n:0text$}"), kind, mode: 0 }
        };
        let largest = ImageManifest {
            entries: (0..IMAGE_ENTRIES_MAX).map(entry).collect(),
            command: vec!["x".repeat(COMMAND_BYTES_MAX / COMMAND_ARGS_MAX); COMMAND_ARGS_MAX],
            env: vec![("n".into(), "x".repeat(ENV_BYTES_MAX / ENV_MAX_LEVEL_4)); ENV_MAX_LEVEL_4],
            workdir: "x".repeat(PATH_BYTES_MAX),
            architecture: "x".repeat(64),
        };
        assert!(largest.encode().1.len() < fabric::limits::FRAME_BYTES_MAX);
    }

    proptest! {
        #[test]
        fn checking_any_manifest_never_panics(
            paths in proptest::collection::vec("[a-c./]{0,6}", 0..6), size in any::<u64>(), chunks in 0usize..4,
        ) {
            let kind = ImageKindV1::File { size, chunks: vec![Digest::default(); chunks] };
            let input = manifest(paths.iter().map(|path| (path.as_str(), kind.clone())).collect());
            if input.check().is_ok() {
                prop_assert!(input.chunks().values().all(|length| *length <= CHUNK_BYTES));
            }
        }
    }
}

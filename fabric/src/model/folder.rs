//! Read-only folders: images of the tenant that a machine mounts at a path.
//!
//! A mount names its image by digest, so it stays valid when a restore, a drill or another site gives the image a
//! different name. The ledger ensures that the tenant has a name for every mounted digest.

use std::collections::BTreeSet;

use super::check::Invalid;
use super::check::rule::{check_list, invalid};
use super::{MachineOptions, VolumeMount};
use crate::ids::Digest;
use crate::reason;

/// Separates a folder's name from its version in the name of its image.
const NAME_INFIX: &str = "-folder-";
/// Leaves space for the infix and the version.
const STEM_BYTES_MAX: usize = 44;

/// A mount of an image's files: `DIGEST:/PATH:ro`, optionally followed by `:subpath=a/b`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FolderMount {
    pub image: Digest,
    /// The path and subpath. The node replaces its source with the unpacked image.
    pub mount: VolumeMount,
}

impl FolderMount {
    pub fn parse(text: &str) -> Option<Self> {
        let (digest, rest) = text.split_once(':')?;
        let mount = VolumeMount::parse(&format!("image:{rest}")).filter(|mount| mount.read_only)?;
        Some(FolderMount { image: digest.parse().ok()?, mount })
    }
}

/// The name of the image that stores one version of a project's folder. `folder` is a valid name.
pub fn folder_image_name(folder: &str, version: Digest) -> String {
    let stem: String = folder.chars().take(STEM_BYTES_MAX).collect();
    format!("{}{NAME_INFIX}{}", stem.trim_end_matches('-'), version.short())
}

/// The folder's part of a name from [`folder_image_name`]. `None` for other names.
pub fn folder_of_image(name: &str) -> Option<&str> {
    let (folder, version) = name.rsplit_once(NAME_INFIX)?;
    let is_version =
        version.len() == Digest::default().short().len() && version.bytes().all(|it| it.is_ascii_hexdigit());
    is_version.then_some(folder)
}

impl MachineOptions {
    pub fn folder_mounts(&self) -> impl Iterator<Item = FolderMount> + '_ {
        self.folders.iter().filter_map(|text| FolderMount::parse(text))
    }

    /// The digests of the images that the machine mounts.
    pub fn folder_images(&self) -> impl Iterator<Item = Digest> + '_ {
        self.folder_mounts().map(|folder| folder.image)
    }

    pub(super) fn check_folders(&self) -> Result<(), Invalid> {
        check_list("folders", &self.folders, "DIGEST:/PATH:ro", |text| FolderMount::parse(text).is_some())?;
        let mut paths: BTreeSet<String> = self.mounts().map(|mount| mount.path).collect();
        match self.folder_mounts().find(|folder| !paths.insert(folder.mount.path.clone())) {
            Some(folder) => Err(invalid("folders", folder.mount.path, reason!(UniqueMountPath))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Name;

    fn options(mount: &str) -> MachineOptions {
        let folders = vec![format!("{}:{mount}", Digest([7; 32]))];
        MachineOptions { folders, volumes: vec!["data:/data".into()], ..MachineOptions::default() }
    }

    #[test]
    fn folders_are_read_only_and_have_their_own_path() {
        let valid = options("/site:ro:subpath=a/b");
        assert!(valid.check_folders().is_ok());
        assert_eq!((valid.folder_images().collect::<Vec<_>>(), valid.needs_level()), (vec![Digest([7; 32])], 6));
        for mount in ["/site", "/:ro", "/data:ro", "/site:ro:subpath=../a"] {
            assert!(options(mount).check_folders().is_err(), "{mount}");
        }
        assert_eq!(FolderMount::parse("site:/site:ro"), None);
    }

    #[test]
    fn image_names_are_valid_and_recognized() {
        assert_eq!(folder_of_image(&folder_image_name("shop-site", Digest([7; 32]))), Some("shop-site"));
        assert!(folder_image_name(&"a-".repeat(31), Digest([7; 32])).parse::<Name>().is_ok());
        assert_eq!(folder_of_image("my-folder-server"), None);
    }
}

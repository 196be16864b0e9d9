//! Removes the unpacked files of images that no machine uses. Their chunks stay, and are shared between images.
#![expect(clippy::disallowed_methods, reason = "image files are not simulated")]

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use fabric::{Digest, remove_tree};

use super::store::{Store, StoreError, io_error};

impl Store {
    /// Removes the unpacked directories that belong only to `idle` images.
    ///
    /// `release` is called with the images of each directory. It returns `None` to keep the directory, or a guard that
    /// keeps new users away until the directory is gone.
    pub(super) fn remove_unpacked<G>(
        &self,
        idle: &BTreeSet<Digest>,
        release: impl Fn(&[Digest]) -> Option<G>,
    ) -> Result<(), StoreError> {
        let (unpacking, mut removed) = (self.lock_unpacking(), Vec::new());
        let mut directories = BTreeMap::<Digest, Vec<Digest>>::new();
        for digest in self.local_images()? {
            directories.entry(self.read_image(&digest)?.rootfs_name(&digest)).or_default().push(digest);
        }
        for (name, images) in directories.iter().filter(|(_, images)| images.iter().all(|it| idle.contains(it))) {
            let Some(_released) = release(images) else { continue };
            let (path, trash) = (self.rootfs_path(name), self.temp_path());
            match fs::rename(&path, &trash) {
                Ok(()) => removed.push(trash),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(io_error(&path)(error)),
            }
        }
        drop(unpacking);
        if !removed.is_empty() {
            // Otherwise a power cut could bring back a directory that has lost some of its files.
            super::store::sync_path(&self.root().join("rootfs"))?;
        }
        removed.iter().try_for_each(|trash| remove_tree(trash).map_err(io_error(trash)))
    }
}

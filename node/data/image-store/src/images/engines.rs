//! Shares the JavaScript engine binary that every version of an app has in its image.
//!
//! An engine is a thousand times larger than most apps. Its chunks are stored once anyway. It also counts once towards
//! a tenant's limit, and unpacked images hard-link it, so that they share disk space and the page cache.

use std::fs;
use std::path::PathBuf;

use fabric::Digest;

use super::image::Image;
use super::manifest::{ImageEntryV1, ImageKindV1, ImageManifest};
use super::store::Store;

/// The directory of engine binaries, relative to an image's root.
const ENGINE_DIR: &str = "opt/engine";

impl ImageManifest {
    fn engines(&self) -> impl Iterator<Item = (&ImageEntryV1, u64, &[Digest])> {
        let is_engine = |entry: &&ImageEntryV1| entry.path.rsplit_once('/').is_some_and(|(dir, _)| dir == ENGINE_DIR);
        self.entries.iter().filter(is_engine).filter_map(|entry| match &entry.kind {
            ImageKindV1::File { size, chunks } => Some((entry, *size, &chunks[..])),
            _ => None,
        })
    }

    /// The chunk with the engine's ELF header.
    pub fn first_engine_chunk(&self) -> Option<Digest> {
        self.engines().find_map(|(.., chunks)| chunks.first().copied())
    }

    /// The id and size of each engine. The ledger counts them like layers, once per tenant.
    pub fn engine_layers(&self) -> Vec<(Digest, u64)> {
        let id = |chunks: &[Digest]| Digest::of(&chunks.iter().flat_map(|chunk| chunk.0).collect::<Vec<u8>>());
        self.engines().map(|(_, size, chunks)| (id(chunks), size)).collect()
    }
}

impl Store {
    /// The image's engines that another image has unpacked, as (path in the image, unpacked file). The caller holds the
    /// unpacking lock, which keeps those files in place.
    pub(super) fn unpacked_engines(&self, image: &Image) -> Vec<(String, PathBuf)> {
        let Image::V1(manifest) = image else { return Vec::new() };
        let find = |(entry, size, _): (&ImageEntryV1, u64, _)| {
            self.local_images().ok()?.into_iter().find_map(|other| {
                let file = self.rootfs_path(&other).join(&entry.path);
                fs::symlink_metadata(&file).ok().filter(|meta| meta.is_file() && meta.len() == size)?;
                let is_same = matches!(self.read_image(&other), Ok(Image::V1(it)) if it.entries.contains(entry));
                is_same.then(|| (entry.path.clone(), file))
            })
        };
        manifest.engines().filter_map(find).collect()
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "image files are not simulated")]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::super::{PackOptions, PackedImage, UploadedFile, from_host};
    use super::*;

    const ENGINE: &str = "opt/engine/workerd";

    fn pack(store: &Store, path: &str, content: &str, stored: Vec<ImageEntryV1>) -> PackedImage {
        let part = store.root().join("upload");
        fs::write(&part, content).unwrap();
        let uploads = vec![UploadedFile { path: format!("/{path}"), mode: 0o755, parts: vec![part] }];
        from_host(store, &PackOptions { uploads, stored, ..PackOptions::default() }).unwrap()
    }

    #[test]
    fn versions_share_an_identical_engine() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let (engine, other) = (pack(&store, ENGINE, "one", vec![]), pack(&store, ENGINE, "two", vec![]));
        let entry = engine.manifest.engines().next().unwrap().0;
        let [first, second] = ["1", "2"].map(|code| pack(&store, "app.json", code, vec![entry.clone()]));
        assert_eq!(first.manifest.engine_layers(), engine.manifest.engine_layers());
        assert_ne!(other.manifest.engine_layers(), engine.manifest.engine_layers());

        let unpack = |image: &PackedImage| store.ensure_unpacked(&image.digest).unwrap().join(ENGINE);
        let files = [&other, &first, &second].map(unpack);
        let [other_inode, first_inode, second_inode] = files.each_ref().map(|file| fs::metadata(file).unwrap().ino());
        assert!(first_inode == second_inode && first_inode != other_inode);

        for image in [&engine, &first] {
            store.remove_record(&image.digest).unwrap();
        }
        store.collect_garbage().unwrap();
        assert_eq!(fs::read_to_string(&files[2]).unwrap(), "one");
        assert!(store.read_complete_image(&second.digest).is_ok());
    }
}

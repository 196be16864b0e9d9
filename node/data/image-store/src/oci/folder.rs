//! Creates an image from the tar archive of a directory. The image has no command and no architecture.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::PathBuf;

use fabric::Digest;

use super::assemble::ImportError;
use super::compression::Budget;
use super::digest::Digester;
use super::flatten::{FlattenError, MergedTree};
use super::layer;
use crate::images::Store;
use crate::images::config::ImageConfig;
use crate::images::image::Image;

/// Reads files one after the other.
struct Concatenated {
    remaining: std::vec::IntoIter<PathBuf>,
    current: Option<File>,
}

impl Read for Concatenated {
    #[expect(clippy::disallowed_methods, reason = "image files are not simulated")]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.current.as_mut().map_or(Ok(0), |file| file.read(buffer))?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let Some(path) = self.remaining.next() else { return Ok(0) };
            self.current = Some(File::open(path)?);
        }
    }
}

/// Imports the archive that `parts` form when concatenated. The same archive always gives the same digest. Blocking.
pub(crate) fn import_folder(store: &Store, parts: Vec<PathBuf>) -> Result<(Digest, Image), ImportError> {
    let archive = BufReader::new(Concatenated { remaining: parts.into_iter(), current: None });
    let mut session = store.session();
    let parsed = layer::read(archive, Digester::sha256(), false, &mut session, &Budget::default())?;
    if let Some(path) = parsed.first_whiteout {
        // An export of the image would turn such a file into a deletion.
        let problem = format!("the directory contains {path:?}, but images reserve names that start with .wh.");
        return Err(ImportError::Unsupported { problem, hint: "add `x-folder: volume` to the service" });
    }
    let mut merged = MergedTree::default();
    merged.apply(parsed.changes)?;
    let tree = merged.finish().map_err(FlattenError::from)?;
    Ok(session.finish_tree(&tree, &ImageConfig::default().to_json(&[]), None)?)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "image files are not simulated")]
mod tests {
    use std::fs;

    use super::*;

    /// An archive with one file of 4 bytes.
    fn archive_of(path: &str) -> Vec<u8> {
        let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(4);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1);
        archive.append_data(&mut header, path, &b"text"[..]).unwrap();
        archive.into_inner().unwrap()
    }

    #[test]
    fn whiteout_names_are_rejected() {
        let (directory, root) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (store, part) = (Store::open(root.path()).unwrap(), directory.path().join("part"));
        for path in [".wh.page", "a/.wh.", "a/.wh..wh..opq", ".wh..wh.plnk", ".wh.a/page"] {
            fs::write(&part, archive_of(path)).unwrap();
            let error = import_folder(&store, vec![part.clone()]).map(drop).unwrap_err().to_string();
            assert!(error.contains(path) && error.contains("reserve names"), "{error}");
        }
    }

    #[test]
    fn an_archive_in_parts_unpacks_and_has_a_stable_digest() {
        let (directory, mut parts) = (tempfile::tempdir().unwrap(), Vec::new());
        for (number, part) in archive_of("a/page").chunks(514).enumerate() {
            parts.push(directory.path().join(format!("part-{number}")));
            fs::write(&parts[number], part).unwrap();
        }
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path()).unwrap();
        let (digest, image) = import_folder(&store, parts.clone()).unwrap();
        assert_eq!((import_folder(&store, parts).unwrap().0, image.size_bytes()), (digest, 4));
        assert_eq!(fs::read(store.ensure_unpacked(&digest).unwrap().join("a/page")).unwrap(), b"text");
    }
}

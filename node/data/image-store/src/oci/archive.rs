//! Imports an image from an archive: an OCI layout or the output of `docker save`, optionally compressed. Also detects
//! disk images.
//!
//! An archive's index may come last or be absent, so every member is processed as it arrives: layers are stored as
//! chunks, and JSON documents are kept in memory. The next garbage collection removes the chunks that the selected
//! image does not need.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};

use fabric::Digest;
use smartnode_data_io::stream::blocking;
use smartnode_data_io::tree::limits::PATH_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::assemble::{ImportError, assemble};
use super::compression::{Budget, decompress, fill_buffer, is_compressed};
use super::digest::Digester;
use super::disk;
use super::feed::{FeedReader, feed_channel};
use super::layer::{self, LayerReadError, ParsedLayer, normalize_path};
use super::limits::*;
use super::tar_reader::{Member, MemberKind, TarReader, is_archive};
use crate::images::image::Image;
use crate::images::{Progress, Session, Store};
use crate::registry::{Platform, ProgressFn};

mod cache;
mod select;

pub use self::cache::LayerCache;

/// Selects the image in an archive.
#[derive(Debug, Clone, Default)]
pub struct ImportOptions {
    /// Image name, such as `nginx:1.27`; required if the archive has several images.
    pub name: Option<String>,
    /// Defaults to this node's platform.
    pub platform: Option<Platform>,
    /// Accepted if the archive lacks that platform.
    pub fallback: Option<Platform>,
    pub cache: Option<LayerCache>,
}

/// Imports an image from an archive; reads `from` to its end.
pub(crate) async fn import(
    store: &Store,
    mut from: impl AsyncRead + Unpin,
    options: ImportOptions,
    progress: ProgressFn,
) -> Result<(Digest, Image), ImportError> {
    let ((feeder, feed), store) = (feed_channel(), store.clone());
    let reader = tokio::spawn(blocking(move || import_blocking(&store, feed, &options)));
    let mut bytes_done = 0;
    let input_result = loop {
        let mut chunk = vec![0; READ_BUFFER_BYTES];
        // Time out on a stalled sender, since this import holds a slot that others may be waiting for.
        let read = timeout(IMPORT_IDLE_TIMEOUT, from.read(&mut chunk)).await;
        match read.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(0) => {
                feeder.end().await;
                break Ok(());
            }
            Ok(count) => {
                chunk.truncate(count);
                bytes_done += count as u64;
                // If the send fails, the import task has stopped early. Its result, awaited below, has the reason.
                if feeder.send(chunk).await.is_err() {
                    break Ok(());
                }
                progress(Progress { bytes_done, bytes_total: 0 });
            }
            Err(error) => {
                drop(feeder);
                break Err(error);
            }
        }
    };
    let result = reader.await.map_err(io::Error::other)??;
    input_result?;
    result
}

fn import_blocking(store: &Store, from: FeedReader, options: &ImportOptions) -> Result<(Digest, Image), ImportError> {
    let outer_budget = Budget::default();
    let (mut rest, _) = decompress(from, &outer_budget).map_err(|error| match error.kind() {
        io::ErrorKind::Unsupported => {
            ImportError::Unsupported { problem: error.to_string(), hint: "decompress the file first" }
        }
        _ => error.into(),
    })?;
    let mut head = vec![0; disk::HEAD_BYTES];
    let length = fill_buffer(&mut rest, &mut head)?;
    head.truncate(length);
    let mut input = Read::chain(&head[..], rest);
    if let Some(format) = disk::detect_format(&head)? {
        return disk::import(store, format, input);
    }
    if disk::is_appliance(&head) {
        let image = disk::import_appliance(store, &mut input)?;
        io::copy(&mut input, &mut io::sink())?;
        return Ok(image);
    }
    // Reject input that starts with a block of zeros. That would be a valid empty tar archive, but is also how most raw
    // file system images start.
    if !head.get(..BLOCK_BYTES).is_some_and(|first| is_archive(first) && first != [0; BLOCK_BYTES]) {
        return Err(disk::unsupported_error(&head));
    }
    let (mut archive, mut session) = (Archive::default(), store.session());
    let mut members = TarReader::new(&mut input);
    while let Some(member) = members.next_member()? {
        archive.add_member(member, &mut members, &mut session)?;
    }
    // Drain the input, so that the sender can finish.
    io::copy(&mut input, &mut io::sink())?;
    let _reused = options.cache.map(|cache| cache.complete(store, &mut archive));
    let mut chosen = select::choose(archive, options)?;
    if options.cache.is_some() {
        LayerCache::save(&mut chosen, &mut session)?;
    }
    assemble(session, chosen.layers, &chosen.config, chosen.origin)
}

/// A layer in an archive: its size there, and the result of reading it. An error matters only if the selected image has
/// this layer.
type ArchiveLayer = (u64, Result<ParsedLayer, LayerReadError>);

/// The parts of an archive, by path.
#[derive(Default)]
struct Archive {
    documents: BTreeMap<String, Vec<u8>>,
    document_bytes: usize,
    /// Shared by all layers.
    budget: Budget,
    layers: BTreeMap<String, ArchiveLayer>,
    /// Links to layers, by path.
    links: BTreeMap<String, String>,
}

fn member_path(path: &[u8]) -> Result<String, ImportError> {
    let path =
        normalize_path(path).filter(|path| path.len() <= PATH_BYTES_MAX).and_then(|path| String::from_utf8(path).ok());
    path.ok_or_else(|| {
        ImportError::Document("a path in the archive is too long or escapes the archive root".to_owned())
    })
}

impl Archive {
    fn add_member(
        &mut self,
        member: Member,
        content: &mut impl Read,
        session: &mut Session,
    ) -> Result<(), ImportError> {
        let path = member_path(&member.path)?;
        if self.documents.len() + self.layers.len() + self.links.len() > BLOBS_MAX {
            return Err(ImportError::Document(format!("the archive exceeds the limit of {BLOBS_MAX} entries")));
        }
        match member.kind {
            MemberKind::File => self.add_file(path, member.size, content, session)?,
            MemberKind::Symlink => {
                let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
                let target = [parent.as_bytes(), &member.target].join(&b'/');
                self.links.insert(path, member_path(&target)?);
            }
            MemberKind::Hardlink => drop(self.links.insert(path, member_path(&member.target)?)),
            MemberKind::Dir | MemberKind::Fifo | MemberKind::Other => {}
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        path: String,
        size: u64,
        content: &mut impl Read,
        session: &mut Session,
    ) -> Result<(), ImportError> {
        let mut head = [0; BLOCK_BYTES];
        let length = fill_buffer(content, &mut head)?;
        let head = &head[..length];
        let mut content = Read::chain(Cursor::new(head), content);
        if is_compressed(head) || is_archive(head) {
            // In an OCI layout, blobs are named by their digests.
            let blob = path.strip_prefix("blobs/").map(|digest| digest.replacen('/', ":", 1));
            let digester = blob.and_then(|digest| Digester::for_digest(&digest)).unwrap_or_else(Digester::sha256);
            let result = match layer::read(content, digester, true, session, &self.budget) {
                Err(LayerReadError::Store(error)) => return Err(error.into()),
                result => result,
            };
            self.layers.insert(path, (size, result));
        } else if size <= DOCUMENT_BYTES_MAX as u64 {
            self.document_bytes += size as usize;
            if self.document_bytes > DOCUMENTS_BYTES_MAX {
                return Err(ImportError::Document("the archive's metadata exceeds the size limit".to_owned()));
            }
            let mut document = Vec::new();
            content.read_to_end(&mut document)?;
            self.documents.insert(path, document);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

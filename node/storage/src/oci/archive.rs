//! Imports an image from an archive: an OCI layout or the output of `docker save`, compressed or not. A disk is
//! recognised here, too.
//!
//! An archive lists the purpose of its parts at its end or nowhere. So each part is read as it arrives: layers into chunks,
//! as for registries, and documents into memory. Parts that turn out to be unneeded are removed by the next collection.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};

use fabric::ids::Digest;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::disk;
use super::feed::{Feed, feed};
use super::layer::{self, LayerReadError, ReadLayer, plain};
use super::limits::*;
use super::members::{Kind, Member, Members, is_archive};
use super::packed::{Budget, fill, is_packed, unpack};
use super::sum::Sum;
use super::take::{TakeError, assemble};
use crate::images::image::Image;
use crate::images::{Progress, Session, Store};
use crate::registry::{Platform, Tell};
use crate::stream::blocking;
use crate::tree::limits::PATH_BYTES_MAX;

mod choice;

/// Selects the image in an archive.
#[derive(Debug, Clone, Default)]
pub struct Import {
    /// Its name in the archive, as `nginx:1.27`; needed if there are several images.
    pub name: Option<String>,
    /// Its platform; none means that of this node.
    pub platform: Option<Platform>,
}

/// Imports an image from an archive; reads `from` to its end.
///
/// # Errors
/// See [`TakeError`].
pub async fn import(
    store: &Store,
    mut from: impl AsyncRead + Unpin,
    ask: Import,
    tell: Tell,
) -> Result<(Digest, Image), TakeError> {
    let ((feeder, feed), store) = (feed(), store.clone());
    let reading = tokio::spawn(blocking(move || read(&store, feed, &ask)));
    let mut bytes_done = 0;
    let given = loop {
        let mut piece = vec![0; PIECE_BYTES];
        // With a time-out, since other imports wait for this one's place.
        let read = timeout(IMPORT_IDLE, from.read(&mut piece)).await;
        match read.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(0) => {
                feeder.end().await;
                break Ok(());
            }
            Ok(count) => {
                piece.truncate(count);
                bytes_done += count as u64;
                // The reader has stopped early and returns the reason itself.
                if feeder.put(piece).await.is_err() {
                    break Ok(());
                }
                tell(Progress { bytes_done, bytes_total: 0 });
            }
            Err(error) => {
                drop(feeder);
                break Err(error);
            }
        }
    };
    let taken = reading.await.map_err(io::Error::other)??;
    given?;
    taken
}

fn read(store: &Store, from: Feed, ask: &Import) -> Result<(Digest, Image), TakeError> {
    let outside = Budget::default();
    let (mut rest, _) = unpack(from, &outside).map_err(|error| match error.kind() {
        io::ErrorKind::Unsupported => {
            TakeError::Unsupported { problem: error.to_string(), hint: "decompress the file first" }
        }
        _ => error.into(),
    })?;
    let mut head = vec![0; disk::HEAD_BYTES];
    let length = fill(&mut rest, &mut head)?;
    head.truncate(length);
    let mut whole = Read::chain(&head[..], rest);
    if let Some(format) = disk::format(&head)? {
        return disk::import(store, format, whole);
    }
    if disk::is_appliance(&head) {
        let image = disk::of_appliance(store, &mut whole)?;
        io::copy(&mut whole, &mut io::sink())?;
        return Ok(image);
    }
    // A block of zeros is a valid empty archive, but also the start of most file systems.
    if !head.get(..BLOCK_BYTES).is_some_and(|first| is_archive(first) && first != [0; BLOCK_BYTES]) {
        return Err(disk::unsupported(&head));
    }
    let (mut archive, mut session) = (Archive::default(), store.session());
    let mut members = Members::new(&mut whole);
    while let Some(member) = members.advance()? {
        archive.take(member, &mut members, &mut session)?;
    }
    // The sender is not finished until its last byte has been read.
    io::copy(&mut whole, &mut io::sink())?;
    session.commit()?;
    let chosen = choice::choose(archive, ask)?;
    let image = assemble(store, chosen.layers, &chosen.config, chosen.origin);
    drop(session);
    image
}

/// A layer in an archive: its size there, and the result of reading it. An error matters only if the selected image has
/// this layer.
type ArchiveLayer = (u64, Result<ReadLayer, LayerReadError>);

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

fn name(path: &[u8]) -> Result<String, TakeError> {
    let path = plain(path).filter(|path| path.len() <= PATH_BYTES_MAX).and_then(|path| String::from_utf8(path).ok());
    path.ok_or_else(|| TakeError::Document("the archive has a path that leads out of it, or is too long".to_owned()))
}

impl Archive {
    fn take(&mut self, member: Member, content: &mut impl Read, session: &mut Session) -> Result<(), TakeError> {
        let path = name(&member.path)?;
        if self.documents.len() + self.layers.len() + self.links.len() > BLOBS_MAX {
            return Err(TakeError::Document(format!("the archive has more than {BLOBS_MAX} parts")));
        }
        match member.kind {
            Kind::File => self.file(path, member.size, content, session)?,
            Kind::Symlink => {
                let up = path.rsplit_once('/').map_or("", |(up, _)| up);
                let target = [up.as_bytes(), &member.target].join(&b'/');
                self.links.insert(path, name(&target)?);
            }
            Kind::Hardlink => drop(self.links.insert(path, name(&member.target)?)),
            Kind::Dir | Kind::Fifo | Kind::Other => {}
        }
        Ok(())
    }

    fn file(
        &mut self,
        path: String,
        size: u64,
        content: &mut impl Read,
        session: &mut Session,
    ) -> Result<(), TakeError> {
        let mut head = [0; BLOCK_BYTES];
        let length = fill(content, &mut head)?;
        let head = &head[..length];
        let mut content = Read::chain(Cursor::new(head), content);
        if is_packed(head) || is_archive(head) {
            // In an OCI layout, blobs are named by their digests.
            let blob = path.strip_prefix("blobs/").map(|digest| digest.replacen('/', ":", 1));
            let sum = blob.and_then(|digest| Sum::like(&digest)).unwrap_or_else(Sum::sha256);
            let taken = match layer::read(content, sum, true, session, &self.budget) {
                Err(LayerReadError::Store(error)) => return Err(error.into()),
                taken => taken,
            };
            self.layers.insert(path, (size, taken));
        } else if size <= DOCUMENT_BYTES_MAX as u64 {
            self.document_bytes += size as usize;
            if self.document_bytes > DOCUMENTS_BYTES_MAX {
                return Err(TakeError::Document("the archive has too many documents".to_owned()));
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

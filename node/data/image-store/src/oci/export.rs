//! Writes an image as an archive that `docker load`, `podman load` and `skopeo` accept: an OCI layout with one layer,
//! plus Docker's `manifest.json`.
//!
//! The layer's digest and size precede it in the archive. To avoid a temporary copy, the layer is generated twice, the
//! first time only to compute them. Equal images yield equal bytes.

use std::io::{self, BufWriter, Write};

use fabric::Digest;
use serde_json::{Value, json};
use smartnode_data_io::stream::blocking;
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1, block_len};
use tar::{EntryType, Header};
use thiserror::Error;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::digest::{Digester, sha256};
use super::document::blob_path;
use super::feed::{FeedWriter, feed_channel};
use super::limits::{BLOCK_BYTES, READ_BUFFER_BYTES};
use super::pax;
use crate::images::config::{ImageConfig, with_layers};
use crate::images::image::Image;
use crate::images::{Store, StoreError};
use crate::registry::Reference;

/// Why an image could not be exported.
#[derive(Debug, Error)]
pub(crate) enum ExportError {
    /// The image is missing or damaged.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to write the archive")]
    Io(#[from] io::Error),
}

/// Writes an image as an archive, under `name` or its original name.
pub(crate) async fn export(
    store: &Store,
    digest: Digest,
    name: Option<Reference>,
    to: &mut (impl AsyncWrite + Unpin + ?Sized),
) -> Result<(), ExportError> {
    let ((feeder, mut feed), store) = (feed_channel(), store.clone());
    let writer = tokio::spawn(blocking(move || write_archive(&store, &digest, name, feeder)));
    let sent = loop {
        match feed.next().await {
            Ok(Some(chunk)) => {
                if let Err(error) = to.write_all(&chunk).await {
                    break Err(error);
                }
            }
            Ok(None) => break to.flush().await,
            Err(error) => break Err(error),
        }
    };
    drop(feed);
    // Return the writer task's error first: if the stream ended early, that error is the cause.
    writer.await.map_err(io::Error::other)???;
    Ok(sent?)
}

/// Counts the bytes written to it and computes their digest.
struct DigestWriter {
    digester: Digester,
    bytes: u64,
}

impl Write for DigestWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.digester.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn descriptor(kind: &str, digest: &str, size: u64) -> Value {
    let kind = format!("application/vnd.oci.image.{kind}");
    json!({ "mediaType": kind, "digest": digest, "size": size })
}

fn write_archive(store: &Store, digest: &Digest, name: Option<Reference>, to: FeedWriter) -> Result<(), ExportError> {
    let image = store.read_image(digest)?;
    let tree = store.read_tree(&image)?;
    let mut measure = DigestWriter { digester: Digester::sha256(), bytes: 0 };
    write_layer(store, &tree, &mut measure)?;
    let (layer, layer_bytes) = (measure.digester.finish(), measure.bytes);

    let config = match &image {
        Image::V1(manifest) => ImageConfig::from_manifest(manifest).to_json(std::slice::from_ref(&layer)),
        Image::V2(root) => {
            let original: Value =
                serde_json::from_slice(&store.read_content(&root.config)?).map_err(io::Error::from)?;
            with_layers(original, std::slice::from_ref(&layer)).to_string().into_bytes()
        }
    };
    let config_digest = sha256(&config);
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("config.v1+json", &config_digest, config.len() as u64),
        "layers": [descriptor("layer.v1.tar", &layer, layer_bytes)],
    });
    let manifest = manifest.to_string().into_bytes();
    let mut index_entry = descriptor("manifest.v1+json", &sha256(&manifest), manifest.len() as u64);
    let original = || image.origin().and_then(|origin| origin.reference.parse().ok());
    // An image that was pulled by its digest has no tag.
    let name: Option<Reference> = name.or_else(original).filter(|name: &Reference| name.digest().is_none());
    if let Some(name) = &name {
        index_entry["annotations"] = json!({
            "io.containerd.image.name": name.to_string().trim_start_matches("http://"),
            "org.opencontainers.image.ref.name": name.version(),
        });
    }
    let index = json!({ "schemaVersion": 2, "manifests": [index_entry] });
    let tags: Vec<String> =
        name.iter().map(|name| name.short_name().trim_start_matches("http://").to_owned()).collect();
    let docker_manifest =
        json!([{ "Config": blob_path(&config_digest), "RepoTags": tags, "Layers": [blob_path(&layer)] }]);

    let mut out = BufWriter::with_capacity(READ_BUFFER_BYTES, to);
    write_file(&mut out, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    write_file(&mut out, &blob_path(&config_digest), &config)?;
    out.write_all(header(blob_path(&layer).as_bytes(), EntryType::Regular, layer_bytes).as_bytes())?;
    write_layer(store, &tree, &mut out)?;
    write_file(&mut out, &blob_path(&sha256(&manifest)), &manifest)?;
    write_file(&mut out, "index.json", index.to_string().as_bytes())?;
    write_file(&mut out, "manifest.json", docker_manifest.to_string().as_bytes())?;
    out.write_all(&[0; 2 * BLOCK_BYTES])?;
    out.into_inner().map_err(io::IntoInnerError::into_error)?.end_blocking();
    Ok(())
}

/// Builds a tar header with its checksum. Truncates a path that does not fit.
fn header(path: &[u8], kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_ustar();
    let name = &mut header.as_old_mut().name;
    let length = path.len().min(name.len());
    name[..length].copy_from_slice(&path[..length]);
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    header
}

fn pad(out: &mut impl Write, size: u64) -> io::Result<()> {
    let padding = size.wrapping_neg() % BLOCK_BYTES as u64;
    out.write_all(&[0; BLOCK_BYTES][..padding as usize])
}

fn write_file(out: &mut impl Write, path: &str, content: &[u8]) -> io::Result<()> {
    out.write_all(header(path.as_bytes(), EntryType::Regular, content.len() as u64).as_bytes())?;
    out.write_all(content)?;
    pad(out, content.len() as u64)
}

/// Writes the tree as a layer, padded to whole blocks.
fn write_layer(store: &Store, tree: &Layer, out: &mut impl Write) -> Result<(), ExportError> {
    for entry in &tree.entries {
        write_header(entry, out)?;
        let LayerKindV1::File { size, blocks } = &entry.kind else { continue };
        for (index, digest) in blocks.iter().enumerate() {
            match *digest == Digest::default() {
                true => out.write_all(&vec![0; block_len(*size, index as u32)])?,
                false => out.write_all(&store.read_chunk(digest)?)?,
            }
        }
        pad(out, *size)?;
    }
    Ok(out.write_all(&[0; 2 * BLOCK_BYTES])?)
}

/// Writes an entry's tar header. Values that do not fit go into a preceding PAX extended header.
fn write_header(entry: &LayerEntryV1, out: &mut impl Write) -> io::Result<()> {
    const NAME_BYTES: usize = 100;
    let (kind, target, size) = match &entry.kind {
        LayerKindV1::Dir => (EntryType::Directory, &[][..], 0),
        LayerKindV1::File { size, .. } => (EntryType::Regular, &[][..], *size),
        LayerKindV1::Symlink { target } => (EntryType::Symlink, target.as_slice(), 0),
        LayerKindV1::Hardlink { of } => (EntryType::Link, of.as_slice(), 0),
        LayerKindV1::Fifo => (EntryType::Fifo, &[][..], 0),
        // A merged image tree contains no whiteouts.
        LayerKindV1::Whiteout => return Ok(()),
    };
    let slash: &[u8] = if kind == EntryType::Directory { b"/" } else { b"" };
    let root: &[u8] = if entry.path.is_empty() { b"." } else { b"" };
    let path = [root, &entry.path, slash].concat();
    let is_short = |text: &[u8]| text.len() <= NAME_BYTES && text.is_ascii();
    let mut pax_records = Vec::new();
    if !is_short(&path) {
        pax_records.extend(pax::encode_record(b"path", &path));
    }
    if !is_short(target) {
        pax_records.extend(pax::encode_record(b"linkpath", target));
    }
    if entry.mtime_ns > 0 || entry.mtime_s < 0 {
        pax_records.extend(pax::encode_record(b"mtime", pax_time(entry.mtime_s, entry.mtime_ns).as_bytes()));
    }
    for (name, value) in &entry.xattrs {
        pax_records.extend(pax::encode_record(&pax::xattr_key(name), value));
    }
    if !pax_records.is_empty() {
        out.write_all(header(b"PaxHeaders/entry", EntryType::XHeader, pax_records.len() as u64).as_bytes())?;
        out.write_all(&pax_records)?;
        pad(out, pax_records.len() as u64)?;
    }
    let mut header = header(&path, kind, size);
    let link = &mut header.as_old_mut().linkname;
    let length = target.len().min(link.len());
    link[..length].copy_from_slice(&target[..length]);
    header.set_mode(entry.mode);
    header.set_uid(u64::from(entry.uid));
    header.set_gid(u64::from(entry.gid));
    header.set_mtime(u64::try_from(entry.mtime_s).unwrap_or(0));
    header.set_cksum();
    out.write_all(header.as_bytes())
}

/// A time in the format of an extended header. Before the epoch, seconds and fraction are both negative.
fn pax_time(seconds: i64, nanos: u32) -> String {
    match seconds < 0 && nanos > 0 {
        true => format!("-{}.{:09}", -(seconds + 1), 1_000_000_000 - nanos),
        false => format!("{seconds}.{nanos:09}"),
    }
}

#[cfg(test)]
mod tests;

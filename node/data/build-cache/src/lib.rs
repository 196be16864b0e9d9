//! Exports an image from buildah's overlay storage, as an archive in the format of `docker save`.
//!
//! `buildah push` writes every layer twice, including those that the node has from the previous build. This package
//! reads the storage itself, and streams only the other layers. It verifies nothing: the importer checks each layer
//! against the image's configuration, and a build uses `buildah push` if either step fails.

mod tar_split;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use smartnode_file_copy::Tree;

const TAR_BLOCK_BYTES: u64 = 512;
const CONFIG_FILE: &str = "config.json";

/// An image in a storage.
#[derive(Debug, Clone, Copy)]
pub struct Export<'a> {
    /// The directory that `storage.conf` calls `graphroot`.
    pub storage: &'a str,
    /// The image's full name in the storage.
    pub image: &'a str,
    /// Its name in the archive.
    pub tag: &'a str,
    /// The digests of the uncompressed layers that the archive lists, but does not contain.
    pub omitted: &'a [String],
}

#[derive(Deserialize)]
struct StoredImage {
    /// The SHA-256 digest of its configuration.
    id: String,
    #[serde(default)]
    names: Vec<String>,
    /// The top layer.
    layer: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct StoredLayer {
    id: String,
    parent: Option<String>,
    /// The digest and size of its tar archive. The layer of a container has neither.
    #[serde(default)]
    diff_digest: String,
    #[serde(default)]
    diff_size: u64,
}

impl StoredLayer {
    fn file_name(&self) -> String {
        format!("{}.tar", self.diff_digest.replace(':', "-"))
    }
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

fn read_json<T: DeserializeOwned>(tree: &Tree, path: &str) -> io::Result<T> {
    let file = BufReader::new(tree.open_file(path.as_bytes())?);
    serde_json::from_reader(file).map_err(|error| invalid(format!("{path}: {error}")))
}

/// The layers below and including `top`, lowest first.
fn layer_chain(layers: Vec<StoredLayer>, mut top: Option<String>) -> io::Result<Vec<StoredLayer>> {
    let mut by_id: BTreeMap<String, StoredLayer> = layers.into_iter().map(|it| (it.id.clone(), it)).collect();
    let mut chain = Vec::new();
    while let Some(id) = top {
        // Each layer is removed, so a cycle ends here too.
        let layer = by_id.remove(&id).ok_or_else(|| invalid(format!("layer {id} not found")))?;
        top = layer.parent.clone();
        chain.push(layer);
    }
    chain.reverse();
    Ok(chain)
}

/// Appends a file of `size` bytes to a tar archive. `write` returns the number of bytes that it has written.
fn append<W: Write>(
    to: &mut W,
    (name, size): (&str, u64),
    write: impl FnOnce(&mut W) -> io::Result<u64>,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_path(name)?;
    header.set_mode(0o644);
    header.set_size(size);
    header.set_cksum();
    to.write_all(header.as_bytes())?;
    let written = write(to)?;
    if written != size {
        return Err(invalid(format!("{name} has {written} bytes, not {size}")));
    }
    write_zeros(to, size.wrapping_neg() % TAR_BLOCK_BYTES)
}

fn write_zeros(to: &mut impl Write, count: u64) -> io::Result<()> {
    io::copy(&mut io::repeat(0).take(count), to).map(drop)
}

impl Export<'_> {
    /// Writes the archive. `tree` confines the paths, since a Dockerfile controls the storage.
    pub fn write(&self, tree: &Tree, to: &mut impl Write) -> io::Result<()> {
        let storage = self.storage;
        let images: Vec<StoredImage> = read_json(tree, &format!("{storage}/overlay-images/images.json"))?;
        let image = images.into_iter().find(|image| image.names.iter().any(|name| name == self.image));
        let image = image.ok_or_else(|| invalid(format!("image {} not found in {storage}", self.image)))?;
        let layers = layer_chain(read_json(tree, &format!("{storage}/overlay-layers/layers.json"))?, image.layer)?;

        let names = Vec::from_iter(layers.iter().map(StoredLayer::file_name));
        let manifest = json!([{ "Config": CONFIG_FILE, "RepoTags": [self.tag], "Layers": names }]).to_string();
        append(to, ("manifest.json", manifest.len() as u64), |to| io::copy(&mut manifest.as_bytes(), to))?;
        let key = STANDARD.encode(format!("sha256:{}", image.id));
        let mut config = tree.open_file(format!("{storage}/overlay-images/{}/={key}", image.id).as_bytes())?;
        append(to, (CONFIG_FILE, config.metadata()?.len()), |to| io::copy(&mut config, to))?;

        let mut known: BTreeSet<&String> = self.omitted.iter().collect();
        for layer in layers.iter().filter(|layer| known.insert(&layer.diff_digest)) {
            let record = tree.open_file(format!("{storage}/overlay-layers/{}.tar-split.gz", layer.id).as_bytes())?;
            let directory = format!("{storage}/overlay/{}/diff/", layer.id);
            let open = |name: &[u8]| tree.open_file(&[directory.as_bytes(), name].concat());
            append(to, (&layer.file_name(), layer.diff_size), |to| tar_split::assemble(record, open, to))?;
        }
        write_zeros(to, 2 * TAR_BLOCK_BYTES)?;
        to.flush()
    }
}

#[cfg(test)]
mod tests;

//! Reads the manifests that clients push to the cluster's registry, and converts stored blobs to a runnable image.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};

use fabric::Digest;
use serde::Deserialize;

use super::assemble::{ImportError, check_json, parse_config_for};
use super::compression::Budget;
use super::digest::sha256;
use super::document::{Document, source_layers};
use super::layer::{self, ParsedLayer};
use super::limits::INDEX_DEPTH_MAX;
use super::manifest::Descriptor;
use crate::images::image::{ContentV1, OriginV1, SourceLayerV1};
use crate::images::limits::{CONFIG_BYTES_MAX, LAYERS_MAX};
use crate::images::{Session, Store};
use crate::registry::Platform;

const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_TYPES: [&str; 2] = [OCI_MANIFEST, "application/vnd.docker.distribution.manifest.v2+json"];
const INDEX_TYPES: [&str; 2] = [OCI_INDEX, "application/vnd.docker.distribution.manifest.list.v2+json"];

/// The registry API has separate namespaces for the two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartKind {
    Blob,
    Manifest,
}

impl PartKind {
    /// The name of the file that holds a part in a bundle.
    pub fn file_name(self, digest: &str) -> String {
        match self {
            PartKind::Blob => format!("blob-{digest}"),
            PartKind::Manifest => format!("manifest-{digest}"),
        }
    }
}

/// Content that a manifest refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub kind: PartKind,
    pub digest: String,
    pub size: u64,
}

/// A manifest or index of any content: an image, an attestation or another artifact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushedManifest {
    pub digest: String,
    pub media_type: &'static str,
    /// Excludes the `subject`, which need not exist, and layers that are not distributed through registries.
    pub parts: Vec<Part>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestJson {
    schema_version: u32,
    media_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

impl PushedManifest {
    pub fn parse(json: &[u8]) -> Result<Self, ImportError> {
        check_json(json)?;
        let invalid = |problem: &str| ImportError::Document(format!("invalid manifest: {problem}"));
        let parsed: ManifestJson = serde_json::from_slice(json).map_err(|error| invalid(&error.to_string()))?;
        let (types, descriptors): (_, Vec<Descriptor>) = match (parsed.config, parsed.layers, parsed.manifests) {
            _ if parsed.schema_version != 2 => return Err(invalid("expected schema version 2")),
            (Some(config), layers, None) => (MANIFEST_TYPES, layers.into_iter().flatten().chain([config]).collect()),
            (None, None, Some(manifests)) => (INDEX_TYPES, manifests),
            _ => return Err(invalid("expected either config and layers, or manifests")),
        };
        let declared = parsed.media_type.as_deref().unwrap_or(types[0]);
        let media_type = types.into_iter().find(|it| *it == declared);
        let media_type =
            media_type.ok_or_else(|| invalid(&format!("expected the media type {}", types.join(" or "))))?;
        if descriptors.len() > LAYERS_MAX + 1 {
            return Err(invalid(&format!("it exceeds the limit of {LAYERS_MAX} layers or manifests")));
        }
        let is_distributed =
            |it: &Descriptor| !["foreign", "nondistributable"].iter().any(|x| it.media_type.contains(x));
        let part = |Descriptor { media_type, digest, size, .. }| {
            // BuildKit's cache lists blobs in an index.
            let is_manifest =
                types == INDEX_TYPES && [MANIFEST_TYPES, INDEX_TYPES].concat().contains(&media_type.as_str());
            Part { kind: if is_manifest { PartKind::Manifest } else { PartKind::Blob }, digest, size }
        };
        let parts = descriptors.into_iter().filter(is_distributed).map(part).collect();
        Ok(PushedManifest { digest: sha256(json), media_type, parts })
    }
}

/// The files of a bundle, by name.
pub(crate) type Files = BTreeMap<String, ContentV1>;

pub(crate) fn file<'a>(files: &'a Files, kind: PartKind, digest: &str) -> Result<&'a ContentV1, ImportError> {
    files.get(&kind.file_name(digest)).ok_or_else(|| ImportError::Document(format!("{digest} has not been pushed")))
}

/// The origin and configuration of the container image that the manifest `root` has for a platform, if any. Blocking.
pub(crate) fn select_image(
    store: &Store,
    files: &Files,
    root: &str,
    platform: &Platform,
) -> Result<Option<(OriginV1, Vec<u8>)>, ImportError> {
    let mut digest = root.to_owned();
    for _ in 0..INDEX_DEPTH_MAX {
        let Some(content) = files.get(&PartKind::Manifest.file_name(&digest)) else { break };
        let manifest = match Document::parse(&store.read_content(content)?) {
            Ok(Document::Image(manifest)) if manifest.layers.iter().all(|it| it.media_type.contains(".tar")) => {
                manifest
            }
            Ok(Document::Index(index)) => {
                let Ok(chosen) = platform.choose(&index.manifests) else { break };
                digest.clone_from(&chosen.digest);
                continue;
            }
            // The manifest was valid when it was pushed, so it describes another kind of artifact.
            _ => break,
        };
        let config = file(files, PartKind::Blob, &manifest.config.digest)?;
        if config.size > CONFIG_BYTES_MAX as u64 {
            return Err(ImportError::Document(format!("the configuration exceeds {CONFIG_BYTES_MAX} bytes")));
        }
        let config = store.read_content(config)?;
        if let Err(error) = parse_config_for(platform, &config) {
            return if matches!(error, ImportError::Platform { .. }) { Ok(None) } else { Err(error) };
        }
        // Without a reference, all tags of a manifest share one image.
        let origin = OriginV1 {
            resolved_digest: root.to_owned(),
            manifest: digest,
            config: manifest.config.digest.clone(),
            layers: source_layers(&manifest),
            ..OriginV1::default()
        };
        return Ok(Some((origin, config)));
    }
    Ok(None)
}

struct ChunkReader<'a> {
    store: &'a Store,
    chunks: std::slice::Iter<'a, Digest>,
    current: Cursor<Vec<u8>>,
}

impl Read for ChunkReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64
            && let Some(chunk) = self.chunks.next()
        {
            self.current = Cursor::new(self.store.read_chunk(chunk).map_err(io::Error::other)?);
        }
        self.current.read(into)
    }
}

/// Unpacks a stored layer into chunks, unless it is cached. They are kept as long as the session lives. Blocking.
pub(crate) fn read_layer(
    store: &Store,
    layer: SourceLayerV1,
    content: &ContentV1,
    budget: &Budget,
) -> Result<(ParsedLayer, Session), ImportError> {
    if let Some(cached) = layer::load_cached(layer, store.session(), budget) {
        return Ok(cached);
    }
    let (reader, mut session) =
        (ChunkReader { store, chunks: content.chunks.iter(), current: Cursor::default() }, store.session());
    Ok((layer::read_verified(reader, &mut session, budget)?, session))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn descriptor(media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": sha256(media_type.as_bytes()), "size": 1 })
    }

    fn kinds(manifest: &Value) -> Result<(&'static str, Vec<PartKind>), ImportError> {
        let parsed = PushedManifest::parse(manifest.to_string().as_bytes())?;
        Ok((parsed.media_type, parsed.parts.iter().map(|part| part.kind).collect()))
    }

    #[test]
    fn manifest_lists_the_parts_that_must_exist() {
        let layers =
            [descriptor("text/plain"), descriptor("application/vnd.docker.image.rootfs.foreign.diff.tar.gzip")];
        let subject = descriptor(OCI_MANIFEST);
        let artifact = json!({ "schemaVersion": 2, "config": descriptor("x"), "layers": layers, "subject": subject });
        assert_eq!(kinds(&artifact).unwrap(), (OCI_MANIFEST, vec![PartKind::Blob; 2]));
        let index = json!({ "schemaVersion": 2, "manifests": [descriptor(OCI_MANIFEST), descriptor("cache")] });
        assert_eq!(kinds(&index).unwrap(), (OCI_INDEX, vec![PartKind::Manifest, PartKind::Blob]));
    }

    #[test]
    fn ambiguous_and_oversized_manifests_are_rejected() {
        let config = descriptor("x");
        for manifest in [
            json!({ "schemaVersion": 1, "config": config }),
            json!({ "schemaVersion": 2, "config": config, "manifests": [] }),
            json!({ "schemaVersion": 2, "config": config, "mediaType": OCI_INDEX }),
            json!({ "schemaVersion": 2, "config": config, "mediaType": "text/html" }),
            json!({ "schemaVersion": 2, "config": config, "layers": vec![config.clone(); LAYERS_MAX + 1] }),
        ] {
            assert!(kinds(&manifest).is_err());
        }
    }
}

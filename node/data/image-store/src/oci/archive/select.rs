//! Selects the parts of an archive that make up the requested image. Performs no I/O.

use serde::Deserialize;

use super::{Archive, ArchiveLayer, ImportOptions};
use crate::images::config::diff_ids;
use crate::images::image::{OriginV1, SourceLayerV1};
use crate::images::limits::LAYERS_MAX;
use crate::oci::assemble::{ImportError, check_json, parse_config_for};
use crate::oci::digest::{matches_digest, sha256};
use crate::oci::document::{Document, blob_path, source_layers};
use crate::oci::layer::ParsedLayer;
use crate::oci::limits::INDEX_DEPTH_MAX;
use crate::oci::manifest::{Descriptor, ImageIndex, ImageManifest};
use crate::registry::{Platform, Reference};

/// OCI annotations that name an image. The containerd annotation holds the full reference; the standard annotation may
/// hold any form, such as a bare tag.
const NAME_ANNOTATIONS: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];

pub(crate) struct SelectedImage {
    pub layers: Vec<ParsedLayer>,
    pub config: Vec<u8>,
    pub origin: OriginV1,
}

/// An image in Docker's own list, `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifestEntry {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

fn missing_part(what: &str) -> ImportError {
    ImportError::Document(format!("the archive is missing {what}"))
}

fn check_platform(platform: &Platform, options: &ImportOptions, config: &[u8]) -> Result<(), ImportError> {
    let parsed = parse_config_for(platform, config);
    parsed.or_else(|error| parse_config_for(options.fallback.as_ref().ok_or(error)?, config)).map(drop)
}

/// Selects the requested image.
///
/// # Errors
/// Fails unless exactly one image matches. Also fails if the image is incomplete, corrupt or built for another
/// platform.
pub(crate) fn choose(archive: Archive, options: &ImportOptions) -> Result<SelectedImage, ImportError> {
    let platform = options.platform.clone().unwrap_or_else(Platform::host);
    for json in ["index.json", "manifest.json"].into_iter().filter_map(|name| archive.documents.get(name)) {
        check_json(json)?;
    }
    if let Some(index) = archive.documents.get("index.json").and_then(|json| serde_json::from_slice(json).ok()) {
        return from_oci_layout(archive, &index, options, &platform);
    }
    let docker_manifest =
        archive.documents.get("manifest.json").ok_or_else(|| missing_part("index.json and manifest.json"))?;
    let docker_manifest: Vec<DockerManifestEntry> = serde_json::from_slice(docker_manifest)
        .map_err(|error| ImportError::Document(format!("invalid manifest.json in the archive: {error}")))?;
    from_docker_save(archive, docker_manifest, options, &platform)
}

/// Whether two names are equal or parse to the same reference.
fn names_match(requested: &str, name: &str) -> bool {
    let full = |text: &str| text.parse::<Reference>().map(|reference| reference.to_string());
    requested == name || full(requested).is_ok_and(|requested| full(name) == Ok(requested))
}

/// The images with the requested name; all images if none was requested.
fn filter_by_name<T>(
    images: Vec<T>,
    names: impl Fn(&T) -> Vec<String>,
    options: &ImportOptions,
) -> Result<Vec<T>, ImportError> {
    let available: Vec<String> = images.iter().flat_map(&names).collect();
    let Some(requested) = &options.name else { return Ok(images) };
    let found: Vec<T> =
        images.into_iter().filter(|image| names(image).iter().any(|name| names_match(requested, name))).collect();
    match found.is_empty() {
        true => Err(ImportError::Selection(format!(
            "image {requested} not found in the archive (available: {})",
            available.join(", ")
        ))),
        false => Ok(found),
    }
}

fn ambiguous_error(names: impl Iterator<Item = String>) -> ImportError {
    let names: Vec<String> = names.collect();
    ImportError::Selection(format!("the archive contains multiple images; specify one of: {}", names.join(", ")))
}

/// Expands an image name to a full reference. Returns an empty string if the name has no repository, since some OCI
/// layouts store only the tag.
fn full_reference(name: Option<&String>) -> String {
    let name = name.filter(|name| name.contains([':', '/']));
    name.and_then(|name| name.parse::<Reference>().ok()).map(|name| name.to_string()).unwrap_or_default()
}

fn image_names(image: &Descriptor) -> Vec<String> {
    let annotations = image.annotations.as_ref();
    NAME_ANNOTATIONS.iter().filter_map(|key| annotations?.get(*key).cloned()).collect()
}

fn from_oci_layout(
    mut archive: Archive,
    index: &ImageIndex,
    options: &ImportOptions,
    platform: &Platform,
) -> Result<SelectedImage, ImportError> {
    let images = filter_by_name(index.manifests.clone(), image_names, options)?;
    let first = images.first().ok_or_else(|| missing_part("an image"))?;
    // The index may list one image several times, for several platforms or with several names.
    let same_digest = images.iter().all(|image| image.digest == first.digest);
    if !same_digest && images.iter().any(|image| image_names(image) != image_names(first)) {
        return Err(ambiguous_error(images.iter().filter_map(|image| image_names(image).into_iter().next())));
    }
    let choose = |images: &[Descriptor]| {
        let chosen = platform
            .choose(images)
            .or_else(|available| options.fallback.as_ref().ok_or(available)?.choose(images))
            .cloned();
        chosen.map_err(|available| ImportError::Platform { wanted: platform.clone(), available })
    };
    let (top_level, mut chosen) = (first.clone(), if same_digest { first.clone() } else { choose(&images)? });
    let mut manifest = None;
    for _ in 0..INDEX_DEPTH_MAX {
        match Document::parse(&read_document(&archive, &chosen, "a manifest")?)? {
            Document::Image(found) => {
                manifest = Some(found);
                break;
            }
            Document::Index(index) => chosen = choose(&index.manifests)?,
        }
    }
    let manifest: Box<ImageManifest> = manifest.ok_or_else(|| missing_part("a manifest"))?;
    let config = read_document(&archive, &manifest.config, "the configuration")?;
    check_platform(platform, options, &config)?;
    let mut origin = OriginV1 {
        reference: full_reference(image_names(&top_level).first()),
        resolved_digest: top_level.digest.clone(),
        manifest: chosen.digest.clone(),
        config: manifest.config.digest.clone(),
        layers: source_layers(&manifest),
        skipped: 0,
    };
    let paths: Vec<String> = origin.layers.iter().map(|layer| blob_path(&layer.digest)).collect();
    let loaded = archive.take_layers(&paths)?;
    // The sizes count towards a tenant's limit, so do not rely on the manifest.
    origin.layers.iter_mut().zip(&loaded).for_each(|(layer, (size, _))| layer.size = *size);
    match origin.layers.iter().zip(&loaded).find(|(layer, (_, loaded))| layer.digest != loaded.digest) {
        Some((layer, _)) => Err(ImportError::DigestMismatch { what: "a layer", digest: layer.digest.clone() }),
        None => Ok(SelectedImage { layers: loaded.into_iter().map(|(_, loaded)| loaded).collect(), config, origin }),
    }
}

/// Reads a document from an OCI layout and verifies its digest and size.
fn read_document(archive: &Archive, descriptor: &Descriptor, what: &'static str) -> Result<Vec<u8>, ImportError> {
    let digest = descriptor.digest.clone();
    let document =
        archive.documents.get(&blob_path(&digest)).ok_or_else(|| missing_part(&format!("{what} ({digest})")))?;
    match matches_digest(&digest, document) && document.len() as u64 == descriptor.size {
        true => Ok(document.clone()),
        false => Err(ImportError::DigestMismatch { what, digest }),
    }
}

/// The path and the diff ID of each layer of the first image in `manifest.json`. Empty if that is invalid.
pub(super) fn docker_layers(archive: &Archive) -> Vec<(String, String)> {
    let document = |path: &str| archive.documents.get(path).filter(|json| check_json(json).is_ok());
    let layers = || {
        let images: Vec<DockerManifestEntry> = serde_json::from_slice(document("manifest.json")?).ok()?;
        let image = images.into_iter().next()?;
        let diff_ids = diff_ids(document(&image.config)?).unwrap_or_default();
        Some(image.layers.into_iter().zip(diff_ids).take(LAYERS_MAX).collect())
    };
    layers().unwrap_or_default()
}

fn from_docker_save(
    mut archive: Archive,
    docker_manifest: Vec<DockerManifestEntry>,
    options: &ImportOptions,
    platform: &Platform,
) -> Result<SelectedImage, ImportError> {
    let tags = |image: &DockerManifestEntry| image.repo_tags.clone().unwrap_or_default();
    let mut images = filter_by_name(docker_manifest, tags, options)?;
    let image = images.pop().ok_or_else(|| missing_part("an image"))?;
    if !images.is_empty() {
        return Err(ambiguous_error(images.iter().chain([&image]).flat_map(tags)));
    }
    let config = archive.documents.get(&image.config).ok_or_else(|| missing_part("the configuration"))?.clone();
    check_platform(platform, options, &config)?;
    let expected = diff_ids(&config).unwrap_or_default();
    let loaded = archive.take_layers(&image.layers)?;
    let actual = loaded.iter().map(|(_, loaded)| loaded.diff_id.as_ref());
    if !actual.eq(expected.iter().map(Some)) {
        return Err(ImportError::DigestMismatch { what: "a layer", digest: sha256(&config) });
    }
    // An image may have several names.
    let names = tags(&image);
    let requested =
        names.iter().find(|name| options.name.as_ref().is_some_and(|requested| names_match(requested, name)));
    let source = |(size, loaded): &(u64, ParsedLayer)| SourceLayerV1 {
        digest: loaded.digest.clone(),
        size: *size,
        cached: None,
    };
    let origin = OriginV1 {
        reference: full_reference(requested.or(names.first())),
        resolved_digest: String::new(),
        manifest: String::new(),
        config: sha256(&config),
        layers: loaded.iter().map(source).collect(),
        skipped: 0,
    };
    Ok(SelectedImage { layers: loaded.into_iter().map(|(_, loaded)| loaded).collect(), config, origin })
}

impl Archive {
    /// Returns the layers at these paths, with their sizes. A path may occur several times.
    fn take_layers(&mut self, paths: &[String]) -> Result<Vec<(u64, ParsedLayer)>, ImportError> {
        if paths.len() > LAYERS_MAX {
            return Err(ImportError::Document(format!("the image exceeds the limit of {LAYERS_MAX} layers")));
        }
        let resolved: Vec<&String> = paths.iter().map(|path| self.links.get(path).unwrap_or(path)).collect();
        let mut loaded = Vec::new();
        for (at, path) in resolved.iter().enumerate() {
            let part: ArchiveLayer = match self.layers.get(*path) {
                Some((size, Ok(layer))) if resolved[at + 1..].contains(path) => (*size, layer.try_clone(&self.budget)),
                _ => self.layers.remove(*path).ok_or_else(|| missing_part(&format!("layer {path}")))?,
            };
            loaded.push((part.0, part.1?));
        }
        Ok(loaded)
    }
}

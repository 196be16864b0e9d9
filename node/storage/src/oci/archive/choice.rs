//! Selects the parts of an archive that make up the requested image. Pure.

use serde::Deserialize;

use super::{Archive, ArchiveLayer, Import};
use crate::images::config::diff_ids;
use crate::images::image::{OriginV1, SourceLayerV1};
use crate::images::limits::LAYERS_MAX;
use crate::oci::document::{Document, blob, layers};
use crate::oci::layer::ReadLayer;
use crate::oci::limits::INDEX_DEPTH_MAX;
use crate::oci::manifest::{Descriptor, ImageIndex, ImageManifest};
use crate::oci::sum::{is_sum_of, sha256};
use crate::oci::take::{TakeError, check_json, config_for};
use crate::registry::{Platform, Reference};

/// Annotations in an OCI layout that name an image: the first one has the full name, the second any form.
const NAMES: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];

/// The parts of an image.
pub struct Chosen {
    pub layers: Vec<ReadLayer>,
    pub config: Vec<u8>,
    pub origin: OriginV1,
}

/// An image in Docker's own list, `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Saved {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

fn lacks(what: &str) -> TakeError {
    TakeError::Document(format!("the archive lacks {what}"))
}

/// Selects the requested image.
///
/// # Errors
/// When there is none or more than one, or when parts of it are missing, damaged or for another platform.
pub fn choose(archive: Archive, ask: &Import) -> Result<Chosen, TakeError> {
    let platform = ask.platform.clone().unwrap_or_else(Platform::here);
    for json in ["index.json", "manifest.json"].into_iter().filter_map(|name| archive.documents.get(name)) {
        check_json(json)?;
    }
    if let Some(index) = archive.documents.get("index.json").and_then(|json| serde_json::from_slice(json).ok()) {
        return of_layout(archive, &index, ask, &platform);
    }
    let saved = archive.documents.get("manifest.json").ok_or_else(|| lacks("index.json and manifest.json"))?;
    let saved: Vec<Saved> = serde_json::from_slice(saved)
        .map_err(|error| TakeError::Document(format!("manifest.json of the archive cannot be read: {error}")))?;
    of_docker(archive, saved, ask, &platform)
}

/// Whether a request means this name: both have the same text, or stand for the same reference.
fn is_meant(asked: &str, name: &str) -> bool {
    let full = |text: &str| text.parse::<Reference>().map(|reference| reference.to_string());
    asked == name || full(asked).is_ok_and(|asked| full(name) == Ok(asked))
}

/// The images with the requested name; all images if none was requested.
fn named<T>(images: Vec<T>, names: impl Fn(&T) -> Vec<String>, ask: &Import) -> Result<Vec<T>, TakeError> {
    let known: Vec<String> = images.iter().flat_map(&names).collect();
    let Some(asked) = &ask.name else { return Ok(images) };
    let found: Vec<T> =
        images.into_iter().filter(|image| names(image).iter().any(|name| is_meant(asked, name))).collect();
    match found.is_empty() {
        true => Err(TakeError::Choice(format!("the archive has no image {asked}, only {}", known.join(", ")))),
        false => Ok(found),
    }
}

fn several(names: impl Iterator<Item = String>) -> TakeError {
    let names: Vec<String> = names.collect();
    TakeError::Choice(format!("the archive has several images, name one of them: {}", names.join(", ")))
}

/// The full reference of a name. Empty for names without repository: some layouts give only the tag.
fn reference(name: Option<&String>) -> String {
    let name = name.filter(|name| name.contains([':', '/']));
    name.and_then(|name| name.parse::<Reference>().ok()).map(|name| name.to_string()).unwrap_or_default()
}

fn notes(image: &Descriptor) -> Vec<String> {
    let notes = image.annotations.as_ref();
    NAMES.iter().filter_map(|key| notes?.get(*key).cloned()).collect()
}

fn of_layout(mut archive: Archive, index: &ImageIndex, ask: &Import, platform: &Platform) -> Result<Chosen, TakeError> {
    let images = named(index.manifests.clone(), notes, ask)?;
    let first = images.first().ok_or_else(|| lacks("an image"))?;
    // The index may list one image several times, for several platforms or with several names.
    let same = images.iter().all(|image| image.digest == first.digest);
    if !same && images.iter().any(|image| notes(image) != notes(first)) {
        return Err(several(images.iter().filter_map(|image| notes(image).into_iter().next())));
    }
    let choose = |images: &[Descriptor]| {
        let chosen = platform.choose(images).cloned();
        chosen.map_err(|there| TakeError::Platform { wanted: platform.clone(), there })
    };
    let (named, mut chosen) = (first.clone(), if same { first.clone() } else { choose(&images)? });
    let mut manifest = None;
    for _ in 0..INDEX_DEPTH_MAX {
        match Document::read(&document(&archive, &chosen, "a manifest")?)? {
            Document::Image(found) => {
                manifest = Some(found);
                break;
            }
            Document::Index(index) => chosen = choose(&index.manifests)?,
        }
    }
    let manifest: Box<ImageManifest> = manifest.ok_or_else(|| lacks("a manifest"))?;
    let config = document(&archive, &manifest.config, "the configuration")?;
    config_for(platform, &config)?;
    let origin = OriginV1 {
        reference: reference(notes(&named).first()),
        named: named.digest.clone(),
        manifest: chosen.digest.clone(),
        config: manifest.config.digest.clone(),
        layers: layers(&manifest),
        left_out: 0,
    };
    let paths: Vec<String> = origin.layers.iter().map(|layer| blob(&layer.digest)).collect();
    let taken = archive.layers(&paths)?;
    match origin.layers.iter().zip(&taken).find(|(layer, (_, taken))| layer.digest != taken.digest) {
        Some((layer, _)) => Err(TakeError::Forged { what: "a layer", digest: layer.digest.clone() }),
        None => Ok(Chosen { layers: taken.into_iter().map(|(_, taken)| taken).collect(), config, origin }),
    }
}

/// A document from a layout, after its digest and size were verified.
fn document(archive: &Archive, named: &Descriptor, what: &'static str) -> Result<Vec<u8>, TakeError> {
    let digest = named.digest.clone();
    let document = archive.documents.get(&blob(&digest)).ok_or_else(|| lacks(&format!("{what}, {digest}")))?;
    match is_sum_of(&digest, document) && document.len() as u64 == named.size {
        true => Ok(document.clone()),
        false => Err(TakeError::Forged { what, digest }),
    }
}

fn of_docker(mut archive: Archive, saved: Vec<Saved>, ask: &Import, platform: &Platform) -> Result<Chosen, TakeError> {
    let tags = |image: &Saved| image.repo_tags.clone().unwrap_or_default();
    let mut images = named(saved, tags, ask)?;
    let image = images.pop().ok_or_else(|| lacks("an image"))?;
    if !images.is_empty() {
        return Err(several(images.iter().chain([&image]).flat_map(tags)));
    }
    let config = archive.documents.get(&image.config).ok_or_else(|| lacks("the configuration"))?.clone();
    config_for(platform, &config)?;
    let expected = diff_ids(&config).unwrap_or_default();
    let taken = archive.layers(&image.layers)?;
    let actual = taken.iter().map(|(_, taken)| taken.diff_id.as_ref());
    if !actual.eq(expected.iter().map(Some)) {
        return Err(TakeError::Forged { what: "a layer", digest: sha256(&config) });
    }
    // An image may have several names.
    let names = tags(&image);
    let asked = names.iter().find(|name| ask.name.as_ref().is_some_and(|asked| is_meant(asked, name)));
    let source =
        |(size, taken): &(u64, ReadLayer)| SourceLayerV1 { digest: taken.digest.clone(), size: *size, known: None };
    let origin = OriginV1 {
        reference: reference(asked.or(names.first())),
        named: String::new(),
        manifest: String::new(),
        config: sha256(&config),
        layers: taken.iter().map(source).collect(),
        left_out: 0,
    };
    Ok(Chosen { layers: taken.into_iter().map(|(_, taken)| taken).collect(), config, origin })
}

impl Archive {
    /// Returns the layers at these paths, with their sizes. A path may occur several times.
    fn layers(&mut self, paths: &[String]) -> Result<Vec<(u64, ReadLayer)>, TakeError> {
        if paths.len() > LAYERS_MAX {
            return Err(TakeError::Document(format!("it has more than {LAYERS_MAX} layers")));
        }
        let real: Vec<&String> = paths.iter().map(|path| self.links.get(path).unwrap_or(path)).collect();
        let mut taken = Vec::new();
        for (at, path) in real.iter().enumerate() {
            let part: ArchiveLayer = match self.layers.get(*path) {
                Some((size, Ok(layer))) if real[at + 1..].contains(path) => (*size, layer.repeat(&self.budget)),
                _ => self.layers.remove(*path).ok_or_else(|| lacks(&format!("the layer {path}")))?,
            };
            taken.push((part.0, part.1?));
        }
        Ok(taken)
    }
}

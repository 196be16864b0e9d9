//! Parses OCI manifests and indexes. Rejects artifacts that are not container images.

use super::assemble::{ImportError, check_json};
use super::manifest::{Descriptor, ImageIndex, ImageManifest};
use crate::images::image::SourceLayerV1;

/// The media type of an image configuration.
const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// Docker's media type for an image configuration.
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";

/// The document to which a name or digest refers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Document {
    /// The manifest of one image.
    Image(Box<ImageManifest>),
    /// An index of several images, for different platforms.
    Index(Box<ImageIndex>),
}

impl Document {
    pub fn parse(json: &[u8]) -> Result<Self, ImportError> {
        check_json(json)?;
        if let Ok(index) = serde_json::from_slice(json) {
            return Ok(Document::Index(Box::new(index)));
        }
        let manifest: ImageManifest = serde_json::from_slice(json)
            .map_err(|error| ImportError::Document(format!("invalid image manifest: {error}")))?;
        let kind = &manifest.config.media_type;
        if kind != OCI_CONFIG && kind != DOCKER_CONFIG {
            return Err(ImportError::Document(format!("not a container image: unsupported configuration type {kind}")));
        }
        let is_encrypted = |layer: &&Descriptor| layer.media_type.ends_with("encrypted");
        if let Some(layer) = manifest.layers.iter().find(is_encrypted) {
            return Err(ImportError::Document(format!("layer {} is encrypted, which is not supported", layer.digest)));
        }
        Ok(Document::Image(Box::new(manifest)))
    }
}

/// The layers of an image, lowest first. Alternative URLs of a layer are ignored.
pub(crate) fn source_layers(manifest: &ImageManifest) -> Vec<SourceLayerV1> {
    let layer = |layer: &Descriptor| SourceLayerV1 { digest: layer.digest.clone(), size: layer.size, cached: None };
    manifest.layers.iter().map(layer).collect()
}

/// The path of a blob in an OCI layout.
pub(crate) fn blob_path(digest: &str) -> String {
    format!("blobs/{}", digest.replacen(':', "/", 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(config: &str, layer: &str) -> Result<Document, ImportError> {
        let digest = format!("sha256:{}", "0".repeat(64));
        let json = format!(
            r#"{{"schemaVersion":2,"config":{{"mediaType":"{config}","size":1,"digest":"{digest}"}},
            "layers":[{{"mediaType":"{layer}","size":2,"digest":"{digest}","urls":["https://elsewhere.example/"]}}]}}"#
        );
        Document::parse(json.as_bytes())
    }

    #[test]
    fn non_image_manifests_are_rejected() {
        let layer = "application/vnd.docker.image.rootfs.diff.tar.gzip";
        let Ok(Document::Image(manifest)) = document(DOCKER_CONFIG, layer) else { panic!("that is one") };
        assert_eq!(source_layers(&manifest)[0].size, 2);
        assert!(document("application/vnd.cncf.helm.config.v1+json", layer).unwrap_err().to_string().contains("helm"));
        assert!(document(DOCKER_CONFIG, "application/vnd.oci.image.layer.v1.tar+encrypted").is_err());
        assert!(matches!(Document::parse(br#"{"schemaVersion":2,"manifests":[]}"#), Ok(Document::Index(_))));
        assert!(Document::parse(br#"{"schemaVersion":1,"fsLayers":[]}"#).unwrap_err().to_string().contains("manifest"));
    }
}

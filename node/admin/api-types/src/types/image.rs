//! Images: their origin, their configuration, and the nodes that have them.

use std::collections::BTreeMap;
use std::fmt;

use fabric::limits::IMAGE_PATHS_MAX;
use fabric::model;
use serde::{Deserialize, Serialize};

use super::{NodeList, parse_name};
use crate::backend::ImageView;
use crate::failure::Failure;

/// A request to pack an image from files on the node's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateImage {
    /// Image name, unique within the tenant.
    pub name: String,
    /// Absolute paths on the responding node's host. Required shared libraries are included.
    pub from_host: Vec<String>,
}

impl CreateImage {
    /// Validates the request and returns the image name and paths.
    pub fn validate(self) -> Result<(model::Name, Vec<String>), Failure> {
        let name = parse_name("name", &self.name)?;
        if self.from_host.is_empty() || self.from_host.len() > IMAGE_PATHS_MAX {
            let rule = format!("1 to {IMAGE_PATHS_MAX} paths");
            return Err(Failure::invalid("from_host", self.from_host.len(), rule));
        }
        match self.from_host.iter().find(|path| !path.starts_with('/') || path.contains('\0')) {
            Some(path) => Err(Failure::invalid("from_host", path, "an absolute path")),
            None => Ok((name, self.from_host)),
        }
    }
}

/// Registry credentials for one request: user and password, an identity token, or none. They are never stored.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RegistryLogin {
    /// User name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Password, or an access token in its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// A token that the registry exchanges for access tokens, as issued by some browser logins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_token: Option<String>,
}

impl RegistryLogin {
    pub fn is_empty(&self) -> bool {
        *self == RegistryLogin::default()
    }
}

impl fmt::Debug for RegistryLogin {
    /// Omits the password and token, so that they cannot appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryLogin").field("user", &self.user).finish_non_exhaustive()
    }
}

/// A request to store a tenant's login for a registry.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetRegistryLogin {
    /// User name, up to 256 bytes.
    pub user: String,
    /// Password or access token, up to 12 KiB. It is stored encrypted and never returned.
    pub password: String,
    /// Also send the login without TLS, for image names that start with `http://`.
    #[serde(default)]
    pub plain_http: bool,
}

/// A registry login that is stored in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoredRegistryLogin {
    /// The registry's host and port, such as `ghcr.io`.
    pub registry: String,
    /// User name.
    pub user: String,
    /// Whether the login may be sent without TLS.
    pub plain_http: bool,
}

/// A request to enable the cluster's own registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct EnableRegistry {
    /// `HOST[:PORT]` at which clients reach the ingress. Image references start with it.
    pub address: String,
}

/// The cluster's own registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterRegistry {
    /// `HOST[:PORT]`. Absent while the registry is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// A request to set the mirror of a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SetRegistryMirror {
    /// `[http://]HOST[:PORT][/PREFIX]`, up to 200 bytes. The prefix is prepended to repository names.
    pub url: String,
    /// Whether to contact the registry itself if the mirror fails. Default: unchanged, or true for a new mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<bool>,
}

/// A server that is tried before a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegistryMirror {
    /// The registry's host and port, such as `docker.io`.
    pub registry: String,
    /// The mirror's URL.
    pub url: String,
    /// Whether the registry itself is contacted if the mirror fails.
    pub fallback: bool,
}

/// A request to add a variant to an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddImageVariant {
    /// Name of the tenant's image for another architecture. It can be deleted afterwards.
    pub from: String,
}

/// The CPU architectures on which an image runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageArchitectures {
    /// The architectures that have a variant, such as `amd64`. Empty if the image runs anywhere.
    pub available: Vec<String>,
    /// The cluster's other architectures, each with the reason why it has no variant.
    pub missing: BTreeMap<String, String>,
    /// Whether any node has a matching architecture.
    pub runnable: bool,
}

/// A request to delete unused images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PruneImages {
    /// Also delete imported and built images, which may have no other copy.
    pub all: bool,
    /// Keep images younger than this, since a client may be about to deploy them. Default: one hour.
    pub min_age_ms: Option<u64>,
}

/// The result of deleting unused images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PrunedImages {
    /// Names of the deleted images.
    pub images: Vec<String>,
    /// The decrease of the tenant's `image_bytes`. Excludes layers that other images share.
    pub freed_bytes: u64,
    /// Number of unused images that were kept because of `min_age_ms`.
    pub recent: u64,
    /// Whether unused images may remain. Repeat the request to delete them.
    pub more: bool,
}

/// A request to pull an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PullImage {
    /// Image reference, such as `nginx:1.27` or `ghcr.io/owner/app:2`. Defaults to the previously pulled reference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// The only platform to pull, such as `linux/arm64`. Default: those of the cluster's nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// Registry credentials.
    #[serde(default, skip_serializing_if = "RegistryLogin::is_empty")]
    pub login: RegistryLogin,
}

/// A request to check a registry for a newer image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CheckImage {
    /// Registry credentials.
    #[serde(default, skip_serializing_if = "RegistryLogin::is_empty")]
    pub login: RegistryLogin,
}

/// A request to copy an image to nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PrefetchImage {
    /// Node names or ids. Empty means all nodes that run machines.
    #[serde(default)]
    pub nodes: Vec<String>,
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Image {
    /// Tenant name.
    pub tenant: String,
    /// Image name.
    pub name: String,
    /// The blake3 digest of the manifest.
    pub digest: String,
    /// Total size of all chunks.
    pub size_bytes: u64,
    /// Creation time.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
    /// Full registry reference of a pulled or imported image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// Whether the reference now points to a different image. Present only in the response to a check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update_available: Option<bool>,
    /// Names of the nodes that have a copy.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub nodes: NodeList,
    /// Absent until the cluster has recorded the image's architecture, and in the response that creates the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architectures: Option<ImageArchitectures>,
}

impl From<ImageView> for Image {
    fn from(ImageView { record, nodes, architectures }: ImageView) -> Self {
        Image {
            tenant: record.tenant.to_string(),
            name: record.name.to_string(),
            digest: record.digest.to_string(),
            size_bytes: record.size_bytes,
            created_ms: record.created_ms,
            revision: record.revision,
            reference: Some(record.source.reference).filter(|reference| !reference.is_empty()),
            update_available: None,
            nodes: nodes.into(),
            architectures,
        }
    }
}

impl From<model::ImageRecord> for Image {
    fn from(record: model::ImageRecord) -> Self {
        ImageView { record, nodes: Vec::new(), architectures: None }.into()
    }
}

/// The runtime configuration of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageConfig {
    /// Platform, such as `linux/amd64`.
    pub platform: String,
    /// Executable and initial arguments.
    pub entrypoint: Vec<String>,
    /// Default arguments for the entry point, or the default command if there is no entry point.
    pub cmd: Vec<String>,
    /// Environment.
    pub env: BTreeMap<String, String>,
    /// Working directory; empty means `/`.
    pub workdir: String,
    /// User and group, names or numbers; empty means root.
    pub user: String,
    /// Signal that stops the process; empty means SIGTERM.
    pub stop_signal: String,
    /// Exposed ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Directories that should outlive a machine.
    pub volumes: Vec<String>,
    /// Health check in Docker's format: `["CMD", program, argument...]`.
    pub health_check: Vec<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
}

/// A layer of the source image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SourceLayer {
    /// Layer digest in the source.
    pub digest: String,
    /// Layer size in the source, usually compressed.
    pub size_bytes: u64,
}

/// The source image, identified by its original digests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageOrigin {
    /// The digest that the reference resolved to: an index for a multi-platform image.
    pub named: String,
    /// Manifest digest. Empty if there was no manifest.
    pub manifest: String,
    /// Configuration digest.
    pub config: String,
    /// Layers, lowest first.
    pub layers: Vec<SourceLayer>,
    /// Number of device nodes and sockets that were skipped, since images cannot contain them.
    pub left_out: u32,
}

/// An image with its details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InspectedImage {
    /// The image.
    #[serde(flatten)]
    pub image: Image,
    /// Number of files, directories and links.
    pub entries: u64,
    /// Runtime configuration.
    pub config: ImageConfig,
    /// The source image. Absent for an image packed from host files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<ImageOrigin>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_is_serialized_but_hidden_from_debug() {
        let login = RegistryLogin {
            user: Some("me".into()),
            password: Some("hidden".into()),
            identity_token: Some("hidden".into()),
        };
        let pull = PullImage { reference: Some("nginx".into()), platform: None, login };
        assert!(!format!("{pull:?}").contains("hidden"));
        assert_eq!(serde_json::from_str::<PullImage>(&serde_json::to_string(&pull).unwrap()).unwrap(), pull);
        assert_eq!(serde_json::to_string(&PullImage::default()).unwrap(), "{}");
    }
}

//! Images: their origin, their configuration, and the nodes that have them.

use std::collections::BTreeMap;
use std::fmt;

use fabric::limits::IMAGE_PATHS_MAX;
use fabric::model;
use serde::{Deserialize, Serialize};

use super::parse_name;
use crate::backend::ImageView;
use crate::failure::Failure;

/// An image to be packed from files of the node's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateImage {
    /// Its name, unique within the tenant.
    pub name: String,
    /// Absolute paths on the host of the node that is asked; shared libraries come along.
    pub from_host: Vec<String>,
}

impl CreateImage {
    /// Checks the limits.
    ///
    /// # Errors
    /// `invalid`, with the field.
    pub fn check(self) -> Result<(model::Name, Vec<String>), Failure> {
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

/// What a registry is shown for one request: user and password, an identity token, or nothing. No node keeps it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RegistryLogin {
    /// User name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Password, or an access token in its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// A token that the registry exchanges for others, as some logins by browser leave it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_token: Option<String>,
}

impl RegistryLogin {
    /// Whether it has no credentials.
    pub fn is_empty(&self) -> bool {
        *self == RegistryLogin::default()
    }
}

impl fmt::Debug for RegistryLogin {
    /// Secrets never reach a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryLogin").field("user", &self.user).finish_non_exhaustive()
    }
}

/// An image to be pulled from its registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PullImage {
    /// Its name there, as `nginx:1.27` or `ghcr.io/owner/app:2`; absent for the one by which it was pulled before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// For another processor than that of the node that is asked: `linux/arm64`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// What the registry is shown.
    #[serde(default, skip_serializing_if = "RegistryLogin::is_empty")]
    pub login: RegistryLogin,
}

/// A question to an image's registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CheckImage {
    /// What the registry is shown.
    #[serde(default, skip_serializing_if = "RegistryLogin::is_empty")]
    pub login: RegistryLogin,
}

/// An image to be copied to nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PrefetchImage {
    /// Names or ids of the nodes; none means all that run machines.
    #[serde(default)]
    pub nodes: Vec<String>,
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Image {
    /// Its tenant.
    pub tenant: String,
    /// Its name.
    pub name: String,
    /// blake3 of its manifest.
    pub digest: String,
    /// Bytes of all its chunks.
    pub size_bytes: u64,
    /// When it was made.
    pub created_ms: u64,
    /// Its revision, as in the ETag.
    pub revision: u64,
    /// Its full name in a registry, for one that was pulled or imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// Whether that name stands for another image there by now. Only in the answer to that question.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update_available: Option<bool>,
    /// Names of the nodes that have a copy.
    #[serde(default)]
    pub nodes: Vec<String>,
}

impl From<ImageView> for Image {
    fn from(ImageView { record, nodes }: ImageView) -> Self {
        Image {
            tenant: record.tenant.to_string(),
            name: record.name.to_string(),
            digest: record.digest.to_string(),
            size_bytes: record.size_bytes,
            created_ms: record.created_ms,
            revision: record.revision,
            reference: Some(record.source.reference).filter(|reference| !reference.is_empty()),
            update_available: None,
            nodes,
        }
    }
}

impl From<model::ImageRecord> for Image {
    fn from(record: model::ImageRecord) -> Self {
        ImageView { record, nodes: Vec::new() }.into()
    }
}

/// What an image says about the program in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ImageConfig {
    /// The processor that it is for: `linux/amd64`.
    pub platform: String,
    /// Program and first arguments of every machine.
    pub entrypoint: Vec<String>,
    /// Arguments behind the entry point, or the program itself, for a machine that names none.
    pub cmd: Vec<String>,
    /// Environment.
    pub env: BTreeMap<String, String>,
    /// Working directory; empty means `/`.
    pub workdir: String,
    /// User and group, names or numbers; empty means root.
    pub user: String,
    /// Signal that stops the program; empty means SIGTERM.
    pub stop_signal: String,
    /// Ports that it listens on: `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Directories that are to outlive a machine.
    pub volumes: Vec<String>,
    /// Its health check, as Docker writes it: `["CMD", program, argument...]`.
    pub health_check: Vec<String>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
}

/// A layer of the image that another one was made of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SourceLayer {
    /// Its digest there.
    pub digest: String,
    /// Its bytes there, which are packed as a rule.
    pub size_bytes: u64,
}

/// The image that one was made of, by the digests that it has elsewhere.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ImageOrigin {
    /// Of what its name stood for: an index, if there was one for several platforms.
    pub named: String,
    /// Of its manifest; empty where it had none.
    pub manifest: String,
    /// Of its configuration.
    pub config: String,
    /// Its layers, from below.
    pub layers: Vec<SourceLayer>,
    /// Device nodes and sockets of its layers, which images have not.
    pub left_out: u32,
}

/// An image with all that is told of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct InspectedImage {
    /// It.
    #[serde(flatten)]
    pub image: Image,
    /// Its files, directories and links.
    pub entries: u64,
    /// What it says about its program.
    pub config: ImageConfig,
    /// What it was made of; absent for one that was packed from a host.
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

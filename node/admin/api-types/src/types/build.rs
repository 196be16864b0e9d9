//! Image builds in the cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The image that a tenant's builds run in, if the tenant has it.
pub const BUILDER_IMAGE: &str = "smartnode-builder";
/// The label of a builder machine. Its value is the id of the build's operation.
pub const BUILD_LABEL: &str = "build";
/// The phase of a build's operation in which buildah runs.
pub const BUILDING_PHASE: &str = "building";
/// Maximum size of [`BuildImage::dockerfile_inline`].
pub const DOCKERFILE_BYTES_MAX: usize = 128 << 10;
/// Maximum entries of [`BuildImage::bases`].
pub const BUILD_BASES_MAX: usize = 64;

/// A request to build an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BuildImage {
    /// The digests of the uploaded chunks of the build context, an uncompressed tar archive. At most 16,384.
    pub chunks: Vec<String>,
    /// A further name for the image, such as `web:1.2`, without a registry. The path must have the name that a pull
    /// would give to it, or `web` for `web:latest`. Default: the name in the path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// Path of the Dockerfile within the context. Default: `Containerfile` or `Dockerfile`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile: Option<String>,
    /// Content of the Dockerfile, instead of `dockerfile`. At most 128 KiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dockerfile_inline: Option<String>,
    /// The images that the Dockerfile names, at most 64. The builder gets those that the tenant has from the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bases: Vec<String>,
    /// Values for `ARG` instructions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub args: BTreeMap<String, String>,
    /// Labels of the image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The stage to build. Default: the last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Build on a node of this platform, such as `linux/arm64`. Default: any node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// Extra host name entries for `RUN` instructions, such as `db:10.0.0.5`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Run every step, even if its result is cached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_cache: bool,
    /// Pull base images, even if they are cached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pull: bool,
    /// The project whose cache the build uses, up to 255 bytes. Default: the tag's repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The build's caps.
    #[serde(default)]
    pub limits: BuildLimits,
}

/// The caps of a build.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BuildLimits {
    /// CPU cap in thousandths of a core. Default: 2,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u32>,
    /// Memory cap. Default: 2 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Size of the cache volume, which holds all files of the build. Another size empties the cache. Default: its
    /// current size, or 10 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Time limit, from 1 s to 6 h. It applies separately to the wait for other builds. Default: 30 min.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

//! Operations on images, uploaded chunks and registry logins.

use super::content::{Binary, Download, Empty, Item, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{DEPLOY, OPERATOR_ONLY, USE, VIEW, VIEW_CLUSTER, allow, allow_scoped};
use crate::types;

operations! {
    tag: "images";

    /// List which of the given chunks are missing on this node. Those that are present have their expiry reset to one day.
    ListMissingChunks(tenant: &str) = POST "/v1/tenants/{tenant}/chunks" {
        id: "missing", tag: "chunks", permission: allow_scoped("send", "chunk", DEPLOY), options: [WriteOptions],
        request: Json<types::Chunks>, response: 200 Json<types::Chunks>,
    }

    /// Upload a chunk of at most 2 MiB under its blake3 digest.
    PutChunk(tenant: &str, digest: &str) = PUT "/v1/tenants/{tenant}/chunks/{digest}" {
        id: "put", tag: "chunks", permission: allow_scoped("send", "chunk", DEPLOY), options: [WriteOptions],
        request: Binary, response: 204 Empty = "The chunk was stored; it expires one day after its last use",
    }

    /// List a tenant's images, sorted by name.
    ListImages(tenant: &str) = GET "/v1/tenants/{tenant}/images" {
        id: "list", permission: allow_scoped("see", "image", VIEW), options: [ListOptions, ReadOptions],
        query: ListImagesQuery,
        request: Empty, response: 200 Page<types::Image>,
    }

    /// Get an image with its configuration, its origin and the nodes that have it.
    GetImage(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/images/{name}" {
        id: "inspect", permission: allow_scoped("see", "image", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::InspectedImage>,
    }

    /// Pack files from this node's host into an image. Operators only, since it reads host files.
    CreateImage(tenant: &str) = POST "/v1/tenants/{tenant}/images" {
        id: "create", permission: allow("create", "image", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::CreateImage>, response: 201 Json<types::Image>,
    }

    /// Pull an image from its registry and store it under this name.
    ///
    /// Only the responding node contacts the registry. Other nodes fetch the image from that node. An unchanged image is
    /// not pulled again. Credentials are used for this pull only. Without any, the tenant's stored login is used.
    PullImage(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/images/{name}/pull" {
        id: "pull", permission: allow_scoped("pull", "image", DEPLOY), options: [WriteOptions],
        request: Json<types::PullImage>, response: 202 Json<types::Operation>,
    }

    /// Check the registry for a newer version of an image. The result is in `update_available`.
    CheckImage(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/images/{name}/check" {
        id: "check", permission: allow("pull", "image", DEPLOY), options: [ReadOptions],
        request: Json<types::CheckImage>, response: 200 Json<types::Image>,
    }

    /// Create an image from a tar archive in OCI layout or `docker save` format, optionally compressed with gzip or zstd.
    ImportImage(tenant: &str) = POST "/v1/tenants/{tenant}/archives" {
        id: "import", permission: allow("import", "image", DEPLOY), options: [WriteOptions], query: ImportImageQuery,
        request: Binary = "The archive", response: 201 Json<types::Image>,
    }

    /// Create an image from an archive that was uploaded as chunks.
    ImportImageChunks(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/images/{name}/import" {
        id: "import", permission: allow("import", "image", DEPLOY), options: [WriteOptions],
        request: Json<types::Chunks>, response: 201 Json<types::Image>,
    }

    /// Export an image as a tar archive in OCI layout, which Docker, podman and skopeo can load.
    ExportImage(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/images/{name}/archive" {
        id: "export", permission: allow("export", "image", DEPLOY), options: [ReadOptions],
        request: Empty,
        response: 200 Download = "`application/x-tar`. An aborted response means that the archive is incomplete",
    }

    /// Copy an image to nodes before a machine needs it there.
    PrefetchImage(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/images/{name}/prefetch" {
        id: "prefetch", permission: allow("prefetch", "image", USE), options: [WriteOptions],
        request: Json<types::PrefetchImage>, response: 202 Json<types::Operation>,
    }

    /// Add the content of another image as this image's variant for that CPU architecture.
    AddImageVariant(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/images/{name}/variants" {
        id: "add_variant", permission: allow("import", "image", DEPLOY), options: [WriteOptions],
        request: Json<types::AddImageVariant>, response: 200 Json<types::Image>,
    }

    /// List the cluster's registry mirrors, sorted by registry.
    ListRegistryMirrors() = GET "/v1/registry-mirrors" {
        id: "list_mirrors", permission: allow("see", "mirror", VIEW_CLUSTER), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::RegistryMirror>,
    }

    /// Set the mirror of a registry, for the pulls and update checks of all tenants. Operators only.
    SetRegistryMirror(registry: &str) = PUT "/v1/registry-mirrors/{registry}" {
        id: "set_mirror", permission: allow("set", "mirror", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::SetRegistryMirror>, response: 200 Json<types::RegistryMirror>,
    }

    /// Delete the mirror of a registry. Operators only.
    DeleteRegistryMirror(registry: &str) = DELETE "/v1/registry-mirrors/{registry}" {
        id: "delete_mirror", permission: allow("delete", "mirror", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Get the address of the cluster's own registry.
    GetRegistry() = GET "/v1/registry" {
        id: "get_registry", permission: allow_scoped("see", "image", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::ClusterRegistry>,
    }

    /// Serve an OCI registry through the ingress, or change its address. Operators only.
    EnableRegistry() = PUT "/v1/registry" {
        id: "enable_registry", permission: allow("enable", "registry", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::EnableRegistry>, response: 200 Json<types::ClusterRegistry>,
    }

    /// Stop serving the cluster's registry. Its images stay. Operators only.
    DisableRegistry() = DELETE "/v1/registry" {
        id: "disable_registry", permission: allow("disable", "registry", OPERATOR_ONLY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Disabled",
    }

    /// Delete an image that no machine uses.
    DeleteImage(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/images/{name}" {
        id: "delete", permission: allow("delete", "image", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// Delete the images that no machine, running deployment or rollback version uses.
    PruneImages(tenant: &str) = POST "/v1/tenants/{tenant}/prune-images" {
        id: "prune", permission: allow("delete", "image", USE), options: [WriteOptions],
        request: Json<types::PruneImages>, response: 200 Json<types::PrunedImages>,
    }

    /// List a tenant's registry logins, sorted by registry. Passwords are not included.
    ListRegistryLogins(tenant: &str) = GET "/v1/tenants/{tenant}/registries" {
        id: "list_logins", permission: allow("see", "registry", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::StoredRegistryLogin>,
    }

    /// Store a registry login. The tenant's pulls use it unless they include credentials.
    SetRegistryLogin(tenant: &str, registry: &str) = PUT "/v1/tenants/{tenant}/registries/{registry}" {
        id: "set_login", permission: allow("set", "registry", USE), options: [WriteOptions],
        request: Json<types::SetRegistryLogin>, response: 204 Empty = "Stored",
    }

    /// Delete a stored registry login.
    DeleteRegistryLogin(tenant: &str, registry: &str) = DELETE "/v1/tenants/{tenant}/registries/{registry}" {
        id: "delete_login", permission: allow("delete", "registry", USE), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleted",
    }
}

parameters! {
    /// Parameters of [`ListImages`].
    pub struct ListImagesQuery {
        /// Filter by image name or registry reference, such as `nginx:1.27`
        Optional REFERENCE: &str = "reference";
    }

    /// Parameters of [`ImportImage`].
    pub struct ImportImageQuery {
        /// Name of the new image. Default: derived from its name in the archive
        Optional NAME: &str = "name";
        /// Image to import, if the archive contains several
        Optional IMAGE: &str = "image";
        /// Platform, such as `linux/arm64`. Default: the node's platform
        Optional PLATFORM: &str = "platform";
    }
}

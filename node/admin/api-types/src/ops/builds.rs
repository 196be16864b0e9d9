//! Operations on image builds.

use super::content::{Empty, Json};
use super::options::WriteOptions;
use super::permission::{DEPLOY, allow};
use crate::types;

operations! {
    tag: "images";

    /// Build an image from a Dockerfile and an uploaded context, and store it under this name.
    ///
    /// The tenant needs an operator's grant (`allow_builds`). Builds that share a cache run one at a time. From the
    /// phase `building` on, the build's log is that of the machine with the label `build=OPERATION_ID`. A failed build
    /// leaves the image unchanged. The operation fails if the responding node does.
    BuildImage(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/images/{name}/build" {
        id: "build", permission: allow("build", "image", DEPLOY), options: [WriteOptions],
        request: Json<types::BuildImage>, response: 202 Json<types::Operation>,
    }

    /// Start deleting the stopped builder of a finished build, which counts towards the tenant's quotas.
    ///
    /// The build's cache stays, and its log remains in the stored logs. Without this request, the builder is deleted by
    /// the next build with that cache, or after an hour.
    DeleteBuilder(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/builders/{name}" {
        id: "delete-builder", permission: allow("build", "image", DEPLOY), options: [WriteOptions],
        request: Empty, response: 204 Empty = "Deleting",
    }
}

//! Operations on image builds.

use super::content::Json;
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
}

//! Finds an image by its name in the cluster or by its registry reference.

use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::Image;
use smartnode_image_store::registry::Reference;
use smartnode_settings::error::Result;

use crate::session::Session;

/// Shortens a registry reference, for example to `nginx:1.27`.
pub(crate) fn short_reference(reference: &str) -> String {
    reference.parse::<Reference>().map_or_else(|_| reference.to_owned(), |reference| reference.short_name())
}

/// Finds the tenant's image with this name, or else the newest one with this registry reference.
pub(crate) async fn find(session: &mut Session, text: &str) -> Result<Option<Image>> {
    let call = ops::ListImages::at(session.tenant()).with(ops::ListImagesQuery::REFERENCE, text);
    let found = match session.client.call(call.clone()).await {
        Ok(found) if found.partial || !found.items.is_empty() => found,
        Err(failure) if failure.class != Class::NotFound => return Err(failure.into()),
        // The image or its tenant may have just been created, so retry with a linearizable read.
        _ => session.client.call(call.linearizable()).await?,
    };
    Ok(found.items.into_iter().max_by_key(|image| (image.name == text, image.created_ms)))
}

/// Returns an image's name. `text` is an image name or a registry reference.
pub(crate) async fn resolve_name(session: &mut Session, text: &str) -> Result<String> {
    let image = find(session, text).await?.ok_or_else(|| Failure::not_found("image", text))?;
    Ok(image.name)
}

//! Admin API handlers for images.
//!
//! Archives are streamed. The node never holds a whole one in memory or in a file.

use std::sync::{Arc, Weak};

use fabric::human;
use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{ImportImage, Query, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CheckImage, CreateImage, Image, InspectedImage, ItemResponse, List, parse_name};

use crate::service::ImageService;

const ARCHIVE_BYTES_MAX: u64 = 256 << 30;

pub(crate) fn routes(handle: &Weak<ImageService>) -> Vec<Route> {
    vec![
        bind_method(ops::ListImages, handle, ImageService::handle_list_images),
        bind_method(ops::CreateImage, handle, ImageService::handle_create_image),
        bind_method(ops::GetImage, handle, ImageService::handle_get_image),
        bind_method(ops::DeleteImage, handle, ImageService::handle_delete_image),
        bind_method(ops::CheckImage, handle, ImageService::handle_check_image),
        bind_method(ops::ExportImage, handle, ImageService::handle_export_image),
        bind_method(ops::ImportImage, handle, ImageService::handle_import_image),
    ]
}

impl ImageService {
    async fn handle_list_images(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        params: Params<ops::ListImages>,
        tenant: TenantPath,
    ) -> Result<Json<List<Image>>> {
        let tenant = api.authorize_tenant(&read.caller, &tenant)?;
        let reference = params.get::<String>(ops::ListImagesQuery::REFERENCE, "an image name")?;
        let page = self.list_images(&read, &tenant, &query, reference.as_deref()).await?;
        Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
    }

    async fn handle_create_image(
        self: Arc<Self>,
        write: Write,
        tenant: TenantPath,
        JsonBody(image): JsonBody<CreateImage>,
    ) -> Result<WithEtag<Image>> {
        require_operator(&write.caller)?;
        let tenant = parse_name("tenant", &tenant)?;
        let (name, paths) = image.validate()?;
        let packed = self.image_from_host(&write, &tenant, name, paths).await;
        let record = packed.map_err(|failure| with_node_name(failure, self.cluster.name()))?;
        Ok(WithEtag::created(write.dry_run, record.revision, record.into()))
    }

    async fn handle_get_image(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<WithEtag<ItemResponse<InspectedImage>>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "image", &path)?;
        let one = self.image(&read, &tenant, &name).await?;
        Ok(WithEtag::ok(one.item.image.revision, ItemResponse::from_one(one)))
    }

    async fn handle_delete_image(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, name) = api.authorize_resource(&write.caller, "image", &path)?;
        self.delete_image(&write, &tenant, &name).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn handle_check_image(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        JsonBody(check): JsonBody<CheckImage>,
    ) -> Result<Json<Image>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "image", &path)?;
        Ok(Json(self.check_image(&read, &tenant, &name, check.login).await?))
    }

    async fn handle_export_image(self: Arc<Self>, api: ApiState, read: Read, path: ResourcePath) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "image", &path)?;
        let slot = api.stream_slot(&read.caller)?;
        let archive = self.export_image(&read, &tenant, &name).await?;
        Ok(download("application/x-tar", archive, slot))
    }

    async fn handle_import_image(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::ImportImage>,
        tenant: TenantPath,
        body: Body,
    ) -> Result<WithEtag<Image>> {
        let tenant = api.authorize_tenant(&write.caller, &tenant)?;
        let name = params
            .get::<String>(ops::ImportImageQuery::NAME, "a name")?
            .map(|name| parse_name("name", &name))
            .transpose()?;
        let import = ImportImage {
            name,
            image: params.get(ops::ImportImageQuery::IMAGE, "an image name in the archive")?,
            platform: params.get(ops::ImportImageQuery::PLATFORM, "a platform")?,
        };
        let slot = api.stream_slot(&write.caller)?;
        let consume = |archive| slot.run_until_revoked(self.import_image(&write, &tenant, import, archive));
        let record = stream_body(body, ARCHIVE_BYTES_MAX, consume).await?;
        Ok(WithEtag::created(write.dry_run, record.revision, record.into()))
    }
}

/// Replaces "this host" with the node's name, since the client may run on a different host.
fn with_node_name(mut failure: Failure, node: &Name) -> Failure {
    let rewrite = |text: &str| {
        let host = format!("node {node}");
        text.replace(human::HINT_HOST_PLACEHOLDER, &host).replace(human::HOST_PLACEHOLDER, &host)
    };
    let refusal = &mut failure.refusal;
    (refusal.message, refusal.hint) = (rewrite(&refusal.message), refusal.hint.as_deref().map(rewrite));
    failure
}

#[cfg(test)]
mod tests {
    use fabric::Code;

    use super::*;

    #[test]
    fn missing_host_path_error_names_the_node() {
        let failure = Failure::new(Code::NotFound, "\"/srv/app\" does not exist on this host");
        let rewritten = with_node_name(
            failure.hint("specify absolute paths that exist on this node's host"),
            &"n2".parse().unwrap(),
        );
        assert_eq!(rewritten.refusal.message, "\"/srv/app\" does not exist on node n2");
        assert_eq!(rewritten.refusal.hint.as_deref(), Some("specify absolute paths that exist on node n2"));
    }
}

//! Admin API handler for image pulls, which must not replace the images of apps.

use std::sync::{Arc, Weak};

use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::PullImage;

use crate::deployer::Deployer;

pub(crate) fn routes(handle: &Weak<Deployer>) -> Vec<Route> {
    vec![bind_method(ops::PullImage, handle, Deployer::handle_pull_image)]
}

impl Deployer {
    async fn handle_pull_image(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(pull): JsonBody<PullImage>,
    ) -> Result<Accepted> {
        let (tenant, name) = api.authorize_resource(&write.caller, "image", &path)?;
        if !write.caller.services.is_empty() && self.belongs_to_apps(&write, &tenant, name.as_str()).await? {
            let message =
                format!("{} is limited to specific services and may not replace image {name}", write.caller.subject);
            return Err(Failure::denied(message).hint("choose another name: apps use this one"));
        }
        Ok(Accepted(self.images.pull_image(&write, &tenant, &name, pull).await?.into()))
    }

    /// Whether an image of this name would be an engine, or a version of an existing app.
    async fn belongs_to_apps(&self, write: &Write, tenant: &Name, image: &str) -> Result<bool> {
        let app = image.strip_prefix("app-").and_then(|rest| rest.rsplit_once('-')?.0.parse::<Name>().ok());
        let Some(app) = app else { return Ok(image.starts_with("engine-workerd-")) };
        let read = Read { caller: write.caller.clone(), linearizable: true };
        match self.services.service(&read, tenant, &app).await {
            Err(failure) if failure.class == Class::NotFound => Ok(false),
            service => Ok(service?.item.record.spec.machine.options.engine),
        }
    }
}

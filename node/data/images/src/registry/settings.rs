//! Admin API for enabling the registry.

use std::sync::{Arc, Weak};

use raft_store::command::{Command, SettingCommand};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::ops;
use smartnode_api_types::types::{ClusterRegistry, EnableRegistry, ItemResponse};

use crate::service::ImageService;

pub(crate) fn routes(handle: &Weak<ImageService>) -> [Route; 3] {
    [
        bind_method(ops::GetRegistry, handle, ImageService::get_registry),
        bind_method(ops::EnableRegistry, handle, ImageService::enable_registry),
        bind_method(ops::DisableRegistry, handle, ImageService::disable_registry),
    ]
}

impl ImageService {
    pub(super) fn registry_address(&self) -> Option<String> {
        self.cluster.ledger().read(|state| state.registry_address().map(str::to_owned))
    }

    async fn get_registry(self: Arc<Self>, read: Read) -> Result<Json<ItemResponse<ClusterRegistry>>> {
        // A worker's part of the ledger lacks the address.
        require_operator_or_tenant(&read.caller)?;
        self.requests.prepare_read(&read).await?;
        let registry = ClusterRegistry { address: self.registry_address() };
        Ok(Json(ItemResponse::from_one(self.requests.single_item(registry))))
    }

    async fn set_registry(&self, write: &Write, address: Option<String>) -> Result<()> {
        require_operator(&write.caller)?;
        self.requests.write(write, Command::Setting(Box::new(SettingCommand::Registry { address }))).await.map(drop)
    }

    async fn enable_registry(
        self: Arc<Self>,
        write: Write,
        JsonBody(request): JsonBody<EnableRegistry>,
    ) -> Result<Json<ClusterRegistry>> {
        let address = Some(request.address.to_ascii_lowercase());
        self.set_registry(&write, address.clone()).await?;
        Ok(Json(ClusterRegistry { address }))
    }

    async fn disable_registry(self: Arc<Self>, write: Write) -> Result<StatusCode> {
        self.set_registry(&write, None).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

//! The parts of the admin API for apps that start no deployment.

use std::sync::{Arc, Weak};

use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::ops::{self, AppWriteLoss, StagedAppSecrets};
use smartnode_api_types::types::{App, UpdateAppSecrets};

use crate::api::read_job;
use crate::app::staged;
use crate::deployer::Deployer;

pub(crate) fn routes(handle: &Weak<Deployer>) -> [Route; 2] {
    [
        bind_method(ops::GetStagedAppSecrets, handle, Deployer::get_staged_secrets),
        bind_method(ops::StageAppSecrets, handle, Deployer::stage_secrets),
    ]
}

impl Deployer {
    async fn get_staged_secrets(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<Json<StagedAppSecrets>> {
        let (tenant, name) = api.authorize_resource(&read.caller, "app", &path)?;
        let context = self.deploy_context(&read, &tenant).await?;
        let names = staged::versions(&read_job(&context), name.as_str()).await?.into_keys().collect();
        Ok(Json(StagedAppSecrets { names }))
    }

    async fn stage_secrets(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        BulkBody(request): BulkBody<UpdateAppSecrets>,
    ) -> Result<Json<StagedAppSecrets>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "app", &path)?;
        let context = self.deploy_context(&Read { caller: write.caller.clone(), linearizable: true }, &tenant).await?;
        self.requests.check_tenant(&tenant)?;
        let names = staged::update(&read_job(&context), name.as_str(), &request, write.dry_run).await?;
        Ok(Json(StagedAppSecrets { names }))
    }

    /// Adds the unacknowledged losses of the app's volume.
    pub(crate) fn with_lost_writes(&self, tenant: &Name, app: App) -> App {
        let lost_writes = self.cluster.ledger().read(|state| {
            let volume = state.volume_by_name(tenant, &app.volume.as_ref()?.parse().ok()?)?;
            let losses = volume.open_losses();
            Some(losses.map(|it| AppWriteLoss { synced_ms: it.synced_ms, until_ms: it.until_ms }).collect())
        });
        App { lost_writes: lost_writes.unwrap_or_default(), ..app }
    }
}

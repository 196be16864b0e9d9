//! Admin API for trimming a volume.

use std::sync::{Arc, Weak};

use fabric::human;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_cluster::IdempotentRequest;

use crate::manager::VolumeManager;
use crate::trim::{self, remote};

pub(super) fn routes(handle: &Weak<VolumeManager>) -> Vec<Route> {
    vec![bind_method(ops::TrimVolume, handle, VolumeManager::trim_volume)]
}

impl VolumeManager {
    async fn trim_volume(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "volume", &path)?;
        self.requests.throttle_write(&write.caller).await?;
        self.cluster.ledger().linearizable().await?;
        let found = self.cluster.ledger().read(|state| state.volume_by_name(tenant, name).cloned());
        let volume = found.ok_or_else(|| Failure::not_found("volume", name))?;
        let primary = self.cluster.ledger().read(|state| trim::check(state, &volume))?;
        let text = ["trim", tenant.as_str(), name.as_str()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &text));
        let (manager, id) = (self.clone(), volume.id);
        let subject = ("trim", Some(tenant), name.as_str());
        let view = self.requests.spawn_operation((&write, request), subject, move |progress| async move {
            let result = remote::run_on_primary(&manager, id, primary, &progress).await.map(|trimmed| {
                progress.add_note(format!("freed {}", human::bytes(trimmed.freed_bytes)));
                trimmed.warnings.into_iter().for_each(|warning| progress.add_note(format!("warning: {warning}")));
            });
            progress.finish(result);
        })?;
        Ok(Accepted(view.into()))
    }
}

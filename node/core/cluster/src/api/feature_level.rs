//! Admin API handlers that hold the feature level, and finalize an upgrade.

use std::sync::{Arc, Weak};

use fabric::Code;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::ops;

use crate::requests::Requests;

pub(super) fn routes(handle: &Weak<Requests>) -> Vec<Route> {
    vec![
        bind_method(ops::HoldFeatureLevel, handle, Requests::hold_level),
        bind_method(ops::ReleaseFeatureLevel, handle, Requests::release_level),
    ]
}

impl Requests {
    async fn hold_level(self: Arc<Self>, write: Write) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        let hold = self.cluster().ledger().read(|state| state.level_hold_command(true));
        self.write(&write, hold).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn release_level(self: Arc<Self>, write: Write) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        let cluster = self.cluster();
        let release = cluster.ledger().read(|state| state.level_hold_command(false));
        match self.write(&write, release).await {
            Err(failure) if failure.refusal.code != Code::NotFound => return Err(failure),
            _ => {}
        }
        if let Some(confirmation) = cluster.ledger().upgrade_confirmation(!cluster.has_settled()) {
            // The release has used the request's idempotency key, and repeating this command changes nothing.
            self.write(&Write { idempotency: None, ..write }, confirmation).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    }
}

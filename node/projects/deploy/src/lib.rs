//! Deploys projects and apps, builds images, and serves the API for them and for operations.
//!
//! Start at `api`, which turns a change into a deployment request. `project` and `app` plan and run its steps through
//! `client`, and see the node only through `context`. `executor` stores the request in the ledger and runs it.
//!
//! - A deployment calls the admin API on behalf of its caller. Permissions, quotas and validation therefore exist once,
//!   and a project can do nothing that its caller could not do manually.
//! - Any node can resume a deployment. Most steps compare desired and actual state. For the others, such as a restart,
//!   the ledger entry that makes the write also records the step.
//! - Folders and builds are not in the ledger. They are stored as `chunks` on two nodes, and a request lists their
//!   digests.

mod api;
mod app;
mod app_api;
mod archive_scan;
mod build;
mod builder_name;
mod cancel;
mod catalog;
mod chunks;
mod client;
mod context;
mod deployer;
mod encoding;
mod engines;
mod executor;
mod existing_service;
mod git_source;
mod image_use;
mod imports;
mod last_copy;
mod manual_changes;
mod monitor;
mod node_context;
mod operations;
mod output;
mod project;
mod request;
mod route_changes;
mod stored_view;

use std::sync::Arc;

use fabric::BoxFuture;

pub use api::routes;
pub use app::{COPY_FLAG as APP_COPY_FLAG, secret_name as app_secret_name};
pub use chunks::register;
pub use deployer::Deployer;
pub use imports::DeploymentHold;
pub use project::transfer::{ExportedVersion, ProjectNeeds, ProjectRename, RollbackNeeds, SecretMapping, base64_bytes};

#[doc(hidden)]
pub mod messages {
    pub use crate::chunks::{ChunkListV1, UploadedChunkV1};
}

impl Deployer {
    /// The background tasks, which end when the node stops.
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![
            Box::pin(executor::supervise(self.clone())),
            Box::pin(last_copy::maintain(self.clone())),
            Box::pin(build::expire(self.clone())),
            Box::pin(git_source::serve_sockets(self.clone())),
        ]
    }
}

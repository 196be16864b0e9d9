//! Manages images across the cluster: pulls and imports them, replicates them, and serves them to peers.
//!
//! The ledger maps image names to digests. The content is in each node's image store, which `smartnode-image-store`
//! implements. Start reading at [`ImageService::ensure_image`]; `replication` decides which nodes keep a copy.
//! `registry` serves images to OCI clients, and receives their pushes.

mod api;
mod backfill;
mod distribution;
mod folders;
mod handlers;
mod imports;
mod last_copy;
mod logins;
mod mirrors;
mod pruning;
mod references;
mod registry;
mod registry_state;
mod replication;
mod reserved;
mod retention;
mod service;
mod serving;
mod sites;
mod variants;

use std::sync::{Arc, Weak};

use fabric::{BoxFuture, RpcRouter, StreamRouter};
use smartnode_api::handler::Route;
use smartnode_cluster::{IMAGE_REFS_RPC, IMAGE_STREAM, Starting};

pub use self::api::parse_reference;
pub use self::imports::PreviousBuild;
pub use self::references::{active_images, filter_referenced, image_reference, referenced_images, used_images};
pub use self::reserved::check_may_write;
pub use self::service::{DeployedImages, ImageService};
pub use self::variants::elf_architecture;

#[doc(hidden)]
pub mod messages {
    pub use crate::logins::RegistryPasswordV1;
}

/// The admin API routes that this package serves.
pub fn routes(handle: &Weak<ImageService>) -> Vec<Route> {
    [api::routes(handle), handlers::routes(handle)].concat()
}

/// Registers the RPC and stream handlers for images.
pub fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<ImageService>) {
    distribution::register(router, streams, starting);
    streams.on_with(registry::REGISTRY_STREAM, starting, registry::serve_forwarded);
    router.on_with(IMAGE_REFS_RPC, starting, |handle, _, body| references::serve_image_refs(handle, body));
    router.on_with(logins::REGISTRY_PASSWORD_RPC, starting, logins::serve_password);
    streams.on_with(IMAGE_STREAM, starting, serving::serve_image);
}

impl ImageService {
    /// The background tasks, which run until shutdown.
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        let mut tasks: Vec<BoxFuture<()>> = vec![
            Box::pin(replication::run(self.clone())),
            Box::pin(pruning::run(self.clone())),
            Box::pin(registry::run(self.clone())),
        ];
        if self.architecture().is_some() {
            tasks.push(Box::pin(backfill::run(self.clone())));
        }
        tasks
    }
}

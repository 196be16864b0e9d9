//! The migrator's background tasks and peer request handlers.

use std::sync::Arc;

use fabric::{BoxFuture, RpcRouter, StreamRouter};
use smartnode_cluster::{LAYER_STREAM, MEMORY_STREAM, MOVE_STREAM, Starting};

use crate::migrator::Migrator;
use crate::{balancing, budget_driver, destination, driver, incoming, live_incoming, lost_evictions};

impl Migrator {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![
            Box::pin(balancing::run(self.clone())),
            Box::pin(driver::reservation_cleanup_loop(self.clone())),
            Box::pin(lost_evictions::run(self.clone())),
        ]
    }
}

pub fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<Migrator>) {
    destination::register(router, starting);
    router.on_with(budget_driver::ADVANCE_EVICTION, starting, budget_driver::serve);
    streams.on_with(LAYER_STREAM, starting, incoming::serve);
    streams.on_with(MEMORY_STREAM, starting, live_incoming::serve);
    streams.on_with(MOVE_STREAM, starting, driver::serve);
}

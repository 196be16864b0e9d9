//! The migrator's background tasks and peer request handlers.

use std::sync::Arc;

use fabric::{BoxFuture, RpcRouter, StreamRouter};
use smartnode_cluster::{LAYER_STREAM, MEMORY_STREAM, MOVE_STREAM, Starting};

use crate::migrator::Migrator;
use crate::{balancing, budget_driver, destination, driver, incoming, live_incoming};

impl Migrator {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![Box::pin(balancing::run(self.clone())), Box::pin(driver::reservation_cleanup_loop(self.clone()))]
    }
}

pub fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<Migrator>) {
    destination::register(router, starting);
    let handle = starting.clone();
    router.on(budget_driver::ADVANCE_EVICTION, move |peer, body| budget_driver::serve(handle.clone(), peer, body));
    let handle = starting.clone();
    streams.on(LAYER_STREAM, move |request| incoming::serve(handle.clone(), request));
    let handle = starting.clone();
    streams.on(MEMORY_STREAM, move |request| live_incoming::serve(handle.clone(), request));
    let handle = starting.clone();
    streams.on(MOVE_STREAM, move |request| driver::serve(handle.clone(), request));
}

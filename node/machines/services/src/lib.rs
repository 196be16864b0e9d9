//! Keeps services and jobs at their desired number and version of machines.
//!
//! Start at `decide`, which is pure and covers replicas, rolling updates and jobs. `scaling` is the autoscaler, and
//! `driver` gathers the inputs of both. `api` serves the admin API, and `service_api` the API inside machines.
//!
//! Only services behind the ingress can scale to zero: the ingress counts requests and holds one until a machine has
//! started, whereas connections to published ports and within networks would be refused.

mod agenda;
mod api;
mod decide;
mod driver;
mod following;
mod handle;
mod handlers;
mod metric;
mod scaling;
mod service_api;

use std::sync::Arc;

use fabric::{BoxFuture, RpcRouter, StreamRouter};
use smartnode_cluster::Starting;

pub use self::handle::{RequestRates, ServiceController, ServiceControllerParts};
pub use self::handlers::routes;

/// Serves the service API connections that other nodes forward.
pub fn register(_router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<ServiceController>) {
    streams.on_with(service_api::SERVICE_API, starting, service_api::serve_forwarded);
}

impl ServiceController {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![
            Box::pin(driver::run(self.clone())),
            Box::pin(service_api::run(self.clone())),
            Box::pin(following::run(self.clone())),
        ]
    }
}

//! The package's RPC handlers.

use fabric::{RpcRouter, StreamRouter};
use smartnode_cluster::Starting;

use crate::handle::Ingress;
use crate::{auth, rates, scale_from_zero};

/// Registers the RPCs that other ingress nodes call.
pub fn register(router: &mut RpcRouter, _streams: &mut StreamRouter, starting: &Starting<Ingress>) {
    auth::register(router, starting);
    rates::register(router, starting);
    scale_from_zero::register(router, starting);
}

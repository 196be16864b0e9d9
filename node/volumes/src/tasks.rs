//! The background tasks of the volume manager.

use std::sync::Arc;

use fabric::BoxFuture;

use crate::manager::VolumeManager;
use crate::{backup, colocate, controller, copier, damage, evacuation, failover, stranded};

impl VolumeManager {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![Box::pin(run(self.clone()))]
    }
}

/// Runs all volume tasks until shutdown.
async fn run(manager: Arc<VolumeManager>) {
    let work = async {
        tokio::join!(
            damage::run(&manager),
            failover::run(&manager),
            copier::run(manager.clone()),
            controller::run(manager.clone()),
            backup::run(&manager),
            stranded::run(&manager),
            colocate::run(&manager),
            evacuation::run(&manager)
        )
    };
    tokio::select! {
        biased;
        () = manager.cluster.shutdown().cancelled() => {}
        _ = work => {}
    }
}

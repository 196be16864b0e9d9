//! The background tasks of the volume manager.

use std::sync::Arc;

use fabric::{BoxFuture, VolumeId};

use crate::activity::throttles;
use crate::manager::VolumeManager;
use crate::{
    backup, colocate, controller, copier, damage, evacuation, failover, growth, snapshot_schedule, stranded,
    synchronous, trim,
};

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
    // More branches in `work` would change its polling order, and with that the simulator's recorded scenarios.
    let maintenance = async {
        let measuring = async {
            if manager.store.image_path(VolumeId::default()).is_some() {
                tokio::join!(
                    growth::run(&manager),
                    trim::regular::run(&manager),
                    throttles::run(&manager),
                    synchronous::run(&manager),
                    failover::dropped::run(&manager)
                );
            }
        };
        tokio::join!(snapshot_schedule::run(&manager), measuring);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = manager.cluster.shutdown().cancelled() => {}
        _ = work => {}
        () = maintenance => {}
    }
    synchronous::stop_idle_servers(&manager).await;
}

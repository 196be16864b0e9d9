//! Background work: replica synchronization, machine sockets and cleanup.

use std::sync::Arc;
use std::time::Duration;

use fabric::rpc::BoxFuture;

use crate::service::KvService;
use crate::sockets;

/// Stores of deleted tenants are removed this often.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);

impl KvService {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![Box::pin(run(self.clone()))]
    }
}

/// Runs the tasks of the stores until the node stops.
async fn run(service: Arc<KvService>) {
    let work = async { tokio::join!(service.replica.run(), sockets::run(service.clone()), remove_orphans(&service)) };
    tokio::select! {
        biased;
        () = service.cluster.shutdown().cancelled() => {}
        _ = work => {}
    }
}

/// Removes the stores of deleted tenants, after a linearizable read of the ledger.
async fn remove_orphans(service: &KvService) {
    loop {
        tokio::time::sleep(CLEANUP_INTERVAL).await;
        if service.replica.has_orphans() && service.cluster.ledger().linearizable().await.is_ok() {
            service.replica.remove_orphans();
        }
    }
}

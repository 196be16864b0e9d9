//! Background work: replica synchronization, machine sockets and cleanup.

use std::sync::Arc;
use std::time::Duration;

use fabric::BoxFuture;
use fabric::model::Role;
use smartnode_cluster::poll_delay;

use crate::service::KvService;
use crate::sockets;

/// Stores of deleted tenants are removed this often.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval for noticing new and returned replicas.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(2);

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
        () = sync_new_peers(&service), if service.cluster.role() == Role::Voter => {}
    }
}

/// Syncs as soon as a node replaces a lost replica, or returns.
async fn sync_new_peers(service: &KvService) {
    let (cluster, mut known) = (&service.cluster, Vec::new());
    loop {
        poll_delay(cluster, PEER_POLL_INTERVAL).await;
        if !cluster.ledger().is_in_raft_group() && !service.replica.is_created() {
            known.clear();
            continue;
        }
        let peers = service.replica.live_peers();
        let has_new_peer = peers.iter().any(|peer| !known.contains(peer));
        if has_new_peer
            && service.replica.is_created()
            && let Err(refusal) = service.replica.start_sync()
        {
            tracing::debug!(%refusal, "failed to sync the key-value stores");
        }
        known = peers;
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

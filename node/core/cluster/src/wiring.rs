//! This package's RPC handlers and background tasks.

use std::net::SocketAddr;
use std::sync::Arc;

use fabric::model::Role;
use fabric::{BoxFuture, RpcRouter, StreamRouter};
use smartnode_settings::cluster_file::ClusterFile;

use crate::address::tracking;
use crate::cluster::Cluster;
use crate::host::Host;
use crate::identity::Identity;
use crate::merge_store::MERGE_STORE_RPC;
use crate::requests::{Requests, relay};
use crate::rpc::{ISSUE_RPC, REVOKE_RPC, TOMBSTONES_RPC, require_voter};
use crate::starting::{Starting, require_started};
use crate::{
    admission, ca_rotation, cert_renewal, clock, clone_detection, cold_start, confirmation, handover, nat_anchors,
    operations, peers, tombstone_sync,
};

/// `member` is set before `cluster` in the migration mode. Its handlers must not depend on any other component.
pub fn register(
    router: &mut RpcRouter,
    streams: &mut StreamRouter,
    cluster: &Starting<Cluster>,
    member: &Starting<Cluster>,
    identity: &Starting<Identity>,
    requests: &Starting<Requests>,
) {
    ca_rotation::register(router, identity);
    cold_start::register(router, cluster);
    router.on_with(confirmation::CONFIRM_APPLIED, cluster, confirmation::serve);
    handover::register(router, streams, cluster);
    operations::listing::register(router, requests);
    operations::remote::register(router, requests);
    relay::register(router, streams, requests);
    let handle = member.clone();
    router.on(TOMBSTONES_RPC, move |_, _| admission::serve_tombstones(handle.clone()));
    for (kind, issuer) in [(ISSUE_RPC, admission::Issuer::Oldest), (admission::ISSUE_NEWEST, admission::Issuer::Newest)]
    {
        let handle = member.clone();
        router.on(kind, move |_, body| admission::serve_issue(handle.clone(), issuer, body));
    }
    let handle = cluster.clone();
    router.on(REVOKE_RPC, move |peer, body| admission::serve_revoke(handle.clone(), peer, body));
    let handle = cluster.clone();
    router.on(clock::CLOCK, move |_, _| clock::serve(handle.clone()));
    let handle = cluster.clone();
    router.on(MERGE_STORE_RPC, move |peer, body| {
        let store = require_voter(peer).and_then(|()| require_started(&handle)).map(|it| it.merge_store().clone());
        async move { store?.serve(peer.id, body).await }
    });
}

/// The part of [`tasks`] that runs in the migration mode: it keeps this node connected to its peers.
pub fn connection_tasks(identity: &Arc<Identity>, host: Arc<dyn Host>, file: ClusterFile) -> Vec<BoxFuture<()>> {
    let cluster = &identity.cluster;
    vec![
        Box::pin(tombstone_sync::sync_tombstones(identity.clone())),
        Box::pin(cert_renewal::renew_certificate(identity.clone())),
        Box::pin(peers::persist_peers(cluster.clone(), cluster.seams().disk.clone(), file)),
        Box::pin(nat_anchors::run(cluster.clone(), host)),
        Box::pin(tracking::track_peers(cluster.clone())),
    ]
}

/// Builds this package's background tasks. `dynamic_listen` is the listen address, and is set only if the advertised
/// address should follow changes to the host's IP address.
pub fn tasks(
    identity: &Arc<Identity>,
    host: Arc<dyn Host>,
    file: ClusterFile,
    dynamic_listen: Option<SocketAddr>,
) -> Vec<BoxFuture<()>> {
    let cluster = &identity.cluster;
    let seams = cluster.seams();
    let mut tasks: Vec<BoxFuture<()>> = vec![
        Box::pin(cold_start::run(cluster.clone())),
        Box::pin(tombstone_sync::sync_tombstones(identity.clone())),
        Box::pin(cert_renewal::renew_certificate(identity.clone())),
        Box::pin(ca_rotation::run(cluster.clone())),
        Box::pin(peers::persist_peers(cluster.clone(), seams.disk.clone(), file)),
        Box::pin(nat_anchors::run(cluster.clone(), host)),
    ];
    if cluster.role() == Role::Voter {
        tasks.extend(cluster.merge_store().tasks());
    }
    // Simulated hosts are never cloned and keep their addresses.
    if seams.disk.instance_id().is_some() {
        tasks.push(Box::pin(clone_detection::detector::watch(cluster.clone())));
        tasks.push(Box::pin(tracking::track_peers(cluster.clone())));
    }
    if let Some(listen) = dynamic_listen {
        tasks.push(Box::pin(tracking::track_host(cluster.clone(), seams.udp.clone(), listen)));
    }
    tasks
}

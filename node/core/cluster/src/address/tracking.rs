//! Tracks changes to this node's address and its peers' addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::Udp;

use super::{route_sources, select_address};
use crate::cluster::{Cluster, sleep_or_shutdown};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Tracks the host's address until shutdown.
pub(crate) async fn track_host(cluster: Cluster, udp: Arc<dyn Udp>, listen: SocketAddr) {
    while sleep_or_shutdown(&cluster, POLL_INTERVAL).await {
        let members = cluster.membership().members().borrow().clone();
        let peers = members.values().map(|member| member.address);
        let before = cluster.advertise().current();
        let address = select_address(before.ip(), listen, &route_sources(&*udp, listen, peers));
        if address != before {
            tracing::info!(%before, now = %address, "host address changed");
            cluster.advertise().address.send_replace(address);
            cluster.transport().close_inbound();
            cluster.membership().set_address(address).await;
        }
    }
}

/// Passes peers' address changes to the transport until shutdown.
pub(crate) async fn track_peers(cluster: Cluster) {
    let (mut members, mut addresses) = (cluster.membership().members(), BTreeMap::new());
    loop {
        let current = members.borrow_and_update().clone();
        for (node, member) in current.iter().filter(|(_, member)| member.is_active()) {
            if addresses.insert(*node, member.address).is_some_and(|before| before != member.address) {
                cluster.transport().relocate(*node, member.address);
            }
        }
        addresses.retain(|node, _| current.contains_key(node));
        let Some(Ok(())) = cluster.unless_shutdown(members.changed()).await else { return };
    }
}

//! Renews this node's certificate.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;

use crate::admission::{self, Issuer};
use crate::cluster::sleep_or_shutdown;
use crate::identity::Identity;
use crate::rpc::IssueResponseV1;

/// Interval between expiry checks, and between retries of a failed renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Renews this node's certificate when a third of its validity remains.
pub(crate) async fn renew_certificate(identity: Arc<Identity>) {
    let cluster = &identity.cluster;
    loop {
        let (current, now) = (identity.credentials().clone(), cluster.clock().wall());
        if current.renewal_due(now) {
            renew(&identity).await;
        }
        if current.next.is_some_and(|next| next.renewal_due(now)) {
            renew_next(&identity).await;
        }
        if !sleep_or_shutdown(cluster, CHECK_INTERVAL).await {
            return;
        }
    }
}

async fn renew(identity: &Identity) {
    let cluster = &identity.cluster;
    let others: BTreeSet<NodeId> =
        cluster.ledger().status().voters.into_iter().chain(cluster.membership().active().into_keys()).collect();
    for node in others.into_iter().filter(|node| *node != cluster.me()) {
        let Ok(response) = cluster.transport().renew(node, RENEWAL_TIMEOUT).await else { continue };
        if install_renewed(identity, IssueResponseV1 { certificate: response.certificate, ca: response.ca }) {
            return;
        }
    }
    // A cluster's only voter has to sign its own certificate.
    let own = cluster.ledger().read(|state| state.nodes.get(&cluster.me()).cloned());
    let signed = own.and_then(|own| admission::sign_locally(cluster, &own, Issuer::Oldest));
    if !signed.is_some_and(|signed| install_renewed(identity, signed)) {
        tracing::warn!("failed to renew the node certificate through any peer");
    }
}

/// During a CA rotation, renews this node's second certificate, which is issued by the new CA. A rotation may last
/// longer than a certificate's validity.
async fn renew_next(identity: &Identity) {
    let cluster = &identity.cluster;
    let Some(own) = cluster.ledger().read(|state| state.nodes.get(&cluster.me()).cloned()) else { return };
    match admission::issue_certificate(cluster, &own, Issuer::Newest).await {
        Ok(issued) => _ = install_renewed(identity, issued),
        Err(error) => tracing::warn!(%error, "failed to get a node certificate from the new CA"),
    }
}

fn install_renewed(identity: &Identity, issued: IssueResponseV1) -> bool {
    let renewed = identity.renew(issued);
    match &renewed {
        Ok(true) => tracing::info!("renewed the node certificate"),
        Ok(false) => {}
        Err(error) => tracing::warn!(%error, "failed to install the renewed certificate"),
    }
    renewed.unwrap_or(false)
}

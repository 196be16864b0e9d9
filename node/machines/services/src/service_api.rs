//! The API that services use to manage themselves, served on their networks' gateway addresses.
//!
//! Service tokens are derived from the CA key. A node without that key forwards the connection to one that has it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::{Code, ConnectionClass, RpcKind, Stream, StreamRequest};
use netvirt::proxy::{self, ProxyTimeouts};
use smartnode_api_types::backend::TokenResolver;
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{CACHE_AGE_MAX, Cluster, Starting, accept_or_refuse, require_started};
use smartnode_network::GuestConnection;
use smartnode_secrets::{require_ca_key, verify_service_token};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use crate::handle::ServiceController;

/// An API connection from a machine, forwarded to another node. The header is the tenant that owns the network.
pub(crate) const SERVICE_API: RpcKind = 367;
/// Timeout for opening the forwarded stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a connection from one of `tenant`'s networks.
async fn serve<S>(controller: &Arc<ServiceController>, tenant: Vec<u8>, stream: S)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let node = controller.clone();
    let Some(api) = controller.api.get().and_then(Weak::upgrade) else { return };
    let authenticate: TokenResolver = Box::new(move |token| {
        if !node.tenancy.can_verify_tokens() {
            return Err(Failure::new(Code::NoLeader, "failed to verify the token: this node cannot reach the leader"));
        }
        let is_own_network = token.split('.').next().is_some_and(|prefix| prefix.as_bytes() == tenant);
        Ok(node.cluster.ledger().read(|state| verify_service_token(state, if is_own_network { token } else { "" }))?)
    });
    api.serve_machine(authenticate, Box::new(stream)).await;
}

/// A stream to a voter, since voters have the CA's key. None if no voter can be reached.
async fn open_to_voter(cluster: &Cluster, tenant: &str) -> Option<Stream> {
    let alive = cluster.membership().active();
    let mut voters = cluster.ledger().status().voters;
    voters.retain(|voter| *voter != cluster.me());
    voters.sort_by_key(|voter| !alive.contains_key(voter));
    for voter in voters {
        let opened = cluster
            .transport()
            .open_stream(voter, ConnectionClass::Session, SERVICE_API, tenant.into(), OPEN_TIMEOUT)
            .await;
        if let Ok(stream) = opened {
            return Some(stream);
        }
    }
    None
}

async fn handle_connection(controller: Arc<ServiceController>, guest: GuestConnection) {
    // Hold the permit, so that the connection counts against its network's limit until it closes.
    let (stream, _permit) = (guest.stream, guest.permit);
    // Serve locally only if the ledger state is recent. A node outside the Raft group may have a stale copy that still
    // accepts a revoked token.
    let is_current = controller.cluster.ledger().state_age().is_some_and(|age| age <= CACHE_AGE_MAX);
    let serves_here = is_current && require_ca_key(&controller.cluster).is_ok();
    let forwarded = if serves_here { None } else { open_to_voter(&controller.cluster, &guest.tenant).await };
    match forwarded {
        // Errors are expected: either end may close the connection at any time.
        Some(remote) => drop(proxy::copy_bidirectional(stream, remote, ProxyTimeouts::DEFAULT).await),
        None => serve(&controller, guest.tenant.into(), stream).await,
    }
}

/// Serves API connections from local machines. Returns when the node stops.
pub(crate) async fn run(controller: Arc<ServiceController>) {
    let Some(mut incoming) = controller.network.take_guest_connections() else { return };
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = controller.cluster.shutdown().cancelled() => return,
            Some(_) = tasks.join_next() => {}
            next = incoming.recv() => match next {
                Some(guest) => drop(tasks.spawn(handle_connection(controller.clone(), guest))),
                None => return,
            },
        }
    }
}

/// Serves [`SERVICE_API`].
pub(crate) async fn serve_forwarded(starting: Starting<ServiceController>, request: StreamRequest) {
    let checked =
        require_started(&starting).and_then(|controller| require_ca_key(&controller.cluster).map(|()| controller));
    let tenant = request.header.to_vec();
    if let Some((stream, controller)) = accept_or_refuse(request, checked).await {
        serve(&controller, tenant, stream).await;
    }
}

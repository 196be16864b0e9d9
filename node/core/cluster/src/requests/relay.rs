//! Carries the admin port's connections and requests from a worker, or a node outside Raft, to a voter.
//!
//! If no voter accepts the stream, the node serves the request itself, as far as it can.

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{AccessRoleV1, Name, Role};
use fabric::{
    Code, ConnectionClass, NodeId, Peer, Refusal, RpcKind, RpcRouter, StreamRequest, StreamRouter, TokenId, records,
    wire,
};
use raft_store::ledger::LedgerRole;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api::{PeerApi, Relay};
use smartnode_api_types::backend::{Caller, Duplex, Rights};
use smartnode_api_types::failure::Failure;
use tokio::time::{Instant, timeout};

use super::reads::{CACHE_AGE_MAX, REFRESH_TIMEOUT};
use super::{Requests, followers};
use crate::rpc::{decode_message, require_voter};
use crate::starting::{Starting, require_started};
use crate::streams::accept_or_refuse;

/// A client's unopened TLS connection to a worker's admin port. The header is a [`PassedConnectionV1`].
const PASSED_ADMIN_STREAM: RpcKind = 1122;
/// An admin API request in plain HTTP. The header is a [`ForwardedRequestV1`].
const FORWARDED_ADMIN_STREAM: RpcKind = 1123;
/// Asks for a voter's published admin URL. The request is empty, and the response is the URL as text, or empty.
const PUBLISHED_ADMIN_URL: RpcKind = 1125;

/// Also applies if no voter has a URL, so that anonymous clients of a worker cannot multiply its requests.
const URL_CACHE_TTL: Duration = Duration::from_secs(5);

/// Timeout for opening a stream to one voter.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for trying all voters. Shorter than a client's timeout for its TLS handshake.
const OPEN_ANY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long either side of a forwarded request waits for the ledger entries that the other has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// A node whose ledger state is older reports to remote probes that it is not ready. Longer than an election.
const SERVING_AGE_MAX: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct CachedUrl {
    url: Option<String>,
    fetched_at: Instant,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct PassedConnectionV1 {
    pub client_ip: IpAddr,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ForwardedCallerV1 {
    pub subject: String,
    /// `None` for cluster-wide rights.
    pub tenant: Option<Name>,
    pub role: AccessRoleV1,
    pub services: Vec<Name>,
    pub token: Option<TokenId>,
    pub client_ip: Option<IpAddr>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ForwardedRequestV1 {
    /// `None` for a login.
    pub caller: Option<ForwardedCallerV1>,
    pub client_ip: Option<IpAddr>,
    /// The last ledger entry that the client may have seen on the forwarding node.
    pub index: u64,
}

records!(PassedConnectionV1 = (1107, 1), ForwardedRequestV1 = (1108, 1));

impl ForwardedCallerV1 {
    /// `None` for a caller whose rights are tied to this node, or whose connection a worker has passed.
    fn from_caller(caller: &Caller) -> Option<Self> {
        let Caller { subject, rights, role, services, token, client_ip, is_ip_unverified, session: _, fence } =
            caller.clone();
        let tenant = match rights {
            Rights::Operator => None,
            Rights::Tenant(tenant) => Some(tenant),
            Rights::Node(_) => return None,
        };
        (fence.is_none() && !is_ip_unverified).then_some(ForwardedCallerV1 {
            subject,
            tenant,
            role,
            services,
            token,
            client_ip,
        })
    }

    fn into_caller(self) -> Caller {
        let ForwardedCallerV1 { subject, tenant, role, services, token, client_ip } = self;
        let rights = tenant.map_or(Rights::Operator, Rights::Tenant);
        Caller { role, services, token, client_ip, ..Caller::new(subject, rights) }
    }
}

/// The order in which `me` tries the voters. It is stable, because a console session exists on one voter only, and
/// differs between nodes, to spread the load.
fn voter_order(me: NodeId, mut voters: Vec<NodeId>) -> Vec<NodeId> {
    voters.retain(|voter| *voter != me);
    voters.sort();
    let first = usize::from(me.0[0]) % voters.len().max(1);
    voters.rotate_left(first);
    voters
}

impl Requests {
    fn has_keys(&self) -> bool {
        let ledger = self.cluster.ledger();
        ledger.raft_role() != LedgerRole::Spare
            && ledger.read(|state| state.cas.values().any(|ca| ca.key_pkcs8.is_some()))
    }

    fn live_voters(&self) -> Vec<NodeId> {
        let mut voters = voter_order(self.cluster.me(), self.cluster.ledger().status().voters);
        let alive = self.cluster.membership().active();
        voters.retain(|voter| alive.contains_key(voter));
        voters
    }

    async fn fetch_published_url(&self) -> Option<String> {
        for voter in self.live_voters() {
            let response = self.cluster.call(voter, PUBLISHED_ADMIN_URL, Vec::new(), OPEN_TIMEOUT).await;
            let url = response.ok().and_then(|bytes| String::from_utf8(bytes).ok());
            if let Some(url) = url.filter(|url| url.starts_with("https://")) {
                return Some(url);
            }
        }
        None
    }

    pub(super) async fn open_to_voter(&self, kind: RpcKind, header: Vec<u8>) -> Option<Duplex> {
        let (cluster, voters) = (&self.cluster, self.live_voters());
        let open = async {
            for voter in voters {
                match cluster.open_stream(voter, ConnectionClass::Session, kind, header.clone(), OPEN_TIMEOUT).await {
                    Ok(stream) => return Some(Box::new(stream) as Duplex),
                    Err(error) => tracing::debug!(%error, "failed to relay an admin request to a voter"),
                }
            }
            None
        };
        timeout(OPEN_ANY_TIMEOUT, open).await.ok().flatten()
    }

    /// This node's admin port, if it can serve the clients of other nodes.
    pub(super) fn peer_api(&self) -> Result<Arc<dyn PeerApi>, Refusal> {
        let api = self.admin_port.get().and_then(Weak::upgrade).filter(|_| !self.is_worker() && self.has_keys());
        api.ok_or_else(|| Refusal::new(Code::NotReady, "this node does not serve the clients of other nodes"))
    }
}

#[async_trait]
impl Relay for Requests {
    fn attach(&self, api: Weak<dyn PeerApi>) {
        let _ = self.admin_port.set(api);
    }

    fn is_worker(&self) -> bool {
        self.cluster.role() != Role::Voter
    }

    async fn check_serving(&self) -> Result<(), Failure> {
        let not_ready = |message: &str| {
            Err(Failure::new(Code::NotReady, message).hint("to check only this node's daemon, use /readyz?local=true"))
        };
        if self.is_worker() {
            return not_ready("this node is a worker or witness and does not accept API tokens on this connection");
        }
        let ledger = self.cluster.ledger();
        let _ = timeout(REFRESH_TIMEOUT, ledger.refresh(CACHE_AGE_MAX)).await;
        match ledger.state_age() {
            Some(age) if age <= SERVING_AGE_MAX => Ok(()),
            _ => not_ready("this node has no contact with the leader"),
        }
    }

    async fn published_url(&self) -> Option<String> {
        let mut cache = self.published_url.lock().await;
        if let Some(cached) = cache.as_ref().filter(|cached| cached.fetched_at.elapsed() < URL_CACHE_TTL) {
            return cached.url.clone();
        }
        // Stored first, so that a client that disconnects during the request does not cause another one.
        let url = cache.take().and_then(|cached| cached.url);
        *cache = Some(CachedUrl { url, fetched_at: Instant::now() });
        let url = timeout(OPEN_ANY_TIMEOUT, self.fetch_published_url()).await.ok().flatten();
        *cache = Some(CachedUrl { url: url.clone(), fetched_at: Instant::now() });
        url
    }

    async fn open_passed(&self, client_ip: IpAddr) -> Option<Duplex> {
        self.open_to_voter(PASSED_ADMIN_STREAM, wire::encode(&PassedConnectionV1 { client_ip })).await
    }

    async fn open_forwarded(&self, caller: Option<&Caller>, client_ip: Option<IpAddr>) -> Option<Duplex> {
        if self.is_worker() || self.has_keys() {
            return None;
        }
        let caller = match caller {
            Some(caller) => Some(ForwardedCallerV1::from_caller(caller)?),
            None => None,
        };
        let index = self.cluster.ledger().read_at(|index, _| index);
        self.open_to_voter(FORWARDED_ADMIN_STREAM, wire::encode(&ForwardedRequestV1 { caller, client_ip, index })).await
    }

    async fn catch_up(&self) {
        let _ = timeout(CATCH_UP_TIMEOUT, self.cluster.ledger().linearizable()).await;
    }
}

pub(crate) fn register(router: &mut RpcRouter, streams: &mut StreamRouter, starting: &Starting<Requests>) {
    router.on_with(PUBLISHED_ADMIN_URL, starting, serve_published_url);
    streams.on_with(PASSED_ADMIN_STREAM, starting, serve_passed);
    streams.on_with(FORWARDED_ADMIN_STREAM, starting, serve_forwarded);
    streams.on_with(followers::FOLLOWER_ADMIN_STREAM, starting, followers::serve);
}

async fn serve_published_url(starting: Starting<Requests>, _: Peer, _: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    Ok(require_started(&starting)?.peer_api()?.published_url().unwrap_or_default().into_bytes())
}

/// Serves any member, since the client authenticates itself inside the connection. A voter that listens only on
/// loopback refuses, so that a worker cannot expose its API.
async fn serve_passed(starting: Starting<Requests>, request: StreamRequest) {
    let worker = request.peer.id;
    let prepared = require_started(&starting).and_then(|requests| {
        let api = requests.peer_api()?;
        if !api.accepts_remote_clients() {
            return Err(Refusal::new(Code::Denied, "this node's admin port accepts only local clients"));
        }
        Ok((api, decode_message::<PassedConnectionV1>(&request.header)?))
    });
    if let Some((stream, (api, header))) = accept_or_refuse(request, prepared).await {
        api.serve_passed(worker, header.client_ip, Box::new(stream)).await;
    }
}

/// Serves only peers with the voter role, since the header names the caller.
async fn serve_forwarded(starting: Starting<Requests>, request: StreamRequest) {
    let prepared = require_voter(request.peer).and_then(|()| require_started(&starting)).and_then(|requests| {
        Ok((requests.peer_api()?, decode_message::<ForwardedRequestV1>(&request.header)?, requests))
    });
    if let Some((stream, (api, header, requests))) = accept_or_refuse(request, prepared).await {
        let _ = timeout(CATCH_UP_TIMEOUT, requests.cluster.ledger().wait_applied(header.index)).await;
        let caller = header.caller.map(ForwardedCallerV1::into_caller);
        api.serve_forwarded(caller, header.client_ip, Box::new(stream)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_caller_keeps_its_restrictions() {
        let caller = Caller {
            role: AccessRoleV1::Deployer,
            services: vec!["web".parse().unwrap()],
            token: Some(TokenId([1; 8])),
            client_ip: Some([192, 0, 2, 7].into()),
            ..Caller::new("token acme/01", Rights::Tenant("acme".parse().unwrap()))
        };
        assert_eq!(ForwardedCallerV1::from_caller(&caller).unwrap().into_caller(), caller);
        assert_eq!(ForwardedCallerV1::from_caller(&Caller::new("root@n4", Rights::Node(NodeId([4; 32])))), None);
    }

    #[test]
    fn each_node_tries_the_voters_in_its_own_fixed_order() {
        let nodes = |ids: &[u8]| ids.iter().map(|id| NodeId([*id; 32])).collect::<Vec<_>>();
        assert_eq!(voter_order(NodeId([7; 32]), nodes(&[3, 1, 2])), nodes(&[2, 3, 1]));
        assert_eq!(voter_order(NodeId([8; 32]), nodes(&[1, 2, 3])), nodes(&[3, 1, 2]));
        assert_eq!(voter_order(NodeId([1; 32]), nodes(&[1])), nodes(&[]));
    }
}

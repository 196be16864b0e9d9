//! Opens streams to another site: on this node's own connection, or through a voter that has one.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{Name, Role};
use fabric::{NodeId, Peer};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::hints::Options;
use smartnode_api_types::types::SiteState;

use crate::handle::Sites;
use crate::pipe::{self, Pipe, Throttled, within};
use crate::protocol::{Envelope, GroupRequest, Lane, LinkStatus, NodeRequest, Request};

/// Above the longest wait that a request to the admin API can ask for.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// Names the site in an error that came from it.
pub(crate) fn at_site(site: &str, mut failure: Failure) -> Failure {
    failure.refusal.message = format!("site {site}: {}", failure.refusal.message);
    let options = Options { connection: vec![format!("--site {site}")], ..Options::default() };
    failure.refusal.hint = failure.refusal.hint.as_deref().map(|hint| options.apply(hint));
    failure
}

impl Sites {
    /// The voters that are alive, sorted.
    pub(crate) fn live_voters(&self) -> Vec<NodeId> {
        let (alive, mut voters) = (self.cluster.membership().active(), self.cluster.ledger().status().voters);
        voters.retain(|voter| *voter == self.cluster.me() || alive.contains_key(voter));
        voters
    }

    /// Applies the link's bandwidth limits, including later changes.
    pub(crate) fn throttle(&self, site: &str, lane: Lane, pipe: Pipe) -> Pipe {
        if lane == Lane::Control {
            return pipe;
        }
        let limits = self.links.limits(site);
        Pipe {
            reader: Box::new(Throttled::new(pipe.reader, limits.incoming.clone())),
            writer: Box::new(Throttled::new(pipe.writer, limits.outgoing.clone())),
        }
    }

    async fn open_direct(&self, site: &str, lane: Lane) -> Result<Pipe> {
        let connection = self.links.connection(site, lane).ok_or_else(|| Failure::unreachable("not connected"))?;
        let opened = within(OPEN_TIMEOUT, "a stream", async { connection.open_stream().await.map_err(pipe::lost) });
        Ok(self.throttle(site, lane, opened.await?.into()))
    }

    async fn open_lane(&self, site: &str, lane: Lane) -> Result<Pipe> {
        self.check_not_paused(site)?;
        if let Ok(pipe) = self.open_direct(site, lane).await {
            return Ok(pipe);
        }
        let (mut voters, last) = (self.live_voters(), self.links.last_relay(site));
        voters.retain(|voter| *voter != self.cluster.me());
        voters.sort_by_key(|voter| Some(*voter) != last);
        for voter in voters {
            let request = NodeRequest::Relay { site: site.to_owned(), lane };
            if let Ok(((), pipe)) = within(OPEN_TIMEOUT, "a relay", self.open_node(voter, &request)).await {
                self.links.record_relay(site, voter);
                return Ok(pipe);
            }
        }
        Err(Failure::unreachable(format!("site {site} is unreachable")).hint("smartnode site list"))
    }

    fn tenant_path(&self, request: &Request) -> Vec<Name> {
        request.tenant().map(|tenant| self.read(|state| state.tenant_path(tenant))).unwrap_or_default()
    }

    /// Sends a request, and returns its result and the rest of the stream.
    pub(crate) async fn open<T: DeserializeOwned>(&self, site: &str, request: &Request) -> Result<(T, Pipe)> {
        let bytes = Envelope::encode(request, &self.tenant_path(request));
        let mut pipe = self.open_lane(site, request.lane()).await?;
        let exchange = async {
            pipe::send_bytes(&mut pipe, &bytes).await?;
            pipe::receive_result(&mut pipe).await
        };
        let result = within(RESPONSE_TIMEOUT, "a response", exchange).await;
        Ok((result.map_err(|failure| at_site(site, failure))?, pipe))
    }

    pub(crate) async fn call<T: DeserializeOwned>(&self, site: &str, request: &Request) -> Result<T> {
        self.open(site, request).await.map(|(result, _)| result)
    }

    /// A worker may only serve its ingress and send the volumes that it stores.
    fn may_relay(&self, peer: Peer, request: &Request) -> bool {
        self.read(|state| match request {
            _ if peer.role == Role::Voter => true,
            Request::Ingress { tenant, host, .. } => {
                let is_tenants = |machine: &fabric::model::MachineRecord| machine.tenant == *tenant;
                let is_away = |service: &&fabric::model::ServiceRecord| {
                    service.tenant == *tenant && state.serving_site(service).is_some()
                };
                !state.fallback_sites(tenant, host).is_empty()
                    || state.services_at(host).iter().any(is_away)
                    || state.machines_at(host).any(is_tenants)
            }
            Request::Group(group, GroupRequest::Volume { name, .. }) => {
                state.volume_by_name(&group.tenant, name).and_then(|it| it.primary).is_some_and(|it| it.node == peer.id)
            }
            _ => false,
        })
    }

    /// Serves [`NodeRequest::Relay`].
    pub(crate) async fn relay(&self, peer: Peer, site: &str, lane: Lane, mut local: Pipe) {
        let mut remote = match self.open_direct(site, lane).await {
            Ok(remote) => remote,
            Err(failure) => return pipe::finish::<()>(local, Err(failure)).await,
        };
        let forward = async {
            pipe::reply(&mut local, Ok(())).await?;
            let bytes = pipe::receive_bytes(&mut local, pipe::MESSAGE_BYTES_MAX).await?;
            let Envelope { request, tenant_path } = Envelope::decode(&bytes)?;
            if !self.may_relay(peer, &request) {
                return Err(Failure::denied("a worker may not send this request to another site"));
            }
            // Workers do not have the tenant tree.
            let has_path = peer.role == Role::Voter && !tenant_path.is_empty();
            let path = if has_path { tenant_path } else { self.tenant_path(&request) };
            pipe::send_bytes(&mut remote, &Envelope::encode(&request, &path)).await
        };
        match within(RESPONSE_TIMEOUT, "a request", forward).await {
            Ok(()) => pipe::splice(local, remote).await,
            Err(failure) => pipe::finish::<()>(local, Err(failure)).await,
        }
    }

    /// The state of each link, merged from all voters.
    pub(crate) async fn link_statuses(&self) -> BTreeMap<String, LinkStatus> {
        let ask = |voter| {
            within(
                STATUS_TIMEOUT,
                "a voter",
                self.call_node::<BTreeMap<String, LinkStatus>>(voter, &NodeRequest::Status),
            )
        };
        let rank = |it: &LinkStatus| (it.state == SiteState::Connected, it.state != SiteState::Unreachable);
        let mut merged = BTreeMap::<String, LinkStatus>::new();
        for (site, status) in join_all(self.live_voters().into_iter().map(ask)).await.into_iter().flatten().flatten() {
            let known = merged.remove(&site).unwrap_or_else(|| LinkStatus::down(SiteState::Unreachable, None));
            let (sent_bytes, received_bytes) =
                (known.sent_bytes + status.sent_bytes, known.received_bytes + status.received_bytes);
            let best = if rank(&status) >= rank(&known) { status } else { known };
            merged.insert(site, LinkStatus { sent_bytes, received_bytes, ..best });
        }
        merged
    }
}

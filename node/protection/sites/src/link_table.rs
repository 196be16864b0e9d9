//! This node's open connections to other sites.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Digest, NodeId, RateLimiter, SiteConnection};
use parking_lot::Mutex;
use raft_store::command::SiteLink;
use raft_store::state::State;
use smartnode_api_types::types::SiteState;
use tokio::sync::Semaphore;

use crate::links::revocation::OpenRequests;
use crate::links::secrets::terms;
use crate::pipe::Budget;
use crate::protocol::{Lane, LinkStatus};

/// Connections per site: the three lanes of four sessions. A new one replaces the oldest.
const CONNECTIONS_MAX: usize = 12;
/// Requests of one site that are read or executed at once. Streams count only until they are established.
const REQUESTS_MAX: usize = 64;
const TRANSFERS_MAX: usize = 4;

#[derive(Clone)]
pub(crate) struct OpenConnection {
    pub connection: SiteConnection,
    pub lane: Lane,
    pub session: u64,
    /// The link's [terms](crate::links::secrets::terms) when the peer was authenticated.
    pub terms: Digest,
}

/// Bounds the work that one site causes on this node.
pub(crate) struct SiteLimits {
    pub incoming: Arc<Budget>,
    pub outgoing: Arc<Budget>,
    pub requests: Arc<Semaphore>,
    pub open: OpenRequests,
    pub rate: RateLimiter<Lane>,
    /// Slots for incoming images.
    pub transfers: Semaphore,
    pub last_description: tokio::sync::Mutex<Option<tokio::time::Instant>>,
}

impl Default for SiteLimits {
    fn default() -> Self {
        let (requests, window) = (Arc::new(Semaphore::new(REQUESTS_MAX)), Duration::from_secs(2));
        SiteLimits {
            incoming: Arc::default(),
            outgoing: Arc::default(),
            requests,
            open: OpenRequests::default(),
            rate: RateLimiter::new(window, window),
            transfers: Semaphore::new(TRANSFERS_MAX),
            last_description: Default::default(),
        }
    }
}

impl SiteLimits {
    /// Writes also keep to the peer's limit, so that its buffers stay empty.
    fn set_rates(&self, link: &SiteLink) {
        let (own, peer) = (link.grant.bytes_per_s, link.peer_grant.bytes_per_s);
        self.incoming.set_rate(own);
        self.outgoing.set_rate([own, peer].into_iter().filter(|rate| *rate > 0).min().unwrap_or(0));
    }
}

#[derive(Default)]
struct Entry {
    /// Oldest first.
    connections: Vec<OpenConnection>,
    limits: Arc<SiteLimits>,
    /// Why the last connection or attempt ended.
    failure: Option<(SiteState, String)>,
    /// The last voter that relayed a stream.
    relay: Option<NodeId>,
}

#[derive(Default)]
pub(crate) struct LinkTable(Mutex<BTreeMap<String, Entry>>);

impl LinkTable {
    fn with_entry<T>(&self, site: &str, change: impl FnOnce(&mut Entry) -> T) -> T {
        change(self.0.lock().entry(site.to_owned()).or_default())
    }

    pub(crate) fn insert(&self, site: &str, new: OpenConnection) {
        self.with_entry(site, |entry| {
            entry.connections.retain(|it| it.connection.is_open());
            if entry.connections.len() >= CONNECTIONS_MAX {
                entry.connections.remove(0).connection.close("too many connections");
            }
            entry.connections.push(new);
        });
    }

    /// Closes all lanes of a session.
    pub(crate) fn end_session(&self, site: &str, session: u64, reason: &str) {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(site) else { return };
        for ended in entry.connections.extract_if(.., |it| it.session == session) {
            ended.connection.close(reason);
            entry.failure = Some((SiteState::Unreachable, reason.to_owned()));
        }
    }

    /// Closes the connections of links that were removed or whose key has changed, and applies the others' grants.
    pub(crate) fn enforce(&self, state: &State) {
        self.0.lock().retain(|site, entry| {
            state.site_link(site).into_iter().for_each(|link| entry.limits.set_rates(link));
            entry.limits.open.enforce(state, site);
            let current = terms(state, site);
            let outdated = entry.connections.extract_if(.., |it| Some(it.terms) != current);
            outdated.for_each(|it| it.connection.close("the link was changed or removed"));
            // A node without the key may still have relayed streams.
            state.site_link(site).is_some()
        });
    }

    /// The newest connection, which is the most likely to work.
    pub(crate) fn connection(&self, site: &str, lane: Lane) -> Option<SiteConnection> {
        let entries = self.0.lock();
        let mut open = entries.get(site)?.connections.iter().rev().filter(|it| it.connection.is_open());
        open.find(|it| it.lane == lane).map(|it| it.connection.clone())
    }

    pub(crate) fn limits(&self, site: &str) -> Arc<SiteLimits> {
        self.with_entry(site, |entry| entry.limits.clone())
    }

    pub(crate) fn record_failure(&self, site: &str, state: SiteState, error: String) {
        self.with_entry(site, |entry| entry.failure = Some((state, error)));
    }

    pub(crate) fn last_relay(&self, site: &str) -> Option<NodeId> {
        self.0.lock().get(site)?.relay
    }

    pub(crate) fn record_relay(&self, site: &str, voter: NodeId) {
        self.with_entry(site, |entry| entry.relay = Some(voter));
    }

    pub(crate) fn statuses(&self) -> BTreeMap<String, LinkStatus> {
        let status = |entry: &Entry| {
            let open = || entry.connections.iter().filter(|it| it.connection.is_open());
            let has_all_lanes = [Lane::Traffic, Lane::Bulk].iter().all(|lane| open().any(|it| it.lane == *lane));
            let Some(control) = open().rfind(|it| it.lane == Lane::Control && has_all_lanes) else {
                return entry.failure.clone().map(|(state, error)| LinkStatus::down(state, Some(error)));
            };
            Some(LinkStatus {
                address: Some(control.connection.remote_address()),
                round_trip_ms: Some(control.connection.round_trip().as_millis() as u64),
                sent_bytes: open().map(|it| it.connection.sent_bytes()).sum(),
                received_bytes: open().map(|it| it.connection.received_bytes()).sum(),
                ..LinkStatus::down(SiteState::Connected, None)
            })
        };
        self.0.lock().iter().filter_map(|(site, entry)| Some((site.clone(), status(entry)?))).collect()
    }
}

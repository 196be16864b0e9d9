//! Keeps a link connected. Both sites dial if they can, so one of them may be behind NAT.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Backoff, Code, Digest, NodeId, random_bytes};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_store::command::ClaimChange;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::SiteState;
use tokio::time::{Instant, sleep};

use super::secrets::{LinkSecrets, terms};
use crate::handle::Sites;
use crate::link_table::OpenConnection;
use crate::protocol::{Description, Lane, Request};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long one address has before the next is tried too.
const STAGGER: Duration = Duration::from_millis(300);
/// How often this site checks whether its own addresses have changed.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(5);
/// A peer that cannot dial sends no description when the deletion of a tenant changes its grant.
const DESCRIPTION_TTL: Duration = Duration::from_secs(60);
/// A link pauses once its claim has been refused for this long, so it cannot take over in a later outage of the
/// other copy. The peer needs about 6 s to notice that a copy is gone.
const REFUSED_CLAIM_TIMEOUT: Duration = Duration::from_secs(8);

fn state_of(failure: &Failure) -> SiteState {
    match failure.refusal.code {
        Code::LinkRevoked => SiteState::Revoked,
        Code::LinkVersion => SiteState::Incompatible,
        _ => SiteState::Unreachable,
    }
}

/// Returns the first success. A response is a better error than a timeout.
pub(crate) async fn first_to_connect<T, F: Future<Output = Result<T>>>(
    addresses: &[SocketAddr],
    dial: impl Fn(SocketAddr) -> F,
) -> Result<T> {
    let mut attempts = FuturesUnordered::new();
    for (address, turn) in addresses.iter().zip(0..) {
        let attempt = dial(*address);
        attempts.push(async move {
            sleep(STAGGER * turn).await;
            attempt.await
        });
    }
    let mut error = None::<Failure>;
    while let Some(result) = attempts.next().await {
        match result {
            Ok(connected) => return Ok(connected),
            Err(failure) if error.as_ref().is_none_or(|it| it.refusal.code == Code::Unreachable) => {
                error = Some(failure)
            }
            Err(failure) if failure.refusal.code == Code::LinkInUse => error = Some(failure),
            Err(_) => {}
        }
    }
    Err(error.unwrap_or_else(|| Failure::unreachable("the site is behind NAT and has not connected")))
}

impl Sites {
    /// The live voter that dials a site. Links spread evenly, and few move when a voter fails.
    pub(crate) fn gateway_of(&self, site: &str, voters: &[NodeId]) -> Option<NodeId> {
        voters.iter().copied().max_by_key(|voter| Digest::of(&[&voter.0, site.as_bytes()].concat()))
    }

    pub(crate) async fn dial_loop(self: Arc<Self>, site: String) {
        let (mut backoff, mut refused_since) = (Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX), None::<Instant>);
        loop {
            let start = Instant::now();
            let result = self.run_session(&site).await;
            let is_refused = result.as_ref().is_err_and(|failure| failure.refusal.code == Code::LinkInUse);
            refused_since = is_refused.then(|| refused_since.unwrap_or(start));
            if refused_since.is_some_and(|since| start - since >= REFUSED_CLAIM_TIMEOUT) {
                tracing::warn!(site, "pausing a link that another copy of this cluster uses");
                // The next attempt repeats a failed write.
                let _ = self.change_claims(&site, ClaimChange::Pause).await;
            }
            match result {
                Ok(()) => tracing::info!(site, "lost the connection to a site"),
                Err(failure) => self.links.record_failure(&site, state_of(&failure), failure.refusal.message),
            }
            if start.elapsed() > RETRY_DELAY_MAX {
                backoff.reset();
            }
            let delay = backoff.advance();
            sleep(if is_refused { REFUSED_RETRY_DELAY } else { delay }).await;
        }
    }

    /// Connects all lanes, and returns when they close.
    async fn run_session(self: &Arc<Self>, site: &str) -> Result<()> {
        self.check_not_paused(site)?;
        let (link, key, terms) = self.read(|state| {
            let link = state.require_site(site)?;
            Ok::<_, Failure>((link.clone(), LinkSecrets::open(state, site, link)?.key, terms(state, site)))
        })?;
        let (Some(key), Some(terms)) = (key, terms) else { return Err(Failure::internal("the link has no key")) };
        let mut addresses = link.addresses.clone();
        addresses.extend(link.reported_addresses.iter().filter(|it| !link.addresses.contains(it)));
        let session = u64::from_le_bytes(random_bytes(&*self.cluster.seams().entropy));
        let dial = |address, lane| self.dial_and_greet(address, (link.id, &key), Some((site, lane)), session);
        let (control, _) = first_to_connect(&addresses, |address| dial(address, Lane::Control)).await?;
        let address = control.remote_address();
        let ((traffic, _), (bulk, _)) = tokio::try_join!(dial(address, Lane::Traffic), dial(address, Lane::Bulk))?;
        tracing::info!(site, %address, "connected to a site");
        let serve = |connection, lane| self.serve_connection(site, OpenConnection { connection, lane, session, terms });
        let serving = async {
            tokio::join!(serve(control, Lane::Control), serve(traffic, Lane::Traffic), serve(bulk, Lane::Bulk))
        };
        let _session = SessionGuard { sites: self, site, session };
        tokio::select! {
            biased;
            _ = serving => Ok(()),
            never = self.keep_described(site, address) => never,
        }
    }

    /// Exchanges descriptions now, whenever this site's has changed, and when the peer's may have.
    async fn keep_described<T>(&self, site: &str, address: SocketAddr) -> T {
        let (mut sent, mut sent_at) = (None, Instant::now());
        loop {
            let own = self
                .read(|state| state.site_link(site).map(|link| link.grant.clone()))
                .map(|grant| self.describe(&grant));
            if let Some(own) = own.filter(|own| sent.as_ref() != Some(own) || sent_at.elapsed() >= DESCRIPTION_TTL)
                && let Ok(peer) = self.call::<Description>(site, &Request::Describe(own.clone())).await
                && self.learn(site, &peer, address).await.is_ok()
            {
                (sent, sent_at) = (Some(own), Instant::now());
            }
            sleep(DESCRIBE_INTERVAL).await;
        }
    }
}

/// Closes a session when its task is cancelled, because another voter has become the gateway.
struct SessionGuard<'a> {
    sites: &'a Sites,
    site: &'a str,
    session: u64,
}

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        self.sites.links.end_session(self.site, self.session, "the gateway has changed");
    }
}

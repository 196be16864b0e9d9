//! Authenticates connections between sites, and redeems tokens.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::{HANDSHAKE_TIMEOUT, WRITE_TIMEOUT};
use fabric::{Code, Digest, SiteConnection, TokenId};
use raft_store::command::{PolicyKey, SiteAction, SiteGrant, SiteLink};
use raft_store::policies::sites::link_key;
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{Starting, require_started};
use tokio::time::timeout;

use super::claims::link_in_use;
use super::secrets::{End, LinkSecrets, is_valid_proof, proof, terms};
use crate::access::{grant_view, parse_grant};
use crate::handle::Sites;
use crate::link_table::OpenConnection;
use crate::pipe::{self, Pipe, within};
use crate::protocol::{Description, Hello, Lane, Redeem, VERSIONS, Welcome};

pub(crate) const ADDRESSES_MAX: usize = 8;
const HELLO_BYTES_MAX: usize = 1_024;
/// How long a refused connection stays open, so that the peer receives the reason.
const REFUSAL_LINGER: Duration = Duration::from_secs(1);
/// The other lanes close with the control lane, so only that one has to notice a dead peer quickly.
const CONTROL_KEEPALIVE: Duration = Duration::from_secs(2);
const OTHER_KEEPALIVE: Duration = Duration::from_secs(60);

/// The write that restores a link to its state before a redemption, unless it has changed since.
struct Undo {
    key: PolicyKey,
    action: SiteAction,
}

/// The newest version that both ends support.
fn common_version((min, max): (u32, u32)) -> Result<u32> {
    let version = max.min(*VERSIONS.end());
    if version >= min && VERSIONS.contains(&version) {
        return Ok(version);
    }
    let message = format!(
        "the sites have no link protocol in common: versions {min}-{max} and {}-{}",
        VERSIONS.start(),
        VERSIONS.end()
    );
    Err(Failure::new(Code::LinkVersion, message).hint("upgrade the site with the older version"))
}

/// The claim in a peer's greeting. Versions 0.5 and 0.6 announce the same link protocol, but 0.5 sends no claim. It
/// also sends no tenant paths, so it could reach another tenant of the same name.
fn require_claim(claim_ms: Option<u64>) -> Result<u64> {
    claim_ms.ok_or_else(|| {
        Failure::new(
            Code::LinkVersion,
            "one of the sites runs smartnode 0.5: a link requires 0.6 or later at both sites",
        )
        .hint("upgrade the site with the older version")
    })
}

/// The peer's addresses, unless they do not include one at which it was reached. They are then behind NAT.
pub(crate) fn usable_addresses(link: &SiteLink, reported: &[SocketAddr], observed: SocketAddr) -> Vec<SocketAddr> {
    let observed = SocketAddr::new(observed.ip().to_canonical(), observed.port());
    let is_known =
        |it: &SocketAddr| *it == observed || link.addresses.contains(it) || link.reported_addresses.contains(it);
    reported.iter().copied().filter(|_| reported.iter().any(is_known)).take(ADDRESSES_MAX).collect()
}

/// Serves a connection from another cluster until it is authenticated or refused.
pub async fn accept_connection(starting: Starting<Sites>, connection: SiteConnection) {
    let (Ok(sites), Ok(Ok(stream))) =
        (require_started(&starting), timeout(HANDSHAKE_TIMEOUT, connection.accept_stream()).await)
    else {
        return connection.close("this node is not ready");
    };
    let mut pipe = Pipe::from(stream);
    let greeted = within(HANDSHAKE_TIMEOUT + WRITE_TIMEOUT, "the handshake", sites.greet(&connection, &mut pipe)).await;
    let is_link = matches!(greeted, Ok(None));
    let mut undo = None;
    let response = greeted.map(Option::unzip).map(|(description, write)| {
        undo = write;
        description
    });
    pipe::finish(pipe, response).await;
    if !is_link {
        // The peer checks the grant against its ledger before it can withdraw.
        let linger = if undo.is_some() { WRITE_TIMEOUT } else { REFUSAL_LINGER };
        let withdrawal = timeout(linger, connection.accept_stream()).await;
        if let (Ok(Ok(_)), Some(Undo { key, action })) = (withdrawal, undo)
            && let Err(failure) = sites.submit(&key, action).await
        {
            tracing::warn!(site = %key.name, reason = %failure.refusal, "failed to undo a withdrawn site link");
        }
        connection.close("done");
    }
}

/// Withdraws the redemption that `connection` has just made, by opening a second stream. The other site restores its
/// invitation and then closes the connection.
pub(crate) async fn withdraw(connection: &SiteConnection) -> Result<()> {
    let mut pipe = Pipe::from(connection.open_stream().await.map_err(pipe::lost)?);
    pipe::send(&mut pipe, &()).await?;
    let _ = timeout(WRITE_TIMEOUT, connection.accept_stream()).await;
    Ok(())
}

impl Sites {
    pub(crate) fn describe(&self, grant: &SiteGrant) -> Description {
        let voters = self.cluster.ledger().status().voters;
        let address = |state: &State, id| state.nodes.get(id)?.address.parse().ok();
        let addresses =
            self.read(|state| voters.iter().filter_map(|id| address(state, id)).take(ADDRESSES_MAX).collect());
        let tenant_paths = self.read(|state| grant.tenants.iter().map(|tenant| state.tenant_path(tenant)).collect());
        Description { cluster: self.cluster.id(), addresses, grant: grant_view(grant), tenant_paths }
    }

    /// Dials a site, and proves to it and checks that both have the secret. `target` has the site's name and the lane,
    /// unless the connection redeems a token.
    pub(crate) async fn dial_and_greet(
        &self,
        address: SocketAddr,
        (link, secret): (TokenId, &[u8; 32]),
        target: Option<(&str, Lane)>,
        session: u64,
    ) -> Result<(SiteConnection, Pipe)> {
        let unreachable = |error| Failure::unreachable(format!("failed to connect to {address}: {error}"));
        let connection = self.cluster.transport().dial_site(address).await.map_err(unreachable)?;
        let binding = connection.binding().map_err(unreachable)?;
        let own_proof = Digest(*proof(secret, End::Dialer, &binding).as_bytes());
        let (site, lane) = target.unzip();
        let claim_ms = Some(site.map_or(0, |site| self.claims(site).own_ms));
        let hello =
            Hello { versions: (*VERSIONS.start(), *VERSIONS.end()), link, lane, session, proof: own_proof, claim_ms };
        let mut pipe = Pipe::from(connection.open_stream().await.map_err(unreachable)?);
        pipe::send(&mut pipe, &hello).await?;
        let welcome: Welcome = within(HANDSHAKE_TIMEOUT, "the handshake", pipe::receive_result(&mut pipe)).await?;
        if !is_valid_proof(secret, End::Acceptor, &binding, welcome.proof) {
            return Err(Failure::denied(format!("the node at {address} does not have the link's key")));
        }
        common_version((welcome.version, welcome.version))?;
        let peer_claim_ms = require_claim(welcome.claim_ms)?;
        if let Some(site) = site {
            if !self.admit_claim(site, peer_claim_ms).await? {
                return Err(Failure::denied(format!("the node at {address} belongs to another copy of site {site}")));
            }
            if welcome.is_claim_refused {
                return Err(link_in_use(site));
            }
        }
        Ok((connection, pipe))
    }

    /// Returns this site's description if the connection redeemed a token.
    async fn greet(
        self: &Arc<Self>,
        connection: &SiteConnection,
        pipe: &mut Pipe,
    ) -> Result<Option<(Description, Undo)>> {
        let hello: Hello =
            pipe::decode(&within(HANDSHAKE_TIMEOUT, "a greeting", pipe::receive_bytes(pipe, HELLO_BYTES_MAX)).await?)?;
        let (version, binding) = (common_version(hello.versions)?, connection.binding().map_err(pipe::lost)?);
        smartnode_secrets::require_ca_key(&self.cluster)
            .map_err(|_| Failure::new(Code::NotReady, "the node at this address is not a voter"))?;
        let authenticate = |state: &State| {
            let (site, link) = state.site_links().find(|(_, link)| link.id == hello.link)?;
            let secrets = LinkSecrets::open(state, site, link).ok()?;
            let secret = if hello.lane.is_some() { secrets.key? } else { secrets.token };
            is_valid_proof(&secret, End::Dialer, &binding, hello.proof)
                .then(|| (site.to_owned(), secret, terms(state, site)))
        };
        let mut found = self.read(authenticate);
        if found.is_none() {
            // This replica may lack a link that was just created.
            self.cluster.ledger().linearizable().await?;
            found = self.read(authenticate);
        }
        let (site, secret, terms) =
            found.ok_or_else(|| Failure::new(Code::LinkRevoked, "the other site has removed the link"))?;
        let peer_claim_ms = require_claim(hello.claim_ms)?;
        let claims = self.claims(&site);
        if hello.lane.is_some() && claims.is_paused {
            return Err(Failure::new(Code::NotReady, "the other site has paused the link"));
        }
        let is_claim_refused = hello.lane.is_some() && !self.admit_claim(&site, peer_claim_ms).await?;
        let own_proof = Digest(*proof(&secret, End::Acceptor, &binding).as_bytes());
        pipe::reply(pipe, Ok(Welcome { version, proof: own_proof, claim_ms: Some(claims.own_ms), is_claim_refused }))
            .await?;
        if is_claim_refused {
            return Err(Failure::denied("another copy of the cluster uses the link"));
        }
        let (Some(lane), Some(terms)) = (hello.lane, terms) else {
            return self
                .redeem(&site, &secret, pipe::receive(pipe).await?, connection.remote_address())
                .await
                .map(Some);
        };
        let (sites, open) =
            (self.clone(), OpenConnection { connection: connection.clone(), lane, session: hello.session, terms });
        self.spawn(async move { sites.serve_connection(&site, open).await });
        Ok(None)
    }

    /// Repeating a redemption with the same key succeeds, since its response may have been lost.
    async fn redeem(
        &self,
        site: &str,
        token: &[u8; 32],
        request: Redeem,
        observed: SocketAddr,
    ) -> Result<(Description, Undo)> {
        self.cluster.ledger().linearizable().await?;
        let (entropy, now_ms) = (&*self.cluster.seams().entropy, self.cluster.ledger().now_ms());
        let (mut link, revision, secrets, sealed) = self.read(|state| {
            let record = state
                .stored_site_link(site)
                .ok_or_else(|| Failure::new(Code::LinkRevoked, "the invitation was removed"))?;
            let link = record.value;
            let sealed = LinkSecrets { token: *token, key: Some(request.key.0) }.seal(state, site, entropy)?;
            Ok::<_, Failure>((link.clone(), record.revision, LinkSecrets::open(state, site, link)?, sealed))
        })?;
        let (Redeem { name, description, .. }, is_repeat) = (&request, secrets.key == Some(request.key.0));
        let hint = format!("ask for a new one: smartnode site invite {site}");
        match link.invite_expires_ms.filter(|_| secrets.token == *token) {
            None if is_repeat => {}
            None => return Err(Failure::new(Code::TokenUsedUp, "the site token has already been used").hint(hint)),
            Some(at_ms) if at_ms <= now_ms => {
                return Err(Failure::new(Code::TokenExpired, "the site token has expired").hint(hint));
            }
            Some(_) if link.cluster.is_some_and(|cluster| cluster != description.cluster) => {
                return Err(Failure::new(Code::Exists, format!("the name {site} belongs to another cluster there"))
                    .hint(format!("an operator there can remove that link: smartnode site unlink {site}")));
            }
            Some(_) => {}
        }
        let (key, previous) = (link_key(site), link.clone());
        link.reported_addresses = usable_addresses(&link, &description.addresses, observed);
        (link.own_name, link.cluster, link.peer_grant) =
            (name.clone(), Some(description.cluster), parse_grant(&description.grant)?);
        (link.sealed, link.invite_expires_ms) = (sealed, None);
        let own = self.describe(&link.grant);
        let revision = self.submit(&key, SiteAction::set_link(Some(link), revision)).await?;
        self.reset_claims(site).await?;
        Ok((own, Undo { key, action: SiteAction::set_link(Some(previous), revision) }))
    }

    /// Stores the peer's grant and addresses, if they have changed.
    pub(crate) async fn learn(&self, site: &str, description: &Description, observed: SocketAddr) -> Result<()> {
        let stored = self.read(|state| state.stored_site_link(site).map(|it| (it.value.clone(), it.revision)));
        let Some((link, revision)) = stored else { return Ok(()) };
        let reported_addresses = usable_addresses(&link, &description.addresses, observed);
        let changed = SiteLink { reported_addresses, peer_grant: parse_grant(&description.grant)?, ..link.clone() };
        if changed != link {
            self.submit(&link_key(site), SiteAction::set_link(Some(changed), revision)).await?;
        }
        Ok(())
    }

    /// Serves the peer's requests until the connection ends, then closes the other lanes of its session.
    pub(crate) async fn serve_connection(self: &Arc<Self>, site: &str, open: OpenConnection) {
        let OpenConnection { connection, lane, session, .. } = open.clone();
        connection.admit();
        self.links.insert(site, open);
        // The link may have changed during the handshake.
        self.enforce_links();
        let limits = self.links.limits(site);
        let requests = async {
            while let Ok(stream) = connection.accept_stream().await {
                let (sites, site, limits, from) =
                    (self.clone(), site.to_owned(), limits.clone(), connection.remote_address());
                let pipe = self.throttle(&site, lane, stream.into());
                self.spawn(async move { sites.serve_stream(&site, (lane, from), &limits, pipe).await });
            }
            std::future::pending().await
        };
        let interval = if lane == Lane::Control { CONTROL_KEEPALIVE } else { OTHER_KEEPALIVE };
        let reason: String = tokio::select! {
            biased;
            reason = connection.keep_alive(interval) => reason,
            never = requests => never,
        };
        self.links.end_session(site, session, &reason);
    }

    pub(crate) fn enforce_links(&self) {
        self.read(|state| self.links.enforce(state));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sites_agree_on_the_newest_common_version_or_name_the_difference() {
        assert_eq!(common_version((1, 9)).unwrap(), *VERSIONS.end());
        for versions in [(8, 9), (0, 0), (1, 0)] {
            assert_eq!(common_version(versions).unwrap_err().refusal.code, Code::LinkVersion);
        }
    }

    #[test]
    fn greeting_without_a_claim_is_refused_as_incompatible() {
        let welcome = Welcome { version: 1, proof: Digest::default(), claim_ms: Some(0), is_claim_refused: false };
        let mut json = serde_json::json!(welcome);
        assert_eq!(json["claim_ms"], 0, "version 0.6 reads a number");
        assert_eq!(require_claim(welcome.claim_ms).unwrap(), 0);

        json.as_object_mut().unwrap().retain(|field, _| field == "version" || field == "proof");
        let old: Welcome = serde_json::from_value(json).unwrap();
        assert_eq!(require_claim(old.claim_ms).unwrap_err().refusal.code, Code::LinkVersion);
    }
}

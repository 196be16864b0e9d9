//! Inviting, linking, changing and unlinking sites.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use fabric::limits::{TOKEN_TTL_MAX, WRITE_TIMEOUT};
use fabric::model::{Name, Quota};
use fabric::{Code, Digest, SiteToken, TokenId, random_bytes};
use raft_store::command::{ClaimChange, Command, SiteAction, SiteGrant, SiteLink};
use raft_store::policies::Stored;
use raft_store::policies::sites::link_key;
use raft_store::state::State;
use smartnode_api_types::backend::{Caller, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    ALL_SITES, InviteSite, LOCAL_SITE, LinkSite, Site, SiteInvitation, SiteState, UpdateSite,
};
use smartnode_secrets::{derive_keys, require_ca_key};
use tokio::time::{Instant, sleep};

use crate::access::{calling_site, grant_view, may_use, parse_grant};
use crate::handle::Sites;
use crate::links::claims::link_in_use;
use crate::links::dial::first_to_connect;
use crate::links::handshake::{ADDRESSES_MAX, usable_addresses, withdraw};
use crate::links::secrets::LinkSecrets;
use crate::pipe::{self, within};
use crate::protocol::{Description, LinkStatus, Redeem};

const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(24 * 3_600);
const DEFAULT_PORT: u16 = 7420;
/// How long a change waits for the link to connect.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// Long enough for a refused link to pause again.
const RESUME_WAIT: Duration = Duration::from_secs(20);
const KEY_CONTEXT: &str = "smartnode keys of site links v1";

fn parse_addresses(texts: &[String]) -> Result<Vec<SocketAddr>> {
    if texts.len() > ADDRESSES_MAX {
        return Err(Failure::invalid("addresses", texts.len(), format!("at most {ADDRESSES_MAX} addresses")));
    }
    let parse =
        |text: &String| text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DEFAULT_PORT)));
    texts.iter().map(|text| parse(text).map_err(|_| Failure::invalid("addresses", text, "IP or IP:PORT"))).collect()
}

fn check_site_name(name: &Name) -> Result<()> {
    match [LOCAL_SITE, ALL_SITES].contains(&name.as_str()) {
        true => Err(Failure::invalid("site", name, "a name other than local and all")),
        false => Ok(()),
    }
}

/// A link's record as `caller` may see it.
fn view(
    state: &State,
    record: Stored<'_, &SiteLink>,
    caller: &Caller,
    status: Option<&LinkStatus>,
    now_ms: u64,
) -> Option<Site> {
    let link = record.value;
    let status = match (link.cluster, link.invite_expires_ms) {
        (None, Some(expires_ms)) if expires_ms > now_ms => LinkStatus::down(SiteState::Invited, None),
        (None, _) => LinkStatus::down(SiteState::Expired, None),
        (Some(_), _) if state.link_claims(&record.key.name).is_paused => LinkStatus::down(SiteState::Paused, None),
        (Some(_), _) => status.cloned().unwrap_or(LinkStatus::down(SiteState::Unreachable, None)),
    };
    let mut site = Site {
        name: record.key.name.clone(),
        local_name: link.cluster.map(|_| link.own_name.to_string()).unwrap_or_default(),
        state: status.state,
        error: status.error,
        address: status.address.map(|address| address.to_string()),
        round_trip_ms: status.round_trip_ms,
        sent_bytes: status.sent_bytes,
        received_bytes: status.received_bytes,
        grant: grant_view(&link.grant),
        remote_grant: grant_view(&link.peer_grant),
        privileged: state.link_claims(&record.key.name).allows_privileges,
        deployments: Vec::new(),
        created_ms: link.created_ms,
        revision: record.revision,
    };
    if let Rights::Tenant(tenant) = &caller.rights {
        if !may_use(state, link, tenant) || calling_site(caller).is_some_and(|from| from != site.name) {
            return None;
        }
        (site.error, site.address, site.sent_bytes, site.received_bytes) = (None, None, 0, 0);
        for (shown, grant) in [(&mut site.grant, &link.grant), (&mut site.remote_grant, &link.peer_grant)] {
            shown.tenants =
                Vec::from_iter(grant.tenants.iter().any(|it| state.is_within(tenant, it)).then(|| tenant.to_string()));
        }
    }
    Some(site)
}

/// The deployments and routes that an unlink would remove a site from, as `TENANT/KIND/NAME`.
pub(super) fn deployments_at(state: &State, site: &Name) -> Vec<String> {
    let deployments = state.site_deployments().filter(|it| it.value.targets.iter().any(|target| target.site == *site));
    let deployments = deployments.filter_map(|it| Some(format!("{}/{}", it.key.tenant.as_ref()?, it.key.name)));
    let routes = state.site_routes().filter(|it| it.value.contains(site));
    deployments
        .chain(routes.filter_map(|it| Some(format!("{}/domain/{}", it.key.tenant.as_ref()?, it.key.name))))
        .collect()
}

impl Sites {
    pub(super) async fn site_views(&self, caller: &Caller) -> Vec<Site> {
        if self.read(|state| state.site_links().next().is_none()) {
            return Vec::new();
        }
        let (statuses, now_ms) = (self.link_statuses().await, self.cluster.ledger().now_ms());
        self.read(|state| {
            let records = state.stored_site_links();
            records.filter_map(|record| view(state, record, caller, statuses.get(&record.key.name), now_ms)).collect()
        })
    }

    pub(super) async fn site_view(&self, caller: &Caller, name: &Name) -> Result<Site> {
        let found = self.site_views(caller).await.into_iter().find(|site| site.name == name.as_str());
        found.ok_or_else(|| Failure::not_found("site", name).hint("smartnode site list"))
    }

    /// The link and its revision, or 0 if there is none.
    async fn current_link(&self, write: &Write, name: &Name) -> Result<(Option<SiteLink>, u64)> {
        self.cluster.ledger().linearizable().await?;
        let stored = self.read(|state| state.stored_site_link(name.as_str()).map(|it| (it.value.clone(), it.revision)));
        let (link, revision) = stored.unzip();
        Ok((link, write.if_revision.or(revision).unwrap_or(0)))
    }

    async fn put_link(&self, write: &Write, name: &Name, link: SiteLink, revision: u64) -> Result<()> {
        self.write(write, &link_key(name.as_str()), SiteAction::set_link(Some(link), revision)).await
    }

    fn new_link(&self, id: TokenId, own_name: Name) -> SiteLink {
        SiteLink {
            id,
            own_name,
            cluster: None,
            sealed: Vec::new(),
            invite_expires_ms: None,
            addresses: Vec::new(),
            reported_addresses: Vec::new(),
            grant: SiteGrant::default(),
            peer_grant: SiteGrant::default(),
            created_ms: self.cluster.ledger().now_ms(),
        }
    }

    pub async fn invite(&self, write: &Write, name: &Name, request: InviteSite) -> Result<SiteInvitation> {
        check_site_name(name)?;
        require_ca_key(&self.cluster)?;
        let ttl = request.ttl_ms.map_or(TOKEN_TTL_DEFAULT, Duration::from_millis);
        if ttl.is_zero() || ttl > TOKEN_TTL_MAX {
            return Err(Failure::invalid("ttl_ms", ttl.as_millis(), "up to 30 days"));
        }
        let (existing, revision) = self.current_link(write, name).await?;
        let entropy = &*self.cluster.seams().entropy;
        let key = existing
            .as_ref()
            .map(|link| self.read(|state| LinkSecrets::open(state, name.as_str(), link)))
            .transpose()?;
        let secrets = LinkSecrets { token: random_bytes(entropy), key: key.and_then(|secrets| secrets.key) };
        let mut link = existing.unwrap_or_else(|| self.new_link(TokenId(random_bytes(entropy)), name.clone()));
        link.grant = request.grant.as_ref().map_or(Ok(link.grant), parse_grant)?;
        link.sealed = self.read(|state| secrets.seal(state, name.as_str(), entropy))?;
        let expires_ms = *link.invite_expires_ms.insert(self.cluster.ledger().now_ms() + ttl.as_millis() as u64);
        let addresses = Some(parse_addresses(&request.addresses)?).filter(|given| !given.is_empty());
        let addresses = addresses.unwrap_or_else(|| self.describe(&link.grant).addresses);
        let token = SiteToken { link: link.id, secret: secrets.token, invitee: name.clone(), addresses };
        // A replayed write would store the first token, while the response has this one.
        self.put_link(&Write { idempotency: None, ..write.clone() }, name, link, revision).await?;
        Ok(SiteInvitation { token: if write.dry_run { String::new() } else { token.to_string() }, expires_ms })
    }

    /// Uses a token at the site that issued it. Returns that site's description and the address that responded.
    /// The token stays unused if `mutual` could not create the tenants of that site's grant.
    async fn redeem_token(
        &self,
        token: &SiteToken,
        addresses: &[SocketAddr],
        request: Redeem,
        mutual: Option<&Write>,
    ) -> Result<(Description, SocketAddr)> {
        let greeted =
            first_to_connect(addresses, |address| self.dial_and_greet(address, (token.link, &token.secret), None, 0))
                .await;
        let (connection, mut pipe) = greeted.map_err(|failure| match failure.refusal.code {
            Code::LinkRevoked => {
                Failure::new(Code::TokenWrong, "the other site does not know this token: it was replaced or removed")
                    .hint(format!("ask for a new one: smartnode site invite {}", token.invitee))
            }
            Code::Unreachable => {
                failure.hint("allow UDP to that port, or pass the site's public address with --address")
            }
            _ => failure,
        })?;
        pipe::send(&mut pipe, &request).await?;
        let description: Result<Description> =
            within(WRITE_TIMEOUT, "the other site", pipe::receive_result(&mut pipe)).await;
        if let (Ok(peer), Some(write)) = (&description, mutual)
            && let Err(failure) = self.create_tenants(&Write { dry_run: true, ..write.clone() }, peer).await
        {
            let _ = withdraw(&connection).await;
            connection.close("done");
            return Err(failure);
        }
        connection.close("done");
        Ok((description?, connection.remote_address()))
    }

    pub async fn link(&self, write: &Write, name: &Name, request: LinkSite) -> Result<Site> {
        check_site_name(name)?;
        require_ca_key(&self.cluster)?;
        let token: SiteToken = request.token.parse().map_err(|error| {
            Failure::new(Code::Invalid, format!("{error}"))
                .hint("copy the whole output of smartnode site invite at the other site")
        })?;
        let (existing, revision) = self.current_link(write, name).await?;
        if existing.as_ref().is_some_and(|link| link.id != token.link && link.cluster.is_some()) {
            let message = format!("site {name} is already linked");
            return Err(Failure::new(Code::Exists, message)
                .hint(format!("choose another name, or run: smartnode site unlink {name}")));
        }
        if self
            .read(|state| state.site_links().any(|(_, link)| link.id == token.link && link.invite_expires_ms.is_some()))
        {
            return Err(
                Failure::new(Code::Invalid, "this cluster issued the token").hint("run the command at the other site")
            );
        }
        let mut link = existing
            .filter(|link| link.id == token.link)
            .unwrap_or_else(|| self.new_link(token.link, token.invitee.clone()));
        // Derived, so that a retry presents the same key.
        let key = self.read(|state| derive_keys(state, KEY_CONTEXT, &token.secret)).into_iter().next();
        let key = key.ok_or_else(|| Failure::new(Code::NotReady, "this node does not have the CA key"))?;
        let secrets = LinkSecrets { token: random_bytes(&*self.cluster.seams().entropy), key: Some(key) };
        link.sealed = self.read(|state| secrets.seal(state, name.as_str(), &*self.cluster.seams().entropy))?;
        link.addresses = Some(parse_addresses(&request.addresses)?)
            .filter(|given| !given.is_empty())
            .unwrap_or(token.addresses.clone());
        link.grant = request.grant.as_ref().map_or(Ok(link.grant), parse_grant)?;
        // Check the names before the token is used up. Any other cluster id will do for that.
        let trial = SiteLink { cluster: link.cluster.or(Some(fabric::ClusterId([0xff; 16]))), ..link.clone() };
        self.put_link(&Write { dry_run: true, idempotency: None, ..write.clone() }, name, trial.clone(), revision)
            .await?;
        if write.dry_run {
            let key = link_key(name.as_str());
            let record = Stored { key: &key, value: &trial, set_by: None, watermark: 0, problem: None, revision };
            return self
                .read(|state| view(state, record, &write.caller, None, 0))
                .ok_or_else(|| Failure::not_found("site", name));
        }
        let redeem = Redeem { key: Digest(key), name: name.clone(), description: self.describe(&link.grant) };
        let (peer, address) =
            self.redeem_token(&token, &link.addresses, redeem, request.mutual.then_some(write)).await?;
        link.reported_addresses = usable_addresses(&link, &peer.addresses, address);
        (link.cluster, link.peer_grant) = (Some(peer.cluster), parse_grant(&peer.grant)?);
        if request.mutual {
            link.grant = link.peer_grant.clone();
            self.create_tenants(write, &peer).await?;
        }
        self.put_link(&Write { idempotency: None, ..write.clone() }, name, link, revision).await?;
        self.reset_claims(name.as_str()).await?;
        self.connected_view(&write.caller, name).await
    }

    /// Creates the missing tenants of a mutual grant.
    async fn create_tenants(&self, write: &Write, peer: &Description) -> Result<()> {
        let (tenants, paths) = (parse_grant(&peer.grant)?.tenants, &peer.tenant_paths);
        let path_of = |name: &Name| paths.iter().find(|path| path.last() == Some(name)).cloned().unwrap_or_default();
        let mut tenants: Vec<(Name, Vec<Name>)> = tenants.iter().map(|name| (name.clone(), path_of(name))).collect();
        tenants.sort_by_key(|(_, path)| path.len());
        for (name, path) in tenants {
            let own = self.read(|state| state.tenant_path(&name));
            // A tenant admin may have created this subtenant, and the grant would pair it with the other site's.
            if own.len() > 1 && own != path {
                return Err(crate::grant::different_parents(&name)
                    .hint("repeat the command with --tenant LIST instead of --mutual"));
            }
            if !own.is_empty() {
                continue;
            }
            let parents = &path[..path.len().saturating_sub(1)];
            let parent = parents.last().filter(|it| self.read(|state| state.tenant_path(it)) == parents).cloned();
            let create = Command::CreateTenant { name, parent, quota: Quota::default() };
            self.parts.requests.write(&Write { idempotency: None, if_revision: None, ..write.clone() }, create).await?;
        }
        Ok(())
    }

    /// Waits briefly until both sites have connected and know each other's grant.
    async fn connected_view(&self, caller: &Caller, name: &Name) -> Result<Site> {
        let deadline = Instant::now() + CONNECT_WAIT;
        self.enforce_links();
        loop {
            let site = self.site_view(caller, name).await?;
            let grant = self.read(|state| state.require_site(name.as_str()).map(|link| link.grant.clone()));
            let Ok(grant) = grant else { return Ok(site) };
            let request = crate::protocol::Request::Describe(self.describe(&grant));
            let is_described =
                site.state == SiteState::Connected && self.call::<Description>(name.as_str(), &request).await.is_ok();
            if is_described || site.state == SiteState::Paused || Instant::now() >= deadline {
                return Ok(site);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    pub(super) async fn update_link(&self, write: &Write, name: &Name, request: UpdateSite) -> Result<Site> {
        let (link, revision) = self.current_link(write, name).await?;
        let mut link = link.ok_or_else(|| Failure::not_found("site", name).hint("smartnode site list"))?;
        link.grant = request.grant.as_ref().map_or(Ok(link.grant), parse_grant)?;
        link.addresses = request.addresses.as_deref().map_or(Ok(link.addresses), parse_addresses)?;
        let change = request.privileged.filter(|wanted| *wanted != self.claims(name.as_str()).allows_privileges);
        let change = change.map(|is_allowed| SiteAction::Claim(ClaimChange::AllowPrivileges(is_allowed)));
        let (key, second) = (link_key(name.as_str()), Write { idempotency: None, if_revision: None, ..write.clone() });
        if let Some(change) = change.clone() {
            self.write(&Write { dry_run: true, ..second.clone() }, &key, change).await?;
        }
        self.put_link(write, name, link, revision).await?;
        if let Some(change) = change {
            self.write(&second, &key, change).await?;
        }
        if request.resume && !write.dry_run && self.claims(name.as_str()).is_paused {
            return self.resume_link(write, name).await;
        }
        if write.dry_run {
            self.site_view(&write.caller, name).await
        } else {
            self.connected_view(&write.caller, name).await
        }
    }

    /// Returns once the link has connected, or the other site turns out to be unreachable.
    async fn resume_link(&self, write: &Write, name: &Name) -> Result<Site> {
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        self.write(&write, &link_key(name.as_str()), SiteAction::Claim(ClaimChange::Resume)).await?;
        let deadline = Instant::now() + RESUME_WAIT;
        loop {
            let site = self.site_view(&write.caller, name).await?;
            match site.state {
                SiteState::Paused => return Err(link_in_use(name.as_str())),
                SiteState::Connected => return self.connected_view(&write.caller, name).await,
                SiteState::Unreachable if Instant::now() < deadline => sleep(Duration::from_millis(100)).await,
                _ => return Ok(site),
            }
        }
    }

    pub async fn unlink(&self, write: &Write, name: &Name, force: bool) -> Result<()> {
        let (link, revision) = self.current_link(write, name).await?;
        link.ok_or_else(|| Failure::not_found("site", name).hint("smartnode site list"))?;
        let user = self.read(|state| state.site_groups().find(|it| it.value.site == *name).map(|it| it.key.clone()));
        if let Some((tenant, group)) = user.filter(|_| !force).and_then(|key| Some((key.tenant?, key.name))) {
            return Err(Failure::new(
                Code::InUse,
                format!("standby {group} of tenant {tenant} uses the link to {name}"),
            )
            .hint(format!(
                "smartnode standby delete {group} --tenant {tenant}, or unlink with --force to keep both copies"
            )));
        }
        self.write(write, &link_key(name.as_str()), SiteAction::set_link(None, revision)).await?;
        self.enforce_links();
        Ok(())
    }
}

//! Identity provider settings and admin port logins.
//!
//! A login produces an ordinary API token. Roles, revocation and auditing are therefore implemented once, and a provider
//! outage does not affect existing tokens.

use std::sync::{Arc, Weak};

use fabric::model::{AccessRole, Domain, Name, Role};
use fabric::{ApiToken, Code, TokenId, random_bytes};
use raft_store::command::{AccessCommand, ApiTokenSpec, Grant, Provider};
use raft_store::policies::logins::set_provider;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::redact::HIDDEN;
use smartnode_api_types::types::{
    self, BeginLogin, FinishLogin, LOOPBACK_REDIRECT, LoginMethods, LoginResult, PendingLogin, SetIngressLogin, Sso,
    parse_name,
};
use smartnode_secrets::encrypt_policy;

use crate::grants::{CLIENT_SECRET_LABEL, matching_grants, registration, report_no_grant};
use crate::handle::Tenancy;
use crate::login_tokens::{CREATOR_PREFIX, login_grants, record_id, user_id};
use crate::oidc::{self, LoginError, OidcUser, Registration};

/// Maximum login tokens per user. At the limit, a new login revokes the oldest token.
const TOKENS_MAX: usize = 10;
const TOKEN_TTL_MS: u64 = 12 * 3_600_000;
const GRANTS_MAX: usize = 1_000;

fn no_provider_error() -> Failure {
    Failure::new(Code::NotFound, "SSO is not configured for this cluster")
        .hint("log in with a token, or ask an operator to run `smartnode sso set`")
}

fn login_failure(error: LoginError) -> Failure {
    match error {
        LoginError::Unavailable(reason) => Failure::unreachable(format!("the login provider is unavailable: {reason}"))
            .hint("API tokens work without the provider"),
        error => Failure::denied(format!("login refused: {error}")),
    }
}

fn parse_grant(types::Grant { group, role, tenant }: types::Grant) -> Result<Grant> {
    let (role, tenant) = (AccessRole::from(role), tenant.map(|tenant| parse_name("tenant", &tenant)).transpose()?);
    if role.is_cluster_wide() != tenant.is_none() || group.is_empty() {
        return Err(Failure::invalid(
            "grants",
            group,
            "a group with either a cluster-wide role (operator, auditor) or a tenant role and its tenant",
        ));
    }
    Ok(Grant { group, tenant, role })
}

fn token_name(user: &OidcUser) -> Option<Name> {
    let plain = user.name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    plain.take(48).collect::<String>().trim_matches('-').parse().ok()
}

impl Tenancy {
    fn configured_provider(&self) -> Result<Provider> {
        let current = self.cluster.ledger().read(|state| state.provider().cloned());
        current.filter(|_| self.cluster.role() == Role::Voter).ok_or_else(no_provider_error)
    }

    fn provider_and_client(&self) -> Result<(Provider, Registration)> {
        let provider = self.configured_provider()?;
        let client = self.cluster.ledger().read(|state| registration(state, &provider))?;
        Ok((provider, client))
    }

    /// Revokes a user's oldest logins, so that one more fits the limit.
    async fn revoke_oldest_logins(&self, write: &Write, user: &str) {
        let mut earlier: Vec<(u64, TokenId)> = self.cluster.ledger().read(|state| {
            state.api_tokens.values().filter(|it| user_id(it) == Some(user)).map(|it| (it.revision, it.id)).collect()
        });
        earlier.dedup_by_key(|(_, id)| record_id(*id, 0));
        earlier.sort();
        for (_, id) in earlier.into_iter().rev().skip(TOKENS_MAX - 1) {
            // Ignore errors: a concurrent login may already have revoked the token.
            let _ = self.revoke_api_token(write, id).await;
        }
    }

    /// Creates a token for all of the user's grants. A requested `tenant` must be among them.
    async fn issue_login_token(&self, provider: &Provider, user: &OidcUser, tenant: Option<String>) -> Result<String> {
        let requested = tenant.map(|tenant| parse_name("tenant", &tenant)).transpose()?;
        let matching: Vec<&Grant> = matching_grants(provider, user).collect();
        let grants = self.cluster.ledger().read(|state| login_grants(state, &matching, requested.as_ref()));
        if grants.is_empty() {
            return Err(Failure::denied(format!("login refused: {}", report_no_grant(user, requested.as_ref()))).hint(
                "ask an operator to check these claims from the identity provider against the access grants \
                     listed by `smartnode sso show`",
            ));
        }
        let name = token_name(user);
        let user_hash = blake3::hash(format!("{} {}", provider.issuer, user.subject).as_bytes()).to_hex();
        let user_id = &user_hash[..12];
        let creator = format!("{CREATOR_PREFIX}{} ({user_id})", name.as_ref().map_or("", Name::as_str));
        let caller = Caller::new(creator, Rights::Operator);
        let write = Write { caller, idempotency: None, if_revision: None, dry_run: false };
        self.revoke_oldest_logins(&write, user_id).await;

        let entropy = &*self.cluster.seams().entropy;
        let first_id = record_id(TokenId(random_bytes(entropy)), 0);
        let token = ApiToken::new(first_id, random_bytes(entropy), self.cluster.id());
        let mut created = 0;
        for (index, grant) in grants.iter().enumerate() {
            let spec = ApiTokenSpec {
                id: record_id(first_id, created),
                secret_hash: token.secret_hash(),
                tenant: grant.tenant.clone(),
                member: None,
                role: Some(grant.role),
                name: name.clone(),
                services: Vec::new(),
                allowed_sources: Vec::new(),
                ttl_ms: TOKEN_TTL_MS,
                created_by: write.caller.subject.clone(),
            };
            // One tenant at its token limit must not lock the user out of the others.
            let can_skip = created > 0 || (requested.is_none() && index + 1 < grants.len());
            match self.write_access(&write, AccessCommand::CreateToken(spec)).await {
                Ok(_) => created += 1,
                Err(failure) if can_skip && [Code::Quota, Code::Limit].contains(&failure.refusal.code) => {
                    tracing::warn!(error = %failure.refusal.message, "failed to add a grant to an SSO login");
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(token.to_string())
    }
}

pub(crate) fn routes(handle: &Weak<Tenancy>) -> Vec<Route> {
    vec![
        bind_method(ops::GetLoginMethods, handle, Tenancy::login_methods),
        bind_method(ops::GetSso, handle, Tenancy::get_sso),
        bind_method(ops::SetSso, handle, Tenancy::set_sso),
        bind_method(ops::DeleteSso, handle, Tenancy::delete_sso),
        bind_method(ops::BeginLogin, handle, Tenancy::begin_login),
        bind_method(ops::FinishLogin, handle, Tenancy::finish_login),
        bind_method(ops::SetIngressLogin, handle, Tenancy::set_ingress_login),
    ]
}

/// Allows redirects only to the CLI's loopback listener and to the request's `Origin`, which the server has verified to
/// be this admin port. Otherwise a tenant could read an authorization code sent to one of its domains and exchange it
/// for an API token.
fn check_redirect_uri(headers: &HeaderMap, redirect_uri: Option<&String>) -> Result<()> {
    let Some(uri) = redirect_uri.filter(|uri| *uri != LOOPBACK_REDIRECT) else { return Ok(()) };
    let origin = headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok());
    match origin.and_then(|origin| uri.strip_prefix(origin)) {
        Some(path) if path.starts_with('/') && !path.contains("/.smartnode/") => Ok(()),
        _ => Err(Failure::invalid(
            "redirect_uri",
            uri,
            format!("a page at the request's Origin, or {LOOPBACK_REDIRECT}"),
        )),
    }
}

impl Tenancy {
    async fn login_methods(self: Arc<Self>, _: ApiState) -> Result<Json<LoginMethods>> {
        Ok(Json(LoginMethods { sso: self.configured_provider().is_ok() }))
    }

    async fn get_sso(self: Arc<Self>, read: Read) -> Result<Json<Sso>> {
        require_operator(&read.caller)?;
        self.requests.prepare_read(&read).await?;
        let Provider { issuer, client_id, sealed, scopes, groups_claim, grants } = self.configured_provider()?;
        let to_api = |it: Grant| types::Grant {
            group: it.group,
            role: it.role.into(),
            tenant: it.tenant.map(|name| name.to_string()),
        };
        let (client_secret, grants) =
            ((!sealed.is_empty()).then(|| HIDDEN.to_owned()), grants.into_iter().map(to_api).collect());
        Ok(Json(Sso {
            issuer,
            client_id,
            client_secret,
            scopes: Some(scopes),
            groups_claim: Some(groups_claim),
            grants,
        }))
    }

    async fn set_sso(self: Arc<Self>, write: Write, JsonBody(sso): JsonBody<Sso>) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        let Sso { issuer, client_id, client_secret, scopes, groups_claim, grants } = sso;
        oidc::parse_secure_url(&issuer).map_err(|rule| Failure::invalid("issuer", &issuer, rule.to_string()))?;
        let scopes = scopes.unwrap_or_else(|| "openid profile email".to_owned());
        for (is_wrong, field, rule) in [
            (client_id.is_empty(), "client_id", "the client ID registered with the provider"),
            (!scopes.split(' ').any(|scope| scope == "openid"), "scopes", "a list that includes openid"),
            (grants.len() > GRANTS_MAX, "grants", "at most 1,000 grants"),
        ] {
            if is_wrong {
                return Err(Failure::invalid(field, "...", rule));
            }
        }
        let grants = grants.into_iter().map(parse_grant).collect::<Result<Vec<_>>>()?;
        grants.iter().flat_map(|grant| &grant.tenant).try_for_each(|tenant| self.requests.check_tenant(tenant))?;
        // Contact the provider only if the issuer changes, so that grants can be edited during a provider outage. The
        // stored client secret is reused only for the same issuer.
        let current = self.configured_provider().ok().filter(|current| current.issuer == issuer);
        if current.is_none() {
            self.oidc.check_issuer(&issuer).await.map_err(login_failure)?;
        }
        let entropy = &*self.cluster.seams().entropy;
        let sealed = match client_secret {
            None => Vec::new(),
            Some(same) if same == HIDDEN => {
                current
                    .ok_or_else(|| Failure::invalid("client_secret", same, "the client secret for the new provider"))?
                    .sealed
            }
            Some(secret) => self
                .cluster
                .ledger()
                .read(|state| encrypt_policy(state, CLIENT_SECRET_LABEL, secret.into_bytes(), entropy))?,
        };
        let groups_claim = groups_claim.unwrap_or_else(|| "groups".to_owned());
        let provider = Provider { issuer, client_id, sealed, scopes, groups_claim, grants };
        self.requests.set_policy(&write, set_provider(Some(provider))).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn delete_sso(self: Arc<Self>, write: Write) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        self.requests.set_policy(&write, set_provider(None)).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn begin_login(
        self: Arc<Self>,
        headers: HeaderMap,
        JsonBody(BeginLogin { redirect_uri }): JsonBody<BeginLogin>,
    ) -> Result<Json<PendingLogin>> {
        check_redirect_uri(&headers, redirect_uri.as_ref())?;
        let (_, client) = self.provider_and_client()?;
        let new_verifier = || oidc::pkce_verifier(random_bytes(&*self.cluster.seams().entropy));
        let verifier = new_verifier();
        if let Some(redirect) = redirect_uri {
            let url = self.oidc.authorization_url(&client, &redirect, &verifier).await.map_err(login_failure)?;
            let redirect_rejected =
                redirect == LOOPBACK_REDIRECT && self.oidc.rejects_redirect(&client, &redirect, &new_verifier()).await;
            let state = Some(oidc::state_param(&verifier));
            return Ok(Json(PendingLogin { url, state, verifier, redirect_rejected, ..PendingLogin::default() }));
        }
        let device = self.oidc.begin_device(&client, &verifier).await.map_err(login_failure)?;
        Ok(Json(PendingLogin {
            url: device.verification_uri_complete.unwrap_or(device.verification_uri),
            verifier: device.device_code,
            state: None,
            redirect_rejected: false,
            user_code: Some(device.user_code),
            interval_ms: Some(device.interval.unwrap_or(5).clamp(1, 60) * 1_000),
        }))
    }

    async fn finish_login(
        self: Arc<Self>,
        headers: HeaderMap,
        JsonBody(FinishLogin { verifier, code, redirect_uri, tenant }): JsonBody<FinishLogin>,
    ) -> Result<Json<LoginResult>> {
        check_redirect_uri(&headers, redirect_uri.as_ref())?;
        let ((provider, client), now_ms) = (self.provider_and_client()?, self.cluster.ledger().now_ms());
        let user = match (code, redirect_uri) {
            (Some(code), Some(redirect)) => {
                self.oidc.exchange_code(&client, [&redirect, &verifier, &code], now_ms).await
            }
            (None, None) => self.oidc.poll_device(&client, &verifier, now_ms).await,
            _ => {
                return Err(Failure::invalid(
                    "code",
                    "...",
                    "`code` and `redirect_uri` to be both set or both omitted",
                ));
            }
        };
        match user {
            Err(LoginError::Pending(slow_down)) => Ok(Json(LoginResult { token: None, slow_down })),
            Err(error) => {
                tracing::info!(%error, "failed to complete an SSO login");
                Err(login_failure(error))
            }
            Ok(user) => Ok(Json(LoginResult {
                token: Some(self.issue_login_token(&provider, &user, tenant).await?),
                slow_down: false,
            })),
        }
    }

    async fn set_ingress_login(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, domain): ResourcePath,
        JsonBody(request): JsonBody<SetIngressLogin>,
    ) -> Result<Json<SetIngressLogin>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        let parsed =
            Domain::parse(&domain).filter(|it| it.path.is_empty() && it.port.is_none() && it.options.is_empty());
        let parsed = parsed.ok_or_else(|| Failure::invalid("domain", &domain, "a single host name without a path"))?;
        self.set_domain_login(&write, tenant, &parsed.host, request.login).await?;
        Ok(Json(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_uri_must_be_this_origin_or_cli_loopback() {
        let headers = HeaderMap::from_iter([(header::ORIGIN, "https://cluster.example".parse().unwrap())]);
        let allows = |headers: &HeaderMap, uri: &str| check_redirect_uri(headers, Some(&uri.to_owned())).is_ok();
        assert!(allows(&headers, "https://cluster.example/") && !allows(&HeaderMap::new(), "https://cluster.example/"));
        assert!(allows(&HeaderMap::new(), LOOPBACK_REDIRECT));
        for other in [
            "http://127.0.0.1:8080/callback",
            "https://shop.example/",
            "https://cluster.example.eve.example/",
            "https://cluster.example/.smartnode/callback",
        ] {
            assert!(!allows(&headers, other), "{other}");
        }
    }
}

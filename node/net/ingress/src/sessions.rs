//! Authenticates users of login-protected domains. This needs the CA key, so ingress nodes without it call a voter.
//!
//! Sessions and pending logins are encrypted cookies bound to one tenant and host, so nodes store no state for them.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fabric::model::Name;
use fabric::{ApiToken, Code, Refusal, TokenId, random_bytes};
use raft_store::command::{Grant, Provider};
use raft_store::state::State;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smartnode_http_proxy::login::{
    AuthCheckV1, AuthVerdictV1, CALLBACK_PATH, IdentityV1, PENDING_SECONDS, SESSION_SECONDS, VERSION_PREFIX,
};
use smartnode_secrets::{decrypt_policy, encrypt_policy};
use smartnode_tenancy::{LoginError, OidcUser, REPLICA_AGE_MAX, pkce_verifier, state_param};
use smartnode_tenancy::{matching_grants, registration, report_no_grant};

use crate::handle::Ingress;

/// Size limit for the groups in a session cookie: browsers limit cookies to 4 KiB.
const GROUPS_BYTES_MAX: usize = 1_500;

#[derive(Serialize, Deserialize)]
enum Cookie {
    /// A pending login: PKCE verifier, redirect URI and requested path.
    #[serde(rename = "Begun")]
    Pending([String; 3]),
    Token([u8; 8]),
    /// A single sign-on session. The fields are `[issuer, subject, name]`, the email address and the groups.
    Person([String; 3], Option<String>, Vec<String>),
}

/// Resolves a session cookie to the user's current identity in `tenant`. `None` if the token or grant behind the
/// session no longer exists.
fn resolve_identity(state: &State, tenant: &Name, cookie: Cookie, now_ms: u64) -> Option<IdentityV1> {
    match cookie {
        Cookie::Pending(_) => None,
        // Accept only member tokens of this tenant, so that users have no reason to enter more privileged tokens on a
        // page that the tenant controls.
        Cookie::Token(id) => {
            let token = state
                .api_tokens
                .get(&TokenId(id))
                .filter(|it| it.expires_ms > now_ms && it.tenant.as_ref() == Some(tenant))?;
            let name = token.member.as_ref().filter(|_| token.allowed_sources.is_empty())?.to_string();
            Some(IdentityV1 {
                id: format!("member:{name}"),
                name,
                role: state.role_of(token)?.to_string(),
                ..IdentityV1::default()
            })
        }
        Cookie::Person([issuer, subject, name], email, groups) => {
            let (provider, person) = (
                state.provider().filter(|it| it.issuer == issuer)?,
                OidcUser { subject, name, email, groups, ..OidcUser::default() },
            );
            let applies = |grant: &&Grant| {
                grant.tenant.as_ref().map_or(grant.role.as_str() == "operator", |scope| state.is_within(tenant, scope))
            };
            let role = matching_grants(provider, &person).find(applies)?.role.to_string();
            Some(IdentityV1 {
                name: person.name,
                id: format!("sso:{}", person.subject),
                email: person.email,
                groups: person.groups,
                role,
            })
        }
    }
}

/// Checks only the token's secret. [`resolve_identity`] decides whether the token grants access.
fn verify_token(state: &State, text: &str) -> Option<Cookie> {
    let token: ApiToken = text.parse().ok()?;
    token.matches_secret_hash(state.api_tokens.get(&token.id)?.secret_hash).then_some(Cookie::Token(token.id.0))
}

fn error_verdict(error: LoginError, return_to: String) -> AuthVerdictV1 {
    tracing::info!(%error, "failed to log a visitor in to a login-protected domain");
    if matches!(error, LoginError::Unavailable(_)) {
        AuthVerdictV1::Unavailable
    } else {
        AuthVerdictV1::Denied(error.to_string(), return_to)
    }
}

/// Encrypts and decrypts the cookies of one host.
struct CookieJar<'a> {
    ingress: &'a Ingress,
    label: String,
    now_ms: u64,
}

impl CookieJar<'_> {
    fn encrypt(&self, cookie: &Cookie, seconds: u64) -> Result<String, Refusal> {
        let plain = serde_json::to_vec(&(self.now_ms + seconds * 1_000, cookie)).unwrap_or_default();
        let purpose = format!("{VERSION_PREFIX}{}", self.label);
        let sealed = self
            .ingress
            .cluster
            .ledger()
            .read(|state| encrypt_policy(state, &purpose, plain, &*self.ingress.cluster.seams().entropy))?;
        Ok(format!("{VERSION_PREFIX}{}", URL_SAFE_NO_PAD.encode(sealed)))
    }

    fn decrypt<T: DeserializeOwned>(&self, text: &str) -> Result<Option<T>, Refusal> {
        let Some(text) = text.strip_prefix(VERSION_PREFIX) else { return Ok(None) };
        let purpose = format!("{VERSION_PREFIX}{}", self.label);
        let sealed = URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
        let plain = self.ingress.cluster.ledger().read(|state| decrypt_policy(state, &purpose, &sealed))?;
        let parsed = plain.and_then(|plain| serde_json::from_slice::<(u64, T)>(&plain).ok());
        Ok(parsed.filter(|(until_ms, _)| *until_ms > self.now_ms).map(|(_, cookie)| cookie))
    }

    fn resolve_identity(&self, tenant: &Name, cookie: Option<Cookie>) -> Option<IdentityV1> {
        self.ingress.cluster.ledger().read(|state| resolve_identity(state, tenant, cookie?, self.now_ms))
    }

    /// Issues the session cookie if it grants access.
    fn issue_session(&self, tenant: &Name, cookie: &Cookie, return_to: String) -> Result<AuthVerdictV1, Refusal> {
        let text = self.encrypt(cookie, SESSION_SECONDS)?;
        Ok(self
            .resolve_identity(tenant, self.decrypt(&text)?)
            .map_or(AuthVerdictV1::Refused, |_| AuthVerdictV1::NewSession(text, return_to)))
    }
}

/// Builds a user's session cookie. If not all groups fit, those named in one of the provider's grants take priority.
fn session_cookie(provider: &Provider, mut person: OidcUser) -> Cookie {
    person.groups.sort_by_key(|group| !provider.grants.iter().any(|grant| grant.group == *group));
    let mut bytes = 0;
    person.groups.retain(|group| {
        bytes += group.len() + 3;
        bytes < GROUPS_BYTES_MAX
    });
    person.name.truncate(person.name.floor_char_boundary(255));
    Cookie::Person([provider.issuer.clone(), person.subject, person.name], person.email, person.groups)
}

/// Evaluates an authentication check for a tenant's host.
///
/// # Errors
/// `not-ready` if this node cannot evaluate it, for example because its ledger replica is stale.
pub(crate) async fn evaluate_auth_check(
    ingress: &Ingress,
    tenant: &Name,
    host: &str,
    check: AuthCheckV1,
) -> Result<AuthVerdictV1, Refusal> {
    let ledger = ingress.cluster.ledger();
    let (created_ms, provider) = ledger.read(|state| {
        let created_ms = state.domain_login(tenant, host).and(state.tenants.get(tenant)).map(|it| it.created_ms);
        (created_ms, state.provider().map(|provider| (provider.clone(), registration(state, provider))))
    });
    let is_current = ledger.state_age().is_some_and(|age| age < REPLICA_AGE_MAX);
    let created_ms = created_ms.filter(|_| is_current).ok_or_else(|| {
        Refusal::new(Code::NotReady, "this node has no up-to-date login configuration for the domain")
    })?;
    let (jar, oidc) = (
        CookieJar { ingress, label: format!("pass {tenant} {created_ms} {host}"), now_ms: ledger.now_ms() },
        &ingress.oidc,
    );
    Ok(match (check, provider) {
        (AuthCheckV1::Session(text), _) => {
            jar.resolve_identity(tenant, jar.decrypt(&text)?).map_or(AuthVerdictV1::Refused, AuthVerdictV1::Allow)
        }
        (AuthCheckV1::Token(text), _) => match ledger.read(|state| verify_token(state, &text)) {
            Some(cookie) => jar.issue_session(tenant, &cookie, String::new())?,
            None => AuthVerdictV1::Refused,
        },
        (AuthCheckV1::Bearer(text), _) => {
            let token = ledger.read(|state| verify_token(state, &text));
            jar.resolve_identity(tenant, token).map_or(AuthVerdictV1::Refused, AuthVerdictV1::Allow)
        }
        (_, None) => AuthVerdictV1::Form,
        (AuthCheckV1::Begin(origin, return_to), Some((_, client))) => {
            let (verifier, redirect) =
                (pkce_verifier(random_bytes(&*ingress.cluster.seams().entropy)), format!("{origin}{CALLBACK_PATH}"));
            let pending = jar
                .encrypt(&Cookie::Pending([verifier.clone(), redirect.clone(), return_to.clone()]), PENDING_SECONDS)?;
            oidc.authorization_url(&client?, &redirect, &verifier).await.map_or_else(
                |error| error_verdict(error, return_to),
                |address| AuthVerdictV1::Provider(address, pending),
            )
        }
        (AuthCheckV1::Callback([pending, state, code]), Some((provider, client))) => match jar.decrypt(&pending)? {
            Some(Cookie::Pending([verifier, redirect, return_to])) if state_param(&verifier) == state => {
                if code.is_empty() {
                    return Ok(AuthVerdictV1::Denied(
                        "the provider returned no authorization code".to_owned(),
                        return_to,
                    ));
                }
                match oidc.exchange_code(&client?, [&redirect, &verifier, &code], jar.now_ms).await {
                    Ok(person) => {
                        match jar.issue_session(
                            tenant,
                            &session_cookie(&provider, person.clone()),
                            return_to.clone(),
                        )? {
                            // The user is not a member of the tenant, so the error message must not reveal the tenant's
                            // name.
                            AuthVerdictV1::Refused => AuthVerdictV1::Denied(report_no_grant(&person, None), return_to),
                            admitted => admitted,
                        }
                    }
                    Err(error) => error_verdict(error, return_to),
                }
            }
            _ => AuthVerdictV1::Refused,
        },
    })
}

//! An OpenID Connect client that supports the authorization code flow with PKCE, and the device flow (RFC 8628).
//!
//! The node fetches every ID token directly from the provider and verifies its signature. It keeps no state for pending
//! logins.

mod claims;
mod error;
mod http;
mod signature;
#[cfg(test)]
mod tests;

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use self::claims::Expected;
pub use self::claims::OidcUser;
pub use self::error::LoginError;
use self::error::sanitize;
pub(crate) use self::http::parse_secure_url;
use self::http::{ClientAuth, Http, Request, Response};
use self::signature::UnverifiedToken;

/// How long a provider's discovery document is cached.
const DISCOVERY_TTL: Duration = Duration::from_secs(60);
/// Time limit for checking a redirect URI.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Separates a device code from the PKCE verifier that the client keeps with it.
const PKCE_SEPARATOR: &str = " pkce=";

/// The cluster's client registration at a provider.
#[derive(Clone)]
pub struct Registration {
    /// The provider's URL.
    pub issuer: String,
    pub client_id: String,
    /// None for a public client.
    pub secret: Option<String>,
    /// Space-separated.
    pub scopes: String,
    /// The claim that lists a user's groups. Dots select nested fields.
    pub groups_claim: String,
}

/// The provider's response to a device authorization request.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct DeviceLogin {
    /// Used to poll for the result.
    pub device_code: String,
    /// The code that the user enters.
    pub user_code: String,
    /// The page on which the user enters the code.
    #[serde(alias = "verification_url")]
    pub verification_uri: String,
    /// The verification URL with the code included.
    pub verification_uri_complete: Option<String>,
    /// Polling interval in seconds.
    pub interval: Option<u64>,
}

#[derive(Debug, Clone, Deserialize)]
struct Endpoints {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    device_authorization_endpoint: Option<String>,
    userinfo_endpoint: Option<String>,
    jwks_uri: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Endpoints {
    fn preferred_auth(&self) -> ClientAuth {
        let supports = |name: &str| self.token_endpoint_auth_methods_supported.iter().flatten().any(|it| it == name);
        if supports("client_secret_post") && !supports("client_secret_basic") {
            ClientAuth::Form
        } else {
            ClientAuth::Basic
        }
    }
}

/// Derives a value from a login's verifier without revealing the verifier.
fn hash_verifier(purpose: &str, verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, format!("{purpose}{verifier}").as_bytes()))
}

/// Creates a login's PKCE verifier from random bytes.
pub fn pkce_verifier(random: [u8; 32]) -> String {
    URL_SAFE_NO_PAD.encode(random)
}

/// The OAuth `state` parameter for the login with this verifier.
pub fn state_param(verifier: &str) -> String {
    hash_verifier("state ", verifier)
}

#[derive(Debug, Default)]
pub struct Oidc {
    cache: Mutex<Option<(String, Instant, Endpoints)>>,
    http: Http,
}

impl Oidc {
    /// Sends a form with the client's credentials. Discovery does not say which authentication method a client is registered
    /// with, so the other methods are tried if the preferred one is rejected.
    async fn post(
        &self,
        client: &Registration,
        url: &str,
        preferred: ClientAuth,
        fields: &[(&str, &str)],
    ) -> Result<Value, LoginError> {
        let (client_id, secret) = (client.client_id.as_str(), client.secret.as_deref());
        let send = |auth| self.http.send(url, Request::Post { client_id, secret, auth, fields });
        let first = send(preferred).await?;
        for auth in [ClientAuth::Basic, ClientAuth::Form, ClientAuth::BasicAndId] {
            if auth != preferred && secret.is_some() && first.rejects_client() {
                let response = send(auth).await?;
                if !response.rejects_client() {
                    return response.into_json();
                }
            }
        }
        first.into_json()
    }

    async fn discover(&self, issuer: &str) -> Result<Endpoints, LoginError> {
        let cache = || self.cache.lock();
        if let Some((_, _, endpoints)) =
            cache().as_ref().filter(|(cached, at, _)| cached == issuer && at.elapsed() < DISCOVERY_TTL)
        {
            return Ok(endpoints.clone());
        }
        let base = issuer.trim_end_matches('/');
        let response = self.http.send(&format!("{base}/.well-known/openid-configuration"), Request::Get).await?;
        let found: Endpoints = serde_json::from_value(response.into_json()?)
            .map_err(|error| LoginError::Unavailable(sanitize(&format!("invalid discovery document: {error}"))))?;
        if found.issuer.trim_end_matches('/') != base {
            let other = sanitize(&found.issuer);
            return Err(LoginError::Unavailable(format!(
                "the discovery document has issuer {other}, expected {issuer}"
            )));
        }
        *cache() = Some((issuer.to_owned(), Instant::now(), found.clone()));
        Ok(found)
    }

    /// Checks that `issuer` serves a valid discovery document.
    pub async fn check_issuer(&self, issuer: &str) -> Result<(), LoginError> {
        self.discover(issuer).await.map(drop)
    }

    /// Builds the authorization URL. The browser returns to `redirect` with a code and the [`state_param`].
    ///
    /// # Errors
    /// Fails if the provider is unavailable.
    pub async fn authorization_url(
        &self,
        client: &Registration,
        redirect: &str,
        verifier: &str,
    ) -> Result<String, LoginError> {
        let mut url = parse_secure_url(&self.discover(&client.issuer).await?.authorization_endpoint)
            .map_err(|error| LoginError::Unavailable(error.to_string()))?;
        url.query_pairs_mut()
            .extend_pairs([("response_type", "code"), ("code_challenge_method", "S256"), ("redirect_uri", redirect)])
            .extend_pairs([
                ("client_id", &client.client_id),
                ("scope", &client.scopes),
                ("state", &state_param(verifier)),
            ])
            .extend_pairs([
                ("nonce", hash_verifier("nonce ", verifier)),
                ("code_challenge", hash_verifier("", verifier)),
            ]);
        Ok(url.into())
    }

    /// Probes whether the provider rejects a redirect URI. This is a heuristic: most providers return status 400 for an
    /// unregistered URI. `verifier` must not belong to a real login.
    pub async fn rejects_redirect(&self, client: &Registration, redirect: &str, verifier: &str) -> bool {
        let Ok(url) = self.authorization_url(client, redirect, verifier).await else { return false };
        let response = tokio::time::timeout(PROBE_TIMEOUT, self.http.send(&(url + "&prompt=none"), Request::Get)).await;
        matches!(response, Ok(Ok(response)) if response.status == 400)
    }

    /// Exchanges an authorization code for the user's identity.
    pub async fn exchange_code(
        &self,
        client: &Registration,
        [redirect, verifier, code]: [&str; 3],
        now_ms: u64,
    ) -> Result<OidcUser, LoginError> {
        let fields = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", redirect),
            ("code_verifier", verifier),
        ];
        self.redeem_grant(client, &fields, Some(&hash_verifier("nonce ", verifier)), now_ms).await
    }

    /// Starts a device login. With a `verifier` it uses PKCE, and the returned device code includes the verifier.
    ///
    /// # Errors
    /// Fails if the provider is unavailable or does not support the device flow.
    pub(crate) async fn begin_device(&self, client: &Registration, verifier: &str) -> Result<DeviceLogin, LoginError> {
        let unsupported = || LoginError::Refused("the provider does not support the device flow".to_owned());
        let url = self.discover(&client.issuer).await?.device_authorization_endpoint.ok_or_else(unsupported)?;
        let challenge = hash_verifier("", verifier);
        let fields = [
            ("scope", client.scopes.as_str()),
            ("code_challenge", challenge.as_str()),
            ("code_challenge_method", "S256"),
        ];
        // Send the secret in the form. Dex ignores Basic authentication at this endpoint, and reports the missing
        // secret only after the user has logged in.
        let response = self.post(client, &url, ClientAuth::Form, &fields).await?;
        let mut login: DeviceLogin = serde_json::from_value(response).map_err(|_| unsupported())?;
        login.device_code += &format!("{PKCE_SEPARATOR}{verifier}");
        Ok(login)
    }

    /// Polls a device login and returns the user's identity once it is complete.
    pub(crate) async fn poll_device(
        &self,
        client: &Registration,
        device_code: &str,
        now_ms: u64,
    ) -> Result<OidcUser, LoginError> {
        let mut fields = vec![("grant_type", "urn:ietf:params:oauth:grant-type:device_code")];
        match device_code.rsplit_once(PKCE_SEPARATOR) {
            Some((code, verifier)) => fields.extend([("device_code", code), ("code_verifier", verifier)]),
            None => fields.push(("device_code", device_code)),
        }
        self.redeem_grant(client, &fields, None, now_ms).await
    }

    /// Fetches the provider's signing keys. They are not cached, so a key rotation takes effect at once.
    async fn signing_keys(&self, endpoints: &Endpoints) -> Result<Value, LoginError> {
        let missing = || LoginError::Refused("the provider's discovery document has no jwks_uri".to_owned());
        let response = self.http.send(endpoints.jwks_uri.as_ref().ok_or_else(missing)?, Request::Get).await;
        // Report a failure as permanent: the single-use code has already been redeemed, so a retry cannot succeed.
        let failed = |error| LoginError::Refused(format!("failed to fetch the provider's signing keys: {error}"));
        response.and_then(Response::into_json).map_err(failed)
    }

    async fn redeem_grant(
        &self,
        client: &Registration,
        fields: &[(&str, &str)],
        nonce: Option<&str>,
        now_ms: u64,
    ) -> Result<OidcUser, LoginError> {
        let endpoints = self.discover(&client.issuer).await?;
        let tokens = self.post(client, &endpoints.token_endpoint, endpoints.preferred_auth(), fields).await?;
        let missing = || LoginError::Refused("the identity provider returned no ID token".to_owned());
        let token = UnverifiedToken::parse(tokens["id_token"].as_str().ok_or_else(missing)?)?;
        let keys = if token.is_symmetric() { Value::Null } else { self.signing_keys(&endpoints).await? };
        let claims = token.verify(&keys, client.secret.as_deref())?;
        claims::validate(&claims, Expected { issuer: &endpoints.issuer, client_id: &client.client_id, nonce, now_ms })?;
        let userinfo = match (&endpoints.userinfo_endpoint, tokens["access_token"].as_str()) {
            (Some(url), Some(access)) if claims::needs_userinfo(&claims, &client.groups_claim) => {
                self.http.send(url, Request::GetWithToken(access)).await.and_then(Response::into_json)
            }
            _ => Ok(Value::Null),
        };
        // The ID token alone may match a grant, so a userinfo error does not end the login.
        let mut user =
            claims::user_from_claims(&claims, userinfo.as_ref().unwrap_or(&Value::Null), &client.groups_claim);
        if let Err(error) = userinfo {
            user.claims_summary += &format!("; the userinfo request failed: {error}");
        }
        Ok(user)
    }
}

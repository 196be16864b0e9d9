//! A client of OpenID Connect: the code flow with PKCE, and the device flow (RFC 8628).
//!
//! The node fetches every ID token from the provider itself, and takes none from a client. So TLS vouches for the token, and its
//! signature is not checked (OpenID Connect Core, 3.1.3.7). Nothing of a login under way is kept here.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::RequestBuilder;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use url::{Url, form_urlencoded};

use crate::web;

/// Longest answer of a provider.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// Requests to the provider under way. Anybody can cause them.
const REQUESTS_MAX: usize = 32;
/// How long a further one waits for its turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the addresses of a provider are used before they are fetched again.
const KNOWN_FOR: Duration = Duration::from_secs(60);
/// How far the provider's clock may be behind.
const SKEW_SECONDS: u64 = 300;

/// Why nobody is logged in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoginError {
    /// The provider cannot be used now.
    Away(String),
    /// It does not vouch for anybody.
    Refused(String),
    /// The person has not finished yet; `true` if the provider wants to be asked less often.
    Pending(bool),
}

/// The cluster as a client of a provider.
#[derive(Clone)]
pub struct Registration {
    /// The provider's address.
    pub issuer: String,
    /// The cluster's name there.
    pub client_id: String,
    /// None for a public client.
    pub secret: Option<String>,
    /// With spaces between them.
    pub scopes: String,
    /// The claim with a person's groups; dots lead into objects.
    pub groups_claim: String,
}

/// Somebody for whom the provider vouches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Person {
    /// Never changes, and is nobody else's.
    pub subject: String,
    /// For people.
    pub name: String,
    /// Only one that the provider has verified.
    pub email: Option<String>,
    /// As the provider names them.
    pub groups: Vec<String>,
}

/// What a person needs to log in on another device.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct DeviceLogin {
    /// With which the result is asked for.
    pub device_code: String,
    /// What the person types.
    pub user_code: String,
    /// Where.
    #[serde(alias = "verification_url")]
    pub verification_uri: String,
    /// The same with the code in it.
    pub verification_uri_complete: Option<String>,
    /// Seconds between two questions.
    pub interval: Option<u64>,
}

#[derive(Debug, Clone, Deserialize)]
struct Endpoints {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    device_authorization_endpoint: Option<String>,
    userinfo_endpoint: Option<String>,
}

/// Reads an address of a provider, which has TLS unless it is on this host.
///
/// # Errors
/// The rule that it breaks.
pub fn safe_url(text: &str) -> Result<Url, String> {
    let is_safe =
        |url: &Url| url.scheme() == "https" || (url.scheme() == "http" && url.host_str().is_some_and(web::is_here));
    Url::parse(text).ok().filter(is_safe).ok_or_else(|| "an address that begins with https://".to_owned())
}

/// A text that follows from the verifier of a login, and does not tell it.
fn hashed(purpose: &str, verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, format!("{purpose}{verifier}").as_bytes()))
}

/// The secret of one login in a browser, from random bytes.
pub fn verifier(random: [u8; 32]) -> String {
    URL_SAFE_NO_PAD.encode(random)
}

/// The `state` with which the provider sends the browser of this login back.
pub fn state(verifier: &str) -> String {
    hashed("state ", verifier)
}

/// The claims of an ID token, if it is for this client and this login. Pure.
pub(crate) fn claims(
    token: &str,
    (issuer, client): (&str, &str),
    nonce: Option<&str>,
    now_ms: u64,
) -> Result<Value, String> {
    let payload = token.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
    let claims: Value =
        payload.and_then(|bytes| serde_json::from_slice(&bytes).ok()).ok_or("its ID token cannot be read")?;
    let is_for_us =
        claims["aud"] == client || claims["aud"].as_array().is_some_and(|all| all.iter().any(|it| it == client));
    let faults = [
        (claims["iss"] != issuer, "is of another issuer"),
        (!is_for_us || claims.get("azp").is_some_and(|party| party != client), "is for another client"),
        (claims["exp"].as_f64().is_none_or(|end| end + (SKEW_SECONDS as f64) < (now_ms / 1_000) as f64), "has expired"),
        (nonce.is_some_and(|nonce| claims["nonce"] != nonce), "is of another login"),
        (claims["sub"].as_str().is_none_or(str::is_empty), "names nobody"),
    ];
    faults.into_iter().find(|(is, _)| *is).map_or(Ok(claims), |(_, fault)| Err(format!("its ID token {fault}")))
}

fn groups_in<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| name.split('.').try_fold(claims, |inner, key| inner.get(key)))
}

pub(crate) fn person(claims: &Value, groups_claim: &str) -> Person {
    let text = |key: &str| claims[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let groups = match groups_in(claims, groups_claim) {
        Some(Value::Array(all)) => all.iter().filter_map(|group| Some(group.as_str()?.to_owned())).collect(),
        Some(Value::String(one)) => vec![one.clone()],
        _ => Vec::new(),
    };
    let (subject, email) =
        (text("sub").unwrap_or_default(), text("email").filter(|_| claims["email_verified"] == true));
    let name = text("preferred_username").or_else(|| email.clone()).unwrap_or_else(|| subject.clone());
    Person { subject, name, email, groups }
}

/// Asks providers.
#[derive(Debug)]
pub struct Oidc {
    known: Mutex<Option<(String, Instant, Endpoints)>>,
    places: Semaphore,
}

impl Default for Oidc {
    fn default() -> Self {
        Oidc { known: Mutex::default(), places: Semaphore::new(REQUESTS_MAX) }
    }
}

impl Oidc {
    async fn ask(
        &self,
        url: &str,
        request: impl FnOnce(reqwest::Client, Url) -> RequestBuilder,
    ) -> Result<Value, LoginError> {
        let away = LoginError::Away;
        let place = tokio::time::timeout(TURN_TIMEOUT, self.places.acquire()).await;
        let _place = place.map_err(|_| away("too many logins are under way".to_owned()))?;
        let url = safe_url(url).map_err(|_| away("it names an address without TLS".to_owned()))?;
        let client =
            web::client(url.host_str().unwrap_or_default()).build().map_err(|error| away(web::unanswered(error)))?;
        let answer = request(client, url).header(ACCEPT, "application/json").send().await;
        let answer = answer.map_err(|error| away(web::unanswered(error)))?;
        let status = answer.status();
        let json =
            web::body(answer, ANSWER_BYTES_MAX).await.and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
        let json = json.filter(Value::is_object).ok_or_else(|| away(format!("it answers {status}, without JSON")))?;
        match json["error"].as_str() {
            Some("authorization_pending") => Err(LoginError::Pending(false)),
            Some("slow_down") => Err(LoginError::Pending(true)),
            Some(error) if !status.is_server_error() => Err(LoginError::Refused(format!(
                "it says {}",
                error.chars().filter(char::is_ascii_graphic).take(64).collect::<String>()
            ))),
            _ if status.is_success() => Ok(json),
            _ => Err(away(format!("it answers {status}"))),
        }
    }

    async fn post(&self, client: &Registration, url: &str, fields: &[(&str, &str)]) -> Result<Value, LoginError> {
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("client_id", &client.client_id)
            .extend_pairs(fields)
            .finish();
        const RESERVED: &percent_encoding::AsciiSet =
            &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
        let encoded = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
        self.ask(url, |http, url| {
            let post = http.post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form);
            client
                .secret
                .iter()
                .fold(post, |post, secret| post.basic_auth(encoded(&client.client_id), Some(encoded(secret))))
        })
        .await
    }

    async fn endpoints(&self, issuer: &str) -> Result<Endpoints, LoginError> {
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, _, endpoints)) = known().as_ref().filter(|(of, at, _)| of == issuer && at.elapsed() < KNOWN_FOR)
        {
            return Ok(endpoints.clone());
        }
        let base = issuer.trim_end_matches('/');
        let found = self.ask(&format!("{base}/.well-known/openid-configuration"), |http, url| http.get(url)).await?;
        let found =
            serde_json::from_value::<Endpoints>(found).ok().filter(|found| found.issuer.trim_end_matches('/') == base);
        let found = found
            .ok_or_else(|| LoginError::Away("its configuration is incomplete, or of another issuer".to_owned()))?;
        *known() = Some((issuer.to_owned(), Instant::now(), found.clone()));
        Ok(found)
    }

    /// Checks that an address is that of a provider.
    ///
    /// # Errors
    /// Why not.
    pub async fn check(&self, issuer: &str) -> Result<(), LoginError> {
        self.endpoints(issuer).await.map(drop)
    }

    /// Where a browser logs in. It comes back to `redirect` with a code and the [`state`].
    ///
    /// # Errors
    /// When the provider is away.
    pub async fn begin(&self, client: &Registration, redirect: &str, verifier: &str) -> Result<String, LoginError> {
        let mut url =
            safe_url(&self.endpoints(&client.issuer).await?.authorization_endpoint).map_err(LoginError::Away)?;
        url.query_pairs_mut()
            .extend_pairs([("response_type", "code"), ("code_challenge_method", "S256"), ("redirect_uri", redirect)])
            .extend_pairs([("client_id", &client.client_id), ("scope", &client.scopes), ("state", &state(verifier))])
            .extend_pairs([("nonce", hashed("nonce ", verifier)), ("code_challenge", hashed("", verifier))]);
        Ok(url.into())
    }

    /// The person whose browser has come back with a code.
    ///
    /// # Errors
    /// See [`LoginError`].
    pub async fn finish(
        &self,
        client: &Registration,
        [redirect, verifier, code]: [&str; 3],
        now_ms: u64,
    ) -> Result<Person, LoginError> {
        let fields = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", redirect),
            ("code_verifier", verifier),
        ];
        self.redeem(client, &fields, Some(&hashed("nonce ", verifier)), now_ms).await
    }

    /// Begins a login on another device.
    ///
    /// # Errors
    /// When the provider is away, or has no such logins.
    pub async fn begin_device(&self, client: &Registration) -> Result<DeviceLogin, LoginError> {
        let none = || LoginError::Refused("it offers no login for devices".to_owned());
        let url = self.endpoints(&client.issuer).await?.device_authorization_endpoint.ok_or_else(none)?;
        serde_json::from_value(self.post(client, &url, &[("scope", &client.scopes)]).await?).map_err(|_| none())
    }

    /// The person who has logged in on another device.
    ///
    /// # Errors
    /// See [`LoginError`].
    pub async fn finish_device(
        &self,
        client: &Registration,
        device_code: &str,
        now_ms: u64,
    ) -> Result<Person, LoginError> {
        let fields = [("grant_type", "urn:ietf:params:oauth:grant-type:device_code"), ("device_code", device_code)];
        self.redeem(client, &fields, None, now_ms).await
    }

    async fn redeem(
        &self,
        client: &Registration,
        fields: &[(&str, &str)],
        nonce: Option<&str>,
        now_ms: u64,
    ) -> Result<Person, LoginError> {
        let endpoints = self.endpoints(&client.issuer).await?;
        let tokens = self.post(client, &endpoints.token_endpoint, fields).await?;
        let token = tokens["id_token"].as_str().unwrap_or_default();
        let mut claims =
            claims(token, (&endpoints.issuer, &client.client_id), nonce, now_ms).map_err(LoginError::Refused)?;
        // Some providers keep their ID tokens small.
        if let (None, Some(url), Some(access)) =
            (groups_in(&claims, &client.groups_claim), &endpoints.userinfo_endpoint, tokens["access_token"].as_str())
        {
            let more = self.ask(url, |http, url| http.get(url).bearer_auth(access)).await?;
            if more["sub"] == claims["sub"] {
                more.as_object().into_iter().flatten().for_each(|(key, value)| claims[key] = value.clone());
            }
        }
        Ok(person(&claims, &client.groups_claim))
    }
}

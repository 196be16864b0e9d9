//! A registry client for one pull.
//!
//! Every response is limited in size and time; callers check digests and sizes. Credentials live only as long as the
//! pull, so one tenant's login is never used for another.

use std::time::Duration;

use fabric::retry;
use reqwest::header::{ACCEPT, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, RANGE, WWW_AUTHENTICATE};
use reqwest::{RequestBuilder, Response, StatusCode, Url, redirect};
use serde::Deserialize;
use smartnode_http_client::{Timeouts, http_client_for, retry_after};
use tokio::sync::Mutex;

use super::challenge::{Challenge, may_redirect};
use super::credentials::Credentials;
use super::error::RegistryError;
use super::policy::RegistryPolicy;
use super::reference::Reference;
use crate::oci::feed::FeedWriter;

const REDIRECTS_MAX: usize = 5;
/// Maximum size of a token or error response.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
const DIGEST_HEADER: &str = "docker-content-digest";
/// Accepted media types for manifests and indexes.
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

/// The authentication sent with a request.
#[derive(Clone)]
enum Auth {
    None,
    Basic,
    Bearer(String),
}

/// A client for one image of a registry.
pub(crate) struct RegistryClient {
    http: reqwest::Client,
    /// Base URL of the API.
    address: Url,
    reference: Reference,
    /// The scope to request in a token if the registry names none.
    scope: Option<String>,
    credentials: Credentials,
    /// The authentication that was last accepted.
    auth: Mutex<Auth>,
    timeouts: Timeouts,
    policy: RegistryPolicy,
}

/// Token services return the token in either `token` or `access_token`.
#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

#[derive(Deserialize)]
struct ErrorResponse {
    errors: Vec<ErrorDetail>,
}

#[derive(Deserialize)]
struct ErrorDetail {
    message: Option<String>,
    code: Option<String>,
}

fn registry_http_client(
    address: &Url,
    timeouts: &Timeouts,
    policy: &RegistryPolicy,
) -> Result<reqwest::Client, reqwest::Error> {
    let redirect_policy = policy.clone();
    let follow = move |attempt: redirect::Attempt<'_>| {
        let allowed = attempt.previous().last().is_some_and(|from| may_redirect(&redirect_policy, from, attempt.url()));
        match allowed && attempt.previous().len() <= REDIRECTS_MAX {
            true => attempt.follow(),
            false => attempt.error("the registry redirected too many times or to a forbidden address"),
        }
    };
    http_client_for(address, timeouts, |builder| {
        let builder = builder.redirect(redirect::Policy::custom(follow.clone()));
        match policy {
            RegistryPolicy::Any => builder,
            RegistryPolicy::Restricted(_) => builder.dns_resolver(policy.clone()),
        }
    })
}

/// Fetches a small text page from a tenant-supplied URL; `None` on any failure.
pub async fn fetch_page(address: &str, policy: &RegistryPolicy, bytes_max: usize) -> Option<String> {
    let address = Url::parse(address).ok().filter(|url| url.host_str().is_some_and(|host| policy.allows(host)))?;
    let response = registry_http_client(&address, &Timeouts::default(), policy).ok()?.get(address).send().await.ok()?;
    String::from_utf8(read_body(response.error_for_status().ok()?, bytes_max).await.ok()?).ok()
}

/// Reads a response body of at most `max` bytes.
async fn read_body(mut response: Response, max: usize) -> Result<Vec<u8>, RegistryError> {
    smartnode_http_client::read_body(&mut response, max).await?.ok_or(RegistryError::TooLarge { max })
}

fn header_str(headers: &HeaderMap, name: impl reqwest::header::AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

impl RegistryClient {
    /// A client for the image that a reference names. Sends nothing yet.
    ///
    /// # Errors
    /// When the reference yields no valid address, or this host has no certificate authorities.
    pub(crate) fn new(
        reference: &Reference,
        credentials: &Credentials,
        timeouts: Timeouts,
        policy: RegistryPolicy,
    ) -> Result<Self, RegistryError> {
        let address = Url::parse(&reference.api_url()).map_err(|error| RegistryError::Address(error.to_string()))?;
        let policy = if address.scheme() == "http" { policy.for_plain_http() } else { policy };
        if !address.host_str().is_some_and(|host| policy.allows(host)) {
            return Err(RegistryError::Address("this tenant is not allowed to access the host".into()));
        }
        Ok(RegistryClient {
            http: registry_http_client(&address, &timeouts, &policy).map_err(RegistryError::Tls)?,
            address,
            reference: reference.clone(),
            scope: Some(format!("repository:{}:pull", reference.repository())),
            credentials: credentials.clone(),
            auth: Mutex::new(Auth::None),
            timeouts,
            policy,
        })
    }

    fn with_auth(&self, request: RequestBuilder, auth: &Auth) -> RequestBuilder {
        match (auth, &self.credentials) {
            (Auth::Bearer(token), _) => request.bearer_auth(token),
            (Auth::Basic, Credentials::Password { user, password }) => request.basic_auth(user, Some(password)),
            _ => request,
        }
    }

    /// Sends a request. On a 401 response, authenticates and retries once.
    async fn send(&self, request: impl Fn(&reqwest::Client) -> RequestBuilder) -> Result<Response, RegistryError> {
        let auth = self.auth.lock().await.clone();
        let first = self.with_auth(request(&self.http), &auth).send().await?;
        // After a redirect, the challenge is another server's, whose token service must not get these credentials.
        if first.status() != StatusCode::UNAUTHORIZED || first.url().origin() != self.address.origin() {
            return self.check_status(first).await;
        }
        let headers = first.headers().get_all(WWW_AUTHENTICATE).iter();
        let mut challenges: Vec<Challenge> =
            headers.filter_map(|header| Challenge::parse(header.to_str().ok()?)).collect();
        // A token is preferred if the registry accepts either.
        challenges.sort_by_key(|challenge| *challenge == Challenge::Basic);
        let auth = match challenges.into_iter().next() {
            Some(Challenge::Basic) if matches!(self.credentials, Credentials::Password { .. }) => Auth::Basic,
            Some(Challenge::Bearer { realm, service, scope }) => {
                Auth::Bearer(self.fetch_token(&realm, service, scope).await?)
            }
            _ => return Err(self.login_error()),
        };
        let second = self.with_auth(request(&self.http), &auth).send().await?;
        let response = self.check_status(second).await?;
        *self.auth.lock().await = auth;
        Ok(response)
    }

    fn login_error(&self) -> RegistryError {
        let (image, registry) = (self.reference.short_name(), self.reference.registry().to_owned());
        RegistryError::Login { image, registry, had_credentials: self.credentials != Credentials::Anonymous }
    }

    /// Fetches a bearer token from `realm`, the token service named in the registry's challenge.
    async fn fetch_token(
        &self,
        realm: &str,
        service: Option<String>,
        scope: Option<String>,
    ) -> Result<String, RegistryError> {
        let mut url = Url::parse(realm).map_err(|error| RegistryError::Address(error.to_string()))?;
        if !may_redirect(&self.policy, &self.address, &url) {
            return Err(RegistryError::Address(format!("refusing to send credentials to {url}")));
        }
        let optional = [("scope", scope.or(self.scope.clone())), ("service", service)];
        let mut params: Vec<(&str, String)> =
            optional.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        let request = match &self.credentials {
            Credentials::IdentityToken(token) => {
                params.push(("grant_type", "refresh_token".to_owned()));
                params.push(("client_id", "smartnode".to_owned()));
                params.push(("refresh_token", token.clone()));
                // A form is encoded like the query of a URL.
                let mut form = url.clone();
                form.query_pairs_mut().clear().extend_pairs(&params);
                let form = form.query().unwrap_or_default().to_owned();
                self.http.post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
            }
            _ => {
                url.query_pairs_mut().extend_pairs(&params);
                self.with_auth(self.http.get(url), &Auth::Basic)
            }
        };
        let response = request.send().await?;
        if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&response.status()) {
            return Err(self.login_error());
        }
        let body = read_body(self.check_status(response).await?, RESPONSE_BYTES_MAX).await?;
        let token: TokenResponse = serde_json::from_slice(&body).map_err(|_| RegistryError::BadResponse("a token"))?;
        token.token.or(token.access_token).ok_or(RegistryError::BadResponse("a token"))
    }

    /// Passes a successful response through, and converts any other into an error.
    async fn check_status(&self, response: Response) -> Result<Response, RegistryError> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let wait = retry_after(response.headers());
        // An oversized or unreadable error body is treated as empty.
        let body = read_body(response, RESPONSE_BYTES_MAX).await.unwrap_or_default();
        let message =
            serde_json::from_slice::<ErrorResponse>(&body).ok().and_then(|parsed| parsed.errors.into_iter().next());
        let message = message.and_then(|detail| detail.message.filter(|text| !text.is_empty()).or(detail.code));
        let registry = self.reference.registry().to_owned();
        Err(match status {
            StatusCode::NOT_FOUND => RegistryError::NotFound { image: self.reference.short_name(), registry },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => self.login_error(),
            _ => RegistryError::Status {
                registry,
                status: status.as_u16(),
                message: message.map(|text| text.chars().take(300).collect()),
                retry_after: wait,
            },
        })
    }

    fn url(&self, kind: &str, name: &str) -> Result<Url, RegistryError> {
        let path = format!("{}/{kind}/{name}", self.reference.repository());
        self.address.join(&path).map_err(|error| RegistryError::Address(error.to_string()))
    }

    /// Retries a request after transient failures.
    async fn with_retries<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, RegistryError> {
        retry(request, |error, failures| self.retry_delay(error, failures)).await
    }

    fn retry_delay(&self, error: &RegistryError, failures: u32) -> Option<Duration> {
        let pause = self.timeouts.backoff(failures, error.retry_class())?;
        tracing::debug!(registry = self.reference.registry(), %error, ?pause, "retrying a registry request");
        Some(pause)
    }

    /// Gets a manifest or index, by tag or digest.
    ///
    /// # Errors
    /// See [`RegistryError`]. The digest is not checked here.
    pub(crate) async fn fetch_manifest(&self, version: &str, max: usize) -> Result<Vec<u8>, RegistryError> {
        let url = self.url("manifests", version)?;
        self.with_retries(|| async {
            let response = self.send(|http| http.get(url.clone()).header(ACCEPT, MANIFEST_TYPES)).await?;
            read_body(response, max).await
        })
        .await
    }

    /// Resolves the reference with a HEAD request. `None` if the registry sends no digest header.
    pub(crate) async fn fetch_digest(&self) -> Result<Option<String>, RegistryError> {
        let url = self.url("manifests", self.reference.version())?;
        self.with_retries(|| async {
            let response = self.send(|http| http.head(url.clone()).header(ACCEPT, MANIFEST_TYPES)).await?;
            Ok(header_str(response.headers(), DIGEST_HEADER).filter(|text| text.contains(':')).map(str::to_owned))
        })
        .await
    }

    /// Checks that the registry accepts the credentials, independent of any image.
    ///
    /// # Errors
    /// See [`RegistryError`]; in particular [`RegistryError::Login`].
    pub(crate) async fn check_login(mut self) -> Result<(), RegistryError> {
        self.scope = None;
        self.with_retries(|| async { self.send(|http| http.get(self.address.clone())).await.map(drop) }).await
    }

    /// Gets a small blob as a whole.
    ///
    /// # Errors
    /// See [`RegistryError`]. The digest is not checked here.
    pub(crate) async fn fetch_blob(&self, digest: &str, max: usize) -> Result<Vec<u8>, RegistryError> {
        let url = self.url("blobs", digest)?;
        self.with_retries(|| async { read_body(self.send(|http| http.get(url.clone())).await?, max).await }).await
    }

    /// Streams a blob of `size` bytes to `to`. A broken stream is resumed where it ended.
    ///
    /// # Errors
    /// See [`RegistryError`]. The digest is not checked here, but by the reader of the stream.
    pub(crate) async fn stream_blob(
        &self,
        digest: &str,
        size: u64,
        to: &FeedWriter,
        on_progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), RegistryError> {
        let url = self.url("blobs", digest)?;
        let (mut done, mut failures) = (0, 0);
        while done < size {
            let before = done;
            if let Err(error) = self.resume_blob(&url, size, &mut done, to, on_progress).await {
                failures = if done > before { 1 } else { failures + 1 };
                let pause = self.retry_delay(&error, failures).ok_or(error)?;
                tokio::time::sleep(pause).await;
            }
        }
        Ok(())
    }

    /// Requests the rest of the blob and forwards it to `to`.
    async fn resume_blob(
        &self,
        url: &Url,
        size: u64,
        done: &mut u64,
        to: &FeedWriter,
        on_progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), RegistryError> {
        let range = (*done > 0).then(|| format!("bytes={done}-"));
        let request = |http: &reqwest::Client| match &range {
            Some(range) => http.get(url.clone()).header(RANGE, range),
            None => http.get(url.clone()),
        };
        let mut response = self.send(request).await?;
        // A registry without range support resends the whole blob, so skip the bytes already received.
        let mut skip = if response.status() == StatusCode::PARTIAL_CONTENT { 0 } else { *done };
        let range_matches =
            header_str(response.headers(), CONTENT_RANGE).map(|range| range.starts_with(&format!("bytes {done}-")));
        if skip == 0 && *done > 0 && range_matches != Some(true) {
            return Err(RegistryError::BadResponse("the requested byte range"));
        }
        while let Some(chunk) = response.chunk().await? {
            let skipped = skip.min(chunk.len() as u64);
            skip -= skipped;
            let fresh = chunk[skipped as usize..].to_vec();
            let count = fresh.len() as u64;
            if *done + count > size {
                return Err(RegistryError::Size { expected: size });
            }
            to.send(fresh).await.map_err(|_| RegistryError::ReaderGone)?;
            *done += count;
            on_progress(count);
        }
        if *done < size { Err(RegistryError::Truncated { done: *done, size }) } else { Ok(()) }
    }
}

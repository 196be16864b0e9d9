//! Orders certificates from an ACME server (RFC 8555), and fetches their renewal windows (RFC 9773).
//!
//! An HTTP-01 response depends only on the account key, so any ingress node with the key's thumbprint can serve it. A
//! DNS-01 response differs for each order, and the caller must publish it.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{DATE, HeaderMap, HeaderValue, RETRY_AFTER};
use hyper::{Method, Request, Response, StatusCode};
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeType,
    Error as ClientError, ExternalAccountKey, HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus,
    Problem, RetryPolicy,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use smartnode_http_client::{Trust, build_client, read_body};
use thiserror::Error;

use crate::limits::{ACME_BYTES_MAX, ACME_TIMEOUT, ORDER_TIMEOUT};

const DEFAULT_RETRY_AFTER_SECS: &str = "21600";
/// Applies to status 429 or 503 without a usable `Retry-After`.
const DEFAULT_THROTTLE_DELAY: Duration = Duration::from_secs(600);

#[derive(Debug, Error)]
pub enum AcmeError {
    /// The server refuses, or cannot be reached.
    #[error("ACME request failed")]
    Server(#[from] ClientError),
    /// The HTTP client could not be created.
    #[error("no CA certificates found on this host to verify the ACME server")]
    Trust(#[source] reqwest::Error),
    /// The account's record is damaged.
    #[error("failed to read the ACME account")]
    Account(#[from] serde_json::Error),
    #[error("the ACME server offers no {0} challenge for this domain")]
    NoChallenge(&'static str),
    /// The server did not receive the challenge response, and gave this explanation.
    #[error("validation failed: {0}")]
    ChallengeFailed(String),
    #[error("the certificate has no authority key identifier")]
    NoIdentifier,
}

/// The server asks the client to come back later.
#[derive(Debug, Error)]
#[error("{status}: {detail}")]
pub struct Throttled {
    status: StatusCode,
    detail: String,
    pub retry_after: Duration,
}

impl Throttled {
    fn new(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let detail = serde_json::from_slice::<Problem>(body).ok().and_then(|problem| problem.detail);
        let retry_after = retry_after(headers).unwrap_or(DEFAULT_THROTTLE_DELAY);
        Throttled { status, detail: detail.unwrap_or_else(|| "no details".to_owned()), retry_after }
    }

    /// Whether the whole server is unavailable. A rate limit may concern only one domain.
    pub fn is_outage(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }
}

/// A date is compared with the server's own clock.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let now = httpdate::parse_http_date(headers.get(DATE)?.to_str().ok()?).ok()?;
    Some(httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default())
}

/// Binds a new ACME account to a customer account at the CA (RFC 8555, 7.3.4).
#[derive(PartialEq, Eq)]
pub struct ExternalAccount {
    pub key_id: String,
    pub hmac_key: Vec<u8>,
}

/// How the ACME server verifies control of a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validation {
    Http,
    Dns,
}

/// When the server suggests renewing a certificate, in Unix milliseconds. It is in the past for a revoked one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewalWindow {
    pub start_ms: u64,
    pub end_ms: u64,
    /// Delay before the window should be fetched again.
    pub retry_after_ms: u64,
}

impl AcmeError {
    pub fn throttled(&self) -> Option<&Throttled> {
        match self {
            AcmeError::Server(ClientError::Other(error)) => error.downcast_ref(),
            _ => None,
        }
    }

    /// Whether the `replaces` field may have caused this error. RFC 9773 names no error type for most such cases.
    fn rejects_replacement(&self) -> bool {
        match self {
            AcmeError::Server(ClientError::Api(problem)) => {
                let kind = problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next());
                matches!(kind, Some("alreadyReplaced" | "conflict" | "malformed" | "unauthorized"))
            }
            AcmeError::Server(ClientError::Unsupported(_)) => true,
            // The library reports in this form that the server has ignored the field.
            AcmeError::Server(ClientError::Other(error)) => !error.is::<Throttled>() && !error.is::<reqwest::Error>(),
            _ => false,
        }
    }

    /// Whether the server no longer recognizes the account, so a new one may help.
    pub fn is_unknown_account(&self) -> bool {
        let kind = match self {
            AcmeError::Server(ClientError::Api(problem)) => problem.r#type.as_deref(),
            _ => None,
        };
        kind.is_some_and(|kind| kind.ends_with(":accountDoesNotExist"))
    }
}

struct AcmeHttpClient(reqwest::Client);

impl AcmeHttpClient {
    fn new(directory: &str) -> Result<Box<Self>, AcmeError> {
        // A plain HTTP URL is used only for a local ACME server, so skip the proxy and the system CA certificates,
        // which may be missing.
        let is_local = directory.starts_with("http://");
        let client = build_client(if is_local { Trust::Nothing } else { Trust::Host }, |builder| {
            let builder = builder.timeout(ACME_TIMEOUT).redirect(reqwest::redirect::Policy::default());
            if is_local { builder.no_proxy() } else { builder }
        });
        Ok(Box::new(AcmeHttpClient(client.map_err(AcmeError::Trust)?)))
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, ClientError>> + Send>> {
        let client = self.0.clone();
        let failed = |error: reqwest::Error| ClientError::Other(Box::new(error));
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let is_get = parts.method == Method::GET;
            let collected: Result<_, Infallible> = body.collect().await;
            let Ok(body) = collected;
            let request = reqwest::Request::try_from(Request::from_parts(parts, body.to_bytes())).map_err(failed)?;
            let mut reply = client.execute(request).await.map_err(failed)?;
            let Some(bytes) = read_body(&mut reply, ACME_BYTES_MAX).await.map_err(failed)? else {
                return Err(ClientError::Str("ACME response exceeds the size limit"));
            };
            // The library's errors omit the headers.
            if matches!(reply.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
                return Err(ClientError::Other(Box::new(Throttled::new(reply.status(), reply.headers(), &bytes))));
            }
            let mut response = Response::new(Full::new(Bytes::from(bytes)));
            *response.status_mut() = reply.status();
            response.headers_mut().extend(reply.headers().clone());
            // The library panics if this delay overflows the clock, and rejects a renewal window without one.
            let is_huge = |value: &HeaderValue| {
                value.to_str().is_ok_and(|text| text.trim().parse::<u64>().is_ok_and(|it| it > u32::MAX.into()))
            };
            if response.headers().get(RETRY_AFTER).map_or(is_get, is_huge) {
                response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static(DEFAULT_RETRY_AFTER_SECS));
            }
            Ok(response.into())
        })
    }
}

/// An account at an ACME server, which orders certificates.
pub struct AcmeClient {
    account: Account,
    /// The secret credentials of a newly registered account, for the caller to store. `None` after
    /// [`AcmeClient::restore`].
    pub credentials: Option<String>,
}

impl AcmeClient {
    /// Creates an account, which accepts the server's terms of service.
    pub async fn register(
        directory: &str,
        contact: Option<&str>,
        external: Option<&ExternalAccount>,
    ) -> Result<Self, AcmeError> {
        let external = external.map(|it| ExternalAccountKey::new(it.key_id.clone(), &it.hmac_key));
        let contact: Vec<String> = contact.iter().map(|address| format!("mailto:{address}")).collect();
        let contact: Vec<&str> = contact.iter().map(String::as_str).collect();
        let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let builder = Account::builder_with_http(AcmeHttpClient::new(directory)?);
        let (account, credentials) = builder.create(&new, directory.to_owned(), external.as_ref()).await?;
        Ok(AcmeClient { account, credentials: Some(serde_json::to_string(&credentials)?) })
    }

    /// Uses an existing account.
    pub async fn restore(directory: &str, credentials: &str) -> Result<Self, AcmeError> {
        let credentials: AccountCredentials = serde_json::from_str(credentials)?;
        let account = Account::builder_with_http(AcmeHttpClient::new(directory)?).from_credentials(credentials).await?;
        Ok(AcmeClient { account, credentials: None })
    }

    /// The account key's thumbprint. A challenge response is `TOKEN.THUMBPRINT`.
    pub fn thumbprint(&self) -> &str {
        self.account.key_thumbprint()
    }

    /// Fetches the renewal window of the first certificate in a PEM chain. Fails if the server does not support ARI.
    pub async fn renewal_window(&self, chain: &str) -> Result<RenewalWindow, AcmeError> {
        let id = certificate_id(chain).ok_or(AcmeError::NoIdentifier)?;
        let (info, retry_after) = self.account.renewal_info(&id).await?;
        let [start_ms, end_ms] = [info.suggested_window.start, info.suggested_window.end]
            .map(|time| u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1000);
        Ok(RenewalWindow { start_ms, end_ms, retry_after_ms: retry_after.as_millis() as u64 })
    }

    /// Places an order. `replaces` is the PEM chain of the previous certificate; naming it can exempt the order from
    /// rate limits.
    pub async fn order(
        &self,
        domain: &str,
        validation: Validation,
        replaces: Option<&str>,
    ) -> Result<PendingOrder, AcmeError> {
        let (identifiers, mut replaces) = ([Identifier::Dns(domain.to_owned())], replaces.and_then(certificate_id));
        let order = loop {
            let (request, is_replacement) = match replaces.take() {
                Some(id) => (NewOrder::new(&identifiers).replaces(id), true),
                None => (NewOrder::new(&identifiers), false),
            };
            match self.account.new_order(&request).await.map_err(AcmeError::from) {
                // An interrupted order may have replaced the certificate already, or another account obtained it.
                Err(error) if is_replacement && error.rejects_replacement() => {}
                placed => break placed?,
            }
        };
        let mut pending = PendingOrder { order, validation, dns_value: None };
        pending.open_challenge(false).await?;
        Ok(pending)
    }
}

fn certificate_id(chain: &str) -> Option<CertificateIdentifier<'static>> {
    CertificateIdentifier::try_from(&CertificateDer::from_pem_slice(chain.as_bytes()).ok()?).ok()
}

/// An order for one domain that awaits validation.
pub struct PendingOrder {
    order: Order,
    validation: Validation,
    /// The TXT value to publish. `None` for HTTP, and if the server still accepts an earlier validation.
    pub dns_value: Option<String>,
}

impl PendingOrder {
    /// Reads the challenge, and asks the server to validate it if `is_published`.
    async fn open_challenge(&mut self, is_published: bool) -> Result<(), AcmeError> {
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            let (kind, name) = match self.validation {
                Validation::Http => (ChallengeType::Http01, "HTTP-01"),
                Validation::Dns => (ChallengeType::Dns01, "DNS-01"),
            };
            let mut challenge = authorization.challenge(kind).ok_or(AcmeError::NoChallenge(name))?;
            if is_published {
                challenge.set_ready().await?;
            } else if self.validation == Validation::Dns {
                self.dns_value = Some(challenge.key_authorization().dns_value());
            }
        }
        Ok(())
    }

    /// The server's explanation of a failed validation, which only the challenge is sure to contain.
    async fn challenge_error(&mut self) -> Option<String> {
        let mut authorizations = self.order.authorizations();
        let mut authorization = authorizations.next().await?.ok()?;
        let state = authorization.refresh().await.ok()?;
        state.challenges.iter().find_map(|challenge| challenge.error.as_ref()?.detail.clone())
    }

    /// Returns the chain and key in PEM. All ingress nodes must already have the thumbprint or the TXT value.
    pub async fn complete(mut self) -> Result<(String, String), AcmeError> {
        let retry = RetryPolicy::new().timeout(ORDER_TIMEOUT);
        let status = match self.open_challenge(true).await {
            Ok(()) => self.order.poll_ready(&retry).await.map_err(AcmeError::from),
            Err(error) => Err(error),
        };
        let status = match status {
            Err(error) if error.throttled().is_some() => return Err(error),
            status => status,
        };
        if !matches!(status, Ok(OrderStatus::Ready)) {
            return Err(match (self.challenge_error().await, status) {
                (None, Err(error)) => error,
                (detail, _) => AcmeError::ChallengeFailed(detail.unwrap_or_else(|| "no details".to_owned())),
            });
        }
        let key = self.order.finalize().await?;
        Ok((self.order.poll_certificate(&retry).await?, key))
    }
}

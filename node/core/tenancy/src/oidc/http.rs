//! HTTP requests to a provider: limits, client authentication and OAuth errors.

use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::StatusCode;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use serde_json::Value;
use smartnode_http_client::{Trust, build_client_for, is_localhost, read_body, root_cause};
use tokio::sync::Semaphore;
use url::{Url, form_urlencoded};

use super::error::{InsecureUrl, LoginError, sanitize};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest response body.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Maximum concurrent requests to the provider. Limited because unauthenticated clients can trigger them.
const REQUESTS_MAX: usize = 32;
/// How long a request waits for a free slot.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// Characters that are escaped in Basic credentials (RFC 6749, 2.3.1).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Parses a provider URL, which must use TLS unless it is on loopback.
pub(crate) fn parse_secure_url(text: &str) -> Result<Url, InsecureUrl> {
    let is_safe =
        |url: &Url| url.scheme() == "https" || (url.scheme() == "http" && url.host_str().is_some_and(is_localhost));
    Url::parse(text).ok().filter(is_safe).ok_or(InsecureUrl)
}

/// How a confidential client sends its credentials.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientAuth {
    /// `client_secret_basic`.
    Basic,
    /// `client_secret_post`.
    Form,
    /// Basic authentication, with the client ID repeated in the form. Some providers require this, and others reject
    /// it.
    BasicAndId,
}

pub(crate) enum Request<'a> {
    Get,
    GetWithToken(&'a str),
    Post { client_id: &'a str, secret: Option<&'a str>, auth: ClientAuth, fields: &'a [(&'a str, &'a str)] },
}

pub(crate) struct Response {
    pub status: StatusCode,
    /// Null if the body is too large or not JSON.
    json: Value,
}

impl Response {
    /// Whether another form of client authentication might succeed.
    pub(crate) fn rejects_client(&self) -> bool {
        match self.json["error"].as_str() {
            Some(error) => matches!(error, "invalid_client" | "unauthorized_client" | "invalid_request"),
            None => matches!(self.status.as_u16(), 400 | 401 | 403),
        }
    }

    pub(crate) fn into_json(self) -> Result<Value, LoginError> {
        let Response { status, json } = self;
        match json["error"].as_str() {
            Some("authorization_pending") => Err(LoginError::Pending(false)),
            Some("slow_down") => Err(LoginError::Pending(true)),
            Some(error) => {
                let description = json["error_description"].as_str().map(|text| format!(": {text}"));
                let reason = sanitize(&format!("the provider returned {error}{}", description.unwrap_or_default()));
                let is_temporary = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
                Err(if is_temporary { LoginError::Unavailable(reason) } else { LoginError::Refused(reason) })
            }
            None if !status.is_success() => Err(LoginError::Unavailable(format!("HTTP {status}"))),
            None if json.is_object() => Ok(json),
            None => Err(LoginError::Unavailable(format!(
                "expected a JSON object of at most {} KiB",
                RESPONSE_BYTES_MAX >> 10
            ))),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Http {
    slots: Semaphore,
}

impl Default for Http {
    fn default() -> Self {
        Http { slots: Semaphore::new(REQUESTS_MAX) }
    }
}

/// Describes why a request got no response.
fn describe_error(error: reqwest::Error) -> String {
    match error.is_timeout() {
        true => "request timed out".to_owned(),
        false => format!("connection failed ({})", root_cause(&error.without_url())),
    }
}

impl Http {
    pub(crate) async fn send(&self, url: &str, request: Request<'_>) -> Result<Response, LoginError> {
        let slot = tokio::time::timeout(QUEUE_TIMEOUT, self.slots.acquire()).await;
        let _slot = slot.map_err(|_| LoginError::Unavailable("too many logins are in progress".to_owned()))?;
        let url = parse_secure_url(url)
            .map_err(|_| LoginError::Unavailable(format!("endpoint {} does not use HTTPS", sanitize(url))))?;
        let unreachable = |error| LoginError::Unavailable(describe_error(error));
        let host = url.host_str().unwrap_or_default();
        let client =
            build_client_for(host, Trust::Cached, |builder| builder.timeout(REQUEST_TIMEOUT)).map_err(unreachable)?;
        let request = match request {
            Request::Get => client.get(url),
            Request::GetWithToken(token) => client.get(url).bearer_auth(token),
            Request::Post { client_id, secret, auth, fields } => {
                let mut post = client.post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
                let mut form = form_urlencoded::Serializer::new(String::new());
                if secret.is_none() || auth != ClientAuth::Basic {
                    form.append_pair("client_id", client_id);
                }
                if let Some(secret) = secret {
                    if auth == ClientAuth::Form {
                        form.append_pair("client_secret", secret);
                    } else {
                        let escape = |text| utf8_percent_encode(text, RESERVED).to_string();
                        post = post.basic_auth(escape(client_id), Some(escape(secret)));
                    }
                }
                post.body(form.extend_pairs(fields).finish())
            }
        };
        let mut response = request.header(ACCEPT, "application/json").send().await.map_err(unreachable)?;
        let status = response.status();
        let body = read_body(&mut response, RESPONSE_BYTES_MAX).await.ok().flatten().unwrap_or_default();
        Ok(Response { status, json: serde_json::from_slice(&body).unwrap_or_default() })
    }
}

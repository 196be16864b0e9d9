//! HTTP sinks.

use std::time::Duration;

use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use reqwest::{RequestBuilder, Response, StatusCode};
use serde_json::Value;
use smartnode_http_client::{Trust, build_client_for, read_body, root_cause};
use tokio::time::Instant;
use url::Url;

use super::address::{Address, Format};
use super::delivery::{Delivery, START_WINDOW};
use super::dial::{self, DialError};
use super::formats::{self, Message, Severity};
use super::target::Target;

/// Request timeout for sinks. Standard Webhooks recommends 15 to 30 s.
const SINK_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest delay that a sink can request.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// Responses are read up to this size, so that the connection can be reused.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("request timed out")]
    TimedOut,
    #[error("failed to connect: {}", root_cause(.0))]
    Unreachable(reqwest::Error),
    #[error("the server returned {status}")]
    Status { status: StatusCode },
    #[error("the server returned {status}; redirects are not followed")]
    Redirect { status: StatusCode },
    #[error("the server returned {status} with Retry-After {} s", .delay.as_secs())]
    RetryAfter { status: StatusCode, delay: Duration },
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        if error.is_timeout() { HttpError::TimedOut } else { HttpError::Unreachable(error.without_url()) }
    }
}

/// Builds the request for the leading messages and returns how many it contains.
fn build_request(post: RequestBuilder, target: &Target, messages: &[Message]) -> (RequestBuilder, usize) {
    let json = |post: RequestBuilder, body: String| post.header(CONTENT_TYPE, "application/json").body(body);
    let chat = || formats::chat_text(messages);
    match target.address.format {
        Format::Otlp => (json(post, formats::otlp_body(messages, &target.cluster)), messages.len()),
        Format::Slack => (json(post, formats::slack_body(&chat().0)), chat().1),
        Format::Discord => (json(post, formats::discord_body(&chat().0)), chat().1),
        Format::Ntfy => {
            let (text, count) = chat();
            let priority =
                if messages[..count].iter().any(|it| it.severity == Severity::Error) { "high" } else { "default" };
            (post.header("title", "smartnode").header("priority", priority).body(text), count)
        }
        _ => {
            let (id, seconds, event) =
                (&messages[0].id, target.now_ms / 1_000, messages[0].to_cloud_event(&target.cluster));
            let post = post.header(CONTENT_TYPE, "application/cloudevents+json").header("webhook-id", id);
            let signature = formats::signature(&target.secret, id, seconds, &event);
            (post.header("webhook-timestamp", seconds).header("webhook-signature", signature).body(event), 1)
        }
    }
}

fn endpoint(address: &Address) -> Url {
    let mut url = address.url.clone();
    // Without `wait`, Discord responds before it has saved the message.
    if address.format == Format::Discord {
        let others = address.url.query_pairs().filter(|(name, _)| name != "wait");
        url.query_pairs_mut().clear().extend_pairs(others).append_pair("wait", "true");
    }
    url
}

/// The delay in `Retry-After`, which is a number of seconds or a date.
fn retry_after(response: &Response, now_ms: u64) -> Option<Duration> {
    let value = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    let seconds = value.parse().ok().or_else(|| {
        let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(value).ok()?;
        u64::try_from(date.as_second()).ok()?.checked_sub(now_ms / 1_000)
    })?;
    Some(RETRY_AFTER_MAX.min(Duration::from_secs(seconds)))
}

/// The number of records that an OTLP server rejected in a successful response, and its reason.
fn rejected_records(body: &[u8]) -> Option<(usize, String)> {
    let response: Value = serde_json::from_slice(body).ok()?;
    let partial = &response["partialSuccess"];
    // Protobuf's JSON mapping allows 64-bit integers as strings and as numbers.
    let count = &partial["rejectedLogRecords"];
    let count = count.as_u64().or_else(|| count.as_str()?.parse().ok()).filter(|count| *count > 0)?;
    let reason = partial["errorMessage"].as_str().unwrap_or("no reason given");
    Some((count as usize, format!("rejected by the OTLP server: {reason}")))
}

/// Sends the messages, and counts those that were confirmed.
pub(crate) async fn send(target: &Target, messages: &[Message], delivery: &mut Delivery) -> Result<(), HttpError> {
    let host = target.address.host();
    let allowed = if target.host_filter.is_some() { Some(dial::resolve_allowed(target).await?) } else { None };
    let client = build_client_for(host, Trust::Cached, |builder| match &allowed {
        // A proxy would resolve the name itself and bypass the host filter.
        Some(addresses) => builder.timeout(SINK_TIMEOUT).no_proxy().resolve_to_addrs(host, addresses),
        None => builder.timeout(SINK_TIMEOUT),
    })?;
    let url = endpoint(&target.address);
    let (started, mut batch_max) = (Instant::now(), messages.len());
    while delivery.done < messages.len() && (delivery.done == 0 || started.elapsed() < START_WINDOW) {
        let batch = &messages[delivery.done..messages.len().min(delivery.done + batch_max)];
        let (request, count) = build_request(client.post(url.clone()), target, batch);
        let mut response = request.send().await?;
        let status = response.status();
        match status {
            _ if status.is_success() => {
                delivery.done += count;
                let body = read_body(&mut response, RESPONSE_BYTES_MAX).await.ok().flatten();
                let body = body.filter(|_| target.address.format == Format::Otlp);
                if let Some((rejected, reason)) = body.as_deref().and_then(rejected_records) {
                    delivery.record_drop(rejected.min(count), reason);
                }
            }
            StatusCode::PAYLOAD_TOO_LARGE if count > 1 => batch_max = count / 2,
            // OTLP forbids retrying these statuses. Drop the batch, so that one rejected line does not block all later
            // ones.
            StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE if batch[0].topic == "log" => {
                delivery.done += count;
                delivery.record_drop(count, HttpError::Status { status }.to_string());
            }
            _ if status.is_redirection() => return Err(HttpError::Redirect { status }),
            _ => {
                let Some(delay) = retry_after(&response, target.now_ms) else {
                    return Err(HttpError::Status { status });
                };
                delivery.retry_after = delay;
                return Err(HttpError::RetryAfter { status, delay });
            }
        }
    }
    Ok(())
}

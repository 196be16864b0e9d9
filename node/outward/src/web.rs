//! Sinks that are asked by HTTP.

use std::net::IpAddr;
use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, ClientBuilder, RequestBuilder, Response, redirect};

use crate::address::Format;
use crate::dial;
use crate::forms::{self, Message, Tone};
use crate::target::Target;

/// Time for one request with its answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// An answer is read up to this size, so that its connection can be used again.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// Whether a host is this one.
pub fn is_here(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// A client for a host. It follows no redirection.
pub fn client(host: &str) -> ClientBuilder {
    let builder = Client::builder()
        .user_agent(concat!("smartnode/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(rustls::ClientConfig::clone(&dial::tls()))
        .connect_timeout(dial::CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .redirect(redirect::Policy::none());
    if is_here(host) { builder.no_proxy() } else { builder }
}

/// Why a request got no answer.
pub fn unanswered(error: reqwest::Error) -> String {
    match error.is_timeout() {
        true => "it does not answer in time".to_owned(),
        false => format!("it cannot be reached: {}", dial::cause(&error.without_url())),
    }
}

/// The body of an answer; none if it is larger, or breaks off.
pub async fn body(mut answer: Response, bytes_max: usize) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(piece) = answer.chunk().await.ok()? {
        if bytes.len() + piece.len() > bytes_max {
            return None;
        }
        bytes.extend_from_slice(&piece);
    }
    Some(bytes)
}

/// The request for the first of the messages, and how many it has.
fn request(post: RequestBuilder, target: &Target, messages: &[Message]) -> (RequestBuilder, usize) {
    let json = |post: RequestBuilder, body: String| post.header(CONTENT_TYPE, "application/json").body(body);
    let chat = || forms::chat(messages);
    match target.address.format {
        Format::Otlp => (json(post, forms::otlp(messages, &target.cluster)), messages.len()),
        Format::Slack => (json(post, forms::slack(&chat().0)), chat().1),
        Format::Discord => (json(post, forms::discord(&chat().0)), chat().1),
        Format::Ntfy => {
            let (text, count) = chat();
            let priority = if messages[..count].iter().any(|it| it.tone == Tone::Bad) { "high" } else { "default" };
            (post.header("title", "smartnode").header("priority", priority).body(text), count)
        }
        _ => {
            let (id, seconds, event) =
                (&messages[0].id, target.now_ms / 1_000, messages[0].cloud_event(&target.cluster));
            let post = post.header(CONTENT_TYPE, "application/cloudevents+json").header("webhook-id", id);
            let signature = forms::signature(&target.secret, id, seconds, &event);
            (post.header("webhook-timestamp", seconds).header("webhook-signature", signature).body(event), 1)
        }
    }
}

/// Sends the messages, and counts those that were confirmed.
pub async fn send(target: &Target, messages: &[Message], sent: &mut usize) -> Result<(), String> {
    let host = target.address.host();
    let client = match target.fence {
        // A proxy would look the name up by itself.
        Some(_) => client(host).no_proxy().resolve_to_addrs(host, &dial::addresses(target).await?),
        None => client(host),
    };
    let client = client.build().map_err(unanswered)?;
    while *sent < messages.len() {
        let (request, count) = request(client.post(target.address.url.clone()), target, &messages[*sent..]);
        let answer = request.send().await.map_err(unanswered)?;
        match answer.status() {
            status if status.is_success() => *sent += count,
            // OTLP says that such a request is not repeated. One old or long line must not hold up all that follow.
            status if matches!(status.as_u16(), 400 | 413) && messages[*sent].topic == "log" => {
                *sent += count;
                return Err(format!("it answers {status}: {count} lines are left out"));
            }
            status if status.is_redirection() => {
                return Err(format!("it answers {status}, and no redirection is followed"));
            }
            status => return Err(format!("it answers {status}")),
        }
        body(answer, ANSWER_BYTES_MAX).await;
    }
    Ok(())
}

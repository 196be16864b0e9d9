//! Sends a request to one machine on the direct path, and waits for the response head.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use futures_util::future::maybe_done;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, Version};
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::Session;
use super::client::Client;
use super::deadline::Deadline;
use super::head::{self, Declined, RequestHead, ResponseHead};
use super::replay::Replay;
use crate::access_log::Cause;
use crate::body::RequestBody;
use crate::interim::{self, Interim};
use crate::limits::RESPONSE_TIMEOUT;
use crate::sender::Sender;
use crate::table::Target;
use crate::{Duplex, headers, rules};

pub(super) enum Outcome {
    /// A response that the direct path can relay, and its connection.
    Plain(ResponseHead, Box<dyn Duplex>),
    /// A response that hyper has parsed.
    Unusual(Box<Response<Incoming>>),
    /// The machine did not accept a connection.
    Unreachable(Cause),
    /// The machine may have received the request, but sent no valid response.
    Lost(Cause),
    /// Like `Lost`, but the machine closed the connection normally.
    Closed,
    /// A failure that is never retried.
    Failed(StatusCode, Cause),
    /// The client closed its connection.
    Disconnected,
}

impl Session<'_> {
    /// Uses an idle connection to the machine, or a new one.
    pub(super) async fn exchange(&mut self, request: &RequestHead, target: &Target, mut now: Instant) -> Outcome {
        let endpoint = target.endpoint;
        let max_idle = rules::max_idle(&target.options, request.can_retry);
        let mut idle = self.gateway.pool.take_stream(endpoint, max_idle, now);
        loop {
            let is_reused = idle.is_some();
            let machine = match idle.take() {
                Some(machine) => machine,
                None => match self.gateway.connect(endpoint).await {
                    Ok(machine) => {
                        now = Instant::now();
                        machine
                    }
                    Err(cause) => return Outcome::Unreachable(cause),
                },
            };
            self.deadline.set(now + RESPONSE_TIMEOUT);
            match self.send(request, machine).await {
                Ok(Outcome::Closed) if target.suspects_request(now.elapsed()) => {
                    return Outcome::Failed(StatusCode::BAD_GATEWAY, Cause::ConnectionLost);
                }
                // The machine closed an idle connection just as it was reused, which is normal.
                Ok(Outcome::Lost(_) | Outcome::Closed) if is_reused && request.can_retry => self.response.release(),
                Ok(outcome) | Err(outcome) => return outcome,
            }
        }
    }

    /// Returns an error if the wait was interrupted.
    async fn send(&mut self, request: &RequestHead, mut machine: Box<dyn Duplex>) -> Result<Outcome, Outcome> {
        let Session { client, deadline, request: bytes, response, .. } = self;
        // A write error is ignored, because the machine may have responded before it closed the connection.
        let _ = wait(client, deadline, pin!(machine.write_all(bytes))).await?;
        let _ = wait(client, deadline, pin!(machine.flush())).await?;
        loop {
            let read = wait(client, deadline, pin!(poll_fn(|cx| response.poll_fill(cx, &mut *machine)))).await?;
            if !matches!(read, Ok(1..)) {
                return Ok(if read.is_ok() { Outcome::Closed } else { Outcome::Lost(Cause::ConnectionLost) });
            }
            match head::rewrite_response(&response.bytes, request.is_head, &mut client.output) {
                Ok(head) => return Ok(Outcome::Plain(head, machine)),
                Err(Declined::Incomplete) => {}
                Err(Declined::Unusual) => break,
            }
        }
        let replay = Replay::of_machine(&response.bytes, machine);
        response.release();
        let hints = Interim::default();
        let mut parsing = Box::pin(maybe_done(parse_with_hyper(replay, request.is_head, hints.clone())));
        loop {
            let next = wait(client, deadline, pin!(hints.next_before(parsing.as_mut()))).await?;
            let Some(hint) = next else { return parsing.as_mut().take_output().ok_or(Outcome::Disconnected) };
            client.send_interim(&interim::encode(&hint)).await.ok_or(Outcome::Disconnected)?;
        }
    }
}

/// Waits for the machine, unless the client disconnects or the deadline passes.
fn wait<F: Future>(
    client: &mut Client,
    deadline: &mut Deadline,
    mut work: Pin<&mut F>,
) -> impl Future<Output = Result<F::Output, Outcome>> {
    poll_fn(move |cx: &mut Context<'_>| match work.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Ok(output)),
        Poll::Pending if client.has_disconnected(cx, true) => Poll::Ready(Err(Outcome::Disconnected)),
        Poll::Pending => deadline
            .poll_expired(cx)
            .map(|()| Err(Outcome::Failed(StatusCode::GATEWAY_TIMEOUT, Cause::ResponseTimeout))),
    })
}

async fn parse_with_hyper(replay: Replay, is_head: bool, hints: Interim) -> Outcome {
    // Only the method of this request matters: a response to HEAD has no body.
    let mut request = Request::new(RequestBody::empty());
    *request.method_mut() = if is_head { Method::HEAD } else { Method::GET };
    let Some(mut sender) = Sender::start(Box::new(replay)).await else { return Outcome::Lost(Cause::ConnectionLost) };
    hyper::ext::on_informational(&mut request, move |response| hints.forward(response.status(), response.headers()));
    let mut response = match sender.http.send_request(request).await {
        Ok(response) => response,
        Err(error) if error.is_parse() => return Outcome::Lost(Cause::InvalidResponse),
        Err(_) => return Outcome::Lost(Cause::ConnectionLost),
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        // The client did not request an upgrade.
        return Outcome::Failed(StatusCode::BAD_GATEWAY, Cause::InvalidResponse);
    }
    *response.version_mut() = Version::HTTP_11;
    headers::rewrite_response(response.headers_mut(), false);
    Outcome::Unusual(Box::new(response))
}

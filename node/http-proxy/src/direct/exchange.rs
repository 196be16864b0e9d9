//! Sends a request to one machine on the direct path, and waits for the response head.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, Version};
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::Session;
use super::client::Client;
use super::deadline::Deadline;
use super::head::{self, Declined, RequestHead, ResponseHead};
use super::replay::Replay;
use crate::body::RequestBody;
use crate::limits::{IDLE_MAX, IDLE_NO_RETRY_MAX, RESPONSE_TIMEOUT};
use crate::sender::Sender;
use crate::table::Target;
use crate::{Duplex, headers};

pub(super) enum Outcome {
    /// A response that the direct path can relay, and its connection.
    Plain(ResponseHead, Box<dyn Duplex>),
    /// A response that hyper has parsed.
    Unusual(Box<Response<Incoming>>),
    /// The machine did not accept a connection.
    Unreachable,
    /// The machine may have received the request, but sent no valid response.
    Lost,
    /// Like `Lost`, but the machine closed the connection normally.
    Closed,
    /// A failure that is never retried.
    Failed(StatusCode),
    /// The client closed its connection.
    Disconnected,
}

impl Session<'_> {
    /// Uses an idle connection to the machine, or a new one.
    pub(super) async fn exchange(&mut self, request: &RequestHead, target: &Target, mut now: Instant) -> Outcome {
        let endpoint = target.endpoint;
        let max_idle = if request.can_retry { IDLE_MAX } else { IDLE_NO_RETRY_MAX };
        let mut idle = self.gateway.pool.take_stream(endpoint, max_idle, now);
        loop {
            let is_reused = idle.is_some();
            let machine = match idle.take() {
                Some(machine) => machine,
                None => {
                    let Some(machine) = self.gateway.connect(endpoint).await else { return Outcome::Unreachable };
                    now = Instant::now();
                    machine
                }
            };
            self.deadline.set(now + RESPONSE_TIMEOUT);
            match self.send(request, machine).await {
                Ok(Outcome::Closed) if target.suspects_request(now.elapsed()) => {
                    return Outcome::Failed(StatusCode::BAD_GATEWAY);
                }
                // The machine closed an idle connection just as it was reused, which is normal.
                Ok(Outcome::Lost | Outcome::Closed) if is_reused && request.can_retry => self.response.release(),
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
                return Ok(if read.is_ok() { Outcome::Closed } else { Outcome::Lost });
            }
            match head::rewrite_response(&response.bytes, request.is_head, &mut client.output) {
                Ok(head) => return Ok(Outcome::Plain(head, machine)),
                Err(Declined::Incomplete) => {}
                Err(Declined::Unusual) => break,
            }
        }
        let replay = Replay::of_machine(&response.bytes, machine);
        response.release();
        wait(client, deadline, Box::pin(parse_with_hyper(replay, request.is_head)).as_mut()).await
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
        Poll::Pending if client.has_disconnected(cx) => Poll::Ready(Err(Outcome::Disconnected)),
        Poll::Pending => deadline.poll_expired(cx).map(|()| Err(Outcome::Failed(StatusCode::GATEWAY_TIMEOUT))),
    })
}

async fn parse_with_hyper(replay: Replay, is_head: bool) -> Outcome {
    // Only the method of this request matters: a response to HEAD has no body.
    let mut request = Request::new(RequestBody::empty());
    *request.method_mut() = if is_head { Method::HEAD } else { Method::GET };
    let Some(mut sender) = Sender::start(Box::new(replay)).await else { return Outcome::Lost };
    let Ok(mut response) = sender.http.try_send_request(request).await else { return Outcome::Lost };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        // The client did not request an upgrade.
        return Outcome::Failed(StatusCode::BAD_GATEWAY);
    }
    *response.version_mut() = Version::HTTP_11;
    headers::rewrite_response(response.headers_mut(), false);
    Outcome::Unusual(Box::new(response))
}

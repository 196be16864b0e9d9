//! Follows one request from its head to the end of its response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use fabric::MachineId;
use http_body_util::BodyExt;
use hyper::Response;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use super::cause::Cause;
use super::line::{RequestInfo, push_hex, push_millis, push_number};
use super::recorder::{HostLog, RouteLog};
use crate::body::ResponseBody;

/// The status of a request whose client left before the response, as in nginx.
const CLIENT_CLOSED: u16 = 499;
const USUAL_LINE_BYTES: usize = 448;
/// A line names a machine by its short id.
const MACHINE_ID_BYTES: usize = 5;

/// How far a request has got. It is updated at each step, because the client can leave at any time.
#[derive(Debug, Default)]
pub(crate) struct Attempt {
    /// The machine that responded, or the last one that was tried.
    pub machine: Option<MachineId>,
    /// Why no machine has the request at the moment.
    pub failure: Option<Cause>,
}

/// A request in progress. Dropping it writes its line.
#[derive(Debug)]
pub struct Entry {
    route: Option<Arc<RouteLog>>,
    start: Instant,
    /// The user agent, followed by the start of the line. Empty if the route is not logged.
    text: Vec<u8>,
    user_agent_bytes: usize,
    status: Option<u16>,
    cause: Option<Cause>,
    pub(crate) attempt: Attempt,
    body_bytes: u64,
    is_head: bool,
    is_complete: bool,
}

impl HostLog {
    /// Starts to record a request to the route with this `prefix`. A request without a route is only logged.
    pub fn begin(&self, prefix: Option<&str>, request: &RequestInfo<'_>, start: Instant) -> Entry {
        let (route, mut text, mut user_agent_bytes) = (self.route(prefix).cloned(), Vec::new(), 0);
        if let Some(route) = route.as_ref().filter(|route| route.buffer.is_some()) {
            text.reserve(USUAL_LINE_BYTES);
            request.push_user_agent(&mut text);
            user_agent_bytes = text.len();
            text.extend_from_slice(&route.label);
            text.push(b' ');
            request.push_request(&mut text);
        }
        Entry {
            route,
            start,
            text,
            user_agent_bytes,
            status: None,
            cause: None,
            attempt: Attempt::default(),
            body_bytes: 0,
            is_head: request.method == b"HEAD",
            is_complete: false,
        }
    }
}

impl Entry {
    pub fn set_machine(&mut self, machine: MachineId) {
        self.attempt.machine = Some(machine);
    }

    /// Records the response head.
    pub fn respond(&mut self, status: u16) {
        self.status = Some(status);
        self.count(status);
    }

    fn count(&self, status: u16) {
        if let Some(counters) = self.route.as_ref().and_then(|route| route.counters.as_ref()) {
            counters.record(status, self.start.elapsed());
        }
    }

    pub fn add_bytes(&mut self, count: usize) {
        self.body_bytes += count as u64;
    }

    /// Ends a request whose whole response was sent.
    pub fn finish(mut self) {
        self.is_complete = true;
    }

    /// Records nothing, because another entry takes over the request.
    pub fn discard(mut self) {
        self.route = None;
    }

    /// Records the response with its [`Cause`], and ends when its body does.
    pub(crate) fn attach(mut self, response: Response<ResponseBody>) -> Response<ResponseBody> {
        self.cause = response.extensions().get().copied();
        self.respond(response.status().as_u16());
        let is_empty = response.body().is_end_stream() || response.body().size_hint().exact() == Some(0);
        if self.text.is_empty() || self.is_head || is_empty {
            self.finish();
            return response;
        }
        response.map(|body| ResponseBody::Boxed(LoggedBody { body, entry: self }.boxed_unsync()))
    }

    fn final_cause(&self) -> Option<Cause> {
        self.cause.or(match self.status {
            None => self.attempt.failure.or(Some(Cause::ClientClosed)),
            Some(500..) if self.attempt.machine.is_some() => Some(Cause::MachineResponse),
            Some(_) => (!self.is_complete).then_some(Cause::ResponseIncomplete),
        })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.status.is_none() {
            self.count(CLIENT_CLOSED);
        }
        let Some(buffer) = self.route.as_ref().and_then(|route| route.buffer.as_ref()) else { return };
        let cause = self.final_cause();
        let line = &mut self.text;
        line.extend_from_slice(b" status=");
        push_number(line, self.status.unwrap_or(CLIENT_CLOSED).into());
        if let Some(cause) = cause {
            line.extend_from_slice(b" cause=");
            line.extend_from_slice(cause.as_str().as_bytes());
        }
        line.extend_from_slice(b" bytes=");
        push_number(line, self.body_bytes);
        line.extend_from_slice(b" time=");
        push_millis(line, self.start.elapsed());
        if let Some(machine) = self.attempt.machine {
            line.extend_from_slice(b" machine=");
            push_hex(line, &machine.0[..MACHINE_ID_BYTES]);
        }
        let (user_agent, start) = line.split_at(self.user_agent_bytes);
        buffer.append(start, user_agent);
    }
}

struct LoggedBody {
    body: ResponseBody,
    entry: Entry,
}

impl Body for LoggedBody {
    type Data = Bytes;
    type Error = <ResponseBody as Body>::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let LoggedBody { body, entry } = &mut *self;
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        // hyper stops polling after trailers, and at the declared length.
        entry.is_complete = match &frame {
            Some(Ok(frame)) => {
                entry.add_bytes(frame.data_ref().map_or(0, Bytes::len));
                frame.is_trailers() || body.is_end_stream() || body.size_hint().exact() == Some(0)
            }
            Some(Err(_)) => false,
            None => true,
        };
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

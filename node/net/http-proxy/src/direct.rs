//! The direct path: forwards ordinary HTTP/1.1 requests without hyper.
//!
//! The client's task borrows a pooled connection and uses it itself. A small exchange takes four system calls and one
//! allocation for its log line, and no timer update or second task. At the first request that needs more, such as a
//! route option, an upload, a retry or an error page, the connection is handed to hyper for the rest of its life.

mod buffer;
mod client;
mod deadline;
mod exchange;
mod framing;
mod head;
mod replay;

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use hyper::{Response, StatusCode, Version};
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use self::buffer::Buffer;
use self::client::Client;
use self::deadline::Deadline;
use self::exchange::Outcome;
use self::head::{Declined, Forwarding, RequestHead, ResponseHead};
use self::replay::Replay;
use crate::access_log::{Cause, Entry, RequestInfo};
use crate::balancer::{choose, number_request};
use crate::body::ResponseBody;
use crate::clients::ClientConnection;
use crate::gateway::{CHALLENGE_PREFIX, FailedAttempt, Gateway, HEALTH_PATH};
use crate::load::InFlightGuard;
use crate::table::{MachinePort, Table, Target, VirtualHost};
use crate::{Duplex, pages, rules};

/// The HTTP/2 preface, up to the first byte that HTTP/1.1 does not allow.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2";

/// A connection for hyper to serve. The stream starts at the request that the direct path did not complete.
pub(crate) struct Handover {
    pub stream: Box<dyn Duplex>,
    pub first: FirstRequest,
}

/// How far the direct path got with the first request of a [`Handover`].
#[derive(Default)]
pub(crate) enum FirstRequest {
    #[default]
    Unsent,
    Http2Preface,
    Failed(FailedAttempt),
    /// The request is already counted, and must not be sent again.
    Responded(Box<Response<ResponseBody>>),
}

/// Why the direct path ends.
enum Exit {
    Close,
    Handover(FirstRequest),
}

const UNSENT: Exit = Exit::Handover(FirstRequest::Unsent);

struct Session<'a> {
    gateway: &'a Gateway,
    conn: &'a ClientConnection,
    client: Client,
    forwarding: Forwarding,
    deadline: Deadline,
    /// The current request, rewritten for the machine.
    request: Vec<u8>,
    response: Buffer,
}

/// A response whose body is still to be relayed.
struct OpenResponse {
    head: ResponseHead,
    machine: Box<dyn Duplex>,
    endpoint: MachinePort,
    keep_alive: Duration,
    entry: Entry,
    busy: InFlightGuard,
}

struct Route<'t> {
    vhost: &'t VirtualHost,
    prefix: &'t str,
    target: &'t Target,
}

/// Serves requests until the connection ends or needs hyper.
pub(crate) async fn serve(
    gateway: &Gateway,
    conn: &ClientConnection,
    scheme: &'static str,
    stream: Box<dyn Duplex>,
) -> Option<Handover> {
    let idle_timeout = gateway.idle_timeout(conn);
    let mut session = Session {
        gateway,
        conn,
        client: Client::new(stream),
        forwarding: Forwarding::new(conn.address, scheme),
        deadline: Deadline::new(Instant::now() + idle_timeout),
        request: Vec::new(),
        response: Buffer::default(),
    };
    loop {
        match session.serve_request().await {
            Ok(()) => session.deadline.set(Instant::now() + idle_timeout),
            Err(Exit::Close) => {
                let _ = session.client.stream.shutdown().await;
                return None;
            }
            Err(Exit::Handover(first)) => {
                let stream = Box::new(Replay::of_client(&session.client.input, Box::new(session.client.stream)));
                return Some(Handover { stream, first });
            }
        }
    }
}

impl Session<'_> {
    async fn serve_request(&mut self) -> Result<(), Exit> {
        let request = self.read_request().await?;
        self.client.request_bytes = request.bytes;
        let OpenResponse { head, machine, endpoint, keep_alive, mut entry, busy } = self.forward(&request).await?;
        let closes = request.closes || self.gateway.draining.is_cancelled();
        self.client.finish_head(&head, closes);
        let pool = &self.gateway.pool;
        let release = move |reusable| {
            drop(busy);
            if let Some(stream) = reusable {
                pool.put_stream(endpoint, stream, keep_alive);
            }
        };
        self.client.relay(&head, &mut self.response, machine, &mut entry, release).await.ok_or(Exit::Close)?;
        entry.finish();
        self.client.input.drain(..request.bytes);
        if closes { Err(Exit::Close) } else { Ok(()) }
    }

    async fn read_request(&mut self) -> Result<RequestHead, Exit> {
        loop {
            if !self.client.input.is_empty() {
                match head::rewrite_request(&self.client.input, &mut self.forwarding, &mut self.request) {
                    Ok(request) => return Ok(request),
                    Err(Declined::Incomplete) => {}
                    Err(Declined::Unusual) if self.client.input.starts_with(HTTP2_PREFACE) => {
                        return Err(Exit::Handover(FirstRequest::Http2Preface));
                    }
                    Err(Declined::Unusual) => return Err(UNSENT),
                }
            }
            let has_read = poll_fn(|cx| match self.client.poll_fill(cx) {
                Poll::Pending => self.deadline.poll_expired(cx).map(|()| false),
                ready => ready,
            });
            if !has_read.await {
                return Err(Exit::Close);
            }
        }
    }

    /// Chooses a ready machine, if the request needs nothing but forwarding.
    fn route<'t>(&self, table: &'t Table, request: &RequestHead) -> Option<Route<'t>> {
        let path = str::from_utf8(&self.request[request.path.clone()]).ok()?;
        let vhost = table.find(&self.forwarding.host)?;
        let redirects = self.forwarding.scheme == "http" && (vhost.is_https_only() || self.conn.is_proxied);
        let is_reserved = path.starts_with(CHALLENGE_PREFIX) || path == HEALTH_PATH;
        if redirects || is_reserved || self.gateway.trusted.contains(self.conn.address) {
            return None;
        }
        let (prefix, targets) = vhost.plain_route(path)?;
        let target = choose(targets, &[], number_request(vhost, prefix, targets.len()))?;
        // During an update, a machine can have options that the route as a whole lacks.
        let is_plain = rules::is_plain(&target.options) && !(target.is_app && request.has_edge_header);
        is_plain.then_some(Route { vhost, prefix, target })
    }

    fn describe(&self, request: &RequestHead) -> RequestInfo<'_> {
        RequestInfo {
            client: self.conn.address,
            scheme: self.forwarding.scheme,
            method: &self.request[..request.path.start - 1],
            host: &self.forwarding.host,
            target: &self.request[request.path.clone()],
            version: Version::HTTP_11,
            user_agent: &self.request[request.user_agent.clone()],
        }
    }

    /// Applies the limits, tries one machine and records the result.
    async fn forward(&mut self, request: &RequestHead) -> Result<OpenResponse, Exit> {
        let (table, start) = (self.gateway.tables.borrow().clone(), Instant::now());
        let Route { vhost, prefix, target } = self.route(&table, request).ok_or(UNSENT)?;
        vhost.account.charge_task();
        let _share = self.gateway.in_flight.try_acquire(&vhost.tenant).ok_or(UNSENT)?;
        let _pending = self.conn.admit_request().ok_or(UNSENT)?;
        let (busy, endpoint) = (target.load.begin_request(), target.endpoint);
        let mut entry = vhost.access_log.begin(Some(prefix), &self.describe(request), start);
        entry.set_machine(endpoint.machine);
        let retry = |entry: Entry, was_sent, cause| {
            entry.discard();
            if was_sent {
                target.load.record_response(StatusCode::BAD_GATEWAY.as_u16());
            }
            target.load.penalize();
            Err(Exit::Handover(FirstRequest::Failed(FailedAttempt { endpoint, was_sent, cause, start })))
        };
        let respond = |entry: Entry, response: Response<ResponseBody>| {
            vhost.metrics.record(response.status().as_u16(), start.elapsed());
            target.load.record_response(response.status().as_u16());
            Err(Exit::Handover(FirstRequest::Responded(Box::new(entry.attach(response)))))
        };
        let fail = |entry, status, cause: Cause| respond(entry, cause.tag(pages::error_page(status)));
        let result = match self.exchange(request, target, start).await {
            Outcome::Unreachable(cause) => return retry(entry, false, cause),
            Outcome::Lost(cause) if request.can_retry => return retry(entry, true, cause),
            Outcome::Closed if request.can_retry => return retry(entry, true, Cause::ConnectionLost),
            Outcome::Lost(cause) => fail(entry, StatusCode::BAD_GATEWAY, cause),
            Outcome::Closed => fail(entry, StatusCode::BAD_GATEWAY, Cause::ConnectionLost),
            Outcome::Failed(status, cause) => fail(entry, status, cause),
            Outcome::Disconnected => Err(Exit::Close),
            Outcome::Unusual(response) => {
                respond(entry, response.map(|body| ResponseBody::Machine { body, connection: None, busy: Some(busy) }))
            }
            Outcome::Plain(head, machine) => {
                vhost.metrics.record(head.status, start.elapsed());
                target.load.record_response(head.status);
                entry.respond(head.status);
                let keep_alive = rules::keep_alive(&target.options);
                Ok(OpenResponse { head, machine, endpoint, keep_alive, entry, busy })
            }
        };
        vhost.billable_requests.fetch_add(1, Ordering::Relaxed);
        result
    }
}

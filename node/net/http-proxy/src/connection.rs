//! Serves the requests of one client connection: on the direct path while possible, and otherwise with hyper or `h2`.

mod http1;
mod http2;

use std::convert::Infallible;
use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::maybe_done;
use h2::RecvStream;
use h2::server::SendResponse;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use smartnode_http_escape::EscapedStream;
use tokio::time::timeout;

use self::http1::{Responder, ServerBody, ServerStream};
use crate::Duplex;
use crate::body::{ClientBody, ResponseBody};
use crate::clients::ClientConnection;
use crate::direct::{self, FirstRequest, Handover};
use crate::gateway::{Gateway, respond_early};
use crate::interim::Interim;
use crate::limits::*;
use crate::private_pools::PrivatePools;
use crate::stall::{Activity, TrackedBody};

#[derive(Clone)]
pub(crate) struct Connection {
    pub gateway: Arc<Gateway>,
    pub client: Arc<ClientConnection>,
    pub scheme: &'static str,
}

impl Connection {
    /// Serves HTTP/1, or HTTP/2 if the client sends its preface.
    pub(crate) async fn serve(self, stream: Box<dyn Duplex>) {
        // hyper's futures are large, and most connections never need them.
        match direct::serve(&self.gateway, &self.client, self.scheme, stream).await {
            Some(Handover { stream, first: FirstRequest::Http2Preface }) => Box::pin(self.serve_http2(stream)).await,
            Some(handover) => Box::pin(self.serve_http1(handover)).await,
            None => {}
        }
    }

    pub(crate) async fn serve_http1(self, Handover { stream, first }: Handover) {
        let (first, responder, private) = (Mutex::new(first), Responder::default(), PrivatePools::default());
        let stream = EscapedStream::new(ServerStream::new(stream, responder.clone()));
        let idle_timeout = self.gateway.idle_timeout(&self.client);
        // Requests then share no reference count with other threads.
        let this = Arc::new(self);
        let service = service_fn(move |mut request: Request<Incoming>| {
            responder.begin_request();
            private.attach(&mut request);
            let progress = mem::take(&mut *first.lock());
            this.clone().respond_http1(request, progress, responder.clone())
        });
        let served = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(idle_timeout)
            .max_header_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        if let Err(error) = served.await {
            log_failure(&error);
        }
    }

    async fn respond_http1(
        self: Arc<Self>,
        request: Request<Incoming>,
        progress: FirstRequest,
        responder: Responder,
    ) -> Result<Response<ServerBody>, Infallible> {
        let interim = Interim::default();
        let mut responding = pin!(maybe_done(self.resume(ClientBody::of_http1(request, &interim), progress)));
        while let Some(response) = interim.next_before(responding.as_mut()).await {
            responder.send_interim(response).await;
        }
        let mut response = responding.take_output().expect("the loop ends when the response is ready");
        if self.gateway.draining.is_cancelled() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(responder.respond(response))
    }

    /// Continues a request from where the direct path left it.
    async fn resume(&self, mut request: Request<ClientBody>, progress: FirstRequest) -> Response<ResponseBody> {
        if let FirstRequest::Failed(attempt) = progress {
            request.extensions_mut().insert(attempt);
        }
        match progress {
            FirstRequest::Responded(response) => respond_early(request, *response),
            _ => self.gateway.respond(&self.client, self.scheme, request).await,
        }
    }

    async fn serve_http2(self, stream: Box<dyn Duplex>) {
        let Ok(Ok(mut connection)) = timeout(HANDSHAKE_TIMEOUT, http2::handshake(stream)).await else { return };
        let Some(pings) = connection.ping_pong() else { return };
        let stall_timeout = self.gateway.idle_timeout(&self.client).max(CLIENT_STALL_TIMEOUT);
        let (this, activity, private) = (Arc::new(self), Arc::<Activity>::default(), PrivatePools::default());
        // Polling a token locks it, so each connection has its own.
        let mut draining = pin!(this.gateway.draining.child_token().cancelled_owned());
        let (mut silent, mut stalled) = (pin!(http2::ping_until_silent(pings)), pin!(activity.stalled(stall_timeout)));
        let mut is_closing = false;
        loop {
            tokio::select! {
                biased;
                accepted = connection.accept() => match accepted {
                    Some(Ok((mut request, reply))) => {
                        private.attach(&mut request);
                        netvirt::budget::spawn(this.clone().respond_http2(request, reply, activity.clone()));
                        continue;
                    }
                    Some(Err(error)) => return log_failure(&error),
                    None => return,
                },
                () = &mut silent => return,
                () = &mut draining, if !is_closing => {}
                // A request may cross the GOAWAY frame, so only a second stall ends the connection.
                () = &mut stalled => if is_closing {
                    return;
                },
            }
            connection.graceful_shutdown();
            stalled.set(activity.stalled(stall_timeout));
            is_closing = true;
        }
    }

    async fn respond_http2(
        self: Arc<Self>,
        request: Request<RecvStream>,
        mut reply: SendResponse<Bytes>,
        activity: Arc<Activity>,
    ) -> Option<()> {
        let (wait, interim) = (activity.wait_for_machine(), Interim::default());
        let is_head = request.method() == Method::HEAD;
        let request = ClientBody::of_http2(request, &interim);
        let mut responding = pin!(maybe_done(self.gateway.respond(&self.client, self.scheme, request)));
        loop {
            let next = tokio::select! {
                biased;
                _ = poll_fn(|cx| reply.poll_reset(cx)) => return None,
                next = interim.next_before(responding.as_mut()) => next,
            };
            let Some(response) = next else { break };
            reply.send_informational(response).ok()?;
        }
        drop(wait);
        let response = responding.take_output()?;
        let response = response.map(|body| TrackedBody::new(body, activity, self.client.admit_request()));
        http2::send_response(reply, response, is_head).await
    }
}

fn log_failure(error: &dyn std::error::Error) {
    tracing::debug!(%error, "ingress connection closed unexpectedly");
}

//! Serves the requests of one client connection: on the direct path while possible, and otherwise with hyper.

use std::convert::Infallible;
use std::mem;
use std::pin::pin;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use smartnode_http_escape::EscapedStream;

use crate::Duplex;
use crate::backends::MeteredExecutor;
use crate::body::ResponseBody;
use crate::clients::ClientConnection;
use crate::direct::{self, FirstRequest, Handover};
use crate::gateway::{Gateway, respond_early};
use crate::limits::*;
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
        let first = Mutex::new(first);
        let service = service_fn(move |request| {
            let progress = mem::take(&mut *first.lock());
            self.clone().respond_http1(request, progress)
        });
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_header_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(EscapedStream::new(stream)), service)
            .with_upgrades();
        log_failure(served.await);
    }

    async fn respond_http1(
        self,
        mut request: Request<Incoming>,
        progress: FirstRequest,
    ) -> Result<Response<ResponseBody>, Infallible> {
        if let FirstRequest::Failed(attempt) = progress {
            request.extensions_mut().insert(attempt);
        }
        let mut response = match progress {
            FirstRequest::Responded(response) => respond_early(request, *response),
            _ => self.gateway.respond(&self.client, self.scheme, request).await,
        };
        if self.gateway.draining.is_cancelled() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    async fn serve_http2(self, stream: Box<dyn Duplex>) {
        let (draining, activity) = (self.gateway.draining.clone(), Arc::<Activity>::default());
        let shared = activity.clone();
        let service = service_fn(move |request| self.clone().respond_http2(request, shared.clone()));
        let served = http2::Builder::new(MeteredExecutor)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32)
            .serve_connection(TokioIo::new(stream), service);
        let (mut served, mut is_closing) = (pin!(served), false);
        loop {
            tokio::select! {
                biased;
                result = &mut served => return log_failure(result),
                () = draining.cancelled(), if !is_closing => {}
                // A request may cross the GOAWAY frame, so only a second stall ends the connection.
                () = activity.stalled() => if is_closing {
                    return;
                },
            }
            served.as_mut().graceful_shutdown();
            is_closing = true;
        }
    }

    async fn respond_http2(
        self,
        request: Request<Incoming>,
        activity: Arc<Activity>,
    ) -> Result<Response<TrackedBody>, Infallible> {
        let _wait = activity.wait_for_machine();
        let response = self.gateway.respond(&self.client, self.scheme, request).await;
        Ok(response.map(|body| TrackedBody::new(body, activity, self.client.admit_request())))
    }
}

fn log_failure(result: hyper::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "ingress connection closed unexpectedly");
    }
}

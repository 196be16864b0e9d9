//! Ends the streams of requests that a changed grant no longer allows. The link's other streams continue.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use raft_store::command::SiteGrant;
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::handle::Sites;
use crate::pipe::Pipe;

type GrantCheck = dyn Fn(&State) -> Result<()> + Send + Sync;

/// A request that depends on this site's grant, and has not ended.
pub(crate) struct OpenRequest {
    check: Box<GrantCheck>,
    revoked: CancellationToken,
}

impl OpenRequest {
    /// Makes all use of a stream fail once the request is revoked. Cancelling its task would not do, because the admin
    /// API hands upgraded connections to other tasks.
    pub(crate) fn guard(self: &Arc<Self>, pipe: Pipe) -> Pipe {
        Pipe { reader: Box::new(Guarded::new(pipe.reader, self)), writer: Box::new(Guarded::new(pipe.writer, self)) }
    }
}

#[derive(Default)]
struct Registry {
    requests: Vec<Weak<OpenRequest>>,
    /// The grants of both sites at the last check.
    checked_grants: Option<(SiteGrant, SiteGrant)>,
}

/// The open requests of one site.
#[derive(Default)]
pub(crate) struct OpenRequests(Mutex<Registry>);

impl OpenRequests {
    fn insert(&self, request: &Arc<OpenRequest>) {
        let requests = &mut self.0.lock().requests;
        if requests.len() == requests.capacity() {
            requests.retain(|request| request.strong_count() > 0);
            requests.reserve(requests.len());
        }
        requests.push(Arc::downgrade(request));
    }

    pub(crate) fn enforce(&self, state: &State, site: &str) {
        let grants = state.site_link(site).map(|link| (link.grant.clone(), link.peer_grant.clone()));
        let mut registry = self.0.lock();
        if registry.checked_grants != grants {
            registry.checked_grants = grants;
            let open = registry.requests.iter().filter_map(Weak::upgrade);
            open.filter(|request| (request.check)(state).is_err()).for_each(|request| request.revoked.cancel());
        }
    }
}

impl Sites {
    /// Runs `check` now, since the grant may have changed during the request, and after each later change.
    pub(crate) fn watch_grant(
        &self,
        site: &str,
        check: impl Fn(&State) -> Result<()> + Send + Sync + 'static,
    ) -> Result<Arc<OpenRequest>> {
        let request = Arc::new(OpenRequest { check: Box::new(check), revoked: CancellationToken::new() });
        // First, so that no change falls between the check and the registration.
        self.links.limits(site).open.insert(&request);
        self.read(|state| (request.check)(state)).map(|()| request)
    }
}

struct Guarded<S> {
    stream: S,
    revoked: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Keeps the request registered.
    _request: Arc<OpenRequest>,
}

impl<S: Unpin> Guarded<S> {
    fn new(stream: S, request: &Arc<OpenRequest>) -> Self {
        Guarded { stream, revoked: Box::pin(request.revoked.clone().cancelled_owned()), _request: request.clone() }
    }

    /// Also wakes the task on a later revocation.
    fn unless_revoked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        match self.revoked.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the link's grant has changed")),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.unless_revoked(cx)?.poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.unless_revoked(cx)?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_revoked(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_revoked(cx)?.poll_shutdown(cx)
    }
}

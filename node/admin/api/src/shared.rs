//! State that all handlers share: the hooks, browser sessions and stream slots.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Name;
use fabric::{BoxFuture, Code, Share, Shares};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::backend::{Caller, Result, Rights};
use super::failure::Failure;
use super::metrics::HttpMetrics;
use super::rights;
use crate::hooks::ApiHooks;
use crate::limits::{API_ALL_TOKENS_STREAMS_MAX, API_SESSION_STREAMS_MAX, API_STREAMS_MAX, API_TOKEN_CHECK_INTERVAL};
use crate::sessions::Sessions;
use crate::types::parse_name;
use crate::waiting::Waiter;

/// The tenant name and resource name from a URL path.
pub struct ResourcePath(pub String, pub String);

/// The tenant name from a URL path that has no other parameter.
pub struct TenantPath(pub String);

impl std::ops::Deref for TenantPath {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// Error message for long-running work that is aborted because the caller lost access.
pub(crate) const ACCESS_REVOKED: &str = "the token expired, was revoked or changed role during the request";

pub(crate) fn access_revoked() -> Failure {
    Failure::new(Code::Unauthenticated, ACCESS_REVOKED).hint("ask the token's creator for a new one")
}

/// One of the limited slots for long-lived streams.
pub struct StreamSlot {
    /// Releases the slot when dropped.
    pub permit: (Option<OwnedSemaphorePermit>, Option<Share<String>>),
    /// Completes when the caller loses the permissions it had when it opened the stream.
    pub revoked: BoxFuture<()>,
}

impl StreamSlot {
    /// Runs `work`, aborting it if the caller loses access.
    pub async fn run_until_revoked<T>(self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let StreamSlot { permit: _permit, revoked } = self;
        tokio::select! {
            biased;
            () = revoked => Err(access_revoked()),
            result = work => result,
        }
    }
}

/// The address at which remote clients reach the admin port.
#[derive(Debug, Clone)]
pub struct RemoteAddress {
    /// The configured host name, if any. Otherwise the node's address is used.
    pub host_name: Option<String>,
    pub port: u16,
}

/// One pointer, because axum clones its state several times per request.
#[derive(Clone)]
pub struct ApiState(pub(crate) Arc<HandlerState>);

impl std::ops::Deref for ApiState {
    type Target = HandlerState;

    fn deref(&self) -> &HandlerState {
        &self.0
    }
}

pub struct HandlerState {
    pub(crate) hooks: Arc<ApiHooks>,
    pub metrics: Arc<HttpMetrics>,
    /// `None` if the port serves only the local host.
    pub remote_address: Option<RemoteAddress>,
    /// The URL of the TCP port, if there is one.
    pub tcp_url: Option<String>,
    pub sessions: Arc<Sessions>,
    /// Event stream slots of browser sessions.
    session_streams: Arc<Shares<String>>,
    stream_slots: Arc<Semaphore>,
    /// Counts streams opened with API tokens, per tenant. These may use only part of `stream_slots`, so that root can
    /// always open a stream.
    token_streams: Arc<Shares<String>>,
}

impl HandlerState {
    pub(crate) fn new(hooks: Arc<ApiHooks>, metrics: Arc<HttpMetrics>) -> Self {
        HandlerState {
            hooks,
            metrics,
            remote_address: None,
            tcp_url: None,
            sessions: Arc::default(),
            session_streams: Shares::new(API_SESSION_STREAMS_MAX, API_SESSION_STREAMS_MAX),
            stream_slots: Arc::new(Semaphore::new(API_STREAMS_MAX)),
            token_streams: Shares::new(API_ALL_TOKENS_STREAMS_MAX, API_ALL_TOKENS_STREAMS_MAX),
        }
    }

    /// Creates the state for in-process requests. Stream limits do not apply, since these requests use no connection
    /// and must not fail when many run concurrently.
    pub(crate) fn without_stream_limits(hooks: Arc<ApiHooks>) -> Self {
        HandlerState {
            stream_slots: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            token_streams: Shares::new(usize::MAX, usize::MAX),
            ..HandlerState::new(hooks, Arc::default())
        }
    }
}

impl ApiState {
    /// Parses a tenant name from the path and checks the caller's access to that tenant.
    pub fn authorize_tenant(&self, caller: &Caller, tenant: &str) -> Result<Name> {
        let tenant = parse_name("tenant", tenant)?;
        self.check_tenant(caller, &tenant)?;
        Ok(tenant)
    }

    /// Like [`ApiState::authorize_tenant`], but also parses and authorizes the name of a resource of the given `kind`.
    pub fn authorize_resource(&self, caller: &Caller, kind: &str, path: &ResourcePath) -> Result<(Name, Name)> {
        let (tenant, name) = (parse_name("tenant", &path.0)?, parse_name(kind, &path.1)?);
        self.check_tenant(caller, &tenant)?;
        self.check_resource(caller, &tenant, kind, &name)?;
        Ok((tenant, name))
    }

    /// Allows operators, and tokens of this tenant or one of its ancestors.
    pub fn check_tenant(&self, caller: &Caller, tenant: &Name) -> Result<()> {
        rights::check_tenant(&*self.hooks.auth, caller, tenant)
    }

    /// Checks one resource of an already authorized tenant against the scope of the caller's token.
    pub fn check_resource(&self, caller: &Caller, tenant: &Name, kind: &str, name: &Name) -> Result<()> {
        rights::check_resource(&*self.hooks.auth, caller, tenant, (kind, name))
    }

    /// Starts a long poll. `timeout` bounds the total wait.
    pub fn waiter(&self, timeout: Duration) -> Waiter {
        Waiter::new(self.hooks.changes.clone(), timeout)
    }

    /// Acquires a slot for a long-lived stream, or fails with `busy`. Dropping the permit releases it.
    pub fn stream_permit(&self) -> Result<OwnedSemaphorePermit> {
        self.stream_slots.clone().try_acquire_owned().map_err(|_| {
            Failure::new(Code::Busy, format!("this node has reached the limit of {API_STREAMS_MAX} open streams"))
                .hint("try another node")
        })
    }

    /// Acquires a slot for a stream that closes when the caller loses access.
    pub fn stream_slot(&self, caller: &Caller) -> Result<StreamSlot> {
        let full = || {
            Failure::new(Code::Busy, "this tenant has too many open streams")
                .hint("close unused log, event or exec streams")
        };
        let share = caller
            .token
            .map(|_| self.token_streams.try_acquire(&self.slot_key(caller)).ok_or_else(full))
            .transpose()?;
        Ok(StreamSlot { permit: (Some(self.stream_permit()?), share), revoked: self.wait_for_revocation(caller) })
    }

    /// Acquires a slot for an event stream. Browser sessions have a separate pool.
    pub fn event_stream_slot(&self, caller: &Caller) -> Result<StreamSlot> {
        if caller.session.is_none() {
            return self.stream_slot(caller);
        }
        let full = || {
            Failure::new(Code::Busy, "too many console tabs are connected to this node")
                .hint("close some tabs, or use another node")
        };
        let share = self.session_streams.try_acquire(&self.slot_key(caller)).ok_or_else(full)?;
        Ok(StreamSlot { permit: (None, Some(share)), revoked: self.wait_for_revocation(caller) })
    }

    /// Returns the key that a caller's streams and sessions are counted under: its top-level tenant, or else its token
    /// id or subject.
    pub fn slot_key(&self, caller: &Caller) -> String {
        match (&caller.rights, caller.token) {
            (Rights::Tenant(tenant), _) => self.hooks.limits.limit_scope(tenant).name.to_string(),
            (_, Some(token)) => format!("token {token}"),
            (_, None) => caller.subject.clone(),
        }
    }

    /// Completes when the session ends, or the API token is revoked, expires or changes role. Never completes for other
    /// credentials.
    pub fn wait_for_revocation(&self, caller: &Caller) -> BoxFuture<()> {
        if caller.token.is_none() && caller.session.is_none() {
            return Box::pin(std::future::pending());
        }
        let (hooks, sessions, caller) = (self.hooks.clone(), self.sessions.clone(), caller.clone());
        Box::pin(async move {
            while caller.session.is_none_or(|id| sessions.is_open(id)) && hooks.auth.is_valid(&caller).await {
                tokio::time::sleep(API_TOKEN_CHECK_INTERVAL).await;
            }
        })
    }
}

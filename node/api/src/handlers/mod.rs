//! The handlers: each takes a request apart, checks rights, asks the backend and puts its answer together.

pub mod access;
pub mod apps;
pub mod backup;
pub mod ca;
pub mod chunks;
pub mod cluster;
pub mod disks;
pub mod history;
pub mod images;
pub mod ingress;
pub mod kv;
pub mod logins;
pub mod logs;
pub mod machines;
pub mod networks;
pub mod nodes;
pub mod projects;
pub mod reach;
pub mod retained;
pub mod secrets;
pub mod service;
pub mod sessions;
pub mod sinks;
pub mod streams;
pub mod tenant_policy;
pub mod tenants;
pub mod terminals;
mod update;
pub mod usage;
pub mod volumes;

use std::sync::Arc;

use fabric::ids::NodeId;
use fabric::model::Name;
use fabric::rpc::BoxFuture;
use fabric::shares::{Share, Shares};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::backend::{Backend, Caller, Read, Result, Rights};
use super::extract::Params;
use super::failure::Failure;
use super::metrics::HttpMetrics;
use super::rights;
use crate::limits::{API_SESSION_STREAMS_MAX, API_STREAMS_MAX, API_TOKEN_CHECK_INTERVAL, API_TOKEN_STREAMS_MAX};
use crate::sessions::Sessions;
use crate::types::parse_name;

/// A tenant and the name of something below it, as they stand in a path.
type ResourcePath = (String, String);

#[cfg(test)]
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "describes parameters in the OpenAPI document")]
struct TenantScope {
    /// The tenant. Without it the caller's own, and for operators the whole cluster.
    tenant: Option<String>,
}

/// Why long work was not done to its end.
const ACCESS_REVOKED: &str = "the token of this request is over, or has another role by now";

/// A place for a long-lived stream.
struct StreamSlot {
    /// Frees the place when it is dropped.
    permit: (Option<OwnedSemaphorePermit>, Option<Share<String>>),
    /// Completes when the caller loses the rights with which it has opened the stream.
    revoked: BoxFuture<()>,
}

impl StreamSlot {
    /// Does long work for the caller, unless its rights end before.
    async fn run<T>(self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let StreamSlot { permit: _permit, revoked } = self;
        tokio::select! {
            biased;
            () = revoked => Err(Failure::new("unauthenticated", ACCESS_REVOKED).hint("ask its creator for another one")),
            result = work => result,
        }
    }
}

/// How clients on other hosts reach a port.
#[derive(Debug, Clone)]
pub struct RemoteAddress {
    /// A name that it has been given; none where only the node's address is known.
    pub name: Option<String>,
    /// The number of the TCP port.
    pub port: u16,
}

/// State that the handlers share.
#[derive(Clone)]
pub struct Shared {
    /// The node.
    pub backend: Arc<dyn Backend>,
    /// Counters of the port.
    pub metrics: Arc<HttpMetrics>,
    /// None for a port that serves its own host alone.
    pub remote: Option<RemoteAddress>,
    /// The URL of the TCP port, if there is one.
    pub address: Option<String>,
    /// Sessions of browsers.
    pub sessions: Arc<Sessions>,
    /// Their event streams.
    session_streams: Arc<Shares<String>>,
    streams: Arc<Semaphore>,
    /// Those streams that were opened with tokens of the ledger, by tenant. They get a part of the places, so that root
    /// always has the rest.
    token_streams: Arc<Shares<String>>,
}

impl Shared {
    /// For one port.
    pub fn new(backend: Arc<dyn Backend>, metrics: Arc<HttpMetrics>) -> Self {
        let streams = Arc::new(Semaphore::new(API_STREAMS_MAX));
        let token_streams = Shares::new(API_TOKEN_STREAMS_MAX, API_TOKEN_STREAMS_MAX);
        let (sessions, session_streams) =
            (Arc::default(), Shares::new(API_SESSION_STREAMS_MAX, API_SESSION_STREAMS_MAX));
        Shared { backend, metrics, remote: None, address: None, sessions, session_streams, streams, token_streams }
    }

    /// The tenant of a path, after a check of the caller's rights there.
    ///
    /// # Errors
    /// `invalid` for what is no name; `denied`.
    pub fn tenant(&self, caller: &Caller, tenant: &str) -> Result<Name> {
        let tenant = parse_name("tenant", tenant)?;
        rights::check_tenant(&*self.backend, caller, &tenant)?;
        Ok(tenant)
    }

    /// The tenant that [`Whose`] means, after the same check; none for the whole cluster.
    fn scope(&self, caller: &Caller, params: &Params) -> Result<Option<Name>> {
        match (params.get::<String>("tenant", "a name")?, &caller.rights) {
            (Some(tenant), _) => self.tenant(caller, &tenant).map(Some),
            (None, Rights::Tenant(own)) => Ok(Some(own.clone())),
            (None, _) => rights::require_operator(caller).map(|()| None),
        }
    }

    /// The same as [`Shared::tenant`] with the name of something below the tenant, such as a machine: its `kind`.
    ///
    /// # Errors
    /// As of [`Shared::tenant`].
    pub fn resource(&self, caller: &Caller, kind: &str, path: &ResourcePath) -> Result<(Name, Name)> {
        let (tenant, name) = (parse_name("tenant", &path.0)?, parse_name(kind, &path.1)?);
        rights::check_tenant(&*self.backend, caller, &tenant)?;
        rights::check_resource(&*self.backend, caller, &tenant, (kind, &name))?;
        Ok((tenant, name))
    }

    /// Takes one of the places for long-lived streams; dropping the permit frees it.
    ///
    /// # Errors
    /// `busy`.
    pub fn stream_permit(&self) -> Result<OwnedSemaphorePermit> {
        self.streams.clone().try_acquire_owned().map_err(|_| {
            Failure::new("busy", format!("this node serves {API_STREAMS_MAX} streams already")).hint("try another node")
        })
    }

    /// The same for a stream that ends with the rights of its caller.
    fn stream_slot(&self, caller: &Caller) -> Result<StreamSlot> {
        let full = || {
            Failure::new("busy", "too many streams are open with the tokens of this tenant").hint("close some of them")
        };
        let share =
            caller.token.map(|_| self.token_streams.take(&self.slot_key(caller)).ok_or_else(full)).transpose()?;
        Ok(StreamSlot { permit: (Some(self.stream_permit()?), share), revoked: self.on_revoked(caller) })
    }

    /// The same for a stream of events.
    fn event_stream_slot(&self, caller: &Caller) -> Result<StreamSlot> {
        if caller.session.is_none() {
            return self.stream_slot(caller);
        }
        let full =
            || Failure::new("busy", "too many pages are open at this node").hint("close some, or ask another node");
        let share = self.session_streams.take(&self.slot_key(caller)).ok_or_else(full)?;
        Ok(StreamSlot { permit: (None, Some(share)), revoked: self.on_revoked(caller) })
    }

    /// Under which name the places of a caller are counted.
    fn slot_key(&self, caller: &Caller) -> String {
        match (&caller.rights, caller.token) {
            (Rights::Tenant(tenant), _) => self.backend.limit_scope(tenant).name.to_string(),
            (_, Some(token)) => format!("token {token}"),
            (_, None) => caller.subject.clone(),
        }
    }

    /// Completes when a session ends, or a token of the ledger is revoked, ends or gets another role. Other credentials last.
    fn on_revoked(&self, caller: &Caller) -> BoxFuture<()> {
        if caller.token.is_none() && caller.session.is_none() {
            return Box::pin(std::future::pending());
        }
        let (backend, sessions, caller) = (self.backend.clone(), self.sessions.clone(), caller.clone());
        Box::pin(async move {
            while caller.session.is_none_or(|id| sessions.is_open(id)) && backend.is_valid(&caller).await {
                tokio::time::sleep(API_TOKEN_CHECK_INTERVAL).await;
            }
        })
    }
}

/// Id of the node that a spec names.
async fn resolve_node(backend: &dyn Backend, caller: &Caller, node: Option<&String>) -> Result<Option<NodeId>> {
    let Some(node) = node else { return Ok(None) };
    rights::check_node_choice(caller, true)?;
    let read = Read { caller: caller.clone(), linearizable: false };
    Ok(Some(backend.node(&read, node).await?.item.record.id))
}

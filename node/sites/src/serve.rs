//! Serves the requests of another site, each within the link's grant.

use std::net::SocketAddr;
use std::time::Duration;

use fabric::ids::Digest;
use fabric::limits::{FRAME_BYTES_MAX, REQUEST_READ_TIMEOUT};
use fabric::model::Name;
use serde_json::Value;
use smartnode_api_types::backend::{Caller, Method, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::redact::Redaction;
use tokio::io::AsyncWriteExt;

use crate::access::{granted_caller, incoming_caller, member_caller};
use crate::handle::Sites;
use crate::link_table::SiteLimits;
use crate::pipe::{self, Pipe, within};
use crate::protocol::{Description, Lane, Request};

const REQUEST_BYTES_MAX: usize = 1 << 20;
const REQUESTS_PER_SECOND: u64 = 500;
const CONNECTIONS_PER_SECOND: u64 = 5_000;
/// Each description can be a ledger write, and no tenant's limit applies to it.
const DESCRIBE_PAUSE: Duration = Duration::from_secs(1);
const KV_TIMEOUT: Duration = Duration::from_secs(120);

/// What remains to be done with a stream after its request has succeeded.
pub(crate) enum Continuation {
    Reply(Value),
    /// Join it to this stream.
    Splice(Pipe),
    Api(Caller),
    Image(Caller, Name, Name, Digest),
    Kv(Name, Name, u16),
}

pub(crate) fn reply<T: serde::Serialize>(value: T) -> Continuation {
    Continuation::Reply(serde_json::to_value(value).unwrap_or_default())
}

pub(crate) fn write_as(caller: Caller) -> Write {
    Write { caller, idempotency: None, if_revision: None, dry_run: false }
}

impl Sites {
    pub(crate) async fn serve_stream(
        &self,
        site: &str,
        (lane, from): (Lane, SocketAddr),
        limits: &SiteLimits,
        mut pipe: Pipe,
    ) {
        let busy = || Failure::new("busy", "too many requests from this site").hint("retry in a few seconds");
        let mut tenant = None;
        let handled = async {
            let per_second = if lane == Lane::Traffic { CONNECTIONS_PER_SECOND } else { REQUESTS_PER_SECOND };
            if !limits.rate.wait(&lane, per_second).await {
                return Err(busy());
            }
            let permit = within(REQUEST_READ_TIMEOUT, "a free slot", async {
                limits.requests.acquire().await.map_err(|_| busy())
            })
            .await?;
            let bytes =
                within(REQUEST_READ_TIMEOUT, "the request", pipe::receive_bytes(&mut pipe, REQUEST_BYTES_MAX)).await?;
            let request: Request = pipe::decode(&bytes)?;
            if request.lane() != lane {
                return Err(Failure::denied("the request used the wrong connection"));
            }
            tenant = request.tenant().cloned();
            // Waiting connections and long polls must not block other requests. The stream limit bounds them.
            let _permit = (lane != Lane::Traffic
                && !matches!(&request, Request::Call { method, .. } if method == "GET"))
            .then_some(permit);
            self.dispatch(site, from, limits, request).await
        };
        let continuation = match handled.await {
            Ok(Continuation::Reply(value)) => return pipe::finish(pipe, Ok(value)).await,
            Err(failure) => return pipe::finish::<()>(pipe, Err(self.redact(site, tenant, failure))).await,
            Ok(continuation) => continuation,
        };
        if pipe::reply(&mut pipe, Ok(())).await.is_ok() {
            self.continue_stream(continuation, limits, pipe).await;
        }
    }

    /// Hides this site's nodes, as from any tenant.
    fn redact(&self, site: &str, tenant: Option<Name>, mut failure: Failure) -> Failure {
        let caller = tenant.map(|tenant| crate::access::site_caller(site, &tenant));
        if let Some(redaction) = caller.and_then(|caller| Redaction::for_caller(&*self.parts.auth, &caller)) {
            let mut json = serde_json::json!({ "detail": failure.refusal.message, "hint": failure.refusal.hint });
            redaction.redact_value(&mut json);
            failure.refusal.message = json["detail"].as_str().unwrap_or_default().to_owned();
            failure.refusal.hint = json["hint"].as_str().map(str::to_owned);
        }
        failure
    }

    async fn dispatch(
        &self,
        site: &str,
        from: SocketAddr,
        limits: &SiteLimits,
        request: Request,
    ) -> Result<Continuation> {
        let member = |tenant: &Name| self.read(|state| member_caller(state, site, tenant));
        Ok(match request {
            Request::Describe(peer) => reply(self.serve_describe(site, &peer, from, limits).await?),
            Request::Api(identity) => {
                self.check_current()?;
                Continuation::Api(self.read(|state| incoming_caller(state, site, &identity))?)
            }
            Request::Call { tenant, method, path, body } => {
                self.check_current()?;
                let caller = self.read(|state| granted_caller(state, site, &tenant))?;
                let method = method.parse().map_err(|_| Failure::invalid("method", &method, "an HTTP method"))?;
                Continuation::Reply(self.call_api(&caller, &tenant, method, &path, &body).await?)
            }
            Request::Image { tenant, name, digest } => Continuation::Image(member(&tenant)?, tenant, name, digest),
            Request::Group(group, request) => self.serve_group(site, &group, request).await?,
            Request::Ingress { tenant, host, path } => {
                member(&tenant)?;
                Continuation::Splice(self.connect_route(&tenant, &host, &path).await?)
            }
            Request::Import { tenant, export, alias, ports } => {
                reply(self.put_import(&member(&tenant)?, (site, &tenant), (&export, &alias), &ports).await?)
            }
            Request::Export { tenant, export, port } => {
                Continuation::Splice(self.connect_export(site, &tenant, &export, port).await?)
            }
            Request::Kv { tenant, store, kind } => member(&tenant).map(|_| Continuation::Kv(tenant, store, kind))?,
        })
    }

    /// A node that is cut off from its cluster may have missed an unlink, so it stops serving links, as it does tokens.
    fn check_current(&self) -> Result<()> {
        match self.parts.auth.can_verify_tokens() {
            true => Ok(()),
            false => Err(Failure::new("no-leader", "the gateway is disconnected from its cluster")),
        }
    }

    async fn serve_describe(
        &self,
        site: &str,
        peer: &Description,
        from: SocketAddr,
        limits: &SiteLimits,
    ) -> Result<Description> {
        let mut last =
            limits.last_description.try_lock().map_err(|_| Failure::new("busy", "a description is being stored"))?;
        if let Some(last) = *last {
            tokio::time::sleep_until(last + DESCRIBE_PAUSE).await;
        }
        *last = Some(tokio::time::Instant::now());
        self.learn(site, peer, from).await?;
        Ok(self.describe(&self.read(|state| state.require_site(site).map(|link| link.grant.clone()))?))
    }

    /// Sends a request to this site's admin API. `path` follows `/v1/tenants/TENANT/`.
    pub(crate) async fn call_api(
        &self,
        caller: &Caller,
        tenant: &Name,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Value> {
        let (path, body) =
            (format!("/v1/tenants/{tenant}/{path}"), if body.is_null() { Vec::new() } else { pipe::encode(body) });
        let api = self.api()?;
        let response = api.request(caller, method, &path, body.into(), None);
        let response = within(smartnode_api_types::limits::API_REQUEST_TIMEOUT, "the admin API", response).await?;
        Ok(serde_json::from_slice(&response).unwrap_or_default())
    }

    async fn continue_stream(&self, continuation: Continuation, limits: &SiteLimits, mut pipe: Pipe) {
        match continuation {
            Continuation::Reply(_) => {}
            Continuation::Splice(other) => pipe::splice(pipe, other).await,
            Continuation::Api(caller) => {
                if let Ok(api) = self.api() {
                    api.serve_site(caller, pipe::into_duplex(pipe)).await;
                }
            }
            Continuation::Image(caller, tenant, name, digest) => {
                let _permit = limits.transfers.acquire().await;
                let received =
                    self.parts.images.receive_from_site(&write_as(caller), (&tenant, &name), digest, &mut pipe).await;
                if let Err(failure) = &received {
                    // The sender may still expect the image protocol.
                    let _ = smartnode_storage::stream::write_record(&mut pipe.writer, &*failure.refusal).await;
                }
                let _ = pipe.writer.shutdown().await;
            }
            Continuation::Kv(tenant, store, kind) => {
                let _permit = limits.requests.acquire().await;
                let served = async {
                    let body = pipe::receive_bytes(&mut pipe, FRAME_BYTES_MAX).await?;
                    Ok(self.parts.kv.serve_site(&tenant, &store, kind, &body).await?)
                };
                match within(KV_TIMEOUT, "a key-value message", served).await {
                    Ok(response) => {
                        let _ = pipe::reply(&mut pipe, Ok(())).await;
                        let _ = pipe::send_bytes(&mut pipe, &response).await;
                        let _ = pipe.writer.shutdown().await;
                    }
                    Err(failure) => pipe::finish::<()>(pipe, Err(failure)).await,
                }
            }
        }
    }
}

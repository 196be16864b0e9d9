//! Serves the requests of another site, each within the link's grant.

use std::net::SocketAddr;
use std::time::Duration;

use fabric::limits::REQUEST_READ_TIMEOUT;
use fabric::model::{Name, SecretRef};
use fabric::{Code, Digest};
use raft_store::state::State;
use serde_json::Value;
use smartnode_api::Authenticator;
use smartnode_api_types::backend::{Caller, Method, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{self, Call};
use tokio::io::AsyncWriteExt;

use crate::deployments::preflight::check_needs;
use crate::grant::{Authorized, Granted, Unchecked};
use crate::handle::Sites;
use crate::kv::check_app_origin;
use crate::link_table::SiteLimits;
use crate::pipe::{self, Pipe, within};
use crate::protocol::{Description, Lane, Request};

const REQUEST_BYTES_MAX: usize = 1 << 20;
const REQUESTS_PER_SECOND: u64 = 500;
const CONNECTIONS_PER_SECOND: u64 = 5_000;
/// Each description can be a ledger write, and no tenant's limit applies to it.
const DESCRIBE_PAUSE: Duration = Duration::from_secs(1);

/// What remains to be done with a stream after its request has succeeded.
pub(crate) enum Continuation {
    Reply(Value),
    /// Join it to this stream.
    Splice(Pipe),
    Api(Caller),
    Image(Box<Write>, Name, Name, Digest),
    ImageVariant {
        write: Box<Write>,
        tenant: Name,
        image: Digest,
        architecture: String,
        digest: Digest,
    },
    Kv(Name, Name, u16),
    Mirror {
        tenant: Name,
        store: Name,
        kind: u16,
        restored_ms: u64,
    },
}

pub(crate) fn reply<T: serde::Serialize>(value: T) -> Continuation {
    Continuation::Reply(serde_json::to_value(value).unwrap_or_default())
}

fn disconnected() -> Failure {
    Failure::new(Code::NoLeader, "the gateway is disconnected from its cluster")
}

impl Sites {
    pub(crate) async fn serve_stream(
        &self,
        site: &str,
        (lane, from): (Lane, SocketAddr),
        limits: &SiteLimits,
        mut pipe: Pipe,
    ) {
        let busy = || Failure::new(Code::Busy, "too many requests from this site").hint("retry in a few seconds");
        let mut caller = None;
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
            let request = Unchecked::decode(&bytes)?;
            if request.lane() != lane {
                return Err(Failure::denied("the request used the wrong connection"));
            }
            if request.needs_linearizable_read() && self.cluster.ledger().linearizable().await.is_err() {
                return Err(disconnected());
            }
            let (granted, authorized) = match self.read(|state| request.clone().authorize(state, site))? {
                Authorized::Describe(peer) => {
                    return Ok((reply(self.serve_describe(site, &peer, from, limits).await?), None));
                }
                Authorized::InTenant(granted, request) => (granted, request),
            };
            caller = Some(granted.caller().clone());
            // Waiting connections and long polls must not block other requests. The stream limit bounds them.
            let _permit = (lane != Lane::Traffic
                && !matches!(&authorized, Request::Call { method, .. } if method == "GET"))
            .then_some(permit);
            let continuation = self.dispatch(&granted, authorized).await?;
            let check = move |state: &State| request.check_still_granted(state, &granted);
            Ok((continuation, Some(self.watch_grant(site, check)?)))
        };
        let (continuation, mut pipe) = match handled.await {
            Ok((Continuation::Reply(value), _)) => return pipe::finish(pipe, Ok(value)).await,
            Ok((continuation, Some(open))) => (continuation, open.guard(pipe)),
            // A description has no continuation.
            Ok((_, None)) => return,
            Err(failure) => return pipe::finish::<()>(pipe, Err(self.redact(caller, failure))).await,
        };
        if pipe::reply(&mut pipe, Ok(())).await.is_ok() {
            self.continue_stream(continuation, limits, pipe).await;
        }
    }

    /// Hides this site's nodes, as from any tenant.
    fn redact(&self, caller: Option<Caller>, mut failure: Failure) -> Failure {
        if let Some(redaction) = caller.and_then(|caller| self.parts.auth.redaction_for(&caller)) {
            let mut json = serde_json::json!({ "detail": failure.refusal.message, "hint": failure.refusal.hint });
            redaction.redact_problem(&mut json, &failure.refusal);
            failure.refusal.message = json["detail"].as_str().unwrap_or_default().to_owned();
            failure.refusal.hint = json["hint"].as_str().map(str::to_owned);
        }
        failure
    }

    async fn dispatch(&self, granted: &Granted, request: Request) -> Result<Continuation> {
        let (caller, tenant) = (granted.caller(), granted.tenant());
        Ok(match request {
            Request::Describe(_) => return Err(Failure::internal("a description has no tenant")),
            Request::Api(_) => {
                self.check_current()?;
                Continuation::Api(caller.clone())
            }
            Request::Call { method, path, body, .. } => {
                self.check_current()?;
                let caller = &self.site_caller(granted, &method, &path, &body)?;
                let method = method.parse().map_err(|_| Failure::invalid("method", &method, "an HTTP method"))?;
                let body = if body.is_null() { Vec::new() } else { pipe::encode(&body) };
                let target = ops::tenant_target(tenant.as_str(), &path);
                Continuation::Reply(self.request_api(caller, method, &target, body).await?)
            }
            Request::Image { name, digest, .. } => {
                Continuation::Image(Box::new(granted.write()), tenant.clone(), name, digest)
            }
            Request::ImageVariant { image, architecture, digest, .. } => {
                let (write, tenant) = (Box::new(granted.write()), tenant.clone());
                Continuation::ImageVariant { write, tenant, image, architecture, digest }
            }
            Request::HasSecret { reference, digest, .. } => {
                let decrypt =
                    |it: SecretRef| self.read(|state| smartnode_secrets::decrypt_secret(state, tenant, &it)).ok();
                reply(SecretRef::parse(&reference).and_then(decrypt).is_some_and(|value| Digest::of(&value) == digest))
            }
            Request::FeatureLevel { .. } => reply(self.read(|state| state.settings.feature_level)),
            Request::CheckNames { needs, .. } => self.read(|state| check_needs(state, granted, &needs)).map(reply)?,
            Request::Group(group, request) => self.serve_group(granted, &group, request).await?,
            Request::Ingress { host, path, protections, .. } => {
                Continuation::Splice(self.connect_route(granted, &host, &path, &protections).await?)
            }
            Request::Import { export, alias, ports, .. } => {
                reply(self.put_import(granted, (&export, &alias), &ports).await?)
            }
            Request::Export { export, port, .. } => {
                Continuation::Splice(self.connect_export(granted, &export, port).await?)
            }
            Request::PrimaryPorts { workload, .. } => reply(self.primary_ports(granted, &workload).await?),
            Request::Primary { workload, port, .. } => {
                Continuation::Splice(self.connect_primary((granted.site(), tenant), &workload, port).await?)
            }
            Request::Kv { store, kind, .. } => {
                self.read(|state| check_app_origin(state, granted, &store))?;
                Continuation::Kv(tenant.clone(), store, kind)
            }
            Request::Mirror { store, generation, kind, restored_ms, .. } => {
                self.check_mirror(granted, &store, generation)?;
                Continuation::Mirror { tenant: tenant.clone(), store, kind, restored_ms }
            }
            Request::Unit(unit, request) => Box::pin(self.serve_unit(granted, &unit, request)).await?,
        })
    }

    /// A node that is cut off from its cluster may have missed an unlink, so it stops serving links, as it does tokens.
    fn check_current(&self) -> Result<()> {
        match self.parts.auth.can_verify_tokens() {
            true => Ok(()),
            false => Err(disconnected()),
        }
    }

    async fn serve_describe(
        &self,
        site: &str,
        peer: &Description,
        from: SocketAddr,
        limits: &SiteLimits,
    ) -> Result<Description> {
        let mut last = limits
            .last_description
            .try_lock()
            .map_err(|_| Failure::new(Code::Busy, "a description is being stored"))?;
        if let Some(last) = *last {
            tokio::time::sleep_until(last + DESCRIBE_PAUSE).await;
        }
        *last = Some(tokio::time::Instant::now());
        self.learn(site, peer, from).await?;
        Ok(self.describe(&self.read(|state| state.require_site(site).map(|link| link.grant.clone()))?))
    }

    /// Sends a request to this site's admin API.
    pub(crate) async fn call_api<O>(&self, caller: &Caller, call: Call<O>) -> Result<Value> {
        let body = call.given_body().map(|body| body.to_vec()).unwrap_or_default();
        self.request_api(caller, call.method(), call.target(), body).await
    }

    async fn request_api(&self, caller: &Caller, method: Method, target: &str, body: Vec<u8>) -> Result<Value> {
        let api = self.api()?;
        let response = api.request(caller, method, target, body.into(), None);
        let response = within(smartnode_api_types::limits::API_REQUEST_TIMEOUT, "the admin API", response).await?;
        Ok(serde_json::from_slice(&response).unwrap_or_default())
    }

    async fn finish_image(received: Result<()>, mut pipe: Pipe) {
        if let Err(failure) = &received {
            // The sender may still expect the image protocol.
            let _ = smartnode_data_io::stream::write_record(&mut pipe.writer, &*failure.refusal).await;
        }
        let _ = pipe.writer.shutdown().await;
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
            Continuation::Image(write, tenant, name, digest) => {
                let _permit = limits.transfers.acquire().await;
                let received = self.parts.images.receive_from_site(&write, (&tenant, &name), digest, &mut pipe).await;
                Self::finish_image(received, pipe).await;
            }
            Continuation::ImageVariant { write, tenant, image, architecture, digest } => {
                let (_permit, images) = (limits.transfers.acquire().await, &self.parts.images);
                let received = images
                    .receive_variant_from_site(&write, (&tenant, image), (&architecture, digest), &mut pipe)
                    .await;
                Self::finish_image(received, pipe).await;
            }
            Continuation::Kv(tenant, store, kind) => {
                let _permit = limits.requests.acquire().await;
                self.serve_kv((&tenant, &store), (kind, None), pipe).await;
            }
            Continuation::Mirror { tenant, store, kind, restored_ms } => {
                let _permit = limits.requests.acquire().await;
                self.serve_kv((&tenant, &store), (kind, Some(restored_ms)), pipe).await;
            }
        }
    }
}

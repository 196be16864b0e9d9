//! Merges an app's shared key-value store with its counterpart at another site.

use std::time::Duration;

use fabric::limits::FRAME_BYTES_MAX;
use fabric::model::{Name, ServiceRecord};
use fabric::{BoxFuture, Code, Refusal, RpcKind};
use raft_store::command::SITE_ORIGIN_LABEL;
use raft_store::policies::sites::deployment_key;
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::APP_LABEL;
use smartnode_kv::limits::LARGE_MESSAGE_BYTES_MAX;
use smartnode_kv::{Purpose, is_large_kind};
use tokio::io::AsyncWriteExt;

use crate::grant::Granted;
use crate::handle::Sites;
use crate::links::streams::at_site;
use crate::pipe::{self, Pipe, within};
use crate::protocol::Request;

const KV_TIMEOUT: Duration = Duration::from_secs(120);
/// Allows for the largest value on a link of 400 kbit/s.
const LARGE_KV_TIMEOUT: Duration = Duration::from_secs(600);

/// The maximum size and duration of a message or its response.
fn limits_of(kind: RpcKind) -> (usize, Duration) {
    if is_large_kind(kind) { (LARGE_MESSAGE_BYTES_MAX, LARGE_KV_TIMEOUT) } else { (FRAME_BYTES_MAX, KV_TIMEOUT) }
}

/// Keeps a shared store from merging with that of an unrelated app of the same name.
pub(crate) fn check_app_origin(state: &State, granted: &Granted, app: &Name) -> Result<()> {
    let (site, tenant) = (granted.site(), granted.tenant());
    let has_label = |service: &ServiceRecord, key: &str, value: &str| {
        service.spec.machine.labels.get(key).is_some_and(|it| it == value)
    };
    match state
        .services_of(tenant)
        .all(|it| !has_label(it, APP_LABEL, app.as_str()) || has_label(it, SITE_ORIGIN_LABEL, site))
    {
        true => Ok(()),
        false => {
            Err(Failure::new(Code::Exists, format!("app {app} already exists, and site {site} did not create it")))
        }
    }
}

/// Why a deployment with a shared store does not have the same keys at all sites: it links to a store that is not shared.
pub(crate) fn unshared_link(state: &State, tenant: &Name, app: &Name) -> Option<String> {
    let is_shared = |home: &Name| {
        state.site_deployment(&deployment_key(tenant, "app", home.as_str())).is_some_and(|it| it.value.shares_kv)
    };
    let home = state.service(tenant, app)?.spec.machine.options.kv_homes().into_iter().find(|home| !is_shared(home))?;
    Some(format!("the key-value stores of app {home} are separate at each site; deploy {home} with --shared-kv too"))
}

impl Sites {
    pub(crate) async fn merge_store(&self, site: &str, (tenant, store): (&Name, &Name)) -> Result<()> {
        let sites = self.to_arc();
        let call = |kind: RpcKind, body: Vec<u8>| -> BoxFuture<std::result::Result<Vec<u8>, Refusal>> {
            let (sites, site) = (sites.clone(), site.to_owned());
            let request = Request::Kv { tenant: tenant.clone(), store: store.clone(), kind };
            Box::pin(
                async move { sites.call_kv(&site, &request, kind, &body).await.map_err(|failure| *failure.refusal) },
            )
        };
        Ok(self.parts.kv.merge_with_site(tenant, store, &call).await?)
    }

    pub(crate) async fn call_kv(&self, site: &str, request: &Request, kind: RpcKind, body: &[u8]) -> Result<Vec<u8>> {
        let ((), mut pipe) = self.open(site, request).await?;
        let (bytes_max, timeout) = limits_of(kind);
        let exchange = async {
            pipe::send_bytes(&mut pipe, body).await?;
            pipe::receive_result::<()>(&mut pipe).await?;
            pipe::receive_bytes(&mut pipe, bytes_max).await
        };
        within(timeout, "a key-value response", exchange).await.map_err(|failure| at_site(site, failure))
    }

    /// Serves the message that follows [`Request::Kv`] or [`Request::Mirror`]. Only the latter has `restored_ms`.
    pub(crate) async fn serve_kv(
        &self,
        (tenant, store): (&Name, &Name),
        (kind, restored_ms): (RpcKind, Option<u64>),
        mut pipe: Pipe,
    ) {
        let (bytes_max, timeout) = limits_of(kind);
        let reservation = self.parts.kv.replica().account(Purpose::Site, tenant.as_str()).reservation();
        let served = async {
            if is_large_kind(kind) {
                reservation.ensure(bytes_max).await;
            }
            let body = pipe::receive_bytes(&mut pipe, bytes_max).await?;
            match restored_ms {
                Some(restored_ms) => self.serve_mirror((tenant, store), (kind, restored_ms), body).await,
                None => Ok(self.parts.kv.serve_site(tenant, store, kind, body).await?),
            }
        };
        match within(timeout, "a key-value message", served).await {
            Ok(response) => {
                let send = async {
                    pipe::reply(&mut pipe, Ok(())).await?;
                    pipe::send_bytes(&mut pipe, &response).await?;
                    pipe.writer.shutdown().await.map_err(pipe::lost)
                };
                let _ = within(timeout, "the other site", send).await;
            }
            Err(failure) => pipe::finish::<()>(pipe, Err(failure)).await,
        }
    }
}

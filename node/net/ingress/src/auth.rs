//! Evaluates ingress authentication checks locally or forwards them to a voter.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Name;
use fabric::{Refusal, RpcKind, RpcRouter, Shares, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started};
use smartnode_http_proxy::login::{AuthCheckV1, AuthVerdictV1};

use super::sessions::evaluate_auth_check;
use crate::handle::Ingress;

/// Sends an authentication check to a voter.
const AUTH_CHECK: RpcKind = 380;
/// Maximum concurrent checks.
const CHECKS_MAX: usize = 128;
const TENANT_CHECKS_MAX: usize = 16;
/// How long a check waits when the concurrency limit is reached.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// Request for `AUTH_CHECK`: tenant, host and the presented credentials.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct AuthCheckRequestV1(pub(crate) Name, pub(crate) String, pub(crate) AuthCheckV1);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct AuthCheckResponseV1(pub(crate) AuthVerdictV1);

records!(AuthCheckRequestV1 = (587, 1), AuthCheckResponseV1 = (588, 1));

/// Serves [`AUTH_CHECK`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Ingress>) {
    router.on_with(AUTH_CHECK, starting, |ingress, _, body| serve(ingress, body));
}

async fn serve(starting: Starting<Ingress>, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let AuthCheckRequestV1(tenant, host, check) = decode_message(&body)?;
    Ok(wire::encode(&AuthCheckResponseV1(
        evaluate_auth_check(&*require_started(&starting)?, &tenant, &host, check).await?,
    )))
}

/// Runs the authentication checks of one ingress.
pub(crate) struct Authenticator {
    ingress: Arc<Ingress>,
    permits: Arc<Shares<Name>>,
}

impl Authenticator {
    pub(crate) fn new(ingress: Arc<Ingress>) -> Self {
        Authenticator { ingress, permits: Shares::new(CHECKS_MAX, TENANT_CHECKS_MAX) }
    }

    /// Returns `None` if no voter responds.
    pub(crate) async fn check(&self, tenant: Name, host: &str, check: AuthCheckV1) -> Option<AuthVerdictV1> {
        let _permit = tokio::time::timeout(QUEUE_TIMEOUT, self.permits.acquire(&tenant)).await.ok()?;
        if let Ok(verdict) = evaluate_auth_check(&self.ingress, &tenant, host, check.clone()).await {
            return Some(verdict);
        }
        let response = self
            .ingress
            .cluster
            .call_voters(AUTH_CHECK, wire::encode(&AuthCheckRequestV1(tenant, host.to_owned(), check)));
        response.await.ok().map(|AuthCheckResponseV1(verdict)| verdict)
    }
}

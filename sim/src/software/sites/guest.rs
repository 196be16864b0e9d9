//! The operator of `lon` sends API requests to `ams`: within the grant, outside it, and after the link was revoked.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use smartnode_api::SiteRelay;
use smartnode_api_types::backend::Duplex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::operators::Client;
use super::setup::{GUEST_TENANT, NAMESAKE_TENANT, PRIVATE_TENANT, SHARED_TENANT, name};
use super::{Records, Site};
use crate::invariants::site_grants::PROBE_PREFIX;

const PAUSE_MS: Range<u64> = 100..800;
/// Time between opening a connection and using it, in which the link may be revoked.
const IDLE_MS: Range<u64> = 0..1_000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the response.
async fn post(mut connection: Duplex, path: &str, body: &str) -> std::io::Result<String> {
    let headers = format!(
        "host: localhost\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {}",
        body.len()
    );
    connection.write_all(format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).await?;
    connection.flush().await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response)
}

impl Client<'_> {
    pub(super) async fn probe_grant(&self) {
        let mut rng = StdRng::seed_from_u64(self.boot.seed.rotate_left(29));
        while self.site == Site::Lon && !self.is_calm() {
            sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
            if let Ok(Some(outcome)) = timeout(PROBE_TIMEOUT, self.probe(&mut rng)).await {
                self.workload.records.lock().observer.count(outcome);
            }
        }
    }

    /// Returns the name of the outcome's counter, if there was a response.
    async fn probe(&self, rng: &mut StdRng) -> Option<&'static str> {
        let link_id = || self.ledger.read(|state| Some(state.site_link(Site::Ams.name())?.id));
        let tenant =
            [GUEST_TENANT, GUEST_TENANT, PRIVATE_TENANT, SHARED_TENANT, NAMESAKE_TENANT][rng.random_range(0..5)];
        // The tenant that the connection is opened for need not be the one in the path.
        let claimed = name(if tenant != NAMESAKE_TENANT && rng.random_bool(0.7) { GUEST_TENANT } else { tenant });
        let (id, caller) = (link_id()?, self.node.requests().root_caller());
        let connection = self.node.sites().connect_site(&caller, Site::Ams.name(), Some(&claimed)).await;
        let Ok(connection) = connection else { return Some("site-connections-failed") };
        link_id().filter(|now| *now == id)?;
        sleep(Duration::from_millis(rng.random_range(IDLE_MS))).await;
        let probe = {
            let Records { observer, desk, .. } = &mut *self.workload.records.lock();
            desk.probe_count += 1;
            let probe = format!("{PROBE_PREFIX}{}", desk.probe_count);
            if observer.state(Site::Ams)?.site_link(Site::Lon.name()).is_none_or(|link| link.id != id) {
                observer.count("site-requests-after-revocation");
                observer.revoked_probes.insert(probe.clone());
            }
            probe
        };
        let path =
            if rng.random_bool(0.15) { "/v1/tenants".to_owned() } else { format!("/v1/tenants/{tenant}/volumes") };
        let response = post(connection, &path, &json!({ "name": probe }).to_string()).await;
        self.boot.recorder.event(format_args!("{probe} as {claimed} to {path}: {response:?}"));
        Some(if response.ok()?.starts_with("HTTP/1.1 2") { "site-requests-accepted" } else { "site-requests-rejected" })
    }
}

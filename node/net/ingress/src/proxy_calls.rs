//! Serves the requests that the ingress sends from the proxy process to the daemon.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fabric::BoxFuture;
use fabric::wire::{self, Record, WireError};
use parking_lot::Mutex;
use smartnode_http_proxy::login::AuthVerdictV1;
use smartnode_port_proxy::{ProxyHandle, Section};
use tokio::time::Instant;

use crate::auth::{AuthCheckRequestV1, AuthCheckResponseV1, Authenticator};
use crate::handle::Ingress;
use crate::proxy_messages::{ProxyRatesV1, ProxyResponsesV1, ProxyUsageV1};
use crate::rates::{self, REPORT_INTERVAL, Rates};
use crate::route_counts::ProxySamplesV1;
use crate::scale_from_zero::{self, WakeRequestV1};

/// How long the rates of a proxy process count.
const RATES_TTL: Duration = REPORT_INTERVAL.saturating_mul(2);

pub struct ProxyCalls {
    ingress: Arc<Ingress>,
    proxy: Arc<ProxyHandle>,
    auth: Authenticator,
    rates: Mutex<Vec<(Instant, ProxyRatesV1)>>,
}

impl ProxyCalls {
    pub fn new(ingress: Arc<Ingress>, proxy: Arc<ProxyHandle>) -> Arc<Self> {
        Arc::new(ProxyCalls { auth: Authenticator::new(ingress.clone()), ingress, proxy, rates: Mutex::default() })
    }

    pub fn serve(self: Arc<Self>, request: Vec<u8>) -> BoxFuture<io::Result<Vec<u8>>> {
        Box::pin(async move {
            let response = self.dispatch(&request).await.map_err(io::Error::other)?;
            response.ok_or_else(|| io::Error::other("the ledger replica is not current yet"))
        })
    }

    /// Returns `None` if the proxy should retry.
    async fn dispatch(&self, request: &[u8]) -> Result<Option<Vec<u8>>, WireError> {
        match wire::verify(request)?.0.kind {
            // A replica that is still catching up would reject recent logins.
            AuthCheckRequestV1::TYPE if self.proxy.has_inherited_table(Section::Ingress) => return Ok(None),
            AuthCheckRequestV1::TYPE => {
                let AuthCheckRequestV1(tenant, host, check) = wire::decode(request)?;
                let verdict = self.auth.check(tenant, &host, check).await.unwrap_or(AuthVerdictV1::Unavailable);
                return Ok(Some(wire::encode(&AuthCheckResponseV1(verdict))));
            }
            WakeRequestV1::TYPE => {
                let WakeRequestV1 { host, path } = wire::decode(request)?;
                scale_from_zero::wake(&self.ingress, &host, &path).await;
            }
            ProxySamplesV1::TYPE => {
                let ProxySamplesV1(samples) = wire::decode(request)?;
                if self.proxy.has_inherited_table(Section::Ingress)
                    || self.ingress.samples_tx.try_send(samples).is_err()
                {
                    return Ok(None);
                }
            }
            ProxyResponsesV1::TYPE => {
                let ProxyResponsesV1(machines) = wire::decode(request)?;
                self.ingress.agent.add_ingress_responses(machines);
            }
            ProxyRatesV1::TYPE => {
                let total = self.add_rates(wire::decode(request)?);
                rates::broadcast(&self.ingress.cluster, &self.ingress.rates, total).await;
            }
            _ => {
                for ((tenant, host), count) in wire::decode::<ProxyUsageV1>(request)?.0 {
                    self.ingress.metrics.billing_counter(&tenant, &host).fetch_add(count, Ordering::Relaxed);
                }
            }
        }
        Ok(Some(Vec::new()))
    }

    /// Returns the sum over this node's proxy processes.
    fn add_rates(&self, report: ProxyRatesV1) -> Rates {
        let mut reports = self.rates.lock();
        reports.retain(|(at, other)| other.pid != report.pid && at.elapsed() < RATES_TTL);
        reports.push((Instant::now(), report));
        Rates::sum(&reports.iter().map(|(_, report)| &report.rates).collect::<Vec<_>>())
    }
}

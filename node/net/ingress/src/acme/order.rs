//! Runs one order that this node holds in the ledger: publishes the challenge, then checks and stores the result.

use std::time::Duration;

use fabric::Refusal;
use fabric::human::with_causes;
use fabric::model::is_wildcard;
use raft_store::command::{self, CertificateCommand};
use raft_store::feed::IngressView;
use raft_store::state::CertificateRecord;
use smartnode_cluster::Cluster;
use smartnode_http_proxy::acme::{AcmeClient, AcmeError, Validation};
use smartnode_http_proxy::certificates::{Certificate, CertificateError, Chain};
use tokio::time::sleep;

use super::failure::{OrderError, retry_delay, throttle_delay, throttle_pause};
use super::origin::Origin;
use super::provider::{Action, Provider};
use super::subject::Subject;
use crate::coverage::chain_of;

/// Delay between recording a challenge in the ledger and requesting its validation, so that every ingress node can
/// answer it.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
/// Time after which another ingress node may repeat an order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for a new certificate to become valid, if the server's clock is ahead.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

pub(super) struct Order<'a> {
    pub cluster: &'a Cluster,
    pub config: &'a IngressView,
    pub subject: Subject<'a>,
    pub origin: &'a Origin,
    /// Whether the domain's CNAME record points to the cluster's own zone.
    pub is_delegated: bool,
    pub provider: Option<&'a Provider>,
    /// Also true if the tenant may not use that provider.
    pub is_in_provider_zone: bool,
    /// Whether the server has suggested a renewal window for the previous certificate.
    pub has_window: bool,
    /// The certificate that the domain uses now.
    pub working: Option<&'a CertificateRecord>,
}

impl Order<'_> {
    pub(super) fn timeout(&self) -> Duration {
        ORDER_TIMEOUT + self.provider.map_or(Duration::ZERO, |provider| provider.propagation_delay)
    }

    async fn submit(&self, command: CertificateCommand) -> Result<(), OrderError> {
        self.subject.submit(self.cluster, command, None).await.map_err(|refusal| OrderError::Ledger(refusal.message))
    }

    pub(super) async fn run(&self, client: &AcmeClient) -> Result<(), OrderError> {
        let (chain, key) = Box::pin(self.obtain(client)).await?;
        let Certificate { not_before_ms, not_after_ms, .. } = Certificate::from_pem(&chain, &key)?;
        let skew = Duration::from_millis(not_before_ms.saturating_sub(self.cluster.now_ms()));
        if !skew.is_zero() && skew <= CLOCK_SKEW_MAX {
            sleep(skew + PROPAGATION_DELAY).await;
        }
        let (parsed, now_ms) = (Chain::from_pem(&chain).map_err(CertificateError::from)?, self.cluster.now_ms());
        parsed.check(self.subject.domain, now_ms).map_err(CertificateError::from)?;
        // Renewals by the same server are exempt: its new root may only be missing from this host.
        let foreign = self.working.filter(|record| !self.origin.has_issued(record, &self.config.accounts));
        if let Some(old) = foreign.and_then(chain_of) {
            parsed.check_replaces(&old, now_ms).map_err(OrderError::Downgrade)?;
        }
        let chain = self.origin.label(&chain, now_ms);
        let certificate = command::Certificate { chain, key: Some(key), not_before_ms, not_after_ms };
        self.submit(CertificateCommand::Issued(Box::new(certificate))).await?;
        tracing::info!(domain = self.subject.domain, "obtained a certificate");
        Ok(())
    }

    /// Returns the chain and the key.
    async fn obtain(&self, client: &AcmeClient) -> Result<(String, String), OrderError> {
        let domain = self.subject.domain;
        let previous = self.subject.record(self.config).and_then(|record| record.certificate.as_ref());
        let replaces = previous.filter(|_| self.has_window).map(|it| &it.chain[..]);
        // Try a wildcard even without its CNAME record: with split-horizon DNS, only the ACME server may see it.
        let uses_dns = self.is_delegated || self.provider.is_some() || is_wildcard(domain);
        let order = client.order(domain, if uses_dns { Validation::Dns } else { Validation::Http }, replaces).await?;
        match (order.dns_value.clone(), self.provider) {
            (Some(value), Some(provider)) => {
                let result = match provider.update(self.cluster, Action::Add, domain, &value).await {
                    Ok(()) => {
                        sleep(provider.propagation_delay).await;
                        order.complete().await.map_err(OrderError::from)
                    }
                    Err(error) => Err(error.into()),
                };
                // An update that timed out may have created the record too.
                if let Err(error) = provider.update(self.cluster, Action::Remove, domain, &value).await {
                    tracing::warn!(domain, reason = with_causes(&error), "failed to remove a DNS challenge");
                }
                result
            }
            (value, _) => {
                if let Some(value) = value {
                    self.submit(CertificateCommand::DnsChallenge(value)).await?;
                }
                sleep(PROPAGATION_DELAY).await;
                Ok(order.complete().await?)
            }
        }
    }

    /// What to check after the server has rejected a challenge.
    fn advice(&self) -> String {
        if self.provider.is_some() {
            return "check that the DNS provider's records are public within its propagation_delay".to_owned();
        }
        let advice = self.subject.advice(self.config, self.is_delegated);
        if self.is_in_provider_zone && !self.is_delegated {
            let domain = self.subject.domain.trim_start_matches("*.");
            return format!("{advice}; the DNS provider requires ownership: smartnode domain add {domain}");
        }
        advice
    }

    /// Ends the order in the ledger. Pauses if the server has asked for that.
    pub(super) async fn record_failure(&self, error: OrderError) -> Result<(), Refusal> {
        let reason = match &error {
            // The server's text goes last, because the ledger truncates long reasons.
            OrderError::Server(AcmeError::ChallengeFailed(detail)) => {
                format!("validation failed; {} (ACME server: {detail})", self.advice())
            }
            error => with_causes(error),
        };
        tracing::warn!(domain = self.subject.domain, reason, "failed to obtain a certificate");
        if let OrderError::Server(error) = &error
            && let Some(throttled) = error.throttled()
        {
            let result = self.subject.postpone(self.cluster, reason, throttle_delay(throttled.retry_after)).await;
            sleep(throttle_pause(throttled.retry_after, throttled.is_outage())).await;
            return result;
        }
        let failures = self.subject.record(self.config).map_or(0, |record| record.failures);
        let mut back_off_ms = retry_delay(failures).as_millis() as u64;
        // Once the working certificate has expired, any new one is better.
        if let (OrderError::Downgrade(_), Some(old)) = (&error, self.working.and_then(|it| it.certificate.as_ref())) {
            back_off_ms = back_off_ms.min(old.not_after_ms.saturating_sub(self.cluster.now_ms()));
        }
        self.subject.submit(self.cluster, CertificateCommand::Fail { reason, back_off_ms }, None).await
    }
}

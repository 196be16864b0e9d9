//! Orders certificates from an ACME server when they are due. The ledger lets only one ingress node at a time order for
//! a domain.

mod checks;
mod due;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::model::{Name, is_wildcard};
use fabric::{Backoff, Refusal, codes, random_bytes};
use netvirt::dns::txt::has_cname;
use raft_store::command::{self, AcmeAccount, CertificateCommand, Command, IngressCommand};
use raft_store::feed::IngressView;
use raft_store::state::AcmeDns;
use smartnode_cluster::Cluster;
use smartnode_http_proxy::acme::{AcmeClient, AcmeError, Validation};
use smartnode_http_proxy::certificates::Certificate;
use smartnode_settings::ingress::Acme;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::checks::{CNAME_INTERVAL_MS, Checks, Lookup};
use self::due::due_domains;
pub(crate) use self::due::is_public;
use super::routes::find_certificate;

/// Interval for checking domains when nothing changes.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Time for lookups in one pass, so that slow servers do not delay orders for long.
const LOOKUP_BUDGET: Duration = Duration::from_secs(10);
/// Delay between recording a challenge in the ledger and requesting its validation, so that every ingress node can
/// answer it.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
/// Time after which another ingress node may repeat an order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// Delay after the first failed order. It quadruples with each further failure, since servers allow few orders per
/// hour.
const BACK_OFF_MIN: Duration = Duration::from_secs(120);
const BACK_OFF_MAX: Duration = Duration::from_secs(24 * 3600);
/// Retry delay for an order that was rejected because the tenant reached its limit.
const LIMIT_RETRY_DELAY: Duration = Duration::from_secs(1_800);

/// Retry delay after this many consecutive failures.
fn retry_delay(failures: u32) -> Duration {
    Backoff::new(BACK_OFF_MIN, BACK_OFF_MAX).with_factor(4).delay_at(failures)
}

/// The cluster's account at the ACME server.
#[derive(Default)]
struct AccountCache {
    /// The credentials and the ACME client that uses them. `None` before the first order.
    account: Option<(String, AcmeClient)>,
    /// Credentials that the server no longer recognizes.
    rejected: Option<String>,
    /// Whether the last failure to load the account has been logged.
    has_warned: bool,
}

impl AccountCache {
    async fn client(&mut self, cluster: &Cluster, acme: &Acme, config: &IngressView) -> Result<&AcmeClient, Refusal> {
        let account = match self.account.take() {
            Some(account) => account,
            None => {
                let loaded = load_or_register_account(cluster, acme, config, self.rejected.as_deref()).await;
                if let (false, Err(refusal)) = (self.has_warned, &loaded) {
                    tracing::warn!(reason = refusal.message, "failed to load or register the ACME account");
                }
                self.has_warned = loaded.is_err();
                loaded?
            }
        };
        Ok(&self.account.insert(account).1)
    }

    fn invalidate(&mut self) {
        self.rejected = self.account.take().map(|(credentials, _)| credentials);
    }
}

/// Orders due certificates one at a time, round-robin over tenants, until dropped.
pub(crate) async fn run(cluster: Cluster, acme: Acme, mut config: watch::Receiver<Arc<IngressView>>) {
    let mut issuer = Issuer { cluster, acme, account: AccountCache::default(), checks: Checks::default() };
    loop {
        let current = config.borrow_and_update().clone();
        issuer.checks.update(&current.certificates, issuer.now_ms());
        Box::pin(issuer.run_lookups(&current)).await;
        let mut undelegated = Vec::new();
        for (tenant, domain) in due_domains(&current, &issuer.checks, issuer.now_ms()) {
            let subject = Subject { tenant, domain };
            let is_delegated = subject.is_delegated(&issuer.cluster, &current).await == Some(true);
            undelegated.extend((!is_delegated).then_some(subject));
            // An error means that another node is ordering it or the ledger is unreachable. The next pass checks again.
            if let Err(refusal) = Box::pin(issuer.order(&current, subject, is_delegated)).await {
                tracing::debug!(domain, reason = refusal.message, "skipped a certificate order");
            }
        }
        // A CNAME record that was created during a failed order must count as new at the next lookup.
        let now_ms = issuer.now_ms();
        issuer.checks.update(&config.borrow().certificates, now_ms);
        for Subject { tenant, domain } in undelegated {
            if let Some(check) = issuer.checks.get_mut(tenant.as_str(), domain) {
                check.set_delegated(Some(false), now_ms);
            }
        }
        let awaits_cname =
            current.acme_dns.is_some() && current.certificates.iter().any(|it| it.not_before_ms > now_ms);
        tokio::select! {
            biased;
            Ok(()) = config.changed() => {}
            () = sleep(if awaits_cname { Duration::from_millis(CNAME_INTERVAL_MS) } else { POLL_INTERVAL }) => {}
        }
    }
}

/// Identifies a certificate record.
#[derive(Clone, Copy)]
struct Subject<'a> {
    tenant: &'a Name,
    domain: &'a str,
}

impl Subject<'_> {
    async fn submit(
        self,
        cluster: &Cluster,
        command: CertificateCommand,
        revision: Option<u64>,
    ) -> Result<(), Refusal> {
        let (tenant, domain) = (self.tenant.clone(), self.domain.to_owned());
        let command = IngressCommand::Certificate { tenant, domain, command, expected_revision: revision };
        cluster.submit(Command::Ingress { command: Box::new(command) }).await.map(drop)
    }

    /// Whether this host's resolvers find the domain's CNAME record. `None` if they fail, or there is no zone.
    async fn is_delegated(self, cluster: &Cluster, config: &IngressView) -> Option<bool> {
        let target = config.acme_dns.as_ref()?.challenge_target(self.tenant, self.domain);
        let id = u16::from_le_bytes(random_bytes(&*cluster.seams().entropy));
        has_cname(&AcmeDns::challenge_name(self.domain), &target, id).await
    }

    /// What to check after the server has rejected a challenge.
    fn advice(self, config: &IngressView, is_delegated: bool) -> String {
        match &config.acme_dns {
            Some(dns) if is_delegated => {
                format!("check that {} is delegated to the ingress nodes, and that port 53 is reachable", dns.zone)
            }
            Some(dns) if is_wildcard(self.domain) => {
                let target = dns.challenge_target(self.tenant, self.domain);
                format!("create the record {}. CNAME {target}.", AcmeDns::challenge_name(self.domain))
            }
            _ => "check that the domain points to an ingress node, and that port 80 is reachable".to_owned(),
        }
    }
}

struct Issuer {
    cluster: Cluster,
    acme: Acme,
    account: AccountCache,
    checks: Checks,
}

impl Issuer {
    fn now_ms(&self) -> u64 {
        self.cluster.ledger().now_ms()
    }

    async fn run_lookups(&mut self, config: &IngressView) {
        let (started, now_ms) = (Instant::now(), self.now_ms());
        while started.elapsed() < LOOKUP_BUDGET
            && let Some((lookup, check)) = self.checks.next_due(config.acme_dns.is_some(), now_ms)
        {
            let record = check.record.clone();
            let subject = Subject { tenant: &record.tenant, domain: &record.domain };
            if lookup == Lookup::RenewalWindow {
                let Ok(client) = self.account.client(&self.cluster, &self.acme, config).await else { return };
                let window = client.renewal_window(check.chain()).await.inspect_err(|error| {
                    tracing::debug!(
                        domain = subject.domain,
                        reason = with_causes(error),
                        "failed to get a renewal window"
                    );
                });
                check.set_window(window.ok(), now_ms);
            } else if check.set_delegated(subject.is_delegated(&self.cluster, config).await, now_ms) {
                // If this fails, another node was first, or the order is repeated after the usual delay.
                let _ = subject.submit(&self.cluster, CertificateCommand::Retry, Some(record.revision)).await;
            }
            // Without ARI, a lookup completes at once, and there may be thousands.
            tokio::task::yield_now().await;
        }
    }

    async fn order(&mut self, config: &IngressView, subject: Subject<'_>, is_delegated: bool) -> Result<(), Refusal> {
        let (cluster, domain) = (&self.cluster, subject.domain);
        let record = find_certificate(&config.certificates, &(subject.tenant.clone(), domain.to_owned()));
        let has_window = record.is_some_and(|record| self.checks.suggested_ms(record).is_some());
        let replaces = record.and_then(|it| it.certificate.as_ref()).filter(|_| has_window).map(|it| &it.chain[..]);
        // Try a wildcard even without its CNAME record: with split-horizon DNS, only the ACME server may see it.
        let validation = if is_delegated || is_wildcard(domain) { Validation::Dns } else { Validation::Http };
        // Another node may have finished this order since `config` was read.
        let mut revision = Some(record.map_or(0, |record| record.revision));
        let ordered = loop {
            let client = self.account.client(cluster, &self.acme, config).await?;
            begin_order(cluster, subject, client.thumbprint(), revision).await?;
            let ordered = match client.order(domain, validation, replaces).await {
                Ok(order) => {
                    if let Some(value) = order.dns_value.clone() {
                        subject.submit(cluster, CertificateCommand::DnsChallenge(value), None).await?;
                    }
                    sleep(PROPAGATION_DELAY).await;
                    order.complete().await
                }
                Err(error) => Err(error),
            };
            let is_account_unknown = ordered.as_ref().is_err_and(AcmeError::is_unknown_account);
            if is_account_unknown {
                self.account.invalidate();
            }
            // If the ACME server no longer recognizes the account, retry once with a new one.
            if !is_account_unknown || revision.take().is_none() {
                break ordered;
            }
        };
        let reason = match ordered {
            Ok((chain, key)) => match Certificate::from_pem(&chain, &key) {
                Ok(Certificate { not_before_ms, not_after_ms, .. }) => {
                    let certificate = command::Certificate { chain, key: Some(key), not_before_ms, not_after_ms };
                    subject.submit(cluster, CertificateCommand::Issued(Box::new(certificate)), None).await?;
                    tracing::info!(domain, "obtained a certificate");
                    return Ok(());
                }
                Err(error) => with_causes(&error),
            },
            // The server's text goes last, because the ledger truncates long reasons.
            Err(AcmeError::ChallengeFailed(detail)) => {
                format!("validation failed; {} (ACME server: {detail})", subject.advice(config, is_delegated))
            }
            Err(error) => with_causes(&error),
        };
        tracing::warn!(domain, reason, "failed to obtain a certificate");
        let back_off_ms = retry_delay(record.map_or(0, |record| record.failures)).as_millis() as u64;
        subject.submit(cluster, CertificateCommand::Fail { reason, back_off_ms }, None).await
    }
}

/// Records the order in the ledger, which excludes other nodes.
async fn begin_order(
    cluster: &Cluster,
    subject: Subject<'_>,
    thumbprint: &str,
    revision: Option<u64>,
) -> Result<(), Refusal> {
    let (thumbprint, timeout_ms) = (thumbprint.to_owned(), ORDER_TIMEOUT.as_millis() as u64);
    let result = subject.submit(cluster, CertificateCommand::Order { thumbprint, timeout_ms }, revision).await;
    if let Err(refusal) = &result
        && refusal.code == codes::LIMIT
    {
        // Record the failure, so that the tenant sees the reason and all nodes back off.
        let (reason, back_off_ms) = (refusal.message.clone(), LIMIT_RETRY_DELAY.as_millis() as u64);
        subject.submit(cluster, CertificateCommand::Fail { reason, back_off_ms }, None).await?;
    }
    result
}

/// The credentials that the ledger stores for an ACME server, unless they equal `rejected`.
fn stored_credentials<'a>(config: &'a IngressView, directory: &str, rejected: Option<&str>) -> Option<&'a str> {
    let account = config.accounts.iter().find(|account| account.directory == directory)?;
    account.credentials.as_deref().filter(|credentials| Some(*credentials) != rejected)
}

/// Restores the cluster's ACME account, or registers one and stores it in the ledger. Also returns the credentials.
async fn load_or_register_account(
    cluster: &Cluster,
    acme: &Acme,
    config: &IngressView,
    rejected: Option<&str>,
) -> Result<(String, AcmeClient), Refusal> {
    let refused = |error: AcmeError| Refusal::new("unreachable", with_causes(&error));
    if let Some(credentials) = stored_credentials(config, &acme.directory, rejected) {
        let client = AcmeClient::restore(&acme.directory, credentials).await.map_err(refused)?;
        return Ok((credentials.to_owned(), client));
    }
    let created = AcmeClient::register(&acme.directory, acme.contact.as_deref()).await.map_err(refused)?;
    let account = AcmeAccount { directory: acme.directory.clone(), credentials: created.credentials.clone() };
    cluster.submit(Command::Ingress { command: Box::new(IngressCommand::Account(account)) }).await?;
    Ok((created.credentials.clone().unwrap_or_default(), created))
}

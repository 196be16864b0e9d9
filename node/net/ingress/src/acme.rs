//! Orders certificates from an ACME server when they are due. The ledger lets only one ingress node at a time order for
//! a domain.

mod account;
mod checks;
mod due;
mod failure;
mod hook;
mod order;
mod origin;
mod provider;
mod rfc2136;
mod server;
mod settings;
mod subject;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::model::Name;
use fabric::{Backoff, Code, NewEvent, Refusal};
use raft_store::command::CertificateCommand;
use raft_store::feed::IngressView;
use raft_store::state::Topic;
use smartnode_cluster::Cluster;
use smartnode_settings::config::NodeOptions;
use smartnode_settings::ingress::{AcmeDirectory, AcmeOptions};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::account::{AccountCache, AccountError};
use self::checks::{CNAME_INTERVAL_MS, Checks, Lookup};
pub(crate) use self::due::is_public;
use self::due::{Local, due_domains};
use self::failure::{OrderError, throttle_pause};
use self::order::Order;
use self::origin::Origin;
use self::provider::find_provider;
use self::server::Acme;
pub(crate) use self::server::share_server;
use self::settings::Settings;
use self::subject::Subject;
use crate::coverage::Coverage;
use crate::handle::Ingress;

/// Interval for checking domains when nothing changes.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Time for lookups in one pass, so that slow servers do not delay orders for long.
const LOOKUP_BUDGET: Duration = Duration::from_secs(10);
/// Delay after the first failure to load the account. It doubles up to [`POLL_INTERVAL`].
const ACCOUNT_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Domains per tenant that show an account error. Each costs one order of the tenant's share.
const ACCOUNT_REPORTS_MAX: usize = 16;

type Due<'a> = BTreeMap<&'a Name, Vec<&'a str>>;

/// Why a node that starts with these options cannot use its `--acme-config`.
pub fn acme_config_warning(options: &NodeOptions) -> Option<String> {
    let path = options.saved.extension.acme_config.as_deref().filter(|path| *path != "off")?;
    if options.acme.directory == AcmeDirectory::Off || options.ingress.0.is_none() {
        return Some("--acme-config has no effect without --ingress, or with --acme-directory off".to_owned());
    }
    Some(match Settings::load(path.as_ref()) {
        Ok(settings) => format!("DNS hook {} in {path} is missing or not executable", settings.unusable_hook()?),
        Err(error) => format!("ignoring --acme-config {path} until it is fixed: {}", with_causes(&error)),
    })
}

/// Orders certificates while this node has an ACME server, and starts over when that changes. Runs until dropped.
pub(crate) async fn run(ingress: &Ingress, options: AcmeOptions, config: watch::Receiver<Arc<IngressView>>) {
    let ledger = ingress.cluster.ledger();
    let mut changes = ledger.watch(&[Topic::Settings]);
    let selected = || {
        ledger
            .read(|state| server::select(&options, state.settings.extension.acme_default.as_ref().map(|it| &it.server)))
    };
    loop {
        let current = selected();
        let replaced = async {
            while selected() == current {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        match current.clone() {
            Some(acme) => tokio::select! {
                biased;
                () = replaced => {}
                () = order_due(ingress, acme, config.clone()) => {}
            },
            None => replaced.await,
        }
        *ingress.has_invalid_acme_config.lock() = false;
    }
}

/// Orders due certificates one at a time, round-robin over tenants, until dropped.
async fn order_due(ingress: &Ingress, acme: Acme, mut config: watch::Receiver<Arc<IngressView>>) {
    let mut issuer = Issuer::new(ingress.cluster.clone(), acme);
    loop {
        let current = config.borrow_and_update().clone();
        issuer.reload_settings();
        *ingress.has_invalid_acme_config.lock() = issuer.settings_error.is_some();
        issuer.checks.update(&current.certificates, issuer.now_ms());
        issuer.coverage.update(&current.certificates);
        Box::pin(issuer.retry_with_new_settings(&current)).await;
        Box::pin(issuer.run_lookups(&current)).await;
        let due = issuer.due(&current);
        if !due.is_empty() && !Box::pin(issuer.load_account(&current, &due)).await {
            continue;
        }
        let mut undelegated = Vec::new();
        for (tenant, domains) in due {
            let subject = Subject { tenant, domain: domains[0] };
            let is_delegated = subject.is_delegated(&issuer.cluster, &current).await == Some(true);
            undelegated.extend((!is_delegated && !issuer.has_provider(subject)).then_some(subject));
            // An error means that another node is ordering it or the ledger is unreachable. The next pass checks again.
            if let Err(refusal) = Box::pin(issuer.order(&current, subject, is_delegated)).await {
                tracing::debug!(domain = subject.domain, reason = refusal.message, "skipped a certificate order");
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
        let awaits_cname = (current.acme_dns.is_some() || issuer.acme.config.is_some())
            && current.certificates.iter().any(|it| it.not_before_ms > now_ms);
        let awaits_fix = awaits_cname || issuer.settings_error.is_some();
        tokio::select! {
            biased;
            Ok(()) = config.changed() => {}
            () = sleep(if awaits_fix { Duration::from_millis(CNAME_INTERVAL_MS) } else { POLL_INTERVAL }) => {}
        }
    }
}

struct Issuer {
    cluster: Cluster,
    acme: Acme,
    origin: Origin,
    /// The last valid content of `--acme-config`.
    settings: Settings,
    settings_error: Option<String>,
    has_new_settings: bool,
    account: AccountCache,
    account_failures: u32,
    /// The domains that show the current account failure.
    reported: BTreeSet<(Name, String)>,
    checks: Checks,
    coverage: Coverage,
}

impl Issuer {
    fn new(cluster: Cluster, acme: Acme) -> Self {
        Issuer {
            origin: Origin::new(&acme.directory, cluster.now_ms()),
            cluster,
            acme,
            settings: Settings::default(),
            settings_error: None,
            has_new_settings: false,
            account: AccountCache::default(),
            account_failures: 0,
            reported: BTreeSet::new(),
            checks: Checks::default(),
            coverage: Coverage::default(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.cluster.ledger().now_ms()
    }

    fn has_provider(&self, subject: Subject<'_>) -> bool {
        find_provider(&self.settings.providers, &self.cluster, subject).is_some()
    }

    fn due<'a>(&self, config: &'a IngressView) -> Due<'a> {
        let has_provider = &|tenant: &Name, domain: &str| self.has_provider(Subject { tenant, domain });
        let local = Local { checks: &self.checks, origin: &self.origin, coverage: &self.coverage, has_provider };
        due_domains(config, &local, self.now_ms())
    }

    fn reload_settings(&mut self) {
        let Some(path) = &self.acme.config else { return };
        match Settings::load(path) {
            Ok(settings) => {
                self.has_new_settings |= settings != self.settings;
                (self.settings, self.settings_error) = (settings, None);
            }
            Err(error) => {
                let subject = self.cluster.name().to_string();
                let message = format!("failed to load {} on {subject}: {}", path.display(), with_causes(&error));
                if self.settings_error.replace(message.clone()).as_ref() != Some(&message) {
                    tracing::warn!("{message}");
                    self.cluster.events().record(NewEvent {
                        kind: "acme-config-invalid",
                        subject,
                        message,
                        data: vec![],
                    });
                }
            }
        }
    }

    /// Ends the delays of the failed orders that a corrected DNS provider may fix.
    async fn retry_with_new_settings(&mut self, config: &IngressView) {
        // The view is empty until the ledger has been read.
        if config.routes.is_empty() || !std::mem::take(&mut self.has_new_settings) {
            return;
        }
        self.reported.clear();
        for record in &config.certificates {
            let subject = Subject { tenant: &record.tenant, domain: &record.domain };
            if record.not_before_ms > self.now_ms() && self.has_provider(subject) {
                // If this fails, the order is repeated after the usual delay.
                let _ = subject.submit(&self.cluster, CertificateCommand::Retry, Some(record.revision)).await;
            }
        }
    }

    /// Returns whether the account is ready. Otherwise records the reason for the `due` domains, and pauses.
    async fn load_account(&mut self, config: &IngressView, due: &Due<'_>) -> bool {
        let Err(error) = self.account.client(&self.cluster, &self.acme, &self.settings, config).await else {
            (self.account_failures, self.reported) = (0, BTreeSet::new());
            return true;
        };
        let mut pause = Backoff::new(ACCOUNT_RETRY_DELAY, POLL_INTERVAL).delay_at(self.account_failures);
        self.account_failures = self.account_failures.saturating_add(1);
        if let AccountError::Server(cause) = &error {
            pause = cause.throttled().map_or(pause, |it| throttle_pause(it.retry_after, true));
            for (tenant, domains) in due {
                for domain in domains.iter().take(ACCOUNT_REPORTS_MAX) {
                    self.report_account_error(config, Subject { tenant, domain }, with_causes(&error)).await;
                }
            }
        }
        sleep(pause).await;
        false
    }

    /// Sets no delay, because another node may be able to place the order.
    async fn report_account_error(&mut self, config: &IngressView, subject: Subject<'_>, reason: String) {
        let key = (subject.tenant.clone(), subject.domain.to_owned());
        let revision = Some(subject.record(config).map_or(0, |record| record.revision));
        // The ledger accepts an error only as the result of an order.
        if !self.reported.contains(&key)
            && subject.begin_order(&self.cluster, "none", LOOKUP_BUDGET, revision).await.is_ok()
            && subject.postpone(&self.cluster, reason, Duration::ZERO).await.is_ok()
        {
            self.reported.insert(key);
        }
    }

    async fn run_lookups(&mut self, config: &IngressView) {
        let (started, now_ms) = (Instant::now(), self.now_ms());
        let has_dns = config.acme_dns.is_some() || !self.settings.providers.is_empty();
        while started.elapsed() < LOOKUP_BUDGET
            && let Some((lookup, check)) = self.checks.next_due(has_dns, now_ms)
        {
            let record = check.record.clone();
            let subject = Subject { tenant: &record.tenant, domain: &record.domain };
            if lookup == Lookup::RenewalWindow {
                let Ok(client) = self.account.client(&self.cluster, &self.acme, &self.settings, config).await else {
                    return;
                };
                let window = client.renewal_window(check.chain()).await.inspect_err(|error| {
                    tracing::debug!(
                        domain = subject.domain,
                        reason = with_causes(error),
                        "failed to get a renewal window"
                    );
                });
                check.set_window(window.ok(), now_ms);
            } else {
                let can_use_dns = match find_provider(&self.settings.providers, &self.cluster, subject) {
                    Some(_) => Some(true),
                    None => subject.is_delegated(&self.cluster, config).await,
                };
                if check.set_delegated(can_use_dns, now_ms) {
                    // If this fails, another node was first, or the order is repeated after the usual delay.
                    let _ = subject.submit(&self.cluster, CertificateCommand::Retry, Some(record.revision)).await;
                }
            }
            // Without ARI, a lookup completes at once, and there may be thousands.
            tokio::task::yield_now().await;
        }
    }

    async fn order(&mut self, config: &IngressView, subject: Subject<'_>, is_delegated: bool) -> Result<(), Refusal> {
        let (cluster, providers, record) = (&self.cluster, &self.settings.providers[..], subject.record(config));
        let order = Order {
            cluster,
            config,
            subject,
            origin: &self.origin,
            is_delegated,
            provider: find_provider(providers, cluster, subject).filter(|_| !is_delegated),
            is_in_provider_zone: providers.iter().any(|it| it.zone_of(subject.domain).is_some()),
            has_window: record.is_some_and(|record| self.checks.suggested_ms(record).is_some()),
            working: self.coverage.select(subject.tenant, subject.domain, self.now_ms()),
        };
        // Another node may have finished this order since `config` was read.
        let mut revision = Some(record.map_or(0, |record| record.revision));
        let error = loop {
            let client = self.account.client(cluster, &self.acme, &self.settings, config).await;
            let client = client.map_err(|error| Refusal::new(Code::Unreachable, with_causes(&error)))?;
            subject.begin_order(cluster, client.thumbprint(), order.timeout(), revision).await?;
            let Err(error) = order.run(client).await else { return Ok(()) };
            let is_account_unknown = matches!(&error, OrderError::Server(error) if error.is_unknown_account());
            if is_account_unknown {
                self.account.invalidate();
            }
            // If the ACME server no longer recognizes the account, retry once with a new one.
            if !is_account_unknown || revision.take().is_none() {
                break error;
            }
        };
        order.record_failure(error).await
    }
}

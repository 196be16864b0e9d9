//! Decides which domains need a certificate order. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use fabric::model::{INTERNAL_DOMAIN, Name, is_wildcard, wildcard_of};
use raft_store::feed::IngressView;
use raft_store::state::CertificateRecord;

use super::checks::{Checks, renewal_time_ms};
use super::origin::Origin;
use crate::coverage::{Coverage, chain_of};
use crate::routes::find_certificate;

/// An ACME server cannot validate single-label, internal or localhost domains.
pub(crate) fn is_public(host: &str) -> bool {
    host.rsplit_once('.').is_some_and(|(_, last)| last != INTERNAL_DOMAIN && last != "localhost")
}

/// The inputs that only the ordering node has.
pub(super) struct Local<'a> {
    pub checks: &'a Checks,
    pub origin: &'a Origin,
    pub coverage: &'a Coverage,
    /// Whether a DNS provider may validate this tenant's domain.
    pub has_provider: &'a dyn Fn(&Name, &str) -> bool,
}

/// The domains whose certificate is missing or due for renewal, by tenant, the most urgent first. Skips domains with an
/// uploaded certificate.
pub(super) fn due_domains<'a>(
    config: &'a IngressView,
    local: &Local<'_>,
    now_ms: u64,
) -> BTreeMap<&'a Name, Vec<&'a str>> {
    let record = |tenant: &Name, host: &str| find_certificate(&config.certificates, &(tenant.clone(), host.to_owned()));
    let is_fresh = |record: &CertificateRecord| {
        now_ms < renewal_time_ms(record, local.checks.suggested_ms(record))
            && !local.origin.supersedes(record, &config.accounts)
    };
    let can_order = |record: &CertificateRecord| {
        let is_ordered = record.order.as_ref().is_some_and(|order| order.until_ms > now_ms);
        !record.is_uploaded && !is_ordered && record.not_before_ms <= now_ms && !is_fresh(record)
    };
    let replaces_order =
        |other: &CertificateRecord| is_fresh(other) && chain_of(other).is_some_and(|it| it.has_trusted_root(now_ms));
    let needs_order = |tenant: &Name, host: &str| {
        let wildcard = wildcard_of(host).and_then(|wildcard| record(tenant, &wildcard));
        let is_being_ordered = |it: &CertificateRecord| it.order.as_ref().is_some_and(|order| order.until_ms > now_ms);
        let is_covered = wildcard.is_some_and(|it| is_fresh(it) || is_being_ordered(it));
        match record(tenant, host) {
            // The ingress prefers a domain's own certificate, so one that the server recalls early must be replaced
            // even under a wildcard.
            Some(own) => can_order(own) && (!is_covered || now_ms < renewal_time_ms(own, None)),
            None => !is_covered && !local.coverage.select(tenant, host, now_ms).is_some_and(replaces_order),
        }
    };
    // Renewals go first, so that a new domain over the tenant's certificate limit cannot block them. Among equals, a
    // wildcard may make other orders unnecessary.
    let priority = |tenant: &Name, host: &str| (record(tenant, host).is_some(), is_wildcard(host));
    let mut due: BTreeMap<&Name, Vec<&str>> = BTreeMap::new();
    for route in &config.routes {
        let (tenant, host) = (&route.tenant, route.host.as_str());
        let can_validate = || !is_wildcard(host) || config.acme_dns.is_some() || (local.has_provider)(tenant, host);
        if is_public(host) && needs_order(tenant, host) && can_validate() {
            due.entry(tenant).or_default().push(host);
        }
    }
    for (tenant, hosts) in &mut due {
        hosts.sort_by_cached_key(|host| (Reverse(priority(tenant, host)), *host));
        hosts.dedup();
    }
    due
}

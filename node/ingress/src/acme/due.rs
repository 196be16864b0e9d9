//! Decides which domains need a certificate order. Pure.

use std::collections::BTreeMap;

use fabric::model::{INTERNAL_DOMAIN, Name, is_wildcard, wildcard_of};
use raft_store::feed::IngressView;
use raft_store::state::CertificateRecord;

use super::checks::{Checks, renewal_time_ms};
use crate::routes::find_certificate;

/// An ACME server cannot validate single-label, internal or localhost domains.
pub(crate) fn is_public(host: &str) -> bool {
    host.rsplit_once('.').is_some_and(|(_, last)| last != INTERNAL_DOMAIN && last != "localhost")
}

/// Picks at most one domain per tenant whose certificate is missing or due for renewal. Skips domains with an uploaded
/// certificate.
pub(super) fn due_domains<'a>(config: &'a IngressView, checks: &Checks, now_ms: u64) -> BTreeMap<&'a Name, &'a str> {
    let record = |tenant: &Name, host: &str| find_certificate(&config.certificates, &(tenant.clone(), host.to_owned()));
    let is_fresh = |record: &CertificateRecord| now_ms < renewal_time_ms(record, checks.suggested_ms(record));
    let can_order = |record: &CertificateRecord| {
        let is_ordered = record.order.as_ref().is_some_and(|order| order.until_ms > now_ms);
        !record.is_uploaded && !is_ordered && record.not_before_ms <= now_ms && !is_fresh(record)
    };
    let needs_order = |tenant: &Name, host: &str| {
        let wildcard = wildcard_of(host).and_then(|wildcard| record(tenant, &wildcard));
        let is_being_ordered = |it: &CertificateRecord| it.order.as_ref().is_some_and(|order| order.until_ms > now_ms);
        let is_covered = wildcard.is_some_and(|it| is_fresh(it) || is_being_ordered(it));
        match record(tenant, host) {
            // The ingress prefers a domain's own certificate, so one that the server recalls early must be replaced
            // even under a wildcard.
            Some(own) => can_order(own) && (!is_covered || now_ms < renewal_time_ms(own, None)),
            None => !is_covered,
        }
    };
    // Renewals go first, so that a new domain over the tenant's certificate limit cannot block them. Among equals, a
    // wildcard may make other orders unnecessary.
    let priority = |tenant: &Name, host: &str| (record(tenant, host).is_some(), is_wildcard(host));
    let mut due = BTreeMap::new();
    for route in &config.routes {
        let (tenant, host) = (&route.tenant, route.host.as_str());
        if is_public(host) && (!is_wildcard(host) || config.acme_dns.is_some()) && needs_order(tenant, host) {
            let chosen = due.entry(tenant).or_insert(host);
            if priority(tenant, host) > priority(tenant, chosen) {
                *chosen = host;
            }
        }
    }
    due
}

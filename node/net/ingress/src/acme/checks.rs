//! Schedules the lookups that can bring an order forward: the ACME server's renewal information (ARI, RFC 9773), and
//! the CNAME record of a domain whose order failed. Pure.
//!
//! Results are kept in memory, so a restarted node repeats all lookups.

use std::sync::Arc;

use fabric::Digest;
use raft_store::state::CertificateRecord;
use smartnode_http_proxy::acme::RenewalWindow;

const HOUR_MS: u64 = 3_600_000;
/// Bounds of the server's `Retry-After`.
const ARI_INTERVAL_MIN_MS: u64 = 60_000;
const ARI_INTERVAL_MAX_MS: u64 = 12 * HOUR_MS;
/// Multiplied by the number of failed orders, up to [`CNAME_INTERVAL_MAX_MS`].
pub(super) const CNAME_INTERVAL_MS: u64 = 10_000;
const CNAME_INTERVAL_MAX_MS: u64 = 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lookup {
    RenewalWindow,
    Cname,
}

pub(super) struct Check {
    pub record: Arc<CertificateRecord>,
    /// A time in the server's renewal window, if it has suggested one.
    suggested_ms: Option<u64>,
    next_ari_ms: u64,
    next_cname_ms: u64,
    /// The result of the last CNAME lookup.
    was_delegated: Option<bool>,
}

impl Check {
    fn new(record: Arc<CertificateRecord>) -> Self {
        Check { record, suggested_ms: None, next_ari_ms: 0, next_cname_ms: 0, was_delegated: None }
    }

    pub(super) fn chain(&self) -> &str {
        self.record.certificate.as_ref().map_or("", |certificate| &certificate.chain)
    }

    /// `None` means that the lookup failed. An earlier suggestion then stays in effect.
    pub(super) fn set_window(&mut self, window: Option<RenewalWindow>, now_ms: u64) {
        self.next_ari_ms = now_ms + HOUR_MS;
        let Some(window) = window.filter(|window| window.start_ms < window.end_ms) else { return };
        // A hash spreads certificates over the window as a random number would, and is the same on all nodes.
        let Digest([a, b, c, d, e, f, g, h, ..]) = Digest::of(self.chain().as_bytes());
        let offset = u64::from_le_bytes([a, b, c, d, e, f, g, h]) % (window.end_ms - window.start_ms);
        self.suggested_ms = Some(window.start_ms + offset);
        self.next_ari_ms = now_ms + window.retry_after_ms.clamp(ARI_INTERVAL_MIN_MS, ARI_INTERVAL_MAX_MS);
    }

    /// Records the result of a CNAME lookup, where `None` is a failure. Returns whether the record has just appeared.
    pub(super) fn set_delegated(&mut self, found: Option<bool>, now_ms: u64) -> bool {
        let interval_ms = CNAME_INTERVAL_MS * u64::from(self.record.failures.max(1));
        self.next_cname_ms = now_ms + interval_ms.min(CNAME_INTERVAL_MAX_MS);
        let before = self.was_delegated;
        self.was_delegated = found.or(before).or(Some(false));
        (before, found) == (Some(false), Some(true))
    }
}

/// One entry per certificate record, sorted by tenant and domain.
#[derive(Default)]
pub(super) struct Checks(Vec<Check>);

impl Checks {
    fn position(&self, tenant: &str, domain: &str) -> Option<usize> {
        self.0.binary_search_by(|it| (it.record.tenant.as_str(), it.record.domain.as_str()).cmp(&(tenant, domain))).ok()
    }

    pub(super) fn get_mut(&mut self, tenant: &str, domain: &str) -> Option<&mut Check> {
        self.position(tenant, domain).map(|at| &mut self.0[at])
    }

    /// Follows the ledger's records, which must be sorted.
    pub(super) fn update(&mut self, records: &[Arc<CertificateRecord>], now_ms: u64) {
        let carry_over = |record: &Arc<CertificateRecord>| {
            let old = self.position(record.tenant.as_str(), &record.domain).map(|at| &self.0[at]);
            match old {
                Some(old) if old.record.revision == record.revision || old.record.certificate == record.certificate => {
                    Check { record: record.clone(), ..*old }
                }
                // Otherwise a server that always suggests the past would cause an endless series of orders.
                Some(old) if old.suggested_ms.is_some_and(|at_ms| at_ms <= now_ms) => {
                    Check { next_ari_ms: now_ms + HOUR_MS, ..Check::new(record.clone()) }
                }
                _ => Check::new(record.clone()),
            }
        };
        self.0 = records.iter().map(carry_over).collect();
    }

    /// The lookup that has been due longest, so that slow lookups cannot starve others.
    pub(super) fn next_due(&mut self, has_zone: bool, now_ms: u64) -> Option<(Lookup, &mut Check)> {
        let (mut earliest_ms, mut next) = (now_ms + 1, None);
        for (at, check) in self.0.iter().enumerate().filter(|(_, check)| !check.record.is_uploaded) {
            let is_valid = check.record.certificate.as_ref().is_some_and(|it| it.not_after_ms > now_ms);
            if is_valid && check.next_ari_ms < earliest_ms {
                (earliest_ms, next) = (check.next_ari_ms, Some((Lookup::RenewalWindow, at)));
            }
            if has_zone && check.record.not_before_ms > now_ms && check.next_cname_ms < earliest_ms {
                (earliest_ms, next) = (check.next_cname_ms, Some((Lookup::Cname, at)));
            }
        }
        next.map(|(lookup, at)| (lookup, &mut self.0[at]))
    }

    pub(super) fn suggested_ms(&self, record: &CertificateRecord) -> Option<u64> {
        self.0[self.position(record.tenant.as_str(), &record.domain)?].suggested_ms
    }
}

/// When to renew: at the server's suggestion, or else when a third of the lifetime remains. A suggestion must leave a
/// fifth for retries.
pub(super) fn renewal_time_ms(record: &CertificateRecord, suggested_ms: Option<u64>) -> u64 {
    let Some(certificate) = &record.certificate else { return 0 };
    let lifetime = certificate.not_after_ms.saturating_sub(certificate.not_before_ms);
    suggested_ms.unwrap_or(certificate.not_after_ms - lifetime / 3).min(certificate.not_after_ms - lifetime / 5)
}

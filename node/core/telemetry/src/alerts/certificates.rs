//! Alerts for missing, expiring and expired domain certificates, and for their exposed keys.

use std::time::Duration;

use fabric::human;
use fabric::model::Name;
use raft_store::state::{CertificateRecord, State};
use smartnode_api_types::types::AlertKind;

use super::Alert;

/// Renewal is overdue when less than `1 / OVERDUE_DIVISOR` of the lifetime remains. Ingress nodes normally renew when a
/// third remains.
const OVERDUE_DIVISOR: u64 = 6;
/// Caps the overdue threshold for long-lived certificates at two weeks.
const OVERDUE_MAX_MS: u64 = 14 * 86_400_000;

/// The alert code and reason for a certificate, if any.
fn certificate_problem(record: &CertificateRecord, now_ms: u64) -> Option<(&'static str, String)> {
    let detail = record.last_error.as_ref().map_or_else(String::new, |detail| format!(": {detail}"));
    let Some(certificate) = &record.certificate else {
        return (record.failures > 0).then(|| ("missing", format!("not issued yet{detail}")));
    };
    let lifetime = certificate.not_after_ms.saturating_sub(certificate.not_before_ms);
    let format_ms = |ms| human::duration(Duration::from_millis(ms));
    match certificate.not_after_ms.checked_sub(now_ms) {
        None => Some(("ended", format!("expired {} ago{detail}", format_ms(now_ms - certificate.not_after_ms)))),
        Some(left) if left < (lifetime / OVERDUE_DIVISOR).min(OVERDUE_MAX_MS) => {
            Some(("ends", format!("expires in {} and has not been renewed{detail}", format_ms(left))))
        }
        Some(_) => None,
    }
}

/// The certificates that a machine or service uses, and that have a problem by `until_ms`.
pub(super) fn at_risk(state: &State, until_ms: u64) -> Vec<(Name, String)> {
    let failing = state.certificates.iter().filter(|(_, it)| certificate_problem(it, until_ms).is_some());
    failing.filter(|(_, it)| smartnode_ingress::is_certificate_routed(state, it)).map(|(key, _)| key.clone()).collect()
}

pub(crate) fn alerts(state: &State, keys: &[(Name, String)], now_ms: u64) -> Vec<Alert> {
    let alert = |record: &CertificateRecord| {
        let (code, reason) = certificate_problem(record, now_ms)?;
        let command = match record.is_uploaded {
            true => format!("certificate add {} --cert FILE --key FILE", record.domain),
            false => "certificate list".to_owned(),
        };
        Some(Alert::in_tenant(AlertKind::Certificate, &record.tenant, record.domain.clone(), code, reason, &command))
    };
    keys.iter().filter_map(|key| state.certificates.get(key)).filter_map(|record| alert(record)).collect()
}

/// The certificates whose private keys were sent to workers. A key is at risk even if no route uses it.
pub(super) fn exposed_key_alerts(state: &State) -> Vec<Alert> {
    let mut alerts = Vec::new();
    for (tenant, domain) in state.exposed_keys() {
        let reason = "the private key was uploaded as part of the chain, which workers receive; revoke the \
                      certificate, and upload one with a new key";
        let command = format!("certificate add {domain} --cert FILE --key FILE");
        let name = domain.to_owned();
        alerts.push(Alert::in_tenant(AlertKind::Certificate, tenant, name, "key-exposed", reason.to_owned(), &command));
    }
    alerts
}

//! Explains why a certificate is pending, and lists the DNS records that validation needs. Pure.

use std::net::SocketAddr;
use std::time::Duration;

use fabric::human;
use fabric::model::{Name, is_wildcard, unicode_host};
use raft_store::state::{AcmeDns, CertificateRecord, State};
use smartnode_api_types::types::{AcmeDnsZone, Certificate, DnsRecord};

use crate::acme::is_public;
use crate::coverage::chain_of;

fn dns_record(name: &str, kind: &str, value: String) -> DnsRecord {
    DnsRecord { name: format!("{name}."), kind: kind.to_owned(), value }
}

fn pending_reason(state: &State, domain: &str, record: Option<&CertificateRecord>, now_ms: u64) -> String {
    let settings = &state.settings.extension;
    let text = match record {
        _ if !is_public(domain) => "ACME servers cannot validate this name; upload a certificate",
        Some(record) if record.order.as_ref().is_some_and(|order| order.until_ms > now_ms) => "order in progress",
        Some(record) if record.not_before_ms > now_ms => {
            let delay = human::duration(Duration::from_millis(record.not_before_ms - now_ms));
            return format!("order failed; next attempt in {delay}");
        }
        _ if is_wildcard(domain) && settings.acme_dns.is_none() => {
            "wildcards need DNS validation; an operator can enable it: smartnode certificate dns --zone NAME \
             (or with --acme-config, for names in smartnode domain list)"
        }
        Some(record) if record.last_error.is_some() => "order failed; waiting for an ingress node to repeat it",
        _ if state.acme_accounts.is_empty() && settings.acme_default.is_some() => {
            "no ACME account yet; a voter must run with --ingress, and reach the ACME server"
        }
        _ if state.acme_accounts.is_empty() => {
            "no ACME account yet; start a voter with --ingress and --acme-directory letsencrypt"
        }
        _ => "waiting for an ingress node to place the order",
    };
    text.to_owned()
}

/// The certificate of exactly this domain. It has no record before its first order.
pub(crate) fn certificate_view(state: &State, tenant: &Name, domain: &str, now_ms: u64) -> Certificate {
    let record = state.certificates.get(&(tenant.clone(), domain.to_owned())).map(|record| &**record);
    let given = record.is_some_and(|record| record.is_uploaded);
    let until_ms = record.and_then(|record| Some(record.certificate.as_ref()?.not_after_ms));
    let error = record.and_then(|record| record.last_error.clone());
    let is_pending = !given && (until_ms.is_none() || error.is_some());
    let dns = state.settings.extension.acme_dns.as_ref().filter(|_| !given && is_public(domain));
    let chain = record.and_then(chain_of);
    Certificate {
        domain: domain.to_owned(),
        unicode: unicode_host(domain),
        given,
        until_ms,
        issuer: chain.as_ref().map(|chain| chain.issuer.clone()),
        names: chain.map(|chain| chain.names).unwrap_or_default(),
        routed_domains: None,
        error,
        pending: is_pending.then(|| pending_reason(state, domain, record, now_ms)),
        dns_record: dns.map(|dns| {
            dns_record(&AcmeDns::challenge_name(domain), "CNAME", dns.challenge_target(tenant, domain) + ".")
        }),
        revision: record.map_or(0, |record| record.revision),
    }
}

/// A zone with the records that delegate it to the ingress nodes.
pub(crate) fn zone_view(state: &State, zone: &str, nameserver: &str, port: u16) -> AcmeDnsZone {
    let mut records = vec![dns_record(zone, "NS", format!("{nameserver}."))];
    for node in state.settings.extension.ingress_ports.keys().filter_map(|node| state.nodes.get(node)) {
        if let Ok(address) = node.address.parse::<SocketAddr>() {
            let ip = address.ip().to_canonical();
            records.push(dns_record(nameserver, if ip.is_ipv4() { "A" } else { "AAAA" }, ip.to_string()));
        }
    }
    AcmeDnsZone { zone: zone.to_owned(), nameserver: Some(nameserver.to_owned()), port: Some(port), records }
}

//! The DNS zone in which ingress nodes answer ACME DNS-01 challenges, and the challenges in progress.

use fabric::model::{Name, is_exact_host};
use fabric::{Code, Digest, NodeId, Refusal, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::{State, truncate};
use crate::command::{AcmeZone, Outcome};

/// Leaves space for a challenge's label within the 253 bytes of a name.
const NAME_BYTES_MAX: usize = 200;
/// 128 bits of a hash, so that no tenant can find a domain with another tenant's label.
const LABEL_DIGITS: usize = 32;
/// A SHA-256 digest in base64url takes 43 bytes.
const VALUE_BYTES_MAX: usize = 64;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AcmeDnsV1 {
    pub zone: String,
    pub nameserver: String,
    pub port: u16,
    /// At most one per node, since a node places one order at a time.
    pub challenges: Vec<DnsChallengeV1>,
}
pub type AcmeDns = AcmeDnsV1;

/// A TXT record in the zone.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DnsChallengeV1 {
    /// The node that placed the order.
    pub node: NodeId,
    pub name: String,
    pub value: String,
}

records!(AcmeDnsV1 = (770, 1));

impl AcmeDnsV1 {
    /// The name that ACME servers look up. A wildcard shares it with its parent (RFC 8555, 7.1.3).
    pub fn challenge_name(domain: &str) -> String {
        format!("_acme-challenge.{}", domain.trim_start_matches("*."))
    }

    /// The name in the zone to which [`Self::challenge_name`] must point. It depends on the tenant, so that a CNAME
    /// record authorizes only one tenant. Users have it in their DNS, so it must never change.
    pub fn challenge_target(&self, tenant: &Name, domain: &str) -> String {
        let digest = Digest::of(format!("{tenant}/{}", domain.trim_start_matches("*.")).as_bytes());
        format!("{}.{}", &digest.to_string()[..LABEL_DIGITS], self.zone)
    }
}

impl State {
    fn check_acme_zone(&self, AcmeZone { zone, nameserver, port }: &AcmeZone) -> Result<(), Refusal> {
        for (field, name) in [("zone", zone), ("nameserver", nameserver)] {
            if name.len() > NAME_BYTES_MAX || !is_exact_host(name) || !name.contains('.') {
                let message = reason!(InvalidDnsName, field, NAME_BYTES_MAX);
                return Err(Refusal::new(Code::Invalid, message).field(field, truncate(name, 80)));
            }
        }
        // The zone has no address records, so resolvers could not find a name server inside it.
        if nameserver.strip_suffix(zone.as_str()).is_some_and(|labels| labels.is_empty() || labels.ends_with('.')) {
            return Err(Refusal::new(Code::Invalid, reason!(NameserverInZone, zone)).field("nameserver", nameserver));
        }
        // A machine on this port could answer the challenges of all tenants.
        let is_published = self.exposed_specs().any(|(_, spec)| {
            spec.ports().any(|(_, it)| it.host_port == *port && it.ip.is_none_or(|ip| !ip.is_loopback()))
        });
        let is_http = self.settings.extension.ingress_ports.values().flatten().any(|used| used == port);
        if *port == 0 || is_published || is_http {
            let code = if *port == 0 { Code::Invalid } else { Code::Exists };
            let refusal = Refusal::new(code, reason!(DnsPortUnavailable, port));
            return Err(refusal.field("port", port).hint(reason!(ChooseDnsPort)));
        }
        Ok(())
    }

    pub(super) fn set_acme_zone(&mut self, new: Option<&AcmeZone>) -> Result<Outcome, Refusal> {
        new.map_or(Ok(()), |new| self.check_acme_zone(new))?;
        let old = self.settings.extension.acme_dns.take();
        self.settings.extension.acme_dns = new.cloned().map(|AcmeZone { zone, nameserver, port }| {
            let challenges = old.filter(|old| old.zone == zone).map(|old| old.challenges).unwrap_or_default();
            Box::new(AcmeDns { zone, nameserver, port, challenges })
        });
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Publishes the challenge of the order that `node` holds.
    pub(super) fn put_dns_challenge(
        &mut self,
        node: NodeId,
        (tenant, domain): (&Name, &str),
        value: &str,
    ) -> Result<(), Refusal> {
        if !(1..=VALUE_BYTES_MAX).contains(&value.len()) {
            return Err(Refusal::new(Code::Invalid, reason!(InvalidLength, "value", VALUE_BYTES_MAX)));
        }
        self.remove_dns_challenge(node);
        let dns = self.settings.extension.acme_dns.as_mut();
        let dns = dns.ok_or_else(|| Refusal::new(Code::NotFound, reason!(NoAcmeZone)))?;
        let name = dns.challenge_target(tenant, domain);
        dns.challenges.push(DnsChallengeV1 { node, name, value: value.to_owned() });
        Ok(())
    }

    /// Also removes challenges that were left behind by nodes that no longer exist.
    pub(super) fn remove_dns_challenge(&mut self, node: NodeId) {
        if let Some(dns) = &mut self.settings.extension.acme_dns {
            dns.challenges.retain(|challenge| challenge.node != node && self.nodes.contains_key(&challenge.node));
        }
    }
}

//! Domain ownership. A tenant gets a domain by verification or from an operator, and keeps it until it is released.
//!
//! A host name belongs to the tenant that owns the longest matching domain. Requests made with a tenant's token may
//! only use that tenant's host names.

use fabric::model::{Domain, Name, is_exact_host};
use fabric::{Code, Refusal, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::State;
use crate::command::OwnershipProof;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DomainRecordV1 {
    pub host: String,
    pub tenant: Name,
    pub proof: OwnershipProof,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// When the proof stopped being verifiable.
    pub lapsed_ms: Option<u64>,
}
pub type DomainRecord = DomainRecordV1;

records!(DomainRecordV1 = (573, 1));

/// The host names in a spec's domains.
pub(super) fn domain_hosts(domains: &[String]) -> impl Iterator<Item = String> + '_ {
    domains.iter().filter_map(|text| Some(Domain::parse(text)?.host))
}

fn foreign_domain_error(host: &str, field: &str) -> Refusal {
    let refusal = Refusal::new(Code::Exists, reason!(ForeignDomain, host)).field(field, host);
    refusal.hint(reason!(ReleaseDomain))
}

impl State {
    /// The ownership record that covers `host`.
    pub fn domain_of(&self, host: &str) -> Option<&DomainRecord> {
        let parents = host.match_indices('.').filter_map(|(at, _)| self.domains.get(&host[at + 1..]));
        self.domains.get(host).into_iter().chain(parents.filter(|domain| domain.proof != OwnershipProof::Http)).next()
    }

    /// Checks that a tenant may claim a domain with this proof.
    ///
    /// # Errors
    /// `invalid`, or `exists` if another tenant owns it. Operators may grant a subdomain of another tenant's domain.
    pub fn check_claim(&self, tenant: &Name, host: &str, proof: OwnershipProof) -> Result<(), Refusal> {
        self.tenant_of(tenant)?;
        if !is_exact_host(host) {
            return Err(Refusal::new(Code::Invalid, reason!(InvalidDomain)).field("domain", host));
        }
        let conflicts = |owner: &DomainRecord| match owner.host == host {
            true => owner.tenant != *tenant,
            false => proof != OwnershipProof::Granted && !self.is_within(tenant, &owner.tenant),
        };
        if self.domain_of(host).is_some_and(conflicts) { Err(foreign_domain_error(host, "domain")) } else { Ok(()) }
    }

    pub(super) fn claim_domain(&mut self, tenant: &Name, host: &str, proof: OwnershipProof) -> Result<(), Refusal> {
        self.check_claim(tenant, host, proof)?;
        self.check_claim_against_wildcards(tenant, host, proof)?;
        let existing = self.domains.get(host);
        let created_ms = existing.map_or(self.now_ms(), |existing| existing.created_ms);
        // A weaker proof does not replace a stronger one.
        let proof = existing.map(|existing| existing.proof).filter(|had| (*had as u8) < proof as u8).unwrap_or(proof);
        let record = DomainRecord { host: host.to_owned(), tenant: tenant.clone(), proof, created_ms, lapsed_ms: None };
        self.domains.insert(host.to_owned(), record);
        Ok(())
    }

    fn owned_domain_mut(&mut self, tenant: &Name, host: &str) -> Result<&mut DomainRecord, Refusal> {
        self.domains.get_mut(host).filter(|domain| domain.tenant == *tenant).ok_or_else(|| {
            let refusal = Refusal::new(Code::NotFound, reason!(DomainNotFound, tenant));
            refusal.field("domain", super::truncate(host, 255)).hint(reason!(ListDomains))
        })
    }

    pub(super) fn mark_domain_lapsed(&mut self, tenant: &Name, host: &str) -> Result<(), Refusal> {
        let now_ms = self.now_ms();
        let domain = self.owned_domain_mut(tenant, host)?;
        domain.lapsed_ms = domain.lapsed_ms.or(Some(now_ms)).filter(|_| domain.proof != OwnershipProof::Granted);
        Ok(())
    }

    pub(super) fn release_domain(&mut self, tenant: &Name, host: &str) -> Result<(), Refusal> {
        self.owned_domain_mut(tenant, host)?;
        self.domains.remove(host);
        Ok(())
    }

    /// Checks that a tenant may start using a host name. Another tenant's name is always rejected. An unowned name is
    /// rejected only if the request was made with a tenant token (`by_token`).
    pub fn check_domain_owner(&self, tenant: &Name, host: &str, by_token: bool) -> Result<(), Refusal> {
        match self.domain_of(host) {
            Some(owner) if self.is_within(tenant, &owner.tenant) => self.check_wildcard_owners(tenant, host),
            Some(_) if !by_token => Err(foreign_domain_error(host, "domains")),
            None if !by_token => self.check_wildcard_owners(tenant, host),
            _ => Err(Refusal::new(Code::Unproven, reason!(DomainNotVerified, host, tenant))
                .field("domains", host)
                .hint(reason!(VerifyDomain, host.trim_start_matches("*.")))),
        }
    }
}

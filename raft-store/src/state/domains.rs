//! Domains that tenants own: proven or granted, and kept until they are released.
//!
//! A name belongs to the tenant with the longest domain that covers it. Tokens use only names of their tenant.

use fabric::model::{Domain, Name};
use fabric::records;
use fabric::rpc::Refusal;
use rkyv::{Archive, Deserialize, Serialize};

use super::State;
use crate::codes;
use crate::command::OwnershipProof;

/// A domain of a tenant.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DomainRecordV1 {
    /// Its name.
    pub host: String,
    /// Its owner.
    pub tenant: Name,
    /// Why it is that tenant's.
    pub proof: OwnershipProof,
    /// Since when, Unix milliseconds.
    pub created_ms: u64,
    /// Since when its proof is gone.
    pub lapsed_ms: Option<u64>,
}
/// Current version of a domain's record.
pub type DomainRecord = DomainRecordV1;

records!(DomainRecordV1 = (573, 1));

/// The names of a spec's domains.
pub(super) fn hosts(domains: &[String]) -> impl Iterator<Item = String> + '_ {
    domains.iter().filter_map(|text| Some(Domain::parse(text)?.host))
}

fn foreign_domain_error(host: &str, field: &str) -> Refusal {
    let refusal = Refusal::new(codes::EXISTS, format!("domain {host} belongs to another tenant")).field(field, host);
    refusal.hint("choose another one. An operator can release it: smartnode --tenant OWNER domain remove NAME")
}

impl State {
    /// The record by which a name belongs to a tenant.
    pub fn domain_of(&self, host: &str) -> Option<&DomainRecord> {
        let parents = host.match_indices('.').filter_map(|(at, _)| self.domains.get(&host[at + 1..]));
        self.domains.get(host).into_iter().chain(parents.filter(|domain| domain.proof != OwnershipProof::Http)).next()
    }

    /// Refuses a domain that a tenant cannot get by this proof.
    ///
    /// # Errors
    /// `invalid`, or `exists` for one of another tenant. Operators may give a name below that of another one.
    pub fn check_claim(&self, tenant: &Name, host: &str, proof: OwnershipProof) -> Result<(), Refusal> {
        self.tenant_of(tenant)?;
        if Domain::parse(host).is_none_or(|domain| domain.host != host) {
            return Err(Refusal::new(codes::INVALID, "a domain is a name such as example.org").field("domain", host));
        }
        let conflicts = |owner: &DomainRecord| match owner.host == host {
            true => owner.tenant != *tenant,
            false => proof != OwnershipProof::Granted && !self.is_within(tenant, &owner.tenant),
        };
        if self.domain_of(host).is_some_and(conflicts) { Err(foreign_domain_error(host, "domain")) } else { Ok(()) }
    }

    pub(super) fn claim_domain(&mut self, tenant: &Name, host: &str, proof: OwnershipProof) -> Result<(), Refusal> {
        self.check_claim(tenant, host, proof)?;
        let existing = self.domains.get(host);
        let created_ms = existing.map_or(self.now_ms(), |existing| existing.created_ms);
        // A weaker proof takes nothing away.
        let proof = existing.map(|existing| existing.proof).filter(|had| (*had as u8) < proof as u8).unwrap_or(proof);
        let record = DomainRecord { host: host.to_owned(), tenant: tenant.clone(), proof, created_ms, lapsed_ms: None };
        self.domains.insert(host.to_owned(), record);
        Ok(())
    }

    fn owned_domain_mut(&mut self, tenant: &Name, host: &str) -> Result<&mut DomainRecord, Refusal> {
        self.domains.get_mut(host).filter(|domain| domain.tenant == *tenant).ok_or_else(|| {
            let refusal = Refusal::new(codes::NOT_FOUND, format!("tenant {tenant} has no such domain"));
            refusal.field("domain", super::clip(host, 255)).hint("smartnode domain list")
        })
    }

    pub(super) fn lapse_domain(&mut self, tenant: &Name, host: &str) -> Result<(), Refusal> {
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

    /// Refuses a name that a tenant does not use yet: for everybody one of another tenant, and for tokens one of nobody.
    pub(super) fn check_domain_owner(&self, tenant: &Name, host: &str, by_token: bool) -> Result<(), Refusal> {
        match self.domain_of(host) {
            Some(owner) if self.is_within(tenant, &owner.tenant) => Ok(()),
            Some(_) if !by_token => Err(foreign_domain_error(host, "domains")),
            None if !by_token => Ok(()),
            _ => Err(Refusal::new(codes::UNPROVEN, format!("domain {host} is not among those of tenant {tenant}"))
                .field("domains", host)
                .hint(format!("prove it first: smartnode domain add {host}"))),
        }
    }
}

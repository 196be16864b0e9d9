//! Verifies domain ownership through a DNS TXT record or a page on the tenant's web server.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Name;
use fabric::{BoxFuture, Code, Digest, Refusal, random_bytes};
use raft_store::command::{Command, OwnershipProof, TenantPolicyCommand};
use raft_store::state::DomainRecord;
use smartnode_api_types::backend::{Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{DomainProof, OwnedDomain};
use smartnode_cluster::sleep_or_shutdown;
use smartnode_image_store::registry::fetch_page;
use tokio::time::timeout;

use crate::handle::Tenancy;

/// Prefix of the TXT record's name.
const TXT_PREFIX: &str = "_smartnode";
const PAGE_PATH: &str = "/.well-known/smartnode";
const PAGE_BYTES_MAX: usize = 4_096;
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the leader verifies all domains again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);

pub(crate) fn domain_view(record: &DomainRecord) -> OwnedDomain {
    let proof = match record.proof {
        OwnershipProof::Granted => DomainProof::Granted,
        OwnershipProof::Dns => DomainProof::Dns,
        OwnershipProof::Http => DomainProof::Http,
    };
    let (name, unicode) = (record.host.clone(), fabric::model::unicode_host(&record.host));
    OwnedDomain { name, unicode, proof, created_ms: record.created_ms, lapsed_ms: record.lapsed_ms }
}

/// The result of looking up an ownership proof.
#[derive(PartialEq, Eq)]
enum ProofLookup {
    Proof(OwnershipProof),
    Missing,
    /// No resolver responded.
    Unknown,
}

impl Tenancy {
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<()>> {
        vec![Box::pin(reverify_domains(self.clone()))]
    }

    /// The token that a tenant publishes to verify a domain in this cluster. It is not secret: the proof lies in being
    /// able to publish it under the domain.
    fn verification_token(&self, tenant: &Name, host: &str) -> String {
        let (cluster, created_ms) =
            self.cluster.ledger().read(|it| (it.settings.cluster_id, it.tenants.get(tenant).map(|it| it.created_ms)));
        let digest = Digest::of(format!("{cluster} {tenant} {} {host}", created_ms.unwrap_or(0)).as_bytes());
        format!("smartnode-{}", &digest.to_string()[..32])
    }

    async fn find_proof(&self, tenant: &Name, host: &str) -> ProofLookup {
        let (expected, id) =
            (self.verification_token(tenant, host), u16::from_le_bytes(random_bytes(&*self.cluster.seams().entropy)));
        let records = netvirt::dns::txt::lookup_txt(&format!("{TXT_PREFIX}.{host}"), id).await;
        if records.iter().flatten().any(|text| text.trim() == expected) {
            return ProofLookup::Proof(OwnershipProof::Dns);
        }
        let (address, egress) = (format!("http://{host}{PAGE_PATH}"), self.images.tenant_egress(tenant));
        let page = timeout(PAGE_TIMEOUT, fetch_page(&address, &egress, PAGE_BYTES_MAX)).await.ok().flatten();
        // Require an exact match: a page that merely echoes the request proves nothing.
        match page.is_some_and(|page| smartnode_text::trim(&page) == expected) {
            true => ProofLookup::Proof(OwnershipProof::Http),
            false if records.is_some() => ProofLookup::Missing,
            false => ProofLookup::Unknown,
        }
    }

    /// Whether a verified domain has lost its proof. A domain verified over HTTP no longer needs its verification page
    /// once it resolves to a node of this cluster.
    async fn has_lapsed(&self, domain: &DomainRecord, found: &ProofLookup) -> bool {
        match (domain.proof, found) {
            (OwnershipProof::Dns, ProofLookup::Missing | ProofLookup::Proof(OwnershipProof::Http)) => true,
            (OwnershipProof::Http, ProofLookup::Missing) => {
                let (found, nodes) =
                    (tokio::net::lookup_host((domain.host.as_str(), 0)).await, self.addresses_of_nodes());
                !found.into_iter().flatten().any(|address| nodes.contains(&address.ip()))
            }
            _ => false,
        }
    }

    /// Verifies that the tenant controls a domain, and records the claim. Operators need no proof.
    pub(crate) async fn verify_domain(&self, write: &Write, tenant: &Name, host: &str) -> Result<OwnedDomain> {
        let submit = |command| self.requests.write(write, Command::TenantPolicy(Box::new(command)));
        let existing =
            || self.cluster.ledger().read(|state| state.domains.get(host).filter(|it| it.tenant == *tenant).cloned());
        let found = match write.caller.rights {
            Rights::Operator => ProofLookup::Proof(OwnershipProof::Granted),
            _ => {
                self.cluster.ledger().read(|state| state.check_claim(tenant, host, OwnershipProof::Dns))?;
                self.find_proof(tenant, host).await
            }
        };
        let (tenant, host) = (tenant.clone(), host.to_owned());
        match (existing(), found) {
            (Some(existing), found)
                if self.has_lapsed(&existing, &found).await
                    && !matches!(found, ProofLookup::Proof(OwnershipProof::Granted)) =>
            {
                submit(TenantPolicyCommand::ProofLost { tenant: tenant.clone(), host: host.clone() }).await?;
            }
            (_, ProofLookup::Proof(proof)) => {
                submit(TenantPolicyCommand::Claim { tenant: tenant.clone(), host: host.clone(), proof }).await?;
                let claimed = DomainRecord { host, tenant, proof, created_ms: self.cluster.now_ms(), lapsed_ms: None };
                return Ok(domain_view(&existing().unwrap_or(claimed)));
            }
            (Some(existing), _) if existing.lapsed_ms.is_none() => return Ok(domain_view(&existing)),
            _ => {}
        }
        let text = self.verification_token(&tenant, &host);
        let refusal = Refusal::new(Code::Unproven, format!("domain {host} is not verified yet")).field("domain", &text);
        Err(Failure::from(refusal).hint(format!(
            "add a TXT record {TXT_PREFIX}.{host} with the value {text} (also verifies subdomains), or serve that \
             value at http://{host}{PAGE_PATH} (this domain only), then retry"
        )))
    }
}

/// Periodically verifies all domains while this node is the leader. Returns when the node stops.
async fn reverify_domains(tenancy: Arc<Tenancy>) {
    let cluster = &tenancy.cluster;
    while sleep_or_shutdown(cluster, RECHECK_INTERVAL).await {
        let is_leader = cluster.ledger().status().leader == Some(cluster.me());
        let domains = cluster.ledger().read(|state| state.domains.clone());
        for domain in domains.values().filter(|domain| is_leader && domain.proof != OwnershipProof::Granted) {
            let lookup = cluster.shutdown().run_until_cancelled(tenancy.find_proof(&domain.tenant, &domain.host));
            let (Some(found), tenant, host) = (lookup.await, domain.tenant.clone(), domain.host.clone()) else {
                return;
            };
            let is_unchanged = cluster.ledger().read(|state| state.domains.get(&host) == Some(domain));
            let command = match (tenancy.has_lapsed(domain, &found).await, domain.lapsed_ms, found) {
                (true, None, _) => TenantPolicyCommand::ProofLost { tenant, host },
                (false, Some(_), ProofLookup::Proof(proof)) if is_unchanged => {
                    TenantPolicyCommand::Claim { tenant, host, proof }
                }
                _ => continue,
            };
            // On failure, the next pass reaches the same result and retries.
            let _ = cluster.submit(Command::TenantPolicy(Box::new(command))).await;
        }
    }
}

//! Proofs of domains: what a tenant has to put into the DNS or onto its web server, and looking for it.

use std::time::Duration;

use fabric::codes;
use fabric::ids::Digest;
use fabric::model::Name;
use fabric::rpc::Refusal;
use fabric::seams::draw;
use raft_store::command::{Command, Proof, WallAsk};
use raft_store::state::DomainRecord;
use smartnode_api::backend::{Result, Rights, Write};
use smartnode_api::failure::Failure;
use smartnode_api::types::{DomainProof, OwnedDomain};
use smartnode_member::cluster::pause;
use smartnode_storage::registry::page;
use tokio::time::timeout;

use super::NodeBackend;

/// The name of the TXT record, before the domain.
const RECORD: &str = "_smartnode";
/// The path of the page.
const PAGE: &str = "/.well-known/smartnode";
/// Most bytes of the page, and how long it may take.
const PAGE_BYTES_MAX: usize = 4_096;
const PAGE_PATIENCE: Duration = Duration::from_secs(10);
/// The leader looks for all proofs this often.
const AGAIN: Duration = Duration::from_secs(6 * 3600);

pub(super) fn view(record: &DomainRecord) -> OwnedDomain {
    let proof = match record.proof {
        Proof::Granted => DomainProof::Granted,
        Proof::Dns => DomainProof::Dns,
        Proof::Http => DomainProof::Http,
    };
    OwnedDomain { name: record.host.clone(), proof, created_ms: record.created_ms, lapsed_ms: record.lapsed_ms }
}

/// What a look for a proof has found.
#[derive(PartialEq, Eq)]
enum Found {
    Proof(Proof),
    Nothing,
    /// No resolver has answered.
    Unknown,
}

impl NodeBackend {
    /// The text that proves a domain for one tenant of this cluster. It is no secret: it counts by where it stands.
    fn proof_text(&self, tenant: &Name, host: &str) -> String {
        let (cluster, made) =
            self.cluster.ledger.read(|it| (it.settings.cluster_id, it.tenants.get(tenant).map(|it| it.created_ms)));
        let digest = Digest::of(format!("{cluster} {tenant} {} {host}", made.unwrap_or(0)).as_bytes());
        format!("smartnode-{}", &digest.to_string()[..32])
    }

    async fn look_for_proof(&self, tenant: &Name, host: &str) -> Found {
        let (wanted, id) = (self.proof_text(tenant, host), u16::from_le_bytes(draw(&*self.context.seams.entropy)));
        let texts = netvirt::names::texts::texts(&format!("{RECORD}.{host}"), id).await;
        if texts.iter().flatten().any(|text| text.trim() == wanted) {
            return Found::Proof(Proof::Dns);
        }
        let (address, reach) = (format!("http://{host}{PAGE}"), self.reach_of_tenant(tenant));
        let page = timeout(PAGE_PATIENCE, page(&address, &reach, PAGE_BYTES_MAX)).await.ok().flatten();
        // A page that has more, such as one that repeats what it was asked, proves nothing.
        match page.is_some_and(|page| page.trim_start_matches('\u{feff}').trim() == wanted) {
            true => Found::Proof(Proof::Http),
            false if texts.is_some() => Found::Nothing,
            false => Found::Unknown,
        }
    }

    /// Whether a domain that was proven has lost its proof. One that leads to a node by now needs no page any more.
    async fn has_lapsed(&self, domain: &DomainRecord, found: &Found) -> bool {
        match (domain.proof, found) {
            (Proof::Dns, Found::Nothing | Found::Proof(Proof::Http)) => true,
            (Proof::Http, Found::Nothing) => {
                let (found, nodes) =
                    (tokio::net::lookup_host((domain.host.as_str(), 0)).await, self.addresses_of_nodes());
                !found.into_iter().flatten().any(|address| nodes.contains(&address.ip()))
            }
            _ => false,
        }
    }

    /// See [`smartnode_api::backend::WallBackend::own_domain`].
    pub(super) async fn prove(&self, write: &Write, tenant: &Name, host: &str) -> Result<OwnedDomain> {
        let ask = |ask| self.write(write, Command::Wall(Box::new(ask)));
        let known =
            || self.cluster.ledger.read(|state| state.domains.get(host).filter(|it| it.tenant == *tenant).cloned());
        let found = match write.caller.rights {
            Rights::Operator => Found::Proof(Proof::Granted),
            _ => {
                self.cluster.ledger.read(|state| state.check_claim(tenant, host, Proof::Dns))?;
                self.look_for_proof(tenant, host).await
            }
        };
        let (tenant, host) = (tenant.clone(), host.to_owned());
        match (known(), found) {
            (Some(known), found)
                if self.has_lapsed(&known, &found).await && !matches!(found, Found::Proof(Proof::Granted)) =>
            {
                ask(WallAsk::Lapse { tenant: tenant.clone(), host: host.clone() }).await?;
            }
            (_, Found::Proof(proof)) => {
                ask(WallAsk::Claim { tenant: tenant.clone(), host: host.clone(), proof }).await?;
                let asked = DomainRecord { host, tenant, proof, created_ms: self.cluster.now_ms(), lapsed_ms: None };
                return Ok(view(&known().unwrap_or(asked)));
            }
            (Some(known), _) if known.lapsed_ms.is_none() => return Ok(view(&known)),
            _ => {}
        }
        let text = self.proof_text(&tenant, &host);
        let refusal =
            Refusal::new(codes::UNPROVEN, format!("nothing shows that {host} is the tenant's")).field("domain", &text);
        Err(Failure::from(refusal).hint(format!(
            "add the TXT record {RECORD}.{host} with the text {text} (it also proves all names below), or serve that text at \
             http://{host}{PAGE} (for this name alone). Then repeat this"
        )))
    }
}

/// Looks for the proofs of all domains from time to time, while this node leads. Returns when the node stops.
pub async fn watch(backend: NodeBackend) {
    let cluster = &backend.cluster;
    while pause(cluster, AGAIN).await {
        let is_leader = cluster.ledger.status().leader == Some(cluster.me);
        let domains = cluster.ledger.read(|state| state.domains.clone());
        for domain in domains.values().filter(|domain| is_leader && domain.proof != Proof::Granted) {
            let look = cluster.shutdown.run_until_cancelled(backend.look_for_proof(&domain.tenant, &domain.host));
            let (Some(found), tenant, host) = (look.await, domain.tenant.clone(), domain.host.clone()) else { return };
            let is_there = cluster.ledger.read(|state| state.domains.get(&host) == Some(domain));
            let ask = match (backend.has_lapsed(domain, &found).await, domain.lapsed_ms, found) {
                (true, None, _) => WallAsk::Lapse { tenant, host },
                (false, Some(_), Found::Proof(proof)) if is_there => WallAsk::Claim { tenant, host, proof },
                _ => continue,
            };
            // The next look finds the same.
            let _ = cluster.submit(Command::Wall(Box::new(ask))).await;
        }
    }
}

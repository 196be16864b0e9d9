//! Domains and certificates through the admin port.

use std::collections::BTreeMap;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::ids::{MachineId, NodeId};
use fabric::model::{self, Desired, Name};
use fabric::wire;
use raft_store::command::{self, CertificateAsk, Command, DoorAsk, Outcome};
use raft_store::state::{CertificateRecord, State};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{Certificate, Domain, DomainMachine, GiveCertificate};
use smartnode_door::certificates;
use smartnode_traffic::door::rates::{RATES, Rates};

use super::{NodeBackend, unexpected};

/// A machine, with the node on which it runs.
type MachineOnNode = (NodeId, MachineId);

fn shown(record: &CertificateRecord) -> Certificate {
    Certificate {
        domain: record.domain.clone(),
        given: record.given,
        until_ms: record.certificate.as_ref().map(|certificate| certificate.not_after_ms),
        trouble: record.trouble.clone(),
        revision: record.revision,
    }
}

/// The domains of a tenant, with the machines that answer for them.
fn domains(state: &State, tenant: &Name, is_ready: impl Fn(&MachineOnNode) -> bool) -> BTreeMap<String, Domain> {
    let mut domains: BTreeMap<String, Domain> = BTreeMap::new();
    let found = |host: &str| Domain {
        certificate: state.certificate_for(tenant, host).map(|record| shown(record)),
        domain: host.to_owned(),
        machines: Vec::new(),
        login: state.domain_login(tenant, host).is_some(),
        requests_per_second: None,
    };
    for machine in state.machines_with_domains().filter(|machine| machine.tenant == *tenant) {
        let owner = machine.placement.map(|placement| placement.node);
        let ready = machine.desired == Desired::Running && owner.is_some_and(|node| is_ready(&(node, machine.id)));
        let node = owner.and_then(|node| Some(state.nodes.get(&node)?.name.to_string()));
        for place in machine.spec.options.domains.iter().filter_map(|text| model::Domain::parse(text)) {
            let domain = domains.entry(place.host.clone()).or_insert_with(|| found(&place.host));
            let (machine, node) = (machine.name.to_string(), node.clone());
            domain.machines.push(DomainMachine { path: place.path, machine, node, port: place.port, ready });
        }
    }
    // Services that scale to zero may have no machines now; the next request starts one.
    for service in state.sleepers().filter(|service| service.tenant == *tenant) {
        for place in service.spec.machine.options.domains.iter().filter_map(|text| model::Domain::parse(text)) {
            domains.entry(place.host.clone()).or_insert_with(|| found(&place.host));
        }
    }
    for domain in domains.values_mut() {
        domain.machines.sort_by(|one, other| (&one.path, &one.machine).cmp(&(&other.path, &other.machine)));
    }
    domains
}

impl NodeBackend {
    /// Requests per second at all front doors. None if no front door is open, or no voter answers.
    async fn rates(&self) -> Option<Rates> {
        let (status, me) = (self.cluster.ledger.status(), self.cluster.me);
        if status.voters.contains(&me) || status.standbys.contains(&me) {
            return self.traffic.door.told.all();
        }
        let asked = self.cluster.ask_voters::<Rates>(RATES, wire::encode(&Rates::default())).await;
        asked.ok().filter(|rates| rates.tells)
    }

    async fn ask_certificate(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        ask: CertificateAsk,
    ) -> Result<Outcome> {
        let (tenant, domain, expected_revision) = (tenant.clone(), domain.to_owned(), write.if_revision);
        let ask = DoorAsk::Certificate { tenant, domain, ask, expected_revision };
        self.write(write, Command::Door { ask: Box::new(ask) }).await
    }
}

#[async_trait]
impl DoorBackend for NodeBackend {
    async fn list_domains(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Domain>> {
        self.fresh(read).await?;
        self.check_tenant(tenant)?;
        let (active, supplements) = (self.cluster.membership.active(), self.cluster.gossip.supplements());
        let is_ready = |(node, machine): &MachineOnNode| {
            (*node == self.cluster.me || active.contains_key(node)) && !supplements.is_unready(*node, *machine)
        };
        let all = self.cluster.ledger.read(|state| domains(state, tenant, is_ready));
        let mut page = self.page(query, all.into_iter());
        if !page.items.is_empty()
            && let Some(rates) = self.rates().await
        {
            let rate = |domain: &str| rates.of_host(domain) as f64 / 1000.0;
            page.items.iter_mut().for_each(|domain| domain.requests_per_second = Some(rate(&domain.domain)));
        }
        Ok(page)
    }

    async fn list_certificates(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<Certificate>> {
        self.fresh(read).await?;
        self.check_tenant(tenant)?;
        let all = self.cluster.ledger.read(|state| {
            let own = state.certificates.values().filter(|record| record.tenant == *tenant);
            own.map(|record| (record.domain.clone(), shown(record))).collect::<Vec<_>>()
        });
        Ok(self.page(query, all.into_iter()))
    }

    /// Certificates that could not be used are refused here, since the ledger does not parse them.
    async fn give_certificate(
        &self,
        write: &Write,
        tenant: &Name,
        domain: &str,
        given: GiveCertificate,
    ) -> Result<Certificate> {
        self.check_certificate_tenant(&write.caller, tenant, domain)?;
        let GiveCertificate { chain, key } = given;
        let read = certificates::Certificate::read(&chain, &key).map_err(|error| {
            Failure::new("invalid", format!("this certificate cannot be used: {}", with_causes(&error)))
        })?;
        if !read.covers(domain) {
            let rule = format!("the certificate is for {}", read.names.join(", "));
            return Err(Failure::invalid("domain", domain, rule));
        }
        if read.not_after_ms <= self.cluster.now_ms() {
            return Err(Failure::new("invalid", "the certificate has expired"));
        }
        let until_ms = Some(read.not_after_ms);
        let (not_before_ms, not_after_ms) = (read.not_before_ms, read.not_after_ms);
        let certificate = command::Certificate { chain, key: Some(key), not_before_ms, not_after_ms };
        let ask = CertificateAsk::Give(Box::new(certificate));
        match self.ask_certificate(write, tenant, domain, ask).await? {
            Outcome::Done { revision } => {
                Ok(Certificate { domain: domain.to_owned(), given: true, until_ms, trouble: None, revision })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn delete_certificate(&self, write: &Write, tenant: &Name, domain: &str) -> Result<()> {
        self.ask_certificate(write, tenant, domain, CertificateAsk::Delete).await.map(drop)
    }
}

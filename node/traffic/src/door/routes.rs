//! Makes the table of a front door, from the ledger's records and the machines that are ready.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::human::with_causes;
use fabric::ids::{MachineId, NodeId};
use fabric::model::Name;
use raft_store::feed::{Doors, Lead, LoginV1};
use raft_store::state::CertificateRecord;
use smartnode_door::certificates::Certificate;
use smartnode_door::load::Load;
use smartnode_door::measures::Measures;
use smartnode_door::table::{MachinePort, Site, Table, Target};

/// State that outlives a table.
#[derive(Default)]
pub struct Routes {
    loads: BTreeMap<MachineId, Arc<Load>>,
    /// Certificates that were read, by tenant and domain, each with the revision of its record. None for a certificate
    /// that cannot be used.
    read: BTreeMap<(Name, String), (u64, Option<Certificate>)>,
}

impl Routes {
    /// Makes the table for the time `now_ms`. `is_ready` says whether a machine is ready on its node.
    pub fn table(
        &mut self,
        doors: &Doors,
        measures: &Measures,
        (now_ms, https): (u64, Option<u16>),
        is_ready: impl Fn(NodeId, MachineId) -> bool,
    ) -> Table {
        self.read_certificates(&doors.certificates);
        let mut sites: BTreeMap<String, Site> = BTreeMap::new();
        for lead in &doors.leads {
            let site = sites.entry(lead.host.clone()).or_insert_with(|| self.site(lead, doors, measures, now_ms));
            let targets = site.paths.entry(lead.path.clone()).or_default();
            if lead.machine == MachineId::default() {
                site.asleep.entry(lead.path.clone()).or_default().push(lead.share);
            }
            let Some(node) = lead.node else { continue };
            let place = MachinePort { machine: lead.machine, node, port: lead.port };
            let load = self.loads.entry(lead.machine).or_default().clone();
            targets.push(Target { place, is_ready: is_ready(node, lead.machine), share: lead.share, load });
        }
        let there: BTreeSet<MachineId> = doors.leads.iter().map(|lead| lead.machine).collect();
        self.loads.retain(|machine, _| there.contains(machine));
        measures.keep(|host| sites.contains_key(host));
        Table { sites, https }
    }

    fn site(&self, lead: &Lead, doors: &Doors, measures: &Measures, now_ms: u64) -> Site {
        let own = (lead.tenant.clone(), lead.host.clone());
        let above = lead.host.split_once('.').map(|(_, above)| (lead.tenant.clone(), format!("*.{above}")));
        let valid = |key: &(Name, String)| {
            let (_, certificate) = self.read.get(key)?;
            certificate.as_ref().filter(|read| (read.not_before_ms..read.not_after_ms).contains(&now_ms))
        };
        let certificate = valid(&own).or_else(|| valid(above.as_ref()?));
        let record = find(&doors.certificates, &own);
        let order = record.and_then(|record| record.order.as_ref()).filter(|order| order.until_ms > now_ms);
        Site {
            key: certificate.map(|certificate| certificate.key.clone()),
            thumbprint: order.map(|order| order.thumbprint.clone()),
            measured: measures.of(&lead.host),
            tenant: lead.tenant.as_str().into(),
            has_login: doors.logins.binary_search(&LoginV1(own.0, own.1)).is_ok(),
            billed: measures.billed(&lead.tenant, &lead.host),
            paths: BTreeMap::new(),
            asleep: BTreeMap::new(),
        }
    }

    fn read_certificates(&mut self, records: &[Arc<CertificateRecord>]) {
        self.read.retain(|key, _| find(records, key).is_some());
        for record in records {
            let key = (record.tenant.clone(), record.domain.clone());
            if self.read.get(&key).is_some_and(|(revision, _)| *revision == record.revision) {
                continue;
            }
            let pem = record.certificate.as_ref().and_then(|found| Some((&found.chain, found.key.as_ref()?)));
            let read = pem.and_then(|(chain, key)| match Certificate::read(chain, key) {
                Ok(certificate) => Some(certificate),
                Err(error) => {
                    tracing::warn!(domain = %record.domain, reason = with_causes(&error), "a certificate is of no use");
                    None
                }
            });
            self.read.insert(key, (record.revision, read));
        }
    }
}

/// The record of a domain, in a list that is in the ledger's order.
pub fn find<'a>(
    records: &'a [Arc<CertificateRecord>],
    (tenant, domain): &(Name, String),
) -> Option<&'a CertificateRecord> {
    let found = records.binary_search_by(|record| (&record.tenant, &record.domain).cmp(&(tenant, domain)));
    found.ok().map(|at| &*records[at])
}

#[cfg(test)]
mod tests {
    use raft_store::command;
    use raft_store::state::Order;

    use super::*;

    fn lead(machine: u8, host: &str, path: &str, node: Option<u8>) -> Lead {
        let node = node.map(|node| NodeId([node; 32]));
        let tenant = "default".parse().unwrap();
        let (machine, share) = (MachineId([machine; 16]), [0, 100]);
        Lead { host: host.into(), path: path.into(), port: None, tenant, machine, node, share }
    }

    fn record(domain: &str, not_after_ms: u64) -> CertificateRecord {
        // This is no key: the record is read, but its certificate cannot be used.
        let certificate =
            command::Certificate { chain: "x".into(), key: Some("x".into()), not_before_ms: 0, not_after_ms };
        CertificateRecord {
            tenant: "default".parse().unwrap(),
            domain: domain.into(),
            certificate: Some(certificate),
            given: false,
            order: Some(Order { node: NodeId([1; 32]), thumbprint: "print".into(), until_ms: 500 }),
            trouble: None,
            failures: 0,
            not_before_ms: 0,
            revision: 1,
        }
    }

    #[test]
    fn domains_lead_to_machines_that_have_a_place() {
        let leads = vec![
            lead(1, "a.example", "", Some(1)),
            lead(2, "a.example", "", Some(2)),
            lead(3, "a.example", "/api", None),
            lead(1, "b.example", "", Some(1)),
            lead(0, "b.example", "/api", None),
        ];
        let doors = Doors { leads, certificates: vec![Arc::new(record("a.example", 900))], ..Doors::default() };
        let (mut routes, measures) = (Routes::default(), Measures::default());
        let mut table = |now_ms| routes.table(&doors, &measures, (now_ms, None), |node, _| node == NodeId([1; 32]));
        let early = table(100);
        let ready = |path: &str| {
            let (_, targets) = early.sites["a.example"].lead(path).unwrap();
            targets.iter().map(|target| target.is_ready).collect::<Vec<_>>()
        };
        assert_eq!((ready("/"), ready("/api")), (vec![true, false], vec![]));
        assert_eq!(early.sites["a.example"].thumbprint.as_deref(), Some("print"));
        assert_eq!(early.sites["b.example"].asleep, [("/api".to_owned(), vec![[0, 100]])].into());
        assert!(early.sites["a.example"].key.is_none() && early.sites["b.example"].thumbprint.is_none());

        // A machine has one load, whatever leads to it, and keeps it.
        let busy = early.sites["b.example"].paths[""][0].load.begin();
        let later = table(600);
        assert_eq!(later.sites["a.example"].paths[""][0].load.busy(), 1);
        assert_eq!(later.sites["a.example"].thumbprint, None, "the order is over");
        drop(busy);
    }
}

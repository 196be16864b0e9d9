//! Finds machines and services by a property of their specs, without a scan.
//!
//! The index stores only a hash of each tag, which keeps its nodes cheap to copy. A lookup can therefore return too many
//! records, and every caller checks the property again. No result depends on the hash function.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use fabric::MachineId;
use fabric::model::{MachineRecord, MachineSpec, Name, SERVICE_LABEL, SecretRef, ServiceRecord, wildcard_of};
use imbl::OrdSet;

use super::State;
use super::domains::domain_hosts;

/// Tenant and name.
type ServiceKey = (Name, Name);

#[derive(Debug, Clone, Copy, Hash)]
pub(super) enum Tag<'a> {
    Label {
        tenant: &'a Name,
        key: &'a str,
        value: &'a str,
    },
    /// For a service, any of its templates may use the secret.
    Secret {
        tenant: &'a Name,
        name: &'a Name,
    },
    /// Has a published port or a domain.
    Exposed,
    /// A service has a route at this host.
    Host(&'a str),
    /// A service has a route at a name that this wildcard matches.
    MatchedBy(&'a str),
    /// A service of this tenant chooses the addresses of its machines.
    FixedAddresses(&'a Name),
}

/// The bits of a label's hash that depend on its value. All labels with one key are therefore adjacent in the index.
const VALUE_BITS: u64 = 0xffff_ffff;

impl Tag<'_> {
    fn key(self) -> u64 {
        let mut hasher = DefaultHasher::new();
        if let Tag::Label { tenant, key, value } = self {
            (tenant, key).hash(&mut hasher);
            let prefix = hasher.finish() & !VALUE_BITS;
            value.hash(&mut hasher);
            return prefix | (hasher.finish() & VALUE_BITS);
        }
        self.hash(&mut hasher);
        hasher.finish()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Machine(MachineId),
    /// Never stored. A search starts here to skip a tag's machines.
    Divider,
    Service(Arc<ServiceKey>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tags(OrdSet<(u64, Holder)>);

/// Both lists are sorted.
#[derive(Default)]
pub(super) struct Holders<'a> {
    pub machines: Vec<MachineId>,
    pub services: Vec<&'a ServiceKey>,
}

fn secret_tags(tenant: &Name, spec: &MachineSpec, visit: &mut dyn FnMut(Tag<'_>)) {
    for secret in spec.options.secrets.values().filter_map(|text| SecretRef::parse(text)) {
        visit(Tag::Secret { tenant, name: &secret.name });
    }
}

fn spec_tags(tenant: &Name, spec: &MachineSpec, visit: &mut dyn FnMut(Tag<'_>)) {
    for (key, value) in &spec.labels {
        visit(Tag::Label { tenant, key, value });
    }
    if spec.ports().next().is_some() || !spec.options.domains.is_empty() {
        visit(Tag::Exposed);
    }
    secret_tags(tenant, spec, visit);
}

impl Tags {
    fn set(&mut self, tag: Tag<'_>, holder: Holder, add: bool) {
        let entry = (tag.key(), holder);
        if add {
            self.0.insert(entry);
        } else {
            self.0.remove(&entry);
        }
    }

    pub(super) fn index_machine(&mut self, machine: &MachineRecord, add: bool) {
        spec_tags(&machine.tenant, &machine.spec, &mut |tag| self.set(tag, Holder::Machine(machine.id), add));
    }

    pub(super) fn index_service(&mut self, service: &ServiceRecord, add: bool) {
        let (tenant, spec) = (&service.tenant, &service.spec.machine);
        let holder = Holder::Service(Arc::new((tenant.clone(), service.name.clone())));
        let mut visit = |tag: Tag<'_>| self.set(tag, holder.clone(), add);
        spec_tags(tenant, spec, &mut visit);
        for earlier in &service.history {
            secret_tags(tenant, &earlier.machine, &mut visit);
        }
        for host in domain_hosts(&spec.options.domains) {
            visit(Tag::Host(&host));
            if let Some(wildcard) = wildcard_of(&host) {
                visit(Tag::MatchedBy(&wildcard));
            }
        }
        if spec.networks.iter().any(|attachment| !attachment.addresses.is_empty()) {
            visit(Tag::FixedAddresses(tenant));
        }
    }

    /// The records that have a label with this key and any value. `None` if there are more than `limit`.
    pub(super) fn with_label_key(&self, tenant: &Name, key: &str, limit: usize) -> Option<Holders<'_>> {
        let prefix = Tag::Label { tenant, key, value: "" }.key() & !VALUE_BITS;
        let entries = self.0.range((prefix, Holder::Machine(MachineId::default()))..);
        let mut holders = Holders::default();
        for (count, (_, holder)) in entries.take_while(|(hash, _)| (hash & !VALUE_BITS) == prefix).enumerate() {
            match holder {
                _ if count == limit => return None,
                Holder::Machine(id) => holders.machines.push(*id),
                Holder::Service(service) => holders.services.push(service),
                Holder::Divider => {}
            }
        }
        holders.machines.sort();
        holders.machines.dedup();
        holders.services.sort();
        holders.services.dedup();
        Some(holders)
    }

    /// Sorted by id.
    pub(super) fn machines<'a>(&'a self, tag: Tag<'_>) -> impl Iterator<Item = &'a MachineId> + use<'a> {
        let key = tag.key();
        self.0.range((key, Holder::Machine(MachineId::default()))..).map_while(move |(found, holder)| match holder {
            Holder::Machine(id) if *found == key => Some(id),
            _ => None,
        })
    }

    /// Sorted by tenant and name.
    pub(super) fn services<'a>(&'a self, tag: Tag<'_>) -> impl Iterator<Item = &'a ServiceKey> + use<'a> {
        let key = tag.key();
        self.0.range((key, Holder::Divider)..).map_while(move |(found, holder)| match holder {
            Holder::Service(service) if *found == key => Some(&**service),
            _ => None,
        })
    }
}

impl State {
    pub(super) fn tagged_machines<'a>(&'a self, tag: Tag<'_>) -> impl Iterator<Item = &'a MachineRecord> + use<'a> {
        self.index.tags.machines(tag).filter_map(|id| self.machines.get(id))
    }

    pub(super) fn tagged_services<'a>(&'a self, tag: Tag<'_>) -> impl Iterator<Item = &'a ServiceRecord> + use<'a> {
        self.index.tags.services(tag).filter_map(|key| self.services.get(key))
    }

    /// The other machines with the same service label, including standalone ones.
    pub fn siblings_of(&self, machine: &MachineRecord) -> Vec<&MachineRecord> {
        let (tenant, Some(value)) = (&machine.tenant, machine.spec.service()) else { return Vec::new() };
        self.tagged_machines(Tag::Label { tenant, key: SERVICE_LABEL, value })
            .filter(|other| other.id != machine.id && other.tenant == *tenant && other.spec.service() == Some(value))
            .collect()
    }

    /// The services that have a route at exactly `host`, sorted by tenant and name.
    pub fn services_at(&self, host: &str) -> Vec<&ServiceRecord> {
        self.tagged_services(Tag::Host(host))
            .filter(|service| domain_hosts(&service.spec.machine.options.domains).any(|used| used == host))
            .collect()
    }
}

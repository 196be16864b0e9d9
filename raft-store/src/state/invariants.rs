//! Invariants that hold after every log entry. Checking them scans the whole state, so only tests, the simulator and
//! `doctor` do it.

use std::collections::BTreeMap;

use fabric::NodeId;

use super::certificates::CERTIFICATES_MAX;
use super::index::reserved_nodes;
use super::nodes::FORMER_NODES_MAX;
use super::secrets::SECRETS_MAX;
use super::services::SERVICES_MAX;
use super::violation::{Invariant, Violation};
use super::{ALERTS_MAX, NodeClaims, State};
use crate::command::AlertKey;

impl State {
    /// Checks all invariants, including unique names, unique addresses and ports (I3) and node capacity (I4). Also
    /// rebuilds the index and compares it with the incrementally updated one.
    ///
    /// # Errors
    /// The first violation found.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        self.check_names()?;
        self.check_placements()?;
        self.check_capacity()?;
        self.check_ports_and_domains()?;
        self.check_networks()?;
        self.check_addresses()?;
        self.check_services()?;
        self.check_volume_invariants()?;
        self.check_secrets()?;
        self.check_access()?;
        self.check_policies()?;
        self.check_connectivity()?;
        self.check_deployments()?;
        self.check_tenant_policies()?;
        self.check_table_sizes()?;
        self.check_reasons()?;
        if self.derive_index() != self.index {
            return Err(Invariant::Index.violated(format!(
                "index mismatch: stored {:?}, derived {:?}",
                self.index,
                self.derive_index()
            )));
        }
        Ok(())
    }

    fn check_names(&self) -> Result<(), Violation> {
        let mut machines = BTreeMap::new();
        for (id, machine) in self.machines.iter() {
            if machine.id != *id || !self.tenants.contains_key(&machine.tenant) {
                return Err(Invariant::Names.violated(format!(
                    "machine {id:?} is stored under the wrong key, or its tenant {} does not exist",
                    machine.tenant
                )));
            }
            if let Some(other) = machines.insert((&machine.tenant, &machine.name), id) {
                return Err(
                    Invariant::Names.violated(format!("machines {id:?} and {other:?} are both named {}", machine.name))
                );
            }
        }
        let mut nodes = BTreeMap::new();
        for (id, node) in &self.nodes {
            if node.id != *id || self.tombstones.contains_key(id) {
                return Err(Invariant::Names
                    .violated(format!("node {id:?} is stored under the wrong key, or is also listed as removed")));
            }
            if let Some(other) = nodes.insert(&node.name, id) {
                return Err(
                    Invariant::Names.violated(format!("nodes {id:?} and {other:?} are both named {}", node.name))
                );
            }
        }
        if let Some((tenant, domain)) = self.certificates.keys().find(|(tenant, _)| !self.tenants.contains_key(tenant))
        {
            return Err(
                Invariant::Names.violated(format!("the certificate for {domain} belongs to deleted tenant {tenant}"))
            );
        }
        if let Some((tenant, name)) = self.secrets.keys().find(|(tenant, _)| !self.tenants.contains_key(tenant)) {
            return Err(Invariant::Names.violated(format!("secret {name} belongs to deleted tenant {tenant}")));
        }
        let tenant_of = |key: &AlertKey| key.tenant.clone().filter(|tenant| !self.tenants.contains_key(tenant));
        if let Some(tenant) = self.alerts.keys().find_map(tenant_of) {
            return Err(Invariant::Names.violated(format!("an alert belongs to deleted tenant {tenant}")));
        }
        match self.tenants.values().find(|t| t.parent.as_ref().is_some_and(|p| !self.tenants.contains_key(p))) {
            Some(orphan) => {
                Err(Invariant::Names.violated(format!("the parent of tenant {} does not exist", orphan.name)))
            }
            None => Ok(()),
        }
    }

    fn check_placements(&self) -> Result<(), Violation> {
        if let Some(placed) = self.placement_revisions.values().find(|p| p.revision > self.settings.index) {
            return Err(Invariant::Placements.violated(format!(
                "the list of machines assigned to node {:?} has a revision number higher than the ledger's \
                     latest index",
                placed.node
            )));
        }
        if let Some(gone) = self.placement_revisions.keys().find(|node| !self.nodes.contains_key(*node)) {
            return Err(Invariant::Placements.violated(format!("removed node {gone:?} still has a placement revision")));
        }
        for machine in self.machines.values() {
            let Some(placement) = &machine.placement else { continue };
            if self.nodes.contains_key(&placement.node) && !self.placement_revisions.contains_key(&placement.node) {
                return Err(Invariant::Placements.violated(format!(
                    "the ledger has no revision number for the machines assigned to node {:?}",
                    placement.node
                )));
            }
            if placement.epoch != machine.epoch {
                return Err(Invariant::Placements.violated(format!(
                    "the placement of machine {:?} does not have the machine's current epoch number",
                    machine.id
                )));
            }
            if placement.previous.is_some_and(|p| p.epoch >= placement.epoch || placement.confirmed) {
                return Err(Invariant::Placements
                    .violated(format!("machine {:?} has a stale or invalid previous placement", machine.id)));
            }
            if placement.active_move.is_some_and(|m| m.to == placement.node || !self.nodes.contains_key(&m.to)) {
                return Err(Invariant::Placements.violated(format!(
                    "machine {:?} is moving to its current node or to an unknown node",
                    machine.id
                )));
            }
        }
        Ok(())
    }

    /// Invariant I4: guaranteed resources fit each node's capacity. Tenant quotas are not checked, since they can be
    /// lowered below current usage.
    fn check_capacity(&self) -> Result<(), Violation> {
        let mut reserved: BTreeMap<NodeId, NodeClaims> = BTreeMap::new();
        for machine in self.machines.values() {
            let Some(placement) = &machine.placement else { continue };
            for node in reserved_nodes(placement).chain([placement.node]) {
                let sum = reserved.entry(node).or_default();
                sum.cpu_millis += u64::from(machine.spec.resources.cpu_millis);
                sum.memory_bytes += machine.spec.resources.memory_bytes;
            }
        }
        for (node, sum) in reserved {
            let Some(record) = self.nodes.get(&node) else { continue };
            let capacity = record.capacity;
            if sum.cpu_millis > u64::from(capacity.cpu_millis) || sum.memory_bytes > capacity.memory_bytes {
                return Err(Invariant::Capacity.violated(format!("I4: node {} is overcommitted: {sum:?}", record.name)));
            }
        }
        Ok(())
    }

    /// Invariant I3: machines of different services never publish the same port on the same address. Also checks that
    /// no domain is used by two tenants.
    fn check_ports_and_domains(&self) -> Result<(), Violation> {
        for machine in self.machines.values() {
            if let Some((port, other)) = self.find_port_conflict(machine.id, &machine.tenant, &machine.spec) {
                return Err(Invariant::PublishedPorts
                    .violated(format!("I3: machines {:?} and {other:?} both publish port {port}", machine.id)));
            }
            let overlap = super::domains::domain_hosts(&machine.spec.options.domains)
                .find(|host| self.overlaps_foreign_machine(&machine.tenant, host));
            if let Some(host) = self.find_domain_conflict(&machine.tenant, &machine.spec).or(overlap) {
                return Err(Invariant::PublishedPorts
                    .violated(format!("domain {host} is used by tenant {} and another tenant", machine.tenant)));
            }
        }
        Ok(())
    }

    /// Every machine of a service exists, and belongs to that service only.
    fn check_services(&self) -> Result<(), Violation> {
        let mut owners = BTreeMap::new();
        for ((tenant, name), service) in &self.services {
            if (&service.tenant, &service.name) != (tenant, name) || !self.tenants.contains_key(tenant) {
                return Err(Invariant::Services.violated(format!(
                    "service {name} is stored under the wrong key, or its tenant {tenant} does not exist"
                )));
            }
            if service.history.iter().any(|earlier| earlier.number == service.template) {
                return Err(Invariant::Services
                    .violated(format!("service {name} has a duplicate template {}", service.template)));
            }
            let mut members = service.members.keys().filter_map(|id| self.machines.get(id));
            if service.options.stopped && members.any(|machine| machine.desired == fabric::model::Desired::Running) {
                return Err(Invariant::Services.violated(format!("stopped service {name} has a running machine")));
            }
            for machine in service.members.keys() {
                if self.machines.get(machine).is_none_or(|record| record.tenant != *tenant) {
                    return Err(
                        Invariant::Services.violated(format!("machine {machine:?} of service {name} does not exist"))
                    );
                }
                if let Some(other) = owners.insert(*machine, name) {
                    return Err(Invariant::Services
                        .violated(format!("services {name} and {other} both claim to own machine {machine:?}")));
                }
            }
        }
        Ok(())
    }

    /// Checks that every secret has a value, and that the encryption key of each version still exists.
    fn check_secrets(&self) -> Result<(), Violation> {
        for secret in self.secrets.values() {
            let is_lost = |key: u64| key > 0 && !self.secret_keys.contains_key(&key);
            match secret.versions.iter().find(|version| is_lost(version.key_number)) {
                Some(lost) => {
                    return Err(Invariant::Secrets.violated(format!(
                        "encryption key {} of secret {} does not exist",
                        lost.key_number, secret.name
                    )));
                }
                None if secret.versions.is_empty() => {
                    return Err(Invariant::Secrets.violated(format!("secret {} has no value", secret.name)));
                }
                None => {}
            }
        }
        Ok(())
    }

    fn check_table_sizes(&self) -> Result<(), Violation> {
        use fabric::limits::*;
        let bounds = [
            ("nodes", self.nodes.len(), NODES_MAX),
            ("machines", self.machines.len(), MACHINES_MAX),
            ("tenants", self.tenants.len(), TENANTS_MAX),
            ("tokens", self.tokens.len(), TOKENS_MAX),
            ("images", self.images.len(), IMAGES_MAX),
            ("networks", self.networks.len(), NETWORKS_MAX),
            ("services", self.services.len(), SERVICES_MAX),
            ("certificates", self.certificates.len(), CERTIFICATES_MAX),
            ("secrets", self.secrets.len(), SECRETS_MAX),
            ("former nodes", self.former_nodes.len(), FORMER_NODES_MAX),
            ("alerts", self.alerts.len(), ALERTS_MAX),
            ("members", self.members.len(), ACCESS_ENTRIES_MAX),
            ("API tokens", self.api_tokens.len(), ACCESS_ENTRIES_MAX + ACCESS_ENTRIES_PER_TENANT_MAX),
            ("balanced machines", self.settings.extension.balanced.len(), BALANCE_MOVES_MAX),
            ("idempotency records", self.idempotency.len(), IDEMPOTENCY_RECORDS_MAX),
            ("audit entries", self.audit.len(), super::AUDIT_FOR_SINKS_MAX),
        ];
        match bounds.iter().find(|(_, actual, max)| actual > max) {
            Some((what, actual, max)) => {
                Err(Invariant::TableSizes.violated(format!("{actual} {what} exceed the limit of {max}")))
            }
            None if self.idempotency.len() != self.idempotency_order.len() => {
                Err(Invariant::TableSizes.violated("the idempotency records do not match their eviction queue"))
            }
            None => Ok(()),
        }
    }
}

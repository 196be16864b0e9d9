//! Decides which standbys need a proxy, and what it looks like. Pure.

use std::collections::{BTreeMap, BTreeSet};

use fabric::limits::{LABEL_KEY_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX};
use fabric::model::{Desired, Labels, MachineRecord, MachineSpec, Name, SERVICE_LABEL, ServiceRecord};
use raft_store::command::Phase;
use raft_store::policies::units::{IMPORTED_LABEL, Unit};
use raft_store::state::{PROXY_LABEL_PREFIX, State, proxied_workload};
use serde_json::{Value, json};
use smartnode_project::COMPOSED_LABEL as ALIASES_LABEL;

use crate::traffic::{EXPORT_PORTS_MAX, proxy_command, proxy_name};

/// The tenant and the name of a proxy service.
pub(super) type ProxyKey = (Name, Name);

/// The parts of a proxy's template that follow its standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template {
    labels: Labels,
    networks: Vec<Name>,
    firewall: Vec<String>,
    pub ports: BTreeSet<u16>,
}

impl Template {
    fn with_labels(spec: &MachineSpec, labels: Labels, ports: BTreeSet<u16>) -> Self {
        let networks = spec.networks.iter().map(|it| it.network.clone()).collect();
        Template { labels, networks, firewall: spec.firewall.iter().map(ToString::to_string).collect(), ports }
    }

    fn of_proxy(spec: &MachineSpec) -> Self {
        let mut labels = spec.labels.clone();
        labels.remove(SERVICE_LABEL);
        Self::with_labels(spec, labels, spec.command.iter().filter_map(|word| word.parse().ok()).collect())
    }

    pub(super) fn to_json(&self) -> Value {
        let networks: Vec<Value> = self.networks.iter().map(|name| json!({ "network": name })).collect();
        let command = proxy_command(self.ports.iter().copied());
        json!({ "labels": self.labels, "networks": networks, "firewall": self.firewall, "command": command })
    }
}

/// A workload whose primary is at another site.
pub(super) struct Standby {
    pub workload: Name,
    pub site: Name,
    /// Has no ports, which only the primary knows.
    pub template: Template,
    pub has_clients: bool,
}

fn proxy_labels(workload: &str, site: &str, own: &Labels) -> Labels {
    let mut others = own.clone();
    // A standalone machine is also reachable by its service label.
    let service = others.remove(SERVICE_LABEL).filter(|it| it != workload);
    let mut aliases = String::new();
    for names in others.remove(ALIASES_LABEL).into_iter().chain(service) {
        match aliases.len() {
            0 => aliases = names,
            used if used + names.len() < LABEL_VALUE_BYTES_MAX => aliases = format!("{aliases},{names}"),
            _ => {}
        }
    }
    let names = [(SERVICE_LABEL.to_owned(), workload.to_owned()), (ALIASES_LABEL.to_owned(), aliases)];
    let all = names.into_iter().filter(|(_, value)| !value.is_empty()).chain(others);
    let prefixed = all.map(|(key, value)| (format!("{PROXY_LABEL_PREFIX}{key}"), value));
    // The proxy has two labels of its own.
    let fitting = prefixed.filter(|(key, _)| key.len() <= LABEL_KEY_BYTES_MAX).take(LABELS_MAX - 2);
    fitting.chain([(IMPORTED_LABEL.to_owned(), site.to_owned())]).collect()
}

/// A change of the ports restarts the proxy, so it keeps those that a restarting primary has not opened yet.
pub(super) fn next_ports(current: &BTreeSet<u16>, reported: &BTreeSet<u16>) -> BTreeSet<u16> {
    let all = current | reported;
    if all.len() <= EXPORT_PORTS_MAX { all } else { reported.iter().copied().take(EXPORT_PORTS_MAX).collect() }
}

fn is_proxy(service: &ServiceRecord) -> bool {
    let labels = &service.spec.machine.labels;
    let expected = proxied_workload(labels).zip(labels.get(IMPORTED_LABEL));
    expected.is_some_and(|(workload, site)| proxy_name(workload, site) == service.name.as_str())
}

pub(crate) fn has_proxies(state: &State) -> bool {
    state.services.values().any(is_proxy)
}

pub(super) fn proxies(state: &State) -> BTreeMap<ProxyKey, Template> {
    let all = state.services.values().filter(|it| is_proxy(it));
    all.map(|it| ((it.tenant.clone(), it.name.clone()), Template::of_proxy(&it.spec.machine))).collect()
}

/// Whether a machine runs in one of the workload's networks, or has a route to one. The services of a protected `unit`
/// change sites together, so they do not count.
fn has_clients(state: &State, (tenant, unit): (&Name, Option<Unit>), spec: &MachineSpec) -> bool {
    let unit = unit.filter(|unit| state.site_unit(unit).is_some());
    let is_client = |machine: &MachineRecord| {
        (machine.desired == Desired::Running && machine.exit_code.is_none())
            && !machine.spec.labels.contains_key(IMPORTED_LABEL)
            && (unit.is_none() || state.unit_of_machine(machine) != unit)
    };
    let own = spec.networks.iter().filter_map(|it| state.network_by_name(tenant, &it.network));
    let mut reachable = own.flat_map(|network| [network].into_iter().chain(state.peered_networks(network)));
    reachable.any(|network| state.members_of(network.vni).any(|(machine, _)| is_client(machine)))
}

fn standby(state: &State, tenant: &Name, workload: &Name) -> Option<(ProxyKey, Standby)> {
    let (site, phase) = state.site_pair_of(tenant, workload)?;
    let (spec, unit) = match state.service(tenant, workload) {
        Some(service) if service.spec.job.is_some() => return None,
        Some(service) => (&service.spec.machine, state.unit_of_service(service)),
        None => state.machine_by_name(tenant, workload).map(|it| (&it.spec, state.unit_of_machine(it)))?,
    };
    if !matches!(phase, Phase::Released | Phase::Standby) || state.site_link(site.as_str()).is_none() {
        return None;
    }
    let labels = proxy_labels(workload.as_str(), site.as_str(), &spec.labels);
    let standby = Standby {
        workload: workload.clone(),
        site: site.clone(),
        template: Template::with_labels(spec, labels, BTreeSet::new()),
        has_clients: has_clients(state, (tenant, unit), spec),
    };
    Some(((tenant.clone(), proxy_name(workload.as_str(), site.as_str()).parse().ok()?), standby))
}

pub(super) fn standbys(state: &State) -> BTreeMap<ProxyKey, Standby> {
    let mut all = BTreeMap::new();
    for group in state.site_groups().filter(|it| it.value.ownership.phase != Phase::Primary) {
        let Some(tenant) = &group.key.tenant else { continue };
        let names = state.site_workloads(tenant, group.value);
        all.extend(names.iter().filter_map(|name| standby(state, tenant, name)));
    }
    for unit in state.site_units().filter(|unit| state.is_unit_standby(unit)) {
        all.extend(state.ungrouped_services(&unit).into_iter().filter_map(|it| standby(state, &it.tenant, &it.name)));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn proxy_has_the_names_and_tags_of_its_workload_but_joins_no_project() {
        let own = labels(&[("service", "shop-db"), ("aliases", "db,pg"), ("project", "shop")]);
        let expected = [
            (IMPORTED_LABEL, "fra"),
            ("primary-aliases", "db,pg"),
            ("primary-project", "shop"),
            ("primary-service", "shop-db"),
        ];
        assert_eq!(proxy_labels("shop-db", "fra", &own), labels(&expected));
        assert_eq!(proxy_labels("db-a", "fra", &labels(&[("service", "db")]))["primary-aliases"], "db");
    }

    #[test]
    fn names_come_first_if_the_labels_do_not_fit() {
        let own = (0..LABELS_MAX).map(|number| (format!("a{number}"), "x".to_owned())).collect();
        let all = proxy_labels("db", "fra", &own);
        assert_eq!((all.len(), proxied_workload(&all)), (LABELS_MAX - 1, Some("db")));
    }

    #[test]
    fn ports_are_removed_only_at_the_limit() {
        assert_eq!(next_ports(&[80].into(), &BTreeSet::new()), [80].into());
        assert_eq!(next_ports(&[80].into(), &[443].into()), [80, 443].into());
        assert_eq!(next_ports(&(1..=32).collect(), &[443].into()), [443].into());
    }
}

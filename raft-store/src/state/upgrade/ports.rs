//! Closes the published ports that bypass a route's access rule or login, whether or not they were requested.

use std::collections::BTreeMap;

use fabric::model::{Desired, MachineRecord, MachineSpec, Name, ServiceRecord};

use super::{State, UpgradeImpact};
use crate::state::exposure::is_app;

/// The host ports of these specs that bypass a rule, each with the address of such a route.
fn closing_ports(state: &State, tenant: &Name, specs: &[&MachineSpec]) -> BTreeMap<u16, String> {
    let bypasses = specs.iter().flat_map(|spec| state.route_bypasses(tenant, spec));
    bypasses.map(|(port, address)| (port.host_port, address)).collect()
}

/// A service's machines may still have the ports of an earlier template.
pub(super) fn closing_service_ports(state: &State, service: &ServiceRecord) -> BTreeMap<u16, String> {
    let machines = service.members.keys().filter_map(|id| state.machines.get(id));
    let live = machines.filter(|machine| machine.desired != Desired::Deleted);
    let specs: Vec<&MachineSpec> = live.map(|machine| &machine.spec).chain([&service.spec.machine]).collect();
    closing_ports(state, &service.tenant, &specs)
}

fn standalone_machines(state: &State) -> Vec<&MachineRecord> {
    let live = state.machines_with_domains().filter(|machine| machine.desired != Desired::Deleted);
    live.filter(|machine| state.service_of(machine.id).is_none()).collect()
}

/// Lists the closing ports. `state` has the logins that apply after the upgrade.
pub(super) fn impacts(state: &State) -> Vec<UpgradeImpact> {
    let mut impacts = Vec::new();
    let mut list = |resource: String, ports: BTreeMap<u16, String>, alternative: &str| {
        impacts.extend(ports.into_iter().map(|(port, address)| UpgradeImpact {
            resource: resource.clone(),
            change: format!("port {port} closes"),
            hint: format!("use {address}, whose access rule or login the port bypasses; {alternative}"),
        }));
    };
    let keep_port = "to keep the port, bind it to 127.0.0.1, give the route another port, or remove the rule first";
    for service in state.services.values() {
        let ServiceRecord { tenant, name, .. } = service;
        let ports = closing_service_ports(state, service);
        if is_app(service) {
            list(format!("app {tenant}/{name}"), ports, "to make the app public, remove the rule first");
        } else if service.spec.machine.app().is_none() {
            // An app's previews are listed with the app.
            list(format!("service {tenant}/{name}"), ports, keep_port);
        }
    }
    for MachineRecord { tenant, name, spec, .. } in standalone_machines(state) {
        list(format!("machine {tenant}/{name}"), closing_ports(state, tenant, &[spec]), keep_port);
    }
    impacts
}

/// Every node opens the ports that the machines' records have, so no machine restarts.
pub(super) fn convert(state: &mut State) {
    let before = state.clone();
    for service in before.services.values() {
        let ServiceRecord { tenant, name, .. } = service;
        if !closing_service_ports(&before, service).is_empty() {
            state.edit_in_place(tenant, name, &|spec: &mut MachineSpec| before.close_route_bypasses(tenant, spec));
            if is_app(service) {
                state.align_previews(tenant, name);
            }
        }
    }
    for machine in standalone_machines(&before) {
        let mut spec = machine.spec.clone();
        before.close_route_bypasses(&machine.tenant, &mut spec);
        if spec != machine.spec {
            let revision = state.revision();
            state.replace_machine(MachineRecord { spec, revision, ..machine.clone() });
        }
    }
}

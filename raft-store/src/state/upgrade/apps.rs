//! Safe defaults of existing apps and previews.
//!
//! Version 0.6 did not record whether a port or the default network was requested. Either counts as automatic if that
//! version could have chosen it, unless a deployment has requested it while the upgrade was held.

use fabric::model::{
    AUTOMATIC_NETWORK_LABEL, AUTOMATIC_PORT_LABEL, DEFAULT_NETWORK, MachineSpec, Name, Publish, ServiceRecord,
};

use super::ports::closing_service_ports;
use super::{State, UpgradeImpact};
use crate::state::exposure::{close_automatic_port, is_app};

/// The port inside an app's machines, and the first automatic one outside a tenant's granted ports.
const APP_PORT: u16 = 8080;
/// Version 0.6 gave this stop timeout to the apps on workerd, which are those that joined the default network unasked.
const WORKERD_STOP_TIMEOUT_MS: u64 = 32_000;

/// The template with which the service was created, if it is still known.
fn first_template(service: &ServiceRecord) -> Option<&MachineSpec> {
    service.find_template(1).map(|(spec, _)| spec)
}

fn automatic_port(state: &State, app: &ServiceRecord) -> Option<Publish> {
    let spec = &app.spec.machine;
    let [port] = spec.publish[..] else { return None };
    let is_in_range =
        port.host_port >= APP_PORT || state.granted_ports(&app.tenant).iter().any(|grant| grant.covers(&port));
    // Only a new app without a domain got a port.
    let is_original = first_template(app).is_none_or(|it| it.publish == spec.publish && it.options.domains.is_empty());
    let is_automatic = is_in_range
        && is_original
        && port.ip.is_none()
        && port.machine_port == APP_PORT
        && !spec.labels.contains_key(AUTOMATIC_PORT_LABEL);
    is_automatic.then_some(port)
}

/// The automatic port, if the app has a domain or a firewall that denies clients.
fn closing_port(state: &State, app: &ServiceRecord) -> Option<Publish> {
    let spec = &app.spec.machine;
    let closes = !spec.options.domains.is_empty() || state.has_bypass(&app.tenant, spec);
    if closes { automatic_port(state, app) } else { None }
}

fn has_automatic_network(app: &ServiceRecord) -> bool {
    let spec = &app.spec.machine;
    let [attachment] = &spec.networks[..] else { return false };
    attachment.network.as_str() == DEFAULT_NETWORK
        && attachment.addresses.is_empty()
        && spec.options.stop_timeout_ms == Some(WORKERD_STOP_TIMEOUT_MS)
        && first_template(app).is_none_or(|first| first.networks == spec.networks)
        && !spec.labels.contains_key(AUTOMATIC_NETWORK_LABEL)
}

/// Whether the default network has a machine that an app could use other than through a binding.
fn has_neighbours(state: &State, app: &ServiceRecord) -> bool {
    let Some(attachment) = app.spec.machine.networks.first() else { return false };
    let Some(network) = state.network_by_name(&app.tenant, &attachment.network) else { return false };
    state.members_of(network.vni).any(|(machine, _)| {
        machine.spec.app() != Some(app.name.as_str())
            && !machine.spec.options.builder
            && !machine.spec.is_git_follower()
    })
}

/// Whether nobody has decided yet which private addresses a tenant reaches.
fn has_open_egress(state: &State, tenant: &Name) -> bool {
    state.bounds_of(tenant).is_none_or(|bounds| !bounds.is_restricted && bounds.allowed_ranges.is_empty())
}

fn impact(kind: &str, service: &ServiceRecord, change: String, hint: String) -> UpgradeImpact {
    UpgradeImpact { resource: format!("{kind} {}/{}", service.tenant, service.name), change, hint }
}

fn app_impacts(state: &State, app: &ServiceRecord) -> Vec<UpgradeImpact> {
    let ServiceRecord { tenant, name, .. } = app;
    // Without a directory, the command would replace the app's code with that in the current one.
    let deploy = format!("smartnode --tenant {tenant} app deploy APP_DIRECTORY --name {name}");
    let mut impacts = Vec::new();
    let closing = closing_port(state, app);
    // A port that bypasses a route's rule cannot be kept, and is listed with the other such ports.
    if let Some(Publish { host_port, .. }) = closing
        && !closing_service_ports(state, app).contains_key(&host_port)
    {
        impacts.push(impact("app", app, format!("port {host_port} closes"), format!("{deploy} --port {host_port}")));
    }
    if has_automatic_network(app) && !app.spec.machine.has_hyperdrive() && has_neighbours(state, app) {
        let change = "machines in the default network become unreachable, except through bindings".to_owned();
        impacts.push(impact("app", app, change, format!("{deploy} --network {DEFAULT_NETWORK}")));
    }
    // The connection string is an encrypted secret, so its host is unknown here.
    if app.spec.machine.has_hyperdrive() {
        let change = "Hyperdrive requires TLS, unless the database is in the cluster or its URL has sslmode".to_owned();
        let hint = format!(
            "smartnode --tenant {tenant} app secrets set {name} --secrets-file FILE \
             (with ?sslmode=disable, for a database without TLS)"
        );
        impacts.push(impact("app", app, change, hint));
    }
    if closing.is_some() || !state.has_open_port(tenant, &app.spec.machine) {
        for preview in state.app_previews(app) {
            let Some(port) = preview.spec.machine.publish.first() else { continue };
            let machine = format!("{}-1", preview.name);
            let hint = format!("smartnode --tenant {tenant} machine forward {machine} {APP_PORT}:{APP_PORT}");
            impacts.push(impact("preview", preview, format!("port {} closes", port.host_port), hint));
        }
    }
    impacts
}

/// `upgraded` is `state` with the logins that apply after the upgrade.
pub(super) fn impacts(state: &State, upgraded: &State) -> Vec<UpgradeImpact> {
    let mut impacts = Vec::new();
    for service in state.services.values() {
        let tenant = &service.tenant;
        let is_preview = service.spec.machine.preview_source().is_some();
        if is_app(service) {
            impacts.extend(app_impacts(upgraded, service));
        } else if !is_preview {
            continue;
        }
        let kind = if is_preview { "preview" } else { "app" };
        if !service.spec.machine.networks.is_empty() && has_open_egress(state, tenant) {
            let change = "private addresses outside its networks become unreachable".to_owned();
            let hint = format!("smartnode tenant update {tenant} --allow-egress SUBNET");
            impacts.push(impact(kind, service, change, hint));
        }
        for host in state.hosts_without_login(service) {
            let hint = format!("after the upgrade: smartnode --tenant {tenant} ingress update {host} --login none");
            impacts.push(impact(kind, service, format!("{host} requires a login"), hint));
        }
    }
    impacts
}

fn convert_app(state: &mut State, app: &ServiceRecord) {
    let port = automatic_port(state, app);
    let closes = closing_port(state, app).is_some();
    let has_domain = !app.spec.machine.options.domains.is_empty();
    let convert_port = |spec: &mut MachineSpec| {
        if port.is_none_or(|port| spec.publish != [port]) {
            return;
        }
        if closes && !has_domain {
            spec.publish.clear();
        } else {
            // A template from before the domain keeps the port, which is its only address.
            spec.labels.insert(AUTOMATIC_PORT_LABEL.to_owned(), true.to_string());
            close_automatic_port(None, spec);
        }
    };
    state.edit_in_place(&app.tenant, &app.name, &convert_port);
    if has_automatic_network(app) {
        let mark = |spec: &mut MachineSpec| {
            spec.labels.insert(AUTOMATIC_NETWORK_LABEL.to_owned(), true.to_string());
        };
        // Jobs and previews run the app's code too.
        let is_related = |service: &&ServiceRecord| service.spec.machine.app() == Some(app.name.as_str());
        let related: Vec<Name> = state.services_of(&app.tenant).filter(is_related).map(|it| it.name.clone()).collect();
        related.iter().for_each(|name| state.edit_in_place(&app.tenant, name, &mark));
    }
    state.align_previews(&app.tenant, &app.name);
}

pub(super) fn convert(state: &mut State) {
    let apps: Vec<ServiceRecord> = state.services.values().filter(|service| is_app(service)).cloned().collect();
    apps.iter().for_each(|app| convert_app(state, app));
    state.inherit_logins();
}

//! `export`: writes services and machines of the cluster as a compose file.

use std::collections::BTreeSet;

use clap::Args;
use fabric::model::{Domain, FolderMount, VOLUME_BYTES_DEFAULT};
use serde::Deserialize;
use serde_json::Value;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Network, ProtectionRules, RULE_OFF, Volume, internal_firewall};
use smartnode_compose::export::{self as file, RunningService};
use smartnode_compose::{OrderedValue, plan};
use smartnode_settings::error::{CliError, Exit, Result};

use super::project::project_label;
use crate::image::short_reference;
use crate::lists::{list_all, list_all_as};
use crate::output;
use crate::session::Session;

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Export only this project [default: all services and machines of the tenant]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Export although the file cannot hold logins and firewall rules
    #[arg(long)]
    allow_unprotected: bool,
}

/// The fields of a service or a machine that an export needs.
#[derive(Debug, Deserialize)]
struct Resource {
    name: String,
    spec: Value,
    /// The machines of a service.
    #[serde(default)]
    machines: Vec<MachineRef>,
}

#[derive(Debug, Deserialize)]
struct MachineRef {
    name: String,
}

/// `export`: writes all services, and the machines that belong to no service.
pub(crate) async fn export(session: &mut Session, args: ExportArgs) -> Result<()> {
    let labels = Vec::from_iter(args.project_name.as_deref().map(project_label));
    let services =
        list_all_as::<Resource>(session, ops::ListServices::at(session.tenant()).full_page().labels(&labels))
            .await?
            .items;
    let machines =
        list_all_as::<Resource>(session, ops::ListMachines::at(session.tenant()).full_page().labels(&labels))
            .await?
            .items;
    if let Some(name) = args.project_name.as_ref().filter(|_| services.is_empty() && machines.is_empty()) {
        session.client.call(ops::GetProject::at(session.tenant(), name)).await?;
    }
    let images = list_all(session, ops::ListImages::at(session.tenant()).full_page()).await?.items;
    let networks = list_all(session, ops::ListNetworks::at(session.tenant()).full_page()).await?.items;
    let in_service: BTreeSet<&String> =
        services.iter().flat_map(|service| &service.machines).map(|machine| &machine.name).collect();
    let standalone = machines.iter().filter(|machine| !in_service.contains(&machine.name));
    let mut running = vec![];
    let mut omitted = vec![];
    for resource in services.iter().chain(standalone) {
        omitted.extend(omitted_firewall(resource));
        let mut workload = to_workload(resource).map_err(|error| CliError::from_error(Exit::Failed, &error))?;
        let image = images.iter().find(|image| image.name == workload.machine.image);
        if let Some(reference) = image.and_then(|image| image.reference.as_ref()) {
            workload.machine.image = short_reference(reference);
        }
        let machine = resource.machines.first().map_or(&resource.name, |machine| &machine.name);
        name_folders(session, &mut workload, machine).await;
        running.push(workload);
    }
    let used = |resource: &&Network| {
        running
            .iter()
            .flat_map(|workload| &workload.machine.networks)
            .any(|attachment| attachment.network == resource.name)
    };
    let networks: Vec<&Network> = networks.iter().filter(used).collect();
    omitted.extend(networks.iter().copied().filter_map(omitted_network_firewall));
    omitted.extend(omitted_logins(session, &running).await?);
    check_omissions(&omitted, args.allow_unprotected)?;
    omitted.iter().for_each(|rule| session.info(&format!("warning: the export lacks {rule}")));
    let networks: Vec<plan::Network> = networks.into_iter().map(to_plan_network).collect();
    let name = args.project_name.as_deref().unwrap_or(session.global.tenant());
    let (name, mut exported) = (name.to_owned(), file::export(name, &running, &networks));
    match list_all(session, ops::ListVolumes::at(session.tenant()).full_page()).await {
        Ok(volumes) => {
            add_volume_settings(&mut exported, &volumes.items);
            anonymous_volume_warnings(&running, &volumes.items).iter().for_each(|warning| session.info(warning));
        }
        Err(error) => session.info(&format!("warning: the settings of volumes were not exported: {}", error.cause)),
    }
    if let (Some(project), OrderedValue::Map(entries)) = (&args.project_name, &mut exported) {
        let call = ops::GetProtection::at(session.tenant(), &format!("project/{project}"));
        match session.client.call(call).await.map_err(CliError::from) {
            Ok(protection) => entries.extend(to_extension(project, protection.declared)),
            Err(error) if error.exit == Exit::NotFound => {}
            Err(error) => session.info(&format!("warning: x-protect was not exported: {}", error.cause)),
        }
    }
    output::print_compose_file(session.global.output, &exported, &name)
}

/// Whether a firewall rule, in canonical form, blocks traffic. Other rules only make exceptions from these.
fn is_denial(rule: &str) -> bool {
    rule.starts_with("deny")
}

fn omitted_firewall(resource: &Resource) -> Option<String> {
    let machine = resource.spec.get("machine").unwrap_or(&resource.spec);
    let denies = machine["firewall"].as_array()?.iter().filter_map(Value::as_str).any(is_denial);
    denies.then(|| format!("the firewall of {}", resource.name))
}

/// Compose files cannot express a network's firewall, except for `internal`.
fn omitted_network_firewall(network: &Network) -> Option<String> {
    let denies = network.firewall.iter().any(|rule| is_denial(rule));
    let is_internal = network.firewall == internal_firewall(&network.subnets);
    (denies && !is_internal).then(|| format!("the firewall of network {}", network.name))
}

async fn omitted_logins(session: &mut Session, running: &[RunningService]) -> Result<Vec<String>> {
    let routes = running.iter().flat_map(|workload| &workload.machine.domains);
    let hosts: BTreeSet<String> = routes.filter_map(|text| Some(Domain::parse(text)?.host)).collect();
    if hosts.is_empty() {
        return Ok(Vec::new());
    }
    let domains = list_all(session, ops::ListDomains::at(session.tenant()).full_page()).await?.items;
    let protected = domains.iter().filter(|it| it.login && hosts.contains(&it.domain));
    Ok(protected.map(|it| format!("the login of {}", it.domain)).collect())
}

/// Refuses a file that would deploy an open copy of a protected workload.
fn check_omissions(omitted: &[String], is_allowed: bool) -> Result<()> {
    if omitted.is_empty() || is_allowed {
        return Ok(());
    }
    Err(CliError::new(Exit::Failed, format!("a compose file cannot hold {}", omitted.join(", ")))
        .hint("pass --allow-unprotected, and add these rules again wherever you deploy the file"))
}

/// A volume's size, copies and replication mode. Omits defaults, and copies that only a protection rule asks for.
fn volume_settings(volume: &Volume) -> Vec<(String, OrderedValue)> {
    const MIB: u64 = 1 << 20;
    if volume.host_path.is_some() || volume.nfs.is_some() {
        return Vec::new();
    }
    let size = match volume.size_bytes {
        VOLUME_BYTES_DEFAULT => None,
        bytes if bytes.is_multiple_of(1_024 * MIB) => Some(format!("{}GiB", bytes / (1_024 * MIB))),
        bytes if bytes.is_multiple_of(MIB) => Some(format!("{}MiB", bytes / MIB)),
        bytes => Some(bytes.to_string()),
    };
    let mode = volume.replication.filter(|_| volume.wants_synchronous());
    let own = volume.stated_copies.or(Some(volume.copies_wanted).filter(|count| *count > 0 && !volume.managed_copies));
    // `x-replication` needs a copy beside it.
    let copies = if mode.is_some() { own.max(Some(1)) } else { own };
    let entries = [
        ("x-size", size.map(OrderedValue::Text)),
        ("x-copies", copies.map(|count| OrderedValue::Count(count.into()))),
        ("x-replication", mode.map(|mode| OrderedValue::Text(mode.to_string()))),
    ];
    entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

/// Adds their settings to the top-level volumes of an exported file.
fn add_volume_settings(file: &mut OrderedValue, volumes: &[Volume]) {
    let OrderedValue::Map(sections) = file else { return };
    let Some((_, OrderedValue::Map(named))) = sections.iter_mut().find(|(key, _)| key == "volumes") else { return };
    for (name, value) in named {
        if let (OrderedValue::Map(entries), Some(volume)) = (value, volumes.iter().find(|it| it.name == *name)) {
            entries.extend(volume_settings(volume));
        }
    }
}

/// Per-replica volumes are exported as anonymous ones, which have no top-level entry.
fn anonymous_volume_warnings(running: &[RunningService], volumes: &[Volume]) -> Vec<String> {
    let mounts = running.iter().flat_map(|workload| &workload.machine.volumes);
    let names = mounts.filter_map(|mount| mount.split(':').next()).filter(|name| name.contains('#'));
    let first = names.filter_map(|name| volumes.iter().find(|it| it.name == name.replace('#', "1")));
    let warning = |volume: &Volume| {
        let keys: Vec<String> = volume_settings(volume).into_iter().map(|(key, _)| key).collect();
        (!keys.is_empty())
            .then(|| format!("warning: the export lacks {} of anonymous volume {}", keys.join(", "), volume.name))
    };
    first.filter_map(warning).collect()
}

/// Replaces the digests in a workload's read-only folders with the directories in its project's compose file.
/// The warning offers to download the files from `machine`.
async fn name_folders(session: &mut Session, workload: &mut RunningService, machine: &str) {
    let mut compose = Value::Null;
    if let Some(project) = workload.machine.labels.get("project").filter(|_| !workload.machine.folders.is_empty()) {
        let call = ops::GetProject::at(session.tenant(), project);
        compose = session.client.call(call).await.ok().and_then(|it| it.item.compose).unwrap_or_default();
    }
    let name = &workload.name;
    for text in &mut workload.machine.folders {
        let Some(FolderMount { image, mount }) = FolderMount::parse(text) else { continue };
        let source = bind_source(&compose, name, &mount.path).unwrap_or_else(|| format!("./{}", image.short()));
        session.info(&format!(
            "warning: {name} mounts directory {source}, whose files are not part of the export; download them with \
             `smartnode machine cp {machine}:{} .`",
            mount.path
        ));
        *text = format!("{source}:{}:ro", mount.path);
    }
}

/// The directory that a service of a resolved compose file mounts at `path`.
fn bind_source(compose: &Value, service: &str, path: &str) -> Option<String> {
    let (_, service) =
        compose["services"].as_object()?.iter().find(|(key, _)| plan::names::sanitize(key) == service)?;
    let mount = service["volumes"].as_array()?.iter().find(|it| it["type"] == "bind" && it["target"] == path)?;
    mount["source"].as_str().map(str::to_owned)
}

/// The `x-protect` entry for a project's declaration; `None` if there is none.
fn to_extension(project: &str, rules: ProtectionRules) -> Option<(String, OrderedValue)> {
    let text = |text: String| OrderedValue::Text(text.replace('$', "$$"));
    let interval = |ms: u64| match ms {
        0 => text(RULE_OFF.to_owned()),
        _ if ms.is_multiple_of(1_000) => text(format!("{}s", ms / 1_000)),
        _ => text(format!("{ms}ms")),
    };
    let key = |service: String| text(service.strip_prefix(&format!("{project}-")).unwrap_or(&service).to_owned());
    let entries = [
        ("copies", rules.copies.map(|copies| OrderedValue::Count(copies.into()))),
        ("replication", rules.replication.map(|mode| text(mode.to_string()))),
        ("backup", rules.backup.map(text)),
        ("standby_site", rules.standby_site.map(text)),
        ("standby_every", rules.standby_every_ms.map(interval)),
        ("wait_for_peer", rules.wait_for_peer.filter(|waits| *waits).map(OrderedValue::Flag)),
        ("drill_every", rules.drill_every_ms.map(interval)),
        ("drill_command", rules.drill_command.map(|words| OrderedValue::List(words.into_iter().map(text).collect()))),
        ("drill_service", rules.drill_service.map(key)),
    ];
    let entries: Vec<_> = entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    (!entries.is_empty()).then(|| ("x-protect".to_owned(), OrderedValue::Map(entries)))
}

fn to_plan_network(live: &Network) -> plan::Network {
    let internal = live.firewall == internal_firewall(&live.subnets);
    plan::Network {
        name: live.name.clone(),
        external: false,
        subnets: live.subnets.clone(),
        ipv6: live.subnets.iter().any(|subnet| subnet.contains(':')),
        mtu: live.mtu,
        internal,
    }
}

/// Converts a service or standalone machine for export. A service has its machine spec nested under `machine`.
fn to_workload(resource: &Resource) -> serde_json::Result<RunningService> {
    let service = resource.spec.get("machine");
    let machine: smartnode_compose::plan::Machine = serde_json::from_value(service.unwrap_or(&resource.spec).clone())?;
    let project = machine.labels.get("project").map(|project| format!("{project}-"));
    let name = project.and_then(|project| resource.name.strip_prefix(&project)).unwrap_or(&resource.name);
    Ok(RunningService {
        name: name.to_owned(),
        replicas: resource.spec["replicas"].as_u64().and_then(|count| u32::try_from(count).ok()).unwrap_or(1),
        every_node: resource.spec["every_node"] == true,
        machine,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn internal_network_rules_are_in_canonical_form() {
        let rules = internal_firewall(&["10.9.0.0/24".to_owned(), "fd09::/64".to_owned()]);
        let canonical = |rule: &String| rule.parse::<fabric::model::FirewallRule>().unwrap().to_string();
        assert_eq!(rules.iter().map(canonical).collect::<Vec<_>>(), rules);
    }

    #[test]
    fn workload_with_a_denying_firewall_is_exported_only_on_request() {
        let omitted = |rule: &str| {
            let rule = rule.parse::<fabric::model::FirewallRule>().unwrap().to_string();
            let service = json!({ "name": "db", "spec": { "machine": { "firewall": [rule] } } });
            Vec::from_iter(omitted_firewall(&serde_json::from_value(service).unwrap()))
        };
        assert!(check_omissions(&omitted("allow in any"), false).is_ok());
        assert!(check_omissions(&omitted("deny in any"), false).is_err());
        assert!(check_omissions(&omitted("deny in any"), true).is_ok());
    }

    #[test]
    fn volume_settings_omit_defaults_and_managed_copies() {
        let exported = |volume: &Volume| serde_json::to_value(OrderedValue::Map(volume_settings(volume))).unwrap();
        let mut volume =
            Volume { size_bytes: VOLUME_BYTES_DEFAULT, copies_wanted: 1, managed_copies: true, ..Volume::default() };
        assert_eq!(exported(&volume), json!({}));
        volume.size_bytes = 16 << 20;
        volume.replication = Some(smartnode_api_types::types::VolumeReplication::Strict);
        assert_eq!(exported(&volume), json!({ "x-size": "16MiB", "x-copies": 1, "x-replication": "strict" }));
    }

    #[test]
    fn services_and_standalone_machines_are_both_exported() {
        let machine =
            json!({ "image": "http", "labels": { "project": "shop" }, "cpu_millis": 100, "exclusive": false });
        let service = json!({ "name": "shop-web", "spec": { "machine": machine, "replicas": 3 }, "machines": [] });
        let one = to_workload(&serde_json::from_value(service).unwrap()).unwrap();
        assert_eq!((one.name.as_str(), one.replicas, one.machine.cpu_millis), ("web", 3, Some(100)));
        let alone = to_workload(&serde_json::from_value(json!({ "name": "m", "spec": machine })).unwrap()).unwrap();
        assert_eq!((alone.name.as_str(), alone.replicas), ("m", 1));
    }
}

//! `export`: writes services and machines of the cluster as a compose file.

use std::collections::BTreeSet;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;
use smartnode_api::types::{Image, Network, closed_firewall};
use smartnode_compose::export::{self as file, Running};
use smartnode_compose::plan;
use smartnode_settings::error::{CliError, Exit, Result};

use super::project::of_project;
use crate::image::familiar;
use crate::lists::list_all;
use crate::output;
use crate::session::Session;

/// `export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Only this project [default: all services and machines of the tenant]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
}

/// The fields of a service or a machine that an export needs.
#[derive(Debug, Deserialize)]
struct There {
    name: String,
    spec: Value,
    /// The machines of a service.
    #[serde(default)]
    machines: Vec<Named>,
}

#[derive(Debug, Deserialize)]
struct Named {
    name: String,
}

/// `export`: writes all services, and the machines that belong to no service.
pub async fn export(session: &mut Session, args: ExportArgs) -> Result<()> {
    let query = match &args.project_name {
        Some(name) => of_project(name),
        None => format!("limit={}", smartnode_api::limits::API_LIST_MAX),
    };
    let path = session.tenant_path("services");
    let services = list_all::<There>(session, &path, &query).await?.items;
    let path = session.tenant_path("machines");
    let machines = list_all::<There>(session, &path, &query).await?.items;
    let path = session.tenant_path("images");
    let all = format!("limit={}", smartnode_api::limits::API_LIST_MAX);
    let images = list_all::<Image>(session, &path, &all).await?.items;
    let path = session.tenant_path("networks");
    let networks = list_all::<Network>(session, &path, &all).await?.items;
    let served: BTreeSet<&String> =
        services.iter().flat_map(|service| &service.machines).map(|machine| &machine.name).collect();
    let alone = machines.iter().filter(|machine| !served.contains(&machine.name));
    let mut running = vec![];
    for there in services.iter().chain(alone) {
        let mut one = of(there).map_err(|error| CliError::of(Exit::Failed, &error))?;
        let image = images.iter().find(|image| image.name == one.machine.image);
        if let Some(reference) = image.and_then(|image| image.reference.as_ref()) {
            one.machine.image = familiar(reference);
        }
        running.push(one);
    }
    let name = args.project_name.as_deref().unwrap_or(session.global.tenant());
    let used = |there: &&Network| {
        running.iter().flat_map(|one| &one.machine.networks).any(|place| place.network == there.name)
    };
    let networks: Vec<plan::Network> = networks.iter().filter(used).map(|there| network(session, there)).collect();
    output::inspect(session.global.output, &file::export(name, &running, &networks), name)
}

/// Converts a network. Compose files have no firewall rules, so others than those of a closed network are told.
fn network(session: &Session, there: &Network) -> plan::Network {
    let internal = there.firewall == closed_firewall(&there.subnets);
    if !internal && !there.firewall.is_empty() {
        session.say(&format!("the firewall rules of network {} are not in the file", there.name));
    }
    plan::Network {
        name: there.name.clone(),
        external: false,
        subnets: there.subnets.clone(),
        ipv6: there.subnets.iter().any(|subnet| subnet.contains(':')),
        mtu: there.mtu,
        internal,
    }
}

/// Converts a service or a machine. The spec of a service contains that of its machines.
fn of(there: &There) -> serde_json::Result<Running> {
    let service = there.spec.get("machine");
    let machine: smartnode_compose::plan::Machine = serde_json::from_value(service.unwrap_or(&there.spec).clone())?;
    let project = machine.labels.get("project").map(|project| format!("{project}-"));
    let name = project.and_then(|project| there.name.strip_prefix(&project)).unwrap_or(&there.name);
    Ok(Running {
        name: name.to_owned(),
        replicas: there.spec["replicas"].as_u64().and_then(|count| u32::try_from(count).ok()).unwrap_or(1),
        every_node: there.spec["every_node"] == true,
        machine,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_rules_of_a_closed_network_are_written_as_the_api_shows_them() {
        let rules = closed_firewall(&["10.9.0.0/24".to_owned(), "fd09::/64".to_owned()]);
        let shown = |rule: &String| rule.parse::<fabric::model::firewall::FirewallRule>().unwrap().to_string();
        assert_eq!(rules.iter().map(shown).collect::<Vec<_>>(), rules);
    }

    #[test]
    fn services_and_machines_are_told_alike() {
        let machine =
            json!({ "image": "http", "labels": { "project": "shop" }, "cpu_millis": 100, "exclusive": false });
        let service = json!({ "name": "shop-web", "spec": { "machine": machine, "replicas": 3 }, "machines": [] });
        let one = of(&serde_json::from_value(service).unwrap()).unwrap();
        assert_eq!((one.name.as_str(), one.replicas, one.machine.cpu_millis), ("web", 3, Some(100)));
        let alone = of(&serde_json::from_value(json!({ "name": "m", "spec": machine })).unwrap()).unwrap();
        assert_eq!((alone.name.as_str(), alone.replicas), ("m", 1));
    }
}

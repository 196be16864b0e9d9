//! Assigns usage lines to compose projects.

use std::collections::BTreeMap;

use fabric::model::Name;
use raft_store::command::DeploymentKind;
use raft_store::state::State;
use smartnode_api_types::types::UsageLine;

/// Sets the project of each line: that of the service that uses the resource now, or else the longest project name that
/// prefixes a service's or volume's name. `lines` must be grouped by tenant.
pub(super) fn assign(state: &State, lines: &mut [UsageLine]) {
    for lines in lines.chunk_by_mut(|a, b| a.tenant == b.tenant) {
        let Ok(tenant) = lines[0].tenant.parse::<Name>() else { continue };
        let mut owners: BTreeMap<String, String> = BTreeMap::new();
        for service in state.services_of(&tenant) {
            let machine = &service.spec.machine;
            let project = machine.labels.get("project").cloned().unwrap_or_default();
            owners.insert(format!("service {}", service.name), project.clone());
            for (kind, entries) in [("volume", &machine.options.volumes), ("domain", &machine.options.domains)] {
                for name in entries.iter().filter_map(|entry| entry.split([':', '/', '=']).next()) {
                    owners.entry(format!("{kind} {name}")).or_insert_with(|| project.clone());
                }
            }
        }
        let projects = state.deployments_of(&tenant).filter(|record| record.key.kind == DeploymentKind::Project);
        let prefixes: Vec<_> = projects.map(|it| (it.key.name.replace('_', "-") + "-", &it.key.name)).collect();
        for line in lines {
            let is_prefixed = ["service", "volume"].contains(&line.kind.as_str());
            let matching = prefixes.iter().filter(|(prefix, _)| is_prefixed && line.name.starts_with(prefix));
            let by_name = || matching.map(|(_, project)| *project).max_by_key(|project| project.len());
            let project = owners.get(&format!("{} {}", line.kind, line.name)).or_else(by_name);
            line.project = project.filter(|project| !project.is_empty()).cloned();
        }
    }
}

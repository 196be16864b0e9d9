//! Final steps after merging: select services by profile, read env and label files, and add defaults and implied
//! dependencies.

use std::collections::{BTreeMap, BTreeSet};

use super::Project;
use super::order::{DependencyGraph, topological_order};
use crate::budget::{Budget, MAP_BYTES, VALUE_BYTES};
use crate::error::{ComposeError, Result};
use crate::files::{self, Files};
use crate::variables::{Variables, dotenv};
use crate::yaml::{Map, Node, Value};

/// The network that a service joins if it names none.
pub(crate) const DEFAULT_NETWORK: &str = "default";

/// Applies the final steps to a merged project. Services in `named` were named on the command line, and are included
/// regardless of their profiles.
///
/// # Errors
/// Fails if a service cannot run or refers to an undeclared resource.
pub(crate) fn finish(
    disk: &dyn Files,
    mut project: Project,
    profiles: &[String],
    named: &[String],
    budget: &Budget,
) -> Result<Project> {
    let location = project.root.location.clone();
    let mut services = std::mem::take(
        project.root.map_mut().entry("services".into()).or_insert_with(|| Node::new(&location, Value::Null)).map_mut(),
    );
    project.disabled_services = select_by_profile(&mut services, profiles, named);
    for (name, service) in &mut services {
        let within = |error: ComposeError| error.within(name).within("services");
        load_env_files(disk, service, &project.variables, budget).map_err(within)?;
        load_label_files(disk, service, budget).map_err(within)?;
        let implied_maps = 1 + service.items("links").len() + service.items("volumes_from").len();
        budget.charge(implied_maps * MAP_BYTES).map_err(within)?;
        add_implied(service);
        check_service(&project.root, name, service).map_err(within)?;
    }
    check_dependencies(&mut services, &project.disabled_services)?;
    let uses_default =
        services.values().any(|service| service.entries("networks").any(|(name, _)| name == DEFAULT_NETWORK));
    let root = project.root.map_mut();
    root.insert("services".into(), Node::new(&location, Value::Map(services)));
    root.insert("name".into(), Node::from_text(&location, project.name.clone()));
    if uses_default {
        let networks = root.entry("networks".into()).or_insert_with(|| Node::new(&location, Value::Null)).map_mut();
        networks.entry(DEFAULT_NETWORK.into()).or_insert_with(|| Node::new(&location, Value::Null));
    }
    for kind in ["networks", "volumes", "secrets", "configs"] {
        for (key, node) in root.get_mut(kind).map(Node::map_mut).into_iter().flatten() {
            let name = if node.is_true("external") { key.clone() } else { format!("{}_{key}", project.name) };
            budget.charge(MAP_BYTES + name.len())?;
            let location = node.location.clone();
            node.map_mut().entry("name".into()).or_insert_with(|| Node::from_text(&location, name));
        }
    }
    Ok(project)
}

/// Removes the services that have no enabled profile, and returns them with their profiles. The profiles of the
/// services in `named` are enabled implicitly.
fn select_by_profile(services: &mut Map, profiles: &[String], named: &[String]) -> BTreeMap<String, Vec<String>> {
    let from_named =
        named.iter().filter_map(|name| services.get(name)).flat_map(|service| service.texts_of("profiles"));
    let enabled: BTreeSet<String> = profiles.iter().cloned().chain(from_named).collect();
    let is_enabled = |profile: &String| enabled.contains("*") || enabled.contains(profile);
    let mut disabled = BTreeMap::new();
    services.retain(|name, service| {
        let own = service.texts_of("profiles");
        let is_chosen = own.is_empty() || own.iter().any(is_enabled);
        if !is_chosen {
            disabled.insert(name.clone(), own);
        }
        is_chosen
    });
    disabled
}

/// Merges the variables from `env_file` into `environment`. Entries in `environment` take precedence, even those that
/// have no value because the variable is unset on this host.
fn load_env_files(disk: &dyn Files, service: &mut Node, project_vars: &Variables, budget: &Budget) -> Result<()> {
    let Some(files) = service.map_mut().remove("env_file") else { return Ok(()) };
    let own: Variables = string_entries(service, "environment");
    let mut all = Map::new();
    for file in files.list() {
        let invalid = |message: String| ComposeError::at(&file.location, message).within("env_file");
        let path = file.text_of("path").ok_or_else(|| invalid("missing required key `path`".into()))?;
        if disk.kind_of(path).is_none() {
            if file.is_true("required") {
                return Err(
                    invalid(format!("file {path} not found")).hint("set `required: false` to make the file optional")
                );
            }
            continue;
        }
        let text = files::read_text(disk, path).map_err(|error| invalid(error.to_string()))?;
        let lookup = |name: &str| project_vars.get(name).or_else(|| own.get(name)).cloned();
        let parsed = match file.text_of("format") {
            Some("raw") => dotenv::parse_raw(&text, budget)?,
            _ => dotenv::parse_with_budget(path, &text, &lookup, budget)?,
        };
        budget.charge(parsed.len() * VALUE_BYTES)?;
        all.extend(parsed.into_iter().map(|(name, value)| (name, Node::from_text(&file.location, value))));
    }
    add_missing(service, "environment", all);
    Ok(())
}

/// Adds the labels of `label_file` to `labels`, whose own entries take precedence.
fn load_label_files(disk: &dyn Files, service: &mut Node, budget: &Budget) -> Result<()> {
    let Some(files) = service.map_mut().remove("label_file") else { return Ok(()) };
    let mut all = Map::new();
    for file in files.list() {
        let Some(path) = file.text() else { continue };
        let text = files::read_text(disk, path)
            .map_err(|error| ComposeError::at(&file.location, error.to_string()).within("label_file"))?;
        let parsed = dotenv::parse_with_budget(path, &text, &|_| None, budget)?;
        budget.charge(parsed.len() * VALUE_BYTES)?;
        all.extend(parsed.into_iter().map(|(name, value)| (name, Node::from_text(&file.location, value))));
    }
    add_missing(service, "labels", all);
    Ok(())
}

/// The entries of the mapping at `key` that have string values.
fn string_entries(service: &Node, key: &str) -> Variables {
    let each = |(name, node): (&String, &Node)| Some((name.clone(), node.text()?.to_owned()));
    service.entries(key).filter_map(each).collect()
}

/// Adds entries to the service's mapping at `key`, without overwriting existing ones.
fn add_missing(service: &mut Node, key: &str, more: Map) {
    if more.is_empty() {
        return;
    }
    let location = service.location.clone();
    let entries = service.map_mut().entry(key.into()).or_insert_with(|| Node::new(&location, Value::Null)).map_mut();
    for (name, node) in more {
        entries.entry(name).or_insert(node);
    }
}

/// Adds a service's implied settings: the default network, and dependencies on services whose links, volumes or
/// namespaces it uses.
fn add_implied(service: &mut Node) {
    let location = service.location.clone();
    let mode = service.text_of("network_mode").unwrap_or("default");
    if service.get("networks").is_none() && matches!(mode, "default" | "bridge") {
        let default = (DEFAULT_NETWORK.to_owned(), Node::new(&location, Value::Null));
        service.map_mut().insert("networks".into(), Node::new(&location, Value::Map([default].into())));
    }
    let service_name = |text: String| text.split(':').next().unwrap_or_default().to_owned();
    let references = service.texts_of("links").into_iter().chain(service.texts_of("volumes_from"));
    let mut dependencies: BTreeSet<String> =
        references.filter(|text| !text.starts_with("container:")).map(service_name).collect();
    for key in ["network_mode", "ipc", "pid"] {
        dependencies.extend(service.text_of(key).and_then(|mode| mode.strip_prefix("service:")).map(str::to_owned));
    }
    let started = || {
        let entries = [("condition", Value::Text("service_started".into())), ("required", Value::Flag(true))];
        let entries = entries.map(|(key, value)| (key.to_owned(), Node::new(&location, value)));
        Node::new(&location, Value::Map(entries.into()))
    };
    let dependencies: Map = dependencies.into_iter().map(|name| (name, started())).collect();
    add_missing(service, "depends_on", dependencies);
}

/// Checks that a service has an image or a build, and that its networks, volumes, configs and secrets are declared.
fn check_service(root: &Node, name: &str, service: &Node) -> Result<()> {
    if service.get("image").is_none() && service.get("build").is_none() {
        let message = format!("service {name} has neither `image` nor `build`");
        return Err(ComposeError::at(&service.location, message).hint("add `image: NAME` or `build: DIRECTORY`"));
    }
    let check_declared = |kind: &str, name: &str, node: &Node| {
        // Check only for the key, since a declaration without options has a null value.
        if root.get(kind).and_then(Node::map).is_some_and(|all| all.contains_key(name)) {
            return Ok(());
        }
        let available =
            root.get(kind).and_then(Node::map).map(|all| all.keys().cloned().collect::<Vec<_>>().join(", "));
        let available = available.unwrap_or_else(|| "none".to_owned());
        Err(ComposeError::at(
            &node.location,
            format!("{name:?} is not declared in the top-level `{kind}` section (declared: {available})"),
        )
        .hint(format!("declare it at the end of the file:\n{kind}:\n  {name}:"))
        .within(kind))
    };
    for (network, node) in service.entries("networks").filter(|(network, _)| *network != DEFAULT_NETWORK) {
        check_declared("networks", network, node)?;
    }
    for volume in service.items("volumes").iter().filter(|volume| volume.text_of("type") == Some("volume")) {
        if let Some(source) = volume.text_of("source") {
            check_declared("volumes", source, volume)?;
        }
    }
    for kind in ["configs", "secrets"] {
        for item in service.items(kind) {
            check_declared(kind, item.text_of("source").unwrap_or_default(), item)?;
        }
    }
    Ok(())
}

/// Checks that dependencies exist and form no cycle. Missing optional dependencies are removed.
fn check_dependencies(services: &mut Map, disabled: &BTreeMap<String, Vec<String>>) -> Result<()> {
    let names: BTreeSet<String> = services.keys().cloned().collect();
    let mut graph = DependencyGraph::new();
    for (name, service) in services.iter_mut() {
        let Some(dependencies) = service.map_mut().get_mut("depends_on").map(Node::map_mut) else {
            graph.insert(name.clone(), BTreeSet::new());
            continue;
        };
        dependencies.retain(|other, node| names.contains(other) || node.is_true("required"));
        if let Some((other, node)) = dependencies.iter().find(|(other, _)| !names.contains(*other)) {
            let invalid = |message: String| {
                ComposeError::at(&node.location, message).within("depends_on").within(name).within("services")
            };
            return Err(match disabled.get(other) {
                Some(profiles) => invalid(format!("service {other} belongs to an inactive profile"))
                    .hint(format!("enable it with --profile {}", profiles.join(" or "))),
                None => {
                    let available: Vec<&str> = names.iter().map(String::as_str).collect();
                    invalid(format!("service {other} not found")).hint(format!("use one of: {}", available.join(", ")))
                }
            });
        }
        graph.insert(name.clone(), dependencies.keys().cloned().collect());
    }
    let Err(cycle) = topological_order(&graph) else { return Ok(()) };
    let location = cycle.first().and_then(|name| services.get(name)).and_then(|service| service.get("depends_on"));
    let message = format!("dependency cycle between services: {}", cycle.join(" -> "));
    let problem = match location {
        Some(node) => ComposeError::at(&node.location, message),
        None => ComposeError::new(message),
    };
    Err(problem.hint("remove one of these services from `depends_on`"))
}

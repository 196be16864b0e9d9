//! Plans a project for the cluster: networks, volumes, images to build, and services in their starting order.
//!
//! Planning is pure. Its result shares no types with the admin API, only the names of fields.

mod binds;
mod builds;
mod diagnostics;
mod host_access;
mod machine;
mod memory_cost;
mod mount_error;
mod mounts;
pub mod names;
mod protection;
pub(crate) mod routes;
mod volume_options;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

pub use binds::TIME_ZONE_FILES;
pub use builds::{BUILDERS, Build, BuildLimits};
pub use machine::{Attachment, Health, Machine, Publish, RESERVED_LABELS};
pub(crate) use machine::{DIRECT_FIELDS, MachineField};
pub use protection::Protection;
pub use volume_options::{FolderStorage, Replication, SnapshotOptions, VolumeOptions};

use crate::budget::{Budget, VALUE_BYTES};
use crate::error::{ComposeError, Diagnostic, Level, Result};
use crate::files::Files;
use crate::load::Project;
pub use crate::load::order::DependencyGraph;
use crate::load::order::topological_order;
use crate::schema::Shape;
use crate::schema::project::FILE;
use crate::yaml::{Node, Value};
use names::sanitize;

/// The Docker network option that sets the MTU.
pub(crate) const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// Whether a field has its default value, so that it need not be written out.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The objects that the cluster should have for a project.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Plan {
    /// The project's name, with which all objects are labelled.
    pub project: String,
    /// Networks that its services join.
    pub networks: Vec<Network>,
    /// Volumes that its services use.
    pub volumes: Vec<Volume>,
    /// Secrets that its services use.
    pub secrets: Vec<Secret>,
    /// Images that are built before services start.
    pub builds: Vec<Build>,
    /// Services, each after its dependencies.
    pub services: Vec<Service>,
    /// The rules in `x-protect`.
    #[serde(skip_serializing_if = "is_default")]
    pub protection: Protection,
    /// Warnings and errors, in the order of the files.
    pub remarks: Vec<Diagnostic>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Network {
    /// The network's name in the cluster.
    pub name: String,
    /// Neither created nor deleted with the project: it has to exist already.
    #[serde(skip_serializing_if = "is_default")]
    pub external: bool,
    /// Subnets of the network. If empty, a free one is chosen when the network is created.
    #[serde(skip_serializing_if = "is_default")]
    pub subnets: Vec<String>,
    /// The network also has an IPv6 subnet.
    #[serde(skip_serializing_if = "is_default")]
    pub ipv6: bool,
    /// MTU in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub mtu: Option<u16>,
    /// Machines in this network cannot reach addresses outside of it.
    #[serde(skip_serializing_if = "is_default")]
    pub internal: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Volume {
    /// The volume's name in the cluster. A `#` stands for the machine number, so that each machine gets its own volume.
    pub name: String,
    /// Neither created nor deleted with the project: it has to exist already.
    #[serde(skip_serializing_if = "is_default")]
    pub external: bool,
    /// A folder of this host whose content is copied into the new volume.
    #[serde(skip_serializing_if = "is_default")]
    pub filled_from: Option<String>,
    /// The configured size and copies.
    #[serde(flatten)]
    pub wanted: VolumeOptions,
    /// The bind-mounted host folder that this volume replaces. Unlike `filled_from`, it is set even if the folder does
    /// not exist.
    #[serde(skip)]
    pub folder: Option<String>,
    /// Legacy volume names by service key. Before version 0.4, each service had its own volume for a folder.
    #[serde(skip)]
    pub formerly: BTreeMap<String, String>,
    /// The Docker volume names or folder paths that map to `name`. Paths inside the project are relative and start with
    /// `.`.
    #[serde(skip)]
    pub sources: BTreeSet<String>,
    /// The subdirectory of the volume in which `folder` is stored. Empty for the volume's root.
    #[serde(skip)]
    pub subpath: String,
    /// The `x-folder` setting of a bind mount.
    #[serde(skip)]
    pub storage: Option<FolderStorage>,
}

impl Volume {
    /// An empty volume.
    pub fn named(name: String) -> Self {
        Volume {
            name,
            external: false,
            filled_from: None,
            wanted: VolumeOptions::default(),
            folder: None,
            formerly: BTreeMap::new(),
            sources: BTreeSet::new(),
            subpath: String::new(),
            storage: None,
        }
    }

    /// Whether the volume replaces a temporary directory of the host, which is never copied.
    pub fn is_scratch(&self) -> bool {
        self.folder.as_deref().is_some_and(|folder| binds::SCRATCH_FOLDERS.contains(&folder))
    }

    /// Whether each machine of the service has its own volume.
    pub fn is_per_machine(&self) -> bool {
        self.name.contains('#')
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, derive_more::Debug)]
#[debug("Secret({}, external: {})", self.name, self.external)]
pub struct Secret {
    /// The secret's name in the cluster.
    pub name: String,
    /// Neither created nor deleted with the project: it has to exist already.
    #[serde(skip_serializing_if = "is_default")]
    pub external: bool,
    /// The secret's content, which is never printed or serialized.
    #[serde(skip)]
    pub content: Vec<u8>,
    /// Why its file or variable supplies no content. The cluster must then have the secret already.
    #[serde(skip)]
    pub missing: Option<String>,
}

/// A group of identical machines.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Service {
    /// The service's name in the compose file.
    pub key: String,
    /// The service's name in the cluster.
    pub name: String,
    /// Number of machines.
    pub replicas: u32,
    /// One machine runs on every node, regardless of `replicas`.
    #[serde(skip_serializing_if = "is_default")]
    pub every_node: bool,
    /// How machines are replaced when the service changes.
    #[serde(skip_serializing_if = "is_default")]
    pub update: UpdateConfig,
    /// Whether the service has `update_config`. Its updates then wait for health checks even without the health gate.
    #[serde(skip_serializing_if = "is_default")]
    pub heeds_health: bool,
    /// Whether a failing health check fails an update, and a failed update rolls back the project.
    #[serde(skip)]
    pub has_health_gate: bool,
    /// The CPU architecture in the `platform` key.
    #[serde(skip)]
    pub architecture: Option<String>,
    /// Whether the service runs to completion, as a migration does.
    #[serde(skip)]
    pub is_one_shot: bool,
    /// Whether the file sets the restart policy of a one-shot service.
    #[serde(skip)]
    pub has_restart_policy: bool,
    /// Dependencies, each with the condition that it has to meet before this service starts.
    #[serde(skip_serializing_if = "is_default")]
    pub after: BTreeMap<String, WaitCondition>,
    /// When the image is pulled.
    pub pull: Pull,
    /// Size and copies of anonymous volumes, such as those that the image declares.
    #[serde(skip_serializing_if = "is_default")]
    pub unnamed: VolumeOptions,
    /// The spec that all machines share.
    pub machine: Machine,
}

/// How machines are replaced when a service changes. Fields without a value have the cluster's defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct UpdateConfig {
    /// Number of machines that are replaced at a time.
    #[serde(skip_serializing_if = "is_default")]
    pub parallelism: Option<u64>,
    /// `start-first` or `stop-first`.
    #[serde(skip_serializing_if = "is_default")]
    pub order: Option<String>,
    /// `rollback`, `pause` or `continue`.
    #[serde(skip_serializing_if = "is_default")]
    pub on_failure: Option<String>,
    /// Time for which a new machine has to stay healthy before the next one is replaced.
    #[serde(skip_serializing_if = "is_default")]
    pub monitor_ms: Option<u64>,
}

/// The condition that a dependency has to meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum WaitCondition {
    /// The machines are running.
    Started,
    /// The machines are ready.
    Healthy,
    /// The machines have exited successfully.
    Completed,
}

/// When an image is pulled from its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Pull {
    /// Only if the cluster does not have it.
    Missing,
    /// Every time.
    Always,
    /// Never: the cluster has to have it already.
    Never,
}

impl Plan {
    /// Reorders services with `extra` dependencies in addition to their own. Returns false and keeps the order if that
    /// would form a cycle.
    pub fn reorder(&mut self, extra: &DependencyGraph) -> bool {
        let dependencies = |service: &Service| {
            let more = extra.get(&service.key).into_iter().flatten();
            service.after.keys().chain(more).cloned().collect::<BTreeSet<String>>()
        };
        let graph: DependencyGraph =
            self.services.iter().map(|service| (service.key.clone(), dependencies(service))).collect();
        let Ok(ordered) = topological_order(&graph) else { return false };
        self.services.sort_by_key(|service| ordered.iter().position(|key| *key == service.key));
        true
    }

    /// Diagnostics that prevent the project from starting.
    pub fn errors(&self) -> impl Iterator<Item = &Diagnostic> {
        self.remarks.iter().filter(|remark| remark.level == Level::Refused)
    }
}

/// Plans a project. Reads only the files that get embedded in the plan. For other paths it only checks whether they are
/// files or folders.
///
/// # Errors
/// Fails if two objects would have the same name in the cluster, or the plan exceeds its memory limit.
pub fn plan(disk: &dyn Files, project: &Project) -> Result<Plan> {
    plan_services(disk, project, &[])
}

/// Plans only `services` and their dependencies. Names and aliases are derived from the full project, so that deploying
/// the remaining services later does not change the ones planned here.
///
/// # Errors
/// Same as [`plan`]. Also fails on an unknown service name.
pub fn plan_services(disk: &dyn Files, full_project: &Project, services: &[String]) -> Result<Plan> {
    let mut findings = full_project.diagnostics.clone();
    let (aliases, one_shots) = (names::aliases(full_project, &mut findings), one_shot_services(full_project));
    let project = &full_project.select_services(services)?;
    let budget = &Budget::default();
    let disk = &memory_cost::MeteredFiles { disk, budget };
    for (key, service) in project.services() {
        let charged = machine::ServiceContext { disk, project, key, service }.charge(budget);
        charged.map_err(|error| error.with_location(&service.location))?;
    }
    for (key, network) in project.root.entries("networks") {
        budget.charge(network.size().values * (VALUE_BYTES + key.len()))?;
    }
    diagnostics::check_support(&Shape::Keys(FILE), &project.root, "", &mut findings);
    routes::check_passwords(&full_project.root, &mut findings);
    let built_images = builds::BuiltImages::of(full_project);
    let mut storage = mounts::StoragePlan::default();
    let (mut services, mut builds, mut graph) = (BTreeMap::new(), vec![], DependencyGraph::new());
    for (key, service) in project.services() {
        let context = machine::ServiceContext { disk, project, key, service };
        let mut machine = context.plan_machine(aliases.get(key).cloned().unwrap_or_default(), &mut findings);
        context.add_mounts(&mut machine, &mut storage, &mut findings);
        budget.check().map_err(|error| error.with_location(&service.location))?;
        if machine.restart == "always" && one_shots.contains(key) {
            machine.restart = "on-failure".to_owned();
        }
        let builder = built_images.builder_of(full_project, service);
        let builder =
            builder.map(|(key, service)| machine::ServiceContext { disk, project: full_project, key, service });
        if let Some(builder) = &builder {
            builder.charge(budget).map_err(|error| error.with_location(&service.location))?;
        }
        let source = builder.as_ref().unwrap_or(&context);
        if let Some(build) = builds::plan_build(source.project, source.key, source.service, &mut findings) {
            machine.image.clone_from(&build.image);
            builds.push(Build { service: key.clone(), ..build });
        }
        let after: BTreeMap<String, WaitCondition> = service.entries("depends_on").map(parse_dependency).collect();
        graph.insert(key.clone(), after.keys().cloned().collect());
        let planned = plan_service(&context, machine, after, &mut findings);
        // Services that share an image must agree on whether it is pulled or built.
        let pull = builder.map_or(planned.pull, |builder| pull_policy(&builder, &mut Vec::new()));
        let is_one_shot = one_shots.contains(key);
        let has_restart_policy = is_one_shot && planned.has_restart_policy;
        services.insert(key.clone(), Service { pull, is_one_shot, has_restart_policy, ..planned });
    }
    storage.check(&services, &mut findings);
    check_ports(project, &services, &mut findings);
    let ordered = topological_order(&graph).unwrap_or_else(|_| services.keys().cloned().collect());
    let services: Vec<Service> = ordered.iter().filter_map(|key| services.remove(key)).collect();
    check_unique(services.iter().map(|service| &service.name))?;
    let networks = plan_networks(project, &mut findings);
    check_unique(networks.iter().map(|network| &network.name))?;
    let protection = Protection::parse(full_project, &mut findings);
    findings.sort_by(|one, other| {
        (&one.location, &one.path, &one.message).cmp(&(&other.location, &other.path, &other.message))
    });
    findings.dedup();
    let (volumes, secrets) = storage.into_parts();
    Ok(Plan {
        project: project.name.clone(),
        networks,
        volumes,
        secrets,
        builds,
        services,
        protection,
        remarks: findings,
    })
}

fn check_unique<'a>(names: impl Iterator<Item = &'a String>) -> Result<()> {
    let mut seen = BTreeSet::new();
    for name in names {
        if !seen.insert(name) {
            let message = format!("two resources of the project map to the same name {name}");
            return Err(ComposeError::new(message).hint("rename one of them; names are normalized to a-z, 0-9 and -"));
        }
    }
    Ok(())
}

fn parse_dependency((key, node): (&String, &Node)) -> (String, WaitCondition) {
    let until = match node.text_of("condition") {
        Some("service_healthy") => WaitCondition::Healthy,
        Some("service_completed_successfully") => WaitCondition::Completed,
        _ => WaitCondition::Started,
    };
    (key.clone(), until)
}

const ONE_SHOT_KEY: &str = "x-one-shot";

/// Services that have `x-one-shot`, or that others depend on with `service_completed_successfully`. They must not be
/// restarted after a successful exit.
fn one_shot_services(project: &Project) -> BTreeSet<String> {
    let dependencies = project.services().flat_map(|(_, service)| service.entries("depends_on")).map(parse_dependency);
    let marked = project.services().filter(|(_, service)| service.get(ONE_SHOT_KEY).and_then(parse_flag) == Some(true));
    let awaited = dependencies.filter(|(_, until)| *until == WaitCondition::Completed).map(|(key, _)| key);
    awaited.chain(marked.map(|(key, _)| key.clone())).collect()
}

fn plan_service(
    context: &machine::ServiceContext<'_>,
    machine: Machine,
    after: BTreeMap<String, WaitCondition>,
    diagnostics: &mut Vec<Diagnostic>,
) -> Service {
    let (service, deploy) = (context.service, context.service.get("deploy"));
    let deploy_key = |key: &str| deploy.and_then(|deploy| deploy.get(key));
    let count = |node: Option<&Node>| {
        node.and_then(|node| match node.value {
            Value::Count(count) => u32::try_from(count).ok(),
            _ => None,
        })
    };
    for (key, node) in [("deploy.replicas", deploy_key("replicas")), ("scale", service.get("scale"))] {
        if let Some(node) = node.filter(|node| matches!(node.value, Value::Count(..0))) {
            diagnostics.push(Diagnostic::at(
                Level::Refused,
                &node.location,
                context.key_path(key),
                "expected 0 or more",
            ));
        }
    }
    let mode = deploy_key("mode").and_then(Node::text).unwrap_or_default();
    if let (Some(node), true) = (deploy_key("mode"), mode.ends_with("-job")) {
        let message = "jobs are not supported in compose files; use `smartnode service create --job`";
        diagnostics.push(Diagnostic::at(Level::Refused, &node.location, context.key_path("deploy.mode"), message));
    }
    if service.get("platform").is_some() && service.get("build").is_none() {
        context.report(diagnostics, Level::Info, "platform", "applies only if the nodes' CPU architectures differ");
    }
    Service {
        key: context.key.clone(),
        name: names::service_name(context.project, context.key),
        replicas: count(deploy_key("replicas")).or(count(service.get("scale"))).unwrap_or(1),
        architecture: service.text_of("platform").and_then(|it| it.split('/').nth(1)).map(str::to_owned),
        every_node: mode == "global",
        update: deploy_key("update_config").map(update_policy).unwrap_or_default(),
        heeds_health: deploy_key("update_config").is_some(),
        has_health_gate: extension_flag(context, "x-health-gate", diagnostics).unwrap_or(true),
        has_restart_policy: service.get("restart").or(deploy_key("restart_policy")).is_some(),
        is_one_shot: extension_flag(context, ONE_SHOT_KEY, diagnostics).unwrap_or(false),
        after,
        pull: pull_policy(context, diagnostics),
        unnamed: VolumeOptions::parse(service, &format!("services.{}", context.key), diagnostics),
        machine,
    }
}

fn parse_flag(node: &Node) -> Option<bool> {
    match (&node.value, node.text().map(str::to_ascii_lowercase).as_deref()) {
        (Value::Flag(flag), _) => Some(*flag),
        (_, Some("true" | "yes" | "on")) => Some(true),
        (_, Some("false" | "no" | "off")) => Some(false),
        _ => None,
    }
}

fn extension_flag(context: &machine::ServiceContext<'_>, key: &str, diagnostics: &mut Vec<Diagnostic>) -> Option<bool> {
    let flag = parse_flag(context.service.get(key)?);
    if flag.is_none() {
        context.report(diagnostics, Level::Refused, key, "expected true or false");
    }
    flag
}

fn pull_policy(context: &machine::ServiceContext<'_>, diagnostics: &mut Vec<Diagnostic>) -> Pull {
    match context.service.text_of("pull_policy").unwrap_or_default() {
        "" | "missing" | "if_not_present" => Pull::Missing,
        "never" => Pull::Never,
        "build" if context.service.get("build").is_some() => Pull::Never,
        // Policies such as `daily` set a maximum image age, which always pulling satisfies.
        policy if matches!(policy, "always" | "refresh" | "daily" | "weekly") || policy.starts_with("every_") => {
            Pull::Always
        }
        policy => {
            let (level, message) = match policy {
                "build" => (Level::Warning, "ignored; the service has no `build` section".to_owned()),
                _ => (
                    Level::Refused,
                    format!("invalid pull policy {policy:?}: expected always, missing, never, daily or weekly"),
                ),
            };
            context.report(diagnostics, level, "pull_policy", message);
            Pull::Missing
        }
    }
}

fn update_policy(config: &Node) -> UpdateConfig {
    // The cluster has no `delay`, so use it as a minimum for `monitor`, which also postpones the next replacement.
    let delay = machine::millis(config, "delay").filter(|delay| *delay > 0);
    UpdateConfig {
        parallelism: config.count_of("parallelism").filter(|count| *count > 0),
        order: config.text_of("order").map(str::to_owned),
        on_failure: config.text_of("failure_action").map(str::to_owned),
        monitor_ms: machine::millis(config, "monitor").max(delay),
    }
}

/// Refuses host ports that two services publish.
fn check_ports(project: &Project, services: &BTreeMap<String, Service>, diagnostics: &mut Vec<Diagnostic>) {
    let is_wildcard = |port: &Publish| port.ip.as_deref().is_none_or(|ip| matches!(ip, "0.0.0.0" | "::"));
    let mut published: Vec<(&String, &Publish)> = vec![];
    for (key, service) in services {
        for port in &service.machine.publish {
            let conflicts = |(other, other_port): &&(&String, &Publish)| {
                let is_same = other_port.ip == port.ip || is_wildcard(other_port) || is_wildcard(port);
                let is_same = is_same && (other_port.protocol == "udp") == (port.protocol == "udp");
                *other != key && other_port.host_port == port.host_port && is_same
            };
            if let Some((other, _)) = published.iter().find(conflicts) {
                let message =
                    format!("port {} is already published by service {other}; choose another port", port.host_port);
                let ComposeError { location, path, message, .. } =
                    project.error_at(&["services", key, "ports"], &port.host_port.to_string(), message);
                diagnostics.push(Diagnostic { level: Level::Refused, location, path, message });
            }
            published.push((key, port));
        }
    }
}

/// The networks that services join.
fn plan_networks(project: &Project, diagnostics: &mut Vec<Diagnostic>) -> Vec<Network> {
    let joined: BTreeSet<&String> =
        project.services().flat_map(|(_, service)| service.entries("networks")).map(|(key, _)| key).collect();
    let declared = project.root.entries("networks").filter(|(key, _)| joined.contains(key));
    declared.map(|(key, node)| plan_network(key, node, diagnostics)).collect()
}

fn plan_network(key: &str, node: &Node, diagnostics: &mut Vec<Diagnostic>) -> Network {
    let driver = node.text_of("driver").unwrap_or_default();
    if !matches!(driver, "" | "bridge" | "overlay" | "default") {
        let message = format!("network driver {driver} is not supported; machines use the built-in overlay network");
        diagnostics.push(Diagnostic::at(Level::Refused, &node.location, format!("networks.{key}.driver"), message));
    }
    let mtu = node.get("driver_opts").and_then(|options| options.text_of(MTU_OPTION));
    let subnets = node.get("ipam").map(|ipam| ipam.items("config")).unwrap_or_default();
    Network {
        name: sanitize(node.text_of("name").unwrap_or(key)),
        external: node.is_true("external"),
        subnets: subnets.iter().filter_map(|subnet| subnet.text_of("subnet")).map(str::to_owned).collect(),
        ipv6: node.is_true("enable_ipv6"),
        mtu: mtu.and_then(|mtu| mtu.parse().ok()),
        internal: node.is_true("internal"),
    }
}

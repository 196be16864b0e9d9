//! Exports the cluster's machines as a compose file. Deploying that file recreates the same machines.

use std::collections::{BTreeMap, BTreeSet};

use crate::plan::names::sanitize as plain_name;
use crate::plan::{DIRECT_FIELDS, Health, MTU_OPTION, Machine, MachineField, Network, RESERVED_LABELS};
use crate::schema::print::OrderedValue;

/// A group of identical machines that run on the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct RunningService {
    /// The name of the service in the file.
    pub name: String,
    /// Number of machines.
    pub replicas: u32,
    /// One machine runs on every node, regardless of `replicas`.
    pub every_node: bool,
    /// The spec shared by all of the service's machines.
    pub machine: Machine,
}

/// Builds a YAML mapping in insertion order. Omits null, false and empty values.
#[derive(Default)]
struct Entries(Vec<(String, OrderedValue)>);

impl Entries {
    fn add(&mut self, key: &str, value: OrderedValue) {
        let is_empty = match &value {
            OrderedValue::Null | OrderedValue::Flag(false) => true,
            OrderedValue::Text(text) => text.is_empty(),
            OrderedValue::List(list) => list.is_empty(),
            OrderedValue::Map(map) => map.is_empty(),
            _ => false,
        };
        if !is_empty {
            self.0.push((key.to_owned(), value));
        }
    }

    fn finish(self) -> OrderedValue {
        OrderedValue::Map(self.0)
    }
}

/// Creates a string value. Escapes `$` as `$$` to prevent variable interpolation.
fn text(text: impl AsRef<str>) -> OrderedValue {
    OrderedValue::Text(text.as_ref().replace('$', "$$"))
}

fn texts<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> OrderedValue {
    OrderedValue::List(texts.into_iter().map(text).collect())
}

fn pairs(map: &BTreeMap<String, String>) -> OrderedValue {
    OrderedValue::Map(map.iter().map(|(key, value)| (key.clone(), text(value))).collect())
}

fn millis(millis: Option<u64>) -> OrderedValue {
    millis.filter(|millis| *millis > 0).map_or(OrderedValue::Null, |millis| text(format!("{millis}ms")))
}

fn cores(millis: Option<u32>) -> OrderedValue {
    millis.map_or(OrderedValue::Null, |millis| text((f64::from(millis) / 1000.0).to_string()))
}

fn bytes(bytes: Option<u64>) -> OrderedValue {
    bytes.map_or(OrderedValue::Null, |bytes| text(bytes.to_string()))
}

/// Chooses a unique key for each service: its name, prefixed with its project if several services have that name.
fn service_keys(services: &[RunningService]) -> Vec<String> {
    let count = |name: &str| services.iter().filter(|running| running.name == name).count();
    let mut keys: Vec<String> = vec![];
    for RunningService { name, machine, .. } in services {
        let project = machine.labels.get("project").filter(|_| count(name) > 1);
        let key = project.map_or_else(|| name.clone(), |project| plain_name(&format!("{project}-{name}")));
        // The key may still collide with another service's name, or between two services without a project.
        let is_free = |key: &String| !keys.contains(key) && (key == name || count(key) == 0);
        let numbered = (2..).map(|number| format!("{key}-{number}"));
        let free = std::iter::once(key.clone()).chain(numbered).find(is_free);
        keys.extend(free);
    }
    keys
}

/// Writes these services as a compose file. `existing` lists the cluster's networks.
pub fn export(project: &str, services: &[RunningService], existing: &[Network]) -> OrderedValue {
    // Maps each network to whether any machine has a static address in it.
    let mut networks = BTreeMap::<String, bool>::new();
    let (mut volumes, mut secrets, mut configs) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    let mut all = Entries::default();
    for (key, running) in service_keys(services).iter().zip(services) {
        let machine = &running.machine;
        for attachment in &machine.networks {
            *networks.entry(attachment.network.clone()).or_default() |= !attachment.addresses.is_empty();
        }
        let named = machine.volumes.iter().filter(|mount| anonymous_path(mount).is_none());
        volumes.extend(named.filter_map(|mount| mount.split(':').next()).map(str::to_owned));
        secrets.extend(machine.secrets.values().map(|reference| secret_name(reference).to_owned()));
        let mut mounted_configs = vec![];
        for (number, (path, content)) in machine.files.iter().enumerate() {
            let name = format!("{key}-{}", number + 1);
            mounted_configs.push(export_file_mount(&name, path));
            configs.insert(name, content.clone());
        }
        all.add(key, export_service(key, running, OrderedValue::List(mounted_configs)));
    }
    let named = |names: BTreeSet<String>| {
        let name = |name: String| (name.clone(), OrderedValue::Map(vec![("name".to_owned(), text(&name))]));
        OrderedValue::Map(names.into_iter().map(name).collect())
    };
    let content =
        |(name, content): (String, String)| (name, OrderedValue::Map(vec![("content".to_owned(), text(content))]));
    let mut file = Entries::default();
    file.add("name", text(project));
    file.add("services", all.finish());
    let each = |(name, has_static_ip): (String, bool)| {
        let entries = export_network(&name, existing.iter().find(|network| network.name == name), has_static_ip);
        (name, entries)
    };
    file.add("networks", OrderedValue::Map(networks.into_iter().map(each).collect()));
    file.add("volumes", named(volumes));
    file.add("configs", OrderedValue::Map(configs.into_iter().map(content).collect()));
    // Secrets are exported as external: their content stays in the cluster.
    let external = |name: String| {
        let entries = vec![("name".to_owned(), text(&name)), ("external".to_owned(), OrderedValue::Flag(true))];
        (name, OrderedValue::Map(entries))
    };
    file.add("secrets", OrderedValue::Map(secrets.into_iter().map(external).collect()));
    file.finish()
}

/// Exports a network. Subnets are included only if a machine has a static address in them.
fn export_network(name: &str, existing: Option<&Network>, has_static_ip: bool) -> OrderedValue {
    let mut entries = Entries::default();
    entries.add("name", text(name));
    if let Some(existing) = existing {
        let one = |(key, value): (&str, OrderedValue)| OrderedValue::Map(vec![(key.to_owned(), value)]);
        entries.add("internal", OrderedValue::Flag(existing.internal));
        entries.add("enable_ipv6", OrderedValue::Flag(existing.ipv6));
        if has_static_ip {
            let subnets = existing.subnets.iter().map(|subnet| one(("subnet", text(subnet)))).collect();
            entries.add("ipam", one(("config", OrderedValue::List(subnets))));
        }
        if let Some(mtu) = existing.mtu {
            entries.add("driver_opts", one((MTU_OPTION, text(mtu.to_string()))));
        }
    }
    entries.finish()
}

/// Extracts the name from a secret reference, `NAME` or `NAME@VERSION`.
fn secret_name(reference: &str) -> &str {
    reference.split('@').next().unwrap_or(reference)
}

/// Builds an entry for a service's `configs` or `secrets`. `path` may include mount options, as `PATH:OPTIONS`.
fn export_file_mount(name: &str, path: &str) -> OrderedValue {
    let (path, options) = path.split_once(':').unwrap_or((path, ""));
    let mut entries = Entries::default();
    entries.add("source", text(name));
    entries.add("target", text(path));
    for option in options.split(',') {
        if let Some((key, value)) = option.split_once('=') {
            entries.add(key, text(value));
        }
    }
    entries.finish()
}

/// If `mount` uses a per-replica volume (`#` in its name), returns the mount path. Compose expresses such a volume as
/// an anonymous volume.
fn anonymous_path(mount: &str) -> Option<&str> {
    let (name, rest) = mount.split_once(':')?;
    name.contains('#').then(|| rest.split(':').next().unwrap_or(rest))
}

/// An entry of a service's `volumes`. A subpath needs the long syntax.
fn export_volume(mount: &str) -> OrderedValue {
    let Some((base, subpath)) = mount.split_once(":subpath=") else {
        return text(anonymous_path(mount).unwrap_or(mount));
    };
    let (mut parts, mut entries) = (base.split(':'), Entries::default());
    entries.add("type", text("volume"));
    entries.add("source", text(parts.next().filter(|name| !name.contains('#')).unwrap_or_default()));
    entries.add("target", text(parts.next().unwrap_or_default()));
    entries.add("read_only", OrderedValue::Flag(parts.next() == Some("ro")));
    entries.add("volume", OrderedValue::Map(vec![("subpath".to_owned(), text(subpath))]));
    entries.finish()
}

fn export_service(key: &str, running: &RunningService, configs: OrderedValue) -> OrderedValue {
    let machine = &running.machine;
    let mut entries = Entries::default();
    entries.add("configs", configs);
    entries.add("deploy", export_deploy(running));
    entries.add("devices", texts(&machine.devices));
    if let Some(entrypoint) = &machine.entrypoint {
        entries.0.push(("entrypoint".to_owned(), texts(entrypoint)));
    }
    entries.add("extra_hosts", texts(&machine.hosts));
    entries.add("healthcheck", export_healthcheck(&machine.health));
    entries.add("init", OrderedValue::Flag(machine.init == "reaper"));
    let labels = machine.labels.iter().filter(|(key, _)| !RESERVED_LABELS.contains(&key.as_str()));
    entries.add("labels", pairs(&labels.map(|(key, value)| (key.clone(), value.clone())).collect()));
    match machine.networks.is_empty() {
        true => entries.add("network_mode", text("none")),
        false => entries.add("networks", export_attachments(key, machine)),
    }
    entries.add("ports", texts(machine.publish.iter().map(ToString::to_string)));
    entries.add("restart", text(if machine.restart == "never" { "no" } else { machine.restart.as_str() }));
    entries.add(
        "secrets",
        OrderedValue::List(
            machine.secrets.iter().map(|(path, reference)| export_file_mount(secret_name(reference), path)).collect(),
        ),
    );
    entries.add("security_opt", texts(machine.no_new_privileges.then_some("no-new-privileges:true")));
    entries.add("tmpfs", texts(&machine.tmpfs));
    entries.add("ulimits", export_ulimits(&machine.ulimits));
    let mounts = machine.volumes.iter().map(|mount| export_volume(mount)).chain(machine.folders.iter().map(text));
    entries.add("volumes", OrderedValue::List(mounts.collect()));
    if !machine.health.report_only && machine.health.test.first().is_some_and(|kind| kind != "NONE") {
        entries.add("x-autoheal", OrderedValue::Flag(true));
    }
    entries.add("x-domains", texts(&machine.domains));
    add_direct_fields(&mut entries, machine.clone());
    if !machine.unset_env.is_empty() {
        let set = machine.env.iter().map(|(name, value)| (name.clone(), text(value)));
        let unset = machine.unset_env.iter().map(|name| (name.clone(), OrderedValue::Null));
        entries.0.retain(|(key, _)| key != "environment");
        entries.add("environment", OrderedValue::Map(set.chain(unset).collect()));
    }
    entries.0.sort_by(|(one, _), (other, _)| one.cmp(other));
    entries.finish()
}

/// Adds the keys of [`DIRECT_FIELDS`], each of which maps to one machine field.
fn add_direct_fields(entries: &mut Entries, mut machine: Machine) {
    for (key, field) in DIRECT_FIELDS {
        let value = match field {
            MachineField::Flag(field) => OrderedValue::Flag(*field(&mut machine)),
            MachineField::Text(field) => text(field(&mut machine)),
            MachineField::Texts(field) => texts(field(&mut machine).iter()),
            MachineField::Pairs(field) => pairs(field(&mut machine)),
            MachineField::Bytes(field) => bytes(*field(&mut machine)),
            MachineField::Duration(field) => millis(*field(&mut machine)),
        };
        entries.add(key, value);
    }
}

fn export_deploy(running: &RunningService) -> OrderedValue {
    let machine = &running.machine;
    let (mut limits, mut reservations) = (Entries::default(), Entries::default());
    limits.add("cpus", cores(machine.burst_cpu_millis));
    limits.add("memory", bytes(machine.burst_memory_bytes));
    limits.add("pids", machine.pids_max.map_or(OrderedValue::Null, |pids| OrderedValue::Count(pids as i64)));
    reservations.add("cpus", cores(machine.cpu_millis));
    reservations.add("memory", bytes(machine.memory_bytes));
    let (mut resources, mut placement, mut deploy) = (Entries::default(), Entries::default(), Entries::default());
    resources.add("limits", limits.finish());
    resources.add("reservations", reservations.finish());
    let pin = machine.node.iter().map(|node| format!("node.hostname=={node}"));
    placement.add("constraints", texts(pin.chain(machine.constraints.iter().cloned())));
    placement.add("x-prefer", texts(&machine.preferences));
    match running.every_node {
        true => deploy.add("mode", text("global")),
        false => deploy.add("replicas", OrderedValue::Count(running.replicas.into())),
    }
    deploy.add("resources", resources.finish());
    deploy.add("placement", placement.finish());
    deploy.finish()
}

fn export_healthcheck(health: &Health) -> OrderedValue {
    let mut entries = Entries::default();
    entries.add("test", texts(&health.test));
    entries.add("timeout", millis(Some(health.timeout_ms)));
    entries.add("interval", millis(Some(health.interval_ms)));
    if health.retries > 0 {
        entries.add("retries", OrderedValue::Count(health.retries as i64));
    }
    entries.add("start_period", millis(Some(health.start_period_ms)));
    entries.finish()
}

fn export_attachments(key: &str, machine: &Machine) -> OrderedValue {
    let aliases = machine.labels.get("aliases").map(String::as_str).unwrap_or_default();
    let aliases: Vec<&str> = aliases.split(',').filter(|alias| !alias.is_empty() && *alias != key).collect();
    let count = machine.networks.len() as i64;
    let each = |(at, attachment): (usize, &crate::plan::Attachment)| {
        let mut entries = Entries::default();
        entries.add("aliases", texts(&aliases));
        for address in &attachment.addresses {
            entries.add(if address.contains(':') { "ipv6_address" } else { "ipv4_address" }, text(address));
        }
        // A machine's egress uses its first network. Compose files express that with the highest priority.
        if count > 1 {
            entries.add("priority", OrderedValue::Count(count - at as i64));
        }
        (attachment.network.clone(), entries.finish())
    };
    OrderedValue::Map(machine.networks.iter().enumerate().map(each).collect())
}

fn export_ulimits(limits: &[String]) -> OrderedValue {
    let number = |text: &str| text.parse().map_or(OrderedValue::Count(-1), OrderedValue::Count);
    let each = |limit: &String| {
        let (name, range) = limit.split_once('=')?;
        let (soft, hard) = range.split_once(':').unwrap_or((range, range));
        let both = [("soft", soft), ("hard", hard)].map(|(key, value)| (key.to_owned(), number(value)));
        Some((name.to_owned(), OrderedValue::Map(both.into())))
    };
    OrderedValue::Map(limits.iter().filter_map(each).collect())
}

//! Converts the keys of a service into the fields of a machine's spec.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::names::sanitize;
use super::{host_access, is_default, routes};
use crate::error::{Diagnostic, Level};
use crate::files::Files;
use crate::load::Project;
use crate::schema::short::PORTS_MAX;
use crate::schema::values;
use crate::yaml::{Node, Value};

/// CPU that the cluster reserves for a machine by default. A service with a lower limit reserves only that limit.
const DEFAULT_CPU_MILLIS: u32 = 100;
/// Memory that the cluster reserves for a machine by default. A service with a lower limit reserves only that limit.
const DEFAULT_MEMORY_BYTES: u64 = 64 << 20;
/// Longest host name, which is the kernel's limit.
const HOST_NAME_BYTES_MAX: usize = 64;
/// Labels that the plan sets itself.
pub const RESERVED_LABELS: [&str; 4] = ["project", "service", "aliases", "compose"];
/// Maximum label count, key length and value length.
const LABELS_MAX: (usize, usize, usize) = (32 - RESERVED_LABELS.len(), 63, 255);

/// The spec of a machine. Fields have the names of the admin API.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the fields are documented in the admin API")]
pub struct Machine {
    pub image: String,
    #[serde(skip_serializing_if = "is_default")]
    pub entrypoint: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub env: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub unset_env: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: String,
    #[serde(skip_serializing_if = "is_default")]
    pub workdir: String,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    #[serde(skip_serializing_if = "is_default")]
    pub tty: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub stdin: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub init: String,
    pub restart: String,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_timeout_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub health: Health,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_millis: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub burst_cpu_millis: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub burst_memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub pids_max: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub node: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub constraints: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub preferences: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub networks: Vec<Attachment>,
    #[serde(skip_serializing_if = "is_default")]
    pub publish: Vec<Publish>,
    #[serde(skip_serializing_if = "is_default")]
    pub domains: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub volumes: Vec<String>,
    /// Read-only directories. Only the cluster can tell which ones need no volume, so planning leaves this empty.
    #[serde(skip_serializing_if = "is_default")]
    pub folders: Vec<String>,
    /// Inline files, as a map from `PATH[:OPTIONS]` in the machine to content.
    #[serde(skip_serializing_if = "is_default")]
    pub files: BTreeMap<String, String>,
    /// Names of secrets by their paths in the machine.
    #[serde(skip_serializing_if = "is_default")]
    pub secrets: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub shm_bytes: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cap_add: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cap_drop: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub no_new_privileges: bool,
    pub labels: BTreeMap<String, String>,
}

/// A machine's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The network's name in the cluster.
    pub network: String,
    /// Fixed addresses of the machine in this network.
    #[serde(default, skip_serializing_if = "is_default")]
    pub addresses: Vec<String>,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// Host address to listen on. Without one, the port is published on all of them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ip: Option<String>,
    /// Port on every node.
    pub host_port: u16,
    pub machine_port: u16,
    /// `udp`, or `proxy` for TCP with the PROXY protocol. Empty for plain TCP.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: String,
    /// Always forward through the node's proxy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_dnat: bool,
}

impl fmt::Display for Publish {
    /// Writes the port as compose files do: `8080:80`, `[::1]:53:53/udp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.ip {
            Some(ip) if ip.contains(':') => write!(f, "[{ip}]:")?,
            Some(ip) => write!(f, "{ip}:")?,
            None => {}
        }
        let slash = if self.protocol.is_empty() { "" } else { "/" };
        write!(f, "{}:{}{slash}{}", self.host_port, self.machine_port, self.protocol)?;
        match self.no_dnat {
            true if self.protocol.is_empty() => f.write_str("/no-dnat"),
            true => f.write_str(",no-dnat"),
            false => Ok(()),
        }
    }
}

/// How a machine's health is checked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the fields are documented in the admin API")]
pub struct Health {
    #[serde(skip_serializing_if = "is_default")]
    pub test: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub interval_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub start_period_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub retries: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub report_only: bool,
}

/// Accessor for a machine field that is copied directly from one compose service key.
pub(crate) enum MachineField {
    Flag(fn(&mut Machine) -> &mut bool),
    Text(fn(&mut Machine) -> &mut String),
    Texts(fn(&mut Machine) -> &mut Vec<String>),
    /// A string map.
    Pairs(fn(&mut Machine) -> &mut BTreeMap<String, String>),
    /// A size in bytes.
    Bytes(fn(&mut Machine) -> &mut Option<u64>),
    /// A duration in milliseconds.
    Duration(fn(&mut Machine) -> &mut Option<u64>),
}

/// Compose service keys that map one-to-one to a machine field. Used by both planning and export.
pub(crate) const DIRECT_FIELDS: &[(&str, MachineField)] = &[
    ("cap_add", MachineField::Texts(|machine| &mut machine.cap_add)),
    ("cap_drop", MachineField::Texts(|machine| &mut machine.cap_drop)),
    ("command", MachineField::Texts(|machine| &mut machine.command)),
    ("environment", MachineField::Pairs(|machine| &mut machine.env)),
    ("hostname", MachineField::Text(|machine| &mut machine.hostname)),
    ("image", MachineField::Text(|machine| &mut machine.image)),
    ("read_only", MachineField::Flag(|machine| &mut machine.read_only)),
    ("shm_size", MachineField::Bytes(|machine| &mut machine.shm_bytes)),
    ("stdin_open", MachineField::Flag(|machine| &mut machine.stdin)),
    ("stop_grace_period", MachineField::Duration(|machine| &mut machine.stop_timeout_ms)),
    ("stop_signal", MachineField::Text(|machine| &mut machine.stop_signal)),
    ("sysctls", MachineField::Pairs(|machine| &mut machine.sysctls)),
    ("tty", MachineField::Flag(|machine| &mut machine.tty)),
    ("user", MachineField::Text(|machine| &mut machine.user)),
    ("working_dir", MachineField::Text(|machine| &mut machine.workdir)),
];

impl MachineField {
    fn copy_from_service(&self, machine: &mut Machine, service: &Node, key: &str) {
        match self {
            MachineField::Flag(field) => *field(machine) = service.is_true(key),
            MachineField::Text(field) => *field(machine) = service.text_of(key).unwrap_or_default().to_owned(),
            MachineField::Texts(field) => *field(machine) = service.texts_of(key),
            MachineField::Pairs(field) => {
                let pairs =
                    service.entries(key).filter_map(|(name, node)| Some((name.clone(), node.text()?.to_owned())));
                *field(machine) = pairs.collect();
            }
            MachineField::Bytes(field) => *field(machine) = bytes(service, key),
            MachineField::Duration(field) => *field(machine) = millis(service, key),
        }
    }
}

/// Reads the duration at `key`, in milliseconds.
pub(crate) fn millis(node: &Node, key: &str) -> Option<u64> {
    let span = node.text_of(key).and_then(values::parse_duration)?;
    u64::try_from(span.as_millis()).ok()
}

/// Reads the size at `key`, in bytes. Returns `None` for 0 and -1, which mean unlimited.
fn bytes(node: &Node, key: &str) -> Option<u64> {
    node.count_of(key).filter(|bytes| *bytes > 0)
}

/// Reads the core count at `key`, in millicores.
fn cores(node: &Node, key: &str) -> Option<u32> {
    match node.get(key)?.value {
        Value::Number(cores) if cores > 0.0 => Some((cores * 1000.0).round().clamp(1.0, 1_024_000.0) as u32),
        _ => None,
    }
}

/// A service that is being planned, with its project and files.
#[derive(Clone, Copy)]
pub(crate) struct ServiceContext<'a> {
    /// Access to the files that the service names.
    pub disk: &'a dyn Files,
    pub project: &'a Project,
    /// The service's name in the compose file.
    pub key: &'a String,
    /// The service's definition in the compose file.
    pub service: &'a Node,
}

impl ServiceContext<'_> {
    /// The full path of one of the service's keys, for diagnostics.
    pub(crate) fn key_path(&self, key: &str) -> String {
        format!("services.{}.{key}", self.key)
    }

    /// Adds a diagnostic about a key.
    pub(crate) fn report(
        &self,
        diagnostics: &mut Vec<Diagnostic>,
        level: Level,
        key: &str,
        message: impl Into<String>,
    ) {
        let location = self.service.get(key).map_or(&self.service.location, |node| &node.location);
        diagnostics.push(Diagnostic::at(level, location, self.key_path(key), message));
    }

    /// Builds the machine spec. The caller adds the mounts and, if the service has a `build` section, the image name.
    pub(crate) fn plan_machine(&self, aliases: BTreeSet<String>, diagnostics: &mut Vec<Diagnostic>) -> Machine {
        let service = self.service;
        let mut machine = Machine {
            entrypoint: service.get("entrypoint").map(|_| service.texts_of("entrypoint")),
            init: if service.is_true("init") { "reaper".to_owned() } else { String::new() },
            restart: self.restart_policy(diagnostics),
            health: self.health_check(),
            networks: self.networks(),
            publish: self.published_ports(diagnostics),
            domains: routes::read(service, &self.key_path("x-domains"), diagnostics),
            hosts: self.extra_hosts(diagnostics),
            ulimits: self.ulimits(),
            devices: service.items("devices").iter().filter_map(device_entry).collect(),
            labels: self.labels(aliases, diagnostics),
            ..Machine::default()
        };
        for (key, field) in DIRECT_FIELDS {
            field.copy_from_service(&mut machine, service, key);
        }
        let unset = service.entries("environment").filter(|(_, node)| node.value == Value::Null);
        machine.unset_env = unset.map(|(name, _)| name.clone()).collect();
        self.set_hostname(&mut machine, diagnostics);
        self.set_resources(&mut machine);
        self.apply_isolation(&mut machine, diagnostics);
        self.apply_placement(&mut machine, diagnostics);
        machine
    }

    /// Appends `domainname` to the host name, since machines have no separate domain name.
    fn set_hostname(&self, machine: &mut Machine, diagnostics: &mut Vec<Diagnostic>) {
        if let Some(domain) = self.service.text_of("domainname") {
            let host = if machine.hostname.is_empty() { self.key } else { &machine.hostname };
            machine.hostname = format!("{host}.{domain}");
        }
        if machine.hostname.len() > HOST_NAME_BYTES_MAX {
            let message = format!("hostname {} exceeds the limit of {HOST_NAME_BYTES_MAX} bytes", machine.hostname);
            self.report(diagnostics, Level::Refused, "hostname", message);
        }
    }

    fn restart_policy(&self, diagnostics: &mut Vec<Diagnostic>) -> String {
        let configured = self.service.text_of("restart").unwrap_or_default();
        if !matches!(configured.split(':').next(), Some("" | "no" | "always" | "unless-stopped" | "on-failure")) {
            let message =
                format!("invalid restart policy {configured:?}: expected no, always, on-failure or unless-stopped");
            self.report(diagnostics, Level::Refused, "restart", message);
        }
        if configured.starts_with("on-failure:") {
            let message = "the retry limit is ignored; failed processes are restarted with increasing delays";
            self.report(diagnostics, Level::Warning, "restart", message);
        }
        let policy = self.service.get("deploy").and_then(|deploy| deploy.get("restart_policy"));
        let condition = policy.and_then(|policy| policy.text_of("condition"));
        let restart = match (configured, condition) {
            (_, Some("none")) | ("no", None) => "never",
            (_, Some("on-failure")) => "on-failure",
            (restart, None) if restart.starts_with("on-failure") => "on-failure",
            (_, Some(_)) | ("always" | "unless-stopped", None) => "always",
            // The default differs from Docker, which never restarts a container that has no restart policy.
            _ => "on-failure",
        };
        restart.to_owned()
    }

    fn health_check(&self) -> Health {
        // Restarting unhealthy machines is opt-in, because existing health checks are written for Docker, which only
        // reports failures.
        let report_only = !self.service.is_true("x-autoheal") && self.service.text_of("x-autoheal") != Some("true");
        let Some(check) = self.service.get("healthcheck") else {
            return Health { report_only, ..Health::default() };
        };
        if check.is_true("disable") {
            return Health { test: vec!["NONE".to_owned()], ..Health::default() };
        }
        Health {
            test: check.texts_of("test"),
            interval_ms: millis(check, "interval").unwrap_or_default(),
            timeout_ms: millis(check, "timeout").unwrap_or_default(),
            start_period_ms: millis(check, "start_period").unwrap_or_default(),
            retries: check.count_of("retries").unwrap_or_default(),
            report_only,
        }
    }

    /// The networks to join, highest priority first, since a machine's egress uses its first network.
    fn networks(&self) -> Vec<Attachment> {
        let number = |node: &Node, key: &str| match node.get(key).map(|node| &node.value) {
            Some(Value::Count(number)) => *number,
            _ => 0,
        };
        let mut joined: Vec<(&String, &Node)> = self.service.entries("networks").collect();
        joined.sort_by_key(|(_, node)| std::cmp::Reverse((number(node, "gw_priority"), number(node, "priority"))));
        let each = |(key, node): (&String, &Node)| {
            let declared = self.project.root.get("networks").and_then(|networks| networks.get(key));
            let addresses = ["ipv4_address", "ipv6_address"].iter().filter_map(|key| node.text_of(key));
            Attachment {
                network: sanitize(declared.and_then(|network| network.text_of("name")).unwrap_or(key)),
                addresses: addresses.map(str::to_owned).collect(),
            }
        };
        joined.into_iter().map(each).collect()
    }

    fn published_ports(&self, diagnostics: &mut Vec<Diagnostic>) -> Vec<Publish> {
        let mut published = vec![];
        for port in self.service.items("ports") {
            let mut report = |level, message: String| {
                diagnostics.push(Diagnostic::at(level, &port.location, self.key_path("ports"), message));
            };
            let target = port.count_of("target").and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
            let Some(machine_port) = target else {
                report(Level::Refused, "invalid target port: expected 1-65535".to_owned());
                continue;
            };
            let Some(host_ports) = port.text_of("published") else {
                report(
                    Level::Info,
                    format!("port {machine_port} has no host port and is reachable only from the service's networks"),
                );
                continue;
            };
            let protocol = match port.text_of("protocol") {
                None | Some("tcp") => String::new(),
                Some(named @ ("udp" | "proxy")) => named.to_owned(),
                Some(other) => {
                    let why = "is reachable only from the service's networks; only TCP and UDP can be published";
                    report(Level::Warning, format!("port {machine_port}/{other} {why}"));
                    continue;
                }
            };
            let first =
                host_ports.split('-').next().and_then(|first| first.parse::<u16>().ok()).filter(|port| *port > 0);
            match first {
                Some(host_port) => {
                    let ip = port.text_of("host_ip").map(str::to_owned);
                    let no_dnat = port.get("x-dnat").is_some_and(|flag| flag.value == Value::Flag(false));
                    published.push(Publish { ip, host_port, machine_port, protocol, no_dnat });
                }
                None => report(Level::Refused, format!("invalid port {host_ports:?}: expected 1-65535")),
            }
        }
        if published.len() > PORTS_MAX {
            let message = format!("{} published ports exceed the limit of {PORTS_MAX}", published.len());
            self.report(diagnostics, Level::Refused, "ports", message);
        }
        published
    }

    fn extra_hosts(&self, diagnostics: &mut Vec<Diagnostic>) -> Vec<String> {
        let (supported, host_gateways): (Vec<String>, Vec<String>) =
            self.service.texts_of("extra_hosts").into_iter().partition(|entry| !entry.ends_with("=host-gateway"));
        if !host_gateways.is_empty() {
            let message =
                "host-gateway is ignored because machines cannot reach their host; run the dependency as a service";
            self.report(diagnostics, Level::Warning, "extra_hosts", message);
        }
        supported
    }

    fn ulimits(&self) -> Vec<String> {
        let number = |value: &Value| match value {
            Value::Count(count) => count.to_string(),
            _ => "-1".to_owned(),
        };
        let each = |(name, node): (&String, &Node)| match (node.get("soft"), node.get("hard")) {
            (Some(soft), Some(hard)) => format!("{name}={}:{}", number(&soft.value), number(&hard.value)),
            _ => format!("{name}={}", number(&node.value)),
        };
        self.service.entries("ulimits").map(each).collect()
    }

    /// Sets the resources that are reserved for the machine, and its limits.
    fn set_resources(&self, machine: &mut Machine) {
        let service = self.service;
        let resources = service.get("deploy").and_then(|deploy| deploy.get("resources"));
        let limits = resources.and_then(|resources| resources.get("limits")).unwrap_or(service);
        let reservations = resources.and_then(|resources| resources.get("reservations")).unwrap_or(service);
        let quota = service.count_of("cpu_quota").zip(service.count_of("cpu_period").or(Some(100_000)));
        let quota = quota.filter(|(quota, period)| *quota > 0 && *period > 0);
        let quota = quota.and_then(|(quota, period)| u32::try_from(quota.saturating_mul(1000) / period).ok());
        machine.burst_cpu_millis = cores(limits, "cpus").or(cores(service, "cpus")).or(quota);
        machine.burst_memory_bytes = bytes(limits, "memory").or(bytes(service, "mem_limit"));
        machine.pids_max = bytes(limits, "pids").or(bytes(service, "pids_limit"));
        let reserved = resources
            .and_then(|resources| resources.get("reservations"))
            .and_then(|reservations| cores(reservations, "cpus"));
        // The default reservation may not exceed the limit.
        let default = machine.burst_cpu_millis.filter(|limit| *limit < DEFAULT_CPU_MILLIS);
        machine.cpu_millis = reserved.or(default);
        let default = machine.burst_memory_bytes.filter(|limit| *limit < DEFAULT_MEMORY_BYTES);
        machine.memory_bytes = bytes(reservations, "memory").or(bytes(service, "mem_reservation")).or(default);
    }

    /// Applies security and namespace options, and rejects those that would break a machine's isolation.
    fn apply_isolation(&self, machine: &mut Machine, diagnostics: &mut Vec<Diagnostic>) {
        let service = self.service;
        if service.is_true("privileged") {
            let message = "privileged mode is not supported; use `cap_add` and `devices`";
            self.report(diagnostics, Level::Refused, "privileged", message);
        }
        for option in service.texts_of("security_opt") {
            match option.replace('=', ":").as_str() {
                "no-new-privileges" | "no-new-privileges:true" => machine.no_new_privileges = true,
                "no-new-privileges:false" => {}
                _ => self.report(
                    diagnostics,
                    Level::Warning,
                    "security_opt",
                    format!("{option} is ignored; all machines use the same security profile"),
                ),
            }
        }
        let driver = service.get("logging").and_then(|logging| logging.text_of("driver")).unwrap_or("local");
        if !matches!(driver, "json-file" | "local" | "journald" | "none") {
            let message = format!(
                "logging driver {driver} is ignored; use `smartnode logs` to read the logs stored on the nodes"
            );
            self.report(diagnostics, Level::Warning, "logging", message);
        }
        for key in ["ipc", "pid", "cgroup"] {
            let mode = service.text_of(key).unwrap_or_default();
            if mode == "host" || mode.contains(':') {
                let message = format!("{mode} is not supported; each machine has its own namespaces");
                self.report(diagnostics, Level::Refused, key, message);
            }
        }
        match service.text_of("network_mode") {
            Some("none") => machine.networks.clear(),
            Some("bridge" | "default") | None => {}
            Some(mode) => {
                self.report(diagnostics, Level::Refused, "network_mode", host_access::network_mode_error(mode))
            }
        }
        let is_namespaced = |name: &&String| {
            ["net.", "fs.mqueue.", "kernel.shm", "kernel.msg"].iter().any(|start| name.starts_with(start))
                || *name == "kernel.sem"
        };
        if let Some(name) = machine.sysctls.keys().find(|name| !is_namespaced(name)) {
            let message = format!("sysctl {name} is not namespaced; set it on the nodes");
            self.report(diagnostics, Level::Refused, "sysctls", message);
        }
    }

    /// Pins the machine to the node named by a `node.hostname` or `node.id` constraint, and copies zone and label
    /// constraints, whose values the cluster validates.
    fn apply_placement(&self, machine: &mut Machine, diagnostics: &mut Vec<Diagnostic>) {
        let placement = self.service.get("deploy").and_then(|deploy| deploy.get("placement"));
        machine.preferences = placement.map(|placement| placement.texts_of("x-prefer")).unwrap_or_default();
        machine.preferences.extend(placement.and_then(|placement| placement.text_of("x-prefer")).map(str::to_owned));
        machine.preferences.dedup();
        for constraint in placement.map(|placement| placement.texts_of("constraints")).unwrap_or_default() {
            let parts: Vec<&str> = constraint.split("==").map(str::trim).collect();
            let subject = constraint.split_once(['=', '!']).map_or("", |(subject, _)| subject.trim());
            let subject = subject.strip_prefix("node.").unwrap_or(subject);
            match parts[..] {
                ["node.hostname" | "node.id", node] => machine.node = Some(node.to_owned()),
                ["node.platform.os", "linux"] => {}
                _ if matches!(subject, "zone" | "arch" | "platform.arch") || subject.starts_with("labels.") => {
                    machine.constraints.push(constraint.clone())
                }
                _ => {
                    let expected = "node.hostname == NAME, node.zone == ZONE or node.labels.KEY == VALUE";
                    let message = format!("unsupported constraint {constraint:?}: expected {expected}");
                    self.report(diagnostics, Level::Refused, "deploy", message);
                }
            }
        }
    }

    fn labels(&self, aliases: BTreeSet<String>, diagnostics: &mut Vec<Diagnostic>) -> BTreeMap<String, String> {
        let (count_max, key_max, value_max) = LABELS_MAX;
        let deploy = self.service.get("deploy").into_iter().flat_map(|deploy| deploy.entries("labels"));
        let mut labels = BTreeMap::new();
        for (key, node) in self.service.entries("labels").chain(deploy) {
            let value = node.text().unwrap_or_default();
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
            let is_key = !key.is_empty() && key.len() <= key_max && key.bytes().all(is_allowed);
            let is_value = value.len() <= value_max && !value.chars().any(char::is_control);
            if labels.len() < count_max && is_key && is_value && !RESERVED_LABELS.contains(&key.as_str()) {
                labels.insert(key.clone(), value.to_owned());
            } else {
                let message = format!(
                    "label {key} is ignored (limits: {count_max} labels, {key_max}-byte keys without special \
                     characters, {value_max}-byte values; reserved keys: {})",
                    RESERVED_LABELS.join(", ")
                );
                diagnostics.push(Diagnostic::at(Level::Warning, &node.location, self.key_path("labels"), message));
            }
        }
        labels.insert("project".into(), self.project.name.clone());
        labels.insert("aliases".into(), aliases.into_iter().collect::<Vec<_>>().join(","));
        labels
    }
}

fn device_entry(node: &Node) -> Option<String> {
    let text = |key: &str| node.text_of(key);
    let (source, target) = (text("source")?, text("target").or(text("source"))?);
    Some(format!("{source}:{target}:{}", text("permissions").unwrap_or("rwm")))
}

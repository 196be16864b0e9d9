//! Extension fields of a machine spec, and their validation.
//!
//! Fields with default values are omitted, and older versions preserve unknown fields (see [`crate::extension`]). The
//! ledger accepts a field only when every node supports it (`FEATURE_LEVEL`).

mod constraint;
mod domain;
mod health;
mod history;
mod host_name;
mod image;
mod inline_file;
mod kv_link;
mod route;
mod secret;
mod syntax;

use std::collections::BTreeMap;
use std::time::Duration;

use super::check::Invalid;
use super::check::rule::{ENTRY_BYTES_MAX, LIST_MAX, check_arguments, check_at_most, check_list, invalid};
use super::guest::{GuestNic, MachineKind};
use super::{Name, Publish};
use crate::ids::Digest;
use crate::limits::{COMMAND_ARGS_MAX, COMMAND_BYTES_MAX, ENV_BYTES_MAX, ENV_MAX, OPTIONS_BYTES_MAX, PATH_BYTES_MAX};
use crate::reason;

pub use constraint::{Constraint, check_constraints};
pub use domain::Domain;
pub use health::*;
pub use history::{AbandonedDisk, LeaseWaiver, MachineHistory, PastMove};
pub use host_name::{host_matches, is_exact_host, is_wildcard, parse_host, unicode_host, wildcard_of};
pub use image::ImageConfig;
pub use inline_file::InlineFile;
use inline_file::exceeds_level_3_limit;
pub use kv_link::{KV_BINDING_BYTES_MAX, KV_LINKS_MAX, KvLink};
pub use route::{
    AuthUrl, BackendProtocol, BackendVerify, BasicUser, KeepAlive, Redirect, RequestRate, RouteOptions, RouteSource,
    has_path_prefix, hide_route_secrets, normalize_route,
};
pub use secret::{SECRET_BYTES_MAX, SecretRef, default_secret_mount};
pub use syntax::*;

/// Directory inside a machine that holds the node's sockets.
pub const NODE_SOCKETS_DIR: &str = "/run/smartnode";
/// File name of the key-value store socket in [`NODE_SOCKETS_DIR`].
pub const KV_SOCKET: &str = "kv.sock";
/// The port on which a machine reaches the API, at the gateway address of any of its networks.
pub const GATEWAY_PORT: u16 = 7421;

/// Maximum length of `USER:GROUP`.
const USER_BYTES_MAX: usize = 255;
/// The kernel's hostname length limit.
const HOST_NAME_BYTES_MAX: usize = 64;
const STOP_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The policy for a machine whose node fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnLoss {
    /// Restart on another node with a new disk.
    #[default]
    Restart,
    /// Wait for the node that holds the disk to return.
    Wait,
}

impl OnLoss {
    fn is_default(&self) -> bool {
        *self == OnLoss::default()
    }
}

/// Which process is pid 1 of a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Init {
    /// The built-in init, unless the command must be pid 1: see [`Init::for_command`].
    #[default]
    Auto,
    /// The built-in init, which reaps orphans and forwards signals.
    Reaper,
    /// The machine's main process.
    Program,
    /// The main process, which is systemd. It gets its own cgroups, and tmpfs at `/run` and `/tmp`.
    Systemd,
}

impl Init {
    pub(super) fn is_default(&self) -> bool {
        *self == Init::default()
    }

    /// Detects systemd and other init systems, which only run as pid 1.
    pub fn for_command(executable: &str) -> Self {
        match executable {
            "/init" => Init::Program,
            "/sbin/init" | "/usr/sbin/init" | "/usr/local/sbin/init" => Init::Systemd,
            _ if executable.rsplit('/').next() == Some("systemd") => Init::Systemd,
            _ => Init::Auto,
        }
    }

    /// Whether the machine's main process is pid 1.
    pub fn is_main_process(self) -> bool {
        matches!(self, Init::Program | Init::Systemd)
    }
}

/// A node-local image that contains the node's own binary.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct EngineImage {
    pub digest: Digest,
    /// The unpacked root directory.
    pub root: String,
}

/// Extension fields of a machine spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct MachineOptions {
    /// Working directory; empty uses the image's default.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workdir: String,
    #[serde(skip_serializing_if = "OnLoss::is_default")]
    pub on_loss: OnLoss,
    /// The owner chose [`OnLoss::Restart`], which is otherwise indistinguishable from no choice.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restart_on_loss_stated: bool,
    /// Required of the node: see [`Constraint`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    /// Constraints that the node should meet if possible.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<String>,
    /// Maintained by the ledger, not set by users. It is stored with the options because they are the only extensible
    /// part of a machine record.
    #[serde(flatten)]
    pub history: MachineHistory,
    /// Overrides the image's entrypoint; an empty list clears it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// `USER` or `USER:GROUP`, by name or id; empty uses the image's default.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "Init::is_default")]
    pub init: Init,
    /// Empty uses the image's default.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// Grace period before the process is killed; `None` uses the stop request's timeout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_timeout_ms: Option<u64>,
    #[serde(skip_serializing_if = "HealthCheck::is_default")]
    pub health: HealthCheck,
    /// Bytes of `/dev/shm`; none means 64 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// See [`Ulimit`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ulimits: Vec<String>,
    /// Namespaced kernel settings: see [`sysctl_namespace`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Extra `/etc/hosts` entries: see [`HostEntry`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Mounts the root file system read-only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// See [`TmpfsMount`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<String>,
    /// Capabilities in addition to the default ones: see [`capability_bits`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// Default capabilities to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_drop: Vec<String>,
    /// Devices of the host: see [`Device`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// Prevents processes from gaining privileges through setuid files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    /// Uses the sandbox profile for image builders, which may mount file systems.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub builder: bool,
    /// Allocates a terminal.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Keeps stdin open.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin: bool,
    /// See [`VolumeMount`](super::VolumeMount).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// See [`FolderMount`](super::FolderMount).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<String>,
    /// In-memory files and their contents: see [`InlineFile`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
    /// Secrets mounted as in-memory files, keyed by path: see [`SecretRef`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
    /// Published UDP ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish_udp: Vec<Publish>,
    /// Published TCP ports whose connections begin with the address of the client (PROXY protocol).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish_proxy: Vec<Publish>,
    /// Published TCP ports that always use the proxy, and never the kernel's DNAT.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub no_dnat_tcp: Vec<Publish>,
    /// The same for UDP ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub no_dnat_udp: Vec<Publish>,
    /// Domains and paths that the ingress routes to the machine: see [`Domain`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// The tenant's key-value store to expose at [`KV_SOCKET`]; empty means none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kv: String,
    /// The stores of bindings that do not use the one derived from `kv` and their name: see [`KvLink`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kv_links: BTreeMap<String, String>,
    /// Gives the machine a token for its own service, and API access at [`GATEWAY_PORT`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub api: bool,
    /// Hostname, optionally with a domain; empty uses the machine's name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// Image environment variables to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unset_env: Vec<String>,
    /// Runs the node's own smartnode binary as the entrypoint. The binary and its dependencies are overlaid on the
    /// image.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub engine: bool,
    /// Location of the binary for `engine`. Set by the node at start; never stored in the ledger.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine_image: Option<EngineImage>,
    /// The tenant is restricted, so the machine has less visibility of the host and tighter limits. Set by the node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub guarded: bool,
    /// For restricted tenants: the top-level tenant whose share of host resources this machine uses. Set by the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share_of: Option<Name>,
    #[serde(skip_serializing_if = "MachineKind::is_default")]
    pub kind: MachineKind,
    /// Boots a VM with UEFI instead of BIOS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uefi: bool,
    /// Passes the host CPU through to a VM instead of using a baseline model.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_cpu: bool,
    /// CPU model of a virtual machine: `x86-64-v2` (the default) or `x86-64-v3`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cpu_model: String,
    /// The guest is Windows, and gets Hyper-V enlightenments under KVM.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub windows: bool,
    /// Gives a VM SATA disks and Intel NICs, for guests without virtio drivers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_virtio: bool,
    /// SSH public keys that cloud-init authorizes in a VM.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<String>,
    /// User data for cloud-init.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cloud_init: String,
    /// A VM's NICs. Set by the node at start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cards: Vec<GuestNic>,
    /// Fields written by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

impl MachineOptions {
    /// Whether the options give access beyond the machine's own namespaces. Only operators may ask for those.
    pub fn is_privileged(&self) -> bool {
        !self.cap_add.is_empty() || !self.devices.is_empty()
    }

    /// The policy for node failures, unless it was left open.
    pub fn stated_on_loss(&self) -> Option<OnLoss> {
        (self.on_loss == OnLoss::Wait || self.restart_on_loss_stated).then_some(self.on_loss)
    }

    pub fn set_on_loss(&mut self, stated: Option<OnLoss>) {
        self.on_loss = stated.unwrap_or_default();
        self.restart_on_loss_stated = stated == Some(OnLoss::Restart);
    }

    /// The minimum cluster feature level for these options. Nodes below that level would silently ignore some of them.
    pub fn needs_level(&self) -> u32 {
        let level_2_only = MachineOptions {
            workdir: self.workdir.clone(),
            unknown: self.unknown.clone(),
            ..MachineOptions::default()
        };
        match self {
            _ if *self == MachineOptions::default() => 1,
            _ if *self == level_2_only => 2,
            _ if self.is_lan_router() || !self.folders.is_empty() || !self.kv_links.is_empty() => 6,
            _ if !self.no_dnat_tcp.is_empty() || !self.no_dnat_udp.is_empty() || self.builder => 6,
            _ if self.domains.iter().any(|text| route::needs_level_6(text)) => 6,
            _ if self.constraints.iter().chain(&self.preferences).any(|it| Constraint::architecture(it).is_some()) => 6,
            _ if !self.cpu_model.is_empty() || self.windows => 5,
            _ if !self.constraints.is_empty() || !self.preferences.is_empty() => 5,
            _ if self.has_subpaths() => 5,
            _ if self.domains.iter().any(|domain| is_wildcard(domain)) => 5,
            _ if self.domains.iter().any(|route| route.contains(' ')) => 5,
            _ if self.unset_env.len() > crate::limits::ENV_MAX_LEVEL_4 => 5,
            _ if self.has_per_replica_volumes() || self.engine || self.is_vm() => 4,
            _ if !self.hostname.is_empty() || !self.unset_env.is_empty() || exceeds_level_3_limit(&self.files) => 4,
            _ => 3,
        }
    }

    pub(super) fn check(&self) -> Result<(), Invalid> {
        let workdir = &self.workdir;
        let absolute = workdir.is_empty() || workdir.starts_with('/');
        if !absolute || workdir.len() > PATH_BYTES_MAX || workdir.contains('\0') {
            return Err(invalid("workdir", format!("{workdir:?}"), reason!(WorkdirSyntax)));
        }
        self.check_process()?;
        constraint::check_machine_constraints(&self.constraints, &self.preferences)?;
        self.check_environment()?;
        let bytes = self.unknown.iter().map(|(key, value)| key.len() + value.to_string().len()).sum();
        check_at_most("options", bytes, OPTIONS_BYTES_MAX, "bytes")
    }

    /// Validates the entrypoint, user, stop settings and health check.
    fn check_process(&self) -> Result<(), Invalid> {
        if self.engine_image.is_some() || (self.engine && self.entrypoint.is_some()) {
            return Err(invalid("engine", true, reason!(EngineEntrypoint)));
        }
        if let Some(entrypoint) = &self.entrypoint {
            check_arguments("entrypoint", entrypoint, COMMAND_ARGS_MAX, COMMAND_BYTES_MAX)?;
            if entrypoint.first().is_some_and(String::is_empty) {
                return Err(invalid("entrypoint", "empty", reason!(EmptyExecutable)));
            }
        }
        let user = &self.user;
        let is_part = |part: &str| !part.is_empty() && !part.contains(|c: char| c.is_control() || c == ' ' || c == '/');
        let parts = user.split(':').count();
        if !user.is_empty() && (user.len() > USER_BYTES_MAX || parts > 2 || !user.split(':').all(is_part)) {
            return Err(invalid("user", format!("{user:?}"), reason!(UserSyntax)));
        }
        let signal = &self.stop_signal;
        if !signal.is_empty() && signal_number(signal).is_none() {
            return Err(invalid("stop_signal", format!("{signal:?}"), reason!(SignalSyntax)));
        }
        if self.stop_timeout_ms.is_some_and(|ms| Duration::from_millis(ms) > STOP_TIMEOUT_MAX) {
            let value = self.stop_timeout_ms.unwrap_or_default();
            return Err(invalid("stop_timeout_ms", value, reason!(StopTimeoutRange)));
        }
        self.health.check()
    }

    /// Validates the runtime environment: mounts, devices, limits and names.
    fn check_environment(&self) -> Result<(), Invalid> {
        self.check_names()?;
        if self.shm_bytes.is_some_and(|bytes| !(4_096..=(64 << 40)).contains(&bytes)) {
            return Err(invalid("shm_bytes", self.shm_bytes.unwrap_or_default(), "4 KiB to 64 TiB"));
        }
        check_list("ulimits", &self.ulimits, reason!(UlimitSyntax), |text| Ulimit::parse(text).is_some())?;
        check_list("hosts", &self.hosts, "NAME:ADDRESS", |text| HostEntry::parse(text).is_some())?;
        route::check_routes(&self.domains)?;
        let expected = reason!(TmpfsSyntax);
        check_list("tmpfs", &self.tmpfs, expected, |text| TmpfsMount::parse(text).is_some())?;
        inline_file::check_files(&self.files)?;
        secret::check_secrets(&self.secrets)?;
        self.check_kv()?;
        let expected = "/dev/NAME[:/dev/NAME][:rwm]";
        check_list("devices", &self.devices, expected, |text| Device::parse(text).is_some())?;
        self.check_volumes()?;
        self.check_folders()?;
        for (field, names) in [("cap_add", &self.cap_add), ("cap_drop", &self.cap_drop)] {
            check_list(field, names, reason!(CapabilitySyntax), |text| capability_bits(text).is_some())?;
        }
        check_sysctls(&self.sysctls)
    }

    /// Checks the host name and the names of variables.
    fn check_names(&self) -> Result<(), Invalid> {
        let host = &self.hostname;
        let is_part = |part: &str| {
            !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        if !host.is_empty() && (host.len() > HOST_NAME_BYTES_MAX || !host.split('.').all(is_part)) {
            let rule = reason!(HostnameSyntax);
            return Err(invalid("hostname", format!("{host:?}"), rule));
        }
        check_arguments("unset_env", &self.unset_env, ENV_MAX, ENV_BYTES_MAX)?;
        match self.unset_env.iter().find(|name| name.is_empty() || name.contains('=')) {
            Some(name) => Err(invalid("unset_env", format!("{name:?}"), reason!(EnvNameSyntax))),
            None => Ok(()),
        }
    }
}

fn check_sysctls(settings: &BTreeMap<String, String>) -> Result<(), Invalid> {
    check_at_most("sysctls", settings.len(), LIST_MAX, "settings")?;
    for (name, value) in settings {
        if name.len() > ENTRY_BYTES_MAX || sysctl_namespace(name).is_none() {
            let rule = reason!(NamespacedSysctl);
            return Err(invalid("sysctls", format!("{name:?}"), rule));
        }
        if value.is_empty() || value.len() > ENTRY_BYTES_MAX || value.contains(|c: char| c.is_control() && c != '\t') {
            return Err(invalid("sysctls", format!("{name}={value:?}"), reason!(SingleLineValue)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_fields_are_omitted_from_json() {
        assert_eq!(serde_json::to_string(&MachineOptions::default()).unwrap(), "{}");
        let waits = MachineOptions { on_loss: OnLoss::Wait, ..MachineOptions::default() };
        assert_eq!(serde_json::to_string(&waits).unwrap(), r#"{"on_loss":"wait"}"#);
    }

    #[test]
    fn options_round_trip_through_json() {
        let text = r#"{"cap_add":["NET_ADMIN"],"entrypoint":[],"health":{"test":["TCP","80"]},"init":"systemd",
            "read_only":true,"stop_timeout_ms":1,"sysctls":{"net.core.somaxconn":"9"},"ulimits":["nofile=9"]}"#;
        let options: MachineOptions = serde_json::from_str(text).unwrap();
        assert!(options.unknown.is_empty() && options.is_privileged());
        assert_eq!(serde_json::to_value(&options).unwrap(), serde_json::from_str::<serde_json::Value>(text).unwrap());
    }

    #[test]
    fn options_require_their_feature_level() {
        let plain = MachineOptions::default();
        assert_eq!(plain.needs_level(), 1);
        assert_eq!(MachineOptions { workdir: "/srv".into(), ..plain.clone() }.needs_level(), 2);
        assert_eq!(MachineOptions { on_loss: OnLoss::Wait, ..plain.clone() }.needs_level(), 3);
        assert_eq!(MachineOptions { read_only: true, ..plain.clone() }.needs_level(), 3);
        assert_eq!(MachineOptions { volumes: vec!["data-#:/data".into()], ..plain.clone() }.needs_level(), 4);
        assert_eq!(MachineOptions { hostname: "mail.example.org".into(), ..plain.clone() }.needs_level(), 4);
        assert_eq!(MachineOptions { unset_env: vec!["TZ".into()], ..plain.clone() }.needs_level(), 4);
        let files = |bytes| [("/etc/redis.conf".to_owned(), "#".repeat(bytes))].into();
        assert_eq!(MachineOptions { files: files(60_000), ..plain.clone() }.needs_level(), 3);
        assert_eq!(MachineOptions { files: files(110_000), ..plain }.needs_level(), 4);
    }

    #[test]
    fn init_systems_are_detected_by_path() {
        let init =
            ["/usr/lib/systemd/systemd", "/sbin/init", "/init", "/usr/sbin/nginx", "init"].map(Init::for_command);
        assert_eq!(init, [Init::Systemd, Init::Systemd, Init::Program, Init::Auto, Init::Auto]);
    }

    #[test]
    fn validation_errors_name_the_option() {
        type Mutation = fn(&mut MachineOptions);
        let cases: [(&str, Mutation); 26] = [
            ("workdir", |o| o.workdir = "srv".into()),
            ("entrypoint", |o| o.entrypoint = Some(vec![String::new()])),
            ("user", |o| o.user = "a:b:c".into()),
            ("user", |o| o.user = "two words".into()),
            ("stop_signal", |o| o.stop_signal = "SIGNONE".into()),
            ("stop_timeout_ms", |o| o.stop_timeout_ms = Some(600_001)),
            ("health.test", |o| o.health.test = vec!["true".into()]),
            ("health.interval_ms", |o| o.health.interval_ms = 10),
            ("shm_bytes", |o| o.shm_bytes = Some(1)),
            ("ulimits", |o| o.ulimits = vec!["nofile".into()]),
            ("hosts", |o| o.hosts = vec!["db".into()]),
            ("domains", |o| o.domains = vec!["a.example/".into()]),
            ("tmpfs", |o| o.tmpfs = vec!["/".into()]),
            ("devices", |o| o.devices = vec!["/etc/shadow".into()]),
            ("volumes", |o| o.volumes = vec!["/dev/loop1:/srv".into()]),
            ("volumes", |o| o.volumes = vec!["a:/srv".into(), "b:/srv".into()]),
            ("secrets", |o| o.secrets = [("/run/secrets/a".to_owned(), "a value".to_owned())].into()),
            ("kv", |o| o.kv = "a/b".into()),
            ("hostname", |o| o.hostname = "mail..org".into()),
            ("hostname", |o| o.hostname = "m".repeat(65)),
            ("unset_env", |o| o.unset_env = vec!["TZ=UTC".into()]),
            ("unset_env", |o| o.unset_env = vec![String::new()]),
            ("cap_add", |o| o.cap_add = vec!["FLY".into()]),
            ("cap_drop", |o| o.cap_drop = vec![String::new()]),
            ("sysctls", |o| o.sysctls = [("vm.swappiness".to_owned(), "1".to_owned())].into()),
            ("sysctls", |o| o.sysctls = [("net.core.somaxconn".to_owned(), "1\n2".to_owned())].into()),
        ];
        assert_eq!(MachineOptions::default().check(), Ok(()));
        for (field, break_it) in cases {
            let mut broken = MachineOptions::default();
            break_it(&mut broken);
            assert_eq!(broken.check().unwrap_err().field, field);
        }
    }
}

//! Node options. In order of precedence: flags, environment, `smartnode.toml`, options saved in the data directory by
//! earlier starts, and defaults. Unknown keys are rejected.
#![expect(clippy::disallowed_methods, reason = "reads the configuration before the seams exist")]

pub mod text;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use fabric::limits::ABSENCE_MAX;
use fabric::model::{KvmMode, Labels, Name, Subnet};
use fabric::{extension, human};
use serde::Deserialize;
use thiserror::Error;

use crate::admin_tls::AdminTls;
use crate::cluster_file::{self, ClusterFile, SavedOptions, SavedOptionsExtension};
use crate::ingress::{self, AcmeOptions, IngressPorts};
use crate::traffic::{InvalidOption, TrafficArgs, TrafficOptions};
use crate::units;

pub use crate::units::FABRIC_PORT;
pub use smartnode_api_types::client::ADMIN_PORT;

/// The default configuration file.
pub const CONFIG_FILE: &str = "/etc/smartnode/smartnode.toml";
/// The default data directory.
pub const DATA_DIR: &str = "/var/lib/smartnode";
/// The admin socket of a node with the default data directory.
pub const ADMIN_SOCKET: &str = "/run/smartnode/admin.sock";
/// The file in the data directory to which the node exports the cluster's CA certificates.
pub const CA_FILE: &str = "ca.pem";
/// Locked by the daemon that uses the data directory.
pub const LOCK_FILE: &str = "lock";
/// Set by a daemon that restarts itself. The node then resumes as a member, whichever command first started it.
pub const RESTARTED_ENV: &str = "SMARTNODE_RESTARTED";
/// The admin socket's name in a non-default data directory.
pub const SOCKET_FILE: &str = "admin.sock";
/// A detached daemon's log, in its data directory.
pub const LOG_FILE: &str = "smartnode.log";
/// The previous log.
pub const LOG_FILE_OLD: &str = "smartnode.log.1";
/// The default planned downtime announced before a host reboot. Long enough for a server's memory test at boot.
const REBOOT_ABSENCE: Duration = Duration::from_secs(600);
/// Allowed CPU overcommit, in millicores offered per core. Beyond this a host cannot honour any reservation.
const CORE_MILLIS_RANGE: RangeInclusive<u32> = 1_000..=16_000;
/// Largest configuration file.
const CONFIG_BYTES_MAX: u64 = 64 * 1024;
/// A unix socket's path has at most this many bytes on Linux.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// How the daemon writes its log.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Deserialize,
    clap::ValueEnum,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Debug, Clone, Default, Args)]
pub struct PathArgs {
    /// Data directory of the node [default: /var/lib/smartnode]
    #[arg(long, global = true, env = "SMARTNODE_DATA_DIR", value_name = "PATH", value_parser = text::path_parser(),
        help_heading = "Global options")]
    pub data_dir: Option<PathBuf>,
    /// Configuration file [default: /etc/smartnode/smartnode.toml, if it exists]
    #[arg(long, global = true, env = "SMARTNODE_CONFIG", value_name = "PATH", value_parser = text::path_parser(),
        help_heading = "Global options")]
    pub config: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Node options")]
pub struct NodeArgs {
    /// Name of the node; cannot be changed later [default: the host name]
    #[arg(long, env = "SMARTNODE_NAME", value_name = "NAME")]
    pub name: Option<Name>,
    /// UDP address for cluster traffic [default: 0.0.0.0:7420, or [::]:7420 in an IPv6 cluster]
    #[arg(long, env = "SMARTNODE_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address at which other nodes reach this node; saved for later starts [default: detected automatically]
    #[arg(long, env = "SMARTNODE_ADVERTISE", value_name = "IP:PORT")]
    pub advertise: Option<SocketAddr>,
    /// TCP address of the API and console; uses TLS unless it is a loopback address [default: 127.0.0.1:7421]
    #[arg(long, env = "SMARTNODE_ADMIN_LISTEN", value_name = "IP:PORT")]
    pub admin_listen: Option<SocketAddr>,
    /// Unix socket of the API [default: /run/smartnode/admin.sock, or admin.sock in a custom data directory]
    #[arg(long, env = "SMARTNODE_ADMIN_SOCKET", value_name = "PATH", value_parser = text::path_parser())]
    pub admin_socket: Option<PathBuf>,
    /// Host name at which the API accepts requests, in addition to its IP addresses (repeatable)
    #[arg(long = "admin-name", env = "SMARTNODE_ADMIN_NAMES", value_delimiter = ',', value_name = "HOST")]
    pub admin_names: Vec<String>,
    /// TLS certificate chain and key files for API clients that connect by host name; "cluster" uses a certificate from
    /// the cluster CA [default: cluster]
    #[arg(long, env = "SMARTNODE_ADMIN_TLS", value_name = "CHAIN,KEY")]
    pub admin_tls: Option<AdminTls>,
    /// Failure domain, such as a rack; a service's machines are spread across zones
    #[arg(long, env = "SMARTNODE_ZONE", value_name = "ZONE")]
    pub zone: Option<String>,
    /// Set a node label (repeatable) [env: SMARTNODE_LABELS=K=V,K=V]
    #[arg(long = "label", value_name = "K=V", value_parser = units::parse_key_value)]
    pub labels: Vec<(String, String)>,
    /// Comma-separated node labels
    #[arg(long = "labels", hide = true, env = "SMARTNODE_LABELS", value_delimiter = ',', value_parser = units::parse_key_value)]
    pub all_labels: Vec<(String, String)>,
    /// Log format [default: text]
    #[arg(long, env = "SMARTNODE_LOG_FORMAT", value_enum, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Time allowed for a host reboot before its machines fail over [default: 10m]
    #[arg(long, env = "SMARTNODE_REBOOT_ABSENCE", value_name = "DURATION", value_parser = units::parse_duration)]
    pub reboot_absence: Option<Duration>,
    /// CPU overcommit factor, from 1 to 16 [default: 1]
    #[arg(long, env = "SMARTNODE_OVERCOMMIT_CPU", value_name = "FACTOR", value_parser = units::parse_cpu)]
    pub overcommit_cpu: Option<u32>,
    /// Memory reserved for the host and unavailable to machines [default: 0]
    #[arg(long = "reserved-memory", alias = "keep-memory",
        env = env_name("SMARTNODE_RESERVED_MEMORY", "SMARTNODE_KEEP_MEMORY"),
        value_name = "SIZE", value_parser = units::parse_size)]
    pub keep_memory: Option<u64>,
    /// Use of KVM for virtual machines: auto (if it passes a test), skip-test or off [default: auto]
    #[arg(long, env = "SMARTNODE_KVM", value_name = "MODE")]
    pub kvm: Option<KvmMode>,
    /// Limit the moves, volume copies and images that this node sends to a total rate, such as 20Mbit [default: off]
    #[arg(long, env = "SMARTNODE_TRANSFER_RATE", value_name = "RATE", value_parser = units::parse_bit_rate)]
    pub transfer_rate: Option<u64>,
    /// Allow synchronous volumes without CAP_SYS_RESOURCE, for tests; low memory can then hang the host [default: off]
    #[arg(long, env = "SMARTNODE_UNPROTECTED_SYNC_VOLUMES", value_name = "on|off", hide_possible_values = true,
        num_args = 0..=1, require_equals = true, default_missing_value = "on",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub unprotected_sync_volumes: Option<bool>,
    /// Route HTTP and HTTPS requests by domain to machines on any node; uses ports 80,443 unless others are given
    /// [default: off]
    #[arg(long, alias = "front-door", env = env_name("SMARTNODE_INGRESS", "SMARTNODE_FRONT_DOOR"),
        value_name = "HTTP,HTTPS", num_args = 0..=1, require_equals = true, default_missing_value = "80,443")]
    pub ingress: Option<IngressPorts>,
    /// CA for automatic TLS certificates: letsencrypt, an ACME directory URL, or off; setting it accepts the CA's terms
    /// [default: the cluster's CA, if any]
    #[arg(long, env = "SMARTNODE_ACME_DIRECTORY", value_name = "CA")]
    pub acme_directory: Option<String>,
    /// Contact email address for the ACME account
    #[arg(long, env = "SMARTNODE_ACME_CONTACT", value_name = "ADDRESS")]
    pub acme_contact: Option<String>,
    /// TOML file with DNS providers and an external account binding for ACME [default: off]
    #[arg(long, env = "SMARTNODE_ACME_CONFIG", value_name = "FILE", value_parser = text::path_parser())]
    pub acme_config: Option<PathBuf>,
    /// Trust forwarding headers from this proxy address or subnet; "off" trusts none (repeatable)
    #[arg(long = "trusted-proxy", env = "SMARTNODE_TRUSTED_PROXIES", value_delimiter = ',', value_name = "CIDR")]
    pub trusted_proxies: Vec<String>,
    #[command(flatten)]
    pub traffic: TrafficArgs,
}

/// Chooses the environment variable for a renamed option: `former` if it is set and `current` is not, otherwise
/// `current`.
fn env_name(current: &'static str, former: &'static str) -> &'static str {
    if std::env::var_os(current).is_none() && std::env::var_os(former).is_some() { former } else { current }
}

/// `smartnode.toml`. Keys may also be spelled like the flags, with dashes.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    #[serde(alias = "data-dir")]
    data_dir: Option<PathBuf>,
    name: Option<Name>,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
    #[serde(alias = "admin-listen")]
    admin_listen: Option<SocketAddr>,
    #[serde(alias = "admin-socket")]
    admin_socket: Option<PathBuf>,
    #[serde(alias = "admin-names")]
    admin_names: Option<Vec<String>>,
    #[serde(alias = "admin-tls")]
    admin_tls: Option<AdminTls>,
    zone: Option<String>,
    labels: Option<Labels>,
    #[serde(alias = "log-format")]
    log_format: Option<LogFormat>,
    #[serde(default, alias = "reboot-absence", deserialize_with = "duration")]
    reboot_absence: Option<Duration>,
    #[serde(alias = "overcommit-cpu")]
    overcommit_cpu: Option<f64>,
    #[serde(
        default,
        alias = "reserved-memory",
        alias = "keep_memory",
        alias = "keep-memory",
        deserialize_with = "size"
    )]
    reserved_memory: Option<u64>,
    kvm: Option<KvmMode>,
    #[serde(default, alias = "transfer-rate", deserialize_with = "bit_rate")]
    transfer_rate: Option<u64>,
    #[serde(alias = "unprotected-sync-volumes")]
    unprotected_sync_volumes: Option<bool>,
    #[serde(alias = "front-door", alias = "front_door")]
    ingress: Option<IngressPorts>,
    #[serde(alias = "acme-directory")]
    acme_directory: Option<String>,
    #[serde(alias = "acme-contact")]
    acme_contact: Option<String>,
    #[serde(alias = "acme-config")]
    acme_config: Option<PathBuf>,
    #[serde(alias = "trusted-proxies")]
    trusted_proxies: Option<Vec<String>>,
    #[serde(alias = "ingress-default-domain")]
    ingress_default_domain: Option<String>,
    #[serde(alias = "ingress-idle-timeout")]
    ingress_idle_timeout: Option<String>,
    #[serde(alias = "ingress-threads")]
    ingress_threads: Option<usize>,
    dnat: Option<bool>,
    #[serde(alias = "tcp-tunnels")]
    tcp_tunnels: Option<bool>,
    #[serde(alias = "forward-interfaces")]
    forward_interfaces: Option<String>,
}

/// Deserializes a duration such as "10m".
fn duration<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    units::parse_duration(&text).map(Some).map_err(serde::de::Error::custom)
}

fn size<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(deserializer)?;
    units::parse_size(&text).map(Some).map_err(serde::de::Error::custom)
}

fn bit_rate<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(deserializer)?;
    units::parse_bit_rate(&text).map(Some).map_err(serde::de::Error::custom)
}

/// A node's resolved options.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeOptions {
    pub data_dir: PathBuf,
    /// `None` means the host name at `init` and `join`, and the recorded name at `start`.
    pub name: Option<Name>,
    /// UDP address for peers.
    pub listen: SocketAddr,
    /// The address at which peers reach the node. `None` means the source address of the route to them.
    pub advertise: Option<SocketAddr>,
    /// TCP address of the admin port.
    pub admin_listen: SocketAddr,
    /// Unix socket of the admin port.
    pub admin_socket: PathBuf,
    /// Additional names accepted in the `Host` header.
    pub admin_names: Vec<String>,
    /// The admin port's certificate for clients that connect by host name.
    pub admin_tls: AdminTls,
    /// Failure domain. `None` means no zone at `init` and `join`, and keeps the recorded one at `start`.
    pub zone: Option<String>,
    /// `None` means no labels at `init` and `join`, and keeps the recorded ones at `start`.
    pub labels: Option<Labels>,
    pub log_format: LogFormat,
    /// The planned downtime that the node announces before a host reboot.
    pub reboot_absence: Duration,
    /// CPU overcommit factor, as millicores offered to machines per host core.
    pub core_millis: u32,
    /// Bytes of memory reserved for the host.
    pub reserved_memory: u64,
    pub kvm: KvmMode,
    /// Limit for outgoing transfers in bytes per second; zero for none.
    pub transfer_rate: u64,
    /// Whether synchronous volumes are allowed without `CAP_SYS_RESOURCE`.
    pub unprotected_sync_volumes: bool,
    /// The HTTP and HTTPS ports of the ingress.
    pub ingress: IngressPorts,
    /// The ACME server that issues domain certificates.
    pub acme: AcmeOptions,
    /// Proxies whose forwarding headers the ingress trusts.
    pub trusted_proxies: Vec<Subnet>,
    pub traffic: TrafficOptions,
    /// The options set explicitly at this or an earlier start, to be saved for the next one.
    pub saved: SavedOptions,
}

/// How a daemon is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// Create a cluster, or resume the one that this data directory created.
    Init {
        /// A new cluster's default number of copies per volume.
        default_copies: u32,
    },
    /// Join through one of the peers, or resume if this data directory is already a member.
    Join {
        /// `host:port` of members.
        peers: Vec<String>,
        token: String,
        /// How long to retry peers that do not respond.
        timeout: Duration,
    },
    /// Run from the data directory.
    Start {
        /// `host:port` of members to contact, in case all saved peer addresses are outdated.
        peers: Vec<String>,
        /// Upgrade a stopped cluster of an earlier release despite a hold, or Raft members that are down.
        force_upgrade: bool,
    },
}

#[derive(Debug, Error)]
pub enum ConfigError {
    #[error("failed to read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{path}: {error}")]
    Parse { path: PathBuf, error: text::TomlError },
    /// An option has an invalid value.
    #[error("invalid {option}: {message}")]
    Invalid {
        /// The option's key.
        option: &'static str,
        /// The violated rule.
        message: String,
    },
}

impl ConfigFile {
    /// Parses a configuration file.
    ///
    /// # Errors
    /// The line, column and cause. Unknown keys are errors.
    pub fn parse(text: &str) -> Result<Self, text::TomlError> {
        text::parse(text)
    }

    /// Reads the named file, or the default file if it exists.
    ///
    /// # Errors
    /// Fails if a named file does not exist or the file is invalid.
    pub fn load(explicit_path: Option<&Path>) -> Result<Self, ConfigError> {
        // Ignore an unreadable default file, so that users without access to it can still run client commands.
        let optional =
            |kind| explicit_path.is_none() && matches!(kind, io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied);
        let path = explicit_path.unwrap_or(Path::new(CONFIG_FILE));
        let text = match text::read(path, CONFIG_BYTES_MAX) {
            Ok(text) => text,
            Err(error) if optional(error.kind()) => return Ok(Self::default()),
            Err(source) => return Err(ConfigError::Read { path: path.to_owned(), source }),
        };
        let file = Self::parse(&text).map_err(|error| ConfigError::Parse { path: path.to_owned(), error })?;
        Ok(file.resolve_paths(path))
    }

    /// Resolves relative paths against the directory of the file at `path`, using [`text::resolve_path`].
    fn resolve_paths(self, path: &Path) -> Self {
        let resolve = |named: Option<PathBuf>| named.map(|named| text::resolve_path(path, named));
        let admin_tls = self.admin_tls.map(|tls| tls.map_paths(|file| text::resolve_path(path, file)));
        let acme_config =
            self.acme_config.map(|file| if is_off(&file) { file } else { text::resolve_path(path, file) });
        ConfigFile {
            data_dir: resolve(self.data_dir),
            admin_socket: resolve(self.admin_socket),
            admin_tls,
            acme_config,
            ..self
        }
    }

    fn traffic(&self) -> TrafficArgs {
        TrafficArgs {
            ingress_default_domain: self.ingress_default_domain.clone(),
            ingress_idle_timeout: self.ingress_idle_timeout.clone(),
            ingress_threads: self.ingress_threads,
            dnat: self.dnat,
            tcp_tunnels: self.tcp_tunnels,
            forward_interfaces: self.forward_interfaces.clone(),
        }
    }
}

impl PathArgs {
    /// Returns the data directory and the admin socket path. The socket path saved by the daemon takes precedence over
    /// the configuration file, which may have changed since the daemon started.
    pub fn resolve(&self) -> Result<(PathBuf, PathBuf), ConfigError> {
        let file = ConfigFile::load(self.config.as_deref())?;
        let data_dir = self.data_dir(&file)?;
        let configured = file.admin_socket.map(|path| absolute("admin_socket", &path)).transpose()?;
        let socket = read_saved_options(&data_dir).admin_socket.map(PathBuf::from).or(configured);
        let socket = socket.unwrap_or_else(|| default_socket(&data_dir));
        Ok((data_dir, socket))
    }

    /// The path is absolute because machine supervisors have their own working directory.
    fn data_dir(&self, file: &ConfigFile) -> Result<PathBuf, ConfigError> {
        let named = self.data_dir.as_deref().or(file.data_dir.as_deref());
        absolute("data_dir", named.unwrap_or(Path::new(DATA_DIR)))
    }
}

fn absolute(option: &'static str, path: &Path) -> Result<PathBuf, ConfigError> {
    std::path::absolute(path)
        .map_err(|error| ConfigError::Invalid { option, message: format!("{}: {error}", path.display()) })
}

/// The daemon reads the files again later, from another working directory.
fn with_absolute_paths(tls: AdminTls) -> AdminTls {
    tls.map_paths(|path: PathBuf| std::path::absolute(&path).unwrap_or(path))
}

fn is_off(path: &Path) -> bool {
    path == Path::new(ingress::OFF)
}

fn acme_config_path(path: &Path) -> Result<String, ConfigError> {
    if is_off(path) { Ok(ingress::OFF.to_owned()) } else { saved_path("acme_config", path) }
}

fn resolve_acme(saved: &SavedOptionsExtension) -> Result<AcmeOptions, ConfigError> {
    let acme = AcmeOptions::parse(saved.acme_directory.as_deref(), saved.acme_contact.as_deref())
        .map_err(|error| ConfigError::Invalid { option: "acme_directory", message: error.to_string() })?;
    let config = saved.acme_config.as_ref().map(PathBuf::from).filter(|path| !is_off(path));
    Ok(AcmeOptions { config, ..acme })
}

/// Converts a path to the absolute UTF-8 form in which it is saved.
fn saved_path(option: &'static str, path: &Path) -> Result<String, ConfigError> {
    let path = absolute(option, path)?.into_os_string().into_string();
    path.map_err(|path| ConfigError::Invalid { option, message: format!("path {} is not valid UTF-8", path.display()) })
}

/// Whether the directory belongs to a node that is still a member.
pub fn is_member(data_dir: &Path) -> bool {
    read_cluster_file(data_dir).is_some_and(|file| !file.removed)
}

fn read_cluster_file(data_dir: &Path) -> Option<ClusterFile> {
    let frame = std::fs::read(data_dir.join(cluster_file::CLUSTER_FILE)).ok()?;
    extension::decode(&frame).ok()
}

/// Reads the options saved by earlier starts. Returns the defaults on any error: a client may lack permission, and the
/// daemon reports problems with its data directory separately.
fn read_saved_options(data_dir: &Path) -> SavedOptions {
    read_cluster_file(data_dir).map(|file| file.saved).unwrap_or_default()
}

fn default_socket(data_dir: &Path) -> PathBuf {
    if data_dir == Path::new(DATA_DIR) { ADMIN_SOCKET.into() } else { data_dir.join(SOCKET_FILE) }
}

impl NodeOptions {
    /// Resolves and validates the options, with the precedence given in the module documentation.
    pub fn resolve(paths: &PathArgs, flags: NodeArgs) -> Result<Self, ConfigError> {
        let file = ConfigFile::load(paths.config.as_deref())?;
        let data_dir = paths.data_dir(&file)?;
        let previous = read_saved_options(&data_dir);
        Self::merge(data_dir, flags, file, previous)
    }

    fn merge(
        data_dir: PathBuf,
        flags: NodeArgs,
        file: ConfigFile,
        previous: SavedOptions,
    ) -> Result<Self, ConfigError> {
        let traffic = flags.traffic.or(file.traffic());
        let acme_directory = flags.acme_directory.or(file.acme_directory).map(ingress::expand_acme_directory);
        let acme_config = flags.acme_config.or(file.acme_config).as_deref().map(acme_config_path).transpose()?;
        let flag_labels = if flags.labels.is_empty() { flags.all_labels } else { flags.labels };
        let labels = if flag_labels.is_empty() { file.labels } else { Some(flag_labels.into_iter().collect()) };
        let names = if flags.admin_names.is_empty() { file.admin_names } else { Some(flags.admin_names) };
        let proxies = if flags.trusted_proxies.is_empty() { file.trusted_proxies } else { Some(flags.trusted_proxies) };
        let socket =
            flags.admin_socket.or(file.admin_socket).map(|path| saved_path("admin_socket", &path)).transpose()?;
        let reboot_absence = flags.reboot_absence.or(file.reboot_absence).map(|absence| absence.as_millis() as u64);
        let core_millis = flags.overcommit_cpu.or(file.overcommit_cpu.map(|factor| (factor * 1000.0).round() as u32));
        let admin_tls = flags.admin_tls.or(file.admin_tls).map(with_absolute_paths);
        let unprotected = flags.unprotected_sync_volumes.or(file.unprotected_sync_volumes);
        let extension = previous.extension;
        let saved = SavedOptions {
            listen: flags.listen.or(file.listen).or(previous.listen),
            admin_listen: flags.admin_listen.or(file.admin_listen).or(previous.admin_listen),
            admin_socket: socket.or(previous.admin_socket),
            admin_names: names.or(previous.admin_names),
            log_format: flags.log_format.or(file.log_format).or(previous.log_format),
            extension: SavedOptionsExtension {
                reboot_absence_ms: reboot_absence.or(extension.reboot_absence_ms),
                core_millis: core_millis.or(extension.core_millis),
                keep_memory: flags.keep_memory.or(file.reserved_memory).or(extension.keep_memory),
                kvm: flags.kvm.or(file.kvm).or(extension.kvm),
                transfer_rate: flags.transfer_rate.or(file.transfer_rate).or(extension.transfer_rate),
                unprotected_sync_volumes: unprotected.or(extension.unprotected_sync_volumes),
                admin_tls: admin_tls.or(extension.admin_tls),
                ingress: flags.ingress.or(file.ingress).or(extension.ingress),
                acme_directory: acme_directory.or(extension.acme_directory),
                acme_contact: flags.acme_contact.or(file.acme_contact).or(extension.acme_contact),
                trusted_proxies: proxies.or(extension.trusted_proxies),
                acme_config: acme_config.or(extension.acme_config),
                traffic: traffic.or(extension.traffic),
                ..extension
            },
        };
        let (name, advertise) = (flags.name.or(file.name), flags.advertise.or(file.advertise));
        let options = Self::from_saved(data_dir, saved)?;
        let options = NodeOptions { name, advertise, zone: flags.zone.or(file.zone), labels, ..options };
        options.check()?;
        Ok(options)
    }

    /// Applies the defaults. Options that are never saved stay unset.
    fn from_saved(data_dir: PathBuf, saved: SavedOptions) -> Result<Self, ConfigError> {
        let traffic = saved.extension.traffic.resolve();
        let traffic = traffic.map_err(|InvalidOption { option, message }| ConfigError::Invalid { option, message })?;
        let trusted_proxies = ingress::parse_proxies(saved.extension.trusted_proxies.as_deref().unwrap_or_default())
            .map_err(|error| ConfigError::Invalid { option: "trusted_proxies", message: error.to_string() })?;
        Ok(NodeOptions {
            name: None,
            listen: saved.listen.unwrap_or((Ipv4Addr::UNSPECIFIED, FABRIC_PORT).into()),
            advertise: None,
            admin_listen: saved.admin_listen.unwrap_or((Ipv4Addr::LOCALHOST, ADMIN_PORT).into()),
            admin_socket: saved.admin_socket.as_ref().map_or_else(|| default_socket(&data_dir), PathBuf::from),
            admin_names: saved.admin_names.clone().unwrap_or_default(),
            admin_tls: saved.extension.admin_tls.clone().unwrap_or_default(),
            zone: None,
            labels: None,
            log_format: saved.log_format.unwrap_or_default(),
            reboot_absence: saved.extension.reboot_absence_ms.map_or(REBOOT_ABSENCE, Duration::from_millis),
            core_millis: saved.extension.core_millis.unwrap_or(1000),
            reserved_memory: saved.extension.keep_memory.unwrap_or(0),
            kvm: saved.extension.kvm.unwrap_or_default(),
            transfer_rate: saved.extension.transfer_rate.unwrap_or(0),
            unprotected_sync_volumes: saved.extension.unprotected_sync_volumes.unwrap_or(false),
            ingress: saved.extension.ingress.unwrap_or_default(),
            acme: resolve_acme(&saved.extension)?,
            traffic,
            trusted_proxies,
            saved,
            data_dir,
        })
    }

    fn check(&self) -> Result<(), ConfigError> {
        let invalid = |option, message: String| Err(ConfigError::Invalid { option, message });
        if self.admin_socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            let message =
                format!("path {} exceeds the limit of {SOCKET_PATH_BYTES_MAX} bytes", self.admin_socket.display());
            return invalid("admin_socket", message);
        }
        if let Some(address) = self.advertise.filter(|address| address.ip().is_unspecified() || address.port() == 0) {
            return invalid(
                "advertise",
                format!("expected an IP address and port that other nodes can reach, got {address}"),
            );
        }
        if self.reboot_absence.is_zero() || self.reboot_absence > ABSENCE_MAX {
            let message =
                format!("expected a duration of up to one hour, got {}", human::duration(self.reboot_absence));
            return invalid("reboot_absence", message);
        }
        if !CORE_MILLIS_RANGE.contains(&self.core_millis) {
            let message = format!("expected a factor from 1 to 16, got {}", f64::from(self.core_millis) / 1000.0);
            return invalid("overcommit_cpu", message);
        }
        // Apply the ledger's own checks, so that values it would refuse are never saved.
        let zone = self.zone.as_deref().map_or(Ok(()), fabric::model::check_zone);
        let checked = zone.and_then(|()| self.labels.as_ref().map_or(Ok(()), fabric::model::check_labels));
        checked.or_else(|error| invalid(error.field, format!("expected {}, got {}", error.rule, error.value)))
    }
}

#[cfg(test)]
mod tests;

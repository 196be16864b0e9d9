//! The OCI image configuration, with Docker's extensions.
//!
//! Parsing is lenient: images come from many tools, so unknown fields are ignored. The configuration itself is stored
//! unchanged ([`super::image::ImageV2::config`]).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::manifest::ImageManifest;

/// An image's process settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageConfig {
    /// Executable and leading arguments, unless the machine overrides the entrypoint.
    pub entrypoint: Vec<String>,
    /// Arguments after the entrypoint, or the whole command if there is none. A machine may override them.
    pub cmd: Vec<String>,
    /// Environment, `(name, value)`.
    pub env: Vec<(String, String)>,
    /// Working directory; empty means `/`.
    pub workdir: String,
    /// User and group as in `docker run --user`: names or numbers, `user[:group]`. Empty means root.
    pub user: String,
    /// Signal that stops the process, by name (`SIGQUIT`) or number; empty means `SIGTERM`.
    pub stop_signal: String,
    /// Listening ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Directories whose data should outlive the machine.
    pub volumes: Vec<String>,
    pub health_check: Option<HealthCheck>,
    /// Docker's `SHELL`, which runs shell-form health checks.
    pub shell: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// CPU architecture, as registries name it: `amd64`, `arm64`.
    pub architecture: String,
    /// CPU variant, such as `v7`; often empty.
    pub variant: String,
    /// Operating system: `linux`.
    pub os: String,
}

/// Docker's `HEALTHCHECK`. A time of zero means Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthCheck {
    /// `["NONE"]`, `["CMD", program, argument...]` or `["CMD-SHELL", line]`.
    pub test: Vec<String>,
    /// Pause between two checks.
    pub interval: Duration,
    pub timeout: Duration,
    /// Time after the start in which failures do not count.
    pub start_period: Duration,
    /// Check interval during `start_period`.
    pub start_interval: Duration,
    /// Consecutive failures after which the process is unhealthy; 0 means Docker's default.
    pub retries: u32,
}

/// A command, which Docker stores either as a string or as a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum StringOrList {
    One(String),
    Many(Vec<String>),
}

impl From<StringOrList> for Vec<String> {
    fn from(words: StringOrList) -> Self {
        match words {
            StringOrList::One(word) => vec![word],
            StringOrList::Many(words) => words,
        }
    }
}

/// A set of names, encoded as the keys of a JSON object that may be missing or null.
type NameSet = Option<BTreeMap<String, IgnoredAny>>;

#[derive(Deserialize)]
struct ConfigJson {
    architecture: Option<String>,
    variant: Option<String>,
    os: Option<String>,
    config: Option<ProcessConfig>,
    rootfs: Option<RootFs>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase")]
struct ProcessConfig {
    user: Option<String>,
    exposed_ports: NameSet,
    env: Option<Vec<String>>,
    entrypoint: Option<StringOrList>,
    cmd: Option<StringOrList>,
    volumes: NameSet,
    working_dir: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    stop_signal: Option<String>,
    healthcheck: Option<HealthJson>,
    shell: Option<StringOrList>,
}

/// Durations are in nanoseconds.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthJson {
    test: Option<Vec<String>>,
    interval: Option<i64>,
    timeout: Option<i64>,
    start_period: Option<i64>,
    start_interval: Option<i64>,
    retries: Option<i64>,
}

impl From<HealthJson> for HealthCheck {
    fn from(health: HealthJson) -> Self {
        let time = |nanos: Option<i64>| Duration::from_nanos(u64::try_from(nanos.unwrap_or(0)).unwrap_or(0));
        HealthCheck {
            test: health.test.unwrap_or_default(),
            interval: time(health.interval),
            timeout: time(health.timeout),
            start_period: time(health.start_period),
            start_interval: time(health.start_interval),
            retries: health.retries.and_then(|retries| u32::try_from(retries).ok()).unwrap_or(0),
        }
    }
}

fn keys(set: NameSet) -> Vec<String> {
    set.unwrap_or_default().into_keys().collect()
}

/// Parses `NAME=value`. A variable without a value, which Docker would inherit from the host, is dropped.
fn parse_env_var(text: String) -> Option<(String, String)> {
    text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// The digests of an image's unpacked layers, lowest first.
pub fn diff_ids(json: &[u8]) -> Result<Vec<String>, serde_json::Error> {
    let file: ConfigJson = serde_json::from_slice(json)?;
    Ok(file.rootfs.and_then(|rootfs| rootfs.diff_ids).unwrap_or_default())
}

impl ImageConfig {
    /// Reads an image configuration.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        let file: ConfigJson = serde_json::from_slice(json)?;
        let process = file.config.unwrap_or_default();
        Ok(ImageConfig {
            entrypoint: process.entrypoint.map(Vec::from).unwrap_or_default(),
            cmd: process.cmd.map(Vec::from).unwrap_or_default(),
            env: process.env.unwrap_or_default().into_iter().filter_map(parse_env_var).collect(),
            workdir: process.working_dir.unwrap_or_default(),
            user: process.user.unwrap_or_default(),
            stop_signal: process.stop_signal.unwrap_or_default(),
            exposed_ports: keys(process.exposed_ports),
            volumes: keys(process.volumes),
            health_check: process.healthcheck.map(HealthCheck::from),
            shell: process.shell.map(Vec::from).unwrap_or_default(),
            labels: process.labels.unwrap_or_default(),
            architecture: file.architecture.unwrap_or_default(),
            variant: file.variant.unwrap_or_default(),
            os: file.os.unwrap_or_default(),
        })
    }

    /// Converts a manifest in smartnode's image format 1, which uses `uname -m` architecture names.
    pub fn from_manifest(manifest: &ImageManifest) -> Self {
        ImageConfig {
            cmd: manifest.command.clone(),
            env: manifest.env.clone(),
            workdir: manifest.workdir.clone(),
            architecture: goarch(&manifest.architecture).to_owned(),
            os: "linux".to_owned(),
            ..Default::default()
        }
    }

    /// The default command line, for machines that set none.
    pub fn command(&self) -> Vec<String> {
        [&self.entrypoint[..], &self.cmd[..]].concat()
    }

    /// Serializes an OCI image configuration for the layers with these `diff_ids`. Includes only the settings that
    /// image format 1 supports.
    pub fn to_json(&self, diff_ids: &[String]) -> Vec<u8> {
        let env: Vec<String> = self.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let config = json!({ "Cmd": self.cmd, "Env": env, "WorkingDir": self.workdir });
        let file = json!({ "architecture": self.architecture, "os": self.os, "config": config });
        with_layers(file, diff_ids).to_string().into_bytes()
    }
}

/// Replaces the layers of an image configuration. The history is replaced as well, since it describes the old layers.
pub fn with_layers(mut file: Value, diff_ids: &[String]) -> Value {
    let history: Vec<Value> = diff_ids.iter().map(|_| json!({ "created_by": "smartnode" })).collect();
    file["rootfs"] = json!({ "type": "layers", "diff_ids": diff_ids });
    file["history"] = json!(history);
    file
}

/// Maps an architecture name from `uname -m` or Rust to the name that registries use.
pub fn goarch(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "x86" | "i386" | "i686" => "386",
        "aarch64" => "arm64",
        "armv6l" | "armv7l" => "arm",
        "powerpc64" | "powerpc64le" | "ppc64le" => "ppc64le",
        "loongarch64" => "loong64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NGINX: &str = r#"{"architecture":"arm64","variant":"v8","os":"linux","created":"2025-04-16T14:50:31Z",
        "config":{"ExposedPorts":{"80/tcp":{}},"Env":["PATH=/usr/sbin:/usr/bin","NGINX_VERSION=1.27.5","A=b=c","LONELY"],
        "Entrypoint":["/docker-entrypoint.sh"],"Cmd":["nginx","-g","daemon off;"],"Labels":{"maintainer":"NGINX"},
        "StopSignal":"SIGQUIT","Volumes":{"/data":{}},"User":"101:101","WorkingDir":"/srv","ArgsEscaped":true,
        "Healthcheck":{"Test":["CMD-SHELL","curl -f http://localhost"],"Interval":30000000000,"Retries":3}},
        "rootfs":{"type":"layers","diff_ids":["sha256:aa"]},"history":[{"created_by":"COPY"}]}"#;

    #[test]
    fn all_config_fields_are_parsed() {
        let config = ImageConfig::parse(NGINX.as_bytes()).unwrap();
        assert_eq!(config.command(), ["/docker-entrypoint.sh", "nginx", "-g", "daemon off;"]);
        assert_eq!(config.env[2], ("A".into(), "b=c".into()));
        assert_eq!(config.env.len(), 3);
        let fields = [&config.user, &config.workdir, &config.stop_signal, &config.architecture, &config.variant];
        assert_eq!(fields, ["101:101", "/srv", "SIGQUIT", "arm64", "v8"]);
        assert_eq!((config.exposed_ports, config.volumes), (vec!["80/tcp".into()], vec!["/data".into()]));
        let check = config.health_check.unwrap();
        assert_eq!((check.interval, check.timeout, check.retries), (Duration::from_secs(30), Duration::ZERO, 3));
        assert_eq!(diff_ids(NGINX.as_bytes()).unwrap(), ["sha256:aa"]);
    }

    #[test]
    fn missing_null_and_string_fields_parse_as_in_docker() {
        let bare = ImageConfig::parse(b"{}").unwrap();
        assert_eq!(bare, ImageConfig::default());
        let nulls = br#"{"config":{"Entrypoint":null,"Cmd":"/bin/sh","Env":null,"Labels":null,"Volumes":null}}"#;
        assert_eq!(ImageConfig::parse(nulls).unwrap().command(), ["/bin/sh"]);
        assert_eq!(ImageConfig::parse(br#"{"config":null}"#).unwrap(), bare);
        assert!(ImageConfig::parse(b"[]").is_err());
    }

    #[test]
    fn format_1_config_round_trips_through_json() {
        let manifest = ImageManifest {
            command: vec!["/bin/sh".into()],
            env: vec![("A".into(), "b".into())],
            workdir: "/srv".into(),
            architecture: "x86_64".into(),
            ..Default::default()
        };
        let config = ImageConfig::from_manifest(&manifest);
        assert_eq!(ImageConfig::parse(&config.to_json(&[])).unwrap(), config);
        assert_eq!(config.architecture, "amd64");
    }
}

//! JavaScript apps.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Attachment, SetSecret};

/// Prefix of the environment variables of an app's machines that hold the app's own variables.
pub const APP_VARIABLE_PREFIX: &str = "APP_VAR_";

/// The code of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppCode {
    /// Name of the module whose default export answers requests.
    pub main: String,
    /// Sources by their paths, such as `main.js` and `lib/pages.ts`. Packages must be bundled.
    pub modules: BTreeMap<String, String>,
    /// The source map of a bundle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map: Option<String>,
}

/// Limits of an app and its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AppLimits {
    /// CPU time of a request until its answer begins.
    pub cpu_ms: u64,
    /// Memory of the app, for all its requests together.
    pub memory_bytes: u64,
    /// Time until an answer begins.
    pub run_ms: u64,
    /// Bytes of a request's body.
    pub body_bytes: u64,
    /// Calls of `fetch` during a request.
    pub subrequests: u32,
}

impl Default for AppLimits {
    fn default() -> Self {
        AppLimits { cpu_ms: 1_000, memory_bytes: 128 << 20, run_ms: 30_000, body_bytes: 10 << 20, subrequests: 50 }
    }
}

/// Least and most instances of an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppInstances {
    /// The least number; 0 needs a domain.
    pub min: u32,
    /// The largest number.
    pub max: u32,
}

/// Another engine than the node's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppEngine {
    /// `workerd`, `deno` or `bun`.
    pub name: String,
    /// The digests of uploaded chunks that are its program, one after the other.
    pub chunks: Vec<String>,
}

/// How an app runs. An app that exists keeps what is absent, except for its limits and its engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AppSettings {
    /// Variables, which it finds in `env`.
    pub env: BTreeMap<String, String>,
    /// The port that leads to it on every node; without a port and a domain it gets a free one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Domains by which front doors lead to it.
    pub domains: Vec<String>,
    /// Networks, which `fetch` needs.
    pub networks: Vec<Attachment>,
    /// Its number of instances.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<AppInstances>,
    /// It has a database, `env.DB`.
    pub db: bool,
    /// Schedules on which `scheduled` is called, as for cron.
    pub schedules: Vec<String>,
    /// Its limits.
    pub limits: AppLimits,
    /// Another engine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<AppEngine>,
}

/// A new version of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutApp {
    /// Its code.
    pub code: AppCode,
    /// How it runs.
    #[serde(default)]
    pub settings: AppSettings,
    /// It runs beside the present version, with that one's settings, and gets none of its requests.
    #[serde(default)]
    pub preview: bool,
}

/// A return to an earlier version of an app.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RollBackApp {
    /// The version; absent stands for the one before the present one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u32>,
}

/// The part of an app's requests that a version gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = AppPart))]
pub struct AppTrafficShare {
    /// The version.
    pub version: u32,
    /// Its percentage.
    pub percent: u8,
}

/// How an app's requests are divided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppTraffic {
    /// The versions that run, with 100 percent together. All others end.
    pub parts: Vec<AppTrafficShare>,
}

/// All schedules of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppSchedules {
    /// Each as for cron, in UTC.
    pub schedules: Vec<String>,
}

/// A change of an app.
#[derive(Clone)]
pub enum AppChange {
    /// A new version.
    Deploy(Box<PutApp>),
    /// An earlier version.
    RollBack(RollBackApp),
    /// Other parts for its versions.
    Traffic(AppTraffic),
    /// Other schedules.
    Schedules(AppSchedules),
    /// A secret gets a value, or is deleted.
    Secret(String, Option<SetSecret>),
    /// Its end.
    Delete,
}

/// A machine of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AppInstance {
    /// Its name.
    pub name: String,
    /// Name of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether the machine is ready.
    pub ready: bool,
    /// The reason why it is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A version of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AppVersion {
    /// Counted from 1.
    pub number: u32,
    /// When it was deployed.
    pub created_ms: u64,
}

/// A version that runs beside the app's own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AppPreview {
    /// Its number.
    pub version: u32,
    /// The address of this version alone. Nodes leave it empty, since only a client knows by which name it reaches them.
    pub url: String,
    /// The port that leads to this version alone, on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Percentage of the requests at the app's domains.
    pub percent: u8,
}

/// An app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct App {
    /// Its name.
    pub name: String,
    /// Its address by its first domain. Without a domain, nodes leave it empty.
    pub url: String,
    /// The port that leads to it on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The version that it runs.
    pub version: u32,
    /// Instances that are ready.
    pub ready: u32,
    /// Instances that it is to have.
    pub wanted: u32,
    /// When it was first deployed.
    pub created_ms: u64,
    /// Why an instance cannot be created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// Its machines.
    pub instances: Vec<AppInstance>,
    /// Schedules on which its function `scheduled` is called; absent in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<String>,
    /// Other versions that are running beside it; absent in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub previews: Vec<AppPreview>,
    /// Versions for a rollback; absent in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<AppVersion>,
    /// Names of its variables.
    pub variables: Vec<String>,
    /// Names of its secrets.
    pub secrets: Vec<String>,
}

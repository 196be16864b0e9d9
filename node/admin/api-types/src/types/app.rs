//! JavaScript apps.

use std::collections::BTreeMap;

pub use fabric::model::{APP_LABEL, is_app_command};
use serde::{Deserialize, Serialize};

use super::{Attachment, Commit, NodeName, SetSecret, VolumeReplication};

/// The port on which an app listens inside its machines.
pub const APP_PORT: u16 = 8080;
/// Prefix of the machine environment variables that hold an app's variables.
pub const APP_VARIABLE_PREFIX: &str = "APP_VAR_";
/// The machine environment variable that holds the key to the stores on an app's volume.
pub const APP_STORES_KEY_VARIABLE: &str = "SMARTNODE_STORES_KEY";

/// The tenant whose engine is available to all tenants. It must have no parent, so only operators can create it.
pub const SHARED_ENGINES_TENANT: &str = "smartnode-engines";
/// In [`AppSettings::clear`], declines a port that was not requested.
pub const APP_AUTOMATIC_PORT: &str = "automatic_port";
/// The values of [`AppSettings::clear`].
pub const APP_CLEARABLE_SETTINGS: [&str; 6] =
    ["port", APP_AUTOMATIC_PORT, "domains", "networks", "schedules", "health_path"];
/// Maximum size of [`AppWorker::manifest`].
pub const APP_MANIFEST_BYTES_MAX: usize = 8 << 20;
/// The variable that names the socket to which an app reports its response counts. Its node sets it if the app has a
/// published port.
pub const APP_RESPONSES_VARIABLE: &str = "SMARTNODE_RESPONSES_SOCKET";
/// Maximum secrets of an app, which is the limit for a machine.
pub const APP_SECRETS_MAX: usize = 48;

/// The name of the service that serves the stores of an app whose instances have no volume.
pub fn app_stores_service(app: &str) -> String {
    format!("{app}-stores")
}

/// The code of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppCode {
    /// Name of the module whose default export handles requests.
    pub main: String,
    /// Sources by their paths, such as `main.js` and `lib/pages.ts`. Packages must be bundled.
    pub modules: BTreeMap<String, String>,
    /// The source map of a bundle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map: Option<String>,
}

/// Limits of an app and its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AppLimits {
    /// CPU time per request until the response starts.
    pub cpu_ms: u64,
    /// Memory shared by all of the app's requests.
    pub memory_bytes: u64,
    /// Wall-clock time until the response starts.
    pub run_ms: u64,
    /// Maximum request body size.
    pub body_bytes: u64,
    /// Maximum `fetch` calls per request.
    pub subrequests: u32,
}

impl Default for AppLimits {
    fn default() -> Self {
        AppLimits { cpu_ms: 1_000, memory_bytes: 128 << 20, run_ms: 30_000, body_bytes: 10 << 20, subrequests: 50 }
    }
}

impl AppLimits {
    /// The limits of a new app. On workerd, exceeding one restarts the whole instance, so they are higher: the process
    /// can use twice `memory_bytes`, which suits 10,000 idle Durable Objects of 0.26 MiB.
    pub fn for_engine(is_workerd: bool) -> Self {
        let default = AppLimits::default();
        if is_workerd { AppLimits { cpu_ms: 10_000, memory_bytes: 1536 << 20, ..default } } else { default }
    }
}

/// The range of an app's instance count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppInstances {
    /// Minimum count. May be 0 only if the app has a domain.
    pub min: u32,
    /// Maximum count.
    pub max: u32,
}

/// The JavaScript engine of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppEngine {
    /// `quickjs` (built in), `workerd`, `deno` or `bun`.
    pub name: String,
    /// Digests of the uploaded chunks of the engine binary, in order. Omit them for `quickjs` and the installed `workerd`.
    #[serde(default)]
    pub chunks: Vec<String>,
}

/// The settings, bindings and files of a Workers project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppWorker {
    /// The name in the wrangler file, which can differ from the app's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// JSON text of up to 8 MiB, such as `{"compatibility_date": "2025-01-01", "bindings": {"KV": {"type": "kv"}}}`.
    pub manifest: String,
    /// Digests of the uploaded chunks of the files that the manifest refers to, in order.
    #[serde(default)]
    pub files: Vec<String>,
    /// The project's cron triggers. They replace the app's schedules, unless `settings.schedules` is set. An empty list
    /// removes the schedules only if the current version has triggers.
    #[serde(default)]
    pub crons: Vec<String>,
}

/// A request to install workerd.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct InstallAppEngine {
    /// The version, as numbers and dots.
    pub version: String,
    /// The digest of the npm package, as `sha512-BASE64`. Clients use it to verify their own download.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<String>,
    /// Digests of the uploaded chunks of the binary, in order.
    pub chunks: Vec<String>,
    /// Adds the binary to the tenant's engine of this version, for another CPU architecture.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub variant: bool,
}

/// An installed engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InstalledAppEngine {
    /// `workerd`.
    pub name: String,
    /// The version, as numbers and dots.
    pub version: String,
    /// The digest of the npm package, if the engine came from one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<String>,
    /// Whether an operator installed the engine for all tenants.
    pub shared: bool,
    /// Whether new versions of apps get this engine.
    pub active: bool,
    /// The CPU architectures that have a binary: `amd64` or `arm64`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub architectures: Vec<String>,
    /// Size of the binary.
    pub size_bytes: u64,
    /// When it was installed.
    pub created_ms: u64,
}

/// The engines that are available to a tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppEngines {
    /// The node's CPU architecture: `x86_64` or `aarch64`.
    pub architecture: String,
    /// The architectures of all nodes that run machines: `amd64` or `arm64`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cluster_architectures: Vec<String>,
    /// The tenant's own engine and the shared one, most recently installed first.
    pub items: Vec<InstalledAppEngine>,
}

/// A resource in an app's `env`, or a queue that the app consumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppBinding {
    /// The name in `env`, or the name of a consumed queue.
    pub name: String,
    /// `kv`, `d1`, `r2`, `queue`, `queue-consumer`, `durable-object`, `service`, `assets`, `module`,
    /// `version-metadata`, `rate-limit` or `hyperdrive`.
    pub kind: String,
    /// The bucket, queue, class or module; for a database, its last migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The other app that serves the binding or holds its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The id of a KV namespace, database or bucket in the wrangler file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The name of the store in the app that holds it, if that is not the binding's name. Absent for a bucket on S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
}

/// Runtime settings of an app. Omitted fields keep their current values, except an uploaded `engine`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AppSettings {
    /// Variables available in `env`.
    pub env: BTreeMap<String, String>,
    /// The port published on every node. A new app with neither a port nor a domain is assigned a free port, which
    /// closes when it gets a domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Domains that the ingress routes to the app.
    pub domains: Vec<String>,
    /// Attached networks. The app needs one to call `fetch`.
    pub networks: Vec<Attachment>,
    /// Instance count. For several, the stores on the app's volume move to the service `NAME-stores`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<AppInstances>,
    /// Whether the app has a database, `env.DB`.
    pub db: bool,
    /// The replication mode of the app's volume. With `sync` or `strict`, acknowledged writes survive the loss of a
    /// node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<VolumeReplication>,
    /// Cron schedules for the app's `scheduled` handler.
    pub schedules: Vec<String>,
    /// Resource limits; replaces all of them. If omitted, a new app on workerd gets 10 s of CPU time and 1.5 GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<AppLimits>,
    /// An instance is healthy only while a GET request for this path returns a status below 400.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_path: Option<String>,
    /// Variables to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove_env: Vec<String>,
    /// Settings whose current values are not kept: `port`, `domains`, `networks`, `schedules` or `health_path`.
    /// `automatic_port` clears only a port that was not requested, from feature level 7 on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clear: Vec<String>,
    /// Bindings and Durable Object classes whose data this version may leave unbound. Leaving other data unbound is
    /// refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unbind: Option<Vec<String>>,
    /// Whether the app's new stores stay separate from those of other apps with the same ids.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private_stores: Option<bool>,
    /// The JavaScript engine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<AppEngine>,
}

impl AppSettings {
    pub fn clears(&self, setting: &str) -> bool {
        self.clear.iter().any(|cleared| cleared == setting)
    }
}

/// A new version of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutApp {
    /// Source code.
    pub code: AppCode,
    /// The rest of a Workers project. If omitted, the app keeps its current manifest, files and
    /// engine, unless `settings.engine` names an engine other than the installed `workerd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<AppWorker>,
    /// Runtime settings.
    #[serde(default)]
    pub settings: AppSettings,
    /// Secrets to set with this version, by name. The app keeps its other secrets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SetSecret>,
    /// Deploy as a preview, which runs alongside the current version with the same settings but receives none of its
    /// traffic.
    #[serde(default)]
    pub preview: bool,
    /// Finish the operation only when the version has succeeded or failed. Otherwise a `monitor` operation follows.
    /// Ignored for a preview.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wait: bool,
    /// How long the instances must stay healthy before the version succeeds. Default: 15 s. At most one hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable_ms: Option<u64>,
    /// The commit that is deployed. The version records it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
}

/// A request to roll an app back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RollBackApp {
    /// The target version. Defaults to the previous one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u32>,
}

/// One version's share of an app's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = AppPart))]
pub struct AppTrafficShare {
    /// The version.
    pub version: u32,
    /// Percentage of requests.
    pub percent: u8,
}

/// The traffic split of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppTraffic {
    /// The versions to run. Percentages must total 100. All other versions are stopped.
    pub parts: Vec<AppTrafficShare>,
}

/// All schedules of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppSchedules {
    /// Cron expressions, in UTC.
    pub schedules: Vec<String>,
}

/// A change to several secrets of an app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct UpdateAppSecrets {
    /// Secrets to set, by name.
    pub set: BTreeMap<String, SetSecret>,
    /// Names of secrets to delete, if the app has them.
    pub delete: Vec<String>,
}

#[derive(Clone)]
pub enum AppChange {
    Deploy(Box<PutApp>),
    RollBack(RollBackApp),
    Traffic(AppTraffic),
    Schedules(AppSchedules),
    /// Sets a secret, or deletes it if `None`.
    Secret(String, Option<SetSecret>),
    Secrets(UpdateAppSecrets),
    Delete,
}

/// A machine of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppInstance {
    /// Machine name.
    pub name: String,
    /// Node name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeName>,
    /// Whether the machine is ready.
    pub ready: bool,
    /// Why the machine is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A version of an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppVersion {
    /// Version number, starting at 1.
    pub number: u32,
    /// When it was deployed.
    pub created_ms: u64,
    /// The commit that was deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
}

/// A version that runs alongside the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppPreview {
    /// Version number.
    pub version: u32,
    /// The URL of this version. Left empty by the server, since only the client knows the node's external host name.
    pub url: String,
    /// The port of this version, on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Percentage of requests to the app's domains that this version receives.
    pub percent: u8,
}

/// An app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct App {
    /// App name.
    pub name: String,
    /// URL based on the first domain. Empty if there is no domain.
    pub url: String,
    /// The port published on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Current version.
    pub version: u32,
    /// Instances that are ready.
    pub ready: u32,
    /// Desired instance count.
    pub wanted: u32,
    /// When it was first deployed.
    pub created_ms: u64,
    /// Why an instance cannot be created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// The app's machines.
    pub instances: Vec<AppInstance>,
    /// Cron schedules for the app's `scheduled` handler. Omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<String>,
    /// Other running versions; absent in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub previews: Vec<AppPreview>,
    /// Versions for a rollback; absent in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<AppVersion>,
    /// The current version's engine: `quickjs`, `workerd`, `deno`, `bun`, or `none` for a static site. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    /// The version of an installed engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_version: Option<String>,
    /// The name in the wrangler file of a Workers project; absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The bindings of a Workers project; absent in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bindings: Vec<AppBinding>,
    /// Whether the app has only the listed bindings, and no implicit `KV` or `DB`; absent in lists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declared_bindings_only: bool,
    /// The volume that stores the app's databases, objects and queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// The service that mounts the volume, if the app's instances do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stores_service: Option<String>,
    /// Failovers that may have discarded acknowledged writes to the volume, until their alert is acknowledged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_writes: Vec<crate::ops::AppWriteLoss>,
    /// Resource limits. Absent before version 0.6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<AppLimits>,
    /// Variable names.
    pub variables: Vec<String>,
    /// Secret names.
    pub secrets: Vec<String>,
}

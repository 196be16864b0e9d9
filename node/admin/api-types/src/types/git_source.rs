//! Git sources, and the commits of versions.

mod check;
mod pattern;

use std::collections::BTreeMap;

pub use fabric::model::{GIT_FOLLOWER_DISK_BYTES, GIT_SOURCE_LABEL, git_follower_service};
use serde::{Deserialize, Serialize};

pub use self::check::*;

/// The image that a tenant's followers run in, if the tenant has it.
pub const GIT_IMAGE: &str = "smartnode-git";
/// The subcommand that a follower runs, without arguments.
pub const GIT_FOLLOWER_COMMAND: &str = "git-follower";
/// The follower's environment variable with the source's name. `SMARTNODE_ADMIN` and `SMARTNODE_TENANT` are also set.
pub const GIT_SOURCE_VARIABLE: &str = "SMARTNODE_GIT_SOURCE";
/// The follower's file with the value of [`GitSettings::credential`]. Only root can read it.
pub const GIT_CREDENTIAL_FILE: &str = "/run/secrets/git-credential";
/// The follower's file with the value of [`GitHook::secret`]. Only root can read it.
pub const GIT_HOOK_SECRET_FILE: &str = "/run/secrets/git-hook";
/// The follower's file with the value of [`GitPreviews::secrets`]. Only root can read it.
pub const GIT_PREVIEW_SECRETS_FILE: &str = "/run/secrets/git-previews";
/// The port on which a follower receives hooks.
pub const GIT_HOOK_PORT: u16 = 8080;
/// The message of a released commit while the version of another runs.
pub const GIT_REPLACED_MESSAGE: &str = "replaced by a rollback or a manual deployment";

/// The commit that a version was deployed from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Commit {
    /// The object name: 7 to 64 lowercase hexadecimal digits.
    pub id: String,
    /// The branch, up to 200 bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub branch: String,
    /// The first line of the commit message, up to 200 bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
}

/// What a repository contains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum GitKind {
    /// Detected from its files.
    #[default]
    Auto,
    /// A compose project.
    Project,
    /// A JavaScript app.
    App,
}

/// The endpoint for hooks from GitHub, GitLab or Gitea.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct GitHook {
    /// A domain with an optional path, such as `shop.example.org/.hook`.
    pub domain: String,
    /// The name of the secret that signs hooks.
    pub secret: String,
}

/// A domain that is routed to the project or app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct GitDomain {
    /// The host name.
    pub host: String,
    /// The project's service. Default: its only web service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The service's port. Default: its only port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// The branches that get previews.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct GitPreviews {
    /// A branch name in which `*` matches any text, such as `feature/*`. Up to 200 bytes.
    pub pattern: String,
    /// Each preview gets a host name directly below this domain.
    pub domain: String,
    /// A preview ends this long after its last commit was deployed: 1 s to one year. Default: 7 days.
    pub ttl_ms: u64,
    /// Maximum number of previews, 1 to 20. Default: 5.
    pub max: u32,
    /// Start each preview with clones of the project's volumes.
    pub clone_volumes: bool,
    /// Variables of previews, which get none of the source's own.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// The name of a secret with `NAME=value` lines: the secret values of previews.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets: Option<String>,
}

impl Default for GitPreviews {
    fn default() -> Self {
        let (pattern, domain, variables, secrets) = Default::default();
        GitPreviews { pattern, domain, ttl_ms: 7 * 86_400_000, max: 5, clone_volumes: false, variables, secrets }
    }
}

/// The settings of a git source. At most 32 KiB as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct GitSettings {
    /// An `https`, `http` or `ssh` URL, or `USER@HOST:PATH`, of up to 512 bytes and without credentials. Required.
    pub url: String,
    /// The branch, up to 200 bytes. Default: `main`.
    pub branch: String,
    /// The directory of the project or app within the repository. Default: its root.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Up to 8 compose files, or an app's main file, relative to `path`. Default: those that the client finds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
    /// What the repository contains.
    pub kind: GitKind,
    /// The name of a secret with an SSH private key, or for HTTP with a token or `USER:TOKEN`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
    /// The SSH server's keys, in the format of `known_hosts`, up to 4 KiB. Default: the key of the first connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub known_hosts: Option<String>,
    /// The PEM certificates of the HTTPS server's CA, up to 16 KiB. Default: the system's CAs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_pem: Option<String>,
    /// The endpoint for hooks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hook: Option<GitHook>,
    /// The time between polls: 1 s to one day. Default: 60 s.
    pub interval_ms: u64,
    /// How long a release must stay healthy before it succeeds. Default: 15 s. At most one hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stable_ms: Option<u64>,
    /// Variables for the compose file's interpolation, or the app's variables.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// A domain for the project or app. The tenant must own it, and that of previews.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<GitDomain>,
    /// For an app: the path that must return a status below 400, or `none`. Default: the app's own setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_path: Option<String>,
    /// For an app: add a database. The app keeps it if this is turned off.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub db: bool,
    /// Previews of other branches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previews: Option<GitPreviews>,
}

impl GitSettings {
    /// Whether a branch gets a preview.
    pub fn is_preview(&self, branch: &str) -> bool {
        branch != self.branch && self.previews.as_ref().is_some_and(|it| pattern::matches_pattern(&it.pattern, branch))
    }
}

impl Default for GitSettings {
    fn default() -> Self {
        GitSettings {
            url: String::new(),
            branch: "main".to_owned(),
            path: None,
            files: Vec::new(),
            kind: GitKind::Auto,
            credential: None,
            known_hosts: None,
            ca_pem: None,
            hook: None,
            interval_ms: 60_000,
            stable_ms: None,
            variables: BTreeMap::new(),
            domain: None,
            health_path: None,
            db: false,
            previews: None,
        }
    }
}

/// The progress of a commit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum GitState {
    /// The commit is being fetched.
    #[default]
    Fetching,
    /// Its images are being built.
    Building,
    /// Its version is being deployed.
    Releasing,
    /// Its version has succeeded.
    Released,
    /// It was not released; see `message`.
    Failed,
    /// Its preview has ended.
    Expired,
}

/// The last commit of a branch that the follower has attempted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct GitBranchStatus {
    /// The branch, up to 200 bytes.
    pub branch: String,
    /// The commit's object name.
    pub commit: String,
    /// The first line of the commit message, up to 200 bytes.
    pub subject: String,
    /// The commit's progress.
    pub state: GitState,
    /// Why the commit failed, up to 1 KiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The project or app. Any name but the source's is a preview, which is deleted with the source. Empty if the
    /// branch has none.
    pub name: String,
    /// Whether `name` is a project or an app; `auto` until that is known.
    pub kind: GitKind,
    /// The URL of the project or app, up to 512 bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The source's `generation` when the attempt began.
    pub generation: u64,
    /// How often the commit has been attempted in this generation.
    pub attempts: u32,
    /// When the next attempt begins, after a failure that the commit did not cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_ms: Option<u64>,
    /// The last version of the project or app when the attempt began.
    pub base_version: u64,
    /// A fingerprint of the released files, up to 64 bytes.
    pub tree: String,
    /// When the attempt began.
    pub started_ms: u64,
    /// When `state` last changed.
    pub updated_ms: u64,
}

/// The follower's report. At most 96 KiB as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct GitStatus {
    /// The source's `polls` when the last finished poll began.
    pub polls: u64,
    /// Why the last poll failed, up to 1 KiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The `known_hosts` lines that were pinned at the first SSH connection, up to 4 KiB. A new URL clears them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_key: Option<String>,
    /// The followed branch and the branches with previews. At most 64.
    pub branches: Vec<GitBranchStatus>,
}

/// A project's or app's link to a branch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GitSource {
    /// The name of the project or app.
    pub name: String,
    /// The settings.
    pub settings: GitSettings,
    /// The follower's last report.
    pub status: GitStatus,
    /// Raised when the source is set and by each retry. A commit is attempted once per generation.
    pub generation: u64,
    /// Raised when the source is set and by each request to poll.
    pub polls: u64,
    /// The follower's service. Its log shows the clones, builds and releases.
    pub service: String,
    /// Why nothing is deployed: the follower's service is missing, stopped or changed. Setting the source repairs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl GitSource {
    /// The status of the followed branch.
    pub fn followed(&self) -> Option<&GitBranchStatus> {
        self.status.branches.iter().find(|status| status.branch == self.settings.branch)
    }
}

/// A request to poll a repository.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PollGitSource {
    /// Deploy the newest commit even if it has been attempted. This ends a rollback.
    pub retry: bool,
}

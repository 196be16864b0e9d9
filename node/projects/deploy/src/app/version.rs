//! The engine and bindings of an app's version. They are stored in a variable of the version's image, which any node
//! can read without fetching the image's files.

use std::collections::BTreeSet;

use fabric::{Code, Digest};
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{AppBinding, AppLimits, Commit, MachineSpec};

use super::object_keys::ObjectKeys;
use super::service::{Service, image_name};
use super::store_record::{Kind, Record};
use super::{copies, database, home, links, uploaded};
use crate::client::DeployJob;

const VARIABLE: &str = "SMARTNODE_WORKER";
const COMMIT_VARIABLE: &str = "SMARTNODE_APP_COMMIT";
/// Below the limit for an image's variables.
const VARIABLE_BYTES_MAX: usize = 30 << 10;
/// Memory added to the app's limit, for the engine and for the overlap while one app instance shuts down and the next
/// starts.
const MEMORY_OVERHEAD_BYTES: u64 = 64 << 20;
/// Additional memory for workerd's own heap and program pages.
const WORKERD_BYTES: u64 = 128 << 20;
/// The supervisor of workerd uses this fraction of the app's limit for the cache.
const CACHE_MEMORY_DIVISOR: u64 = 8;

/// A version that was deployed with a manifest. This is a stored format: add fields with defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WorkerInfo {
    /// The name in the wrangler file.
    pub project: Option<String>,
    /// The version of workerd. `None` for QuickJS and static sites.
    pub workerd: Option<String>,
    pub is_static: bool,
    pub needs_volume: bool,
    /// Whether the project has cron triggers.
    pub has_crons: bool,
    pub bindings: Vec<AppBinding>,
    pub dead_letter_queues: Vec<String>,
    /// The Durable Object classes whose storage key is not their name.
    pub renamed_classes: ObjectKeys,
    /// Whether the app was created after bindings began to behave as in Miniflare. Later versions inherit this.
    pub follows_miniflare: bool,
    /// The Durable Object classes, if there is a record of `stores`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<String>,
    /// `None` for a version from before apps could share stores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stores: Option<Record>,
}

impl WorkerInfo {
    pub(crate) fn record(&self) -> Record {
        self.stores.clone().unwrap_or_else(|| Record::of_bindings(&self.bindings))
    }

    /// The storage keys of the Durable Object classes. An older version lists only those that it binds or has renamed.
    pub(crate) fn class_keys(&self) -> ObjectKeys {
        let bound = self.bindings.iter().filter(|it| it.kind == "durable-object").filter_map(|it| it.target.as_ref());
        let named = bound.chain(&self.classes).map(|class| (class.clone(), class.clone()));
        named.chain(self.renamed_classes.clone()).collect()
    }

    /// The other apps whose volumes have stores of this version.
    pub(crate) fn homes(&self) -> BTreeSet<&str> {
        let stored = self.bindings.iter().filter(|it| Kind::of(it).is_some_and(|kind| kind != Kind::Kv));
        stored.filter_map(|binding| binding.app.as_deref()).collect()
    }

    pub(crate) fn consumes_queues(&self) -> bool {
        self.bindings.iter().any(|binding| binding.kind == super::manifest::QUEUE_CONSUMER)
    }

    /// The reason why the version must run in the process that has the app's volume.
    pub(crate) fn volume_reason(&self) -> Option<&'static str> {
        if self.workerd.is_none() && !self.is_static {
            return Some("does not run on workerd");
        }
        (!self.class_keys().is_empty()).then_some("has Durable Objects")
    }

    /// The image variable that stores this.
    pub(crate) fn to_variable(&self) -> Result<(String, String)> {
        let text = serde_json::to_string(self).unwrap_or_default();
        if text.len() > VARIABLE_BYTES_MAX {
            return Err(Failure::new(Code::TooLarge, "the names of the app's bindings exceed the limit of 30 KiB"));
        }
        Ok((VARIABLE.to_owned(), text))
    }
}

/// The image and description of a version. `None` for a version without a manifest.
pub(crate) async fn read(job: &DeployJob<'_>, app: &str, number: u32) -> Result<Option<(Digest, WorkerInfo)>> {
    read_image(job, &image_name(app, number)).await
}

pub(crate) async fn read_image(job: &DeployJob<'_>, image: &str) -> Result<Option<(Digest, WorkerInfo)>> {
    let Some((digest, variables)) = job.context.image_variables(image).await? else {
        return Ok(None);
    };
    Ok(parse(&variables).map(|info| (digest, info)))
}

fn parse(variables: &[(String, String)]) -> Option<WorkerInfo> {
    serde_json::from_str(&variables.iter().find(|(name, _)| name == VARIABLE)?.1).ok()
}

/// The image variable that stores a version's commit.
pub(crate) fn commit_variable(commit: &Commit) -> (String, String) {
    (COMMIT_VARIABLE.to_owned(), serde_json::to_string(commit).unwrap_or_default())
}

/// The commit of a version, if it has one and its image is available.
pub(crate) async fn read_commit(job: &DeployJob<'_>, app: &str, number: u32) -> Option<Commit> {
    parse_commit(&job.context.image_variables(&image_name(app, number)).await.ok()??.1)
}

fn parse_commit(variables: &[(String, String)]) -> Option<Commit> {
    let commit: Commit = serde_json::from_str(&variables.iter().find(|(name, _)| name == COMMIT_VARIABLE)?.1).ok()?;
    // An image of this name may also have been imported.
    commit.check().is_ok().then_some(commit)
}

/// The description of an app's current version, if it has a manifest and its image is available.
pub(crate) async fn current(job: &DeployJob<'_>, app: &Service) -> Option<WorkerInfo> {
    Some(read(job, &app.name, app.version()).await.ok()??.1)
}

/// [`WorkerInfo::volume_reason`], also for a version without a manifest.
pub(crate) fn volume_reason(info: Option<&WorkerInfo>) -> Option<&'static str> {
    info.unwrap_or(&WorkerInfo::default()).volume_reason()
}

/// The memory limit of an app's machines.
pub(crate) fn machine_memory(limits: &AppLimits, has_workerd: bool) -> u64 {
    let cache_bytes = limits.memory_bytes / CACHE_MEMORY_DIVISOR;
    let overhead = MEMORY_OVERHEAD_BYTES + if has_workerd { WORKERD_BYTES + cache_bytes } else { 0 };
    limits.memory_bytes.saturating_mul(2).saturating_add(overhead)
}

/// The limits in an app's command line.
pub(crate) fn limits_of(command: &[String]) -> AppLimits {
    let value =
        |flag: &str| command.iter().find_map(|word| word.strip_prefix(flag)?.trim_end_matches("ms").parse().ok());
    let default = AppLimits::default();
    AppLimits {
        cpu_ms: value("--cpu-time=").unwrap_or(default.cpu_ms),
        memory_bytes: value("--memory=").unwrap_or(default.memory_bytes),
        run_ms: value("--run-time=").unwrap_or(default.run_ms),
        body_bytes: value("--body=").unwrap_or(default.body_bytes),
        subrequests: value("--subrequests=").and_then(|it| it.try_into().ok()).unwrap_or(default.subrequests),
    }
}

/// The app's machine spec for another version. Fails if the version would lack its volume.
pub(crate) async fn machine_for(job: &DeployJob<'_>, app: &Service, number: u32) -> Result<MachineSpec> {
    let mut machine = app.with_version(number);
    let info = read(job, &app.name, number).await?.map(|(_, info)| info);
    if let Some(reason) = volume_reason(info.as_ref()).filter(|_| home::has_companion(app)) {
        let message = format!("version {number} of app {} {reason}, so it needs the volume in its instance", app.name);
        return Err(Failure::new(Code::Conflict, message).hint("first run: smartnode app deploy --instances 1"));
    }
    let record = info.as_ref().map(WorkerInfo::record).unwrap_or_default();
    machine.kv_links = copies::own_record(record, Some(app)).kv_links(&app.name);
    let Some(info) = info else {
        // An uploaded engine cannot serve `env.DB` or run schedules in the instance.
        if !database::is_enabled(app) && number != app.version() {
            let engine = uploaded::find(job, &machine.image).await?;
            uploaded::select(&mut machine, engine);
        }
        return Ok(machine);
    };
    uploaded::select(&mut machine, None);
    links::check_scope(job, current(job, app).await.as_ref(), &info)?;
    if info.needs_volume && !database::has_volume(app) {
        let message = format!("version {number} of app {} stores data on a volume, which the app lacks", app.name);
        return Err(
            Failure::new(Code::Conflict, message).hint("deploy that version's source again: smartnode app deploy")
        );
    }
    if info.workerd.is_some() {
        let needed = machine_memory(&limits_of(&machine.command), true);
        machine.burst_memory_bytes = machine.burst_memory_bytes.map(|bytes| bytes.max(needed));
    }
    Ok(machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read_from_the_command() {
        let command = ["app-server", "--cpu-time=50ms", "--memory=1024", "--subrequests=7"].map(str::to_owned);
        let expected = AppLimits { cpu_ms: 50, memory_bytes: 1024, subrequests: 7, ..AppLimits::default() };
        assert_eq!(limits_of(&command), expected);
    }

    #[test]
    fn commit_is_stored_without_making_the_version_a_workers_project() {
        let commit = Commit::new("0123abc", "main", "Add a \"cart\"");
        let variables = [commit_variable(&commit)];
        assert_eq!((parse_commit(&variables), parse(&variables)), (Some(commit), None));
        assert_eq!(parse_commit(&[commit_variable(&Commit::default())]), None);
    }

    #[test]
    fn too_many_bindings_are_rejected() {
        let info = |count| WorkerInfo { bindings: vec![AppBinding::default(); count], ..WorkerInfo::default() };
        assert!(info(100).to_variable().is_ok() && info(10_000).to_variable().is_err());
    }
}

//! App secrets: tenant secrets that the app's service mounts as files in one folder.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::SecretRef;
use fabric::{Code, Refusal};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{APP_SECRETS_MAX, MachineSpec, SetSecret, UpdateAppSecrets};
use smartnode_compose::plan::names::{fnv1a, sanitize};

use super::rollout::replace_instances;
use super::schedules::sync_jobs;
use super::service::Service;
use super::staged;
use crate::client::{DeployJob, Kind};

/// Folder of the secrets in the app's machines.
pub(crate) const MOUNT_DIR: &str = "/run/secrets/app";
/// Length to which a long name is cut, before its checksum is appended.
const NAME_PREFIX_BYTES_MAX: usize = 54;

/// The secret versions that an app must use, by key. `None` removes the secret.
pub(crate) type Versions = BTreeMap<String, Option<u64>>;

/// The name of the tenant secret. The checksum prevents collisions between apps, and between `KEY` and `key`.
pub fn secret_name(app: &str, key: &str) -> String {
    let name = sanitize(&format!("app-{app}-{key}"));
    let sum = fnv1a(&format!("{app}/{key}")) as u32;
    format!("{}-{sum:08x}", name[..name.len().min(NAME_PREFIX_BYTES_MAX)].trim_end_matches('-'))
}

fn mount_spec(key: &str) -> String {
    format!("{MOUNT_DIR}/{key}:ro")
}

/// Maps an app's secret keys to tenant secret names.
pub(crate) fn names_by_key(machine: &MachineSpec) -> BTreeMap<String, String> {
    let entries = machine.secrets.iter().filter_map(|(path, text)| {
        let key = path.strip_prefix(MOUNT_DIR)?.strip_prefix('/')?.split(':').next()?;
        Some((key.to_owned(), SecretRef::parse(text)?.name.to_string()))
    });
    entries.collect()
}

pub(crate) async fn delete_if_unused(job: &DeployJob<'_>, name: &str) -> Result<()> {
    match job.delete(Kind::Secret, name).await {
        Err(failure) if failure.class != Class::Conflict => Err(failure),
        _ => Ok(()),
    }
}

/// Validates a secret change and stores the value. Returns the version for the app to use, or `None` for a deletion.
pub(crate) async fn set(
    job: &DeployJob<'_>,
    app: &Service,
    key: &str,
    value: Option<SetSecret>,
    dry_run: bool,
) -> Result<Option<u64>> {
    let name = &app.name;
    let Some(value) = value else {
        let missing = Failure::new(Code::NotFound, format!("secret {key} not found in app {name}"));
        let missing = missing.hint(format!("smartnode app secrets list {name}"));
        return if names_by_key(&app.spec.machine).contains_key(key) { Ok(None) } else { Err(missing) };
    };
    check_key(key)?;
    Ok(Some(job.set_secret(&secret_name(name, key), &value, dry_run).await?.version))
}

fn check_key(key: &str) -> Result<()> {
    if (1..=255).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Ok(());
    }
    let message = format!("invalid secret name {key:?}: expected letters, digits and _");
    Err(Refusal::new(Code::Invalid, message).field("key", key).into())
}

/// Validates a change to the `current` keys of an app. Returns the keys that it would then have.
pub(super) async fn check_update(
    job: &DeployJob<'_>,
    name: &str,
    current: impl Iterator<Item = String>,
    UpdateAppSecrets { set, delete }: &UpdateAppSecrets,
) -> Result<BTreeSet<String>> {
    let kept: BTreeSet<String> = current.filter(|key| !delete.contains(key)).chain(set.keys().cloned()).collect();
    if kept.len() > APP_SECRETS_MAX {
        return Err(Failure::invalid("secrets", kept.len(), format!("at most {APP_SECRETS_MAX} in the app")));
    }
    for (key, value) in set {
        check_key(key)?;
        job.set_secret(&secret_name(name, key), value, true).await?;
    }
    Ok(kept)
}

async fn store(job: &DeployJob<'_>, name: &str, set: &BTreeMap<String, SetSecret>, dry_run: bool) -> Result<Versions> {
    let mut versions = Versions::new();
    for (key, value) in set.iter().filter(|_| !dry_run) {
        versions.insert(key.clone(), Some(job.set_secret(&secret_name(name, key), value, false).await?.version));
    }
    Ok(versions)
}

fn keys_of(app: Option<&Service>) -> Vec<String> {
    app.into_iter().flat_map(|app| names_by_key(&app.spec.machine).into_keys()).collect()
}

/// Like [`set`], for several secrets. Stores no value unless all are valid.
pub(crate) async fn update(
    job: &DeployJob<'_>,
    name: &str,
    app: Option<&Service>,
    change: &UpdateAppSecrets,
    dry_run: bool,
) -> Result<Versions> {
    let kept = check_update(job, name, keys_of(app).into_iter(), change).await?;
    let mut versions = store(job, name, &change.set, dry_run).await?;
    versions.extend(keys_of(app).into_iter().filter(|key| !kept.contains(key)).map(|key| (key, None)));
    Ok(versions)
}

/// The secrets that a new version adds: the staged ones, and those that its request sets.
pub(crate) async fn for_version(
    job: &DeployJob<'_>,
    name: &str,
    app: Option<&Service>,
    set: BTreeMap<String, SetSecret>,
    dry_run: bool,
) -> Result<Versions> {
    let mut versions = staged::versions(job, name).await?;
    if !set.is_empty() {
        let (current, change) =
            ([keys_of(app), versions.keys().cloned().collect()].concat(), UpdateAppSecrets { set, delete: vec![] });
        check_update(job, name, current.into_iter(), &change).await?;
        versions.extend(store(job, name, &change.set, dry_run).await?);
    }
    Ok(versions)
}

/// Adds, replaces and removes the secret mounts of an app's machine.
pub(crate) fn mount(machine: &mut MachineSpec, app: &str, versions: &Versions) {
    for (key, version) in versions {
        match version {
            Some(version) => machine.secrets.insert(mount_spec(key), format!("{}@{version}", secret_name(app, key))),
            None => machine.secrets.remove(&mount_spec(key)),
        };
    }
}

/// Rolls out secret versions to an app's instances and jobs, and deletes the secrets that it no longer has.
pub(crate) async fn apply(job: &DeployJob<'_>, app: &Service, versions: &Versions) -> Result<()> {
    let mut machine = app.spec.machine.clone();
    mount(&mut machine, &app.name, versions);
    replace_instances(job, app, &machine).await?;
    sync_jobs(job, &app.name).await?;
    for (key, _) in versions.iter().filter(|(_, version)| version.is_none()) {
        delete_if_unused(job, &secret_name(&app.name, key)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_names_are_unique_per_app_and_key() {
        let names = [("shop", "A_KEY"), ("shop", "a_key"), ("shop-a", "KEY"), ("shop", &"LONG_".repeat(20))];
        let names = names.map(|(app, key)| secret_name(app, key));
        assert!(names[0].starts_with("app-shop-a-key-"), "{names:?}");
        assert!(names.iter().all(|name| name.parse::<fabric::model::Name>().is_ok()), "{names:?}");
        assert_eq!(names.iter().collect::<std::collections::BTreeSet<_>>().len(), names.len());
        let secrets =
            [(mount_spec("A_KEY"), format!("{}@3", names[0])), ("/etc/other".to_owned(), "other@1".to_owned())];
        let machine = MachineSpec { secrets: secrets.into(), ..MachineSpec::with_image("i") };
        assert_eq!(names_by_key(&machine), [("A_KEY".to_owned(), names[0].clone())].into());
    }
}

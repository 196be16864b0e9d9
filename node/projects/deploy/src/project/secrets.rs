//! Stores the secret values of a compose file. A value that was set elsewhere stays, unless the file's has changed too.
//!
//! A hash in the ledger would expose weak values. So a project records only the secret version that its file last
//! supplied, and a dry run compares the file's value with the versions that are still stored.

use std::collections::BTreeMap;

use fabric::Code;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{PlannedAction, PlannedChange, Secret, SetSecret};
use smartnode_compose::plan::{self, Plan};

use super::spec::{ProjectSpec, UNKNOWN_VERSION, with_location};
use super::up::label_selector;
use crate::client::DeployJob;
use crate::existing_service::ExistingService;

#[derive(Clone, Copy)]
pub(super) struct SecretOptions<'a> {
    /// The project's latest version.
    pub previous: Option<&'a ProjectSpec>,
    pub overwrite: bool,
    pub dry_run: bool,
}

/// Why the file's value differs from the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Difference {
    FileChanged,
    BothChanged,
    ClusterChanged,
    /// The cluster's value has changed, and the file's last value is not available for comparison.
    Unknown,
}

/// The value that a deployment gives a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Choice {
    /// The file has the current value.
    Unchanged,
    /// The stored value takes precedence over the file's.
    Stored,
    File,
}

/// `supplied` is the version that the file last supplied. `matching` are those of the `retained` earlier versions that
/// have the file's present value.
fn classify(supplied: Option<u64>, current: u64, retained: &[u64], matching: Option<&[u64]>) -> Difference {
    match (supplied, matching) {
        _ if supplied == Some(current) => Difference::FileChanged,
        (_, Some([_, ..])) => Difference::ClusterChanged,
        (None, _) => Difference::FileChanged,
        (Some(supplied), Some([])) if retained.contains(&supplied) => Difference::BothChanged,
        _ => Difference::Unknown,
    }
}

/// Stores a project's secret values and records their versions in its spec.
pub(super) async fn set_secrets(
    job: &DeployJob<'_>,
    plan: &Plan,
    spec: &mut ProjectSpec,
    options: SecretOptions<'_>,
    notes: &mut Vec<String>,
) -> Result<Vec<PlannedChange>> {
    let mut supplied = file_versions(job, &plan.project, options.previous).await?;
    let mut changes = vec![];
    for secret in &plan.secrets {
        let name = &secret.name;
        let locate = |failure| with_location(&["secrets", name], "", failure);
        let stored = job.find::<Secret>(name).await?;
        let choice = match &stored {
            Some(stored) if !secret.external => {
                let last = supplied.get(name).copied();
                let comparison = Comparison { project: &plan.project, secret, stored, supplied: last };
                comparison.choose(job, options.overwrite, notes).await.map_err(locate)?
            }
            _ => Choice::File,
        };
        let version = match &stored {
            Some(stored) if secret.external || choice == Choice::Unchanged => stored.version,
            Some(stored) if choice == Choice::Stored => version_in_use(job, &plan.project, stored, notes).await?,
            None if secret.content.is_empty() => return Err(locate(no_value_error(secret))),
            _ => {
                let value = SetSecret::from_bytes(secret.content.clone());
                job.set_secret(name, &value, options.dry_run).await.map_err(locate)?.version
            }
        };
        if choice != Choice::Stored {
            supplied.insert(name.clone(), version);
        }
        let action = match stored {
            None => PlannedAction::Create,
            Some(stored) if stored.version >= version => PlannedAction::Keep,
            Some(_) => PlannedAction::Update,
        };
        spec.secrets.insert(name.clone(), version);
        changes.push(PlannedChange::new(action, "secret", name));
    }
    spec.set_file_versions(supplied);
    Ok(changes)
}

/// The version that the file last supplied, for each of the project's secrets that still exists.
pub(super) async fn file_versions(
    job: &DeployJob<'_>,
    project: &str,
    previous: Option<&ProjectSpec>,
) -> Result<BTreeMap<String, u64>> {
    let recorded = previous.map(ProjectSpec::file_versions).unwrap_or_default();
    if recorded.is_empty() {
        return Ok(recorded);
    }
    let recorded_ms = job.context.project_versions(project)?.last().map_or(u64::MAX, |last| last.created_ms);
    let stored: Vec<Secret> = job.list(None).await?;
    let versions = stored.into_iter().filter_map(|secret| {
        let version = *recorded.get(&secret.name)?;
        // A secret that was deleted and created again reuses its version numbers.
        Some((secret.name, if secret.created_ms > recorded_ms { UNKNOWN_VERSION } else { version }))
    });
    Ok(versions.collect())
}

/// A secret of the compose file that is already stored.
#[derive(Clone, Copy)]
struct Comparison<'a> {
    project: &'a str,
    secret: &'a plan::Secret,
    stored: &'a Secret,
    /// The version that the file last supplied.
    supplied: Option<u64>,
}

impl Comparison<'_> {
    /// Chooses between the stored value and the file's, and adds a note that explains it.
    async fn choose(self, job: &DeployJob<'_>, overwrite: bool, notes: &mut Vec<String>) -> Result<Choice> {
        let Comparison { project, secret, stored, supplied } = self;
        let name = &secret.name;
        if secret.content.is_empty() {
            notes.extend(secret.missing.iter().map(|cause| format!("secret {name} keeps its stored value: {cause}")));
            return Ok(Choice::Stored);
        }
        let value = SetSecret::from_bytes(secret.content.clone());
        let (checked, may_set) = match job.set_secret(name, &value, true).await {
            // A deployer can read the project's own secrets through its services, so a comparison reveals nothing.
            Err(failure) if failure.class == Class::Denied && supplied.is_some() => {
                let member = job.context.as_member();
                let member_job = DeployJob { context: &*member, timeout: job.timeout };
                (member_job.set_secret(name, &value, true).await?, false)
            }
            checked => (checked?, true),
        };
        if checked.version == stored.version {
            return Ok(Choice::Unchanged);
        }
        let matching = checked.matching_versions;
        if !may_set {
            let in_use = version_in_use(job, project, stored, &mut Vec::new()).await?;
            if matching.iter().flatten().any(|version| *version == in_use) {
                return Ok(Choice::Stored);
            }
        }
        let changed = format!("secret {name} was changed outside the compose file");
        let difference = classify(supplied, stored.version, &stored.earlier, matching.as_deref());
        let keeps = !overwrite && matches!(difference, Difference::ClusterChanged | Difference::Unknown);
        notes.extend(match difference {
            Difference::FileChanged => {
                let earlier = matching.into_iter().flatten().max();
                earlier.map(|version| format!("warning: secret {name} returns to the value of its version {version}"))
            }
            _ if !keeps => Some(format!("{changed}; the file's value replaces that change")),
            Difference::Unknown => Some(format!(
                "warning: {changed} and keeps that value; if the file's value is newer, apply it with --overwrite"
            )),
            _ => Some(format!("{changed} and keeps that value; --overwrite applies the file's older value")),
        });
        Ok(if keeps { Choice::Stored } else { Choice::File })
    }
}

fn no_value_error(secret: &plan::Secret) -> Failure {
    let name = &secret.name;
    let Some(cause) = &secret.missing else { return Failure::not_found("secret", name) };
    Failure::new(Code::Invalid, format!("secret {name} is not stored in the cluster, and {cause}"))
        .hint(format!("provide the value, or store it with `smartnode secret set {name} FILE`"))
}

/// The version of a secret after a rollback: `restored` if that is still stored, and otherwise the one in use.
pub(super) async fn rollback_version(
    job: &DeployJob<'_>,
    project: &str,
    name: &str,
    restored: Option<u64>,
    notes: &mut Vec<String>,
) -> Result<u64> {
    let secret = job.find::<Secret>(name).await?;
    let secret = secret.ok_or_else(|| with_location(&["secrets", name], "", Failure::not_found("secret", name)))?;
    match restored.filter(|version| *version == secret.version || secret.earlier.contains(version)) {
        Some(version) => Ok(version),
        None => version_in_use(job, project, &secret, notes).await,
    }
}

/// The newest version of a secret that a project's services use, or else the current one. They differ after a rollback
/// of secrets, and between `secret set` and a restart.
async fn version_in_use(job: &DeployJob<'_>, project: &str, secret: &Secret, notes: &mut Vec<String>) -> Result<u64> {
    let (name, current) = (secret.name.as_str(), secret.version);
    let services: Vec<ExistingService> = job.list(Some(&label_selector(project))).await?;
    let mounts = services.iter().filter_map(|service| service.spec["machine"]["secrets"].as_object()).flatten();
    let used = mounts.filter_map(|(_, text)| fabric::model::SecretRef::parse(text.as_str()?));
    let version = used.filter(|it| it.name.as_str() == name).filter_map(|it| it.version).max().unwrap_or(current);
    if version != current {
        notes.push(format!(
            "secret {name} stays at version {version}; to apply version {current}, run \
             `smartnode projects restart {project}`"
        ));
    }
    Ok(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_secret_is_replaced_only_by_a_value_that_is_known_to_be_new() {
        for (supplied, matching, expected) in [
            (Some(4), None, Difference::FileChanged),
            (Some(4), Some(vec![3]), Difference::FileChanged),
            (None, Some(vec![]), Difference::FileChanged),
            (Some(3), Some(vec![]), Difference::BothChanged),
            (Some(3), Some(vec![3]), Difference::ClusterChanged),
            (Some(3), Some(vec![2]), Difference::ClusterChanged),
            (None, Some(vec![2]), Difference::ClusterChanged),
            (Some(3), None, Difference::Unknown),
            (Some(1), Some(vec![]), Difference::Unknown),
            (Some(UNKNOWN_VERSION), Some(vec![]), Difference::Unknown),
        ] {
            assert_eq!(classify(supplied, 4, &[2, 3], matching.as_deref()), expected, "{supplied:?} {matching:?}");
        }
    }
}

//! Keeps different Compose volumes from accidentally sharing one cluster volume.
//!
//! Cluster names allow fewer characters than Docker's, so `shop_db_data` and `shop-db_data` both become `shop-db-data`.
//! Each project therefore records a *claim* on its cluster volumes. The claim holds the *source*: the original volume
//! name or folder path.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Code;
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Desired, Machine, Project};
use smartnode_compose::plan::names::sanitize;
use smartnode_compose::plan::{self, Plan};
use smartnode_project::{Claims, PROJECT_LABEL, is_folder, mount_source};

use super::spec::with_location;
use super::storage::Volumes;
use crate::client::DeployJob;

/// Placeholder source for a folder whose path was not recorded.
const UNKNOWN_FOLDER: &str = "./";

/// Loads the claims on all volumes. Older projects recorded no claims, so for the volumes in `names`, their claims are
/// inferred from the machines that mount them.
pub(crate) async fn load(
    job: &DeployJob<'_>,
    project: &str,
    volumes: &Volumes,
    names: &BTreeSet<String>,
) -> Result<BTreeMap<String, Claims>> {
    let mut all = job.context.volume_claims();
    for volume in names.iter().filter_map(|name| volumes.get(name)) {
        let claims = all.entry(volume.name.clone()).or_default();
        for other in job.context.mounting_machine_labels(&volume.name, PROJECT_LABEL) {
            if other == project || claims.contains_key(&other) {
                continue;
            }
            let compose = match job.find::<Project>(&other).await {
                // A label that was set by hand need not be a valid project name.
                Err(failure) if failure.refusal.code == Code::Invalid => None,
                found => found?.and_then(|found| found.compose),
            };
            claims.extend(
                compose.and_then(|compose| find_source(&compose, &volume.name)).map(|source| (other, [source].into())),
            );
        }
    }
    Ok(all)
}

/// The source of a mounted volume in a resolved compose file; none if the volume is external.
fn find_source(compose: &Value, volume: &str) -> Option<String> {
    let mut declared = compose["volumes"].as_object().into_iter().flat_map(|all| all.values());
    match declared.find(|it| it["name"].as_str().is_some_and(|name| sanitize(name) == volume)) {
        Some(found) => found["name"].as_str().filter(|_| found["external"] != true).map(str::to_owned),
        None => Some(UNKNOWN_FOLDER.to_owned()),
    }
}

fn describe_source(project: &str, source: &str) -> String {
    match source {
        UNKNOWN_FOLDER => format!("a directory of project {project}"),
        _ => format!("{source:?} of project {project}"),
    }
}

/// Describes two different sources that map to this volume, if there are any.
fn find_collision(project: &str, volume: &plan::Volume, claims: &Claims) -> Option<String> {
    let source = volume.sources.first()?;
    let collides = |&(owner, other): &(&str, &String)| match owner == project {
        // `export` writes cluster names into the compose file, so a project may refer to its own volume by either name.
        true => other != source && ![source, other].contains(&&volume.name) && !claims[owner].contains(source),
        false => (other != source || is_folder(source)) && !(volume.external && *source == volume.name),
    };
    let mut claimed = claims.iter().flat_map(|(owner, all)| all.iter().map(move |other| (owner.as_str(), other)));
    let (owner, other) = volume.sources.iter().nth(1).map(|twin| (project, twin)).or_else(|| claimed.find(collides))?;
    Some(format!(
        "{} and {} both map to volume {}",
        describe_source(project, source),
        describe_source(owner, other),
        volume.name
    ))
}

/// Fails on a new name collision, and returns a note for each collision that is already deployed. `mounted` holds the
/// volumes that the project's services currently mount.
pub(crate) fn check_collisions(
    plan: &Plan,
    volumes: &Volumes,
    all: &BTreeMap<String, Claims>,
    mounted: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let (mut notes, unclaimed) = (vec![], Claims::new());
    for volume in &plan.volumes {
        let (name, claims) = (&volume.name, all.get(&volume.name).unwrap_or(&unclaimed));
        let Some(collision) = find_collision(&plan.project, volume, claims) else { continue };
        let is_deployed = match claims.get(&plan.project) {
            Some(own) => own.is_superset(&volume.sources),
            None => mounted.contains(name) || (claims.is_empty() && volumes.contains_key(name)),
        };
        let how_to_separate = format!(
            "run `smartnode volume clone {name} NEW` while its services are down, and mount a volume with `name: NEW`"
        );
        if is_deployed {
            notes.push(format!(
                "{collision} and share its data. To separate them, {how_to_separate} in place of one of them"
            ));
            continue;
        }
        let mut hint = "rename the volume or directory".to_owned();
        if volumes.contains_key(name) {
            hint += &format!(
                ". To share the data, use `external: true` and `name: {name}`. To start from a copy, {how_to_separate}"
            );
        }
        return Err(with_location(&["volumes", name], "", Failure::new(Code::Conflict, collision).hint(hint)));
    }
    Ok(notes)
}

/// Records the project's claims on those of its volumes that exist.
pub(crate) async fn record(job: &DeployJob<'_>, plan: &Plan) -> Result<()> {
    let all = job.context.volume_claims();
    for volume in plan.volumes.iter().filter(|volume| !volume.sources.is_empty()) {
        let Some(claims) = all.get(&volume.name) else { continue };
        if !volume.external && claims.get(&plan.project) != Some(&volume.sources) {
            job.context.set_claim(&volume.name, &plan.project, &volume.sources).await?;
        }
    }
    Ok(())
}

/// Releases the project's claims on shared volumes that it no longer uses. A volume's only claim is kept, so that no
/// other project takes over the data by accident.
pub(crate) async fn release_unused(job: &DeployJob<'_>, plan: &Plan, machines: &[Machine]) -> Result<()> {
    for (name, claims) in job.context.volume_claims() {
        let mut mounts = machines.iter().filter(|it| it.desired != Desired::Deleted).flat_map(|it| &it.spec.volumes);
        let is_used = match plan.volumes.iter().find(|volume| volume.name == name) {
            Some(volume) => !volume.external,
            None => mounts.any(|mount| mount_source(mount) == name),
        };
        if !is_used && claims.len() > 1 && claims.contains_key(&plan.project) {
            job.context.set_claim(&name, &plan.project, &BTreeSet::new()).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::storage::tests::{plan_of, volumes_named};
    use super::*;

    const NAME: &str = "shop-db-data";

    /// The number of notes; none if the plan is refused.
    fn note_count(declared: &str, claims: &[(&str, &str)], is_mounted: bool) -> Option<usize> {
        let plan = plan_of(&format!(
            "services: {{a: {{image: x, volumes: ['db_data:/d']}}}}\nvolumes: {{db_data: {declared}}}"
        ));
        let claims =
            claims.iter().map(|(owner, source)| ((*owner).to_owned(), [(*source).to_owned()].into())).collect();
        let mounted = is_mounted.then(|| NAME.to_owned()).into_iter().collect();
        check_collisions(&plan, &volumes_named(&[NAME]), &[(NAME.to_owned(), claims)].into(), &mounted)
            .ok()
            .map(|notes| notes.len())
    }

    #[test]
    fn a_new_collision_is_refused_and_a_deployed_one_is_explained() {
        let (own, other) = (("shop", "shop_db_data"), ("shop-db", "shop-db_data"));
        assert_eq!(note_count("{}", &[other], false), None);
        assert_eq!(note_count("{}", &[("shop", "./db/data")], true), None);
        assert_eq!(note_count("{}", &[other], true), Some(1));
        assert_eq!(note_count("{}", &[own, other], false), Some(1));
        assert_eq!(note_count("{}", &[], false), Some(0));
    }

    #[test]
    fn volumes_can_be_shared_on_purpose() {
        let other = ("shop-db", "shop-db_data");
        assert_eq!(note_count("{name: shop-db_data}", &[other], false), Some(0));
        assert_eq!(note_count("{name: shop-db-data, external: true}", &[other], false), Some(0));
        assert_eq!(note_count("{name: shop-db-data}", &[("shop", "./db/data")], true), Some(0));
        assert_eq!(find_source(&json!({ "volumes": { "a": { "name": NAME, "external": true } } }), NAME), None);
    }

    #[test]
    fn two_keys_of_one_file_do_not_share_a_new_volume() {
        let plan = plan_of("services: {a: {image: x, volumes: ['a_b:/1', 'a-b:/2']}}\nvolumes: {a_b: , a-b: }");
        let checked =
            |names: &[&str]| check_collisions(&plan, &volumes_named(names), &BTreeMap::new(), &BTreeSet::new());
        assert!(checked(&[]).is_err());
        assert!(checked(&["shop-a-b"]).unwrap()[0].contains("volume clone shop-a-b NEW"));
    }
}

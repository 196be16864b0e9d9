//! Secrets of an app: secrets of the tenant that the app's service refers to. Each is a file in one folder.

use std::collections::BTreeMap;

use fabric::model::SecretUse;
use smartnode_api::backend::Result;
use smartnode_api::direct::Method;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{MachineSpec, Secret, SetSecret};
use smartnode_compose::plan::names::{plain, sum};

use super::rollout::replace;
use super::service::Service;
use crate::Job;

/// Folder of the secrets in the app's machines.
pub const FOLDER: &str = "/run/secrets/app";
/// Length to which a long name is cut, before its checksum is appended.
const NAME_BYTES: usize = 54;

/// The name of the tenant's secret. The checksum keeps the names of different apps apart, and those of `KEY` and `key`.
pub fn name_of(app: &str, key: &str) -> String {
    let name = plain(&format!("app-{app}-{key}"));
    let sum = sum(&format!("{app}/{key}")) as u32;
    format!("{}-{sum:08x}", name[..name.len().min(NAME_BYTES)].trim_end_matches('-'))
}

fn place(key: &str) -> String {
    format!("{FOLDER}/{key}:ro")
}

/// Maps the names by which an app knows its secrets to the names of the tenant's secrets.
pub fn of(machine: &MachineSpec) -> BTreeMap<String, String> {
    let named = machine.secrets.iter().filter_map(|(place, text)| {
        let key = place.strip_prefix(FOLDER)?.strip_prefix('/')?.split(':').next()?;
        Some((key.to_owned(), SecretUse::parse(text)?.name.to_string()))
    });
    named.collect()
}

/// Deletes a secret, unless it is still in use.
pub async fn forget(job: &Job<'_>, name: &str) -> Result<()> {
    match job.delete("secrets", name).await {
        Err(failure) if failure.class != Class::Conflict => Err(failure),
        _ => Ok(()),
    }
}

/// Checks a change of an app's secret, and sets its value. Returns the version that the app is to use; none for a deletion.
pub async fn set(
    job: &Job<'_>,
    app: &Service,
    key: &str,
    value: Option<SetSecret>,
    is_dry: bool,
) -> Result<Option<u64>> {
    let name = &app.name;
    let Some(value) = value else {
        let missing = Failure::new(fabric::codes::NOT_FOUND, format!("{name} has no secret {key}"));
        let missing = missing.hint(format!("smartnode app secrets list {name}"));
        return if of(&app.spec.machine).contains_key(key) { Ok(None) } else { Err(missing) };
    };
    if !(1..=255).contains(&key.len()) || !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        let words = format!("invalid name of a secret {key:?}: expected letters, digits and _");
        return Err(fabric::rpc::Refusal::new(fabric::codes::INVALID, words).field("key", key).into());
    }
    let path = format!("{}?dry_run={is_dry}", job.one("secrets", &name_of(name, key)));
    Ok(Some(job.send::<Secret>(Method::PUT, &path, &value).await?.version))
}

/// Gives the instances of an app a version of a secret, or takes the secret away.
pub async fn give(job: &Job<'_>, app: &Service, key: &str, version: Option<u64>) -> Result<()> {
    let mut machine = app.spec.machine.clone();
    match version {
        Some(version) => machine.secrets.insert(place(key), format!("{}@{version}", name_of(&app.name, key))),
        None => machine.secrets.remove(&place(key)),
    };
    replace(job, app, &machine).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_secret_of_each_app_has_a_name_of_its_own() {
        let names = [("shop", "A_KEY"), ("shop", "a_key"), ("shop-a", "KEY"), ("shop", &"LONG_".repeat(20))];
        let names = names.map(|(app, key)| name_of(app, key));
        assert!(names[0].starts_with("app-shop-a-key-"), "{names:?}");
        assert!(names.iter().all(|name| name.parse::<fabric::model::Name>().is_ok()), "{names:?}");
        assert_eq!(names.iter().collect::<std::collections::BTreeSet<_>>().len(), names.len());
        let secrets = [(place("A_KEY"), format!("{}@3", names[0])), ("/etc/other".to_owned(), "other@1".to_owned())];
        let machine = MachineSpec { secrets: secrets.into(), ..MachineSpec::with_image("i") };
        assert_eq!(of(&machine), [("A_KEY".to_owned(), names[0].clone())].into());
    }
}

//! Gives a project's standby the images and secret values of its earlier versions, so that it can roll back.
//!
//! A promotion needs none of them, so a refusal fails no sync.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::Digest;
use fabric::model::{ImageRecord, Name, SecretRef, ServiceRecord};
use raft_store::command::DeploymentKind;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
use smartnode_api_types::backend::{Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_deploy::RollbackNeeds;
use smartnode_secrets::{Secrets, decrypt_secret};

use super::definition::deployment;
use super::record::SharedUnit;
use crate::handle::Sites;
use crate::protocol::units::{Attachment, SecretTranslation, UnitRequest};
use crate::remote::aliases::aliases;
use crate::remote::is_transient;

const RETRY_DELAY: Duration = Duration::from_secs(60);
const IMAGES_MAX: usize = 2_000;
/// Below the ledger's limit for one secret, so that its current value always fits.
pub(super) const SECRET_VERSIONS_MAX: usize = 24;

fn needs(state: &State, unit: &Unit) -> Result<RollbackNeeds> {
    let record = deployment(state, unit).filter(|_| unit.kind == UnitKind::Project);
    record.map_or_else(|| Ok(RollbackNeeds::default()), |record| RollbackNeeds::of(state, record))
}

/// The images that only a project's earlier versions use.
fn earlier_images(state: &State, unit: &Unit) -> Result<Vec<(Name, Digest)>> {
    let services = state.unit_members(unit).services;
    let is_current = |(name, digest): &(Name, Digest)| {
        let is_mounted = services.iter().any(|it| it.spec.machine.options.folder_images().any(|it| it == *digest));
        is_mounted || services.iter().any(|it| it.spec.machine.image == *name && it.image == *digest)
    };
    let images = needs(state, unit)?.images.into_iter().filter_map(|(name, digest)| Some((name.parse().ok()?, digest)));
    Ok(images.filter(|image| !is_current(image)).take(IMAGES_MAX).collect())
}

/// The versions of each secret that has an unused one. The last of each list must become the current value.
fn secret_histories(needed: BTreeSet<(Name, u64)>, in_use: &BTreeSet<(String, u64)>) -> BTreeMap<Name, Vec<u64>> {
    let is_used = |name: &Name, version: u64| in_use.contains(&(name.to_string(), version));
    let mut histories = BTreeMap::<Name, Vec<u64>>::new();
    for (name, version) in needed.into_iter().filter(|(name, version)| !is_used(name, *version)) {
        histories.entry(name).or_default().push(version);
    }
    for (name, versions) in &mut histories {
        versions.extend(in_use.iter().filter(|(other, _)| other == name.as_str()).map(|(_, version)| *version));
    }
    histories
}

/// The values to add to a secret, so that it has all of `values`, and the last as its current one.
fn values_to_append<'a>(stored: &[(u64, Vec<u8>)], values: &'a [Vec<u8>]) -> Vec<&'a Vec<u8>> {
    let mut missing: Vec<&Vec<u8>> = values.iter().filter(|value| stored.iter().all(|(_, it)| it != *value)).collect();
    if !missing.is_empty() && missing.last().copied() != values.last() {
        missing.extend(values.last());
    }
    if stored.len() + missing.len() > SECRET_VERSIONS_MAX { Vec::new() } else { missing }
}

fn stored_values(state: &State, tenant: &Name, name: &Name) -> Vec<(u64, Vec<u8>)> {
    let numbers = state.secret(tenant, name).into_iter().flat_map(|it| &it.versions).map(|version| version.number);
    let decrypt = |number: u64| decrypt_secret(state, tenant, &SecretRef { name: name.clone(), version: Some(number) });
    numbers.filter_map(|number| Some((number, decrypt(number).ok()?))).collect()
}

/// The images to which this site could not roll back, each with a name that replaces no other image.
fn missing_images(state: &State, unit: &Unit, images: Vec<(Name, Digest)>) -> Vec<(Name, Digest)> {
    let (mut names, mut digests): (BTreeSet<Name>, BTreeSet<Digest>) =
        state.images_of(&unit.tenant).map(|image| (image.name.clone(), image.digest)).unzip();
    let (services, mut missing) = (state.unit_members(unit).services, Vec::new());
    for (name, digest) in images.into_iter().take(IMAGES_MAX) {
        let has_template = |it: &ServiceRecord| it.image == digest || it.history.iter().any(|it| it.image == digest);
        let mut users = services.iter().copied().filter(|service| service.spec.machine.image == name).peekable();
        let is_retained = digests.contains(&digest) || (users.peek().is_some() && users.all(has_template));
        let target = match names.insert(name.clone()) {
            true => Some(name.clone()),
            false if is_retained => None,
            false => aliases(&name, &digest.short()).into_iter().find(|alias| !names.contains(alias)),
        };
        if let Some(target) = target {
            digests.insert(digest);
            missing.push((target, digest));
        }
    }
    missing
}

/// The aliases that the other site has sent, and that no version of any project needs any more.
fn expired_aliases(state: &State, shared: &SharedUnit) -> Vec<Name> {
    let tenant = shared.tenant();
    let is_alias = |image: &&ImageRecord| {
        image.name.as_str().ends_with(&format!("-from-{}", image.digest.short()))
            && image.source.reference.is_empty()
            && state.check_site_image(&shared.record.site, tenant, &image.name, Digest::default()).is_ok()
    };
    let mut images: Vec<&ImageRecord> = state.images_of(tenant).filter(is_alias).collect();
    for record in state.deployments_of(tenant).filter(|record| record.key.kind == DeploymentKind::Project) {
        if !images.is_empty() {
            // A version that this node cannot decode may need any image.
            let Ok(needed) = RollbackNeeds::of(state, record) else { return Vec::new() };
            images.retain(|image| needed.images.iter().all(|(_, digest)| *digest != image.digest));
        }
    }
    images.into_iter().map(|image| image.name.clone()).collect()
}

impl Sites {
    /// Must precede the services, since the newest value of a secret is its current one.
    pub(super) async fn send_earlier_secrets(
        &self,
        shared: &SharedUnit,
        in_use: &BTreeSet<(String, u64)>,
    ) -> Result<Vec<SecretTranslation>> {
        let mut translations = Vec::new();
        let needed = self.read(|state| needs(state, &shared.unit))?;
        for (name, versions) in secret_histories(needed.secrets, in_use) {
            let stored = self.read(|state| stored_values(state, shared.tenant(), &name));
            let values: Vec<&(u64, Vec<u8>)> =
                versions.iter().filter_map(|version| stored.iter().find(|(number, _)| number == version)).collect();
            let frames: Vec<&[u8]> = values.iter().map(|(_, value)| value.as_slice()).collect();
            let attachment = Attachment::Secret { name: name.clone(), count: frames.len() };
            let numbers = match self.attach(shared, &attachment, &frames).await {
                Ok(numbers) => numbers,
                Err(failure) if is_transient(&failure) => return Err(failure),
                Err(failure) => {
                    tracing::debug!(secret = %name, refusal = %failure.refusal, "failed to send a secret's earlier values");
                    continue;
                }
            };
            for ((from, _), to) in values.into_iter().zip(numbers) {
                translations.extend(to.map(|to| SecretTranslation { name: name.to_string(), from: *from, to }));
            }
        }
        Ok(translations)
    }

    /// Serves [`Attachment::Secret`], and returns this site's version of each value.
    pub(super) async fn store_earlier_secret(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        values: &[Vec<u8>],
    ) -> Result<Vec<Option<u64>>> {
        let secrets = Secrets::new(self.parts.requests.clone());
        for value in values_to_append(&self.read(|state| stored_values(state, tenant, name)), values) {
            secrets.append_version(write, tenant, name, value.clone()).await?;
        }
        self.cluster.ledger().linearizable().await?;
        let stored = self.read(|state| stored_values(state, tenant, name));
        Ok(values.iter().map(|value| stored.iter().rfind(|(_, it)| it == value).map(|(number, _)| *number)).collect())
    }

    /// Returns once the standby has all earlier images that this site still has.
    pub(super) async fn send_earlier_images(&self, shared: &SharedUnit) {
        while let Err(failure) = self.try_earlier_images(shared).await {
            tracing::warn!(unit = %shared.unit, refusal = %failure.refusal, "failed to send a project's earlier images");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_earlier_images(&self, shared: &SharedUnit) -> Result<()> {
        let images = self.read(|state| earlier_images(state, &shared.unit))?;
        let request = UnitRequest::EarlierImages { generation: shared.generation(), images: images.clone() };
        let missing: Vec<(Name, Digest)> = self.call(shared.site(), &shared.request(request)).await?;
        let mut error: Option<Failure> = None;
        // The other site chooses among the offered images only.
        for (name, digest) in missing.iter().filter(|(_, digest)| images.iter().any(|(_, own)| own == digest)) {
            let sent = shared.remote(self).send_image(name, *digest).await;
            error = error.or(sent.err());
        }
        error.map_or(Ok(()), Err)
    }

    /// Serves [`UnitRequest::EarlierImages`].
    pub(super) async fn select_earlier_images(
        &self,
        write: &Write,
        shared: &SharedUnit,
        images: Vec<(Name, Digest)>,
    ) -> Vec<(Name, Digest)> {
        self.delete_expired_aliases(write, shared).await;
        self.read(|state| missing_images(state, &shared.unit, images))
    }

    pub(super) async fn delete_expired_aliases(&self, write: &Write, shared: &SharedUnit) {
        for name in self.read(|state| expired_aliases(state, shared)) {
            // An image that is in use stays.
            let _ = self.call_api(&write.caller, ops::DeleteImage::at(shared.tenant().as_str(), name.as_str())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_ends_with_the_version_in_use() {
        let needed = [("key", 1), ("key", 2), ("key", 3), ("same", 1), ("dropped", 4)];
        let in_use = [("key", 2), ("same", 1)].map(|(name, version)| (name.to_owned(), version));
        let histories =
            secret_histories(needed.map(|(name, version)| (name.parse().unwrap(), version)).into(), &in_use.into());
        let listed: Vec<(&str, &[u64])> = histories.iter().map(|(name, it)| (name.as_str(), it.as_slice())).collect();
        assert_eq!(listed, [("dropped", &[4][..]), ("key", &[1, 3, 2][..])]);
    }

    #[test]
    fn an_earlier_value_never_stays_the_current_one() {
        let append = |stored: &[u8], values: &[u8]| -> Vec<u8> {
            let stored: Vec<(u64, Vec<u8>)> = stored.iter().map(|byte| (1, vec![*byte])).collect();
            let values: Vec<Vec<u8>> = values.iter().map(|byte| vec![*byte]).collect();
            values_to_append(&stored, &values).into_iter().map(|value| value[0]).collect()
        };
        assert_eq!(append(&[], &[1, 2]), [1, 2]);
        assert_eq!(append(&[1], &[1, 2]), [2]);
        assert_eq!(append(&[2], &[1, 2]), [1, 2]);
        assert!(append(&[1, 2], &[1, 2]).is_empty() && append(&[2; SECRET_VERSIONS_MAX - 1], &[1, 2]).is_empty());
    }
}

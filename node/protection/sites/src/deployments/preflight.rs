//! Finds name collisions at a deployment's sites before anything changes. The ledger there still checks each write.

use std::time::Duration;

use fabric::model::{Name, SecretRef, VolumeMount};
use fabric::{Code, Digest, Refusal};
use futures_util::future::join_all;
use raft_store::command::{SITE_ORIGIN_LABEL, TargetMode};
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{ServiceNames, parse_name};
use smartnode_secrets::decrypt_secret;

use super::plan::Deployment;
use crate::grant::Granted;
use crate::handle::Sites;
use crate::pipe::within;
use crate::protocol::{Request, ServiceNeeds};
use crate::remote::aliases::aliases;
use crate::remote::is_collision;

/// A slower site is not checked.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Limits the services of a check, and the secrets and the volumes of each.
const ITEMS_MAX: usize = 256;

fn check_count(count: usize) -> Result<()> {
    if count > ITEMS_MAX {
        return Err(Failure::invalid("check", count, format!("at most {ITEMS_MAX} items in each list")));
    }
    Ok(())
}

pub(super) fn service_exists(name: &Name, origin: &str) -> Failure {
    Failure::new(Code::Exists, format!("service {name} already exists, and site {origin} did not create it")).hint(
        format!(
            "give the service a name that is unused at both sites; to replace that service, run at its site: smartnode \
             service update {name} --label {SITE_ORIGIN_LABEL}={origin}"
        ),
    )
}

fn secret_digest(state: &State, tenant: &Name, secret: &SecretRef) -> Option<Digest> {
    let version = secret.version.or(Some(state.secret(tenant, &secret.name)?.version()));
    let value = decrypt_secret(state, tenant, &SecretRef { name: secret.name.clone(), version }).ok()?;
    Some(Digest::of(&value))
}

/// Omits the images and secrets that do not exist here yet.
fn needs_of(state: &State, tenant: &Name, service: &ServiceNames) -> Result<ServiceNeeds> {
    check_count(service.secrets.len().max(service.volumes.len()))?;
    let name = parse_name("name", &service.name)?;
    let image = service.image.parse::<Name>().ok().and_then(|image| {
        let pinned = state.service(tenant, &name).filter(|it| it.spec.machine.image == image).map(|it| it.image);
        let digest = pinned.or_else(|| state.images.get(&(tenant.clone(), image.clone())).map(|it| it.digest))?;
        Some((image, digest))
    });
    let secrets = service.secrets.iter().filter_map(|text| SecretRef::parse(text));
    let secrets = secrets.filter_map(|it| Some((it.name.clone(), secret_digest(state, tenant, &it)?))).collect();
    Ok(ServiceNeeds { name, image, secrets, volumes: service.volumes.clone() })
}

/// Serves another site's check. Refuses what its rollout could not store, even under an alias.
pub(crate) fn check_needs(state: &State, granted: &Granted, needs: &ServiceNeeds) -> Result<()> {
    check_count(needs.secrets.len().max(needs.volumes.len()))?;
    let (site, tenant) = (parse_name("site", granted.site())?, granted.tenant());
    let labels = state.service(tenant, &needs.name).map(|service| &service.spec.machine.labels);
    if labels.is_some_and(|it| it.get(SITE_ORIGIN_LABEL).map(String::as_str) != Some(site.as_str())) {
        return Err(service_exists(&needs.name, site.as_str()));
    }
    for mount in needs.volumes.iter().filter_map(|text| VolumeMount::parse(text)) {
        state.check_site_mount(&site, tenant, &needs.name, &mount)?;
    }
    if labels.is_some() {
        return Ok(());
    }
    let alias = |name: &Name| aliases(name, site.as_str()).into_iter().next();
    let mut refusals: Vec<Refusal> = Vec::new();
    if let Some((name, digest)) = &needs.image
        && alias(name).is_none_or(|it| !state.images.contains_key(&(tenant.clone(), it)))
    {
        refusals.extend(state.check_site_image(&site, tenant, name, *digest).err());
    }
    for (name, digest) in &needs.secrets {
        let current = secret_digest(state, tenant, &SecretRef { name: name.clone(), version: None });
        if current.is_some_and(|it| it != *digest) && alias(name).is_none_or(|it| state.secret(tenant, &it).is_none()) {
            refusals.extend(state.check_site_secret(&site, tenant, name).err());
        }
    }
    refusals.into_iter().find(|it| it.code == Code::Exists).map_or(Ok(()), |refusal| Err(refusal.into()))
}

impl Sites {
    /// Fails on a collision. A site may be unreachable.
    pub(crate) async fn check_names(&self, deployment: &Deployment, services: &[ServiceNames]) -> Result<()> {
        check_count(services.len())?;
        let (tenant, mut requests) = (&deployment.tenant, Vec::new());
        for service in services {
            let needs = self.read(|state| needs_of(state, tenant, service))?;
            requests.push(Request::CheckNames { tenant: tenant.clone(), needs });
        }
        let mut checks = Vec::new();
        for target in &deployment.record.targets {
            if matches!(target.mode, TargetMode::Copy | TargetMode::Overflow) {
                checks.push(within(TIMEOUT, "a response", self.call_each(target.site.as_str(), &requests)));
            }
        }
        let results = join_all(checks).await;
        results.into_iter().filter_map(|result| result.err()).find(is_collision).map_or(Ok(()), Err)
    }

    async fn call_each(&self, site: &str, requests: &[Request]) -> Result<()> {
        for request in requests {
            self.call::<()>(site, request).await?;
        }
        Ok(())
    }
}

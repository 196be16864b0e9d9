//! The images of a project: each is found in the cluster or pulled before any service starts.

use std::collections::BTreeMap;

use fabric::Code;
use fabric::model::node_architecture;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    self, ImageConfig, ImagePullPolicy, InspectedImage, OperationState, PullImage, RegistryLogin,
};
use smartnode_compose::plan::{Plan, Pull, Service};

use super::spec::with_location;
use crate::client::DeployJob;

/// An image in the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    pub name: String,
    pub digest: String,
    pub reference: Option<String>,
    /// Whether this is a tag of the cluster's registry that the deployment was not asked to pull.
    pub is_pushed: bool,
    /// `None` if no node that stores the image is reachable.
    pub config: Option<ImageConfig>,
}

/// Images by service key.
pub(crate) type Images = BTreeMap<String, Image>;

/// Finds or pulls a project's images.
pub(crate) struct ImageResolver<'a> {
    /// Cluster images by service, overriding the compose file.
    pub overrides: &'a BTreeMap<String, String>,
    /// Overrides the compose file's pull policy.
    pub pull: Option<ImagePullPolicy>,
    /// Registry logins by image. `None` in a dry run, which pulls nothing.
    pub logins: Option<&'a BTreeMap<String, RegistryLogin>>,
    /// Whether a missing image is acceptable for a service with a `build` section.
    pub assume_built: bool,
}

/// Finds the tenant's image with this name, or else the newest one with this registry reference.
pub(crate) async fn find(job: &DeployJob<'_>, reference: &str) -> Result<Option<types::Image>> {
    Ok(job
        .images_by_reference(reference)
        .await?
        .into_iter()
        .max_by_key(|image| (image.name == reference, image.created_ms)))
}

pub(crate) async fn pull(
    job: &DeployJob<'_>,
    text: &str,
    existing: Option<types::Image>,
    login: RegistryLogin,
) -> Result<types::Image> {
    let (name, reference) = match existing {
        Some(image) => (image.name, None),
        None => (job.context.pulled_image_name(text)?, Some(text.to_owned())),
    };
    pull_as(job, &name, reference, login).await
}

/// Without a reference, pulls that of the existing image `name` again.
pub(crate) async fn pull_as(
    job: &DeployJob<'_>,
    name: &str,
    reference: Option<String>,
    login: RegistryLogin,
) -> Result<types::Image> {
    let mut operation = job.pull_image(name, &PullImage { reference, platform: None, login }).await?;
    while operation.state == OperationState::Running {
        job.context.set_phase(&format!(
            "pulling image {}: {} ({}%)",
            operation.subject,
            operation.phase,
            operation.progress_permille / 10
        ));
        operation = job.poll_operation(&operation).await?;
    }
    operation.notes.iter().for_each(|note| job.note(note));
    match operation.error {
        Some(problem) => Err(problem.into()),
        None => find(job, name).await?.ok_or_else(|| Failure::not_found("image", name)),
    }
}

impl ImageResolver<'_> {
    /// Returns the names under which a service's image may exist, and the pull policy. Only the last name can be
    /// pulled.
    fn candidates<'p>(&'p self, plan: &'p Plan, service: &'p Service) -> (Vec<&'p str>, ImagePullPolicy) {
        let policy = self.pull.unwrap_or(match service.pull {
            Pull::Missing => ImagePullPolicy::Missing,
            Pull::Always => ImagePullPolicy::Always,
            Pull::Never => ImagePullPolicy::Never,
        });
        match (self.overrides.get(&service.key), plan.builds.iter().find(|build| build.service == service.key)) {
            (Some(name), _) => (vec![name], ImagePullPolicy::Never),
            (None, Some(build)) => match &build.pulled {
                Some(pulled) => (vec![&build.image, pulled], policy),
                None => (vec![&build.image], ImagePullPolicy::Never),
            },
            (None, None) => (vec![&service.machine.image], policy),
        }
    }

    /// Resolves an image, and returns whether it is or would be pulled. The image is `None` if it does not exist yet.
    async fn resolve(
        &self,
        job: &DeployJob<'_>,
        names: &[&str],
        policy: ImagePullPolicy,
    ) -> Result<(Option<types::Image>, bool)> {
        let mut found = vec![];
        for name in names {
            found.push(find(job, name).await?);
        }
        let (text, existing) = (names.last().copied().unwrap_or_default(), found.last().cloned().flatten());
        let newest = found.into_iter().flatten().max_by_key(|image| image.revision);
        let is_pulled = match policy {
            ImagePullPolicy::Always => existing.as_ref().is_none_or(|existing| existing.reference.is_some()),
            ImagePullPolicy::Missing => newest.is_none(),
            ImagePullPolicy::Never => false,
        };
        match self.logins {
            Some(logins) if is_pulled => {
                Ok((Some(pull(job, text, existing, logins.get(text).cloned().unwrap_or_default()).await?), true))
            }
            _ if newest.is_none() && !is_pulled => Err(Failure::not_found("image", text)),
            _ => Ok((newest, is_pulled)),
        }
    }

    /// The images of all services, and the names of those that are, or would be, pulled.
    pub(crate) async fn resolve_all(&self, job: &DeployJob<'_>, plan: &Plan) -> Result<(Images, Vec<String>)> {
        let (mut images, mut pulled, mut cache) = (Images::new(), vec![], Vec::<(_, Option<Image>)>::new());
        for service in &plan.services {
            let key = self.candidates(plan, service);
            if cache.iter().all(|(cached, _)| *cached != key) {
                let is_built = plan.builds.iter().any(|build| build.service == service.key);
                let resolved = match self.resolve(job, &key.0, key.1).await {
                    Err(failure) if is_built && self.assume_built && failure.refusal.code == Code::NotFound => {
                        Ok((None, false))
                    }
                    resolved => resolved,
                };
                let (found, is_pulled) = resolved.map_err(|failure| {
                    let failure = if is_built { with_build_hint(failure, key.0[0]) } else { failure };
                    with_location(&["services", &service.key, if is_built { "build" } else { "image" }], "", failure)
                })?;
                pulled.extend(key.0.last().filter(|_| is_pulled).map(|name| (*name).to_owned()));
                let image = match found {
                    Some(types::Image { name, digest, reference, .. }) => {
                        let inspected = job.find::<InspectedImage>(&name).await;
                        let is_pushed = reference.as_ref().is_some_and(|it| job.context.is_registry_reference(it));
                        Some(Image {
                            is_pushed: is_pushed && !is_pulled,
                            name,
                            digest,
                            reference,
                            config: inspected.ok().flatten().map(|image| image.config),
                        })
                    }
                    None => None,
                };
                cache.push((key.clone(), image));
            }
            let found = cache.iter().find(|(cached, _)| *cached == key).and_then(|(_, image)| image.clone());
            images.extend(found.map(|image| (service.key.clone(), image)));
        }
        Ok((images, pulled))
    }
}

/// Turns `platform` into a constraint in a mixed cluster. With one architecture, the service runs on that one.
pub(super) fn constrain_platforms(services: &mut [Service], architectures: &[String]) {
    for service in services.iter_mut().filter(|_| architectures.len() > 1) {
        let wanted = service.architecture.as_deref().map(node_architecture);
        let found = architectures.iter().find(|name| Some(name.as_str()) == wanted);
        service.machine.constraints.extend(found.map(|name| format!("arch=={name}")));
    }
}

fn with_build_hint(failure: Failure, image: &str) -> Failure {
    match failure.refusal.code == Code::NotFound {
        true => failure.hint(format!("build the image with `smartnode up`, or import it as {image}")),
        false => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::steps::tests::service;

    #[test]
    fn platform_becomes_a_constraint_only_in_a_mixed_cluster() {
        let (mut services, both) = ([service("platform: linux/arm64/v8")], ["amd64", "arm64"].map(str::to_owned));
        constrain_platforms(&mut services, &both[1..]);
        assert!(services[0].machine.constraints.is_empty());
        constrain_platforms(&mut services, &both);
        assert_eq!(services[0].machine.constraints, ["arch==arm64"]);
    }
}

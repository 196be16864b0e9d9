//! The images of a project: each is found in the cluster or pulled before any service starts.

use std::collections::BTreeMap;

use fabric::codes;
use smartnode_api::backend::Result;
use smartnode_api::client::segment;
use smartnode_api::direct::Method;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{
    self, ImageConfig, InspectedImage, List, Operation, OperationState, PullImage, PullWhen, RegistryLogin,
};
use smartnode_compose::plan::{Plan, Pull, Service};

use super::wishes::located;
use crate::Job;

/// An image in the cluster.
#[derive(Debug, Clone)]
pub struct Image {
    /// Its name.
    pub name: String,
    /// Its digest.
    pub digest: String,
    /// Its settings; none if no node that has it answers.
    pub config: Option<ImageConfig>,
}

/// Images by the keys of services.
pub type Images = BTreeMap<String, Image>;

/// Where the images of a project come from.
pub struct Sources<'a> {
    /// Images in the cluster by service, in place of those of the file.
    pub named: &'a BTreeMap<String, String>,
    /// In place of what the file says about pulling.
    pub pull: Option<PullWhen>,
    /// Logins by image; none for a plan, which pulls nothing.
    pub logins: Option<&'a BTreeMap<String, RegistryLogin>>,
}

/// The tenant's image for a name: the one with this name, else the newest one that has it in a registry.
async fn find(job: &Job<'_>, text: &str) -> Result<Option<types::Image>> {
    let found: List<types::Image> = job.get(&format!("{}?reference={}", job.all("images"), segment(text))).await?;
    Ok(found.items.into_iter().max_by_key(|image| (image.name == text, image.created_ms)))
}

async fn pull(job: &Job<'_>, text: &str, known: Option<types::Image>, login: RegistryLogin) -> Result<types::Image> {
    let (name, reference) = match known {
        Some(image) => (image.name, None),
        None => (job.site.name_of_pulled(text)?, Some(text.to_owned())),
    };
    let (path, body) = (format!("{}/pull", job.one("images", &name)), PullImage { reference, platform: None, login });
    let mut seen: Operation = job.send(Method::POST, &path, &body).await?;
    let path = format!("/v1/operations/{}", seen.id);
    while seen.state == OperationState::Running {
        job.site.phase(&format!("pull {}: {}, {} %", seen.subject, seen.phase, seen.progress_permille / 10));
        seen = match job.get(&format!("{path}?wait=done&timeout_ms=200")).await {
            Err(failure) if failure.class == Class::Timeout => job.get(&path).await?,
            seen => seen?,
        };
    }
    match seen.error {
        Some(problem) => Err(problem.into()),
        None => find(job, &name).await?.ok_or_else(|| Failure::not_found("image", &name)),
    }
}

impl Sources<'_> {
    /// The names under which the image of a service may be there, and when the last one is pulled.
    fn names<'p>(&'p self, plan: &'p Plan, service: &'p Service) -> (Vec<&'p str>, PullWhen) {
        let when = self.pull.unwrap_or(match service.pull {
            Pull::Missing => PullWhen::Missing,
            Pull::Always => PullWhen::Always,
            Pull::Never => PullWhen::Never,
        });
        match (self.named.get(&service.key), plan.builds.iter().find(|build| build.service == service.key)) {
            (Some(name), _) => (vec![name], PullWhen::Never),
            (None, Some(build)) => match &build.pulled {
                Some(pulled) => (vec![&build.image, pulled], when),
                None => (vec![&build.image], PullWhen::Never),
            },
            (None, None) => (vec![&service.machine.image], when),
        }
    }

    /// The image under these names, and whether it is, or would be, pulled. None if it is still to come.
    async fn one(&self, job: &Job<'_>, names: &[&str], when: PullWhen) -> Result<(Option<types::Image>, bool)> {
        let mut found = vec![];
        for name in names {
            found.push(find(job, name).await?);
        }
        let (text, known) = (names.last().copied().unwrap_or_default(), found.last().cloned().flatten());
        let newest = found.into_iter().flatten().max_by_key(|image| image.revision);
        let is_pulled = match when {
            PullWhen::Always => known.as_ref().is_none_or(|known| known.reference.is_some()),
            PullWhen::Missing => newest.is_none(),
            PullWhen::Never => false,
        };
        match self.logins {
            Some(logins) if is_pulled => {
                Ok((Some(pull(job, text, known, logins.get(text).cloned().unwrap_or_default()).await?), true))
            }
            _ if newest.is_none() && !is_pulled => Err(Failure::not_found("image", text)),
            _ => Ok((newest, is_pulled)),
        }
    }

    /// The images of all services, and the names of those that are, or would be, pulled.
    pub async fn all(&self, job: &Job<'_>, plan: &Plan) -> Result<(Images, Vec<String>)> {
        let (mut images, mut pulled, mut seen) = (Images::new(), vec![], Vec::<(_, Option<Image>)>::new());
        for service in &plan.services {
            let asked = self.names(plan, service);
            if seen.iter().all(|(known, _)| *known != asked) {
                let is_built = plan.builds.iter().any(|build| build.service == service.key);
                let (found, is_pulled) = self.one(job, &asked.0, asked.1).await.map_err(|failure| {
                    let failure = if is_built { not_built(failure, asked.0[0]) } else { failure };
                    located(&["services", &service.key, if is_built { "build" } else { "image" }], "", failure)
                })?;
                pulled.extend(asked.0.last().filter(|_| is_pulled).map(|name| (*name).to_owned()));
                let image = match found {
                    Some(types::Image { name, digest, .. }) => {
                        let inspected = job.find::<InspectedImage>("images", &name).await;
                        Some(Image { name, digest, config: inspected.ok().flatten().map(|image| image.config) })
                    }
                    None => None,
                };
                seen.push((asked.clone(), image));
            }
            let found = seen.iter().find(|(known, _)| *known == asked).and_then(|(_, image)| image.clone());
            images.extend(found.map(|image| (service.key.clone(), image)));
        }
        Ok((images, pulled))
    }
}

fn not_built(failure: Failure, image: &str) -> Failure {
    match failure.refusal.code == codes::NOT_FOUND {
        true => failure.hint(format!("nodes build nothing: smartnode up builds it, or import an image as {image}")),
        false => failure,
    }
}

//! Builds or pulls the images of services that have a `build` section. The client does this because only it has the
//! sources. The cluster pulls all other images itself.

use std::collections::BTreeMap;

use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Image, RegistryLogin};
use smartnode_compose::Project;
use smartnode_compose::plan::{Build, Plan, Pull};
use smartnode_settings::error::{Exit, Result};

use super::build::{self, BuildLocation};
use super::project::with_location;
use crate::image::{PullPolicy, ensure_image, find, login_for_image};
use crate::session::Session;

#[derive(Debug, Clone, Copy)]
pub(crate) struct ImageOptions {
    /// Overrides the pull policy in the files.
    pub pull: Option<PullPolicy>,
    /// Builds images even if the cluster has them.
    pub rebuild: bool,
    pub location: Option<BuildLocation>,
}

/// Returns the cluster's image name for each service that has a `build` section. A dry run omits the images that it
/// would have to pull or build.
pub(crate) async fn ensure_built_images(
    session: &mut Session,
    project: &Project,
    plan: &Plan,
    options: ImageOptions,
) -> Result<BTreeMap<String, String>> {
    let (mut images, mut visited) = (BTreeMap::new(), Vec::new());
    for service in &plan.services {
        let Some(planned) = plan.builds.iter().find(|build| build.service == service.key) else { continue };
        if visited.contains(&&planned.image) {
            continue;
        }
        visited.push(&planned.image);
        let policy = options.pull.unwrap_or(match service.pull {
            Pull::Missing => PullPolicy::Missing,
            Pull::Always => PullPolicy::Always,
            Pull::Never => PullPolicy::Never,
        });
        let found = find_or_build(session, &project.name, planned, policy, options).await;
        let image = found.map_err(|error| with_location(project, &["services", &service.key, "build"], "", error))?;
        for user in plan.builds.iter().filter(|build| build.image == planned.image) {
            images.extend(image.as_ref().map(|image| (user.service.clone(), image.name.clone())));
        }
    }
    Ok(images)
}

/// Repeats [`ensure_built_images`] if one of its `images` has been deleted since. The cluster learns that they are needed
/// only when the deployment is submitted, which slow builds and uploads can delay beyond the minimum age for pruning.
pub(crate) async fn restore_deleted_images(
    session: &mut Session,
    (project, plan): (&Project, &Plan),
    options: ImageOptions,
    images: &mut BTreeMap<String, String>,
) -> Result<()> {
    for name in images.clone().values() {
        if find(session, name).await?.is_none() {
            session.info(&format!("image {name} was deleted before it could be deployed; retrying"));
            *images = ensure_built_images(session, project, plan, options).await?;
            break;
        }
    }
    Ok(())
}

/// The user's registry logins for the images that the cluster pulls.
pub(crate) fn registry_logins(session: &Session, plan: &Plan) -> BTreeMap<String, RegistryLogin> {
    let pulled = plan.services.iter().filter(|service| plan.builds.iter().all(|build| build.service != service.key));
    let names: std::collections::BTreeSet<&String> = pulled.map(|service| &service.machine.image).collect();
    names.into_iter().filter_map(|name| Some((name.clone(), login_for_image(session, name)?))).collect()
}

async fn get_image(session: &mut Session, name: &str) -> Result<Image> {
    let found = find(session, name).await?;
    found.ok_or_else(|| Failure::not_found("image", name).into())
}

/// Pulls an image according to `policy`. Returns `None` in a dry run if the cluster does not have the image yet.
async fn pull_image(session: &mut Session, reference: &str, policy: PullPolicy) -> Result<Option<Image>> {
    let name = ensure_image(session, reference, policy).await?;
    if session.global.dry_run { find(session, &name).await } else { get_image(session, &name).await.map(Some) }
}

/// Finds, pulls or builds a service's image. If the service has both `build` and `image`, pulling is tried before
/// building. If the cluster already has both a built and a pulled image, uses the newer one.
async fn find_or_build(
    session: &mut Session,
    project: &str,
    planned: &Build,
    policy: PullPolicy,
    options: ImageOptions,
) -> Result<Option<Image>> {
    if !options.rebuild {
        let built = find(session, &planned.image).await?.filter(|image| image.name == planned.image);
        let pulled_image = match &planned.pulled {
            Some(reference) if built.is_some() && policy != PullPolicy::Always => find(session, reference).await?,
            Some(reference) => match pull_image(session, reference, policy).await {
                Ok(image) if image.is_none() || policy == PullPolicy::Always => return Ok(image),
                Ok(image) => image,
                Err(error) if error.exit == Exit::Interrupted => return Err(error),
                Err(error) => {
                    if policy != PullPolicy::Never {
                        session.info(&format!("failed to pull {reference}: {error}"));
                    }
                    None
                }
            },
            None => None,
        };
        if let Some(image) = built.into_iter().chain(pulled_image).max_by_key(|image| image.revision) {
            return Ok(Some(image));
        }
    }
    build::build(session, project, planned, options.location).await?;
    if session.global.dry_run {
        return Ok(None);
    }
    let image = get_image(session, &planned.image).await?;
    for architecture in image.architectures.iter().flat_map(|it| it.missing.keys()) {
        if let Some(warning) = missing_variant_warning(planned, architecture) {
            session.info(&warning);
        }
    }
    Ok(Some(image))
}

/// `None` if the file selects a platform, since the service then needs no other variant.
fn missing_variant_warning(planned: &Build, architecture: &str) -> Option<String> {
    let name = &planned.image;
    planned.arguments.iter().all(|argument| argument != "--platform").then(|| {
        format!(
            "warning: image {name} does not run on {architecture} nodes; to use them, build it for \
             linux/{architecture}, save it as FILE, and run:\n  \
             smartnode image import FILE --name {name}-{architecture} --platform linux/{architecture}\n  \
             smartnode image add-variant {name} {name}-{architecture}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_variant_is_reported_unless_the_file_selects_a_platform() {
        let mut planned = Build {
            service: "web".to_owned(),
            image: "shop-web".to_owned(),
            pulled: None,
            context: "/shop".to_owned(),
            dockerfile: String::new(),
            dockerfile_inline: String::new(),
            arguments: Vec::new(),
            limits: Default::default(),
        };
        let warning = missing_variant_warning(&planned, "arm64").unwrap();
        assert!(warning.ends_with("\n  smartnode image add-variant shop-web shop-web-arm64"), "{warning}");
        planned.arguments = vec!["--platform".to_owned(), "linux/amd64".to_owned()];
        assert_eq!(missing_variant_warning(&planned, "arm64"), None);
    }
}

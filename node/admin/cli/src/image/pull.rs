//! Finds images in the cluster by registry reference, or pulls them.

use clap::ValueEnum;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Image, Operation, PullImage};
use smartnode_image_store::registry::Reference;
use smartnode_settings::error::{CliError, Exit, Result};

use super::login;
use super::lookup::{find, short_reference};
use crate::session::Session;

const DISK_EXTENSIONS: [&str; 8] = [".img", ".iso", ".qcow2", ".raw", ".vdi", ".vhd", ".vhdx", ".vmdk"];

/// When an image is pulled for a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum PullPolicy {
    /// Always check the registry
    Always,
    /// Pull only if the cluster does not have the image
    #[default]
    Missing,
    /// Use only images in the cluster
    Never,
}

fn parse_reference(text: &str) -> Result<Reference> {
    text.parse::<Reference>().map_err(|error| CliError::from_error(Exit::Usage, &error))
}

/// Runs `image pull`. Returns `None` for a dry run.
pub(crate) async fn run(
    session: &mut Session,
    text: &str,
    name: Option<String>,
    platform: Option<String>,
) -> Result<Option<Image>> {
    let reference = parse_reference(text)?;
    let name = name.unwrap_or_else(|| reference.ledger_name().to_string());
    pull(session, &name, &reference, platform).await?;
    if session.global.dry_run {
        return Ok(None);
    }
    let image = find(session, &name).await?.ok_or_else(|| Failure::not_found("image", &name))?;
    Ok(Some(image))
}

/// Makes the node pull an image, and shows the progress.
async fn pull(session: &mut Session, name: &str, reference: &Reference, platform: Option<String>) -> Result<()> {
    let login = login::login_for_reference(session, reference);
    let body = PullImage { reference: Some(reference.to_string()), platform, login };
    // Reserve the idempotency key for the request that follows the pull. The pull itself is safe to repeat without a
    // key.
    let key = session.client.idempotency_key.take();
    let started: Result<Operation> = session.write(ops::PullImage::at(session.tenant(), name).body(&body)).await;
    let pulled = match started {
        Ok(operation) if !session.global.dry_run => session.follow_or_cancel(operation).await,
        started => started,
    };
    session.client.idempotency_key = key;
    pulled?.notes.iter().for_each(|note| session.info(note));
    Ok(())
}

/// Pulls an image if `policy` requires it, and returns its name in the cluster. A dry run only validates the pull
/// request.
///
/// # Errors
/// Fails on registry and API errors, and with `not found` if the image is missing and `policy` is `Never`.
pub(crate) async fn ensure_image(session: &mut Session, text: &str, policy: PullPolicy) -> Result<String> {
    let (name, reference) = match find(session, text).await? {
        Some(image) => match image.reference {
            Some(from) if policy == PullPolicy::Always && !Reference::is_of_build(&from, &image.name) => {
                (image.name, parse_reference(&from)?)
            }
            _ => return Ok(image.name),
        },
        None if DISK_EXTENSIONS.iter().any(|it| text.ends_with(it)) && std::path::Path::new(text).is_file() => {
            return Err(CliError::new(Exit::Usage, format!("{text} is a disk image, not a container image"))
                .hint("add --kind vm to create a virtual machine"));
        }
        None if policy == PullPolicy::Never => return Err(Failure::not_found("image", text).into()),
        None => {
            let reference = parse_reference(text)?;
            (reference.ledger_name().to_string(), reference)
        }
    };
    if session.global.dry_run {
        let body = serde_json::json!({ "reference": reference.to_string() });
        crate::dry_run::check(session, ops::PullImage::at(session.tenant(), &name).partial_body(&body)).await?;
        session.info(&format!("image {} would be pulled", reference.short_name()));
        return Ok(name);
    }
    pull(session, &name, &reference, None).await?;
    Ok(name)
}

/// Pulls the tenant's image `name` again from its registry `reference`. Does nothing if it came from no registry.
pub(crate) async fn pull_again(session: &mut Session, name: &str, reference: Option<&str>) -> Result<()> {
    let Some(reference) = reference.filter(|it| !Reference::is_of_build(it, name)) else { return Ok(()) };
    if session.global.dry_run {
        session.info(&format!("dry run: skipped checking the registry for a newer {}", short_reference(reference)));
        return Ok(());
    }
    pull(session, name, &parse_reference(reference)?, None).await
}

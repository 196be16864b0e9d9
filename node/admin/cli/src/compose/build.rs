//! Builds a service's image, in the cluster or with a locally installed builder. A local builder's output is streamed
//! to the cluster without a temporary file, and chunks that the cluster already has are skipped.
#![expect(clippy::disallowed_methods, reason = "writes an inline Dockerfile for the builder")]

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use clap::ValueEnum;
use smartnode_api_types::ops;
use smartnode_api_types::types::Chunks;
use smartnode_compose::plan::{BUILDERS, Build};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::process::Command;

use super::cluster_build;
use crate::build::check_allowed;
use crate::session::Session;
use crate::upload::upload;

/// Where images are built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BuildLocation {
    Local,
    Cluster,
}

/// Returns the name and path of the first of [`BUILDERS`] that is installed on this host.
fn find_builder() -> Result<(&'static str, PathBuf)> {
    let found = BUILDERS.iter().map(|name| (*name, fabric::find_binary(name))).find(|(_, path)| path.is_absolute());
    found.ok_or_else(|| {
        let message =
            format!("the compose file builds images, but no builder is installed (tried {})", BUILDERS.join(", "));
        CliError::new(Exit::Failed, message).hint("install one of them, or use a prebuilt image with `image: NAME`")
    })
}

/// Returns an error message if a local build context or Dockerfile is missing. For remote contexts the builder reports
/// errors itself.
fn missing_input(build: &Build) -> Option<String> {
    let folder = Path::new(&build.context);
    let file = folder.join(&build.dockerfile);
    if !folder.is_absolute() {
        None
    } else if !folder.is_dir() {
        Some(format!("build context {} not found", folder.display()))
    } else if build.dockerfile_inline.is_empty() && !file.is_file() {
        Some(format!("Dockerfile {} not found", file.display()))
    } else {
        None
    }
}

/// Builds an image and stores it in the cluster. Without a `location`, the cluster builds only if this host cannot. A
/// dry run only checks that the build could start.
pub(crate) async fn build(
    session: &mut Session,
    project: &str,
    build: &Build,
    location: Option<BuildLocation>,
) -> Result<()> {
    if let Some(message) = missing_input(build) {
        return Err(CliError::new(Exit::Usage, message)
            .hint("copy the build files to this host, or use a prebuilt image with `image: NAME`"));
    }
    match (location, find_builder()) {
        (Some(BuildLocation::Cluster), _) => check_allowed(session).await?,
        (Some(BuildLocation::Local), Err(missing)) => return Err(missing),
        (None, Err(missing)) => {
            if check_allowed(session).await.is_err() {
                let grant = format!("smartnode tenant update {} --allow-builds", session.tenant());
                let hint = format!("install one of them, or ask an operator to allow builds in the cluster: {grant}");
                return Err(missing.hint(hint));
            }
        }
        (_, Ok((name, _))) if session.global.dry_run => {
            session.info(&format!("image {} would be built with {name}", build.image));
            return Ok(());
        }
        (_, Ok((name, binary))) => return build_locally(session, build, name, &binary).await,
    }
    cluster_build::translate(project, build)?.run(session).await
}

/// Selects the cluster's platform if the file names none, and no node has this host's CPU architecture.
async fn for_cluster(session: &mut Session, build: &Build) -> Build {
    // Tenants cannot list nodes, but this response has their architectures.
    let engines = session.client.call(ops::ListAppEngines::at(session.tenant())).await.unwrap_or_default();
    let mut build = build.clone();
    if let [only] = &engines.cluster_architectures[..]
        && only != fabric::model::node_architecture(std::env::consts::ARCH)
        && !build.arguments.iter().any(|argument| argument == "--platform")
    {
        build.arguments.extend(["--platform".to_owned(), format!("linux/{only}")]);
    }
    build
}

async fn build_locally(session: &mut Session, build: &Build, name: &str, binary: &Path) -> Result<()> {
    let build = &for_cluster(session, build).await;
    let run_error = |error: io::Error| CliError::new(Exit::Failed, format!("failed to run {name}: {error}"));
    session.info(&format!("building {} with {name}", build.image));
    let inline = write_inline_dockerfile(build)?;
    let dockerfile = match &inline {
        Some(file) => Some(file.path.clone()),
        // The Dockerfile path is relative to the build context. For a remote context, the builder locates it.
        None if build.context.starts_with('/') => Some(Path::new(&build.context).join(&build.dockerfile)),
        None => None,
    };
    let dockerfile = dockerfile.as_deref().and_then(Path::to_str);
    // Send the builder's output to stderr, to keep stdout for this command's result.
    let status = Command::new(binary)
        .args(build.args_for(name, dockerfile))
        .stdin(Stdio::null())
        .stdout(std::io::stderr())
        .kill_on_drop(true)
        .status()
        .await
        .map_err(run_error)?;
    if !status.success() {
        return Err(CliError::new(
            Exit::Failed,
            format!("{name} failed to build the image for service {}", build.service),
        ));
    }
    let save = match name {
        "buildah" => vec!["push", "--quiet", build.image.as_str(), "docker-archive:/dev/stdout"],
        _ => vec!["save", build.image.as_str()],
    };
    let mut child = Command::new(binary)
        .args(save)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(run_error)?;
    let archive = child.stdout.take().ok_or_else(|| run_error(io::ErrorKind::BrokenPipe.into()))?;
    let archive = std::fs::File::from(archive.into_owned_fd()?);
    let chunks = upload(session, &format!("image {}", build.image), archive).await?;
    if !child.wait().await.map_err(run_error)?.success() {
        return Err(CliError::new(
            Exit::Failed,
            format!("{name} failed to save the image for service {}", build.service),
        ));
    }
    let mut client = session.client.duplicate();
    client.timeout = smartnode_api_types::limits::API_PACK_TIMEOUT;
    let image =
        client.call(ops::ImportImageChunks::at(session.tenant(), &build.image).body(&Chunks { chunks })).await?;
    session.info(&format!("image {} built", image.name));
    Ok(())
}

/// A temporary Dockerfile that holds `dockerfile_inline`. Deleted on drop.
struct InlineDockerfile {
    path: PathBuf,
}

impl Drop for InlineDockerfile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

fn write_inline_dockerfile(build: &Build) -> Result<Option<InlineDockerfile>> {
    if build.dockerfile_inline.is_empty() {
        return Ok(None);
    }
    let path = std::env::temp_dir().join(format!("{}-{}.dockerfile", build.image, std::process::id()));
    // `create_new` fails if the path exists, so neither another user's file nor a symbolic link is used.
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).open(&path)?;
    let inline = InlineDockerfile { path };
    io::Write::write_all(&mut file, build.dockerfile_inline.as_bytes())?;
    Ok(Some(inline))
}

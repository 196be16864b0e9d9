//! `image`: manages images and shows their origin and the nodes that hold them.
//!
//! Users may refer to an image by its name in the tenant or by its registry reference. The client reads registry logins
//! and sends them with the requests that need them.

mod archive;
mod login;
mod lookup;
mod mirror;
mod prune;
mod pull;
mod registry;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Subcommand;
use fabric::human;
use smartnode_api_types::limits::API_PACK_TIMEOUT;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    AddImageVariant, BUILDER_IMAGE, CheckImage, CreateImage, GIT_IMAGE, Image, PrefetchImage, RegistryLogin,
};
use smartnode_image_store::registry::Reference;
use smartnode_settings::error::{Exit, Result};
use smartnode_settings::units;

pub(crate) use self::archive::import;
pub(crate) use self::login::login_for_image;
use self::lookup::resolve_name;
pub(crate) use self::lookup::{find, short_reference};
pub(crate) use self::pull::{PullPolicy, ensure_image, pull_again};
use super::flags::PlainListArgs;
use super::lists::{list_all, print_all};
use super::output::{self, Row};
use super::progress::Progress;
use super::session::Session;

/// The host files of a follower. Git starts its helpers through the shell.
const GIT_FILES: [&str; 7] = [
    "/usr/bin/git",
    "/usr/lib/git-core/git",
    "/usr/lib/git-core/git-remote-http",
    "/usr/lib/git-core/git-remote-https",
    "/usr/bin/ssh",
    "/etc/ssl/certs/ca-certificates.crt",
    "/bin/sh",
];

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ImageCommand {
    /// Pull an image from a registry into the cluster
    Pull {
        /// Image reference, such as nginx:1.27 or ghcr.io/owner/app:2
        reference: String,
        /// Name of the image in the cluster [default: derived from the reference]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Pull only this platform, such as linux/arm64 [default: those of all nodes]
        #[arg(long, value_name = "PLATFORM")]
        platform: Option<String>,
    },
    /// Import an image archive or a VM disk
    ///
    /// Accepts the archives written by docker save, podman save and smartnode image export.
    Import {
        /// File to import; - reads standard input
        file: String,
        /// Name of the image in the cluster [default: derived from its name in the archive]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Image to import, if the archive contains several
        #[arg(long, value_name = "NAME")]
        image: Option<String>,
        /// Platform, such as linux/arm64 [default: the node's platform]
        #[arg(long, value_name = "PLATFORM")]
        platform: Option<String>,
    },
    /// Create an image from files on a node's host
    ///
    /// The files are read on the node that receives the request. Shared libraries are included automatically.
    FromHost {
        /// Name of the image.
        name: String,
        /// Absolute paths of binaries, files and directories
        #[arg(required = true, num_args = 1.., value_name = "PATH")]
        paths: Vec<String>,
    },
    /// Build an image from a Dockerfile in the cluster
    ///
    /// The build is cancelled after --timeout [default: 30m]. An operator must allow builds for the tenant.
    Build(Box<crate::build::BuildArgs>),
    /// Create the builder and git images from a node's packages
    ///
    /// The node needs buildah, git, ssh and CA certificates. Builds and followers then use these images instead of
    /// public ones.
    CreateBuilder,
    /// Add a variant for another CPU architecture to an image
    ///
    /// Images from a registry get their variants automatically.
    AddVariant {
        /// Image name or registry reference
        name: String,
        /// Image for the other architecture; it can be deleted afterwards
        other: String,
    },
    /// Export an image as an archive for docker, podman or skopeo
    Export {
        /// Image name or registry reference
        name: String,
        /// File to write; - writes to standard output
        file: String,
    },
    /// List images and the nodes that store them
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        list: PlainListArgs,
        /// Check the registries for newer versions
        #[arg(long)]
        check: bool,
    },
    /// Show an image's configuration, source and copies
    Inspect {
        /// Image name or registry reference
        name: String,
    },
    /// Copy an image to nodes in advance
    Prefetch {
        /// Image name or registry reference
        name: String,
        /// Node name or ID (repeatable) [default: all nodes]
        #[arg(long = "node", value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Delete an unused image
    #[command(visible_alias = "rm")]
    Delete {
        /// Image name or registry reference
        name: String,
    },
    /// Delete all unused images
    ///
    /// Keeps the images of machines, even stopped ones, and of versions that a service, project or app can roll back to.
    Prune {
        /// Also delete imported and built images, which may have no other copy
        #[arg(short, long)]
        all: bool,
        /// Keep images younger than this, which may be about to be deployed [default: 1h]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        min_age: Option<Duration>,
    },
    /// Manage registry mirrors
    #[command(subcommand)]
    Mirror(mirror::MirrorCommand),
    /// Manage the cluster's own registry
    #[command(subcommand)]
    Registry(registry::RegistryCommand),
    /// List the registry logins stored in the cluster
    Logins,
    /// Log in to a registry
    ///
    /// The credentials are stored in your Docker configuration, as with docker login, unless you pass --cluster.
    Login(login::LoginArgs),
    /// Log out of a registry
    Logout {
        /// Registry host, such as ghcr.io
        #[arg(default_value = "docker.io")]
        registry: String,
        /// Remove the tenant's login from the cluster instead of your own
        #[arg(long)]
        cluster: bool,
    },
}

impl ImageCommand {
    /// Whether the command sends a single write to the ledger, which can then deduplicate retries by the idempotency
    /// key.
    pub fn supports_idempotency_key(&self) -> bool {
        matches!(self, ImageCommand::Import { .. } | ImageCommand::FromHost { .. } | ImageCommand::Delete { .. })
    }
}

impl Row for Image {
    const COLUMNS: &'static [&'static str] = &["name", "from", "size", "nodes", "digest", "created", "arch"];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let mut from = self.reference.as_deref().map_or_else(|| "-".to_owned(), short_reference);
        if self.update_available == Some(true) {
            from.push_str(" (update available)");
        }
        vec![
            self.name.clone(),
            from,
            human::bytes(self.size_bytes),
            if self.nodes.is_empty() { "-".to_owned() } else { self.nodes.join(", ") },
            self.digest.chars().take(10).collect(),
            human::age(now_ms, self.created_ms),
            match &self.architectures {
                None => "-".to_owned(),
                Some(it) if it.available.is_empty() => "any".to_owned(),
                Some(it) => it.available.join(","),
            },
        ]
    }
}

pub(crate) async fn run(session: &mut Session, command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::Pull { reference, name, platform } => {
            match pull::run(session, &reference, name, platform).await? {
                Some(image) => print_image(session, &image),
                None => Ok(()),
            }
        }
        ImageCommand::Import { file, name, image, platform } => {
            let call = ops::ImportImage::at(session.tenant())
                .with_each(ops::ImportImageQuery::NAME, name.as_deref())
                .with_each(ops::ImportImageQuery::IMAGE, image.as_deref())
                .with_each(ops::ImportImageQuery::PLATFORM, platform.as_deref());
            let image = archive::import(session, &file, call).await?;
            print_image(session, &image)
        }
        ImageCommand::FromHost { name, paths } => create_from_host(session, name, paths).await,
        ImageCommand::Build(args) => crate::build::run(session, *args).await,
        ImageCommand::CreateBuilder => create_builder(session).await,
        ImageCommand::AddVariant { name, other } => add_variant(session, &name, &other).await,
        ImageCommand::Mirror(command) => mirror::run(session, command).await,
        ImageCommand::Registry(command) => registry::run(session, command).await,
        ImageCommand::Export { name, file } => {
            let resolved = resolve_name(session, &name).await?;
            archive::export(session, &resolved, &file).await
        }
        ImageCommand::List { check, .. } => {
            let mut images = list_all(session, ops::ListImages::at(session.tenant()).full_page()).await?;
            if check {
                check_updates(session, &mut images.items).await;
            }
            output::print_list(session.global.output, &images)
        }
        ImageCommand::Inspect { name } => {
            let resolved = resolve_name(session, &name).await?;
            let image = session.client.call(ops::GetImage::at(session.tenant(), &resolved)).await?;
            output::print_details(session.global.output, &image, &image.item.image.name)
        }
        ImageCommand::Prefetch { name, nodes } => {
            let resolved = resolve_name(session, &name).await?;
            let operation = session
                .write(ops::PrefetchImage::at(session.tenant(), &resolved).body(&PrefetchImage { nodes }))
                .await?;
            if !session.global.dry_run {
                session.follow_or_cancel(operation).await?;
            }
            session.report_done(&format!("image {name} prefetched"))
        }
        ImageCommand::Delete { name } => {
            let resolved = resolve_name(session, &name).await?;
            session.confirm(&format!("Delete image {name} from tenant {}", session.global.tenant()))?;
            session.write_no_response(ops::DeleteImage::at(session.tenant(), &resolved)).await?;
            session.report_done(&format!("image {name} deleted"))
        }
        ImageCommand::Login(args) => login::login(session, args).await,
        ImageCommand::Prune { all, min_age } => prune::run(session, all, min_age).await,
        ImageCommand::Logins => print_all(session, ops::ListRegistryLogins::at(session.tenant()).full_page()).await,
        ImageCommand::Logout { registry, cluster: true } => login::logout_cluster(session, &registry).await,
        ImageCommand::Logout { registry, .. } => login::logout(session, &registry),
    }
}

async fn add_variant(session: &mut Session, name: &str, other: &str) -> Result<()> {
    let (resolved, from) = (resolve_name(session, name).await?, resolve_name(session, other).await?);
    session.client.timeout = API_PACK_TIMEOUT;
    session.write(ops::AddImageVariant::at(session.tenant(), &resolved).body(&AddImageVariant { from })).await?;
    session.report_done(&format!("image {other} added to {name} as a variant"))
}

/// Prints only the builder's name. A node without git can still create that image.
async fn create_builder(session: &mut Session) -> Result<()> {
    let builder =
        pack(session, BUILDER_IMAGE.to_owned(), crate::build::BUILDER_FILES.map(str::to_owned).into()).await?;
    match pack(session, GIT_IMAGE.to_owned(), GIT_FILES.map(str::to_owned).into()).await {
        Ok(_) if session.global.dry_run => session.info(&format!("image {GIT_IMAGE} would be created")),
        Ok(_) => session.info(&format!("image {GIT_IMAGE} created, for git sources")),
        Err(error) if error.exit == Exit::NotFound => output::print_diagnostic(&format!(
            "warning: image {GIT_IMAGE} was not created: {error}; for git sources, install git and openssh-client on \
             the node, and repeat this command"
        )),
        Err(error) => return Err(error),
    }
    print_image(session, &builder)
}

async fn create_from_host(session: &mut Session, name: String, paths: Vec<String>) -> Result<()> {
    let image = pack(session, name, paths).await?;
    print_image(session, &image)
}

async fn pack(session: &mut Session, name: String, paths: Vec<String>) -> Result<Image> {
    let paths = if session.is_local() { paths.into_iter().map(absolute_path).collect() } else { paths };
    let progress = Progress::new(session.global.quiet);
    let verb = if session.global.dry_run { "checking" } else { "packing" };
    progress.update(&format!("{verb} {}", paths.join(", ")));
    session.client.timeout = API_PACK_TIMEOUT;
    session.write(ops::CreateImage::at(session.tenant()).body(&CreateImage { name, from_host: paths })).await
}

/// Prints the name of a new image. A dry run also reports its size and digest.
fn print_image(session: &Session, image: &Image) -> Result<()> {
    if session.global.dry_run {
        let size = human::bytes(image.size_bytes);
        session.info(&format!("image {} would be created ({size}, digest {})", image.name, image.digest));
    }
    for (architecture, reason) in image.architectures.iter().flat_map(|it| &it.missing) {
        session.info(&format!("image {} does not run on {architecture} nodes: {reason}", image.name));
    }
    output::print_name(session.global.output, image, &image.name)
}

/// Makes a path absolute for the local daemon, which sees the same files but has a different working directory.
fn absolute_path(path: String) -> String {
    let resolved = std::path::absolute(&path).ok().and_then(|resolved| resolved.into_os_string().into_string().ok());
    resolved.unwrap_or(path)
}

/// Checks the registries for newer versions of the images. One failing registry does not stop the other checks.
async fn check_updates(session: &mut Session, images: &mut [Image]) {
    let progress = Progress::new(session.global.quiet);
    let mut logins: BTreeMap<String, RegistryLogin> = BTreeMap::new();
    for image in images {
        let Some(Ok(reference)) = image.reference.as_deref().map(str::parse::<Reference>) else { continue };
        progress.update(&format!("checking {} for updates to {}", reference.registry(), reference.short_name()));
        let login = logins
            .entry(reference.registry().to_owned())
            .or_insert_with(|| login::login_for_reference(session, &reference));
        let body = CheckImage { login: login.clone() };
        match session.client.call(ops::CheckImage::at(session.tenant(), &image.name).body(&body)).await {
            Ok(checked) => image.update_available = checked.update_available,
            Err(failure) => session.info(&format!(
                "failed to check {} for updates: {}",
                reference.short_name(),
                failure.refusal.message
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_nodes_and_available_updates() {
        let mut image = Image {
            tenant: "default".into(),
            name: "nginx-1-27-0a1b2c3d4e".into(),
            digest: "0a1b2c3d4e5f".into(),
            size_bytes: 1 << 20,
            created_ms: 0,
            revision: 1,
            reference: Some("docker.io/library/nginx:1.27".into()),
            update_available: Some(true),
            architectures: None,
            nodes: vec!["n1".to_owned(), "n2".to_owned()].into(),
        };
        assert_eq!(image.cells(0)[1..4], ["nginx:1.27 (update available)", "1 MiB", "n1, n2"]);
        (image.reference, image.update_available, image.nodes) = (None, None, Default::default());
        assert_eq!(image.cells(0)[1..4], ["-", "1 MiB", "-"]);
    }
}

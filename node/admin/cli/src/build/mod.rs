//! `image build` and `image create-builder`: builds in the cluster. The client only uploads the context.

mod bases;
mod context;
mod follow;
mod ignore;

use std::path::{Path, PathBuf};

use clap::Args;
use fabric::{Code, Refusal, reason};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{BuildImage, BuildLimits};
use smartnode_image_store::registry::Reference;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use self::context::{Context, read_text};
use crate::output;
use crate::session::Session;

/// The host files of a builder: buildah, its configuration, and the programs of the node's scripts.
pub(crate) const BUILDER_FILES: [&str; 10] = [
    "/usr/bin/buildah",
    "/etc/containers/policy.json",
    "/etc/containers/registries.conf",
    "/etc/ssl/certs/ca-certificates.crt",
    "/bin/sh",
    "/bin/mkdir",
    "/bin/rm",
    "/bin/sleep",
    "/bin/sync",
    "/usr/bin/stat",
];

#[derive(Debug, Args)]
pub struct BuildArgs {
    /// Directory of the build context
    #[arg(value_name = "DIR", default_value = ".")]
    directory: PathBuf,
    /// Name of the image in the cluster
    #[arg(short, long, visible_alias = "name", value_name = "NAME[:TAG]")]
    tag: String,
    /// Path of the Dockerfile [default: DIR/Containerfile or DIR/Dockerfile]
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    dockerfile: Option<PathBuf>,
    /// Set a build argument (repeatable)
    #[arg(long, value_name = "NAME=VALUE", value_parser = units::parse_key_value)]
    build_arg: Vec<(String, String)>,
    /// Set a label of the image (repeatable)
    #[arg(long, value_name = "NAME=VALUE", value_parser = units::parse_key_value)]
    label: Vec<(String, String)>,
    /// Stage to build [default: the last]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Build on a node of this platform, such as linux/arm64
    #[arg(long, value_name = "PLATFORM")]
    platform: Option<String>,
    /// Run every step, even if its result is cached
    #[arg(long)]
    no_cache: bool,
    /// Pull base images, even if they are cached
    #[arg(long)]
    pull: bool,
    /// Use the cache of this project [default: the image has its own]
    #[arg(long, value_name = "PROJECT")]
    cache: Option<String>,
    /// CPU cap in cores [default: 2]
    #[arg(long, value_name = "CORES", value_parser = units::parse_cpu)]
    cpu: Option<u32>,
    /// Memory cap [default: 2GiB]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    memory: Option<u64>,
    /// Size of the cache volume, which holds all files of the build [default: unchanged, or 10GiB]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    disk: Option<u64>,
}

/// A build whose files are on this host.
pub(crate) struct LocalBuild {
    pub image: String,
    pub context: PathBuf,
    /// `None` if the request has the Dockerfile's content.
    pub dockerfile: Option<PathBuf>,
    pub request: BuildImage,
    /// Whether a deployment follows, which may need the builder's share of the quota.
    pub is_deployed: bool,
}

/// Fails if the tenant lacks the grant, which is also the case on nodes that cannot build.
pub(crate) async fn check_allowed(session: &Session) -> Result<()> {
    let tenant = session.tenant();
    if session.client.duplicate().call(ops::GetTenant::at(tenant).linearizable()).await?.item.policy.allow_builds {
        return Ok(());
    }
    let refusal = Refusal::new(Code::Denied, reason!(BuildsNotAllowed, tenant)).hint(reason!(RequestBuilds, tenant));
    Err(Failure::from(refusal).into())
}

impl LocalBuild {
    /// Uploads the context, and waits until the cluster has built the image. A dry run only checks the request.
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let LocalBuild { image, context, dockerfile, mut request, is_deployed } = self;
        let context = Context::scan(&context, dockerfile.as_deref())?;
        // A Dockerfile within the context may be larger, or in another encoding.
        let text = request.dockerfile_inline.clone().or_else(|| read_text(dockerfile.as_ref()?).ok());
        request.bases = bases::base_images(&text.unwrap_or_default(), &request.args);
        if let Some(path) = dockerfile {
            request.dockerfile = context.find(&path);
            request.dockerfile_inline = request.dockerfile.is_none().then(|| read_text(&path)).transpose()?;
        }
        let call = ops::BuildImage::at(session.tenant(), &image);
        let image = request.tag.clone().unwrap_or(image);
        if session.global.dry_run {
            crate::dry_run::check(session, call.body(&request)).await?;
            session.info(&format!("image {image} would be built in the cluster"));
            return Ok(());
        }
        session.info(&format!("building {image} in the cluster"));
        request.chunks = context.upload(session).await?;
        let operation = session.client.duplicate().call(call.body(&request)).await?;
        follow::wait(session, operation, is_deployed).await?;
        session.info(&format!("image {image} built"));
        Ok(())
    }
}

fn find_dockerfile(context: &Path, given: Option<PathBuf>) -> Result<PathBuf> {
    let container_file = Some(context.join("Containerfile")).filter(|path| path.is_file());
    let path = given.or(container_file).unwrap_or_else(|| context.join("Dockerfile"));
    match path.is_file() {
        true => Ok(path),
        false => Err(CliError::new(Exit::Usage, format!("Dockerfile {} not found", path.display()))),
    }
}

pub(crate) async fn run(session: &mut Session, args: BuildArgs) -> Result<()> {
    let (name, _) = args.tag.parse::<Reference>().ok().and_then(|tag| tag.as_build_tag()).ok_or_else(|| {
        let message =
            format!("invalid tag {:?}: expected NAME or NAME:TAG in lower case, without a registry", args.tag);
        CliError::new(Exit::Usage, message)
            .hint("a built image stays in the cluster, so it needs no registry: -t web:1.2")
    })?;
    let dockerfile = Some(find_dockerfile(&args.directory, args.dockerfile)?);
    let timeout = Some(session.global.timeout).filter(|timeout| session.global.default_timeout != Some(*timeout));
    let timeout_ms = timeout.map(|timeout| timeout.as_millis().try_into().unwrap_or(u64::MAX));
    let request = BuildImage {
        tag: Some(args.tag),
        args: args.build_arg.into_iter().collect(),
        labels: args.label.into_iter().collect(),
        target: args.target,
        platform: args.platform,
        no_cache: args.no_cache,
        pull: args.pull,
        project: args.cache,
        limits: BuildLimits { cpu_millis: args.cpu, memory_bytes: args.memory, disk_bytes: args.disk, timeout_ms },
        ..BuildImage::default()
    };
    check_allowed(session).await?;
    LocalBuild { image: name.to_string(), context: args.directory, dockerfile, request, is_deployed: false }
        .run(session)
        .await?;
    if session.global.dry_run {
        session.report_dry_run();
        return Ok(());
    }
    let image =
        session.client.call(ops::GetImage::at(session.tenant(), name.as_str()).linearizable()).await?.item.image;
    output::print_name(session.global.output, &image, &image.name)
}

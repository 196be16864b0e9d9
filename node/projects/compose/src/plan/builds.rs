//! Images that are built before services start, by the user's local build tool or in the cluster.

use std::collections::BTreeMap;

use serde::Serialize;

use super::is_default;
use super::names::sanitize;
use super::volume_options::{Keys, parse_millis, parse_size};
use crate::error::Diagnostic;
use crate::load::Project;
use crate::yaml::Node;

/// Image build tools, in order of preference.
pub const BUILDERS: [&str; 3] = ["buildah", "podman", "docker"];

/// The build of a service's image. Services that share an image each have one, with the same `image`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Build {
    /// The service that runs the image, by its name in the files.
    pub service: String,
    /// The image's name in the cluster.
    pub image: String,
    /// The image's registry reference. The image is pulled if the registry has it, and built otherwise.
    #[serde(skip_serializing_if = "is_default")]
    pub pulled: Option<String>,
    /// The build context: a folder, or the address of a repository.
    pub context: String,
    /// Path of the Dockerfile, relative to the context.
    #[serde(skip_serializing_if = "is_default")]
    pub dockerfile: String,
    /// Content of the Dockerfile, if the compose file has it inline.
    #[serde(skip_serializing_if = "is_default")]
    pub dockerfile_inline: String,
    /// Further arguments for the builder.
    #[serde(skip_serializing_if = "is_default")]
    pub arguments: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub limits: BuildLimits,
}

/// The caps of a build in the cluster, from `x-limits`. Each is `None` if the compose file does not set it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct BuildLimits {
    pub cpu_millis: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
    pub timeout_ms: Option<u64>,
}

impl BuildLimits {
    fn parse(mut keys: Keys<'_>) -> Self {
        const KEYS: [&str; 4] = ["cpus", "memory", "disk", "timeout"];
        let node = keys.node;
        if node.map().is_none_or(|entries| entries.keys().any(|key| !KEYS.contains(&key.as_str()))) {
            keys.refuse(node, keys.path.to_owned(), "a mapping with the keys cpus, memory, disk or timeout");
        }
        let cores = |text: &str| text.parse::<f64>().ok().filter(|cores| (0.1..=1024.0).contains(cores));
        BuildLimits {
            cpu_millis: keys.read("cpus", "0.1 to 1024 cores", cores).map(|cores| (cores * 1000.0).round() as u32),
            memory_bytes: keys.read("memory", "a size such as 4GiB", parse_size),
            disk_bytes: keys.read("disk", "a size such as 20GiB", parse_size),
            timeout_ms: keys.read("timeout", "a duration such as 1h", parse_millis),
        }
    }
}

fn image_name(project: &Project, key: &str) -> String {
    sanitize(&format!("{}-{key}", project.name))
}

/// An image name without the parts that are implied.
fn short_name(image: &str) -> &str {
    image.trim_start_matches("docker.io/").trim_start_matches("library/").trim_end_matches(":latest")
}

/// The services that have a `build` section, by the name under which other services can use their image.
pub(crate) struct BuiltImages(BTreeMap<String, String>);

impl BuiltImages {
    pub(crate) fn of(project: &Project) -> Self {
        let mut keys = BTreeMap::new();
        for (key, service) in project.services().filter(|(_, service)| service.get("build").is_some()) {
            let name = service.text_of("image").map_or_else(|| format!("{}-{key}", project.name), str::to_owned);
            keys.entry(short_name(&name).to_owned()).or_insert_with(|| key.clone());
        }
        BuiltImages(keys)
    }

    /// The other service that builds this service's image, with its key.
    pub(crate) fn builder_of<'a>(&'a self, project: &'a Project, service: &Node) -> Option<(&'a String, &'a Node)> {
        let image = service.text_of("image").filter(|_| service.get("build").is_none())?;
        let key = self.0.get(short_name(image))?;
        Some((key, project.root.get("services")?.get(key)?))
    }
}

pub(crate) fn plan_build(
    project: &Project,
    key: &str,
    service: &Node,
    diagnostics: &mut Vec<Diagnostic>,
) -> Option<Build> {
    let build = service.get("build")?;
    let text = |key: &str| build.text_of(key).unwrap_or_default().to_owned();
    let mut arguments = vec![];
    let mut add = |flag: &str, value: String| arguments.extend([flag.to_owned(), value]);
    for (key, flag) in [("args", "--build-arg"), ("labels", "--label"), ("additional_contexts", "--build-context")] {
        let each = |(name, node): (&String, &Node)| Some((name.clone(), node.text()?.to_owned()));
        let entries: BTreeMap<String, String> = build.entries(key).filter_map(each).collect();
        entries.into_iter().for_each(|(name, value)| add(flag, format!("{name}={value}")));
    }
    for (key, flag) in [("target", "--target"), ("network", "--network"), ("shm_size", "--shm-size")] {
        build.text_of(key).into_iter().for_each(|value| add(flag, value.to_owned()));
    }
    service.text_of("platform").into_iter().for_each(|platform| add("--platform", platform.to_owned()));
    build.texts_of("extra_hosts").into_iter().for_each(|host| add("--add-host", host.replacen('=', ":", 1)));
    build.texts_of("cache_from").into_iter().for_each(|from| add("--cache-from", from));
    build.get("ssh").map(ssh_args).unwrap_or_default().into_iter().for_each(|agent| add("--ssh", agent));
    build
        .items("secrets")
        .iter()
        .filter_map(|item| secret_arg(project, item))
        .for_each(|secret| add("--secret", secret));
    for (key, flag) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        if build.is_true(key) {
            arguments.push(flag.to_owned());
        }
    }
    let path = &format!("services.{key}.build.x-limits");
    let limits = build.get("x-limits").map(|node| BuildLimits::parse(Keys { node, path, diagnostics }));
    Some(Build {
        service: key.to_owned(),
        image: image_name(project, key),
        pulled: service.text_of("image").map(str::to_owned),
        context: text("context"),
        dockerfile: text("dockerfile"),
        dockerfile_inline: text("dockerfile_inline"),
        arguments,
        limits: limits.unwrap_or_default(),
    })
}

/// The `--secret` argument for a build: a file or variable of this host.
fn secret_arg(project: &Project, item: &Node) -> Option<String> {
    let source = item.text_of("source")?;
    let declared = project.root.get("secrets")?.get(source)?;
    let from = match declared.text_of("file") {
        Some(file) => format!("src={file}"),
        None => format!("env={}", declared.text_of("environment")?),
    };
    Some(format!("id={},{from}", item.text_of("target").unwrap_or(source)))
}

/// The SSH agents and keys of a build: `default`, `NAME=FILE`, a list of these, or a mapping.
fn ssh_args(ssh: &Node) -> Vec<String> {
    let words = ssh.text().into_iter().chain(ssh.list().iter().filter_map(Node::text)).map(str::to_owned);
    let named =
        |(name, file): (&String, &Node)| file.text().map_or_else(|| name.clone(), |file| format!("{name}={file}"));
    words.chain(ssh.map().into_iter().flatten().map(named)).collect()
}

impl Build {
    /// Builds the command-line arguments for any of the [`BUILDERS`], tagging the result as `self.image`. `dockerfile`
    /// is a path on this host.
    pub fn builder_args(&self, dockerfile: Option<&str>) -> Vec<String> {
        let mut args = vec!["build".to_owned(), "--tag".to_owned(), self.image.clone()];
        args.extend(dockerfile.into_iter().flat_map(|path| ["--file".to_owned(), path.to_owned()]));
        args.extend(self.arguments.iter().cloned());
        args.push(self.context.clone());
        args
    }

    /// [`Build::builder_args`], plus the options that make `builder` behave like Docker: the OCI format drops
    /// `HEALTHCHECK`, and buildah caches no step by default.
    pub fn args_for(&self, builder: &str, dockerfile: Option<&str>) -> Vec<String> {
        let options: &[&str] = match builder {
            "buildah" | "podman" => &["--format", "docker", "--layers"],
            _ => &[],
        };
        let mut args = self.builder_args(dockerfile);
        drop(args.splice(1..1, options.iter().copied().map(str::to_owned)));
        args
    }
}

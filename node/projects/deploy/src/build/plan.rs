//! Validates a build request, and derives its machine and commands. Does no I/O.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use fabric::model::{DEFAULT_NETWORK, Name, node_architecture};
use fabric::{Digest, OperationId, human};
use smartnode_agent::ExportSpec;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    Attachment, BUILD_BASES_MAX, BUILD_LABEL, BuildImage, BuildLimits, CreateMachine, DOCKERFILE_BYTES_MAX, Desired,
    Exec, HealthCheck, Init, MachineSpec, Restart, parse_chunks, parse_name,
};
use smartnode_compose::plan::names::sanitize;
use smartnode_image_store::registry::Reference;

use crate::builder_name::builder_name;

const CPU_MILLIS_DEFAULT: u32 = 2_000;
const MEMORY_BYTES_DEFAULT: u64 = 2 << 30;
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30 * 60);
const TIMEOUT_RANGE_MS: RangeInclusive<u64> = 1_000..=6 * 3_600_000;
const DISK_RANGE_BYTES: RangeInclusive<u64> = 16 << 20..=15 << 40;
const PROCESSES_MAX: u32 = 4_096;
const CHUNKS_MAX: usize = 16_384;
const PROJECT_BYTES_MAX: usize = 255;
/// How long a builder outlives its time limit if no node is left to stop it.
const EXIT_DELAY: Duration = Duration::from_secs(60);

pub(super) const CONTEXT_DIR: &str = "/cache/context";
pub(super) const BASE_DIR: &str = "/cache/tmp/base";
const INLINE_DOCKERFILE: &str = "/etc/smartnode/Dockerfile";
const STORAGE_DIR: &str = "/cache/storage";
const STORAGE_CONFIG: &str = "/etc/smartnode/storage.conf";
/// The layers are on the volume, because an overlay cannot be mounted on the machine's own overlay.
const STORAGE_SETTINGS: &str = r#"[storage]
driver = "overlay"
graphroot = "/cache/storage"
runroot = "/run/storage"
"#;
/// Resolves short names as Docker does.
const REGISTRY_SETTINGS: (&str, &str) =
    ("/etc/containers/registries.conf.d/smartnode.conf", "unqualified-search-registries = [\"docker.io\"]\n");
/// Recent versions of buildah require this program, but never run it with `--network=host`.
const NETWORK_HELPER: (&str, &str) = ("/usr/local/libexec/podman/netavark:mode=555", "");

// Process 2 is the machine's main process, whose output is the machine's log.
const PREPARE_SCRIPT: &str = include_str!("prepare.sh");
const BUILD_SCRIPT: &str = r#"exec >/proc/2/fd/1 2>&1; exec buildah build "$@""#;
const FLUSH_SCRIPT: &str = "cd /cache && rm -rf context && sync -f . && exec rm unfinished";
/// An empty marker makes the next build empty the cache.
const PUSH_SCRIPT: &str =
    r#"buildah push --quiet localhost/build "docker-archive:/dev/stdout:$1" || { : >/cache/unfinished; exit 1; }"#;
const NAME_BASE_SCRIPT: &str = r#"mkdir -p "$3/blobs/sha256"; exec buildah tag -- "localhost/base:$2" "$1""#;
const LOAD_BASE_SCRIPT: &str =
    r#"id=$(buildah pull --quiet "oci:$3") && buildah tag -- "$id" "localhost/base:$2" "$1" && rm -r "$3""#;
const PULL_BASE_SCRIPT: &str = r#"exec buildah pull --quiet --policy=always -- "$1""#;
/// The Docker format keeps `HEALTHCHECK`. The profile has no `MKNOD` and no new network namespaces.
const BUILD_OPTIONS: [&str; 5] =
    ["--tag=localhost/build", "--format=docker", "--layers", "--cap-drop=MKNOD", "--network=host"];

/// A validated build request.
#[derive(Debug)]
pub(super) struct BuildPlan {
    pub image: Name,
    /// See [`Reference::as_build_tag`].
    pub reference: String,
    /// See [`builder_name`].
    pub builder: Name,
    pub context: Vec<Digest>,
    /// The requested size of the cache volume.
    pub disk_bytes: Option<u64>,
    pub timeout: Duration,
    /// The network that must be created for the builder.
    pub own_network: Option<String>,
    pub bases: Vec<String>,
    /// Whether base images are pulled even if they are cached.
    pub pulls: bool,
    build_command: Exec,
    spec: MachineSpec,
}

fn shell(script: &str, arguments: Vec<String>) -> Exec {
    let argv = ["/bin/sh", "-c", script, "sh"].map(str::to_owned).into_iter().chain(arguments).collect();
    Exec { argv, ..Exec::default() }
}

pub(super) fn prepare_command() -> Exec {
    shell(PREPARE_SCRIPT, Vec::new())
}

/// Writes the cache to disk, and then marks the build as finished.
pub(super) fn flush_command() -> Exec {
    shell(FLUSH_SCRIPT, Vec::new())
}

pub(super) fn export_request(reference: &str, omitted: Vec<String>) -> ExportSpec {
    let (storage, tag) = (STORAGE_DIR.to_owned(), reference.to_owned());
    ExportSpec { storage, image: "localhost/build:latest".to_owned(), tag, omitted }
}

/// Writes the built image to standard output.
pub(super) fn push_command(reference: &str) -> Exec {
    shell(PUSH_SCRIPT, vec![reference.to_owned()])
}

/// Points a reference at the tenant's image with this digest. Fails if the cache lacks it.
pub(super) fn name_base_command(reference: &str, digest: &str) -> Exec {
    shell(NAME_BASE_SCRIPT, [reference, digest, BASE_DIR].map(str::to_owned).into())
}

/// Moves the OCI layout in [`BASE_DIR`] into the cache.
pub(super) fn load_base_command(reference: &str, digest: &str) -> Exec {
    shell(LOAD_BASE_SCRIPT, [reference, digest, BASE_DIR].map(str::to_owned).into())
}

pub(super) fn pull_base_command(reference: &str) -> Exec {
    shell(PULL_BASE_SCRIPT, vec![reference.to_owned()])
}

fn check_sizes(request: &BuildImage) -> Result<()> {
    let BuildLimits { disk_bytes, timeout_ms, .. } = request.limits;
    if request.chunks.len() > CHUNKS_MAX {
        return Err(Failure::invalid("chunks", request.chunks.len(), format!("at most {CHUNKS_MAX} chunks")));
    }
    if request.bases.len() > BUILD_BASES_MAX {
        return Err(Failure::invalid("bases", request.bases.len(), format!("at most {BUILD_BASES_MAX} images")));
    }
    if let Some(text) = request.dockerfile_inline.as_ref().filter(|text| text.len() > DOCKERFILE_BYTES_MAX) {
        return Err(Failure::invalid("dockerfile_inline", format!("{} bytes", text.len()), "at most 128 KiB"));
    }
    if let Some(name) = request.project.as_ref().filter(|name| name.len() > PROJECT_BYTES_MAX) {
        return Err(Failure::invalid("project", format!("{} bytes", name.len()), "at most 255 bytes"));
    }
    if let Some(bytes) = disk_bytes.filter(|bytes| !DISK_RANGE_BYTES.contains(bytes)) {
        return Err(Failure::invalid("limits.disk_bytes", human::bytes(bytes), "16 MiB to 15 TiB"));
    }
    match timeout_ms.filter(|ms| !TIMEOUT_RANGE_MS.contains(ms)) {
        Some(ms) => Err(Failure::invalid("limits.timeout_ms", ms, "1 s to 6 h")),
        None => Ok(()),
    }
}

fn reference_of(image: &Name, tag: Option<&str>) -> Result<String> {
    let tag = tag.unwrap_or(image.as_str());
    match tag.parse::<Reference>().ok().and_then(|tag| tag.as_build_tag()) {
        Some((name, reference)) if name == *image => Ok(reference),
        Some((name, _)) => Err(Failure::invalid("name", image, format!("{name}, the name for this tag"))),
        None => Err(Failure::invalid("tag", tag, "NAME or NAME:TAG, without a registry")),
    }
}

/// The node architecture that a platform such as `linux/arm64/v8` requires.
fn architecture_of<'a>(platform: &str, architectures: &'a [String]) -> Result<&'a str> {
    let wanted = platform.strip_prefix("linux/").and_then(|rest| rest.split('/').next()).map(node_architecture);
    architectures.iter().map(String::as_str).find(|name| Some(*name) == wanted).ok_or_else(|| {
        Failure::invalid("platform", platform, format!("that of a node: linux/{}", architectures.join(" or linux/")))
    })
}

/// Each value shares one argument with its option, so that none can become an option.
fn build_command(request: &BuildImage) -> Result<Exec> {
    let dockerfile = match (&request.dockerfile, &request.dockerfile_inline) {
        (Some(path), Some(_)) => return Err(Failure::invalid("dockerfile", path, "no path beside dockerfile_inline")),
        (Some(path), None) if path.split('/').any(|part| matches!(part, "" | "..")) => {
            return Err(Failure::invalid("dockerfile", path, "a relative path within the context"));
        }
        (Some(path), None) => Some(format!("{CONTEXT_DIR}/{path}")),
        (None, inline) => inline.as_ref().map(|_| INLINE_DOCKERFILE.to_owned()),
    };
    let mut arguments: Vec<String> = BUILD_OPTIONS.map(str::to_owned).into();
    arguments.extend(dockerfile.map(|path| format!("--file={path}")));
    arguments.extend(request.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
    arguments.extend(request.labels.iter().map(|(name, value)| format!("--label={name}={value}")));
    arguments.extend(request.hosts.iter().map(|entry| format!("--add-host={entry}")));
    arguments.extend(request.target.iter().map(|stage| format!("--target={stage}")));
    arguments.extend(request.platform.iter().map(|platform| format!("--platform={platform}")));
    arguments.extend(request.no_cache.then(|| "--no-cache".to_owned()));
    arguments.push(CONTEXT_DIR.to_owned());
    shell(BUILD_SCRIPT, arguments).validate()
}

/// The network of a preview's builder, which must not reach the tenant's other machines. It ends with the preview.
fn preview_network(project: &str) -> Option<String> {
    let (_, hash) = project.rsplit_once("--")?;
    let is_preview = hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_preview.then(|| sanitize(&format!("{project}-smartnode-build")))
}

fn cache_mount(builder: &str) -> String {
    format!("{builder}:/cache")
}

/// The builder only sleeps; the node runs each step in it. Its root is read-only, so all that it writes counts towards
/// the volume's size or the memory cap. It has no secrets and no API access.
fn builder_spec(request: &BuildImage, builder: &str, lifetime: Duration) -> MachineSpec {
    let pairs = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    };
    let mut files = pairs(&[(STORAGE_CONFIG, STORAGE_SETTINGS), REGISTRY_SETTINGS, NETWORK_HELPER]);
    files.extend(request.dockerfile_inline.clone().map(|text| (INLINE_DOCKERFILE.to_owned(), text)));
    MachineSpec {
        entrypoint: Some(vec!["/bin/sleep".to_owned()]),
        command: vec![lifetime.as_secs().to_string()],
        env: pairs(&[
            ("BUILDAH_ISOLATION", "chroot"),
            ("CONTAINERS_STORAGE_CONF", STORAGE_CONFIG),
            // buildah runs itself several times per step, and with the default each start collects garbage.
            ("GOGC", "200"),
            ("TMPDIR", "/cache/tmp"),
        ]),
        user: "0".to_owned(),
        init: Init::Reaper,
        restart: Restart::Never,
        stop_timeout_ms: Some(1_000),
        health: HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() },
        burst_cpu_millis: Some(request.limits.cpu_millis.unwrap_or(CPU_MILLIS_DEFAULT)),
        burst_memory_bytes: Some(request.limits.memory_bytes.unwrap_or(MEMORY_BYTES_DEFAULT)),
        pids_max: PROCESSES_MAX,
        builder: true,
        read_only: true,
        tmpfs: ["/run", "/tmp", "/var", "/root"].map(str::to_owned).into(),
        volumes: vec![cache_mount(builder)],
        networks: vec![Attachment { network: DEFAULT_NETWORK.to_owned(), addresses: Vec::new() }],
        files,
        ..MachineSpec::with_image(smartnode_api_types::types::BUILDER_IMAGE)
    }
}

impl BuildPlan {
    /// `architectures` are those of the cluster's nodes.
    pub(super) fn new(image: Name, request: &BuildImage, architectures: &[String]) -> Result<Self> {
        check_sizes(request)?;
        let architecture = request.platform.as_ref().map(|it| architecture_of(it, architectures)).transpose()?;
        let architecture = architecture.filter(|_| architectures.len() > 1);
        let reference = reference_of(&image, request.tag.as_deref())?;
        let repository = reference.trim_start_matches("localhost/").split(':').next().unwrap_or_default();
        let builder = builder_name(request.project.as_deref().unwrap_or(repository), architecture);
        let timeout = request.limits.timeout_ms.map_or(TIMEOUT_DEFAULT, Duration::from_millis);
        let mut spec = builder_spec(request, &builder, timeout + EXIT_DELAY);
        let own_network = request.project.as_deref().and_then(preview_network);
        spec.networks[0].network = own_network.clone().unwrap_or_else(|| DEFAULT_NETWORK.to_owned());
        spec.constraints.extend(architecture.map(|name| format!("arch=={name}")));
        CreateMachine { name: builder.clone(), spec: spec.clone(), desired: Desired::Running }.into_model(None)?;
        Ok(BuildPlan {
            image,
            reference,
            builder: parse_name("project", &builder)?,
            context: parse_chunks(&request.chunks)?,
            disk_bytes: request.limits.disk_bytes.map(|bytes| bytes.next_multiple_of(1 << 20)),
            timeout,
            own_network,
            bases: request.bases.clone(),
            pulls: request.pull,
            build_command: build_command(request)?,
            spec,
        })
    }

    pub(super) fn build_command(&self, pulls: bool) -> Exec {
        let mut command = self.build_command.clone();
        if pulls {
            command.argv.insert(command.argv.len() - 1, "--pull-always".to_owned());
        }
        command
    }

    /// Selects another builder and its cache.
    pub(super) fn set_builder(&mut self, name: Name) {
        self.spec.volumes = vec![cache_mount(name.as_str())];
        self.builder = name;
    }

    /// The request for the builder of one operation.
    pub(super) fn machine(&self, builder_image: &str, operation: OperationId) -> CreateMachine {
        let labels = BTreeMap::from([(BUILD_LABEL.to_owned(), operation.to_string())]);
        let spec = MachineSpec { image: builder_image.to_owned(), labels, ..self.spec.clone() };
        CreateMachine { name: self.builder.to_string(), spec, desired: Desired::Running }
    }

    /// The caps, for the message of a failed build.
    pub(super) fn describe_limits(&self, disk_bytes: u64) -> String {
        let memory = human::bytes(self.spec.burst_memory_bytes.unwrap_or_default());
        format!("{memory} of memory and {} of disk", human::bytes(disk_bytes))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn plan(mut request: Value, architectures: &[&str]) -> Result<BuildPlan> {
        request["chunks"] = request.get("chunks").cloned().unwrap_or(json!([]));
        let architectures: Vec<String> = architectures.iter().map(|name| (*name).to_owned()).collect();
        BuildPlan::new("web".parse().unwrap(), &serde_json::from_value(request).unwrap(), &architectures)
    }

    #[test]
    fn a_builder_is_capped_and_has_no_credentials() {
        let spec = plan(json!({}), &["amd64"]).unwrap().machine("buildah", OperationId([1; 16])).spec;
        assert_eq!((spec.burst_cpu_millis, spec.burst_memory_bytes), (Some(2_000), Some(2 << 30)));
        assert_eq!(spec.command, ["1860"]);
        assert!(spec.builder && spec.read_only && spec.cap_add.is_empty());
        assert!(!spec.api && spec.secrets.is_empty() && spec.kv.is_empty());
    }

    #[test]
    fn a_previews_builder_has_its_own_network() {
        let network = |project: &str| plan(json!({ "project": project }), &["amd64"]).unwrap().spec.networks.remove(0);
        let preview = smartnode_compose::preview::Preview::new(&"a".repeat(40), &"b".repeat(200));
        assert!(preview.owns(&network(&preview.name).network));
        assert_eq!(network("shop--1").network, DEFAULT_NETWORK);
    }

    #[test]
    fn values_never_become_options_or_shell_code() {
        let request = json!({ "args": { "A": "$(id) --x" }, "target": "--rm", "dockerfile": "ci/Dockerfile" });
        let argv = plan(request, &["amd64"]).unwrap().build_command.argv;
        assert_eq!(argv[2], BUILD_SCRIPT);
        let expected = ["--file=/cache/context/ci/Dockerfile", "--build-arg=A=$(id) --x", "--target=--rm", CONTEXT_DIR];
        assert_eq!(argv[argv.len() - 4..], expected);
    }

    #[test]
    fn invalid_requests_name_their_field() {
        for (field, request) in [
            ("dockerfile", json!({ "dockerfile": "../Dockerfile" })),
            ("dockerfile", json!({ "dockerfile": "/etc/passwd" })),
            ("dockerfile", json!({ "dockerfile": "a", "dockerfile_inline": "FROM scratch" })),
            ("dockerfile_inline", json!({ "dockerfile_inline": "#".repeat(DOCKERFILE_BYTES_MAX + 1) })),
            ("chunks", json!({ "chunks": ["x"] })),
            ("tag", json!({ "tag": "ghcr.io/acme/web" })),
            ("name", json!({ "tag": "web:1" })),
            ("chunks", json!({ "chunks": vec![Digest::default().to_string(); CHUNKS_MAX + 1] })),
            ("bases", json!({ "bases": vec!["a"; BUILD_BASES_MAX + 1] })),
            ("project", json!({ "project": "p".repeat(256) })),
            ("platform", json!({ "platform": "linux/arm64" })),
            ("argv", json!({ "args": { "A": "a".repeat(40_000) } })),
            ("limits.timeout_ms", json!({ "limits": { "timeout_ms": u64::MAX } })),
            ("limits.disk_bytes", json!({ "limits": { "disk_bytes": u64::MAX } })),
            ("burst_memory_bytes", json!({ "limits": { "memory_bytes": 1 } })),
        ] {
            assert_eq!(plan(request, &["amd64"]).unwrap_err().refusal.field.as_deref(), Some(field));
        }
    }

    #[test]
    fn each_project_and_architecture_has_its_own_cache() {
        let arm = plan(json!({ "platform": "linux/arm64/v8", "project": "shop" }), &["amd64", "arm64"]).unwrap();
        assert_eq!(arm.spec.constraints, ["arch==arm64"]);
        assert_eq!(arm.builder.as_str(), builder_name("shop", Some("arm64")));
        assert_ne!(arm.builder.as_str(), builder_name("shop", None));
        assert_ne!(builder_name("a_b", None), builder_name("a-b", None));
        assert!(builder_name(&"ü".repeat(100), None).parse::<Name>().is_ok());
    }
}

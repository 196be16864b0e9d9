//! A project's spec, of which the ledger stores one per project version. Does no I/O.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::Code;
use fabric::human::count;
use fabric::model::normalize_route;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Commit, ProjectFile, ProjectSource};
use smartnode_compose::bundle::{BundledFile, FileBundle};
use smartnode_compose::files::join;
use smartnode_compose::plan::Plan;
use smartnode_compose::{ComposeError, Node, Project, TEXT_BYTES_MAX, check_size_limit};
use smartnode_project::source_of;

const PATH_BYTES_MAX: usize = 4_096;
const PATH_DEPTH_MAX: usize = 64;
/// Maximum number of unsupported settings that an error message lists.
const LISTED_MAX: usize = 100;
const DEFAULT_DIRECTORY: &str = "/project";
/// Placeholder for a secret's value.
pub(super) const REDACTED: &str = "-";
/// A number that no secret version has.
pub(super) const UNKNOWN_VERSION: u64 = 0;

/// A version of a project.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProjectSpec {
    /// The resolved compose file, with the files and variables that planning reads, except secret values.
    pub source: ProjectSource,
    /// Image overrides by service key. Each names a cluster image to use instead of the one in the compose file.
    pub images: BTreeMap<String, String>,
    /// Secret versions, by secret name.
    pub secrets: BTreeMap<String, u64>,
    /// The compose file as written and its variables. Used only for editing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<ProjectSource>,
    /// The secret versions that the compose file last supplied, where they differ from `secrets`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_secrets: BTreeMap<String, u64>,
    /// The folders that are stored as content, by their paths relative to the project. All others use volumes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, StoredFolder>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
}

/// The files of a read-only folder in one version of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredFolder {
    /// The name of the image. It is derived from the files, and never refers to other content.
    pub image: String,
    /// The client's checksum of the files.
    pub checksum: String,
    /// Files that stay executable in an upload from a browser.
    pub executables: BTreeSet<String>,
}

impl ProjectSpec {
    /// The version that the compose file last supplied, by secret name.
    pub(super) fn file_versions(&self) -> BTreeMap<String, u64> {
        self.secrets.clone().into_iter().chain(self.file_secrets.clone()).collect()
    }

    /// Call this after changing `secrets`.
    pub(super) fn set_file_versions(&mut self, versions: BTreeMap<String, u64>) {
        self.file_secrets = self.secrets.keys().map(|name| (name.clone(), UNKNOWN_VERSION)).collect();
        self.file_secrets.extend(versions);
        self.file_secrets.retain(|name, version| self.secrets.get(name) != Some(&*version));
    }
}

/// A resolved project and its uploaded files.
pub(crate) struct LoadedProject {
    pub project: Project,
    pub bundle: FileBundle,
}

/// Converts a compose error to an API failure.
pub(crate) fn compose_error(problem: ComposeError) -> Failure {
    let code = if problem.is_too_large { Code::TooLarge } else { Code::Invalid };
    let failure = Failure::new(code, problem.to_string());
    problem.hint.into_iter().fold(failure, Failure::hint)
}

/// Adds a compose file location to a failure: sets `field` to the JSON pointer built from `keys`, and `value` to
/// `item`.
pub(crate) fn with_location(keys: &[&str], item: &str, mut failure: Failure) -> Failure {
    let keys = keys.iter().filter(|key| !key.is_empty());
    failure.refusal.field = Some(keys.map(|key| format!("/{}", key.replace('~', "~0").replace('/', "~1"))).collect());
    failure.refusal.value = Some(item.to_owned()).filter(|item| !item.is_empty());
    failure
}

/// Rejects a plan with unsupported settings.
pub(crate) fn check_supported(plan: &Plan) -> Result<()> {
    let unsupported: Vec<String> = plan.errors().take(LISTED_MAX).map(ToString::to_string).collect();
    if unsupported.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the compose file has {}: {}",
        count(plan.errors().count(), "unsupported setting"),
        unsupported.join("; ")
    );
    Err(Failure::new(Code::Invalid, message))
}

/// Rejects invalid routes before the project is stored, since they may contain a plain password.
pub(super) fn check_routes(plan: &Plan) -> Result<()> {
    for service in &plan.services {
        let checked = service.machine.domains.iter().try_for_each(|text| normalize_route(text).map(drop));
        checked.map_err(|error| with_location(&["services", &service.key, "x-domains"], "", error.into()))?;
    }
    Ok(())
}

/// The absolute base directory for a source's relative paths.
pub(crate) fn base_directory(source: &ProjectSource) -> String {
    join(DEFAULT_DIRECTORY, &source.directory)
}

/// Counts formatted bytes without storing them.
struct ByteCount(usize);

impl Write for ByteCount {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0 += text.len();
        Ok(())
    }
}

/// Returns the compose file as text. For JSON input, checks the formatted size before allocating, because indentation
/// can multiply it.
fn compose_text(compose: &Value) -> Result<Cow<'_, str>> {
    if let Value::String(text) = compose {
        return Ok(text.into());
    }
    check_size_limit("the resolved project is", indented_bytes(compose), TEXT_BYTES_MAX).map_err(compose_error)?;
    Ok(format!("{compose:#}").into())
}

fn indented_bytes(value: &Value) -> usize {
    let mut count = ByteCount(0);
    write!(count, "{value:#}").expect("counting cannot fail");
    count.0
}

/// Checks path limits up front, since making paths absolute allocates a copy of the project directory for each one.
pub(super) fn check_paths(source: &ProjectSource) -> Result<()> {
    let mut total_bytes = 0;
    for path in source.files.keys().chain(source.folders.keys()).chain([&source.directory]) {
        let (bytes, depth) = (path.len(), path.split('/').count());
        if bytes > PATH_BYTES_MAX || depth > PATH_DEPTH_MAX {
            let limits = format!("the limit of {PATH_BYTES_MAX} bytes or {PATH_DEPTH_MAX} components");
            let message =
                format!("a file path is too long or too deep ({bytes} bytes, {depth} components): it exceeds {limits}");
            return Err(Failure::new(Code::TooLarge, message).hint("use shorter paths"));
        }
        total_bytes += source.directory.len() + bytes;
    }
    check_size_limit("the combined length of the project's file paths is", total_bytes, TEXT_BYTES_MAX)
        .map_err(compose_error)
}

/// Reads the project `name` from its source.
pub(crate) fn load(source: &ProjectSource, name: &str) -> Result<LoadedProject> {
    let text = compose_text(&source.compose)?;
    check_paths(source)?;
    let (directory, mut bundle) = (base_directory(source), FileBundle::default());
    bundle.folders.extend(source.folders.keys().map(|path| join(&directory, path)));
    for (path, ProjectFile { content, base64, executable }) in &source.files {
        let bytes = if *base64 { STANDARD.decode(content) } else { Ok(content.clone().into_bytes()) };
        let bytes = bytes.map_err(|_| Failure::invalid("files", path, "Base64-encoded content"))?;
        bundle.files.insert(join(&directory, path), BundledFile { bytes, is_executable: *executable });
    }
    let project = bundle.load(&text, (name, &directory), &source.variables).map_err(compose_error)?;
    Ok(LoadedProject { project, bundle })
}

impl LoadedProject {
    /// Builds the source to store in the ledger. Secret values are redacted, unless the same content is also mounted as
    /// a config or a plain file.
    pub(crate) fn stored_source(&self) -> Result<ProjectSource> {
        let bundle = self.bundle_with_placeholders()?;
        let mut stored = FileBundle::collect(&*bundle, &self.project).map_err(compose_error)?;
        let mut project = Project { variables: self.project.planned_variables(), ..self.project.clone() };
        let file_bytes: usize = stored.files.values().map(|file| file.bytes.len()).sum();
        let (files, mut variables) = project.sources_of("secrets");
        let public = if files.is_empty() { FileBundle::default() } else { self.public_files(&self.bundle)? };
        for (path, file) in &mut stored.files {
            if files.contains(path) && !public.files.contains_key(path) {
                *file = BundledFile { bytes: REDACTED.into(), is_executable: false };
            }
        }
        let configs = project.services().flat_map(|(_, service)| service.items("configs"));
        let declared = configs.filter_map(|config| project.root.get("configs")?.get(config.text_of("source")?));
        for name in declared.filter(|config| config.get("content").is_none()).filter_map(|it| it.text_of("environment"))
        {
            variables.remove(name);
        }
        project.variables.extend(variables.into_iter().map(|name| (name, REDACTED.to_owned())));
        let source = source_of(&project, stored);
        let total_bytes = indented_bytes(&source.compose) + file_bytes;
        check_size_limit("the resolved project and its mounted files total", total_bytes, TEXT_BYTES_MAX)
            .map_err(compose_error)?;
        Ok(source)
    }

    /// Adds a placeholder for each missing secret file, so that a version is the same with and without the values.
    /// Adds none if that would change a config or a bind mount.
    fn bundle_with_placeholders(&self) -> Result<Cow<'_, FileBundle>> {
        let mut missing = self.project.sources_of("secrets").0;
        missing.retain(|path| !self.bundle.files.contains_key(path));
        if missing.is_empty() {
            return Ok(Cow::Borrowed(&self.bundle));
        }
        let (mut bundle, placeholder) =
            (self.bundle.clone(), BundledFile { bytes: REDACTED.into(), is_executable: false });
        bundle.files.extend(missing.into_iter().map(|path| (path, placeholder.clone())));
        let is_private = self.public_files(&bundle)? == self.public_files(&self.bundle)?;
        Ok(if is_private { Cow::Owned(bundle) } else { Cow::Borrowed(&self.bundle) })
    }

    /// The files that machines get as configs or bind mounts.
    fn public_files(&self, bundle: &FileBundle) -> Result<FileBundle> {
        let mut project = self.project.clone();
        for (_, service) in project.root.map_mut().get_mut("services").into_iter().flat_map(Node::map_mut) {
            service.map_mut().remove("secrets");
        }
        FileBundle::collect(bundle, &project).map_err(compose_error)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use smartnode_compose::plan::plan;

    use super::*;

    const FILE: &str = r#"
services:
  web:
    image: nginx
    command: [sh, -c, "echo $$HOME ${WORD}"]
    environment: [UNSET, "EMPTY=", "NUMBER=010", "YES=true"]
    env_file: web.env
    profiles: [debug]
    volumes: ["./html:/srv", "./run.sh:/run.sh:ro", "./shown.key:/key"]
    secrets: [db, api, shown]
secrets: { db: { file: db.key }, api: { environment: API }, shown: { file: shown.key } }
"#;

    fn source() -> ProjectSource {
        let files = json!({
            "web.env": { "content": "A=1" }, "html/index.html": { "content": "hello" }, "unused": { "content": "x" },
            "run.sh": { "content": "/w==", "base64": true, "executable": true },
            "db.key": { "content": "hunter2" }, "shown.key": { "content": "public" },
        });
        let variables = json!({ "WORD": "hi", "API": "hunter3" });
        serde_json::from_value(json!({ "compose": FILE, "files": files, "variables": variables })).unwrap()
    }

    #[test]
    fn a_version_has_the_same_plan_as_its_request_and_no_secrets() {
        let first = load(&source(), "shop").unwrap();
        let planned = plan(&first.bundle, &first.project).unwrap();
        check_supported(&planned).unwrap();
        let stored = first.stored_source().unwrap();
        let reloaded = load(&stored, "shop").unwrap();
        let replanned = plan(&reloaded.bundle, &reloaded.project).unwrap();
        assert_eq!((&replanned.services, &replanned.volumes), (&planned.services, &planned.volumes));
        assert_eq!(reloaded.stored_source().unwrap(), stored, "the same spec creates no new version");
        let text = serde_json::to_string(&stored).unwrap();
        assert!(!text.contains("hunter") && text.contains("public"), "{text}");
        assert!(!text.contains("unused") && !text.contains("index.html"), "{text}");
    }

    #[test]
    fn a_version_is_the_same_without_secret_values() {
        let stored = |source: &ProjectSource| load(source, "shop").unwrap().stored_source().unwrap();
        let mut bare = source();
        bare.files.remove("db.key");
        bare.variables.remove("API");
        let loaded = load(&bare, "shop").unwrap();
        let planned = plan(&loaded.bundle, &loaded.project).unwrap();
        check_supported(&planned).unwrap();
        let causes: Vec<_> = planned.secrets.iter().filter_map(|secret| secret.missing.as_deref()).collect();
        assert_eq!(causes, ["variable API is not set", "file /project/db.key does not exist"]);
        assert_eq!(stored(&bare), stored(&source()));
        bare.files.remove("shown.key");
        assert!(!stored(&bare).files.contains_key("/project/shown.key"), "a placeholder must not be mounted");
    }

    #[test]
    fn file_versions_are_stored_only_where_they_differ() {
        let mut spec = ProjectSpec { secrets: [("a".into(), 2), ("b".into(), 2)].into(), ..ProjectSpec::default() };
        spec.set_file_versions([("a".into(), 1), ("c".into(), 3)].into());
        assert_eq!(json!(spec.file_versions()), json!({ "a": 1, "b": UNKNOWN_VERSION, "c": 3 }));
        spec.set_file_versions(spec.secrets.clone());
        assert!(json!(spec).get("file_secrets").is_none());
    }

    #[test]
    fn a_secret_variable_is_stored_only_if_a_mounted_config_uses_it() {
        for (mounted, stored) in [("[]", REDACTED), ("[c]", "hunter3")] {
            let declared = "secrets: {s: {environment: API}}\nconfigs: {c: {environment: API}}";
            let compose = format!("services: {{web: {{image: a, secrets: [s], configs: {mounted}}}}}\n{declared}");
            let loaded = load(&ProjectSource { compose: compose.into(), ..source() }, "shop").unwrap();
            assert_eq!(loaded.stored_source().unwrap().variables["API"], stored);
        }
    }

    #[test]
    fn paths_indentation_and_mounted_files_count_towards_the_limits() {
        let files = |count: usize, bytes: usize| {
            Value::from_iter((0..count).map(|n| (format!("f{n}"), json!({ "content": "x".repeat(bytes) }))))
        };
        let service = |n| (format!("s{n}"), json!({ "image": "a", "volumes": [format!("./f{n}:/f")] }));
        let services = Value::from_iter((0..15).map(service));
        let nested = (0..100).fold(json!(vec![0; 11_000]), |inner, _| Value::Array(vec![inner]));
        for (source, expected) in [
            (json!({ "compose": nested }), "the resolved project is"),
            (json!({ "compose": "", "directory": "a/".repeat(64) }), "65 components"),
            (json!({ "compose": "", "directory": "a".repeat(4_000), "files": files(600, 0) }), "file paths"),
            (json!({ "compose": { "services": services }, "files": files(15, 150_000) }), "its mounted files"),
        ] {
            let failure =
                load(&serde_json::from_value(source).unwrap(), "shop").and_then(|it| it.stored_source()).unwrap_err();
            assert!(
                failure.refusal.code == Code::TooLarge && failure.refusal.message.contains(expected),
                "{failure:?}"
            );
        }
    }

    #[test]
    fn oversized_or_invalid_source_reports_the_cause() {
        let load_error =
            |compose: String| load(&ProjectSource { compose: compose.into(), ..source() }, "shop").err().unwrap();
        assert_eq!(load_error(format!("# {}", "x".repeat(10 << 20))).refusal.code, Code::TooLarge);
        let message = load_error("services:\n  web:\n    imgae: x\n".into()).refusal.message;
        assert!(message.contains("compose.yaml:3:5"), "{message}");
    }
}

//! Editing a deployed project without its directory: stores the compose file as written, and completes a request from
//! an earlier version. Does no I/O.

use std::collections::BTreeMap;

use fabric::Code;
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::ProjectSource;
use smartnode_compose::files::join;
use smartnode_compose::plan::Plan;
use smartnode_project::ORIGINAL_PATH;

use super::spec::{LoadedProject, ProjectSpec, REDACTED, base_directory, load};

/// The compose file as written and its variables, if they reproduce the project.
pub(super) fn original_of(source: &ProjectSource, loaded: &LoadedProject) -> Option<ProjectSource> {
    let text = source.compose.as_str().or_else(|| Some(source.files.get(ORIGINAL_PATH)?.content.as_str()))?;
    let variables = loaded.project.variables_to_reproduce(text)?;
    Some(ProjectSource { compose: text.into(), variables, ..ProjectSource::default() })
}

/// Adds the files, folders and secret placeholders of `base` that the request lacks.
pub(super) fn inherit_files(source: &mut ProjectSource, base: &ProjectSource) {
    if source.directory.is_empty() {
        source.directory.clone_from(&base.directory);
    }
    let directory = base_directory(source);
    let mut inherited = base.clone();
    for path in source.files.keys().chain(source.folders.keys()) {
        let path = join(&directory, path);
        inherited.files.remove(&path);
        inherited.folders.remove(&path);
        // A folder entry would hide the files that the request has for that folder.
        path.match_indices('/').for_each(|(end, _)| _ = inherited.folders.remove(&path[..end]));
    }
    source.files.extend(inherited.files);
    source.folders.extend(inherited.folders);
    inherited.variables.into_iter().for_each(|(name, value)| _ = source.variables.entry(name).or_insert(value));
}

/// Keeps the built image of each service whose `image` and `build` are unchanged.
pub(super) fn inherit_images(images: &mut BTreeMap<String, String>, compose: &Value, base: &ProjectSpec) {
    for (key, image) in &base.images {
        let (before, after) = (&base.source.compose["services"][key], &compose["services"][key]);
        if before["image"] == after["image"] && before["build"] == after["build"] {
            images.entry(key.clone()).or_insert_with(|| image.clone());
        }
    }
}

/// Removes the placeholders of inherited secrets, which then stay at the version in use.
pub(super) fn inherit_secrets(plan: &mut Plan) {
    plan.secrets.iter_mut().filter(|it| it.content == REDACTED.as_bytes()).for_each(|it| it.content.clear());
}

/// Fails if the placeholder of an inherited secret would reach a machine as a variable, config or mounted file.
pub(super) fn check_placeholders(source: &ProjectSource, name: &str, stored: &ProjectSource) -> Result<()> {
    let (files, variables) = load(stored, name)?.project.sources_of("secrets");
    let mut probe = source.clone();
    let files = probe.files.iter_mut().filter(|(path, _)| files.contains(*path)).map(|(_, file)| &mut file.content);
    let variables = probe.variables.iter_mut().filter(|(name, _)| variables.contains(*name)).map(|(_, value)| value);
    files.chain(variables).filter(|value| *value == REDACTED).for_each(|value| value.push('-'));
    if probe == *source || load(&probe, name)?.stored_source()? == load(source, name)?.stored_source()? {
        return Ok(());
    }
    Err(Failure::new(Code::Invalid, "the compose file uses the stored value of a secret outside of `secrets`")
        .hint("provide the secret's file or variable again"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FILE: &str = "services: {web: {build: ., volumes: ['./html:/srv', './a:/a'], secrets: [s]}}\n\
                        secrets: {s: {file: key}}";

    fn deployed() -> ProjectSpec {
        let files = json!({ "html/x": { "content": "x" }, "a": { "content": "a" }, "key": { "content": "hunter2" } });
        let source = serde_json::from_value(json!({ "compose": FILE, "files": files, "directory": "/shop" })).unwrap();
        let source = load(&source, "shop").unwrap().stored_source().unwrap();
        ProjectSpec { source, images: [("web".into(), "built".into())].into(), ..ProjectSpec::default() }
    }

    fn edit(text: &str) -> Result<ProjectSpec> {
        let (base, mut source) = (deployed(), ProjectSource { compose: text.into(), ..ProjectSource::default() });
        inherit_files(&mut source, &base.source);
        check_placeholders(&source, "shop", &base.source)?;
        let mut spec = ProjectSpec { source: load(&source, "shop")?.stored_source()?, ..ProjectSpec::default() };
        inherit_images(&mut spec.images, &spec.source.compose, &base);
        Ok(spec)
    }

    #[test]
    fn an_edit_keeps_files_folders_and_unchanged_builds() {
        assert_eq!(edit(FILE).unwrap(), deployed());
        assert!(edit(&FILE.replace("build: .", "image: nginx")).unwrap().images.is_empty());
    }

    #[test]
    fn a_secret_placeholder_is_never_mounted() {
        assert_eq!(edit(&FILE.replace("./a:", "./key:")).unwrap_err().refusal.code, Code::Invalid);
    }
}

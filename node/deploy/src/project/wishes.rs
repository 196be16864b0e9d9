//! The wishes of a project: what a request says of it, in the form that the ledger keeps as a version. Pure.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fabric::codes;
use fabric::human::{self, count};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api::backend::Result;
use smartnode_api::failure::Failure;
use smartnode_api::types::{ProjectFile, ProjectSource};
use smartnode_compose::files::join;
use smartnode_compose::parcel::{Content, Parcel};
use smartnode_compose::plan::{Plan, plan};
use smartnode_compose::{Problem, Project};

/// Most bytes of the text of a project, without its files.
const TEXT_BYTES_MAX: usize = 2 << 20;
/// The directory of a project whose request names none.
const DIRECTORY: &str = "/project";
/// What stands in place of the value of a secret.
const WITHHELD: &str = "-";

/// A version of a project.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Wishes {
    /// Its resolved file with the files and variables that its plan reads, but for the values of secrets.
    pub source: ProjectSource,
    /// Images in the cluster by service, in place of those that the file builds or pulls.
    pub images: BTreeMap<String, String>,
    /// The versions of its secrets, by name.
    pub secrets: BTreeMap<String, u64>,
}

/// A project with the files that came with it.
pub struct Loaded {
    /// The resolved project.
    pub project: Project,
    /// Its files.
    pub parcel: Parcel,
}

/// Converts a mistake in the files.
pub fn wrong(problem: Problem) -> Failure {
    let failure = Failure::new(codes::INVALID, problem.to_string());
    problem.hint.into_iter().fold(failure, Failure::hint)
}

/// Names the place in the files that a failure is about: `field` becomes a JSON pointer to it, and `value` the item there.
pub fn located(keys: &[&str], item: &str, mut failure: Failure) -> Failure {
    let keys = keys.iter().filter(|key| !key.is_empty());
    failure.refusal.field = Some(keys.map(|key| format!("/{}", key.replace('~', "~0").replace('/', "~1"))).collect());
    failure.refusal.value = Some(item.to_owned()).filter(|item| !item.is_empty());
    failure
}

/// Refuses a plan with parts that are not possible.
pub fn possible(plan: &Plan) -> Result<()> {
    let refused: Vec<String> = plan.refused().map(ToString::to_string).collect();
    if refused.is_empty() {
        return Ok(());
    }
    let words = format!("{} of the file cannot be done: {}", count(refused.len(), "thing"), refused.join("; "));
    Err(Failure::new(codes::INVALID, words))
}

/// The absolute path at which the relative ones of a source begin.
pub fn directory(source: &ProjectSource) -> String {
    join(DIRECTORY, &source.directory)
}

/// Reads the project `name` from its source.
pub fn load(source: &ProjectSource, name: &str) -> Result<Loaded> {
    let text = match &source.compose {
        Value::String(text) => text.clone(),
        resolved => serde_json::to_string_pretty(resolved).unwrap_or_default(),
    };
    if text.len() > TEXT_BYTES_MAX {
        let (has, most) = (human::bytes(text.len() as u64), human::bytes(TEXT_BYTES_MAX as u64));
        let failure = Failure::new("too-large", format!("the project has {has}, and may have {most}"));
        return Err(failure.hint("put large contents into folders that services mount, or divide the project"));
    }
    let (directory, mut parcel) = (directory(source), Parcel::default());
    parcel.folders.extend(source.folders.keys().map(|path| join(&directory, path)));
    for (path, ProjectFile { content, base64, executable }) in &source.files {
        let bytes = if *base64 { STANDARD.decode(content) } else { Ok(content.clone().into_bytes()) };
        let bytes = bytes.map_err(|_| Failure::invalid("files", path, "content in Base64"))?;
        parcel.files.insert(join(&directory, path), Content { bytes, is_program: *executable });
    }
    let project = parcel.load(&text, (name, &directory), &source.variables).map_err(wrong)?;
    Ok(Loaded { project, parcel })
}

impl Loaded {
    /// The source that a version keeps. The value of a secret is in it only if machines get it as a plain file, too.
    pub fn lasting(&self) -> Result<ProjectSource> {
        let mut kept = Parcel::of(&self.parcel, &self.project).map_err(wrong)?;
        let mut project = Project { variables: self.project.planned_variables(), ..self.project.clone() };
        let services = |kept: &Parcel, project: &Project| plan(kept, project).map(|plan| plan.services).ok();
        let (planned, (files, variables)) = (services(&kept, &project), project.sources_of("secrets"));
        for path in files {
            let withheld = Content { bytes: WITHHELD.into(), is_program: false };
            let Some(value) = kept.files.get_mut(&path).map(|file| std::mem::replace(file, withheld)) else { continue };
            if services(&kept, &project) != planned {
                kept.files.insert(path, value);
            }
        }
        for name in variables {
            let Some(value) = project.variables.insert(name.clone(), WITHHELD.into()) else { continue };
            if services(&kept, &project) != planned {
                project.variables.insert(name, value);
            }
        }
        Ok(source_of(&project, kept))
    }
}

/// The source of a resolved project, with the files that its plan reads.
pub fn source_of(project: &Project, parcel: Parcel) -> ProjectSource {
    let file = |Content { bytes, is_program: executable }| match String::from_utf8(bytes) {
        Ok(content) => ProjectFile { content, base64: false, executable },
        Err(other) => ProjectFile { content: STANDARD.encode(other.as_bytes()), base64: true, executable },
    };
    ProjectSource {
        compose: serde_json::to_value(project.printed()).unwrap_or_default(),
        directory: project.folder.clone(),
        files: parcel.files.into_iter().map(|(path, content)| (path, file(content))).collect(),
        folders: parcel.folders.into_iter().map(|path| (path, Default::default())).collect(),
        variables: project.planned_variables(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
        let planned = plan(&first.parcel, &first.project).unwrap();
        possible(&planned).unwrap();
        let lasting = first.lasting().unwrap();
        let again = load(&lasting, "shop").unwrap();
        let replanned = plan(&again.parcel, &again.project).unwrap();
        assert_eq!((&replanned.services, &replanned.volumes), (&planned.services, &planned.volumes));
        assert_eq!(again.lasting().unwrap(), lasting, "the same wishes make no new version");
        let text = serde_json::to_string(&lasting).unwrap();
        assert!(!text.contains("hunter") && text.contains("public"), "{text}");
        assert!(!text.contains("unused") && !text.contains("index.html"), "{text}");
    }

    #[test]
    fn a_source_that_is_too_large_or_wrong_is_refused_with_its_cause() {
        let refused =
            |compose: String| load(&ProjectSource { compose: compose.into(), ..source() }, "shop").err().unwrap();
        assert_eq!(refused(format!("# {}", "x".repeat(10 << 20))).refusal.code, "too-large");
        let message = refused("services:\n  web:\n    imgae: x\n".into()).refusal.message;
        assert!(message.contains("compose.yaml:3:5"), "{message}");
    }
}

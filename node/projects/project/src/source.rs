//! Converts a resolved project to its API form.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use smartnode_api_types::types::{ProjectFile, ProjectSource};
use smartnode_compose::Project;
use smartnode_compose::bundle::{BundledFile, FileBundle};

/// Builds the [`ProjectSource`] to upload: the resolved Compose file and the files needed to plan the deployment.
pub fn source_of(project: &Project, bundle: FileBundle) -> ProjectSource {
    let file = |BundledFile { bytes, is_executable: executable }| match String::from_utf8(bytes) {
        Ok(content) => ProjectFile { content, base64: false, executable },
        Err(error) => ProjectFile { content: STANDARD.encode(error.as_bytes()), base64: true, executable },
    };
    ProjectSource {
        compose: serde_json::to_value(project.to_printable()).unwrap_or_default(),
        directory: project.folder.clone(),
        files: bundle.files.into_iter().map(|(path, content)| (path, file(content))).collect(),
        folders: bundle.folders.into_iter().map(|path| (path, Default::default())).collect(),
        variables: project.planned_variables(),
    }
}

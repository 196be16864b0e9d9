//! Names the resources of builds, which `down` also deletes.

use fabric::Digest;
use smartnode_compose::plan::names::sanitize;

/// The name of a project's cache volume, and of the machine that mounts it. Builds delete both, so the name has a
/// suffix that no user chooses by accident. A volume stays on one node, so each architecture has its own.
pub(crate) fn builder_name(project: &str, architecture: Option<&str>) -> String {
    let suffix = Digest::of(format!("{project} {}", architecture.unwrap_or_default()).as_bytes()).to_string();
    sanitize(&format!("build-{}-{}", project.chars().take(40).collect::<String>(), &suffix[..8]))
}

/// A builder's name, followed by its substitutes. A builder on a dead node keeps its name until that node returns.
pub(crate) fn with_substitutes(name: &str) -> impl Iterator<Item = String> + use<> {
    [name.to_owned(), format!("{name}-2"), format!("{name}-3")].into_iter()
}

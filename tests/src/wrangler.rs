//! The Workers projects in `tests/workers`, and the workerd that `scripts/setup workerd` installs.
#![expect(clippy::disallowed_methods, reason = "copies and changes projects")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::runtimes::Runtime;
use crate::{Cluster, CommandOutput, project};

/// Tells the CLI to run this binary on its own host instead of a download.
pub const BINARY_VAR: &str = "SMARTNODE_WORKERD";

/// The workerd binary. Panics if it is missing, so that no test passes without it.
pub fn workerd() -> PathBuf {
    Runtime::Workerd.binary().expect("run ./scripts/setup workerd")
}

/// Makes a command download workerd with the real npm, but without a network, and store it under `cache`.
pub fn use_offline_npm<'a>(command: &'a mut Command, cache: &Path) -> &'a mut Command {
    command.env("npm_config_cache", workerd().with_file_name("npm-cache")).env("npm_config_offline", "true");
    command.env("npm_config_logs_dir", cache.join("npm-logs")).env("XDG_CACHE_HOME", cache).env_remove(BINARY_VAR)
}

/// Copies a project into `parent`, and returns the copy's path.
pub fn copy_project(name: &str, parent: &Path) -> PathBuf {
    let source = project::root().join("tests/workers").join(name);
    assert!(Command::new("cp").arg("-R").arg(source).arg(parent).status().expect("cp runs").success());
    parent.join(name)
}

/// Replaces text in a file. Panics if the text is not there.
pub fn replace_in_file(path: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(path).expect("the file exists");
    assert!(text.contains(from), "no {from:?} in {}", path.display());
    fs::write(path, text.replace(from, to)).expect("write the file");
}

/// Installs workerd in the cluster from a file.
pub fn install_engine(cluster: &Cluster) {
    cluster.cli(0, &["app", "engine", "install", "--file", workerd().to_str().expect("a UTF-8 path")]).ok();
}

/// Runs `app deploy` in a project's directory, on the first host.
pub fn deploy(cluster: &Cluster, project: &Path, flags: &[&str]) -> CommandOutput {
    let mut command = cluster.client(0, &[&["app", "deploy"], flags].concat());
    command.current_dir(project).env(BINARY_VAR, workerd()).stdin(Stdio::null());
    CommandOutput::from_output(&command.output().expect("the CLI runs"))
}

//! Detects changes to the sources of an app in development.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::time::Duration;

use smartnode_js_engine::server::fingerprint;

use super::args::SourceArgs;
use super::process::{app_folder, find_project, variable_files};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Watcher {
    paths: Vec<PathBuf>,
    /// The state of the files when the last build started.
    built: u64,
    /// The last build was repeated because files changed while it ran.
    is_repeating: bool,
}

fn watched_paths(source: &SourceArgs) -> Vec<PathBuf> {
    let mut paths = match find_project(source) {
        Ok(Some(project)) => project.watched_paths(),
        Ok(None) | Err(_) => vec![app_folder(&source.folder).to_owned()],
    };
    paths.extend(variable_files(source));
    paths
}

fn hash_files(paths: &[PathBuf]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for path in paths {
        match path.metadata() {
            Ok(meta) if meta.is_dir() => fingerprint(path).hash(&mut hasher),
            Ok(meta) => (path, meta.len(), meta.modified().ok()).hash(&mut hasher),
            Err(_) => {}
        }
    }
    hasher.finish()
}

impl Watcher {
    pub(crate) fn new(source: &SourceArgs) -> Self {
        let paths = watched_paths(source);
        Watcher { built: hash_files(&paths), paths, is_repeating: false }
    }

    /// Waits until the files differ from the last build, and have stopped changing.
    pub(crate) async fn changed(&mut self) {
        let mut previous = self.built;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = hash_files(&self.paths);
            if current != self.built && current == previous {
                self.built = current;
                return;
            }
            previous = current;
        }
    }

    /// A change during a build is either an edit or the build's own output. Repeating the build once covers the first
    /// without looping on the second.
    pub(crate) fn build_finished(&mut self, source: &SourceArgs) {
        self.is_repeating = !self.is_repeating && hash_files(&self.paths) != self.built;
        self.paths = watched_paths(source);
        if !self.is_repeating {
            self.built = hash_files(&self.paths);
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "writes sources")]

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn build_that_changes_watched_files_is_repeated_only_once() {
        let folder = tempfile::tempdir().unwrap();
        let source = SourceArgs::for_folder(folder.path());
        let mut watcher = Watcher::new(&source);
        for (output, is_repeated) in [("1", true), ("22", false)] {
            std::fs::write(folder.path().join("output.js"), output).unwrap();
            watcher.build_finished(&source);
            assert_eq!(tokio::time::timeout(Duration::from_secs(9), watcher.changed()).await.is_ok(), is_repeated);
        }
        std::fs::write(folder.path().join(".dev.vars"), "A=1").unwrap();
        watcher.changed().await;
    }
}

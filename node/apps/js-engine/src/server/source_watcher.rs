//! Watches an app's sources and restarts the app when they change.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::{App, Source};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of watched files.
const FILES_MAX: usize = 5000;

/// A hash of the names, times and sizes of all files in a folder, except packages and hidden files.
pub fn fingerprint(folder: &Path) -> u64 {
    let mut hasher = DefaultHasher::new();
    let (mut pending, mut files): (Vec<PathBuf>, usize) = (vec![folder.to_owned()], 0);
    while let Some(folder) = pending.pop() {
        let mut entries: Vec<PathBuf> =
            fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        entries.sort();
        for path in entries {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            let Ok(meta) = fs::metadata(&path) else { continue };
            if name.starts_with(b".") || name == b"node_modules" || files == FILES_MAX {
                continue;
            }
            files += 1;
            (&path, meta.len(), meta.modified().ok()).hash(&mut hasher);
            if meta.is_dir() {
                pending.push(path);
            }
        }
    }
    hasher.finish()
}

/// Polls an app's sources for changes.
#[derive(Debug)]
pub struct SourceWatcher {
    folder: PathBuf,
    last_fingerprint: u64,
}

impl SourceWatcher {
    /// Records the current state of the sources. `app` is the folder or the main module.
    pub fn new(app: &Path) -> Self {
        let folder = if app.is_file() { app.parent().unwrap_or(app) } else { app };
        SourceWatcher { folder: folder.to_owned(), last_fingerprint: fingerprint(folder) }
    }

    /// Waits until the sources have changed.
    pub async fn changed(&mut self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let now = fingerprint(&self.folder);
            if std::mem::replace(&mut self.last_fingerprint, now) != now {
                return;
            }
        }
    }
}

/// Restarts an app whenever its folder changes, for as long as the future is polled.
pub(super) async fn watch(app: &Arc<App>) {
    let Source::Folder(path) = &app.options.source else { return std::future::pending().await };
    let mut sources = SourceWatcher::new(path);
    loop {
        sources.changed().await;
        if app.load().await.is_ok() {
            app.log("source files changed; restarted the app");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_ignores_packages_and_hidden_files() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        fs::create_dir_all(folder.path().join("node_modules/x")).unwrap();
        write("main.js", "a");
        let first = fingerprint(folder.path());
        write("node_modules/x/index.js", "b");
        write(".swap", "c");
        assert_eq!(fingerprint(folder.path()), first);
        write("main.js", "longer");
        let second = fingerprint(folder.path());
        write("other.js", "");
        assert!(second != first && fingerprint(folder.path()) != second);
    }
}

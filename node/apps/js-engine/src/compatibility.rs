//! Decides whether an app's bindings behave as in Miniflare, or as in smartnode 0.5.
//!
//! The two bind numbers differently, so a query under one rule can miss rows that were written under the other. A data
//! directory therefore keeps the behaviour with which it started, whichever app, version or command opens it.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;
use thiserror::Error;

use crate::worker::Manifest;

/// Set to [`OLD_RELEASE`], this variable gives a new app the behaviour of that release.
pub const VARIABLE: &str = "SMARTNODE_COMPATIBILITY";
const OLD_RELEASE: &str = "0.5";
/// An empty file in a data directory that started with Miniflare's behaviour. This is a stored format.
const MARKER_FILE: &str = "follows-miniflare";
/// Locked by the instance on workerd. Every release creates it before it stores objects, buckets or queues.
pub const LOCK_FILE: &str = "instance.lock";

#[derive(Debug, Error)]
pub enum CompatibilityError {
    #[error("invalid {VARIABLE} {0:?}: expected {OLD_RELEASE}")]
    Variable(String),
    #[error("failed to prepare the data directory {}: {error}", path.display())]
    Directory { path: PathBuf, error: io::Error },
}

/// Clears [`Manifest::follows_miniflare`] if the variables or existing data need the old behaviour. Otherwise, records
/// the new one in the data directory. Call this before opening any data.
pub fn select(
    manifest: &mut Manifest,
    variables: &BTreeMap<String, String>,
    data_dir: Option<&Path>,
) -> Result<(), CompatibilityError> {
    let as_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    match variables.get(VARIABLE).cloned().or_else(|| manifest.vars.get(VARIABLE).map(as_text)) {
        Some(release) if release == OLD_RELEASE => manifest.follows_miniflare = false,
        Some(other) => return Err(CompatibilityError::Variable(other)),
        None => {}
    }
    if let Some(path) = data_dir.filter(|_| manifest.follows_miniflare) {
        manifest.follows_miniflare =
            mark_if_unused(path).map_err(|error| CompatibilityError::Directory { path: path.to_owned(), error })?;
    }
    Ok(())
}

/// Whether the data in a directory started with Miniflare's behaviour.
pub(crate) fn is_marked(data_dir: &Path) -> io::Result<bool> {
    data_dir.join(MARKER_FILE).try_exists()
}

/// Returns whether the directory is marked afterwards.
fn mark_if_unused(data_dir: &Path) -> io::Result<bool> {
    fs::create_dir_all(data_dir)?;
    for entry in fs::read_dir(data_dir)? {
        let name = entry?.file_name();
        if name == MARKER_FILE || name == LOCK_FILE || name.as_encoded_bytes().ends_with(b".sqlite") {
            return is_marked(data_dir);
        }
    }
    File::create(data_dir.join(MARKER_FILE))?.sync_all()?;
    File::open(data_dir)?.sync_all()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn selected(manifest: Value, variable: Option<&str>, data_dir: Option<&Path>) -> Result<bool, CompatibilityError> {
        let mut manifest: Manifest = serde_json::from_value(manifest).unwrap();
        let variables = variable.map(|value| (VARIABLE.to_owned(), value.to_owned())).into_iter().collect();
        select(&mut manifest, &variables, data_dir).map(|()| manifest.follows_miniflare)
    }

    fn new_app() -> Value {
        json!({ "follows_miniflare": true })
    }

    #[test]
    fn data_directory_keeps_the_behaviour_with_which_it_started() {
        for file in ["app.sqlite", "d1-LOGS.sqlite", LOCK_FILE] {
            let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            for (folder, manifest, expected) in [(&old, json!({}), false), (&new, new_app(), true)] {
                fs::create_dir(folder.path().join("lost+found")).unwrap();
                assert_eq!(selected(manifest, None, Some(folder.path())).unwrap(), expected);
                fs::write(folder.path().join(file), "").unwrap();
                assert_eq!(selected(new_app(), None, Some(folder.path())).unwrap(), expected, "{file}");
                assert_eq!(is_marked(folder.path()).unwrap(), expected, "{file}");
            }
        }
    }

    #[test]
    fn variable_selects_the_old_behaviour() {
        let folder = tempfile::tempdir().unwrap();
        assert!(selected(new_app(), None, None).unwrap());
        assert!(!selected(new_app(), Some("0.5"), Some(folder.path())).unwrap());
        assert!(!is_marked(folder.path()).unwrap());
        for value in [json!("0.5"), json!(0.5)] {
            let manifest = json!({ "follows_miniflare": true, "vars": { "SMARTNODE_COMPATIBILITY": value } });
            assert!(!selected(manifest, None, None).unwrap());
        }
        let error = selected(new_app(), Some("old"), None).unwrap_err();
        assert_eq!(error.to_string(), "invalid SMARTNODE_COMPATIBILITY \"old\": expected 0.5");
    }
}

//! Finds the files that a deployment must not overwrite, because a service has changed them. Pure.

use std::collections::BTreeSet;

use crate::manifest::{EXECUTABLE_SUFFIX, Manifest};

/// Maximum number of paths to download for one comparison. Each download is a session with an audit entry.
const DOWNLOADS_MAX: usize = 16;

/// Whether replacing a file would discard a change. Each argument is a fingerprint, or `None` for a missing file.
/// Modes are ignored, since many images set them at every start.
pub fn is_conflict(deployed: Option<&str>, current: Option<&str>, new: Option<&str>) -> bool {
    fn content(fingerprint: Option<&str>) -> Option<&str> {
        fingerprint.map(|it| it.trim_end_matches(EXECUTABLE_SUFFIX))
    }
    content(current) != content(deployed) && content(current) != content(new)
}

/// The fingerprint of a path, in the form that [`is_conflict`] takes.
pub fn lookup<'a>(manifest: &'a Manifest, path: &str) -> Option<&'a str> {
    manifest.get(path).map(String::as_str)
}

/// The directory that contains a relative path. Empty for the root.
pub fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// A few files and directories that contain all `paths`, so that a small change needs no download of a whole volume.
pub fn downloads(paths: &BTreeSet<String>) -> BTreeSet<&str> {
    let depth = |path: &str| path.split_terminator('/').count();
    let mut chosen: BTreeSet<&str> = paths.iter().map(String::as_str).collect();
    while chosen.len() > DOWNLOADS_MAX {
        let deepest = chosen.iter().map(|path| depth(path)).max().unwrap_or(0);
        chosen = chosen.into_iter().map(|path| if depth(path) == deepest { parent(path) } else { path }).collect();
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_would_be_lost_is_a_conflict() {
        for (deployed, current, new, expected) in [
            (Some("1"), Some("1"), Some("2"), false),
            (Some("1"), Some("1x"), Some("2"), false),
            (Some("1"), Some("2"), Some("2"), false),
            (None, None, Some("2"), false),
            (Some("1"), Some("1"), None, false),
            (Some("1"), None, None, false),
            (Some("1"), Some("3"), Some("2"), true),
            (Some("1"), Some("3"), Some("1"), true),
            (Some("1"), Some("3"), None, true),
            (Some("1"), None, Some("2"), true),
            (None, Some("3"), Some("2"), true),
        ] {
            assert_eq!(is_conflict(deployed, current, new), expected, "{deployed:?} {current:?} {new:?}");
        }
    }

    #[test]
    fn many_files_are_downloaded_with_their_directory() {
        let mut paths = BTreeSet::from(["main.py".to_owned(), "src/a.py".to_owned()]);
        assert_eq!(downloads(&paths), BTreeSet::from(["main.py", "src/a.py"]));
        paths.extend((0..100).map(|number| format!("modules/{number}/index.js")));
        assert_eq!(downloads(&paths), BTreeSet::from(["main.py", "modules", "src"]));
        paths.extend((0..100).map(|number| number.to_string()));
        assert_eq!(downloads(&paths), BTreeSet::from([""]));
    }
}

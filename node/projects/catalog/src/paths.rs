//! Rules for the names and paths in an entry, which come from a repository that others control.

use crate::error::EntryError;

const NAME_BYTES_MAX: usize = 40;
const PATH_BYTES_MAX: usize = 200;
/// Other hidden files, such as `.git/config` or `.smartnode-context`, would change the behaviour of the user's tools.
const COPIED_HIDDEN_NAMES: [&str; 5] = [".env", ".gitignore", ".gitkeep", ".htaccess", ".well-known"];

/// Checks the name of an entry or a password.
pub(crate) fn check_name(name: &str) -> Result<(), EntryError> {
    let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|letter: char| letter.is_ascii_lowercase())
        && name.chars().all(is_allowed);
    if is_valid { Ok(()) } else { Err(EntryError::Name(NAME_BYTES_MAX)) }
}

/// Whether a file is left out of its entry. Paths with `.` or `..` are not, so that [`check_path`] reports them.
pub(crate) fn is_skipped(path: &str) -> bool {
    path.split('/').any(|part| part.starts_with('.') && !matches!(part, "." | "..") && !is_copied_hidden(part))
}

fn is_copied_hidden(part: &str) -> bool {
    COPIED_HIDDEN_NAMES.contains(&part)
}

/// Checks that a path stays inside the directory that it is written to.
pub(crate) fn check_path(path: &str) -> Result<(), EntryError> {
    let is_plain = |part: &str| {
        !part.is_empty()
            && (!part.starts_with(['.', '-']) || is_copied_hidden(part))
            && part.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._@+".contains(letter))
            // Git takes a directory with this file for a repository, and obeys its configuration.
            && !part.eq_ignore_ascii_case("HEAD")
    };
    if path.len() <= PATH_BYTES_MAX && path.split('/').all(is_plain) {
        Ok(())
    } else {
        Err(EntryError::Path(excerpt(path)))
    }
}

/// Shortens a name for a message.
pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(80).collect()
}

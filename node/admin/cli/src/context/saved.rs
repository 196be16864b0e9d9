//! Contexts saved by `context login`. Each is a private directory with the address, CA and token. The file `context`
//! names the current one.
#![expect(clippy::disallowed_methods, reason = "reads and writes files of the user, which no seam covers")]

use std::fs::{self, DirBuilder};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit};

use super::{FILE_BYTES_MAX, SYSTEM_CAS};
use crate::files::{AtomicFile, file_error};

/// The directory of all saved contexts.
const CONTEXTS_DIR: &str = "contexts";
/// The file with the name of the context in use.
const CURRENT_FILE: &str = "context";
const CONTEXT_FILE: &str = "context.toml";
const CA_FILE: &str = "ca.pem";
const TOKEN_FILE: &str = "token";

/// The result of a login.
#[derive(Debug)]
pub(crate) struct Login {
    /// The URL of the admin port.
    pub admin: String,
    /// Other URLs of the same cluster.
    pub fallbacks: Vec<String>,
    /// The cluster's CA as PEM; `None` if the system trust store is sufficient.
    pub ca: Option<String>,
    pub token: String,
    /// The default tenant for commands.
    pub tenant: Option<String>,
}

/// Whether a context name is safe to use as a directory name.
pub(crate) fn is_valid_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (1..=64).contains(&text.len()) && !text.starts_with('.') && text.chars().all(is_allowed)
}

fn context_dir(directory: &Path, name: &str) -> PathBuf {
    directory.join(CONTEXTS_DIR).join(name)
}

/// Returns the path and content of a saved context, or `None` if it does not exist.
pub(crate) fn read(directory: &Path, name: &str) -> Result<Option<(PathBuf, String)>, CliError> {
    let path = context_dir(directory, name).join(CONTEXT_FILE);
    if !is_valid_name(name) {
        return Ok(None);
    }
    match text::read(&path, FILE_BYTES_MAX) {
        Ok(text) => Ok(Some((path, text))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", &path, &error)),
    }
}

/// Names of all saved contexts.
pub(crate) fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory.join(CONTEXTS_DIR)).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| is_valid_name(name)).collect()
}

/// The name of the context in use.
pub(crate) fn current(directory: &Path) -> Option<String> {
    let text = text::read(&directory.join(CURRENT_FILE), FILE_BYTES_MAX).ok()?;
    Some(text.trim().to_owned()).filter(|name| is_valid_name(name))
}

fn write_private_file(path: &Path, content: &str) -> Result<(), CliError> {
    let (atomic_file, mut file) = AtomicFile::create(path, 0o600)?;
    file.write_all(content.as_bytes()).map_err(|error| file_error("write", path, &error))?;
    atomic_file.commit(&file)
}

fn create_dir(directory: &Path) -> Result<(), CliError> {
    let result = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    result.map_err(|error| file_error("create", directory, &error))
}

/// Saves a context, replacing any with the same name.
pub(crate) fn save(directory: &Path, name: &str, login: &Login) -> Result<(), CliError> {
    let dir = context_dir(directory, name);
    create_dir(&dir)?;
    write_private_file(&dir.join(TOKEN_FILE), &format!("{}\n", login.token))?;
    if let Some(ca) = &login.ca {
        write_private_file(&dir.join(CA_FILE), ca)?;
    }
    let ca = if login.ca.is_some() { CA_FILE } else { SYSTEM_CAS };
    let fields = [("admin", Some(&*login.admin)), ("ca", Some(ca)), ("token_file", Some(TOKEN_FILE))];
    let mut text = String::new();
    for (key, value) in fields.into_iter().chain([("tenant", login.tenant.as_deref())]) {
        // Quote the value as a JSON string, which is also valid TOML.
        text.extend(value.map(|value| format!("{key} = {}\n", serde_json::json!(value))));
    }
    if !login.fallbacks.is_empty() {
        text += &format!("fallbacks = {}\n", serde_json::json!(login.fallbacks));
    }
    // Written last, because this file makes the context usable.
    write_private_file(&dir.join(CONTEXT_FILE), &text)
}

/// Replaces a saved context's CA file after a CA rotation. Other CA files are left unchanged. Errors are ignored, since
/// the next command retries.
pub(crate) fn update_ca(path: &Path, pem: &str) {
    let is_saved = path.ancestors().nth(2).is_some_and(|directory| directory.ends_with(CONTEXTS_DIR));
    if is_saved && path.ends_with(CA_FILE) && path.with_file_name(CONTEXT_FILE).exists() {
        let _ = write_private_file(path, pem);
    }
}

/// Sets the current context. `None` selects the local node.
pub(crate) fn set_current(directory: &Path, name: Option<&str>) -> Result<(), CliError> {
    let path = directory.join(CURRENT_FILE);
    match name {
        Some(name) => {
            create_dir(directory)?;
            write_private_file(&path, &format!("{name}\n"))
        }
        None => fabric::ignore_not_found(fs::remove_file(&path)).map_err(|error| file_error("remove", &path, &error)),
    }
}

/// Removes a saved context and its token. Fails with `not-found` if it does not exist.
pub(crate) fn remove(directory: &Path, name: &str) -> Result<(), CliError> {
    if read(directory, name)?.is_none() {
        return Err(
            CliError::new(Exit::NotFound, format!("saved context {name:?} not found")).hint("smartnode context list")
        );
    }
    let dir = context_dir(directory, name);
    fs::remove_dir_all(&dir).map_err(|error| file_error("remove", &dir, &error))?;
    if current(directory).as_deref() == Some(name) { set_current(directory, None) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn saved_login_is_private_and_removable() {
        let home = tempfile::tempdir().unwrap();
        let login = |ca: Option<&str>| Login {
            admin: "https://n1:7421".into(),
            fallbacks: Vec::new(),
            ca: ca.map(str::to_owned),
            token: "snapi1-x".into(),
            tenant: Some("acme".into()),
        };
        save(home.path(), "lab", &login(Some("PEM"))).unwrap();
        save(home.path(), "other", &login(None)).unwrap();
        set_current(home.path(), Some("lab")).unwrap();
        assert_eq!((current(home.path()).as_deref(), names(home.path()).len()), (Some("lab"), 2));
        let (path, text) = read(home.path(), "lab").unwrap().unwrap();
        assert!(text.contains("ca = \"ca.pem\"") && text.contains("tenant = \"acme\""), "{text}");
        let token = path.with_file_name(TOKEN_FILE);
        assert_eq!(fs::metadata(&token).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(token.parent().unwrap()).unwrap().permissions().mode() & 0o777, 0o700);
        assert!(read(home.path(), "other").unwrap().unwrap().1.contains("ca = \"system\""));
        remove(home.path(), "lab").unwrap();
        assert_eq!((current(home.path()), names(home.path())), (None, vec!["other".to_owned()]));
        assert_eq!(remove(home.path(), "lab").unwrap_err().exit, Exit::NotFound);
    }

    #[test]
    fn names_cannot_escape_the_directory() {
        for name in ["", ".", "..", "../lab", "a/b", ".hidden", "a b"] {
            assert!(!is_valid_name(name), "{name}");
            assert_eq!(read(Path::new("/nonexistent"), name).unwrap(), None);
        }
    }
}

//! Credentials for registries, and the file in which clients store them: Docker's `config.json`.
//!
//! A client reads them and sends them with its request. The node uses them for that pull and does not store them.
#![expect(clippy::disallowed_methods, reason = "reads and writes the user's Docker configuration")]

use std::fmt;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use docker_credential::{CredentialRetrievalError, DockerCredential, get_credential_from_reader};
use serde_json::{Map, Value, json};
use thiserror::Error;

/// Credentials for a registry. Their `Debug` output contains no secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Credentials {
    /// No credentials; sufficient for public images.
    #[default]
    Anonymous,
    /// A user with a password or an access token.
    Password { user: String, password: String },
    /// A refresh token that is exchanged for access tokens. Some browser-based logins store one.
    IdentityToken(String),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Anonymous => f.write_str("Anonymous"),
            Credentials::Password { user, .. } => {
                f.debug_struct("Password").field("user", user).finish_non_exhaustive()
            }
            Credentials::IdentityToken(_) => f.write_str("IdentityToken"),
        }
    }
}

/// Why credentials cannot be read or stored.
#[derive(Debug, Error)]
pub enum CredentialsError {
    /// Neither `HOME` nor `DOCKER_CONFIG` is set.
    #[error("home directory not found; set HOME or DOCKER_CONFIG")]
    NoHome,
    #[error("failed to access {path:?}")]
    File {
        /// Path of Docker's `config.json`.
        path: PathBuf,
        source: io::Error,
    },
    /// The file contains nothing usable, or the credential helper that it names fails.
    #[error("failed to get credentials for {registry} from {path:?}: {reason}")]
    Unusable {
        /// Path of Docker's `config.json`.
        path: PathBuf,
        registry: String,
        reason: String,
    },
}

/// The path of the current user's Docker `config.json`.
fn config_path() -> Result<PathBuf, CredentialsError> {
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".docker"));
    let dir = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from).or_else(home);
    Ok(dir.ok_or(CredentialsError::NoHome)?.join("config.json"))
}

/// The key under which Docker stores a registry's credentials.
fn auth_key(registry: &str) -> &str {
    if registry == "docker.io" { "https://index.docker.io/v1/" } else { registry }
}

/// Loads the credentials that `docker login` or [`save`] stored for a registry ([`super::Reference::registry`]).
/// Blocks, since it may run a credential helper. Missing credentials are not an error.
pub fn load(registry: &str) -> Result<Credentials, CredentialsError> {
    match config_path() {
        Ok(file) => read(&file, registry),
        Err(_) => Ok(Credentials::Anonymous),
    }
}

fn read(path: &Path, registry: &str) -> Result<Credentials, CredentialsError> {
    let file = match fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Credentials::Anonymous),
        other => other.map_err(|source| CredentialsError::File { path: path.to_owned(), source })?,
    };
    match get_credential_from_reader(io::BufReader::new(file), auth_key(registry)) {
        Ok(DockerCredential::UsernamePassword(user, password)) => Ok(Credentials::Password { user, password }),
        Ok(DockerCredential::IdentityToken(token)) => Ok(Credentials::IdentityToken(token)),
        Err(CredentialRetrievalError::NoCredentialConfigured) => Ok(Credentials::Anonymous),
        Err(CredentialRetrievalError::HelperFailure { stdout, stderr, .. })
            if is_unknown_registry(&stdout) || is_unknown_registry(&stderr) =>
        {
            Ok(Credentials::Anonymous)
        }
        Err(error) => {
            let (path, registry) = (path.to_owned(), registry.to_owned());
            Err(CredentialsError::Unusable { path, registry, reason: error.to_string().trim().to_owned() })
        }
    }
}

/// Saves a registry password in the same place as `docker login`, so that smartnode and Docker share it.
pub fn save(registry: &str, user: &str, password: &str) -> Result<(), CredentialsError> {
    write(&config_path()?, registry, user, password)
}

/// Removes a registry's credentials from Docker's `config.json`, and returns whether there were any. Credentials held
/// by a credential helper are left unchanged.
pub fn remove(registry: &str) -> Result<bool, CredentialsError> {
    let path = config_path()?;
    if !path.exists() {
        return Ok(false);
    }
    update_auths(&path, |auths| auths.remove(auth_key(registry)).is_some())
}

fn write(path: &Path, registry: &str, user: &str, password: &str) -> Result<(), CredentialsError> {
    let auth = STANDARD.encode(format!("{user}:{password}"));
    update_auths(path, |auths| drop(auths.insert(auth_key(registry).to_owned(), json!({ "auth": auth }))))
}

/// Applies `change` to the `auths` object in Docker's `config.json`, preserving all other settings.
fn update_auths<T>(path: &Path, change: impl FnOnce(&mut Map<String, Value>) -> T) -> Result<T, CredentialsError> {
    let failed = |source| CredentialsError::File { path: path.to_owned(), source };
    let text = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => b"{}".to_vec(),
        other => other.map_err(failed)?,
    };
    let mut settings: Value = serde_json::from_slice(&text).map_err(|error| failed(error.into()))?;
    let auths = settings.as_object_mut().map(|settings| settings.entry("auths").or_insert_with(|| json!({})));
    let Some(auths) = auths.and_then(Value::as_object_mut) else {
        return Err(failed(io::Error::new(
            io::ErrorKind::InvalidData,
            "expected a JSON object containing an \"auths\" object",
        )));
    };
    let changed = change(auths);
    // If the path is a symlink, replace its target and keep the link.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let temporary = path.with_extension("json.new");
    let written = path.parent().map_or(Ok(()), |dir| fs::DirBuilder::new().recursive(true).mode(0o700).create(dir));
    let written = written.and_then(|()| {
        let _ = fs::remove_file(&temporary);
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(format!("{settings:#}\n").as_bytes())?;
        fs::rename(&temporary, &path)
    });
    written.map_err(failed)?;
    Ok(changed)
}

/// Released text: a credential helper's output for an unknown registry. The protocol has no code for it.
const UNKNOWN_REGISTRY: &str = "credentials not found";

fn is_unknown_registry(output: &str) -> bool {
    output.contains(UNKNOWN_REGISTRY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saving_credentials_preserves_other_settings() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("docker/config.json");
        assert_eq!(read(&file, "ghcr.io").unwrap(), Credentials::Anonymous);
        write(&file, "ghcr.io", "me", "pass:word").unwrap();
        write(&file, "docker.io", "hub", "").unwrap();
        let settings = fs::read_to_string(&file).unwrap().replace("{\n  \"auths\"", "{\"psFormat\": \"x\", \"auths\"");
        fs::write(&file, settings).unwrap();
        write(&file, "localhost:5000", "", "ä").unwrap();
        let password =
            |user: &str, password: &str| Credentials::Password { user: user.into(), password: password.into() };
        assert_eq!(read(&file, "ghcr.io").unwrap(), password("me", "pass:word"));
        assert_eq!(read(&file, "docker.io").unwrap(), password("hub", ""));
        assert_eq!(read(&file, "localhost:5000").unwrap(), password("", "ä"));
        assert_eq!(read(&file, "quay.io").unwrap(), Credentials::Anonymous);
        assert!(fs::read_to_string(&file).unwrap().contains("psFormat"));
        let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&file).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        assert!(update_auths(&file, |auths| auths.remove("ghcr.io").is_some()).unwrap());
        assert_eq!(read(&file, "ghcr.io").unwrap(), Credentials::Anonymous);
        assert_eq!(read(&file, "docker.io").unwrap(), password("hub", ""));
    }

    #[test]
    fn errors_name_the_file_and_debug_hides_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.json");
        fs::write(&file, "[]").unwrap();
        assert!(write(&file, "x", "u", "p").unwrap_err().to_string().contains("config.json"));
        fs::write(&file, "{").unwrap();
        assert!(read(&file, "x").unwrap_err().to_string().contains("config.json"));
        let secret = Credentials::Password { user: "me".into(), password: "hidden".into() };
        assert!(!format!("{secret:?} {:?}", Credentials::IdentityToken("hidden".into())).contains("hidden"));
    }
}

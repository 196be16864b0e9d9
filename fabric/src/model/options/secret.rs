//! Secrets mounted as files. A spec holds only their names, never their values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::InlineFile;
use crate::model::Name;
use crate::model::check::Invalid;
use crate::reason;
use crate::reason::Reason;

/// Maximum secrets per machine, chosen so that all their values fit in one wire frame.
const SECRETS_MAX: usize = 48;
pub const SECRET_BYTES_MAX: usize = 64 * 1024;

/// A reference to a tenant's secret: `db` for the current version, `db@3` for version 3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretRef {
    pub name: Name,
    /// `None` until the ledger has pinned the version.
    pub version: Option<u64>,
}

impl SecretRef {
    pub fn parse(text: &str) -> Option<Self> {
        let (name, version) = match text.split_once('@') {
            Some((name, version)) => (name, Some(version.parse().ok()?)),
            None => (text, None),
        };
        Some(SecretRef { name: name.parse().ok()?, version })
    }
}

impl fmt::Display for SecretRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            Some(version) => write!(f, "{}@{version}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}

/// The default mount for a secret, in [`InlineFile`] syntax.
pub fn default_secret_mount(name: &str) -> String {
    format!("/run/secrets/{name}:ro")
}

/// Validates a machine's secrets, keyed by mount path, and reports the first invalid one.
pub(crate) fn check_secrets(secrets: &BTreeMap<String, String>) -> Result<(), Invalid> {
    let invalid = |value: String, rule: Reason| Err(Invalid { field: "secrets", value, rule });
    if secrets.len() > SECRETS_MAX {
        return invalid(format!("{} secrets", secrets.len()), reason!(CountLimit, SECRETS_MAX));
    }
    let mut paths = BTreeSet::new();
    for (mount, secret) in secrets {
        let Some(file) = InlineFile::parse(mount).filter(|file| !file.hex) else {
            return invalid(format!("{mount:?}"), reason!(SecretMountSyntax));
        };
        if SecretRef::parse(secret).is_none() {
            return invalid(format!("{secret:?}"), reason!(SecretRefSyntax));
        }
        if !paths.insert(file.path) {
            return invalid(format!("{mount:?}"), reason!(UniqueMountPath));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_reference_has_an_optional_version() {
        for text in ["db", "db@3"] {
            assert_eq!(SecretRef::parse(text).unwrap().to_string(), text);
        }
        for bad in ["", "@3", "db@", "db@new", "DB", "db@3@4"] {
            assert_eq!(SecretRef::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn secret_paths_must_be_valid_and_unique() {
        let check = |secrets: &[(&str, &str)]| {
            let named = secrets.iter().map(|(mount, secret)| ((*mount).to_owned(), (*secret).to_owned()));
            check_secrets(&named.collect()).map_err(|invalid| invalid.value)
        };
        assert_eq!(check(&[(&default_secret_mount("db"), "db"), ("/etc/key:mode=400,uid=5", "db@1")]), Ok(()));
        assert_eq!(check(&[("etc/key", "db")]), Err("\"etc/key\"".into()));
        assert_eq!(check(&[("/key:hex", "db")]), Err("\"/key:hex\"".into()));
        assert_eq!(check(&[("/key", "a value")]), Err("\"a value\"".into()));
        assert!(check(&[("/key", "db"), ("/key:ro", "db")]).is_err());
    }
}

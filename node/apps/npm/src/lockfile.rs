//! The packages that `package-lock.json` pins.

use std::fs;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest;
use serde_json::Value;

use crate::error::{InstallError, io_error};

pub(crate) struct Package {
    pub name: String,
    pub version: String,
    pub integrity: String,
}

impl Package {
    pub(crate) fn spec(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }

    /// The name of the file that `npm pack` writes.
    pub(crate) fn file_name(&self) -> String {
        format!("{}-{}.tgz", self.name.trim_start_matches('@').replace('/', "-"), self.version)
    }

    pub(crate) fn url(&self, registry: &str) -> String {
        let unscoped = self.name.rsplit('/').next().unwrap_or_default();
        format!("{}/{}/-/{unscoped}-{}.tgz", registry.trim_end_matches('/'), self.name, self.version)
    }

    pub(crate) fn verify(&self, tarball: &[u8]) -> Result<(), InstallError> {
        let found = integrity(tarball);
        if found != self.integrity {
            return Err(InstallError::Integrity { package: self.spec(), expected: self.integrity.clone(), found });
        }
        Ok(())
    }
}

pub(crate) fn integrity(tarball: &[u8]) -> String {
    format!("sha512-{}", STANDARD.encode(digest::digest(&digest::SHA512, tarball)))
}

pub(crate) fn read(path: &Path) -> Result<Vec<Package>, InstallError> {
    let text = fs::read_to_string(path).map_err(io_error(path))?;
    parse(&text).ok_or_else(|| InstallError::Lockfile { path: path.to_owned() })
}

fn parse(text: &str) -> Option<Vec<Package>> {
    let lockfile: Value = text.parse().ok()?;
    let package = |(path, entry): (&String, &Value)| {
        Some(Package {
            name: path.strip_prefix("node_modules/")?.to_owned(),
            version: entry["version"].as_str()?.to_owned(),
            integrity: entry["integrity"].as_str()?.to_owned(),
        })
    };
    // The empty path is the project itself.
    lockfile["packages"].as_object()?.iter().filter(|(path, _)| !path.is_empty()).map(package).collect()
}

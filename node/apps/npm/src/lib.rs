//! Installs a package's npm dependencies from its build script. Start at [`install`].
//!
//! `package-lock.json` pins each tarball by version and hash and has no URLs. The hash is checked whatever the source,
//! and no code of an npm package runs. The sources, in order:
//!
//! 1. the folder in `SMARTNODE_NPM_TARBALLS`, which disables downloads;
//! 2. `target/npm`, which keeps each verified tarball for other profiles and for `scripts/licenses`;
//! 3. `npm pack` if npm is installed, so that its mirrors and credentials apply; otherwise the registry, directly.
#![expect(clippy::disallowed_methods, clippy::print_stdout, reason = "runs in build scripts")]

mod download;
mod error;
mod lockfile;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::{env, fs, process};

use flate2::bufread::GzDecoder;

use error::{InstallError, io_error};
use lockfile::Package;

const LOCKFILE: &str = "package-lock.json";
const TARBALLS_VARIABLE: &str = "SMARTNODE_NPM_TARBALLS";

/// Unpacks each dependency into `NAME/package` below the returned folder. On failure, prints the error and exits.
pub fn install() -> PathBuf {
    println!("cargo::rerun-if-changed={LOCKFILE}");
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    // OUT_DIR is below TARGET/PROFILE/build.
    let target = out_dir.ancestors().skip_while(|path| !path.ends_with("build")).nth(2);
    let installer = Installer {
        tarballs: env::var_os(TARBALLS_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from),
        cache: target.unwrap_or(&out_dir).join("npm"),
        output: out_dir.join("packages"),
    };
    let packages = lockfile::read(Path::new(LOCKFILE)).unwrap_or_else(|error| exit(&error.to_string()));
    if let Err(error) = packages.iter().try_for_each(|package| installer.install(package)) {
        let specs = Vec::from_iter(packages.iter().map(Package::spec)).join(" ");
        exit(&format!(
            "{error}\nhint: to build offline, set {TARBALLS_VARIABLE} to the absolute path of a directory with the \
             tarballs from: npm pack {specs}"
        ));
    }
    installer.output
}

fn exit(message: &str) -> ! {
    eprintln!("error: {message}");
    process::exit(1)
}

struct Installer {
    tarballs: Option<PathBuf>,
    cache: PathBuf,
    output: PathBuf,
}

impl Installer {
    fn install(&self, package: &Package) -> Result<(), InstallError> {
        let folder = self.output.join(&package.name);
        if folder.exists() {
            fs::remove_dir_all(&folder).map_err(io_error(&folder))?;
        }
        fs::create_dir_all(&folder).map_err(io_error(&folder))?;
        let tarball = self.verified_tarball(package, &folder)?;
        let mut archive = tar::Archive::new(GzDecoder::new(tarball.as_slice()));
        archive.unpack(&folder).map_err(io_error(&folder))
    }

    fn verified_tarball(&self, package: &Package, scratch: &Path) -> Result<Vec<u8>, InstallError> {
        let cached = self.cache.join(package.file_name());
        let tarball = if let Some(folder) = &self.tarballs {
            let path = folder.join(package.file_name());
            fs::read(&path).map_err(io_error(&path))?
        } else if let Some(tarball) = fs::read(&cached).ok().filter(|tarball| package.verify(tarball).is_ok()) {
            return Ok(tarball);
        } else {
            download::download(package, scratch)?
        };
        package.verify(&tarball)?;
        // Caching is best effort, since a sandboxed build may be unable to write outside OUT_DIR. A partly written file
        // is harmless: it fails the next hash check.
        let _ = fs::create_dir_all(&self.cache).and_then(|()| fs::write(&cached, &tarball));
        Ok(tarball)
    }
}

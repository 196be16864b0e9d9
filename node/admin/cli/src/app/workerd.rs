//! Downloads workerd's official npm package, verifies its digest, and keeps the binary in the user's cache directory.
//!
//! npm does the download, so the user's registry, proxy and credentials apply. No script of the package runs.
#![expect(clippy::disallowed_methods, reason = "downloads to the user's cache directory, which no seam covers")]

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fabric::{Digest, KernelEntropy, random_bytes};
use flate2::bufread::GzDecoder;
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::progress::Progress;

pub(crate) const PINNED_VERSION: &str = "1.20261211.1";
/// For each platform: the npm package, and its digest at [`PINNED_VERSION`]. An architecture alone means Linux.
const PACKAGES: [(&str, &str, &str); 4] = [
    (
        "x86_64",
        "@cloudflare/workerd-linux-64",
        "sha512-yKgtx8aOxOEKI1M0Oiisq7Yt2EkW6sDOnrATwPi5O+Qo19rPLLLxEEz+8FC8taWOHgjdNbM+QoC1pXtE0TYjYA==",
    ),
    (
        "aarch64",
        "@cloudflare/workerd-linux-arm64",
        "sha512-drxdKW9jzxRBLEnBkgXoGzDsM/sUQsgyjMtp3IOQzqepqGi4MdHq8Q36kC0Cjfc3NzW7AfpV2C2upUD4n2PrBg==",
    ),
    (
        "macos-x86_64",
        "@cloudflare/workerd-darwin-64",
        "sha512-GudjtwLsONqO+yhSXbY2mE+NbEVya7GOAT7rb5sDpliBLXjiruCmprHRRypoJ3xWQGR04Jl4RiDle9eUkHAgag==",
    ),
    (
        "macos-aarch64",
        "@cloudflare/workerd-darwin-arm64",
        "sha512-DPOh6GJptWrSZSxU2UY+zHK0trurvHgEzX3eGpUow9lRtJTtwXINMCxeOra1M2Pt5RZx6QL5VtGnASoQNRfXyQ==",
    ),
];
/// Names a binary to run on this host instead of a download.
const BINARY_VARIABLE: &str = "SMARTNODE_WORKERD";
const BINARY_NAME: &str = "workerd";
const FILE_BYTES_MAX: u64 = 512 << 20;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(900);
const SCRATCH_PREFIX: &str = "smartnode-tmp-";
const OFFLINE_HINT: &str = "download the package on another host, then run: smartnode app engine install --file FILE";

/// A private directory that is deleted when this value is dropped.
pub(crate) struct Scratch(pub PathBuf);

impl Scratch {
    pub(crate) fn within(parent: &Path) -> Result<Self> {
        let path = parent.join(format!("{SCRATCH_PREFIX}{:x}", u64::from_le_bytes(random_bytes(&KernelEntropy))));
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(failed("create", &path))?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub(crate) fn failed<'a>(verb: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> CliError + 'a {
    move |error| {
        let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        CliError::new(exit, format!("failed to {verb} {}: {error}", path.display()))
    }
}

/// One version of workerd for one architecture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Release {
    pub package: &'static str,
    pub version: String,
    /// `sha512-BASE64`.
    pub integrity: String,
}

impl Release {
    pub(crate) fn pinned(architecture: &str) -> Result<Self> {
        let found = PACKAGES
            .iter()
            .find(|(name, ..)| *name == architecture || fabric::model::node_architecture(name) == architecture);
        let (_, package, integrity) =
            found.ok_or_else(|| CliError::new(Exit::Failed, format!("workerd is not available for {architecture}")))?;
        Ok(Release { package, version: PINNED_VERSION.to_owned(), integrity: (*integrity).to_owned() })
    }

    /// A version that was installed from a binary. It has no digest, so it can be cached but not downloaded.
    pub(crate) fn of_binary(self, version: &str) -> Self {
        Release { version: version.to_owned(), integrity: String::new(), ..self }
    }

    fn spec(&self) -> String {
        format!("{}@{}", self.package, self.version)
    }

    /// The path includes the digest, so that a cached binary never stands in for a different package.
    fn cache_path(&self) -> Result<PathBuf> {
        let from_env = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let cache = from_env.or_else(|| Some(text::home_dir()?.join(".cache")));
        let cache =
            cache.ok_or_else(|| CliError::new(Exit::Failed, "no cache directory: set HOME or XDG_CACHE_HOME"))?;
        let key = Digest::of(format!("{} {}", self.spec(), self.integrity).as_bytes()).short();
        Ok(cache.join("smartnode/engines").join(format!("{BINARY_NAME}-{key}")))
    }

    pub(crate) fn cached(&self) -> Option<PathBuf> {
        self.cache_path().ok().filter(|path| path.is_file())
    }

    /// Returns the binary, after downloading it if it is not cached. The `.npmrc` of the `project` directory applies.
    pub(crate) async fn binary(&self, project: &Path, quiet: bool) -> Result<PathBuf> {
        if let Some(path) = self.cached() {
            return Ok(path);
        }
        let scratch = self.scratch()?;
        let progress = Progress::new(quiet);
        progress.update(&format!("downloading workerd {} with npm", self.version));
        let tarball = self.download(project, &scratch.0).await?;
        let retry = "run `npm cache clean --force`, check `npm config get registry`, and retry";
        verify(&tarball, &self.integrity, &self.spec()).map_err(|error| error.hint(retry))?;
        self.store(&tarball)
    }

    /// Unpacks the binary of this release's verified tarball into the cache.
    pub(crate) fn store(&self, tarball: &Path) -> Result<PathBuf> {
        let (scratch, path) = (self.scratch()?, self.cache_path()?);
        let temporary = scratch.0.join(BINARY_NAME);
        let mut file = File::options().write(true).create_new(true).mode(0o755).open(&temporary)?;
        copy_entry(tarball, "package/bin/workerd", &mut file)?;
        file.sync_all().and_then(|()| fs::rename(&temporary, &path)).map_err(failed("write", &path))?;
        Ok(path)
    }

    /// Copies a binary into the cache, unless it is there.
    pub(crate) fn store_binary(&self, binary: &Path) -> Result<()> {
        let size = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.len());
        if self.cached().is_some_and(|cached| size(&cached) == size(binary)) {
            return Ok(());
        }
        let (scratch, path) = (self.scratch()?, self.cache_path()?);
        let temporary = scratch.0.join(BINARY_NAME);
        let copied = fs::copy(binary, &temporary).and_then(|_| File::open(&temporary)?.sync_all());
        copied.and_then(|()| fs::rename(&temporary, &path)).map_err(failed("write", &path))
    }

    /// Creates a directory beside the cached binaries, and removes those that interrupted downloads left.
    fn scratch(&self) -> Result<Scratch> {
        let mut cache = self.cache_path()?;
        cache.pop();
        for entry in fs::read_dir(&cache).into_iter().flatten().flatten() {
            let age = entry.metadata().ok().and_then(|meta| meta.modified().ok()?.elapsed().ok());
            if entry.file_name().to_string_lossy().starts_with(SCRATCH_PREFIX) && age > Some(2 * DOWNLOAD_TIMEOUT) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        Scratch::within(&cache).map_err(|error| error.hint("set XDG_CACHE_HOME to a writable directory"))
    }

    fn npm_pack(&self, project: &Path, directory: &Path) -> tokio::process::Command {
        let mut npm = tokio::process::Command::new("npm");
        // Without --force, npm refuses to run in a project whose `devEngines` names another package manager.
        npm.args(["pack", "--ignore-scripts", "--force", "--no-update-notifier", "--loglevel=error", "--color=false"]);
        // By default, npm retries for over a minute on a host without internet access.
        npm.args(["--fetch-retry-mintimeout=500", "--fetch-retry-maxtimeout=2000", "--pack-destination"]);
        npm.arg(directory).arg(self.spec()).current_dir(project).stdin(Stdio::null()).kill_on_drop(true);
        npm
    }

    async fn download(&self, project: &Path, directory: &Path) -> Result<PathBuf> {
        let fail = |exit, reason: &str| {
            CliError::new(exit, format!("failed to download {}: {reason}", self.spec())).hint(OFFLINE_HINT)
        };
        let mut npm = self.npm_pack(project, &std::path::absolute(directory)?);
        let output = match tokio::time::timeout(DOWNLOAD_TIMEOUT, npm.output()).await {
            Err(_) => return Err(fail(Exit::Timeout, "npm did not finish within 15 min")),
            // An unreadable directory in PATH turns "not found" into "permission denied".
            Ok(Err(error)) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
                let hint = "install npm, or install workerd from a file: smartnode app engine install --file FILE";
                return Err(fail(Exit::NotFound, "npm not found in PATH").hint(hint));
            }
            Ok(output) => output?,
        };
        if !output.status.success() {
            let reason = npm_error(&String::from_utf8_lossy(&output.stderr));
            return Err(fail(Exit::Failed, &reason.unwrap_or_else(|| format!("npm failed ({})", output.status))));
        }
        let mut files = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
        files
            .find(|path| path.extension().is_some_and(|it| it == "tgz"))
            .ok_or_else(|| fail(Exit::Failed, "npm wrote no file"))
    }
}

/// The first line of npm's error output that is a sentence. Earlier lines hold codes.
fn npm_error(stderr: &str) -> Option<String> {
    let lines = stderr.lines().map(|line| line.trim_start_matches("npm error").trim_start_matches("npm ERR!").trim());
    lines.into_iter().find(|line| line.split(' ').count() > 2).map(|line| format!("npm: {line}"))
}

/// A file's digest, as npm writes it.
pub(crate) fn integrity_of(path: &Path) -> Result<String> {
    let mut file = File::open(path).map_err(failed("read", path))?.take(FILE_BYTES_MAX + 1);
    let (mut context, mut buffer) = (ring::digest::Context::new(&ring::digest::SHA512), vec![0; 1 << 16]);
    loop {
        match file.read(&mut buffer).map_err(failed("read", path))? {
            0 if file.limit() == 0 => {
                return Err(CliError::new(Exit::Failed, format!("{} exceeds the limit of 512 MiB", path.display())));
            }
            0 => return Ok(format!("sha512-{}", STANDARD.encode(context.finish()))),
            length => context.update(&buffer[..length]),
        }
    }
}

/// Checks a file's digest. `label` names the file in the error.
pub(crate) fn verify(path: &Path, expected: &str, label: &str) -> Result<()> {
    let found = integrity_of(path)?;
    if found == expected {
        return Ok(());
    }
    let message = format!("{label} is incomplete or was modified: expected digest {expected}, found {found}");
    Err(CliError::new(Exit::Failed, message))
}

/// Copies one file out of an npm tarball.
pub(crate) fn copy_entry(tarball: &Path, name: &str, to: &mut dyn Write) -> Result<()> {
    let mut copy = || -> io::Result<()> {
        let mut archive = tar::Archive::new(GzDecoder::new(BufReader::new(File::open(tarball)?)));
        for entry in archive.entries()? {
            let mut entry = entry?;
            if *entry.path_bytes() == *name.as_bytes() && entry.size() <= FILE_BYTES_MAX {
                let is_complete = io::copy(&mut entry, to)? == entry.size();
                return if is_complete { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
            }
        }
        Err(io::Error::other(format!("the archive has no {name}")))
    };
    copy().map_err(failed("unpack", tarball))
}

/// The binary that [`BINARY_VARIABLE`] names, if it is set.
pub(crate) fn configured_binary() -> Result<Option<PathBuf>> {
    let Some(path) = std::env::var_os(BINARY_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from) else {
        return Ok(None);
    };
    let found = path.canonicalize().map_err(failed("find", &path));
    found.map(Some).map_err(|error| error.hint(format!("correct or unset {BINARY_VARIABLE}")))
}

/// This host's name in [`PACKAGES`]. It equals a node's architecture only if both can run the same binary.
pub(crate) fn local_platform() -> String {
    use std::env::consts::{ARCH, OS};
    if OS == "linux" { ARCH.to_owned() } else { format!("{OS}-{ARCH}") }
}

/// The pinned workerd for this host, downloaded on first use.
pub(crate) async fn local_binary(project: &Path, quiet: bool) -> Result<PathBuf> {
    match configured_binary()? {
        Some(path) => Ok(path),
        None => Release::pinned(&local_platform())?.binary(project, quiet).await.map_err(|error| {
            let is_download = error.hint.as_ref().is_some_and(|hint| hint.contains("--file"));
            if is_download {
                error.hint(format!("set {BINARY_VARIABLE} to the path of a workerd binary"))
            } else {
                error
            }
        }),
    }
}

#[cfg(test)]
mod tests {
    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn truncated_tarball_fails_verification_and_unpacking() {
        let folder = tempfile::tempdir().unwrap();
        let (path, content) = (folder.path().join("a.tgz"), vec![7; 100_000]);
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::none()));
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, "package/bin/workerd", &content[..]).unwrap();
        let tarball = builder.into_inner().unwrap().finish().unwrap();

        fs::write(&path, &tarball).unwrap();
        let (integrity, mut copied) = (integrity_of(&path).unwrap(), Vec::new());
        copy_entry(&path, "package/bin/workerd", &mut copied).unwrap();
        assert!(copied == content && verify(&path, &integrity, "a").is_ok());
        assert!(copy_entry(&path, "other", &mut io::sink()).unwrap_err().cause.ends_with("has no other"));

        fs::write(&path, &tarball[..50_000]).unwrap();
        assert!(verify(&path, &integrity, "a").unwrap_err().cause.starts_with("a is incomplete or was modified"));
        assert!(copy_entry(&path, "package/bin/workerd", &mut io::sink()).is_err());
    }

    #[test]
    fn npm_error_skips_codes() {
        let stderr = "npm error code ETARGET\nnpm error notarget No matching version found for a@1.\nnpm error more";
        assert_eq!(npm_error(stderr).unwrap(), "npm: notarget No matching version found for a@1.");
        assert_eq!(npm_error(""), None);
    }

    #[test]
    fn cache_path_depends_on_the_digest() {
        let pinned = Release::pinned("aarch64").unwrap();
        let other = Release { integrity: "sha512-other".to_owned(), ..pinned.clone() };
        assert_ne!(pinned.cache_path().unwrap(), other.cache_path().unwrap());
        assert_ne!(pinned.cache_path().unwrap(), pinned.of_binary(PINNED_VERSION).cache_path().unwrap());
        assert!(Release::pinned("riscv64").is_err());
    }

    #[test]
    fn npm_runs_in_the_project_and_refreshes_its_versions() {
        let npm = Release::pinned("x86_64").unwrap().npm_pack(Path::new("/project"), Path::new("/cache"));
        let line = Vec::from_iter(npm.as_std().get_args().map(|word| word.to_string_lossy())).join(" ");
        assert_eq!(npm.as_std().get_current_dir(), Some(Path::new("/project")));
        assert!(line.contains("--pack-destination /cache") && !line.contains("offline"), "{line}");
    }
}

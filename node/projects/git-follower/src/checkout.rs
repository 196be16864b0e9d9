//! A lane's copy of the repository. It is retained between commits, so that only changes are fetched and written.
//!
//! Only the source's directory is checked out. A release thus depends on no other file, and a commit that leaves the
//! directory unchanged needs none.
#![expect(clippy::disallowed_methods, reason = "uses the files of the follower's machine, which no seam covers")]

use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use fabric::human;
use smartnode_api_types::types::{GitKind, GitSettings};
use thiserror::Error;
use tokio::time::Instant;

use super::git::{self, GitError, Remote};
use super::outcome::{Cause, Failed};

const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
const LOCAL_TIMEOUT: Duration = Duration::from_secs(120);
const SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A larger repository is discarded before the next fetch. Each fetch adds a few files.
const RETAINED_MAX: Usage = Usage { bytes: 128 << 20, files: 300 };
/// Exists while no git command is running or was interrupted. Git leaves lock files when it is killed.
const CLEAN_MARKER: &str = "clean";
const LFS_POINTER_PREFIX: &[u8] = b"version https://git-lfs.github.com/spec/";
const LFS_POINTER_BYTES: std::ops::RangeInclusive<u64> = 120..=1_024;

const COMPOSE_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const WRANGLER_FILES: [&str; 3] = ["wrangler.json", "wrangler.jsonc", "wrangler.toml"];
const APP_FILES: [&str; 9] = [
    "package.json",
    "main.js",
    "main.ts",
    "index.js",
    "index.ts",
    "src/main.js",
    "src/main.ts",
    "src/index.js",
    "src/index.ts",
];

/// The limits of one lane. With the retained repositories, both lanes fit in the follower's disk cap.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub download_bytes: u64,
    pub checkout_bytes: u64,
    pub files: u64,
}

pub(super) const LIMITS: Limits = Limits { download_bytes: 512 << 20, checkout_bytes: 512 << 20, files: 100_000 };

#[derive(Debug, Error)]
pub(super) enum CheckoutError {
    #[error(transparent)]
    Git(#[from] GitError),
    #[error("failed to write the checkout: {0}")]
    Io(#[from] io::Error),
    #[error("the commit's download exceeds the limit of {}", human::bytes(*.0))]
    LargeDownload(u64),
    #[error("the commit's files exceed the limit of {}", human::bytes(*.0))]
    LargeCheckout(u64),
    #[error("the commit exceeds the limit of {0} files and directories")]
    ManyFiles(u64),
    #[error("the commit has no directory {0:?}")]
    NoDirectory(String),
    #[error("{0:?} is a submodule, which is not supported; commit its files, or download them in the Dockerfile")]
    Submodule(String),
    #[error("{0:?} is stored in Git LFS, which is not supported; commit the file, or download it in the Dockerfile")]
    Lfs(String),
    #[error("the commit has no compose file, wrangler file or JavaScript app; add compose.yaml, or set the directory")]
    NothingToDeploy,
}

impl From<CheckoutError> for Failed {
    fn from(error: CheckoutError) -> Self {
        let cause = match &error {
            CheckoutError::Git(GitError::Failed(_) | GitError::Io(_)) | CheckoutError::Io(_) => Cause::Outage,
            CheckoutError::Git(GitError::Timeout(_)) => Cause::Unclear,
            _ => Cause::Commit,
        };
        Failed::new(cause, error.to_string())
    }
}

type Result<T> = std::result::Result<T, CheckoutError>;

#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    bytes: u64,
    files: u64,
}

/// Visits everything below a directory, without following links. Skips entries that disappear meanwhile.
fn walk(root: &Path, mut visit: impl FnMut(&Path, &Metadata)) {
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            visit(&entry.path(), &metadata);
            pending.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
}

fn usage(root: &Path) -> Usage {
    let mut usage = Usage::default();
    walk(root, |_, metadata| {
        usage.bytes += if metadata.is_dir() { 0 } else { metadata.len() };
        usage.files += 1;
    });
    usage
}

/// Runs `work`. Returns `None` as soon as `directory` exceeds the limit.
async fn within_size<T>(directory: &Path, bytes_max: u64, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut interval) = (std::pin::pin!(work), SIZE_CHECK_INTERVAL);
    loop {
        let (result, started) = (tokio::time::timeout(interval, &mut work).await, Instant::now());
        if usage(directory).bytes > bytes_max {
            return None;
        }
        match result {
            Ok(result) => return Some(result),
            // Measuring many files must leave time for writing them.
            Err(_) => interval = SIZE_CHECK_INTERVAL.max(started.elapsed() * 4),
        }
    }
}

/// Deletes a directory, if it exists, and creates it empty.
pub(super) fn recreate(directory: &Path, mode: u32) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => DirBuilder::new().mode(mode).create(directory),
    }
}

/// A fetched commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fetched {
    pub subject: String,
    /// The object ID of the source's directory.
    pub tree: String,
}

#[derive(Debug, Clone)]
pub(super) struct Checkout {
    /// Only root can enter it.
    repository: PathBuf,
    /// The client can read it, but not change it.
    pub files: PathBuf,
    limits: Limits,
}

impl Checkout {
    pub(super) fn new(directory: &Path, limits: Limits) -> Self {
        Checkout { repository: directory.join("git"), files: directory.join("checkout"), limits }
    }

    async fn git(&self, arguments: &[&str]) -> std::result::Result<String, GitError> {
        let mut command = git::command();
        command.env("GIT_DIR", &self.repository).env("GIT_WORK_TREE", &self.files).current_dir(&self.files);
        let output = git::run(command.args(arguments), LOCAL_TIMEOUT).await?;
        Ok(String::from_utf8_lossy(&output).into_owned())
    }

    /// Runs a step that changes the repository. Unless it succeeds, the next fetch starts from nothing.
    async fn change(&self, step: impl Future<Output = Result<()>>) -> Result<()> {
        fs::remove_file(self.repository.join(CLEAN_MARKER))?;
        step.await?;
        Ok(fs::write(self.repository.join(CLEAN_MARKER), "")?)
    }

    /// Returns the size of the repository.
    async fn prepare(&self, commit: &str) -> Result<u64> {
        let Usage { bytes, files } = usage(&self.repository);
        if self.repository.join(CLEAN_MARKER).exists() && bytes <= RETAINED_MAX.bytes && files <= RETAINED_MAX.files {
            return Ok(bytes);
        }
        recreate(&self.repository, 0o700)?;
        recreate(&self.files, 0o755)?;
        let format = if commit.len() == 64 { "--object-format=sha256" } else { "--object-format=sha1" };
        self.git(&["init", "--quiet", "--template=", format]).await?;
        fs::write(self.repository.join(CLEAN_MARKER), "")?;
        Ok(0)
    }

    pub(super) async fn fetch(&self, remote: &Remote, commit: &str, path: Option<&str>) -> Result<Fetched> {
        let (retained_bytes, limit) = (self.prepare(commit).await?, self.limits.download_bytes);
        self.change(async {
            let fetch = remote.fetch(&self.repository, commit, FETCH_TIMEOUT);
            let fetched = within_size(&self.repository, retained_bytes + limit, fetch).await;
            Ok(fetched.ok_or(CheckoutError::LargeDownload(limit))??)
        })
        .await?;
        let subject = self.git(&["log", "-1", "--format=%<(200,trunc)%s", commit]).await?;
        let parts = path.unwrap_or_default().split('/').filter(|part| !matches!(*part, "" | "."));
        let directory = String::from_iter(parts.map(|part| format!("{part}/")));
        let tree = match self.git(&["rev-parse", "--verify", &format!("{commit}:{directory}")]).await {
            Err(GitError::Failed(_)) => return Err(CheckoutError::NoDirectory(path.unwrap_or_default().to_owned())),
            tree => tree?,
        };
        Ok(Fetched { subject: subject.trim().to_owned(), tree: tree.trim().to_owned() })
    }

    /// Checks the output of `ls-tree`. Returns the files that could be LFS pointers.
    fn check_entries<'a>(&self, listing: &'a str) -> Result<Vec<&'a str>> {
        let (mut usage, mut candidates) = (Usage::default(), Vec::new());
        for (fields, path) in listing.split('\0').filter_map(|entry| entry.split_once('\t')) {
            let mut fields = fields.split_whitespace();
            let (mode, bytes) = (fields.next(), fields.next_back().and_then(|size| size.parse().ok()).unwrap_or(0));
            usage = Usage { bytes: usage.bytes.saturating_add(bytes), files: usage.files + 1 };
            match mode {
                Some("160000") => return Err(CheckoutError::Submodule(path.to_owned())),
                Some("100644" | "100755") if LFS_POINTER_BYTES.contains(&bytes) => candidates.push(path),
                _ => {}
            }
        }
        if usage.files > self.limits.files {
            return Err(CheckoutError::ManyFiles(self.limits.files));
        }
        if usage.bytes > self.limits.checkout_bytes {
            return Err(CheckoutError::LargeCheckout(self.limits.checkout_bytes));
        }
        Ok(candidates)
    }

    /// Makes the checkout equal to a fetched tree.
    pub(super) async fn switch_to(&self, tree: &str) -> Result<()> {
        // With `-t`, the limit on the output also stops a huge tree that has only directories.
        let listing = self.git(&["ls-tree", "-r", "-t", "-l", "-z", tree]).await?;
        let (candidates, limit) = (self.check_entries(&listing)?, self.limits.checkout_bytes);
        self.change(async {
            // Attributes such as `ident` can make files larger than their objects.
            let written = within_size(&self.files, limit, self.git(&["read-tree", "--reset", "-u", tree])).await;
            Ok(written.ok_or(CheckoutError::LargeCheckout(limit))?.map(drop)?)
        })
        .await?;
        let is_pointer = |path: &&str| {
            let path = self.files.join(path);
            path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
                && fs::read(path).is_ok_and(|content| content.starts_with(LFS_POINTER_PREFIX))
        };
        candidates.into_iter().find(is_pointer).map_or(Ok(()), |path| Err(CheckoutError::Lfs(path.to_owned())))
    }

    pub(super) fn detect_kind(&self, settings: &GitSettings) -> Result<GitKind> {
        let has = |names: &[&str]| names.iter().any(|name| self.files.join(name).symlink_metadata().is_ok());
        let is_script =
            |file: &String| [".js", ".mjs", ".jsx", ".ts", ".mts", ".tsx"].iter().any(|it| file.ends_with(it));
        match settings.files.first() {
            Some(file) => Ok(if is_script(file) { GitKind::App } else { GitKind::Project }),
            None if has(&COMPOSE_FILES) => Ok(GitKind::Project),
            // A server for Node.js also has package.json.
            None if has(&WRANGLER_FILES) || (has(&APP_FILES) && !has(&["Dockerfile"])) => Ok(GitKind::App),
            None => Err(CheckoutError::NothingToDeploy),
        }
    }

    /// `app deploy` runs the tools that it finds in `node_modules`, and they would have the follower's API access. So
    /// no file may be executable, and no link there may lead to a program of the image.
    pub(super) fn disable_programs(&self) -> Result<()> {
        let mut result = Ok(());
        walk(&self.files, |path, metadata| {
            let disabled = if metadata.is_symlink() && path.iter().any(|part| part == "node_modules") {
                fs::remove_file(path)
            } else if metadata.is_file() && metadata.permissions().mode() & 0o111 != 0 {
                fs::set_permissions(path, Permissions::from_mode(0o644))
            } else {
                Ok(())
            };
            if disabled.is_err() {
                result = disabled;
            }
        });
        Ok(result?)
    }
}

//! Collects a project's static assets.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use smartnode_js_engine::worker::{Assets, is_secret_path};

use crate::blobs::BlobWriter;
use crate::error::{Error, Result, read_error};
use crate::files::{self, ENTRIES_MAX};
use crate::glob::IgnoreList;

const FILES_MAX: usize = 20_000;
const FILE_BYTES_MAX: u64 = 25 << 20;
/// The limit of `.assetsignore`, `_headers` and `_redirects`.
const RULES_BYTES_MAX: u64 = 1 << 20;

/// Server code and rules. A `!pattern` in `.assetsignore` publishes neither them nor files of secrets.
const PRIVATE: &str = "/_worker.js\n/_routes.json\n/.assetsignore\n/_headers\n/_redirects\n";
/// Ignored by default if the assets directory contains the project.
const PROJECT_DEFAULTS: &str = "node_modules\n";
/// Ignored by default in the output of a Pages project. `functions` is server code.
const PAGES_DEFAULTS: &str = "node_modules\n/functions\n";
const IGNORE_FILE: &str = ".assetsignore";

struct Filter {
    root: PathBuf,
    /// The output directory and the wrangler file, which can have any name.
    private_paths: Vec<PathBuf>,
    /// Skips the files that only their owner can read, as exports of an app's data are.
    skips_unreadable: bool,
    private: IgnoreList,
    ignored: IgnoreList,
}

impl Filter {
    fn excludes(&self, path: &Path) -> bool {
        let (name, is_directory) = (files::relative(&self.root, path), path.is_dir());
        self.private_paths.iter().any(|private| private == path)
            || is_secret_path(&name)
            || self.private.ignores(&name, is_directory)
            || self.ignored.ignores(&name, is_directory)
    }

    /// Whether a real path is in the assets directory, and neither it nor one of its parents is excluded.
    fn includes(&self, path: &Path) -> bool {
        path.starts_with(&self.root) && !path.ancestors().take_while(|it| *it != self.root).any(|it| self.excludes(it))
    }

    /// The real path of an entry, or the reason why it is not published.
    fn resolve(&self, path: &Path) -> std::result::Result<PathBuf, &'static str> {
        let target = path.canonicalize().map_err(|_| "broken symbolic link")?;
        if path.file_name().and_then(|name| name.to_str()).is_none() {
            Err("the name is not UTF-8")
        } else if !target.starts_with(&self.root) {
            Err("symbolic link to a path outside the assets directory")
        } else if target != path && self.excludes(&target) {
            Err("symbolic link to an ignored path")
        } else if path
            .ancestors()
            .skip(1)
            .any(|parent| target != path && parent.canonicalize().is_ok_and(|real| real == target))
        {
            Err("symbolic link to a parent directory")
        } else if self.skips_unreadable && target.metadata().is_ok_and(|it| it.is_file() && is_owner_only(&it)) {
            Err("only its owner can read it")
        } else {
            Ok(target)
        }
    }
}

fn is_owner_only(metadata: &Metadata) -> bool {
    metadata.mode() & 0o044 == 0
}

fn read_rules(directory: &Path, name: &str) -> Result<String> {
    files::find(directory, name).map_or(Ok(String::new()), |path| files::read_lines(&path, RULES_BYTES_MAX))
}

/// Lists the files to publish. Checks the limits on count and size before any file is read.
fn list(filter: &Filter, notes: &mut Vec<String>) -> Result<Vec<PathBuf>> {
    let (mut pending, mut found, mut skipped, mut visited) = (vec![filter.root.clone()], Vec::new(), Vec::new(), 0);
    while let Some(directory) = pending.pop() {
        for path in files::entries(&directory)?.into_iter().filter(|path| !filter.excludes(path)) {
            visited += 1;
            if found.len() > FILES_MAX || visited > ENTRIES_MAX {
                return Err(Error::TooMany { what: "static assets", max: FILES_MAX });
            }
            if let Err(reason) = filter.resolve(&path) {
                skipped.push(format!("skipped the asset {}: {reason}", files::relative(&filter.root, &path)));
                continue;
            }
            let metadata = path.metadata().map_err(read_error(&path))?;
            if metadata.is_dir() {
                pending.push(path);
            } else if metadata.len() > FILE_BYTES_MAX {
                return Err(Error::TooLarge {
                    what: format!("the asset {}", path.display()),
                    bytes_max: FILE_BYTES_MAX,
                });
            } else if metadata.is_file() {
                found.push(path);
            }
        }
    }
    if found.len() > FILES_MAX {
        return Err(Error::TooMany { what: "static assets", max: FILES_MAX });
    }
    if skipped.len() > 5 {
        let more = skipped.split_off(4).len();
        skipped.push(format!("skipped {more} more assets"));
    }
    notes.append(&mut skipped);
    Ok(found)
}

/// The paths that decide which assets are published.
pub(crate) struct Layout<'a> {
    pub(crate) assets: &'a Path,
    pub(crate) project: &'a Path,
    pub(crate) out: &'a Path,
    pub(crate) wrangler_file: &'a Path,
    pub(crate) secrets_file: Option<&'a Path>,
    pub(crate) is_pages: bool,
}

impl Layout<'_> {
    /// Whether the assets directory contains the project, and has no ignore file.
    pub(crate) fn publishes_project(&self) -> Result<bool> {
        let root = self.assets.canonicalize().map_err(read_error(self.assets))?;
        Ok(self.project.starts_with(&root) && files::find(&root, IGNORE_FILE).is_none())
    }
}

/// Adds the files and rules of a directory to `assets`.
pub(crate) fn collect(
    layout: &Layout<'_>,
    assets: &mut Assets,
    blobs: &mut BlobWriter,
    notes: &mut Vec<String>,
) -> Result<()> {
    let root = layout.assets.canonicalize().map_err(read_error(layout.assets))?;
    let defaults = match layout.is_pages {
        true => PAGES_DEFAULTS,
        false if layout.project.starts_with(&root) => PROJECT_DEFAULTS,
        false => "",
    };
    if files::find(layout.project, IGNORE_FILE).is_some() && files::find(&root, IGNORE_FILE).is_none() {
        return Err(Error::MisplacedIgnoreFile(files::relative(layout.project, &root)));
    }
    let out = layout.out.canonicalize().map_err(read_error(layout.out))?;
    // With a umask of 077, every file is private, and the mode means nothing.
    let has_open_umask = layout.wrangler_file.metadata().is_ok_and(|metadata| !is_owner_only(&metadata));
    let filter = Filter {
        private_paths: layout.wrangler_file.canonicalize().into_iter().chain([out]).collect(),
        skips_unreadable: layout.project.starts_with(&root) && has_open_umask,
        private: IgnoreList::parse(PRIVATE),
        ignored: IgnoreList::parse(&format!("{defaults}{}", read_rules(&root, IGNORE_FILE)?)),
        root,
    };
    // Skipping the file would not be enough: the next deployment may not name it.
    if let Some(path) = layout.secrets_file.and_then(|path| path.canonicalize().ok())
        && filter.includes(&path)
    {
        return Err(Error::PublicSecretsFile(files::relative(layout.project, &path)));
    }
    for path in list(&filter, notes)? {
        let asset = blobs.add(&files::read(&path, FILE_BYTES_MAX)?)?;
        assets.files.insert(format!("/{}", files::relative(&filter.root, &path)), asset);
    }
    assets.headers = read_rules(&filter.root, "_headers")?;
    assets.redirects = read_rules(&filter.root, "_redirects")?;
    Ok(())
}

//! Lists the files of a build context, and packs them into a tar archive.
#![expect(clippy::disallowed_methods, reason = "reads the user's files, which no seam covers")]

use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use smartnode_api_types::types::DOCKERFILE_BYTES_MAX;
use smartnode_settings::error::{CliError, Exit, Result};
use tar::{EntryType, Header};

use super::ignore::IgnoreRules;
use crate::session::Session;
use crate::upload::upload;

/// Limit for the archive. Even in the smallest chunks, it fits in a request.
const ARCHIVE_BYTES_MAX: u64 = 4 << 30;
/// The most that a header and padding add to a file with a short name.
const ENTRY_BYTES: u64 = 1 << 10;
/// In order of precedence.
const IGNORE_FILES: [&str; 2] = [".containerignore", ".dockerignore"];

/// The files of a directory that its ignore file does not exclude.
pub(super) struct Context {
    root: PathBuf,
    /// Relative paths in a fixed order, so that unchanged files give the same chunks.
    entries: Vec<(PathBuf, Metadata)>,
    bytes: u64,
}

fn read_error(path: &Path, error: &io::Error) -> CliError {
    CliError::new(Exit::Failed, format!("failed to read {}: {error}", path.display()))
}

/// Reads a Dockerfile or an ignore file.
pub(super) fn read_text(path: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(DOCKERFILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| read_error(path, &error))?;
    if bytes.len() > DOCKERFILE_BYTES_MAX {
        return Err(CliError::new(Exit::Usage, format!("{} exceeds the limit of 128 KiB", path.display())));
    }
    smartnode_text::decode(&bytes).map_err(|error| read_error(path, &io::Error::from(error)))
}

impl Context {
    /// The ignore file of `dockerfile`, such as `Dockerfile.dockerignore`, replaces that of the directory.
    pub(super) fn scan(root: &Path, dockerfile: Option<&Path>) -> Result<Self> {
        let own = dockerfile.map(|path| PathBuf::from(format!("{}.dockerignore", path.display())));
        let shared = IGNORE_FILES.into_iter().map(|name| root.join(name)).find(|path| path.is_file());
        let rules = match (own.filter(|path| path.is_file()), shared) {
            // The builder would also apply the directory's file.
            (Some(own), _) => format!("{}\n{}", read_text(&own)?, IGNORE_FILES.join("\n")),
            (None, Some(shared)) => read_text(&shared)?,
            (None, None) => String::new(),
        };
        let mut context = Context { root: root.to_owned(), entries: Vec::new(), bytes: 0 };
        context.add_children(Path::new(""), &IgnoreRules::parse(&rules))?;
        Ok(context)
    }

    fn add_children(&mut self, directory: &Path, rules: &IgnoreRules) -> Result<()> {
        let absolute = self.root.join(directory);
        let names = fs::read_dir(&absolute).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
        let mut names: Vec<_> = names.map_err(|error| read_error(&absolute, &error))?;
        names.sort();
        for path in names.into_iter().map(|name| directory.join(name)) {
            let is_ignored = rules.is_ignored(&path.to_string_lossy());
            if is_ignored && !rules.may_include_within(&path.to_string_lossy()) {
                continue;
            }
            let metadata = self.root.join(&path).symlink_metadata().map_err(|error| read_error(&path, &error))?;
            let (kind, count) = (metadata.file_type(), self.entries.len());
            if !kind.is_dir() && (is_ignored || !(kind.is_file() || kind.is_symlink())) {
                continue;
            }
            self.bytes += ENTRY_BYTES + if kind.is_file() { metadata.len() } else { 0 };
            if self.bytes > ARCHIVE_BYTES_MAX {
                let message = format!("build context {} exceeds the limit of 4 GiB", self.root.display());
                return Err(CliError::new(Exit::Usage, message).hint("exclude files in .dockerignore"));
            }
            self.entries.push((path.clone(), metadata));
            if kind.is_dir() {
                self.add_children(&path, rules)?;
                if is_ignored && self.entries.len() == count + 1 {
                    self.entries.pop();
                }
            }
        }
        Ok(())
    }

    /// The relative path of a regular file, if the context includes it.
    pub(super) fn find(&self, file: &Path) -> Option<String> {
        let wanted = file.strip_prefix(&self.root).ok()?;
        let (path, _) = self.entries.iter().find(|(path, metadata)| path == wanted && metadata.is_file())?;
        path.to_str().map(str::to_owned)
    }

    fn pack(&self, to: impl Write) -> Result<()> {
        let mut archive = tar::Builder::new(to);
        for (path, metadata) in &self.entries {
            let absolute = self.root.join(path);
            append(&mut archive, &absolute, path, metadata).map_err(|error| read_error(&absolute, &error))?;
        }
        Ok(archive.into_inner()?.flush()?)
    }

    /// Returns the digests of the archive's chunks.
    pub(super) async fn upload(self, session: &Session) -> Result<Vec<String>> {
        let (archive, writer) = io::pipe()?;
        let packed = tokio::task::spawn_blocking(move || self.pack(BufWriter::new(writer)));
        let chunks = upload(session, "build context", archive).await?;
        packed.await.map_err(io::Error::from)??;
        Ok(chunks)
    }
}

/// Adds an entry that belongs to root, as `COPY` would make it.
fn append(archive: &mut tar::Builder<impl Write>, absolute: &Path, path: &Path, metadata: &Metadata) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_mode(metadata.mode() & 0o7777);
    header.set_mtime(u64::try_from(metadata.mtime()).unwrap_or(0));
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    if metadata.is_dir() {
        header.set_entry_type(EntryType::Directory);
        return archive.append_data(&mut header, path, io::empty());
    }
    if metadata.is_symlink() {
        header.set_entry_type(EntryType::Symlink);
        return archive.append_link(&mut header, path, fs::read_link(absolute)?);
    }
    let file = File::open(absolute)?;
    let size = file.metadata()?.len();
    let mut content = file.take(size);
    header.set_size(size);
    archive.append_data(&mut header, path, &mut content)?;
    if content.limit() == 0 { Ok(()) } else { Err(io::Error::other("the file shrank while it was read")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed_names(root: &Path, dockerfile: &str) -> Vec<String> {
        let mut bytes = Vec::new();
        Context::scan(root, Some(&root.join(dockerfile))).unwrap().pack(&mut bytes).unwrap();
        let mut archive = tar::Archive::new(&bytes[..]);
        archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect()
    }

    #[test]
    fn ignored_files_are_not_packed_and_links_are_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        for (path, text) in [
            (".dockerignore", ".env\n*file*\ndata\nlogs\n!**/keep"),
            (".env", "secret"),
            ("Otherfile.dockerignore", "*\n!.*"),
            ("data/a", ""),
            ("data/keep", ""),
            ("logs/a", ""),
        ] {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), text).unwrap();
        }
        std::os::unix::fs::symlink("logs", root.join("link")).unwrap();
        assert_eq!(packed_names(root, "Dockerfile"), [".dockerignore", "data", "data/keep", "link"]);
        assert_eq!(packed_names(root, "Otherfile"), [".env"]);
    }

    #[test]
    fn an_oversized_context_is_refused_before_it_is_read() {
        let directory = tempfile::tempdir().unwrap();
        File::create(directory.path().join("sparse")).unwrap().set_len(ARCHIVE_BYTES_MAX).unwrap();
        assert!(Context::scan(directory.path(), None).is_err_and(|error| error.cause.contains("4 GiB")));
    }
}

//! `catalog init`: writes the files of an entry into a directory, either all of them or none.
#![expect(clippy::disallowed_methods, reason = "writes files of the user, which no seam covers")]

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use clap::Args;
use fabric::KernelEntropy;
use serde_json::json;
use smartnode_api_types::types::CatalogRepository;
use smartnode_catalog::{Entry, EntryFile, SECRETS_DIR};
use smartnode_settings::error::{CliError, Exit, Result};

use super::{FromArgs, git, sources};
use crate::files::file_error;
use crate::flags::Global;
use crate::output;

/// A new `compose.yaml` would hide these files, or be merged with them.
const OTHER_COMPOSE_FILES: &str = "compose.yml docker-compose.yaml docker-compose.yml compose.override.yaml \
    compose.override.yml docker-compose.override.yaml docker-compose.override.yml";

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Name of the entry, as shown by `catalog list`
    entry: String,
    /// Directory for the files, whose name becomes the project's [default: the entry's name]
    directory: Option<PathBuf>,
    #[command(flatten)]
    from: FromArgs,
}

fn not_found(name: &str, known: impl Iterator<Item = String>) -> CliError {
    let known: Vec<String> = known.take(20).collect();
    CliError::new(Exit::NotFound, format!("catalog entry {name:?} not found"))
        .hint(format!("the entries include: {}", known.join(", ")))
}

async fn find_source(global: &Global, name: &str) -> Result<CatalogRepository> {
    let sources = sources::load(global).await?.ok_or_else(|| {
        CliError::new(Exit::Unreachable, format!("the source {name:?} needs a cluster, but none is selected"))
            .hint("log in with `smartnode context login URL`, or pass the repository with --from URL")
    })?;
    let found = sources.into_iter().find(|(source, _)| source == name).map(|(_, repository)| repository);
    found.ok_or_else(|| {
        CliError::new(Exit::NotFound, format!("catalog source {name:?} not found"))
            .hint("smartnode catalog source list")
    })
}

async fn fetch_entry(global: &Global, repository: &CatalogRepository, name: &str) -> Result<Entry> {
    let mut entries = git::fetch(global, repository).await?;
    let Some(entry) = entries.remove(name) else { return Err(not_found(name, entries.into_keys())) };
    entry.map_err(|error| CliError::new(Exit::Failed, format!("invalid catalog entry {name:?}: {error}")))
}

fn builtin_entry(name: &str) -> Result<Entry> {
    let entries = smartnode_catalog::builtin();
    let found = entries.iter().find(|entry| entry.name == name).cloned();
    found.ok_or_else(|| not_found(name, entries.into_iter().map(|entry| entry.name)))
}

/// Fails if one of the top-level names exists. No file is therefore written through an existing symbolic link.
fn check_unused(directory: &Path, files: &[EntryFile]) -> Result<()> {
    let names = files.iter().filter_map(|file| file.path.split('/').next());
    for path in names.chain(OTHER_COMPOSE_FILES.split(' ')).map(|name| directory.join(name)) {
        match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file_error("create", &path, &error)),
            Ok(_) => {
                let message = format!("{} already exists; nothing was written", path.display());
                return Err(CliError::new(Exit::Conflict, message).hint("name another directory after the entry"));
            }
        }
    }
    Ok(())
}

/// The files and directories that this command has created. Dropping it removes them.
#[derive(Default)]
struct Created(Vec<PathBuf>);

impl Drop for Created {
    fn drop(&mut self) {
        for path in self.0.iter().rev() {
            let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
        }
    }
}

impl Created {
    /// Creates the project's directory and its missing parents, with the user's umask.
    fn add_root(&mut self, directory: &Path) -> io::Result<()> {
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
        self.0.extend(directory.ancestors().take_while(is_missing).map(Path::to_owned));
        self.0.reverse();
        fs::create_dir_all(directory)
    }

    // Below the root, modes ignore the umask: `up` preserves them, and services read the files as other users.
    fn add_directory(&mut self, path: &Path, mode: u32) -> io::Result<()> {
        DirBuilder::new().mode(mode).create(path)?;
        self.0.push(path.to_owned());
        fs::set_permissions(path, Permissions::from_mode(mode))
    }

    fn add_file(&mut self, path: &Path, file: &EntryFile) -> io::Result<()> {
        let public_mode = if file.is_executable { 0o755 } else { 0o644 };
        let mode = if file.is_private { 0o600 } else { public_mode };
        let mut opened = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        self.0.push(path.to_owned());
        opened.set_permissions(Permissions::from_mode(mode))?;
        opened.write_all(&file.bytes)?;
        opened.sync_all()
    }
}

fn write_files(root: &Path, files: &[EntryFile]) -> Result<()> {
    let mut created = Created::default();
    created.add_root(root).map_err(|error| file_error("create", root, &error))?;
    let parents = files.iter().flat_map(|file| file.path.match_indices('/').map(|(end, _)| &file.path[..end]));
    for parent in parents.collect::<BTreeSet<&str>>() {
        let (path, mode) = (root.join(parent), if parent == SECRETS_DIR { 0o700 } else { 0o755 });
        created.add_directory(&path, mode).map_err(|error| file_error("create", &path, &error))?;
    }
    for file in files {
        let path = root.join(&file.path);
        created.add_file(&path, file).map_err(|error| file_error("write", &path, &error))?;
    }
    created.0.clear();
    Ok(())
}

fn report(global: &Global, entry: &Entry, directory: &Path, files: &[EntryFile], is_builtin: bool) -> Result<()> {
    let path = |file: &EntryFile| directory.join(&file.path).display().to_string();
    let paths: Vec<String> = files.iter().map(path).collect();
    let passwords: Vec<String> = files.iter().filter(|file| file.is_private).map(path).collect();
    let name = directory.display().to_string();
    let result = json!({ "directory": name, "files": paths, "password_files": passwords, "notes": entry.notes });
    output::print_object(global.output, &result, &name, || output::join_lines(&paths))?;
    if global.quiet {
        return Ok(());
    }
    if global.dry_run {
        output::print_diagnostic("dry run: nothing was written");
        return Ok(());
    }
    if !entry.notes.is_empty() {
        output::print_diagnostic(&entry.notes);
    }
    for path in passwords {
        output::print_diagnostic(&format!("generated a password in {path}"));
    }
    let review = if is_builtin { "" } else { "review the files, then " };
    output::print_diagnostic(&format!("to deploy, {review}run in {name}: smartnode up --wait"));
    Ok(())
}

pub(super) async fn run(global: &Global, args: InitArgs) -> Result<()> {
    let (repository, name) = match (args.from.repository(), args.entry.split_once('/')) {
        (None, Some((source, name))) => (Some(find_source(global, source).await?), name),
        (repository, _) => (repository, args.entry.as_str()),
    };
    let entry = match &repository {
        Some(repository) => fetch_entry(global, repository, name).await?,
        None => builtin_entry(name)?,
    };
    let directory = args.directory.unwrap_or_else(|| PathBuf::from(&entry.name));
    let files = entry.instantiate(&KernelEntropy);
    check_unused(&directory, &files)?;
    if !global.dry_run {
        write_files(&directory, &files)?;
    }
    report(global, &entry, &directory, &files, repository.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_removes_only_what_was_created() {
        let parent = tempfile::tempdir().unwrap();
        fs::write(parent.path().join("kept"), "").unwrap();
        let files = ["compose.yaml", "a/b/c", "a/b"].map(|path| EntryFile::new(path, b"x"));
        for root in [parent.path().to_owned(), parent.path().join("new/project")] {
            assert!(write_files(&root, &files).unwrap_err().cause.contains("a/b"));
            let left: Vec<_> = fs::read_dir(parent.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            assert_eq!(left, ["kept"]);
        }
    }
}

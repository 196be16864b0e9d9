//! Deletes the files of a node that has left: always its ledger, and with `--purge` all that it wrote into its data
//! directory. Other files in it stay.
#![expect(clippy::disallowed_methods, reason = "removes files after the node has stopped")]

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use fabric::remove_tree;
use raft_store::ledger;
use smartnode_settings::config::LOCK_FILE;

use crate::data_directory::{DIRECTORIES, Directory, is_ledger_file, is_node_file};

/// Overwrites and deletes the ledger's files, which hold the CA key and the secrets.
pub(crate) fn erase_ledger(data_dir: &Path) -> io::Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| is_ledger_file(name));
    for name in removal_order(names) {
        let path = data_dir.join(name);
        // A copy-on-write file system needs free space for this.
        if let Err(error) = overwrite_with_zeros(&path) {
            tracing::warn!(path = %path.display(), %error, "failed to overwrite a ledger file before deleting it");
        }
        fs::remove_file(path)?;
    }
    File::open(data_dir)?.sync_all()
}

fn overwrite_with_zeros(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    let length = file.metadata()?.len();
    io::copy(&mut io::repeat(0).take(length), &mut file)?;
    file.sync_all()
}

/// Removes the audit files, retained logs and uploads, which a worker must not have.
pub(crate) fn erase_voter_directories(data_dir: &Path) -> io::Result<()> {
    let voter_only = [smartnode_telemetry::AUDIT_DIRECTORY, smartnode_log_store::DIRECTORY, "uploads"];
    for Directory { name, is_own, .. } in DIRECTORIES.iter().filter(|directory| voter_only.contains(&directory.name)) {
        let path = data_dir.join(name);
        // The JSON files record how far this node has shipped its own machines' logs.
        for child in entry_names(&path).into_iter().filter(|child| is_own(child) && !child.ends_with(".json")) {
            remove(&path.join(child))?;
        }
    }
    Ok(())
}

/// Removes the node's files, and the data directory itself if it is then empty. Returns the names of the remaining
/// entries.
pub(crate) fn purge(data_dir: &Path) -> Vec<String> {
    let log_error = |path: &Path, result: io::Result<()>| match result {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "failed to remove node data");
        }
        _ => {}
    };
    for name in removal_order(entry_names(data_dir)) {
        let path = data_dir.join(&name);
        match DIRECTORIES.iter().find(|directory| directory.name == name) {
            Some(Directory { is_own, .. }) => {
                for child in entry_names(&path).into_iter().filter(|child| is_own(child)) {
                    log_error(&path.join(&child), remove(&path.join(child)));
                }
                // Fails, as intended, if the directory still contains unrelated files.
                let _ = fs::remove_dir(&path);
            }
            None if is_node_file(&name) => log_error(&path, fs::remove_file(&path)),
            None => {}
        }
    }
    // Remove the lock last, since commands that wait for this daemon to exit check it.
    log_error(data_dir, fs::remove_file(data_dir.join(LOCK_FILE)));
    let left = entry_names(data_dir);
    if left.is_empty() {
        let _ = fs::remove_dir(data_dir);
    } else {
        tracing::warn!(directory = %data_dir.display(), left = left.join(", "), "kept unrecognized files in the data directory");
    }
    left
}

/// Sorts the ledger's database before its companion files. After an interrupted purge, the next start then finds no
/// ledger, rather than one without its journal or id file.
fn removal_order(mut names: Vec<String>) -> Vec<String> {
    names.sort_by_key(|name| ledger::FILES.iter().position(|file| file == name).unwrap_or(ledger::FILES.len()));
    names
}

fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() { remove_tree(path) } else { fs::remove_file(path) }
}

fn entry_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use fabric::{Digest, MachineId};

    use super::*;

    fn write(root: &Path, path: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "x").unwrap();
    }

    #[test]
    fn purge_removes_only_the_nodes_files() {
        let temporary = tempfile::tempdir().unwrap();
        let data = temporary.path().join("data");
        let (machine, digest) = (MachineId([7; 16]).to_string(), Digest([1; 32]).to_string());
        let own = [
            "node.key".to_owned(),
            "ledger.redb".into(),
            "ledger.redb.new".into(),
            "ledger.journal".into(),
            "ledger.journal.new".into(),
            "ledger-id".into(),
            "moves-done".into(),
            "reserve".into(),
            "kv.redb".into(),
            "cluster.tmp".into(),
            "lock".into(),
            format!("images/chunks/01/{digest}"),
            format!("machines/{machine}/upper/f"),
            format!("machines/.gone-{machine}-17/f"),
            format!("quarantine/{machine}-3-17.1/f"),
            format!("staging/{machine}/f"),
            format!("volumes/{machine}/image"),
            format!("volumes/{machine}-{machine}/image"),
        ];
        own.iter().for_each(|path| write(&data, path));
        for path in ["thesis.txt", "images/holiday.jpg", "machines/notes", "src/main.rs"] {
            write(&data, path);
        }
        assert_eq!(purge(&data), ["images", "machines", "src", "thesis.txt"]);
        assert_eq!(entry_names(&data.join("images")), ["holiday.jpg"]);
        assert_eq!(entry_names(&data.join("machines")), ["notes"]);
        for path in own {
            assert!(!data.join(&path).exists(), "{path}");
        }
    }

    #[test]
    fn erasure_overwrites_the_ledger_and_keeps_other_data() {
        let temporary = tempfile::tempdir().unwrap();
        let data = temporary.path().join("data");
        for path in ledger::FILES.into_iter().chain(["ledger.redb.new", "kv.redb", "volumes/image"]) {
            write(&data, path);
        }
        let mut blocks = File::open(data.join("ledger.redb")).unwrap();
        erase_ledger(&data).unwrap();
        assert_eq!(entry_names(&data), ["kv.redb", "volumes"]);
        assert_eq!(io::read_to_string(&mut blocks).unwrap(), "\0");
    }

    #[test]
    fn database_is_removed_before_companion_files() {
        let files = ["images", "ledger-id", "ledger.journal", "ledger.redb", "node.key"].map(str::to_owned);
        let expected = ["ledger.redb", "ledger.journal", "ledger-id", "images", "node.key"];
        assert_eq!(removal_order(files.to_vec()), expected);
    }

    #[test]
    fn emptied_data_directory_is_removed() {
        let temporary = tempfile::tempdir().unwrap();
        let data = temporary.path().join("data");
        write(&data, "node.key");
        write(&data, "images/tmp/1");
        write(&data, "lock");
        assert_eq!(purge(&data), Vec::<String>::new());
        assert!(!data.exists());
    }
}

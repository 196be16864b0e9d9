//! `leave --purge`: removes the files that a node wrote into its data directory, and nothing else. Other files in it stay.
#![expect(clippy::disallowed_methods, reason = "removes files after the node has stopped")]

use std::path::Path;
use std::{fs, io};

use fabric::{BOOT_FILE, CERTIFICATE_FILE, KEY_FILE, MachineId, MoveId, TRUST_FILE, VolumeId, remove_tree};
use raft_store::ledger;
use smartnode_cluster::RESERVE_FILE;
use smartnode_settings::config::{CA_FILE, LOCK_FILE, LOG_FILE, LOG_FILE_OLD, SOCKET_FILE};
use smartnode_storage::images;
use smartnode_storage::logs;

/// The files that a node creates at the top level of its data directory. Their temporary versions have a `.tmp` or
/// `.new` suffix.
const FILES: &[&str] = &[
    KEY_FILE,
    CERTIFICATE_FILE,
    TRUST_FILE,
    BOOT_FILE,
    fabric::BROWSER_CERT_FILE,
    fabric::host_changes::FILE,
    smartnode_settings::cluster_file::CLUSTER_FILE,
    smartnode_settings::cluster_file::HOST_FILE,
    smartnode_tenancy::ADMIN_TOKEN_FILE,
    RESERVE_FILE,
    CA_FILE,
    SOCKET_FILE,
    smartnode_proxy::PROXY_SOCKET,
    smartnode_proxy::RELAY_SOCKET,
    smartnode_proxy::dns::DNS_SOCKET,
    LOG_FILE,
    LOG_FILE_OLD,
    smartnode_agent::MOVES_IN_FILE,
    smartnode_agent::MOVES_OUT_FILE,
    smartnode_agent::MOVES_DONE_FILE,
    smartnode_agent::MOVES_GIVEN_UP_FILE,
    smartnode_agent::LEASE_WAIVERS_FILE,
    smartnode_volumes::SYNC_TIMES_FILE,
    smartnode_telemetry::DENIALS_FILE,
    smartnode_kv::DB_FILE,
    smartnode_cluster::STORE_FILE,
    smartnode_telemetry::USAGE_FILE,
];

/// A subdirectory, and a predicate for the entries that belong to the node.
type Directory = (&'static str, fn(&str) -> bool);

const DIRECTORIES: &[Directory] = &[
    (smartnode_telemetry::AUDIT_DIRECTORY, |name| smartnode_telemetry::AUDIT_FILES.contains(&name)),
    (smartnode_ingress::access_log::DIRECTORY, |name| name.parse::<fabric::model::Name>().is_ok()),
    ("images", |name| images::store::DIRECTORIES.contains(&name)),
    (logs::DIRECTORY, |name| logs::parse_tenant_dir(name).is_some() || name.ends_with(".json")),
    ("machines", |name| leading_id(name).parse::<MachineId>().is_ok()),
    ("quarantine", |name| leading_id(name).parse::<MachineId>().is_ok()),
    ("staging", |name| leading_id(name).parse::<MoveId>().is_ok()),
    ("uploads", |name| name.rsplit_once('.').is_some_and(|(_, ms)| ms.parse::<u64>().is_ok())),
    ("volumes", |name| leading_id(name).parse::<VolumeId>().is_ok()),
];

/// Removes the audit files, retained logs and uploads, which a worker must not have.
pub(crate) fn erase_voter_directories(data_dir: &Path) -> io::Result<()> {
    let voter_only = [smartnode_telemetry::AUDIT_DIRECTORY, logs::DIRECTORY, "uploads"];
    for (directory, is_own) in DIRECTORIES.iter().filter(|(directory, _)| voter_only.contains(directory)) {
        let path = data_dir.join(directory);
        // The JSON files record how far this node has shipped its own machines' logs.
        for child in entry_names(&path).into_iter().filter(|child| is_own(child) && !child.ends_with(".json")) {
            remove(&path.join(child))?;
        }
    }
    Ok(())
}

/// Extracts the id from a directory name, ignoring the prefix and suffixes added to quarantined or partly deleted
/// directories.
fn leading_id(name: &str) -> &str {
    name.trim_start_matches(".gone-").split(['.', '-']).next().unwrap_or_default()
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
        match DIRECTORIES.iter().find(|(directory, _)| *directory == name) {
            Some((_, is_own)) => {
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

fn is_node_file(name: &str) -> bool {
    let plain = name.strip_suffix(".tmp").or(name.strip_suffix(".new")).unwrap_or(name);
    FILES.iter().chain(&ledger::FILES).any(|file| *file == plain)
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
    use fabric::Digest;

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

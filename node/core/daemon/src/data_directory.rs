//! Every entry of a data directory, and what becomes of its content when the node leaves.
//!
//! `leave --purge` deletes exactly these entries, so one that is missing here stays behind and fails a test.

use fabric::{BOOT_FILE, CERTIFICATE_FILE, KEY_FILE, MachineId, MoveId, TRUST_FILE, VolumeId};
use raft_store::ledger;
use smartnode_cluster::{DataStores, RESERVE_FILE};
use smartnode_image_store::images;
use smartnode_settings::config::{CA_FILE, LOG_FILE, LOG_FILE_OLD, SOCKET_FILE};

/// What `leave` does with an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLeave {
    /// The [`DataStore`](smartnode_cluster::DataStore) with this name copies the content to another node.
    HandedOver(&'static str),
    /// The drain moves it with its machine.
    Drained,
    /// Nothing is lost: it can be recreated, or describes only this node.
    Cache,
}

use OnLeave::{Cache, Drained, HandedOver};

/// The files at the top level, apart from those of the ledger, which the other voters have. Their temporary versions
/// have a `.tmp` or `.new` suffix.
const FILES: &[(&str, OnLeave)] = &[
    (KEY_FILE, Cache),
    (CERTIFICATE_FILE, Cache),
    (TRUST_FILE, Cache),
    (BOOT_FILE, Cache),
    (fabric::BROWSER_CERT_FILE, Cache),
    (fabric::host_changes::FILE, Cache),
    (smartnode_settings::cluster_file::CLUSTER_FILE, Cache),
    (smartnode_settings::cluster_file::HOST_FILE, Cache),
    (smartnode_tenancy::ADMIN_TOKEN_FILE, Cache),
    (smartnode_data_upgrade::FORMAT_FILE, Cache),
    (RESERVE_FILE, Cache),
    (CA_FILE, Cache),
    (SOCKET_FILE, Cache),
    (smartnode_port_proxy::PROXY_SOCKET, Cache),
    (smartnode_port_proxy::RELAY_SOCKET, Cache),
    (smartnode_port_proxy::dns::DNS_SOCKET, Cache),
    (LOG_FILE, Cache),
    (LOG_FILE_OLD, Cache),
    (smartnode_agent::MOVES_IN_FILE, Cache),
    (smartnode_agent::MOVES_OUT_FILE, Cache),
    (smartnode_agent::MOVES_DONE_FILE, Cache),
    (smartnode_agent::MOVES_GIVEN_UP_FILE, Cache),
    (smartnode_agent::LEASE_WAIVERS_FILE, Cache),
    (smartnode_volumes::SYNC_TIMES_FILE, Cache),
    (smartnode_telemetry::DENIALS_FILE, HandedOver("audit logs")),
    (smartnode_kv::DB_FILE, HandedOver("key-value stores")),
    (smartnode_cluster::STORE_FILE, HandedOver("sink queues")),
    (smartnode_telemetry::USAGE_FILE, HandedOver("usage records")),
];

pub(crate) struct Directory {
    pub name: &'static str,
    on_leave: OnLeave,
    /// Whether an entry belongs to the node.
    pub is_own: fn(&str) -> bool,
}

pub(crate) const DIRECTORIES: &[Directory] = &[
    Directory {
        name: smartnode_telemetry::AUDIT_DIRECTORY,
        on_leave: HandedOver("audit logs"),
        is_own: |name| smartnode_telemetry::AUDIT_FILES.contains(&name),
    },
    Directory {
        name: smartnode_ingress::access_log::DIRECTORY,
        on_leave: HandedOver("access logs"),
        is_own: |name| name.parse::<fabric::model::Name>().is_ok(),
    },
    Directory {
        name: "images",
        on_leave: HandedOver("images"),
        is_own: |name| images::store::DIRECTORIES.contains(&name),
    },
    Directory {
        name: smartnode_log_store::DIRECTORY,
        on_leave: HandedOver("logs"),
        is_own: |name| smartnode_log_store::parse_tenant_dir(name).is_some() || name.ends_with(".json"),
    },
    Directory { name: "machines", on_leave: Drained, is_own: |name| leading_id(name).parse::<MachineId>().is_ok() },
    Directory {
        name: "quarantine",
        on_leave: HandedOver("quarantined disks"),
        is_own: |name| leading_id(name).parse::<MachineId>().is_ok(),
    },
    Directory { name: "staging", on_leave: Cache, is_own: |name| leading_id(name).parse::<MoveId>().is_ok() },
    Directory {
        name: "uploads",
        on_leave: HandedOver("uploads"),
        is_own: |name| name.rsplit_once('.').is_some_and(|(_, ms)| ms.parse::<u64>().is_ok()),
    },
    Directory {
        name: "volumes",
        on_leave: HandedOver("volumes"),
        is_own: |name| leading_id(name).parse::<VolumeId>().is_ok(),
    },
];

/// Extracts the id from a directory name, ignoring the prefix and suffixes added to quarantined or partly deleted
/// directories.
fn leading_id(name: &str) -> &str {
    name.trim_start_matches(".gone-").split(['.', '-']).next().unwrap_or_default()
}

fn without_temporary_suffix(name: &str) -> &str {
    name.strip_suffix(".tmp").or(name.strip_suffix(".new")).unwrap_or(name)
}

pub(crate) fn is_ledger_file(name: &str) -> bool {
    ledger::FILES.contains(&without_temporary_suffix(name))
}

pub(crate) fn is_node_file(name: &str) -> bool {
    is_ledger_file(name) || FILES.iter().any(|(file, _)| *file == without_temporary_suffix(name))
}

/// The entries that are declared as handed over, although no registered store does that.
pub(crate) fn entries_without_store(stores: &DataStores) -> Vec<&'static str> {
    let directories = DIRECTORIES.iter().map(|directory| (directory.name, directory.on_leave));
    let entries = FILES.iter().copied().chain(directories);
    let lacks_store = |on_leave: OnLeave| matches!(on_leave, HandedOver(store) if !stores.contains(store));
    entries.filter(|(_, on_leave)| lacks_store(*on_leave)).map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_with_user_data_need_a_store() {
        let missing = entries_without_store(&DataStores::default());
        for entry in ["access-logs", "images", "kv.redb", "logs", "quarantine", "volumes"] {
            assert!(missing.contains(&entry), "{entry} is not in {missing:?}");
        }
    }
}

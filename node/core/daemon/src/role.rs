//! Converts the data directory at the first start after a promotion or demotion.

use fabric::Disk;
use fabric::model::Role;
use smartnode_cluster::StartError;
use smartnode_settings::cluster_file::ClusterFile;

/// Adopts the role in the node's certificate. The cluster file is written last, so an interrupted erasure is repeated.
pub(crate) fn adopt_role(disk: &dyn Disk, file: &mut ClusterFile, role: Role) -> Result<(), StartError> {
    if file.role == role {
        return Ok(());
    }
    if role == Role::Worker {
        raft_store::ledger::erase_replica(disk)?;
        disk.remove(smartnode_kv::DB_FILE)?;
        disk.remove(smartnode_cluster::STORE_FILE)?;
        disk.path().map_or(Ok(()), crate::purge::erase_voter_directories)?;
        file.has_ledger = false;
        tracing::info!(name: "demoted", "demoted to worker; erased the CA key and the ledger replica");
    } else {
        tracing::info!(name: "promoted", "promoted to voter");
    }
    file.role = role;
    Ok(file.save(disk)?)
}

//! Finds the host that stores a backup directory.
//!
//! Only the mount table is read, since any access to the directory could hang on an unreachable server.
#![expect(clippy::disallowed_methods, reason = "reads the host's mount table")]

use std::net::IpAddr;
use std::path::{Component, Path};
use std::time::Duration;

use fabric::{Code, NodeId, Peer, Refusal, RpcKind};
use smartnode_cluster::{Cluster, require_voter};

/// Looks up the file servers of directories. The request is a JSON list of paths, and the response has an address or
/// `null` for each.
pub(crate) const DIRECTORY_SERVERS: RpcKind = 1120;
const DIRECTORIES_MAX: usize = 256;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// File systems whose data is on the one server in their `addr` option.
const NETWORK_FILE_SYSTEMS: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];

/// The address of the server that stores `directory`. `None` for a local disk and for an unknown file system.
fn server_of(mount_table: &str, directory: &str) -> Option<IpAddr> {
    let directory = Some(Path::new(directory)).filter(|it| it.components().all(|part| part != Component::ParentDir))?;
    let mounts = mount_table.lines().filter_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mount_point = mount.split(' ').nth(4)?.replace("\\040", " ");
        directory.starts_with(&mount_point).then_some((mount_point.len(), file_system))
    });
    // Of several mounts at one path, the last one is visible.
    let mut fields = mounts.max_by_key(|(length, _)| *length)?.1.split(' ');
    fields.next().filter(|kind| NETWORK_FILE_SYSTEMS.contains(kind))?;
    fields.nth(1)?.split(',').find_map(|option| option.strip_prefix("addr=")?.parse().ok())
}

fn local_servers(directories: &[String]) -> Vec<Option<IpAddr>> {
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    directories.iter().take(DIRECTORIES_MAX).map(|directory| server_of(&table, directory)).collect()
}

/// Serves [`DIRECTORY_SERVERS`].
pub(crate) async fn serve(peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let directories: Vec<String> =
        serde_json::from_slice(&body).map_err(|error| Refusal::new(Code::Garbled, error.to_string()))?;
    serde_json::to_vec(&local_servers(&directories)).map_err(|error| Refusal::internal(error.to_string()))
}

/// For each directory, the address of the NFS or SMB server from which `node` mounts it. `None` means that the
/// directory may be on the node's own disk, which is also assumed if the node does not respond.
pub async fn directory_servers(cluster: &Cluster, node: NodeId, directories: &[String]) -> Vec<Option<IpAddr>> {
    let mut servers = if node == cluster.me() {
        local_servers(directories)
    } else {
        let request = serde_json::to_vec(&directories[..directories.len().min(DIRECTORIES_MAX)]).unwrap_or_default();
        let response = cluster.call(node, DIRECTORY_SERVERS, request, QUERY_TIMEOUT).await;
        serde_json::from_slice(&response.unwrap_or_default()).unwrap_or_default()
    };
    servers.resize(directories.len(), None);
    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
        22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
        30 22 0:40 / /mnt/nas rw shared:2 - autofs systemd-1 rw,fd=5\n\
        31 30 0:41 / /mnt/nas rw shared:3 - nfs4 nas:/backups rw,vers=4.2,clientaddr=192.0.2.1,addr=192.0.2.9\n\
        32 31 8:2 / /mnt/nas/usb rw - ext4 /dev/sdb1 rw\n\
        33 22 0:42 / /mnt/my\\040share rw - cifs //files/share rw,addr=2001:db8::9,soft\n";

    #[test]
    fn only_a_network_mount_has_a_server() {
        let server = |directory: &str| server_of(TABLE, directory).map(|address| address.to_string());
        assert_eq!(server("/mnt/nas/units").as_deref(), Some("192.0.2.9"));
        assert_eq!(server("/mnt/my share").as_deref(), Some("2001:db8::9"));
        for local in ["/srv/backups", "/mnt/nas2", "/mnt/nas/usb/units", "/mnt/nas/../disk", "relative"] {
            assert_eq!(server(local), None, "{local}");
        }
    }
}

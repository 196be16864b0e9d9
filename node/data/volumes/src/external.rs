//! External volumes: host directories and NFS exports. They are mounted directly and have no device, epoch or copies.

use std::net::SocketAddr;
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{ExternalSource, MountSource, VolumeRecord, split_nfs_export};
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::manager::VolumeManager;

/// Requests the canonical path of a directory on a node's host.
const RESOLVE_FOLDER: RpcKind = 375;
const NFS_PORT: u16 = 2049;
/// Connect timeout for an NFS server. The kernel would wait for minutes.
const NFS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct FolderRequestV1 {
    /// As given by the operator.
    pub path: String,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct FolderResponseV1 {
    /// With symlinks resolved.
    pub path: String,
}

records!(FolderRequestV1 = (565, 1), FolderResponseV1 = (566, 1));

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{path} now resolves to {resolved} through a symbolic link; if this is intended, delete and recreate the volume"
)]
struct FolderChanged {
    path: String,
    resolved: String,
}

#[derive(Debug, thiserror::Error)]
enum NfsError {
    #[error(transparent)]
    Resolve(std::io::Error),
    #[error("the hostname did not resolve to an address")]
    NoAddress,
    #[error("{address}: {error}")]
    Connect { address: SocketAddr, error: std::io::Error },
    #[error("connection to {address} timed out")]
    Timeout { address: SocketAddr },
}

/// Serves [`RESOLVE_FOLDER`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<VolumeManager>) {
    router.on_with(RESOLVE_FOLDER, starting, serve);
}

async fn serve(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let manager = require_started(&starting)?;
    let request: FolderRequestV1 = decode_message(&body)?;
    Ok(wire::encode(&FolderResponseV1 { path: manager.store.resolve_folder(&request.path).await? }))
}

/// Resolves a host directory that is to become a volume.
///
/// # Errors
/// Fails if it does not exist or would expose the host to machines.
pub(crate) async fn resolve_folder(manager: &VolumeManager, node: NodeId, path: &str) -> Result<String, Refusal> {
    let cluster = &manager.cluster;
    if node == cluster.me() {
        return manager.store.resolve_folder(path).await;
    }
    let request = wire::encode(&FolderRequestV1 { path: path.to_owned() });
    let response = cluster.call(node, RESOLVE_FOLDER, request, CALL_TIMEOUT).await?;
    Ok(decode_message::<FolderResponseV1>(&response)?.path)
}

/// Rejects a directory that now resolves elsewhere: a machine with write access to its parent may have replaced it with
/// a symlink to anywhere on the host.
fn check_unchanged(path: &str, resolved: String) -> Result<String, FolderChanged> {
    if resolved == path {
        return Ok(resolved);
    }
    Err(FolderChanged { path: path.to_owned(), resolved })
}

/// Finds an address at which an NFS server accepts connections.
async fn reachable_address(server: &str) -> Result<SocketAddr, NfsError> {
    let resolved = lookup_host(format!("{server}:{NFS_PORT}")).await.map_err(NfsError::Resolve)?;
    let mut last_error = NfsError::NoAddress;
    for address in resolved {
        match timeout(NFS_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return Ok(address),
            Ok(Err(error)) => last_error = NfsError::Connect { address, error },
            Err(_) => last_error = NfsError::Timeout { address },
        }
    }
    Err(last_error)
}

/// The mount source of an external volume. `None` for other volumes.
pub(crate) async fn mount_source(
    manager: &VolumeManager,
    volume: &VolumeRecord,
) -> Result<Option<MountSource>, Refusal> {
    let refuse =
        |message: String| Refusal::new(Code::Volume, format!("failed to mount volume {}: {message}", volume.name));
    let source = match &volume.options.outside {
        None => return Ok(None),
        Some(ExternalSource::HostPath { path, .. }) => {
            let resolved = manager.store.resolve_folder(path).await.map_err(|refusal| refuse(refusal.message))?;
            MountSource::Folder(check_unchanged(path, resolved).map_err(|error| refuse(error.to_string()))?)
        }
        Some(ExternalSource::Nfs(export)) => {
            let (server, path) = split_nfs_export(export).unwrap_or_default();
            let address = reachable_address(server).await;
            let address = address.map_err(|why| refuse(format!("NFS server {server} is unreachable ({why})")))?;
            // The kernel does not resolve host names.
            let host = match address {
                SocketAddr::V4(address) => address.ip().to_string(),
                SocketAddr::V6(address) => format!("[{}]", address.ip()),
            };
            MountSource::Nfs(format!("{host}:{path}"))
        }
    };
    Ok(Some(source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_replaced_by_a_symlink_is_rejected() {
        assert_eq!(check_unchanged("/srv/media", "/srv/media".to_owned()), Ok("/srv/media".to_owned()));
        let error = check_unchanged("/srv/media", "/home/alice".to_owned()).unwrap_err().to_string();
        assert!(error.contains("/srv/media now resolves to /home/alice"), "{error}");
    }
}

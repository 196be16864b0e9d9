//! The standby process: stores the daemon's updates, and serves DNS from the last one when the daemon is gone.
#![expect(clippy::disallowed_methods, reason = "the standby is not simulated")]

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use fabric::{BOOT_FILE, BoxFuture};
use netvirt::dns::server::{Drain, Server};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::messages::{DNS_SOCKET, SocketsByNetwork, receive_sockets, send_sockets};
use super::snapshot::NameSnapshot;
use crate::protocol::{DRAIN, OK, receive, send};
use crate::socket;
use crate::table::decode_table;

/// How often the data directory is checked while no daemon is attached.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the standby until it is no longer needed. Standard input is its connection to the daemon.
pub fn serve(data_dir: PathBuf) -> BoxFuture<io::Result<()>> {
    Box::pin(async move {
        let mut daemon = UnixStream::from_std(io::stdin().as_fd().try_clone_to_owned()?.into())?;
        send(&mut daemon, OK, &std::process::id().to_le_bytes(), None).await?;
        let (mut sockets, mut table) = receive_sockets(&mut daemon).await?;
        // Not earlier: the next daemon must find the previous standby until this one can replace it.
        let control = UnixListener::from_std(socket::bind(&data_dir, DNS_SOCKET)?)?;
        let (inode, boot) = (socket_inode(&data_dir)?, read_boot_file(&data_dir));
        while send(&mut daemon, OK, &[], None).await.is_ok() {
            let Ok(update) = receive_sockets(&mut daemon).await else { break };
            (sockets, table) = update;
        }
        let (snapshot, drain) = (Arc::new(decode_table::<NameSnapshot>(&table)?), Drain::default());
        let mut servers = Vec::new();
        for (vni, pairs) in &sockets {
            let Some(zone) = snapshot.zone(*vni) else { continue };
            let server = Server::start(pairs, &drain)?;
            server.set_zone(zone);
            servers.push(server);
        }
        wait_until_replaced(&data_dir, control, inode, boot, sockets).await;
        drain.run().await;
        Ok(())
    })
}

fn socket_inode(data_dir: &Path) -> io::Result<u64> {
    Ok(fs::metadata(data_dir.join(DNS_SOCKET))?.ino())
}

/// Every daemon rewrites this file once, when it starts.
fn read_boot_file(data_dir: &Path) -> Option<Vec<u8>> {
    fs::read(data_dir.join(BOOT_FILE)).ok()
}

async fn wait_until_replaced(
    data_dir: &Path,
    control: UnixListener,
    inode: u64,
    mut boot: Option<Vec<u8>>,
    sockets: SocketsByNetwork,
) {
    while socket_inode(data_dir).map_or_else(|error| error.kind() != io::ErrorKind::NotFound, |found| found == inode) {
        if let Ok(mut daemon) = timeout(POLL_INTERVAL, socket::accept(&control)).await {
            let is_sent = send_sockets(&mut daemon, &sockets, &[]).await.is_ok();
            if is_sent && receive(&mut daemon).await.is_ok_and(|message| message.tag == DRAIN) {
                return;
            }
            boot = read_boot_file(data_dir);
        } else if boot.as_ref().zip(read_boot_file(data_dir)).is_some_and(|(old, new)| *old != new) {
            // A daemon that starts without connecting is older than 0.6, and binds the port itself.
            return;
        }
    }
}

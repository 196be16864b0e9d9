//! The sockets through which the followers on this node reach the admin API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use fabric::model::ADMIN_SOCKET;
use raft_store::state::Topic;
use smartnode_agent::MachineSocket;
use smartnode_cluster::Requests;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::deployer::Deployer;

/// Maximum open connections of one follower. Further ones wait.
const CONNECTIONS_MAX: usize = 32;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

async fn accept(requests: Requests, machine: MachineId, listener: UnixListener) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    let requests = requests.clone();
                    connections.spawn(async move { requests.serve_follower(machine, Box::new(stream)).await });
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

/// Serves a socket in each local follower, until the node stops.
pub(crate) async fn serve_sockets(deployer: Arc<Deployer>) {
    let (cluster, runtime) = (&deployer.cluster, deployer.agent.runtime());
    let (mut ledger, mut machines) = (cluster.ledger().watch(&[Topic::Node(cluster.me())]), runtime.watch());
    let mut sockets: BTreeMap<MachineId, MachineSocket> = BTreeMap::new();
    loop {
        let wanted: BTreeSet<MachineId> = cluster.ledger().read(|state| {
            state.machines_on(cluster.me()).filter(|it| it.spec.is_git_follower()).map(|it| it.id).collect()
        });
        sockets.retain(|id, socket| wanted.contains(id) && socket.is_current());
        for id in wanted {
            let Some(dir) = runtime.socket_dir(id).filter(|_| !sockets.contains_key(&id)) else { continue };
            match MachineSocket::bind(&dir, ADMIN_SOCKET, |listener| accept(deployer.requests.clone(), id, listener)) {
                Ok(socket) => drop(sockets.insert(id, socket)),
                Err(error) => tracing::warn!(machine = %id.short(), %error, "failed to create a follower's socket"),
            }
        }
        let changed = tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => return,
            changed = ledger.changed() => changed,
            changed = machines.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

//! The sockets through which the followers on this node reach the admin API.

use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use fabric::model::{ADMIN_SOCKET, MachineRecord};
use raft_store::state::State;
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

fn needs_socket(_: &State, machine: &MachineRecord) -> bool {
    machine.spec.is_git_follower()
}

/// Serves a socket in each local follower, until the node stops.
pub(crate) async fn serve_sockets(deployer: Arc<Deployer>) {
    let serve = |machine: MachineId, listener: UnixListener| accept(deployer.requests.clone(), machine, listener);
    deployer.agent.serve_machine_sockets(ADMIN_SOCKET, needs_socket, serve).await;
}

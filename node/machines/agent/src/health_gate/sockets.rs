//! The sockets through which this node's apps report their response counts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use raft_store::state::Topic;
use tokio::io::AsyncReadExt;
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use super::spec::{RESPONSES_SOCKET, reports_responses};
use crate::agent::Agent;
use crate::machine_socket::MachineSocket;
use crate::responses::{ResponseCountsV1, ResponseSourceV1};

const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Bounds the work that one machine can cause.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// A report is one connection with two big-endian numbers.
async fn read_report(listener: &UnixListener) -> io::Result<ResponseCountsV1> {
    let (mut stream, _) = listener.accept().await?;
    let reading = async {
        let total = stream.read_u64().await?;
        io::Result::Ok(ResponseCountsV1 { total, errors: stream.read_u64().await? })
    };
    timeout(READ_TIMEOUT, reading).await?
}

async fn serve(agent: Arc<Agent>, machine: MachineId, listener: UnixListener) {
    loop {
        match read_report(&listener).await {
            Ok(counts) => agent.responses.add(machine, ResponseSourceV1::App, counts),
            Err(error) => tracing::debug!(machine = %machine.short(), %error, "failed to read response counts"),
        }
        sleep(REPORT_INTERVAL_MIN).await;
    }
}

/// Serves a socket in each local machine that reports, until the node stops.
pub(crate) async fn serve_sockets(agent: Arc<Agent>) {
    let cluster = &agent.cluster;
    let mut ledger = cluster.ledger().watch(&[Topic::Node(cluster.me())]);
    let mut machines = agent.runtime.watch();
    let mut sockets: BTreeMap<MachineId, MachineSocket> = BTreeMap::new();
    loop {
        let wanted: BTreeSet<MachineId> = cluster.ledger().read(|state| {
            let local = state.machines_on(cluster.me());
            local.filter(|it| state.has_safe_defaults() && reports_responses(&it.spec)).map(|it| it.id).collect()
        });
        sockets.retain(|id, socket| wanted.contains(id) && socket.is_current());
        for id in wanted {
            if sockets.contains_key(&id) {
                continue;
            }
            let Some(dir) = agent.runtime.socket_dir(id) else { continue };
            match MachineSocket::bind(&dir, RESPONSES_SOCKET, |listener| serve(agent.clone(), id, listener)) {
                Ok(socket) => drop(sockets.insert(id, socket)),
                Err(error) => tracing::warn!(machine = %id.short(), %error, "failed to create the responses socket"),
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

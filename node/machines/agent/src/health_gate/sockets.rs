//! The sockets through which this node's apps report their response counts.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use fabric::model::MachineRecord;
use raft_store::state::State;
use tokio::io::AsyncReadExt;
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

use super::spec::{RESPONSES_SOCKET, reports_responses};
use crate::agent::Agent;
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

fn needs_socket(state: &State, machine: &MachineRecord) -> bool {
    state.has_safe_defaults() && reports_responses(&machine.spec)
}

/// Serves a socket in each local machine that reports, until the node stops.
pub(crate) async fn serve_sockets(agent: Arc<Agent>) {
    let serve_machine = |machine: MachineId, listener: UnixListener| serve(agent.clone(), machine, listener);
    agent.serve_machine_sockets(RESPONSES_SOCKET, needs_socket, serve_machine).await;
}

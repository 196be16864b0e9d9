//! A three-node cluster shared by the tests that inject no faults, with one tenant per test.
//!
//! nextest runs each test in its own process, so a helper process owns the cluster. Every test holds a connection to
//! the helper, which removes the cluster shortly after the last connection closes. This also works if a test is killed.
#![expect(clippy::disallowed_methods, reason = "manages a real helper process")]

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::ops::Deref;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use fabric::testing::deadline;
use serde::{Deserialize, Serialize};
use smartnode_lab::Isolation;

use crate::cluster::{Cluster, smartnode};
use crate::poll;

const NODES: usize = 3;
/// How long an unused cluster waits for the next test.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The tenant name and cluster directory that the helper sends to each connecting test.
#[derive(Serialize, Deserialize)]
struct Assignment {
    tenant: String,
    directory: PathBuf,
}

/// One test's view of the shared cluster: the CLI, admin sockets and data directories, but not the hosts' networks.
pub struct SharedCluster {
    cluster: Cluster,
    _connection: UnixStream,
}

impl SharedCluster {
    /// Creates a tenant in the cluster of this test run, starting the cluster if necessary.
    pub fn attach() -> Self {
        let run_id = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
        let mut helper: Option<Child> = None;
        let ((connection, lease), _) = poll::until("the shared cluster is ready", || {
            if let Some(status) = helper.as_mut().and_then(|child| child.try_wait().ok()?) {
                assert!(status.success(), "failed to start the shared cluster: see {}", log_path().display());
                helper = None;
            }
            let connected = connect(&run_id);
            if connected.is_none() && helper.is_none() {
                helper = Some(spawn_helper(&run_id));
            }
            connected
        });
        let mut cluster = Cluster::with_isolation(NODES, "view", Isolation::Loopback);
        cluster.tenant = Some(lease.tenant.clone());
        for at in 0..NODES {
            let host = cluster.lab.host_mut(at);
            host.data_dir = lease.directory.join(&host.name);
            host.log = host.data_dir.with_extension("log");
        }
        let shared = SharedCluster { cluster, _connection: connection };
        shared.cli(0, &["tenant", "create", &lease.tenant, "--restricted=false"]).ok();
        shared
    }
}

impl Deref for SharedCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Drop for SharedCluster {
    fn drop(&mut self) {
        // Frees capacity for other tests. Everything else is removed with the cluster.
        for kind in ["service", "machine"] {
            for name in self.cli_stale(0, &[kind, "list", "-o", "name"]).stdout.lines() {
                self.cli_stale(0, &[kind, "delete", name, "--yes"]);
            }
        }
        // Dropping `lab` kills the machines found in its hosts' data directories, so replace the shared directories
        // with a dummy path.
        for at in 0..NODES {
            self.cluster.lab.host_mut(at).data_dir = self.cluster.path("detached");
        }
    }
}

fn address(run_id: &str) -> SocketAddr {
    SocketAddr::from_abstract_name(format!("smartnode-test-{run_id}")).expect("the run id fits a socket name")
}

fn log_path() -> PathBuf {
    smartnode().with_file_name("shared-cluster.log")
}

fn connect(run_id: &str) -> Option<(UnixStream, Assignment)> {
    let connection = UnixStream::connect_addr(&address(run_id)).ok()?;
    connection.set_read_timeout(Some(deadline())).ok()?;
    let mut line = String::new();
    BufReader::new(&connection).read_line(&mut line).ok()?;
    Some((connection, serde_json::from_str(&line).ok()?))
}

fn spawn_helper(run_id: &str) -> Child {
    let log = File::options().create(true).append(true).open(log_path()).expect("open the helper's log");
    let mut command = Command::new(smartnode().with_file_name("shared-cluster"));
    // In its own process group, the helper survives a test that nextest kills.
    command.arg(run_id).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).process_group(0);
    command.spawn().expect("start shared-cluster")
}

/// Runs the cluster until no test uses it. Returns at once if another helper already serves this run.
pub fn serve(run_id: &str) -> anyhow::Result<()> {
    let listener = match UnixListener::bind_addr(&address(run_id)) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => return Ok(()),
        result => result?,
    };
    listener.set_nonblocking(true)?;
    poll::handle_signals()?;
    let cluster = Cluster::new(NODES, "shared");
    let (mut connections, mut leases, mut last_used) = (Vec::new(), 0, Instant::now());
    poll::within("the shared cluster is unused", Duration::MAX, || {
        while let Ok((mut connection, _)) = listener.accept() {
            leases += 1;
            let lease = serde_json::json!(Assignment { tenant: format!("test{leases}"), directory: cluster.path("") });
            if writeln!(connection, "{lease}").and_then(|()| connection.set_nonblocking(true)).is_ok() {
                connections.push(connection);
            }
        }
        connections.retain_mut(|connection| {
            connection.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        });
        if !connections.is_empty() {
            last_used = Instant::now();
        }
        (last_used.elapsed() > IDLE_TIMEOUT).then_some(())
    });
    Ok(())
}

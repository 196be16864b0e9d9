//! PostgreSQL's own synchronous replication. Both servers are host processes, so that no proxy is between them.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use smartnode_tests::postgres::INSTALL_DIR;
use smartnode_tests::{Cluster, poll};
use tempfile::TempDir;

use super::setup::{COPY, PRIMARY, SCALE};

pub(super) const NAME: &str = "PostgreSQL's synchronous replication";
/// The default port, which the machines also use for their Unix sockets.
pub(super) const PORT: u16 = 5432;
/// The arguments of both scripts are the directory of the binaries, and the primary's address.
const PRIMARY_SCRIPT: &str = r#"
    "$1/initdb" --pgdata=primary --auth=trust --no-locale --encoding=UTF8
    echo "host replication all all trust" >> primary/pg_hba.conf
    exec "$1/postgres" -D primary -k "$HOME" -h "127.0.0.1,$2" -c 'synchronous_standby_names=*'
"#;
const STANDBY_SCRIPT: &str = r#"
    "$1/pg_basebackup" --host="$2" --username=postgres --pgdata=standby --write-recovery-conf --checkpoint=fast
    exec "$1/postgres" -D standby -k "$HOME" -h '' -p 5431
"#;

/// A server, which shuts down immediately on drop. SIGKILL would leave its shared memory behind.
struct Server(Child);

impl Server {
    fn start(cluster: &Cluster, at: usize, directory: &Path, script: &str) -> Result<Self> {
        let log = File::options().create(true).append(true).open(directory.join("log"))?;
        let mut command = cluster.command_on(at, "setpriv");
        command.args(["--reuid=postgres", "--regid=postgres", "--init-groups", "sh", "-ec", script, "sh"]);
        command.arg(format!("{INSTALL_DIR}/bin")).arg(cluster.lab.host(PRIMARY).address.to_string());
        command.current_dir(directory).env("HOME", directory).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(Server(command.spawn().context("failed to start PostgreSQL")?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGQUIT);
        let _ = self.0.wait();
    }
}

/// A primary with pgbench's tables, and its standby on the host that has the volumes' copies.
pub(super) struct NativePair {
    _servers: [Server; 2],
    directory: TempDir,
}

impl NativePair {
    pub(super) fn start(cluster: &Cluster) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("smartnode-postgres-").tempdir()?;
        let status = Command::new("chown").arg("postgres").arg(directory.path()).status()?;
        ensure!(status.success(), "failed to change the owner of {}", directory.path().display());
        let message = || {
            let log = fs::read_to_string(directory.path().join("log")).unwrap_or_default();
            format!("PostgreSQL and its standby start:\n{log}")
        };
        let primary = Server::start(cluster, PRIMARY, directory.path(), PRIMARY_SCRIPT)?;
        poll::until_or(|| cluster.sql(PRIMARY, PORT, "SELECT 1"), message);
        let standby = Server::start(cluster, COPY, directory.path(), STANDBY_SCRIPT)?;
        let query = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync' AND application_name = 'walreceiver'";
        poll::until_or(|| cluster.sql(PRIMARY, PORT, query).filter(|rows| !rows.trim().is_empty()), message);
        cluster.fill_postgres(PRIMARY, PORT, SCALE);
        Ok(NativePair { _servers: [standby, primary], directory })
    }

    pub(super) fn socket_dir(&self) -> &Path {
        self.directory.path()
    }
}

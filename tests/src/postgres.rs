//! Runs this host's PostgreSQL binaries in machines, and its clients on cluster hosts.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::poll;

/// Directory of the PostgreSQL binaries and libraries in Debian 12.
pub const INSTALL_DIR: &str = "/usr/lib/postgresql/15";
const IMAGE: &str = "postgres";

/// Serves the database in `/data`, initializing it first if needed and discarding any partial initialization. The
/// argument is the installation directory. Crash recovery uses one `syncfs` instead of syncing 2,000 files separately.
/// If `/wal` is mounted, the write-ahead log goes there.
pub const SERVE_SCRIPT: &str = r#"
    cd /tmp
    as="setpriv --reuid=postgres --regid=postgres --init-groups"
    if [ ! -d /data/db ]; then
        rm -rf /data/new && mkdir -p /data/new && chown postgres /data/new || exit 1
        if [ -d /wal ]; then
            rm -rf /wal/log && mkdir /wal/log && chown postgres /wal/log || exit 1
            wal="--waldir=/wal/log --wal-segsize=1"
        fi
        $as $1/bin/initdb $wal --pgdata=/data/new --auth=trust --no-locale --encoding=UTF8 || exit 1
        echo "host all all all trust" >> /data/new/pg_hba.conf && sync /data/new/pg_hba.conf || exit 1
        mv /data/new /data/db && sync /data || exit 1
    fi
    exec $as $1/bin/postgres -D /data/db -k /tmp -h '*' -c recovery_init_sync_method=syncfs
"#;

/// Whether the host has PostgreSQL.
pub fn is_installed() -> bool {
    Path::new(INSTALL_DIR).join("bin/postgres").exists()
}

impl Cluster {
    /// Creates a PostgreSQL image from this host's installation.
    pub fn pack_postgres(&self, at: usize) {
        assert!(is_installed(), "PostgreSQL 15 is not installed: scripts/setup databases");
        let files = ["bin/postgres", "bin/initdb", "lib/plpgsql.so", "lib/dict_snowball.so", "lib/amcheck.so"];
        let files = files.map(|path| format!("{INSTALL_DIR}/{path}"));
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        let programs = ["/bin/sh", "/bin/mkdir", "/bin/chown", "/bin/mv", "/bin/rm", "/bin/sync", "/usr/bin/setpriv"];
        let data = ["/usr/share/postgresql/15", "/usr/share/zoneinfo", "/etc/passwd", "/etc/group"];
        self.cli(at, &[&["image", "from-host", IMAGE][..], &programs, &files[..], &data].concat()).ok();
    }

    /// Creates a machine that serves a database on a published port, and waits until it accepts queries. The data is in
    /// `/data`.
    pub fn create_postgres(&self, at: usize, name: &str, port: u16, flags: &[&str]) {
        let publish = format!("{port}:5432");
        let network: &[&str] = if flags.contains(&"--network") { &[] } else { &["--network", "none"] };
        let head = ["machine", "create", name, "--image", IMAGE, "--publish", &publish];
        // Stop with SIGINT, as the Docker image does. On SIGTERM, PostgreSQL waits for all clients to disconnect.
        let stop = ["--stop-signal", "SIGINT", "--wait"];
        let command = ["--", "/bin/sh", "-c", SERVE_SCRIPT, IMAGE, INSTALL_DIR];
        self.cli(at, &[&head[..], &stop, network, flags, &command].concat()).ok();
        poll::until(&format!("{name} responds"), || self.sql(at, port, "SELECT 1"));
    }

    /// Runs a statement against a host's local port. Returns `None` if it fails.
    pub fn sql(&self, at: usize, port: u16, statement: &str) -> Option<String> {
        self.sql_within(Duration::from_secs(10), at, port, statement)
    }

    /// Like [`Cluster::sql`], with an explicit timeout.
    pub fn sql_within(&self, limit: Duration, at: usize, port: u16, statement: &str) -> Option<String> {
        let (limit, psql) = (limit.as_secs_f64().to_string(), format!("{INSTALL_DIR}/bin/psql"));
        let conninfo = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres");
        let reply = self.run_on(at, "timeout", &[&limit, &psql, "-XqAt", "-d", &conninfo, "-c", statement]);
        (reply.code == 0).then_some(reply.stdout)
    }

    /// pgbench on a host, connected to that host's own port.
    pub fn pgbench(&self, at: usize, port: u16) -> Command {
        let mut command = self.command_on(at, &format!("{INSTALL_DIR}/bin/pgbench"));
        command.env("PGHOST", "127.0.0.1").env("PGPORT", port.to_string());
        command.env("PGUSER", "postgres").env("PGDATABASE", "postgres").stdin(Stdio::null());
        command
    }

    /// Fills a database with pgbench's tables.
    pub fn fill_postgres(&self, at: usize, port: u16, scale: u32) {
        let output = self.pgbench(at, port).args(["--initialize", "--quiet", "--scale", &scale.to_string()]).output();
        let output = output.expect("pgbench runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

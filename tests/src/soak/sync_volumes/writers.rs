//! Clients that commit numbered rows, and record each acknowledgement.
//!
//! Each node has its own clients, which no partition affects. A primary that acknowledges a commit after it has been
//! replaced therefore causes a missing row.
#![expect(clippy::disallowed_methods, reason = "clients with their own threads and clock")]

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Cluster, poll};

pub(super) const PORT: u16 = 5432;
/// The index on the hash spreads the writes over the data volume.
pub(super) const SCHEMA: &str =
    "CREATE TABLE numbers (id bigint PRIMARY KEY, hash int NOT NULL); CREATE INDEX ON numbers (hash)";
/// Each node has one client per timeout. The first notices a recovery soon, and the second receives late responses.
const TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);
/// Only checkpoints flush the data volume.
const ROWS_PER_CHECKPOINT: u64 = 500;
/// Protocol version 3.0, and the session's parameters.
const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0database\0postgres\0\0";

/// A session of PostgreSQL's simple query protocol. `psql` and `pgbench` do not report each commit as it happens.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut connection = Connection(BufReader::new(stream));
        connection.request(b"", STARTUP)?;
        Ok(connection)
    }

    fn execute(&mut self, statement: &str) -> io::Result<()> {
        self.request(b"Q", format!("{statement}\0").as_bytes())
    }

    /// Sends a message, and reads until the server is ready for the next. The connection is unusable after an error.
    fn request(&mut self, tag: &[u8], body: &[u8]) -> io::Result<()> {
        let length = (body.len() as u32 + 4).to_be_bytes();
        self.0.get_mut().write_all(&[tag, &length[..], body].concat())?;
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [kind, length @ ..] = header;
            let body_bytes = u64::from(u32::from_be_bytes(length).saturating_sub(4));
            io::copy(&mut self.0.by_ref().take(body_bytes), &mut io::sink())?;
            match kind {
                b'E' => return Err(io::Error::other("the server returned an error")),
                b'Z' => return Ok(()),
                _ => {}
            }
        }
    }
}

#[derive(Default)]
struct Acknowledgements {
    numbers: Vec<u64>,
    /// The latest time at which an acknowledged commit was sent.
    last_sent: Option<Instant>,
    last_received: Option<Instant>,
    longest_gap: Duration,
}

#[derive(Default)]
struct Shared {
    last_number: AtomicU64,
    is_stopped: AtomicBool,
    acknowledgements: Mutex<Acknowledgements>,
}

impl Shared {
    /// Commits one row. A number is never used again, since a commit without a response may have succeeded.
    fn commit(&self, mut connection: Connection) -> io::Result<Connection> {
        let (number, sent) = (self.last_number.fetch_add(1, Ordering::Relaxed) + 1, Instant::now());
        connection.execute(&format!("INSERT INTO numbers VALUES ({number}, hashint8({number}))"))?;
        self.record(number, sent);
        if number.is_multiple_of(ROWS_PER_CHECKPOINT) {
            connection.execute("CHECKPOINT")?;
        }
        Ok(connection)
    }

    fn record(&self, number: u64, sent: Instant) {
        let mut acknowledgements = self.acknowledgements.lock();
        let now = Instant::now();
        let gap = acknowledgements.last_received.replace(now).map_or(Duration::ZERO, |previous| now - previous);
        acknowledgements.longest_gap = acknowledgements.longest_gap.max(gap);
        acknowledgements.last_sent = acknowledgements.last_sent.max(Some(sent));
        acknowledgements.numbers.push(number);
    }

    fn run_client(&self, address: SocketAddr, timeout: Duration) {
        let mut idle: Option<Connection> = None;
        let step = || {
            let connection = idle.take().map_or_else(|| Connection::open(address, timeout), Ok);
            idle = connection.and_then(|connection| self.commit(connection)).ok();
            (self.is_stopped.load(Ordering::Relaxed) || poll::is_interrupted()).then_some(())
        };
        poll::until_every(COMMIT_INTERVAL, Duration::MAX, step, String::new);
    }
}

/// The running clients, which stop on drop.
pub(super) struct Writers(Arc<Shared>);

impl Writers {
    pub(super) fn start(cluster: &Cluster) -> Self {
        let shared = Arc::<Shared>::default();
        let addresses: Vec<_> = cluster.lab.hosts().iter().map(|host| SocketAddr::new(host.address, PORT)).collect();
        // The threads inherit the switch's network namespace.
        cluster.in_network(None, || {
            for address in addresses {
                for timeout in TIMEOUTS {
                    let shared = shared.clone();
                    std::thread::spawn(move || shared.run_client(address, timeout));
                }
            }
        });
        Writers(shared)
    }

    pub(super) fn stop(&self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Waits for the acknowledgement of a commit that is sent after this call.
    pub(super) fn wait_commit(&self) {
        let start = Some(Instant::now());
        poll::until_true("the database accepts a commit", || self.0.acknowledgements.lock().last_sent > start);
    }

    /// The longest time between two acknowledgements since the last call.
    pub(super) fn take_longest_gap(&self) -> Duration {
        std::mem::take(&mut self.0.acknowledgements.lock().longest_gap)
    }

    /// Asserts that the database has every row acknowledged so far, and returns their count.
    pub(super) fn expect_no_loss(&self, cluster: &Cluster) -> usize {
        let acknowledged = self.0.acknowledgements.lock().numbers.clone();
        let last = acknowledged.iter().copied().max().unwrap_or_default();
        let query = format!(
            "SET work_mem = '128MB'; SELECT n FROM generate_series(1, {last}) n \
             WHERE NOT EXISTS (SELECT FROM numbers WHERE id = n AND hash = hashint8(n))"
        );
        let (rows, _) = poll::until("the database lists its missing rows", || cluster.sql(0, PORT, &query));
        let missing: BTreeSet<u64> = rows.lines().map(|row| row.parse().expect("one number per line")).collect();
        let lost: Vec<u64> = acknowledged.iter().copied().filter(|number| missing.contains(number)).collect();
        let examples = &lost[..lost.len().min(20)];
        assert!(lost.is_empty(), "lost {} acknowledged rows up to row {last}, including {examples:?}", lost.len());
        acknowledged.len()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop();
    }
}

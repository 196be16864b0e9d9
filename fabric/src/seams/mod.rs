//! Seams: the traits at which the simulator replaces the real world.
//!
//! Every input on which a decision could depend comes through here: clocks, entropy, disk, UDP. (The kernel's seam is
//! `smartnode_runtime::Runtime`.) Timers are `tokio::time`, whose clock the simulator controls by pausing the runtime;
//! a deadline that must survive suspend is computed from [`Clock::boottime`].

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

mod headroom;
pub mod real;
mod udp;

/// Time, by two clocks that are never mixed: one that only goes forward, and one that people set.
pub trait Clock: Debug + Send + Sync {
    /// `CLOCK_BOOTTIME`: monotonic, includes suspend, has an arbitrary origin. Leases are computed from it.
    fn boottime(&self) -> Duration;
    /// Time since the Unix epoch, for certificates, stamps and people. It may jump and drift.
    fn wall(&self) -> Duration;
}

/// Randomness that is good enough for keys.
pub trait Entropy: Debug + Send + Sync {
    /// Fills `out`.
    fn fill(&self, out: &mut [u8]);
}

/// Draws `N` random bytes.
pub fn random_bytes<const N: usize>(entropy: &dyn Entropy) -> [u8; N] {
    let mut out = [0; N];
    entropy.fill(&mut out);
    out
}

/// A node's data directory: small files, and databases for redb.
///
/// Names are relative, of letters, digits, `.`, `-`, `_` and at most one `/`. Every method is durable when it returns.
pub trait Disk: Debug + Send + Sync {
    /// The whole file, or none when there is no such file.
    ///
    /// # Errors
    /// When it cannot be read or exceeds 16 MiB.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;
    /// Replaces the file: written under a temporary name with mode 0600, synced, renamed, directory synced.
    ///
    /// # Errors
    /// When it cannot be written; the old content is still there then.
    fn write(&self, name: &str, content: &[u8]) -> io::Result<()>;
    /// Removes the file if there is one.
    ///
    /// # Errors
    /// When it is there and cannot be removed.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file and syncs the directory.
    ///
    /// # Errors
    /// When it cannot be renamed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Whether a file exists.
    ///
    /// # Errors
    /// When the directory cannot be read.
    fn exists(&self, name: &str) -> io::Result<bool>;
    /// Opens a file to be written in place, with mode 0600, and creates it if there is none. To open a database of
    /// redb, use [`open_database`].
    ///
    /// Reads return what the disk holds, not data that an earlier process wrote and could not sync. For a file that
    /// `grows`, disk space is reserved ahead of its needs, if the file system can do that.
    ///
    /// # Errors
    /// When it cannot be opened, or another process has it open.
    fn storage(&self, name: &str, grows: bool) -> io::Result<Box<dyn redb::StorageBackend>>;
    /// How long the next sync will take. Only the simulator's disk returns a time, because simulated time stands still
    /// during a call. A task whose syncs others need not wait for sleeps for this time first, so that the others go on,
    /// as they would beside a thread that syncs.
    fn sync_latency(&self) -> Duration {
        Duration::ZERO
    }
    /// Identifies this directory: no copy of it has the same text while its host is up, and the text changes when the
    /// host restarts. None in the simulator, where directories are not copied and hosts keep their addresses.
    fn instance_id(&self) -> Option<String> {
        None
    }
    /// Its path, for large files on which no decision depends. None in the simulator.
    fn path(&self) -> Option<&std::path::Path> {
        None
    }
}

/// UDP.
pub trait Udp: Debug + Send + Sync {
    /// Binds a socket for quinn.
    ///
    /// # Errors
    /// When the address is not of this host, or is in use.
    fn bind(&self, listen: SocketAddr) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>>;
    /// The address of this host from which packets to `towards` are sent; none while there is no route.
    fn source(&self, destination: SocketAddr) -> Option<IpAddr> {
        let _ = destination;
        None
    }
}

/// All seams of one node.
#[derive(Debug, Clone)]
pub struct Seams {
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub entropy: Arc<dyn Entropy>,
    /// The data directory.
    pub disk: Arc<dyn Disk>,
    /// The network.
    pub udp: Arc<dyn Udp>,
}

/// Passes redb's calls to a boxed backend.
#[derive(Debug)]
struct BoxedBackend(Box<dyn redb::StorageBackend>);

impl redb::StorageBackend for BoxedBackend {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
    fn close(&self) -> io::Result<()> {
        self.0.close()
    }
}

/// Opens the redb database `name`, and creates it if there is none.
///
/// redb refuses a file whose creation was interrupted by a power loss. So a new database is created under a temporary
/// name, `prepare` commits to it, and only then is it renamed.
///
/// # Errors
/// When the disk fails or the file is damaged.
pub fn open_database(
    disk: &dyn Disk,
    name: &str,
    cache_bytes: usize,
    prepare: impl FnOnce(&redb::Database) -> Result<(), redb::Error>,
) -> Result<redb::Database, redb::Error> {
    let open = |name: &str, fresh: bool| -> Result<redb::Database, redb::Error> {
        let backend = BoxedBackend(disk.storage(name, true)?);
        if !fresh && redb::StorageBackend::len(&backend)? == 0 {
            // redb would create a new database in it. A file that was renamed into place was never empty.
            return Err(redb::Error::Corrupted("it is empty".into()));
        }
        Ok(redb::Builder::new().set_cache_size(cache_bytes).create_with_backend(backend)?)
    };
    if disk.exists(name)? {
        let database = open(name, false)?;
        prepare(&database)?;
        return Ok(database);
    }
    let fresh = format!("{name}.new");
    disk.remove(&fresh)?;
    let database = open(&fresh, true)?;
    prepare(&database)?;
    disk.rename(&fresh, name)?;
    Ok(database)
}

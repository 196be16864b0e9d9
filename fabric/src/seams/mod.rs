//! Seams: the traits through which the simulator replaces the real environment.
//!
//! All nondeterministic input passes through them: clocks, entropy, disk and UDP. (Kernel access goes through
//! `smartnode_runtime::Runtime`.) Timers use `tokio::time`, which the simulator controls by pausing the runtime.
//! Deadlines that must account for suspend are computed from [`Clock::boottime`].

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

mod headroom;
mod os;
pub(crate) mod real;
mod udp;

use redb::BackendError;

/// A monotonic clock and a wall clock. Never mix their values.
pub trait Clock: Debug + Send + Sync {
    /// `CLOCK_BOOTTIME`: monotonic, includes suspend, has an arbitrary origin. Leases are computed from it.
    fn boottime(&self) -> Duration;
    /// Time since the Unix epoch, for certificates, timestamps and display. It may jump and drift.
    fn wall(&self) -> Duration;
}

/// A cryptographically secure random source.
pub trait Entropy: Debug + Send + Sync {
    fn fill(&self, out: &mut [u8]);
}

pub fn random_bytes<const N: usize>(entropy: &dyn Entropy) -> [u8; N] {
    let mut out = [0; N];
    entropy.fill(&mut out);
    out
}

/// A node's data directory, which holds small files and redb databases.
///
/// File names are relative paths that consist of letters, digits, `.`, `-`, `_` and at most one `/`. Changes are
/// durable once a method returns.
pub trait Disk: Debug + Send + Sync {
    /// The whole file, or none when there is no such file.
    ///
    /// # Errors
    /// When it cannot be read or exceeds 16 MiB.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>>;
    /// Atomically replaces the file: writes a temporary file with mode 0600, syncs, renames, and syncs the directory.
    /// On error the old content remains.
    fn write(&self, name: &str, content: &[u8]) -> io::Result<()>;
    /// Removes the file if there is one.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file and syncs the directory.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn exists(&self, name: &str) -> io::Result<bool>;
    /// Opens or creates a file (mode 0600) for in-place writes. For redb, use [`open_database`].
    ///
    /// Reads return what is on disk, not cached data that an earlier process failed to sync. If `grows` is set, space
    /// is preallocated where supported.
    ///
    /// # Errors
    /// Fails on IO errors, or if another process has the file open.
    fn open_storage(&self, name: &str, grows: bool) -> io::Result<Box<dyn StorageBackend>>;
    /// The simulated duration of the next fsync; zero for real disks. Simulated time cannot advance during a blocking
    /// call, so background tasks sleep this long before they sync, which lets other tasks run.
    fn sync_latency(&self) -> Duration {
        Duration::ZERO
    }
    /// An id that differs between this directory and any copy of it, and changes when the host reboots. `None` in the
    /// simulator, which never copies directories or changes host addresses.
    fn instance_id(&self) -> Option<String> {
        None
    }
    /// The directory's path, for direct access to large files that do not affect simulated behaviour. `None` in the
    /// simulator.
    fn path(&self) -> Option<&std::path::Path> {
        None
    }
}

pub trait Udp: Debug + Send + Sync {
    /// Binds a socket for quinn.
    ///
    /// # Errors
    /// When the address is not of this host, or is in use.
    fn bind(&self, listen: SocketAddr) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>>;
    /// The local address used to reach `destination`; `None` if there is no route.
    fn source_address(&self, destination: SocketAddr) -> Option<IpAddr> {
        let _ = destination;
        None
    }
}

/// A node's access to its environment, either real or simulated.
#[derive(Debug, Clone)]
pub struct Seams {
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// The data directory.
    pub disk: Arc<dyn Disk>,
    pub udp: Arc<dyn Udp>,
}

/// A file with random access.
#[expect(clippy::len_without_is_empty, reason = "mirrors redb's trait")]
pub trait StorageBackend: Debug + Send + Sync + 'static {
    fn len(&self) -> io::Result<u64>;
    /// Fails unless it fills `out`.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    fn close(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes redb's calls to a boxed backend.
#[derive(Debug)]
struct BoxedBackend(Box<dyn StorageBackend>);

impl redb::StorageBackend for BoxedBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read(offset, out)?)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(offset, data)?)
    }
    fn close(&self) -> Result<(), BackendError> {
        Ok(self.0.close()?)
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
        let backend = BoxedBackend(disk.open_storage(name, true)?);
        if !fresh && backend.0.len()? == 0 {
            // redb would silently create a new database in an empty file. Databases are initialized before they are
            // renamed into place, so an empty one is corrupt.
            return Err(redb::Error::Corrupted("the file is empty".into()));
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

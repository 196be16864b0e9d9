//! The real implementations: kernel clocks, kernel randomness, a directory, UDP sockets. Only `main` and tests use
//! them.
#![expect(clippy::disallowed_methods, reason = "implements the seams with real system calls")]

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ring::rand::SecureRandom;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::RcvBuf;

use super::headroom::{PreallocatedFile, headroom_bytes};
use super::os::{BOOT_CLOCK, RcvBufForce, evict_from_page_cache};
use super::udp::Socket;
use super::{Clock, Disk, Entropy, Seams, Udp};

/// Largest file that [`Disk::read`] reads into memory.
const SMALL_FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
pub struct KernelClock;

impl Clock for KernelClock {
    fn boottime(&self) -> Duration {
        let now = nix::time::clock_gettime(BOOT_CLOCK).expect("the kernel has this clock");
        Duration::from(now)
    }
    fn wall(&self) -> Duration {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }
}

/// Kernel randomness.
#[derive(Debug, Default)]
pub struct KernelEntropy;

impl Entropy for KernelEntropy {
    fn fill(&self, out: &mut [u8]) {
        ring::rand::SystemRandom::new().fill(out).expect("the kernel RNG is available");
    }
}

/// Receive buffer of a UDP socket, bytes.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// UDP sockets of the host.
#[derive(Debug, Default)]
pub struct HostUdp;

impl Udp for HostUdp {
    fn bind(&self, listen: SocketAddr) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        let socket = std::net::UdpSocket::bind(listen)?;
        // A burst of overlay traffic must not cause membership packets to be dropped. Exceed the host's buffer limit if
        // privileged; otherwise use the largest size allowed.
        let _ = setsockopt(&socket, RcvBufForce, &RECEIVE_BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket, RcvBuf, &RECEIVE_BUFFER_BYTES));
        Ok(Arc::new(Socket::new(socket)?))
    }

    fn source_address(&self, destination: SocketAddr) -> Option<IpAddr> {
        // Connecting a UDP socket sends no packet. It only asks the kernel for the route.
        let any: IpAddr =
            if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = std::net::UdpSocket::bind((any, 0)).ok()?;
        socket.connect(destination).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }
}

/// A data directory, created with mode 0700.
#[derive(Debug)]
pub struct HostDirectory {
    root: PathBuf,
}

impl HostDirectory {
    /// Opens the directory, and creates it if there is none.
    pub fn open(root: &Path) -> io::Result<Self> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(root)?;
        Ok(HostDirectory { root: root.to_owned() })
    }

    fn resolve_name(&self, name: &str) -> io::Result<PathBuf> {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"._-/".contains(&b);
        if name.is_empty() || !name.bytes().all(plain) || name.contains("..") || name.starts_with('/') {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid file name {name:?}")));
        }
        Ok(self.root.join(name))
    }

    fn sync_parent(path: &Path) -> io::Result<()> {
        let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        File::open(parent)?.sync_all()
    }

    fn ensure_parent(&self, path: &Path) -> io::Result<()> {
        let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        if parent != self.root && !parent.exists() {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
            Self::sync_parent(parent)?;
        }
        Ok(())
    }
}

/// Runs blocking IO via `block_in_place` where the runtime supports it, so that an fsync never stalls membership or
/// Raft tasks. The single-threaded simulator runs it inline, which takes no simulated time.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

impl Disk for HostDirectory {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = crate::if_found(File::open(self.resolve_name(name)?))? else { return Ok(None) };
        let mut content = Vec::new();
        file.take(SMALL_FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
        if content.len() as u64 > SMALL_FILE_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("{name} exceeds the limit of 16 MiB")));
        }
        Ok(Some(content))
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let path = self.resolve_name(name)?;
        let temporary = self.resolve_name(&format!("{name}.tmp"))?;
        run_blocking(|| {
            self.ensure_parent(&path)?;
            let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(content)?;
            file.sync_all()?;
            std::fs::rename(&temporary, &path)?;
            Self::sync_parent(&path)
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.resolve_name(name)?;
        run_blocking(|| match crate::if_found(std::fs::remove_file(&path))? {
            Some(()) => Self::sync_parent(&path),
            None => Ok(()),
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let to = self.resolve_name(to)?;
        let from = self.resolve_name(from)?;
        run_blocking(|| {
            std::fs::rename(from, &to)?;
            Self::sync_parent(&to)
        })
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.resolve_name(name)?.try_exists()
    }

    fn path(&self) -> Option<&Path> {
        Some(&self.root)
    }

    fn instance_id(&self) -> Option<String> {
        // The boot id distinguishes hosts and reboots. Device and inode distinguish directories on one host.
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let root = std::fs::metadata(&self.root).ok()?;
        Some(format!("{} {}:{}", boot_id.trim(), root.dev(), root.ino()))
    }

    fn open_storage(&self, name: &str, grows: bool) -> io::Result<Box<dyn crate::StorageBackend>> {
        let path = self.resolve_name(name)?;
        self.ensure_parent(&path)?;
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        // Evict the file from the page cache. After a failed fsync, the cache can hold data that never reached the
        // disk. If redb read and relied on it, the next power loss would corrupt the database. The call is advisory, so
        // errors are ignored.
        let _ = evict_from_page_cache(&file);
        let disk = nix::sys::statvfs::statvfs(&self.root);
        let total = disk.map_or(0, |fs| fs.fragment_size().saturating_mul(fs.blocks() as _));
        Ok(Box::new(PreallocatedFile::new(file, if grows { headroom_bytes(total) } else { 0 })?))
    }
}

/// The real implementations, with data in the directory `root`.
pub fn host_seams(root: &Path) -> io::Result<Seams> {
    Ok(Seams {
        clock: Arc::new(KernelClock),
        entropy: Arc::new(KernelEntropy),
        disk: Arc::new(HostDirectory::open(root)?),
        udp: Arc::new(HostUdp),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use redb::{ReadableDatabase, ReadableTable, TableDefinition};

    const TABLE: TableDefinition<u64, u64> = TableDefinition::new("t");

    #[test]
    fn files_round_trip_and_cannot_escape_the_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let disk = HostDirectory::open(&temporary.path().join("data")).unwrap();
        assert_eq!(disk.read("a").unwrap(), None);
        disk.write("a", b"one").unwrap();
        disk.write("sub/a", b"two").unwrap();
        assert_eq!(disk.read("a").unwrap().unwrap(), b"one");
        assert_eq!(disk.read("sub/a").unwrap().unwrap(), b"two");
        assert!(disk.write("../a", b"x").is_err());
        disk.remove("a").unwrap();
        disk.remove("a").unwrap();
        assert!(!disk.exists("a").unwrap());
    }

    #[test]
    fn instance_id_differs_between_directories() {
        let temporary = tempfile::tempdir().unwrap();
        let instance_id = |name: &str| HostDirectory::open(&temporary.path().join(name)).unwrap().instance_id();
        let [one, reopened, copy] = ["one", "one", "copy"].map(instance_id);
        assert!(one.is_some() && one == reopened && one != copy, "{one:?} {reopened:?} {copy:?}");
    }

    #[test]
    fn loopback_destination_has_loopback_source() {
        let here: SocketAddr = ([127, 0, 0, 1], 9).into();
        assert_eq!(HostUdp.source_address(here), Some(here.ip()));
    }

    #[test]
    fn database_persists_across_reopen() {
        let temporary = tempfile::tempdir().unwrap();
        let disk = HostDirectory::open(temporary.path()).unwrap();
        let prepare = |db: &redb::Database| {
            let tx = db.begin_write()?;
            tx.open_table(TABLE)?;
            Ok(tx.commit()?)
        };
        let db = super::super::open_database(&disk, "d.redb", 1 << 20, prepare).unwrap();
        let tx = db.begin_write().unwrap();
        tx.open_table(TABLE).unwrap().insert(1, 2).unwrap();
        tx.commit().unwrap();
        drop(db);
        let db = super::super::open_database(&disk, "d.redb", 1 << 20, prepare).unwrap();
        let found = db.begin_read().unwrap().open_table(TABLE).unwrap().get(1).unwrap().unwrap().value();
        assert_eq!(found, 2);
        assert!(!disk.exists("d.redb.new").unwrap());
    }
}

//! Scans a layer's directory and returns its entries.
//!
//! The machine may be running. Files that disappear during the scan are skipped, and the next pass corrects the result.
//!
//! Block digests are cached between scans, and reused while a file's ctime is unchanged. Writes through a memory
//! mapping do not always update the ctime, so the scanner first flushes the file system. That write-protects mapped
//! pages, which makes the next write update the ctime. Only files last changed at least [`SETTLE_TIME`] before the
//! flush are cached, to allow for clock granularity and long writes. Nothing is cached on file systems without
//! write-back, such as tmpfs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use fabric::Digest;
use fabric::limits::CHUNK_BYTES;
use rustix::fs::{AtFlags, FileType, SeekFrom, Stat};
use thiserror::Error;

use super::confined::{ConfinedDir, Xattrs, xattr_names};
use super::entry::{
    Layer, LayerEntryV1, LayerError, LayerKindV1, LimitCounter, block_count, block_len, display_path, is_portable_xattr,
};
use super::limits::*;
use crate::zeros::is_zero;

/// Why a layer cannot be scanned.
#[derive(Debug, Error)]
pub enum ScanError {
    #[error("failed to read {path:?}")]
    Io {
        /// Relative path.
        path: String,
        source: io::Error,
    },
    #[error(transparent)]
    Layer(#[from] LayerError),
    /// An entry cannot be transferred.
    #[error("cannot move {path:?}: {what}")]
    Unmovable {
        /// Relative path.
        path: String,
        what: &'static str,
    },
}

fn io_error(path: &[u8]) -> impl FnOnce(io::Error) -> ScanError + '_ {
    move |source| ScanError::Io { path: display_path(path), source }
}

/// Whether the error means that the entry was removed or replaced during the scan.
fn vanished(error: &io::Error) -> bool {
    let Some(code) = error.raw_os_error() else { return false };
    let gone = [rustix::io::Errno::NOENT, rustix::io::Errno::LOOP, rustix::io::Errno::NOTDIR, rustix::io::Errno::STALE];
    gone.iter().any(|errno| errno.raw_os_error() == code)
}

/// An inode's identity: device and number.
type Inode = (u64, u64);
/// An inode's change time: seconds and nanoseconds.
type Ctime = (i64, u64);

#[derive(Debug)]
struct ScannedFile {
    ctime: Ctime,
    size: u64,
    blocks: Vec<Digest>,
}

/// Scans one layer repeatedly, caching the digests of unchanged files.
#[derive(Debug)]
pub struct Scanner {
    cache_bytes_min: u64,
    settle_time: Duration,
    cache: BTreeMap<Inode, ScannedFile>,
    /// Sockets skipped by the last scan: they are useless without the process that created them.
    pub skipped_sockets: usize,
}

struct ScannedEntry {
    entry: LayerEntryV1,
    inode: Inode,
    ctime: Ctime,
    links: u64,
}

impl Default for Scanner {
    fn default() -> Self {
        Scanner::new(SCAN_CACHE_BYTES_MIN, SETTLE_TIME)
    }
}

impl Scanner {
    /// Caches files only in layers of at least `cache_bytes_min`, and only after they were unchanged for `settle_time`.
    fn new(cache_bytes_min: u64, settle_time: Duration) -> Self {
        Scanner { cache_bytes_min, settle_time, cache: BTreeMap::new(), skipped_sockets: 0 }
    }

    /// Scans the directory `root`. With `is_final` no further scan follows, so the flush that makes digests cacheable
    /// is skipped.
    pub fn scan(&mut self, root: &Path, is_final: bool) -> Result<Layer, ScanError> {
        let root_dir = ConfinedDir::open(root).map_err(io_error(b""))?;
        let mut found = self.walk(&root_dir)?;
        found.sort_by(|a, b| a.entry.path.cmp(&b.entry.path));
        // A directory that changes while it is read may return an entry twice.
        found.dedup_by(|b, a| a.entry.path == b.entry.path);
        let size = |item: &ScannedEntry| if let LayerKindV1::File { size, .. } = item.entry.kind { size } else { 0 };
        let cutoff = match is_final || found.iter().map(size).sum::<u64>() < self.cache_bytes_min {
            true => None,
            false => flush_cutoff(&root_dir, self.settle_time).map_err(io_error(b""))?,
        };
        let mut first_path_by_inode: BTreeMap<Inode, Vec<u8>> = BTreeMap::new();
        let mut next_cache = BTreeMap::new();
        let mut limits = LimitCounter::default();
        let mut layer = Layer::default();
        for mut item in found {
            if let LayerKindV1::File { .. } = item.entry.kind {
                if let Some(of) = first_path_by_inode.get(&item.inode) {
                    item.entry.kind = LayerKindV1::Hardlink { of: of.clone() };
                    item.entry.xattrs.clear();
                } else {
                    match self.scan_file(&root_dir, &mut item, cutoff, &mut next_cache) {
                        Ok(()) => {}
                        Err(ScanError::Io { source, .. }) if vanished(&source) => continue,
                        Err(error) => return Err(error),
                    }
                    if item.links > 1 {
                        first_path_by_inode.insert(item.inode, item.entry.path.clone());
                    }
                }
            }
            limits.add(&item.entry)?;
            layer.entries.push(item.entry);
        }
        self.cache = next_cache;
        Ok(layer)
    }

    fn walk(&mut self, root_dir: &ConfinedDir) -> Result<Vec<ScannedEntry>, ScanError> {
        self.skipped_sockets = 0;
        let mut todo: Vec<Vec<u8>> = vec![Vec::new()];
        let mut found = Vec::new();
        while let Some(path) = todo.pop() {
            let dir = match root_dir.open_dir(&path) {
                Ok(dir) => dir,
                Err(error) if vanished(&error) && !path.is_empty() => continue,
                Err(error) => return Err(io_error(&path)(error)),
            };
            let stat = rustix::fs::fstat(&dir).map_err(io::Error::from).map_err(io_error(&path))?;
            let mut item = entry_from_stat(&path, LayerKindV1::Dir, &stat);
            item.entry.xattrs = read_xattrs(dir.as_fd(), &path)?;
            found.push(item);
            let children = rustix::fs::Dir::read_from(&dir).map_err(io::Error::from).map_err(io_error(&path))?;
            for child in children {
                let child = child.map_err(io::Error::from).map_err(io_error(&path))?;
                let name = child.file_name().to_bytes();
                if name == b"." || name == b".." {
                    continue;
                }
                let child_path = if path.is_empty() { name.to_vec() } else { [&path, name].join(&b'/') };
                self.scan_child(dir.as_fd(), name, child_path, &mut todo, &mut found)?;
                if found.len() + todo.len() > TREE_ENTRIES_MAX {
                    return Err(LayerError::Limit { what: "entries", max: TREE_ENTRIES_MAX as u64 }.into());
                }
            }
        }
        Ok(found)
    }

    fn scan_child(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        path: Vec<u8>,
        todo: &mut Vec<Vec<u8>>,
        found: &mut Vec<ScannedEntry>,
    ) -> Result<(), ScanError> {
        let stat = match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from) {
            Ok(stat) => stat,
            Err(error) if vanished(&error) => return Ok(()),
            Err(error) => return Err(io_error(&path)(error)),
        };
        if path.len() > PATH_BYTES_MAX {
            return Err(ScanError::Unmovable { path: display_path(&path), what: "path is too long" });
        }
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => {
                todo.push(path);
                return Ok(());
            }
            FileType::RegularFile => LayerKindV1::File { size: stat.st_size as u64, blocks: Vec::new() },
            FileType::Symlink => match rustix::fs::readlinkat(dir, name, Vec::new()).map_err(io::Error::from) {
                Ok(target) => LayerKindV1::Symlink { target: target.into_bytes() },
                Err(_) => return Ok(()),
            },
            FileType::Fifo => LayerKindV1::Fifo,
            FileType::CharacterDevice if stat.st_rdev == 0 => LayerKindV1::Whiteout,
            FileType::Socket => {
                self.skipped_sockets += 1;
                return Ok(());
            }
            _ => {
                return Err(ScanError::Unmovable { path: display_path(&path), what: "device nodes are not supported" });
            }
        };
        let whiteout = kind == LayerKindV1::Whiteout;
        let mut item = entry_from_stat(&path, kind, &stat);
        if whiteout {
            // Only the name of a whiteout matters; its owner and time are not part of the layer.
            item.entry = LayerEntryV1 { mode: 0, uid: 0, gid: 0, mtime_s: 0, mtime_ns: 0, ..item.entry };
        }
        found.push(item);
        Ok(())
    }

    /// Determines a file's size, blocks and attributes.
    fn scan_file(
        &self,
        root_dir: &ConfinedDir,
        item: &mut ScannedEntry,
        cutoff: Option<Ctime>,
        next_cache: &mut BTreeMap<Inode, ScannedFile>,
    ) -> Result<(), ScanError> {
        let path = item.entry.path.clone();
        let file = root_dir.open_read(&path).map_err(io_error(&path))?;
        let stat = rustix::fs::fstat(&file).map_err(io::Error::from).map_err(io_error(&path))?;
        let (size, changed) = (stat.st_size as u64, ctime(&stat));
        if size > TREE_FILE_BYTES_MAX {
            return Err(LayerError::Limit { what: "bytes per file", max: TREE_FILE_BYTES_MAX }.into());
        }
        item.entry = entry_from_stat(&path, LayerKindV1::Dir, &stat).entry;
        item.entry.xattrs = read_xattrs(file.as_fd(), &path)?;
        let inode = (stat.st_dev, stat.st_ino);
        let reused = self.cache.get(&inode).filter(|cached| cached.ctime == changed && cached.size == size);
        let blocks = match reused {
            Some(cached) => cached.blocks.clone(),
            None => hash_blocks(&file, size).map_err(io_error(&path))?,
        };
        let is_settled = cutoff.is_some_and(|before| changed <= before && changed == item.ctime);
        if reused.is_some() || is_settled {
            next_cache.insert(inode, ScannedFile { ctime: changed, size, blocks: blocks.clone() });
        }
        item.entry.kind = LayerKindV1::File { size, blocks };
        item.inode = inode;
        Ok(())
    }
}

fn ctime(stat: &Stat) -> Ctime {
    (stat.st_ctime, stat.st_ctime_nsec)
}

fn entry_from_stat(path: &[u8], kind: LayerKindV1, stat: &Stat) -> ScannedEntry {
    let entry = LayerEntryV1 {
        path: path.to_vec(),
        kind,
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime_s: stat.st_mtime,
        mtime_ns: stat.st_mtime_nsec as u32,
        xattrs: Vec::new(),
    };
    #[allow(clippy::useless_conversion, reason = "st_nlink is u64 on x86-64 and u32 on ARM64")]
    let links = u64::from(stat.st_nlink);
    ScannedEntry { entry, inode: (stat.st_dev, stat.st_ino), ctime: ctime(stat), links }
}

/// Flushes the file system, and returns the latest change time of files whose digests may be cached. Returns `None` if
/// a flush does not write-protect mapped pages.
fn flush_cutoff(root_dir: &ConfinedDir, settle_time: Duration) -> io::Result<Option<Ctime>> {
    const WRITEBACK_FS: [i64; 3] = [0xEF53, 0x5846_5342, 0x9123_683E]; // ext4, XFS, Btrfs
    let kind = rustix::fs::fstatfs(root_dir.fd())?.f_type;
    if !WRITEBACK_FS.contains(&kind) {
        return Ok(None);
    }
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_REALTIME)?;
    root_dir.sync_file_system()?;
    Ok(Some((now.tv_sec() - settle_time.as_secs() as i64, now.tv_nsec() as u64)))
}

fn read_xattrs(fd: BorrowedFd<'_>, path: &[u8]) -> Result<Xattrs, ScanError> {
    let (mut out, mut value, mut bytes) = (Vec::new(), vec![0; 64 * 1024], 0);
    for name in xattr_names(fd).map_err(io_error(path))? {
        if name == b"trusted.overlay.metacopy" {
            return Err(ScanError::Unmovable {
                path: display_path(path),
                what: "the disk layer holds only the file's metadata, not its content (overlayfs metacopy)",
            });
        }
        if !is_portable_xattr(&name) {
            continue;
        }
        let length = match rustix::fs::fgetxattr(fd, name.as_slice(), value.as_mut_slice()) {
            Ok(length) => length,
            Err(rustix::io::Errno::NODATA) => continue,
            Err(error) => return Err(io_error(path)(error.into())),
        };
        // Check the limit while reading, before all attributes are in memory.
        bytes += name.len() + length;
        if bytes > XATTR_BYTES_MAX {
            let what = "bytes of extended attributes per entry";
            return Err(LayerError::Limit { what, max: XATTR_BYTES_MAX as u64 }.into());
        }
        out.push((name, value[..length].to_vec()));
    }
    out.sort();
    Ok(out)
}

fn hash_blocks(file: &File, size: u64) -> io::Result<Vec<Digest>> {
    let count = block_count(size) as u32;
    let mut blocks = vec![Digest::default(); count as usize];
    let mut buffer = vec![0; CHUNK_BYTES.min(size as usize)];
    let mut index = 0;
    while index < count {
        // Holes are skipped without reading them.
        match rustix::fs::seek(file, SeekFrom::Data(u64::from(index) * CHUNK_BYTES as u64)) {
            Ok(data) => index = (data / CHUNK_BYTES as u64) as u32,
            Err(rustix::io::Errno::NXIO) => break,
            Err(rustix::io::Errno::INVAL) => {}
            Err(error) => return Err(error.into()),
        }
        if index >= count {
            break;
        }
        let block = &mut buffer[..block_len(size, index)];
        read_zero_padded(file, index, block)?;
        if !is_zero(block) {
            blocks[index as usize] = Digest::of(block);
        }
        index += 1;
    }
    Ok(blocks)
}

/// Reads a block; the part after the end of the file reads as zeros.
fn read_zero_padded(file: &File, index: u32, block: &mut [u8]) -> io::Result<()> {
    let at = u64::from(index) * CHUNK_BYTES as u64;
    let mut done = 0;
    while done < block.len() {
        match file.read_at(&mut block[done..], at + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    block[done..].fill(0);
    Ok(())
}

/// Rereads one block. Returns `None` if the file was removed or the block no longer matches `digest`.
pub fn read_block(
    root_dir: &ConfinedDir,
    path: &[u8],
    size: u64,
    index: u32,
    digest: &Digest,
) -> io::Result<Option<Vec<u8>>> {
    let file = match root_dir.open_read(path) {
        Ok(file) => file,
        Err(error) if vanished(&error) || error.kind() == io::ErrorKind::InvalidInput => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut block = vec![0; block_len(size, index)];
    read_zero_padded(&file, index, &mut block)?;
    Ok((Digest::of(&block) == *digest).then_some(block))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "builds a layer as files of the host")]
mod tests {
    use super::*;

    #[test]
    fn scanner_rereads_only_changed_files() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        for name in ["changes", "stays"] {
            std::fs::write(root.join(name), b"0123456789").unwrap();
        }
        let mut scanner = Scanner::new(0, Duration::ZERO);
        let first = scanner.scan(root, false).unwrap();
        let is_ext4 = rustix::fs::statfs(root).unwrap().f_type == 0xEF53;
        if is_ext4 {
            assert_eq!(scanner.cache.len(), 2);
        }
        assert_eq!(scanner.scan(root, false).unwrap(), first);
        let file = File::options().write(true).open(root.join("changes")).unwrap();
        file.write_all_at(b"x", 0).unwrap();
        let second = scanner.scan(root, true).unwrap();
        assert_eq!(second, Scanner::default().scan(root, true).unwrap());
        assert_ne!(second.digest(), first.digest());
        // The default scanner caches nothing here, because the files are too recent and the layer is too small.
        let mut default_scanner = Scanner::default();
        default_scanner.scan(root, false).unwrap();
        assert!(default_scanner.cache.is_empty());
    }
}

//! A simulated file system for the volume engine, with directories, hard links, holes and modification times.
//!
//! A power cut treats each file and each directory as on [`super::HostDisk`], independently of the others. Syncing a new
//! file also persists its name, as on ext4, XFS and btrfs. A block of zeros is a hole.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use smartnode_volume_store::{BlockFile, Files, OpenMode};

use super::content::{Content, WriteLoss};
use super::directory::{Directory, Inode};
use crate::power::{PowerSupply, PowerSwitch};

const BLOCK_BYTES: usize = 4096;
/// The probability that a file or directory loses all its changes, whatever the others keep.
const DROP_ALL_PROBABILITY: f64 = 0.25;

/// An operation that changes the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Creates a name, or writes to a hole. Fails on a full disk.
    Allocate,
    Change,
    Sync,
}

/// The operation that a fault precedes, counted from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    Operation(u64),
    /// Counts only syncs. A power cut has the most possible outcomes just before one.
    Sync(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// Ends the process. Its unsynced changes stay in the cache, unless [`FileSystem::cut_power`] follows.
    Stop,
    /// Fills the disk until [`FileSystem::free_space`].
    FullDisk,
}

#[derive(Debug, Clone, Default)]
struct StoredFile {
    content: Content,
    modified: u64,
    synced_modified: u64,
    /// The directory in which the file was created.
    directory: PathBuf,
}

#[derive(Debug, Clone, Default)]
struct Tree {
    files: BTreeMap<Inode, StoredFile>,
    directories: BTreeMap<PathBuf, Directory>,
    /// Counts the operations. Modification times and inode numbers are taken from it.
    clock: u64,
}

/// Splits a path into its directory and its name.
fn split(path: &Path) -> io::Result<(&Path, &str)> {
    let name = path.file_name().and_then(|name| name.to_str());
    path.parent().zip(name).ok_or_else(|| ErrorKind::InvalidInput.into())
}

impl Tree {
    fn directory(&mut self, path: &Path) -> io::Result<&mut Directory> {
        self.directories.get_mut(path).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn file(&mut self, inode: Inode) -> io::Result<&mut StoredFile> {
        self.files.get_mut(&inode).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn find(&mut self, path: &Path) -> io::Result<Inode> {
        let (directory, name) = split(path)?;
        self.directory(directory)?.get(name).ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Returns a file's content for a change.
    fn modify(&mut self, inode: Inode) -> io::Result<&mut Content> {
        let now = self.clock;
        let file = self.file(inode)?;
        file.modified = now;
        Ok(&mut file.content)
    }

    fn sync(&mut self, inode: Inode, with_time: bool) -> io::Result<()> {
        let file = self.file(inode)?;
        file.content.sync();
        if with_time {
            file.synced_modified = file.modified;
        }
        let directory = file.directory.clone();
        self.directory(&directory)?.sync_link(inode);
        Ok(())
    }
}

/// The first offset at or after `from` that is in a hole, or is not.
fn seek(bytes: &[u8], from: u64, is_hole: bool) -> Option<u64> {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    if from >= bytes.len() as u64 {
        return None;
    }
    let first = from as usize / BLOCK_BYTES;
    let mut blocks = bytes[first * BLOCK_BYTES..].chunks(BLOCK_BYTES);
    let skipped = blocks.position(|block| (block == &ZEROS[..block.len()]) == is_hole)?;
    Some(from.max(((first + skipped) * BLOCK_BYTES) as u64))
}

fn next_hole(bytes: &[u8], from: u64) -> u64 {
    seek(bytes, from, true).unwrap_or_else(|| from.max(bytes.len() as u64))
}

#[derive(Debug, Default)]
struct Medium {
    tree: Tree,
    switch: PowerSwitch,
    armed: Option<(Trigger, Interruption)>,
    operations: Vec<Operation>,
    is_stopped: bool,
    is_full: bool,
    ignores_syncs: bool,
    /// Set during [`Files::sync_files`], which is one operation and also persists modification times.
    is_syncing_files: bool,
}

fn process_ended() -> io::Error {
    io::Error::other("the process has ended (simulated)")
}

impl Medium {
    /// Counts an operation, and triggers the armed fault if it is due.
    fn step(&mut self, operation: Operation) -> io::Result<()> {
        self.operations.push(operation);
        self.tree.clock += 1;
        let Some((trigger, interruption)) = self.armed else { return Ok(()) };
        let remaining = match trigger {
            Trigger::Operation(left) => left.checked_sub(1).map(Trigger::Operation),
            Trigger::Sync(left) if operation == Operation::Sync => left.checked_sub(1).map(Trigger::Sync),
            Trigger::Sync(_) => Some(trigger),
        };
        self.armed = remaining.map(|trigger| (trigger, interruption));
        match (remaining, interruption) {
            (Some(_), _) => {}
            (None, Interruption::FullDisk) => self.is_full = true,
            (None, Interruption::Stop) => {
                self.is_stopped = true;
                self.switch.off();
                return Err(process_ended());
            }
        }
        Ok(())
    }

    fn link(&mut self, path: &Path, inode: Inode) -> io::Result<()> {
        let (directory, name) = split(path)?;
        if self.tree.directory(directory)?.get(name).is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.step(Operation::Allocate)?;
        if self.is_full {
            return Err(ErrorKind::StorageFull.into());
        }
        self.tree.directory(directory)?.link(name, inode);
        Ok(())
    }

    fn create(&mut self, path: &Path) -> io::Result<Inode> {
        let (now, directory) = (self.tree.clock, split(path)?.0.to_owned());
        self.link(path, now)?;
        let file = StoredFile { content: Content::default(), modified: now, synced_modified: now, directory };
        self.tree.files.insert(now, file);
        Ok(now)
    }

    /// On a full disk, the write ends at the first hole.
    fn write(&mut self, inode: Inode, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let allocated = (next_hole(self.tree.file(inode)?.content.bytes(), offset) - offset) as usize;
        self.step(if allocated < bytes.len() { Operation::Allocate } else { Operation::Change })?;
        let written = if self.is_full { &bytes[..allocated.min(bytes.len())] } else { bytes };
        if !written.is_empty() {
            let (content, end) = (self.tree.modify(inode)?, offset + written.len() as u64);
            // The length is a separate change, so that appended data can be torn too.
            if end > content.bytes().len() as u64 {
                content.set_len(end);
            }
            content.write(offset, written);
        }
        if written.len() < bytes.len() { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

/// The simulator's handle to a file system, used to inject faults.
#[derive(Debug, Default)]
pub struct FileSystem {
    medium: Arc<Mutex<Medium>>,
}

impl FileSystem {
    /// Starts a process, and returns its view. The handles of earlier processes stop working.
    pub fn start_process(&self) -> Arc<dyn Files> {
        let mut medium = self.medium.lock();
        medium.is_stopped = false;
        Arc::new(Process { medium: self.medium.clone(), supply: medium.switch.on() })
    }

    /// An independent duplicate with the same unsynced changes, and without faults.
    pub fn fork(&self) -> FileSystem {
        let medium = Medium { tree: self.medium.lock().tree.clone(), ..Medium::default() };
        FileSystem { medium: Arc::new(Mutex::new(medium)) }
    }

    pub fn arm(&self, trigger: Trigger, interruption: Interruption) {
        self.medium.lock().armed = Some((trigger, interruption));
    }

    /// Whether [`Interruption::Stop`] has ended the latest process.
    pub fn is_stopped(&self) -> bool {
        self.medium.lock().is_stopped
    }

    pub fn free_space(&self) {
        self.medium.lock().is_full = false;
    }

    /// Makes file syncs succeed without effect, as on a drive that ignores flushes.
    pub fn ignore_syncs(&self) {
        self.medium.lock().ignores_syncs = true;
    }

    /// All operations so far, in order.
    pub fn operations(&self) -> Vec<Operation> {
        self.medium.lock().operations.clone()
    }

    /// Chooses at random which unsynced changes survive. Returns whether a write survived only in part.
    pub fn cut_power(&self, loss: WriteLoss, rng: &mut StdRng) -> bool {
        let mut medium = self.medium.lock();
        medium.switch.off();
        let Tree { files, directories, .. } = &mut medium.tree;
        let choose = |rng: &mut StdRng| if rng.random_bool(DROP_ALL_PROBABILITY) { WriteLoss::DropAll } else { loss };
        for directory in directories.values_mut() {
            directory.cut_power(choose(rng), rng);
        }
        let linked: BTreeSet<Inode> = directories.values().flat_map(Directory::linked_inodes).collect();
        files.retain(|inode, _| linked.contains(inode));
        let mut is_torn = false;
        for file in files.values_mut() {
            is_torn |= file.content.cut_power(choose(rng), rng);
            if loss != WriteLoss::DropAll && rng.random_bool(0.5) {
                file.synced_modified = file.modified;
            }
            file.modified = file.synced_modified;
        }
        is_torn
    }

    /// Flips one bit of a file's durable data, and keeps its modification time. Returns whether it found any data.
    pub fn flip_bit(&self, path: &Path, rng: &mut StdRng) -> io::Result<bool> {
        let mut medium = self.medium.lock();
        let inode = medium.tree.find(path)?;
        Ok(medium.tree.file(inode)?.content.flip_bit(rng))
    }
}

/// The file system as seen by one process.
#[derive(Debug, Clone)]
struct Process {
    medium: Arc<Mutex<Medium>>,
    supply: PowerSupply,
}

impl Process {
    fn with_medium<T>(&self, work: impl FnOnce(&mut Medium) -> io::Result<T>) -> io::Result<T> {
        if self.supply.is_on() { work(&mut self.medium.lock()) } else { Err(process_ended()) }
    }
}

impl Files for Process {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn BlockFile>> {
        let inode = self.with_medium(|medium| match medium.tree.find(path) {
            Err(_) if mode == OpenMode::Create => medium.create(path),
            found => found,
        })?;
        let is_writable = matches!(mode, OpenMode::Write | OpenMode::Create);
        Ok(Arc::new(OpenFile { process: self.clone(), inode, is_writable }))
    }

    fn modified(&self, path: &Path) -> io::Result<SystemTime> {
        self.with_medium(|medium| {
            let inode = medium.tree.find(path)?;
            Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(medium.tree.file(inode)?.modified))
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let (directory, name) = split(path)?;
        self.with_medium(|medium| {
            medium.tree.find(path)?;
            medium.step(Operation::Change)?;
            medium.tree.directory(directory)?.unlink(name);
            Ok(())
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let ((directory, old), (target, new)) = (split(from)?, split(to)?);
        if directory != target {
            return Err(io::Error::new(ErrorKind::Unsupported, "renames between directories are not simulated"));
        }
        self.with_medium(|medium| {
            medium.tree.find(from)?;
            medium.step(Operation::Change)?;
            medium.tree.directory(directory)?.rename(old, new);
            Ok(())
        })
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.with_medium(|medium| {
            let inode = medium.tree.find(from)?;
            medium.link(to, inode)
        })
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.with_medium(|medium| {
            if medium.tree.directories.contains_key(path) {
                return Ok(());
            }
            medium.step(Operation::Allocate)?;
            if medium.is_full {
                return Err(ErrorKind::StorageFull.into());
            }
            medium.tree.directories.insert(path.to_owned(), Directory::default());
            Ok(())
        })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.with_medium(|medium| {
            medium.step(Operation::Sync)?;
            medium.tree.directory(path).map(Directory::sync)
        })
    }

    fn sync_files(&self, files: &[&dyn BlockFile]) -> io::Result<()> {
        self.with_medium(|medium| medium.step(Operation::Sync))?;
        self.medium.lock().is_syncing_files = true;
        let synced = files.iter().try_for_each(|file| file.sync_content());
        self.medium.lock().is_syncing_files = false;
        synced
    }
}

#[derive(Debug)]
struct OpenFile {
    process: Process,
    inode: Inode,
    is_writable: bool,
}

impl OpenFile {
    fn read<T>(&self, read: impl FnOnce(&[u8]) -> T) -> io::Result<T> {
        self.process.with_medium(|medium| Ok(read(medium.tree.file(self.inode)?.content.bytes())))
    }

    fn change(&self, work: impl FnOnce(&mut Medium) -> io::Result<()>) -> io::Result<()> {
        if self.is_writable { self.process.with_medium(work) } else { Err(ErrorKind::PermissionDenied.into()) }
    }
}

impl BlockFile for OpenFile {
    fn length(&self) -> io::Result<u64> {
        self.read(|content| content.len() as u64)
    }

    fn resize(&self, length: u64) -> io::Result<()> {
        self.change(|medium| {
            medium.step(Operation::Change)?;
            medium.tree.modify(self.inode)?.set_len(length);
            Ok(())
        })
    }

    fn read_into(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(|content| {
            // An empty read also succeeds beyond the end.
            let rest = content.get(offset as usize..).unwrap_or_default();
            rest.get(..bytes.len()).map(|found| bytes.copy_from_slice(found))
        })?
        .ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }

    fn write_from(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.change(|medium| medium.write(self.inode, offset, bytes))
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        self.change(|medium| {
            medium.step(Operation::Change)?;
            let content = medium.tree.modify(self.inode)?;
            let zeros = vec![0; length.min((content.bytes().len() as u64).saturating_sub(offset)) as usize];
            if !zeros.is_empty() {
                content.write(offset, &zeros);
            }
            Ok(())
        })
    }

    fn sync_content(&self) -> io::Result<()> {
        self.process.with_medium(|medium| {
            let with_time = medium.is_syncing_files;
            if !with_time {
                medium.step(Operation::Sync)?;
            }
            if medium.ignores_syncs { Ok(()) } else { medium.tree.sync(self.inode, with_time) }
        })
    }

    fn next_data(&self, from: u64) -> Option<u64> {
        self.read(|content| seek(content, from, false)).unwrap_or(Some(from))
    }

    fn next_hole(&self, from: u64) -> u64 {
        self.read(|content| next_hole(content, from)).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests;

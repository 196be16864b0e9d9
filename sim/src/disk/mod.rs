//! A simulated disk. It holds small files and databases, and a power cut may lose, tear or reorder their unsynced
//! writes.
//!
//! [`HostDisk`] outlives crashes, while [`SimDisk`] is one boot's view and stops working when that boot loses power.
//! [`fabric::Disk`] promises durability per call, but the steps within a call (write, sync, rename, directory
//! sync) are simulated individually. A power cut can be scheduled ("armed") between any two steps, or inside a redb
//! commit. A crash between scheduler steps could never hit these points.
//!
//! Operations return immediately. Their durations are summed, and the simulator then stalls the host for that long,
//! unless the caller has already slept for the sync ([`Disk::sync_latency`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fabric::Disk;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

mod content;
mod directory;
mod file_system;

use content::Content;
pub use content::WriteLoss;
use directory::{Directory, Inode};
pub use file_system::{FileSystem, Interruption, Operation, Trigger};

use crate::limits::{DISK_BYTES, HEADROOM_BYTES, SMALL_FILE_BYTES_MAX, SYNC_US};
use crate::power::{PowerSupply, PowerSwitch};

/// Counts of a disk's operations and faults since the simulation started.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct DiskCounts {
    /// Syncs of files and directories.
    pub syncs: u64,
    /// Total time that syncs have stalled the host, in microseconds. Excludes syncs whose latency the caller simulated
    /// by sleeping.
    pub stalled_us: u64,
    pub power_cuts: u64,
    /// Power cuts after which a write had survived only in part.
    pub torn_cuts: u64,
    /// Operations that failed because the disk was full.
    pub disk_full_errors: u64,
    /// Syncs that failed because of a fault.
    pub failed_syncs: u64,
    /// Writes that failed because of a fault.
    pub failed_writes: u64,
}

impl DiskCounts {
    pub fn failures(&self) -> u64 {
        self.disk_full_errors + self.failed_syncs + self.failed_writes
    }
}

/// The faults currently injected into a disk.
#[derive(Debug, Clone, Copy)]
pub struct DiskFaults {
    /// Capacity in bytes. Writes beyond it fail with `StorageFull`.
    pub capacity_bytes: u64,
    /// Number of upcoming syncs that fail with an I/O error.
    pub failing_syncs: u32,
    /// Number of upcoming writes that fail with an I/O error.
    pub failing_writes: u32,
    /// Duration of each sync, in microseconds.
    pub sync_us: u64,
}

impl Default for DiskFaults {
    fn default() -> Self {
        DiskFaults { capacity_bytes: DISK_BYTES, failing_syncs: 0, failing_writes: 0, sync_us: SYNC_US }
    }
}

#[derive(Debug)]
struct Medium {
    files: BTreeMap<Inode, Content>,
    names: Directory,
    next_inode: Inode,
    /// Databases that the current boot has open.
    open: BTreeSet<Inode>,
    /// Files that preallocate blocks beyond their end.
    preallocating: BTreeSet<Inode>,
    /// For each preallocating file, the offset up to which it can still grow on a full disk.
    allocated_ends: BTreeMap<Inode, u64>,
    switch: PowerSwitch,
    rng: StdRng,
    /// The power is cut after this many more operations.
    armed_cut: Option<(u64, WriteLoss)>,
    faults: DiskFaults,
    /// Whether a caller has already slept for the latency of the next sync, so that the sync need not stall the host.
    slept_for_sync: bool,
    counts: DiskCounts,
}

impl Medium {
    fn cut_power(&mut self, loss: WriteLoss) {
        self.names.cut_power(loss, &mut self.rng);
        let mut torn = false;
        for file in self.files.values_mut() {
            torn |= file.cut_power(loss, &mut self.rng);
        }
        self.counts.torn_cuts += u64::from(torn);
        self.open.clear();
        self.drop_unlinked();
        self.armed_cut = None;
        self.counts.power_cuts += 1;
        self.switch.off();
    }

    fn drop_unlinked(&mut self) {
        let (linked, open) = (self.names.linked_inodes(), &self.open);
        self.files.retain(|inode, _| linked.contains(inode) || open.contains(inode));
        self.preallocating.retain(|inode| self.files.contains_key(inode));
    }

    /// Counts one step. Returns an error if the armed power cut triggers here.
    fn step(&mut self) -> io::Result<()> {
        match self.armed_cut {
            Some((0, loss)) => {
                self.cut_power(loss);
                Err(power_lost())
            }
            Some((left, loss)) => {
                self.armed_cut = Some((left - 1, loss));
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn file(&mut self, inode: Inode) -> io::Result<&mut Content> {
        self.files.get_mut(&inode).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn create(&mut self, name: &str) -> Inode {
        self.next_inode += 1;
        self.files.insert(self.next_inode, Content::default());
        self.names.link(name, self.next_inode);
        self.next_inode
    }

    fn ensure_fits(&mut self, inode: Inode, end: u64) -> io::Result<()> {
        if self.allocated_ends.get(&inode).is_some_and(|to| end <= *to) {
            return Ok(());
        }
        let grows = end.saturating_sub(self.file(inode)?.bytes().len() as u64);
        let used: u64 = self.files.values().map(|file| file.bytes().len() as u64).sum();
        if grows > 0 && used + grows > self.faults.capacity_bytes {
            self.counts.disk_full_errors += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn write(&mut self, inode: Inode, at: u64, data: &[u8]) -> io::Result<()> {
        self.step()?;
        let end = at.checked_add(data.len() as u64).ok_or(io::ErrorKind::FileTooLarge)?;
        self.ensure_fits(inode, end)?;
        if let Some(left) = self.faults.failing_writes.checked_sub(1) {
            self.faults.failing_writes = left;
            self.counts.failed_writes += 1;
            return Err(io_error());
        }
        self.file(inode)?.write(at, data);
        Ok(())
    }

    fn set_len(&mut self, inode: Inode, length: u64) -> io::Result<()> {
        self.step()?;
        self.ensure_fits(inode, length)?;
        self.file(inode)?.set_len(length);
        Ok(())
    }

    fn sync(&mut self, inode: Inode) -> io::Result<()> {
        self.begin_sync()?;
        if self.sync_fails() {
            self.file(inode)?.fail_sync();
            return Err(io_error());
        }
        self.file(inode)?.sync();
        Ok(())
    }

    fn begin_sync(&mut self) -> io::Result<()> {
        self.step()?;
        self.counts.syncs += 1;
        let slept = std::mem::take(&mut self.slept_for_sync);
        self.counts.stalled_us += if slept { 0 } else { self.faults.sync_us };
        Ok(())
    }

    /// Whether the current sync fails.
    fn sync_fails(&mut self) -> bool {
        let left = self.faults.failing_syncs.checked_sub(1);
        self.faults.failing_syncs = left.unwrap_or(0);
        self.counts.failed_syncs += u64::from(left.is_some());
        left.is_some()
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        self.begin_sync()?;
        if self.sync_fails() {
            return Err(io_error());
        }
        self.names.sync();
        self.drop_unlinked();
        Ok(())
    }
}

fn io_error() -> io::Error {
    io::Error::other("input/output error (simulated)")
}

fn power_lost() -> io::Error {
    io::Error::other("power lost")
}

/// The simulator's handle to a host's disk, used to inject faults.
#[derive(Debug, Clone)]
pub struct HostDisk {
    medium: Arc<Mutex<Medium>>,
}

impl HostDisk {
    /// An empty disk. `rng` decides which writes survive a power cut.
    pub fn new(rng: StdRng) -> Self {
        let medium = Medium {
            files: BTreeMap::new(),
            names: Directory::default(),
            next_inode: 0,
            open: BTreeSet::new(),
            preallocating: BTreeSet::new(),
            allocated_ends: BTreeMap::new(),
            switch: PowerSwitch::default(),
            rng,
            armed_cut: None,
            faults: DiskFaults::default(),
            slept_for_sync: false,
            counts: DiskCounts::default(),
        };
        HostDisk { medium: Arc::new(Mutex::new(medium)) }
    }

    /// Turns the host on. Returns its power supply, and this boot's view of the disk.
    pub fn boot(&self) -> (PowerSupply, Arc<SimDisk>) {
        let mut medium = self.medium.lock();
        medium.slept_for_sync = false;
        let supply = medium.switch.on();
        drop(medium);
        (supply.clone(), Arc::new(SimDisk { medium: self.medium.clone(), supply }))
    }

    /// Cuts the power of the current boot, and chooses at random which unsynced writes survive.
    pub fn cut_power(&self, loss: WriteLoss) {
        self.medium.lock().cut_power(loss);
    }

    /// Simulates the daemon exiting while the host stays up: its writes are kept, its locks are released, and its
    /// handles stop working.
    pub fn end_process(&self) {
        let mut medium = self.medium.lock();
        medium.open.clear();
        medium.armed_cut = None;
        medium.switch.off();
    }

    /// Arms a power cut that triggers after `operations` more steps, whatever the host is doing then.
    pub fn arm_power_cut(&self, operations: u64, loss: WriteLoss) {
        self.medium.lock().armed_cut = Some((operations, loss));
    }

    /// Cancels the armed power cut.
    pub fn disarm_power_cut(&self) {
        self.medium.lock().armed_cut = None;
    }

    pub fn set_faults(&self, faults: DiskFaults) {
        self.medium.lock().faults = faults;
    }

    /// Fills the disk until `free_bytes` remain. With `preallocated`, growing files can still use their preallocated
    /// blocks, as on file systems that support this.
    pub fn fill(&self, free_bytes: u64, preallocated: bool) {
        let capacity_bytes = self.used_bytes() + free_bytes;
        let mut medium = self.medium.lock();
        medium.faults.capacity_bytes = capacity_bytes;
        let Medium { files, preallocating: growing, .. } = &*medium;
        let ahead = |inode: &Inode| Some((*inode, files.get(inode)?.bytes().len() as u64 + HEADROOM_BYTES));
        let allocated = growing.iter().filter(|_| preallocated).filter_map(ahead).collect();
        medium.allocated_ends = allocated;
    }

    pub fn set_sync_latency(&self, sync_us: u64) {
        self.medium.lock().faults.sync_us = sync_us;
    }

    /// Makes the next `syncs` syncs fail.
    pub fn fail_syncs(&self, syncs: u32) {
        self.medium.lock().faults.failing_syncs = syncs;
    }

    /// Makes the next `writes` writes fail.
    pub fn fail_writes(&self, writes: u32) {
        self.medium.lock().faults.failing_writes = writes;
    }

    pub fn clear_faults(&self) {
        self.set_faults(DiskFaults::default());
        self.medium.lock().allocated_ends.clear();
    }

    /// Flips one written bit of a durable file, and returns the file's name. Half of the time, larger files are
    /// likelier to be hit.
    pub fn flip_random_bit(&self) -> Option<String> {
        let mut medium = self.medium.lock();
        let Medium { files, names, rng, .. } = &mut *medium;
        let size = |inode: &Inode| files.get(inode).map_or(0, |file| file.synced().len());
        let entries: Vec<(String, Inode)> = names.synced().map(|(name, inode)| (name.to_owned(), inode)).collect();
        let by_size = rng.random_bool(0.5);
        let weight = |(_, inode): &(String, Inode)| if by_size { size(inode) } else { 1 };
        let (name, inode) = entries.choose_weighted(rng, weight).ok()?.clone();
        files.get_mut(&inode)?.flip_bit(rng).then_some(name)
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self) {
        let mut medium = self.medium.lock();
        medium.files.clear();
        medium.open.clear();
        medium.names = Directory::default();
        medium.preallocating.clear();
        medium.allocated_ends.clear();
        medium.faults = DiskFaults::default();
    }

    pub fn counts(&self) -> DiskCounts {
        self.medium.lock().counts
    }

    /// Returns (total, free) bytes.
    pub fn space(&self) -> (u64, u64) {
        let (used, capacity) = (self.used_bytes(), self.medium.lock().faults.capacity_bytes);
        (DISK_BYTES, capacity.saturating_sub(used))
    }

    pub fn used_bytes(&self) -> u64 {
        self.medium.lock().files.values().map(|file| file.bytes().len() as u64).sum()
    }

    /// Digest of all data that would survive a power cut now.
    pub fn digest(&self) -> blake3::Hash {
        let medium = self.medium.lock();
        let mut hasher = blake3::Hasher::new();
        for (name, inode) in medium.names.synced() {
            let bytes = medium.files.get(&inode).map(Content::synced).unwrap_or_default();
            hasher.update(name.as_bytes());
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(bytes);
        }
        hasher.finalize()
    }
}

/// The disk as seen by one boot of a host.
#[derive(Debug)]
pub struct SimDisk {
    medium: Arc<Mutex<Medium>>,
    supply: PowerSupply,
}

impl SimDisk {
    /// Runs one operation, if there is power.
    fn with_medium<T>(&self, work: impl FnOnce(&mut Medium) -> io::Result<T>) -> io::Result<T> {
        if_powered(&self.medium, &self.supply, work)
    }
}

fn if_powered<T>(
    medium: &Mutex<Medium>,
    supply: &PowerSupply,
    work: impl FnOnce(&mut Medium) -> io::Result<T>,
) -> io::Result<T> {
    let mut medium = medium.lock();
    if !supply.is_on() {
        return Err(power_lost());
    }
    work(&mut medium)
}

/// Validates a file name by the same rules as the real data directory.
fn check_name(name: &str) -> io::Result<()> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"._-/".contains(&b);
    let nested = name.bytes().filter(|b| *b == b'/').count();
    if name.is_empty() || !name.bytes().all(plain) || name.contains("..") || name.starts_with('/') || nested > 1 {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid file name {name:?}")));
    }
    Ok(())
}

impl Disk for SimDisk {
    fn sync_latency(&self) -> Duration {
        let mut medium = self.medium.lock();
        medium.slept_for_sync = true;
        Duration::from_micros(medium.faults.sync_us)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        check_name(name)?;
        self.with_medium(|medium| {
            let Some(inode) = medium.names.get(name) else { return Ok(None) };
            let bytes = medium.file(inode)?.bytes();
            if bytes.len() > SMALL_FILE_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("{name} exceeds 16 MiB")));
            }
            Ok(Some(bytes.to_vec()))
        })
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        check_name(name)?;
        let temporary = format!("{name}.tmp");
        let inode = self.with_medium(|medium| {
            medium.step()?;
            Ok(medium.create(&temporary))
        })?;
        self.with_medium(|medium| medium.write(inode, 0, content))?;
        self.with_medium(|medium| medium.sync(inode))?;
        self.rename(&temporary, name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        check_name(name)?;
        if !self.exists(name)? {
            return Ok(());
        }
        self.with_medium(|medium| {
            medium.step()?;
            medium.names.unlink(name);
            Ok(())
        })?;
        self.with_medium(Medium::sync_directory)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        check_name(from)?;
        check_name(to)?;
        self.with_medium(|medium| {
            medium.names.get(from).ok_or(io::ErrorKind::NotFound)?;
            medium.step()?;
            medium.names.rename(from, to);
            Ok(())
        })?;
        self.with_medium(Medium::sync_directory)
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        check_name(name)?;
        self.with_medium(|medium| Ok(medium.names.get(name).is_some()))
    }

    fn open_storage(&self, name: &str, grows: bool) -> io::Result<Box<dyn fabric::StorageBackend>> {
        check_name(name)?;
        let inode = self.with_medium(|medium| {
            let inode = match medium.names.get(name) {
                Some(inode) => inode,
                None => {
                    medium.step()?;
                    medium.create(name)
                }
            };
            if !medium.open.insert(inode) {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, format!("{name} is already open")));
            }
            medium.file(inode)?.drop_clean_pages();
            if grows {
                medium.preallocating.insert(inode);
            }
            Ok(inode)
        })?;
        let (medium, supply) = (self.medium.clone(), self.supply.clone());
        Ok(Box::new(Storage { medium, supply, inode, released: AtomicBool::new(false) }))
    }
}

/// An open database file.
#[derive(Debug)]
struct Storage {
    medium: Arc<Mutex<Medium>>,
    supply: PowerSupply,
    inode: Inode,
    released: AtomicBool,
}

impl Storage {
    fn with_medium<T>(&self, work: impl FnOnce(&mut Medium) -> io::Result<T>) -> io::Result<T> {
        if_powered(&self.medium, &self.supply, work)
    }

    fn release(&self) -> io::Result<()> {
        if self.released.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        self.with_medium(|medium| {
            medium.open.remove(&self.inode);
            Ok(())
        })
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        // Without power there is nothing to release: the power cut has done it.
        let _ = self.release();
    }
}

impl fabric::StorageBackend for Storage {
    fn len(&self) -> io::Result<u64> {
        self.with_medium(|medium| Ok(medium.file(self.inode)?.bytes().len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.with_medium(|medium| {
            let bytes = medium.file(self.inode)?.bytes();
            let range = offset as usize..(offset as usize).saturating_add(out.len());
            out.copy_from_slice(bytes.get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.with_medium(|medium| medium.set_len(self.inode, length))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with_medium(|medium| medium.sync(self.inode))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.with_medium(|medium| medium.write(self.inode, offset, data))
    }

    fn close(&self) -> io::Result<()> {
        self.release()
    }
}

#[cfg(test)]
mod tests;

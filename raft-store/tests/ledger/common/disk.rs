//! An in-memory disk that can lose power. As on real disks, some unsynced writes survive.
//!
//! After a power cut all open handles fail, so the running node can persist nothing more.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use fabric::Disk;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// Effect of a power cut on unsynced writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// All are lost.
    DropAll,
    /// Writes survive up to a random point.
    Prefix,
    /// A random subset of the writes survives.
    Subset,
    /// A random subset of the written 512-byte sectors survives, in random order.
    Torn,
}

pub(crate) const LOSSES: [Loss; 4] = [Loss::DropAll, Loss::Prefix, Loss::Subset, Loss::Torn];

#[derive(Clone)]
enum Op {
    Write(u64, Vec<u8>),
    Length(u64),
}

#[derive(Default, Clone)]
struct File {
    /// The data that survives a power cut.
    durable: Vec<u8>,
    /// The data that the running node reads.
    cached: Vec<u8>,
    /// Writes that are only in `cached`.
    pending: Vec<Op>,
}

impl File {
    fn sync(&mut self) {
        for op in std::mem::take(&mut self.pending) {
            op.apply(&mut self.durable);
        }
    }

    fn cut_power(&mut self, loss: Loss, rng: &mut SmallRng) {
        let mut pending = std::mem::take(&mut self.pending);
        match loss {
            Loss::DropAll => pending.clear(),
            Loss::Prefix => pending.truncate(rng.random_range(0..=pending.len())),
            Loss::Subset => {
                let keep = rng.random::<f64>();
                pending.retain(|_| rng.random_bool(keep));
            }
            Loss::Torn => pending = self.surviving_sectors(pending, rng),
        }
        for op in pending {
            op.apply(&mut self.durable);
        }
        self.cached = self.durable.clone();
    }

    /// Simulates torn writes: a prefix of the length changes survives, and a random subset of the written sectors.
    fn surviving_sectors(&mut self, pending: Vec<Op>, rng: &mut SmallRng) -> Vec<Op> {
        let (lengths, writes): (Vec<Op>, Vec<Op>) = pending.into_iter().partition(|op| matches!(op, Op::Length(_)));
        let surviving = rng.random_range(0..=lengths.len());
        for length in lengths.into_iter().take(surviving) {
            length.apply(&mut self.durable);
        }
        let mut sectors: Vec<Op> = writes.iter().flat_map(Op::sectors).collect();
        sectors.shuffle(rng);
        let keep = rng.random::<f64>();
        let end = self.durable.len();
        sectors.retain(|op| {
            matches!(op, Op::Write(at, data) if *at as usize + data.len() <= end) && rng.random_bool(keep)
        });
        sectors
    }
}

impl Op {
    fn apply(self, to: &mut Vec<u8>) {
        match self {
            Op::Length(length) => to.resize(length as usize, 0),
            Op::Write(at, data) => {
                let end = at as usize + data.len();
                if to.len() < end {
                    to.resize(end, 0);
                }
                to[at as usize..end].copy_from_slice(&data);
            }
        }
    }

    fn sectors(&self) -> Vec<Op> {
        let Op::Write(at, data) = self else { return Vec::new() };
        let end = at + data.len() as u64;
        (at / 512..end.div_ceil(512))
            .map(|sector| {
                let (from, to) = ((sector * 512).max(*at), ((sector + 1) * 512).min(end));
                Op::Write(from, data[(from - at) as usize..(to - at) as usize].to_vec())
            })
            .collect()
    }
}

struct Inner {
    files: BTreeMap<String, File>,
    rng: SmallRng,
    /// Incremented by each reboot or power cut, which invalidates earlier handles.
    boot: u64,
    planned_cut: Option<(u64, Loss)>,
    /// Syncs are acknowledged without being carried out.
    ignores_syncs: bool,
    full: bool,
    writes: u64,
    syncs: u64,
}

impl Inner {
    fn cut_power(&mut self, loss: Loss) {
        let Inner { files, rng, .. } = self;
        for file in files.values_mut() {
            file.cut_power(loss, rng);
        }
        self.boot += 1;
        self.planned_cut = None;
    }

    /// Counts a write towards the planned power cut.
    fn count_write(&mut self) {
        self.writes += 1;
        match self.planned_cut {
            Some((0, loss)) => self.cut_power(loss),
            Some((left, loss)) => self.planned_cut = Some((left - 1, loss)),
            None => {}
        }
    }
}

/// Clones share the same disk.
#[derive(Clone, derive_more::Debug)]
#[debug("MemoryDisk(boot {})", self.boot)]
pub(crate) struct MemoryDisk {
    inner: Arc<Mutex<Inner>>,
    boot: u64,
}

impl MemoryDisk {
    pub(crate) fn new(seed: u64) -> Self {
        let inner = Inner {
            files: BTreeMap::new(),
            rng: SmallRng::seed_from_u64(seed),
            boot: 0,
            planned_cut: None,
            ignores_syncs: false,
            full: false,
            writes: 0,
            syncs: 0,
        };
        MemoryDisk { inner: Arc::new(Mutex::new(inner)), boot: 0 }
    }

    /// Returns a handle for the next start. All earlier handles fail from now on.
    pub(crate) fn reboot(&self) -> Self {
        let mut inner = self.inner.lock();
        inner.boot += 1;
        inner.planned_cut = None;
        for file in inner.files.values_mut() {
            file.pending.clear();
            file.cached = file.durable.clone();
        }
        MemoryDisk { inner: self.inner.clone(), boot: inner.boot }
    }

    pub(crate) fn cut_power(&self, loss: Loss) {
        self.inner.lock().cut_power(loss);
    }

    /// Cuts the power after this many further writes and syncs, in the middle of an operation.
    pub(crate) fn cut_power_after(&self, writes: u64, loss: Loss) {
        self.inner.lock().planned_cut = Some((writes, loss));
    }

    /// From now on syncs are acknowledged without being carried out.
    pub(crate) fn ignore_syncs(&self) {
        self.inner.lock().ignores_syncs = true;
    }

    pub(crate) fn set_full(&self, full: bool) {
        self.inner.lock().full = full;
    }

    /// Whether the power was cut since this handle was created.
    pub(crate) fn is_off(&self) -> bool {
        self.inner.lock().boot != self.boot
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.inner.lock().syncs
    }

    /// Overwrites the start of every occurrence of `from` in a file with `to`. Returns whether there was one.
    pub(crate) fn corrupt(&self, name: &str, from: &[u8], to: &[u8]) -> bool {
        let mut inner = self.inner.lock();
        let Some(file) = inner.files.get_mut(name) else { return false };
        let mut found = false;
        for bytes in [&mut file.durable, &mut file.cached] {
            let mut at = 0;
            while let Some(hit) = bytes[at..].windows(from.len()).position(|window| window == from) {
                let start = at + hit;
                bytes[start..start + to.len()].copy_from_slice(to);
                at = start + from.len();
                found = true;
            }
        }
        found
    }

    pub(crate) fn bytes(&self, name: &str) -> Vec<u8> {
        self.inner.lock().files[name].cached.clone()
    }

    /// Replaces the content of a file, and syncs it.
    pub(crate) fn set_bytes(&self, name: &str, bytes: Vec<u8>) {
        let mut inner = self.inner.lock();
        let file = inner.files.get_mut(name).unwrap();
        file.pending.clear();
        (file.durable, file.cached) = (bytes.clone(), bytes);
    }

    fn if_powered<T>(&self, act: impl FnOnce(&mut Inner) -> io::Result<T>) -> io::Result<T> {
        let mut inner = self.inner.lock();
        if inner.boot == self.boot { act(&mut inner) } else { Err(io::Error::other("power cut")) }
    }

    fn if_writable<T>(&self, act: impl FnOnce(&mut Inner) -> io::Result<T>) -> io::Result<T> {
        self.if_powered(|inner| {
            inner.count_write();
            Ok(())
        })?;
        self.if_powered(|inner| if inner.full { Err(io::ErrorKind::StorageFull.into()) } else { act(inner) })
    }
}

impl Disk for MemoryDisk {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.if_powered(|inner| Ok(inner.files.get(name).map(|file| file.cached.clone())))
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.if_writable(|inner| {
            let content = content.to_vec();
            let file = File { durable: content.clone(), cached: content, pending: Vec::new() };
            inner.files.insert(name.to_owned(), file);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.if_writable(|inner| {
            inner.files.remove(name);
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.if_writable(|inner| {
            let file = inner.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
            inner.files.insert(to.to_owned(), file);
            Ok(())
        })
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.if_powered(|inner| Ok(inner.files.contains_key(name)))
    }

    fn open_storage(&self, name: &str, _grows: bool) -> io::Result<Box<dyn fabric::StorageBackend>> {
        self.if_powered(|inner| {
            inner.files.entry(name.to_owned()).or_default();
            Ok(())
        })?;
        Ok(Box::new(Storage { disk: self.clone(), name: Mutex::new(name.to_owned()) }))
    }
}

/// An open file. redb's handle stays valid when the file is renamed from its temporary name, like a real file
/// descriptor.
#[derive(Debug)]
struct Storage {
    disk: MemoryDisk,
    name: Mutex<String>,
}

impl Storage {
    fn file<'a>(&self, inner: &'a mut Inner) -> io::Result<&'a mut File> {
        let mut name = self.name.lock();
        if !inner.files.contains_key(&*name) {
            let renamed = name.trim_end_matches(".new").to_owned();
            *name = renamed;
        }
        inner.files.get_mut(&*name).ok_or(io::ErrorKind::NotFound.into())
    }
}

impl fabric::StorageBackend for Storage {
    fn len(&self) -> io::Result<u64> {
        self.disk.if_powered(|inner| Ok(self.file(inner)?.cached.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.if_powered(|inner| {
            let file = self.file(inner)?;
            let found = file.cached.get(offset as usize..offset as usize + out.len());
            out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.disk.if_writable(|inner| {
            let file = self.file(inner)?;
            file.cached.resize(length as usize, 0);
            file.pending.push(Op::Length(length));
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.if_writable(|inner| {
            inner.syncs += 1;
            if !inner.ignores_syncs {
                self.file(inner)?.sync();
            }
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.disk.if_writable(|inner| {
            let file = self.file(inner)?;
            Op::Write(offset, data.to_vec()).apply(&mut file.cached);
            file.pending.push(Op::Write(offset, data.to_vec()));
            Ok(())
        })
    }
}

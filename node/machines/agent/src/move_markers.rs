//! Move markers: records on disk that let a restarted daemon recover moves in progress.
//!
//! The source node writes a marker before it proposes SWITCH, the ledger command that transfers ownership, and keeps
//! the marker until the outcome is known. The destination node writes a marker before it receives any data, and keeps
//! it until the machine has adopted the transferred disk.

use std::io;
use std::sync::Arc;

use fabric::wire::{self, WireError};
use fabric::{Disk, MachineId, MoveId, records};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of concurrent moves per node. Each has an entry in the file.
pub(crate) const MARKERS_MAX: usize = 256;
/// Markers of moves from this node.
pub const MOVES_OUT_FILE: &str = "moves-out";
/// Markers of moves to this node.
pub const MOVES_IN_FILE: &str = "moves-in";
/// Markers of completed moves from this node. They prevent a restart of the machine here based on a stale ledger
/// replica. They also allow the leftover disk to be destroyed once the machine runs on the destination. At the limit,
/// the oldest markers are dropped, and their disks are quarantined instead.
pub const MOVES_DONE_FILE: &str = "moves-done";
/// Markers of machines that failed to start here and are being released for rescheduling. Each is kept until the local
/// ledger replica shows the outcome. Their move id is unused.
pub const MOVES_GIVEN_UP_FILE: &str = "given-up";
/// All marker files in the data directory.
const MARKER_FILES: [&str; 4] = [MOVES_OUT_FILE, MOVES_IN_FILE, MOVES_DONE_FILE, MOVES_GIVEN_UP_FILE];

/// Identifies a move. The source must learn the move's outcome before it starts the machine again.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkerV1 {
    pub machine: MachineId,
    pub id: MoveId,
    /// The epoch at which the source owned the machine.
    pub epoch: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct MarkersV1 {
    /// At most `MARKERS_MAX`.
    pub markers: Vec<MarkerV1>,
}

records!(MarkersV1 = (371, 1));

#[derive(Debug)]
pub struct MoveMarkers {
    pub outgoing: MarkerFile,
    pub incoming: MarkerFile,
    pub done: MarkerFile,
    pub given_up: MarkerFile,
}

impl MoveMarkers {
    /// Does not read the files yet.
    pub fn new(disk: &Arc<dyn Disk>) -> Self {
        let [outgoing, incoming, done, given_up] = MARKER_FILES.map(|file| MarkerFile::new(disk, file));
        MoveMarkers { outgoing, incoming, done, given_up }
    }
}

/// One marker file. Only this daemon writes it, so it is cached for the reconciler, which reads it in every pass.
#[derive(Debug)]
pub struct MarkerFile {
    disk: Arc<dyn Disk>,
    file: &'static str,
    /// The content of the file; none before the first read, and after a write that failed.
    cache: Mutex<Option<Vec<MarkerV1>>>,
    /// Serializes writes by concurrent moves. Readers do not take this lock, and see the old content until the write is
    /// durable. The flag is true if the last write succeeded, so that `cache` is known to be on disk.
    write_lock: Mutex<bool>,
}

impl MarkerFile {
    fn new(disk: &Arc<dyn Disk>, file: &'static str) -> Self {
        MarkerFile { disk: disk.clone(), file, cache: Mutex::default(), write_lock: Mutex::default() }
    }

    /// File name in the data directory.
    pub fn file_name(&self) -> &'static str {
        self.file
    }

    /// Returns the markers. A damaged file is an error, since guessing could run a machine twice.
    pub fn load(&self) -> io::Result<Vec<MarkerV1>> {
        let mut cache = self.cache.lock();
        if let Some(markers) = &*cache {
            return Ok(markers.clone());
        }
        let damaged = |error: WireError| format!("{} in the data directory is damaged: {error}", self.file);
        let markers = match self.disk.read(self.file)? {
            None => Vec::new(),
            Some(content) => {
                let markers: Result<MarkersV1, _> = wire::decode(&content);
                markers.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, damaged(error)))?.markers
            }
        };
        Ok(cache.insert(markers).clone())
    }

    /// Applies `change` to the markers and, if it returns true, writes them durably.
    fn update(&self, change: impl FnOnce(&mut Vec<MarkerV1>) -> io::Result<bool>) -> io::Result<()> {
        let mut is_durable = self.write_lock.lock();
        let mut markers = match self.load() {
            // Losing these markers only causes disks to be quarantined.
            Err(error) if error.kind() == io::ErrorKind::InvalidData && self.file == MOVES_DONE_FILE => Vec::new(),
            loaded => loaded?,
        };
        if !change(&mut markers)? && *is_durable {
            return Ok(());
        }
        let content = wire::encode(&MarkersV1 { markers: markers.clone() });
        let written = self.disk.write(self.file, &content);
        *is_durable = written.is_ok();
        // After a write that failed, the content of the file is unknown.
        *self.cache.lock() = written.is_ok().then_some(markers);
        written
    }

    /// Adds a marker durably.
    ///
    /// # Errors
    /// Fails on disk errors or if too many moves are in progress. The caller must then not propose SWITCH.
    pub fn add(&self, marker: MarkerV1) -> io::Result<()> {
        self.update(|markers| {
            if markers.contains(&marker) {
                return Ok(false);
            }
            markers.retain(|other| other.machine != marker.machine);
            if markers.len() >= MARKERS_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::QuotaExceeded,
                    format!("too many moves in progress (limit: {MARKERS_MAX})"),
                ));
            }
            markers.push(marker);
            Ok(true)
        })
    }

    /// Removes exactly this marker, keeping any marker of another move of the same machine.
    ///
    /// # Errors
    /// Fails on disk errors. The next daemon start then looks up the move's outcome again.
    pub fn remove(&self, marker: MarkerV1) -> io::Result<()> {
        self.retain(|other| *other != marker)
    }

    /// Adds a marker of a move that is done. When there are too many, the oldest one is dropped.
    pub fn add_evicting_oldest(&self, marker: MarkerV1) -> io::Result<()> {
        self.update(|markers| {
            markers.retain(|other| other.machine != marker.machine);
            markers.push(marker);
            let over = markers.len().saturating_sub(MARKERS_MAX);
            markers.drain(..over);
            Ok(true)
        })
    }

    fn retain(&self, keep: impl FnMut(&MarkerV1) -> bool) -> io::Result<()> {
        self.update(|markers| {
            let before = markers.len();
            markers.retain(keep);
            Ok(markers.len() != before)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::HostDirectory;

    fn disk() -> (tempfile::TempDir, Arc<dyn Disk>) {
        let temporary = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(HostDirectory::open(temporary.path()).unwrap());
        (temporary, disk)
    }

    #[test]
    fn markers_persist_until_removed_and_damage_is_reported() {
        let (_temporary, disk) = disk();
        let marker = MarkerV1 { machine: MachineId([1; 16]), id: MoveId([2; 16]), epoch: 3 };
        let outgoing = MoveMarkers::new(&disk).outgoing;
        outgoing.add(marker).unwrap();
        outgoing.add(marker).unwrap();
        assert_eq!(outgoing.load().unwrap(), [marker]);
        outgoing.remove(MarkerV1 { id: MoveId([3; 16]), ..marker }).unwrap();
        assert_eq!(MoveMarkers::new(&disk).outgoing.load().unwrap(), [marker], "another move's");
        outgoing.remove(marker).unwrap();
        assert_eq!((outgoing.load().unwrap(), MoveMarkers::new(&disk).outgoing.load().unwrap()), (vec![], vec![]));
        disk.write(MOVES_OUT_FILE, b"garbage").unwrap();
        let outgoing = MoveMarkers::new(&disk).outgoing;
        for error in [outgoing.load().unwrap_err(), outgoing.add(marker).unwrap_err()] {
            assert!(error.to_string().starts_with("moves-out in the data directory is damaged"));
        }
    }

    #[test]
    fn done_markers_keep_the_most_recent() {
        let (_temporary, disk) = disk();
        disk.write(MOVES_DONE_FILE, b"garbage").unwrap();
        let marker = |number: usize| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&(number as u64).to_le_bytes());
            MarkerV1 { machine: MachineId(id), id: MoveId([2; 16]), epoch: 3 }
        };
        let done = MoveMarkers::new(&disk).done;
        (0..=MARKERS_MAX).for_each(|number| done.add_evicting_oldest(marker(number)).unwrap());
        let loaded = MoveMarkers::new(&disk).done.load().unwrap();
        assert_eq!((loaded.len(), loaded[0], loaded[MARKERS_MAX - 1]), (MARKERS_MAX, marker(1), marker(MARKERS_MAX)));
    }

    /// A disk that counts reads, and whose writes can be blocked or failed.
    #[derive(Debug)]
    struct FaultyDisk {
        inner: Arc<dyn Disk>,
        reads: std::sync::atomic::AtomicUsize,
        fails: std::sync::atomic::AtomicBool,
        gate: Mutex<()>,
    }

    impl Disk for FaultyDisk {
        fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
            self.reads.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            self.inner.read(name)
        }
        fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
            let _open = self.gate.lock();
            if self.fails.load(std::sync::atomic::Ordering::SeqCst) {
                return Err(io::Error::other("no"));
            }
            self.inner.write(name, content)
        }
        fn remove(&self, name: &str) -> io::Result<()> {
            self.inner.remove(name)
        }
        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            self.inner.rename(from, to)
        }
        fn exists(&self, name: &str) -> io::Result<bool> {
            self.inner.exists(name)
        }
        fn open_storage(&self, name: &str, grows: bool) -> io::Result<Box<dyn fabric::StorageBackend>> {
            self.inner.open_storage(name, grows)
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a writer that waits for its disk")]
    fn the_file_is_read_once_and_readers_do_not_wait_for_the_disk() {
        use std::sync::atomic::Ordering::SeqCst;
        let (_temporary, inner) = disk();
        let faulty = Arc::new(FaultyDisk { inner, reads: 0.into(), fails: false.into(), gate: Mutex::default() });
        let disk: Arc<dyn Disk> = faulty.clone();
        let markers = Arc::new(MoveMarkers::new(&disk));
        let marker = MarkerV1 { machine: MachineId([1; 16]), id: MoveId([2; 16]), epoch: 3 };
        markers.done.add_evicting_oldest(marker).unwrap();
        (0..5).for_each(|_| assert_eq!(markers.done.load().unwrap(), [marker]));
        assert_eq!(faulty.reads.load(SeqCst), 1);
        let gate = faulty.gate.lock();
        let (shared, later) = (markers.clone(), MarkerV1 { epoch: 4, ..marker });
        let writer = std::thread::spawn(move || shared.done.add_evicting_oldest(later));
        while markers.done.write_lock.try_lock().is_some() {
            std::thread::yield_now();
        }
        assert_eq!(markers.done.load().unwrap(), [marker], "the marker is persisted");
        drop(gate);
        writer.join().unwrap().unwrap();
        assert_eq!(markers.done.load().unwrap(), [later]);
        // After a failed write, the file is read again.
        faulty.fails.store(true, SeqCst);
        markers.done.add_evicting_oldest(MarkerV1 { epoch: 9, ..later }).unwrap_err();
        assert_eq!((markers.done.load().unwrap(), faulty.reads.load(SeqCst)), (vec![later], 2));
    }
}

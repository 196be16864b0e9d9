//! Detects a missing or replaced ledger database. The database holds a random id, and a marker file next to it holds
//! the same id.
//!
//! A voter that lost its ledger and started with a new one could vote twice in a term, and help commit entries that
//! contradict an acknowledged write. A node therefore refuses to start if the marker exists without a matching
//! database.
//!
//! The database is created first, under a temporary name, then synced and renamed. The marker is written next, before
//! the node takes part in Raft. After a crash between the two steps, the next start writes the marker.

use fabric::{Disk, Entropy, random_bytes, records, wire};
use redb::Database;
use rkyv::{Archive, Deserialize, Serialize};

use super::error::{self, StoreError, damaged};
use super::layout::{FILE, KEY_IDENTITY};
use super::records::read_record;

pub(crate) const MARKER_FILE: &str = "ledger-id";

/// The id of a ledger's file.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IdentityV1 {
    /// Generated randomly when the file is created.
    id: [u8; 16],
}
records!(IdentityV1 = (125, 1));

impl IdentityV1 {
    pub(super) fn generate(entropy: &dyn Entropy) -> Self {
        IdentityV1 { id: random_bytes(entropy) }
    }
}

fn disk_failed(action: &'static str) -> impl FnOnce(std::io::Error) -> StoreError {
    error::disk_failed(MARKER_FILE, action)
}

/// `None` if this node has not written a ledger yet.
pub(super) fn read_marker(disk: &dyn Disk) -> Result<Option<IdentityV1>, StoreError> {
    let content = disk.read(MARKER_FILE).map_err(disk_failed("reading the identity marker"))?;
    let marker = content.map(|frame| wire::decode(&frame)).transpose();
    marker.map_err(|cause| StoreError::Damaged {
        file: MARKER_FILE,
        what: "the identity marker".into(),
        cause: cause.to_string(),
    })
}

/// Fails if the database is missing although this node had one before. Either the marker or `must_exist` shows that it
/// had; the latter covers the loss of both files.
pub(super) fn check_exists(disk: &dyn Disk, marker: Option<&IdentityV1>, must_exist: bool) -> Result<(), StoreError> {
    let exists = disk.exists(FILE).map_err(disk_failed("checking that it exists"))?;
    if (marker.is_some() || must_exist) && !exists { Err(StoreError::Lost { file: FILE }) } else { Ok(()) }
}

/// Compares the database's id with the marker, or writes the marker if there is none. Returns the id.
pub(super) fn verify_or_write_marker(
    database: &Database,
    disk: &dyn Disk,
    marker: Option<IdentityV1>,
) -> Result<IdentityV1, StoreError> {
    let stored: IdentityV1 =
        read_record(database, KEY_IDENTITY)?.ok_or_else(|| damaged("the identity record", "missing"))?;
    match marker {
        Some(marker) if marker == stored => {}
        Some(_) => return Err(StoreError::Foreign { file: FILE }),
        None => disk.write(MARKER_FILE, &wire::encode(&stored)).map_err(disk_failed("writing the identity marker"))?,
    }
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use super::super::Store;
    use super::super::conformance::disk::MemoryDisk;
    use super::*;
    use fabric::KernelEntropy;

    fn open(disk: &MemoryDisk) -> Result<Store, StoreError> {
        Store::open(disk, &KernelEntropy, false)
    }

    #[test]
    fn missing_ledger_prevents_startup() {
        let disk = MemoryDisk::new(8);
        assert!(matches!(Store::open(&disk, &KernelEntropy, true), Err(StoreError::Lost { .. })));
        drop(open(&disk).unwrap());
        drop(open(&disk).unwrap());
        disk.rename(FILE, "aside").unwrap();
        for _ in 0..2 {
            let error = open(&disk).err().expect("it is missed");
            assert!(matches!(error, StoreError::Lost { .. }) && error.to_string().contains("missing"), "{error}");
        }
        drop(disk.open_storage(FILE, true).unwrap());
        let error = open(&disk).err().expect("an empty one is none");
        assert!(error.to_string().contains("empty"), "{error}");
        disk.remove(FILE).unwrap();
        disk.rename("aside", FILE).unwrap();
        drop(open(&disk).unwrap());
    }

    #[test]
    fn foreign_ledger_is_rejected() {
        let (disk, other) = (MemoryDisk::new(9), MemoryDisk::new(10));
        drop(open(&disk).unwrap());
        drop(open(&other).unwrap());
        disk.write(MARKER_FILE, &other.read(MARKER_FILE).unwrap().unwrap()).unwrap();
        assert!(matches!(open(&disk), Err(StoreError::Foreign { .. })));
        disk.write(MARKER_FILE, b"nonsense").unwrap();
        assert!(matches!(open(&disk), Err(StoreError::Damaged { .. })));
    }

    #[test]
    fn missing_marker_is_rewritten_after_a_crash() {
        let disk = MemoryDisk::new(11);
        drop(open(&disk).unwrap());
        let marker = disk.read(MARKER_FILE).unwrap();
        disk.remove(MARKER_FILE).unwrap();
        drop(Store::open(&disk, &KernelEntropy, true).unwrap());
        assert_eq!(disk.read(MARKER_FILE).unwrap(), marker, "the same ledger");
    }
}

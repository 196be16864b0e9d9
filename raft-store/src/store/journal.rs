//! The journal: a write-ahead file for the latest log entries. An append needs one write and one sync. A database
//! transaction instead copies a path of pages in each B-tree, which for a small entry took nine writes and 270 µs of
//! CPU time on every voter, half the cost of a ledger write.
//!
//! Each record is tagged with the current *head*: a nonce and a generation number, stored in the database. The
//! transaction that moves the journal's entries into the database also writes a new head. This invalidates all old
//! records without erasing them, and the next record is written at the start of the file again.
//!
//! Layout:
//!
//! - file (`JOURNAL_BYTES`): id, commit, current records, then stale records of earlier heads
//! - id: an `IdentityV1` frame, padded to one sector
//! - commit: a `CommitV1` frame with the number of the last database transaction, padded to one sector
//! - record: a `JournalRecordV1` frame in chunks of `PAYLOAD_BYTES`, each preceded by a seal; the last is zero-padded
//! - seal (sector header): head tag (16 bytes), checksum (8 bytes), chunk number (u16 LE), chunk count (u16 LE)
//!
//! Records are written and synced one at a time and never share a sector. A power cut can therefore tear only the last
//! record, which was not yet acknowledged, and reading stops there.
//!
//! Seals distinguish a torn record from an acknowledged one that was corrupted later. Sector writes are assumed to be
//! atomic, so a sector with the right tag and a wrong checksum is corrupt. So is an incomplete record that other
//! records follow. Both prevent startup. Corruption in the last record goes unnoticed if it also overwrites the tag,
//! since the sector then appears unwritten.
//!
//! The database has the same problem with its last transaction. If its page checksums are wrong, redb assumes a torn
//! write and falls back to the previous transaction, possibly losing a vote or snapshot that peers rely on. The journal
//! therefore stores the number of each transaction before it is acknowledged, and an older database is rejected.
//!
//! For write-ahead logging, see Mohan et al., ARIES, ACM TODS 17:1, 1992. For distinguishing a corrupt tail from a torn
//! one, see Alagappan et al., Protocol-Aware Recovery for Consensus-Based Storage, FAST 2018.

use fabric::Disk;
use fabric::StorageBackend;
use fabric::wire::{self, HEADER_BYTES};
use redb::WriteTransaction;

use super::error::{self, StoreError, disk_failed};
use super::identity::IdentityV1;
use super::layout::{KEY_DB_COMMIT, KEY_JOURNAL};
use super::log_cache::{APPENDING, SyncBatch, entry_size};
use super::records::put_record;
use crate::codec::{CommitV1, EntryV1, JournalEpochV1, JournalRecordV1, LogIdV1};
use crate::tuning::JOURNAL_BYTES;
use crate::types::{Entry, LogId};

/// The file's name in the data directory.
pub(crate) const JOURNAL: &str = "ledger.journal";
/// Size in bytes of the unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
const COMMIT_OFFSET: usize = SECTOR_BYTES;
const RECORDS_OFFSET: usize = 2 * SECTOR_BYTES;
/// Size of the head tag at the start of each seal.
const TAG_BYTES: usize = 16;
const SEAL_BYTES: usize = TAG_BYTES + 12;
/// Bytes of a frame that fit into a sector.
const PAYLOAD_BYTES: usize = SECTOR_BYTES - SEAL_BYTES;
/// A tag that differs from the expected one by at most this many bits is treated as corrupt, not as stale. Tags of
/// different heads differ in about 64 bits.
const FLIPPED_BITS_MAX: u32 = 8;
/// Larger appends bypass the journal and go directly to the database.
const RECORD_BYTES_MAX: usize = JOURNAL_BYTES / 4;

/// The open file, and the entries that are not in the database yet.
#[derive(derive_more::Debug)]
#[debug("Journal({} records, {} bytes)", self.record_count, self.write_offset)]
pub(super) struct Journal {
    file: Box<dyn StorageBackend>,
    head: JournalEpochV1,
    /// The new head generated at startup. It takes effect once the database has stored it.
    pending_head: Option<JournalEpochV1>,
    /// Number of the last database transaction.
    last_db_commit: CommitV1,
    /// Number of records written under the current head.
    record_count: u64,
    write_offset: usize,
    entries: Vec<Entry>,
    committed: Option<LogId>,
}

/// The journal's head and commit after a transaction.
pub(super) struct JournalPosition {
    head: JournalEpochV1,
    commit: CommitV1,
}

impl Journal {
    /// Opens the journal and reads the entries appended under `head`. `head` and `commit` come from the database. New
    /// entries use `next_head`, once the database has stored it.
    pub(super) fn open(
        disk: &dyn Disk,
        ledger: IdentityV1,
        (head, commit): (JournalEpochV1, CommitV1),
        next_head: JournalEpochV1,
    ) -> Result<Self, StoreError> {
        let failed = || disk_failed(JOURNAL, "opening it");
        if !disk.exists(JOURNAL).map_err(failed())? {
            return Err(StoreError::Lost { file: JOURNAL });
        }
        let file = disk.open_storage(JOURNAL, false).map_err(failed())?;
        if file.len().map_err(failed())? != JOURNAL_BYTES as u64 {
            return Err(damaged("the journal", "unexpected file size"));
        }
        let mut bytes = vec![0; JOURNAL_BYTES];
        file.read(0, &mut bytes).map_err(disk_failed(JOURNAL, "reading it"))?;
        match frame_at(&bytes, 0).map(wire::decode::<IdentityV1>) {
            Some(Ok(found)) if found == ledger => {}
            Some(Ok(_)) => return Err(StoreError::Foreign { file: JOURNAL }),
            Some(Err(cause)) => return Err(damaged("the identity record", cause)),
            None => return Err(damaged("the identity record", "missing")),
        }
        if !is_commit_recorded(&bytes, commit)? {
            // Record the commit now. If the database got two commits ahead of the journal, the next start would report
            // corruption.
            record_commit(&*file, commit)?;
        }
        let records = scan_records(&bytes, head)?;
        let committed = records.last().and_then(|record| record.committed).map(LogId::from);
        let entries = records.into_iter().flat_map(|record| record.entries).map(EntryV1::into_entry);
        let entries = entries.collect::<Result<_, _>>().map_err(|cause| damaged("an entry", cause))?;
        Ok(Journal {
            file,
            head,
            pending_head: Some(next_head),
            last_db_commit: commit,
            record_count: 0,
            write_offset: RECORDS_OFFSET,
            entries,
            committed,
        })
    }

    /// The last committed Raft log id, as stored in the newest record.
    pub(super) fn committed(&self) -> Option<LogId> {
        self.committed
    }

    /// Writes and syncs entries. Returns false if they do not fit; the caller must then write them to the database
    /// instead.
    pub(super) fn append(&mut self, batch: &SyncBatch) -> Result<bool, StoreError> {
        if batch.entries.is_empty() {
            return Ok(true);
        }
        if batch.entries.iter().map(entry_size).sum::<usize>() > RECORD_BYTES_MAX {
            return Ok(false);
        }
        let committed = batch.committed.map(LogIdV1::from);
        let entries = batch.entries.iter().map(EntryV1::from).collect();
        let record = JournalRecordV1 { epoch: self.head, number: self.record_count, committed, entries };
        let bytes = seal_frame(&head_tag(self.head), &wire::encode(&record));
        if self.write_offset + bytes.len() > JOURNAL_BYTES {
            return Ok(false);
        }
        let written = self.file.write(self.write_offset as u64, &bytes).and_then(|()| self.file.sync_data());
        written.map_err(disk_failed(JOURNAL, APPENDING))?;
        self.write_offset += bytes.len();
        self.record_count += 1;
        self.entries.extend(batch.entries.iter().cloned());
        self.committed = batch.committed;
        Ok(true)
    }

    /// Adds all journal entries to a database transaction. After committing it, pass the result to
    /// [`Journal::advance`].
    pub(super) fn write_to_database(&self, transaction: &WriteTransaction) -> Result<JournalPosition, StoreError> {
        let commit = CommitV1 { number: self.last_db_commit.number + 1 };
        put_record(transaction, KEY_DB_COMMIT, &commit)?;
        if self.entries.is_empty() && self.pending_head.is_none() {
            return Ok(JournalPosition { head: self.head, commit });
        }
        let batch = SyncBatch::new(self.entries.clone(), self.committed);
        batch.write_to_database(transaction)?;
        let following = JournalEpochV1 { generation: self.head.generation + 1, ..self.head };
        let head = self.pending_head.unwrap_or(following);
        put_record(transaction, KEY_JOURNAL, &head)?;
        Ok(JournalPosition { head, commit })
    }

    /// Records a committed transaction, and empties the journal if the head changed. Call this before acknowledging
    /// anything in the transaction.
    pub(super) fn advance(&mut self, next: JournalPosition) -> Result<(), StoreError> {
        record_commit(&*self.file, next.commit)?;
        self.last_db_commit = next.commit;
        if next.head != self.head {
            (self.head, self.pending_head) = (next.head, None);
            (self.record_count, self.write_offset) = (0, RECORDS_OFFSET);
            self.entries.clear();
        }
        Ok(())
    }
}

/// Creates the journal of a new ledger. Call this before creating the database. The file has a temporary name until it
/// is complete.
pub(super) fn create(disk: &dyn Disk, ledger: IdentityV1) -> Result<(), StoreError> {
    let write_file = || {
        let temp_name = format!("{JOURNAL}.new");
        disk.remove(&temp_name)?;
        let file = disk.open_storage(&temp_name, false)?;
        file.set_len(JOURNAL_BYTES as u64)?;
        // Writes the whole file, so that its blocks are allocated and the sync of an append only has to write data.
        let mut bytes = [encode_sector(&ledger), encode_sector(&CommitV1 { number: 0 })].concat();
        bytes.resize(JOURNAL_BYTES, 0);
        file.write(0, &bytes)?;
        file.sync_data()?;
        file.close()?;
        drop(file);
        disk.rename(&temp_name, JOURNAL)
    };
    write_file().map_err(disk_failed(JOURNAL, "creating it"))
}

/// Damage to one record of the journal.
#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("missing")]
    Missing,
    #[error("unexpected record number {found}")]
    WrongNumber { found: u64 },
    #[error("missing, although later records exist")]
    Gap,
    #[error("journal generation mismatch")]
    WrongHead,
    #[error("checksum mismatch in the sector at byte {offset}")]
    CorruptSector { offset: usize },
    #[error("invalid frame")]
    InvalidFrame,
    #[error(transparent)]
    Decode(#[from] wire::WireError),
}

fn damaged(what: impl Into<String>, cause: impl ToString) -> StoreError {
    StoreError::Damaged { file: JOURNAL, what: what.into(), cause: cause.to_string() }
}

/// Encodes a record, padded to one sector.
fn encode_sector<T: wire::Record>(record: &T) -> Vec<u8> {
    let mut bytes = wire::encode(record);
    bytes.resize(SECTOR_BYTES, 0);
    bytes
}

fn record_commit(file: &dyn StorageBackend, commit: CommitV1) -> Result<(), StoreError> {
    let result = file.write(COMMIT_OFFSET as u64, &encode_sector(&commit)).and_then(|()| file.sync_data());
    result.map_err(disk_failed(JOURNAL, "recording a commit"))
}

/// Compares the database's commit number with the journal's. Returns true if they match, and false if the database is
/// one ahead because the node stopped in between. Any other difference is corruption.
fn is_commit_recorded(bytes: &[u8], found: CommitV1) -> Result<bool, StoreError> {
    let recorded = frame_at(bytes, COMMIT_OFFSET).ok_or(RecordError::Missing);
    let recorded = recorded.and_then(|frame| wire::decode::<CommitV1>(frame).map_err(RecordError::Decode));
    let CommitV1 { number } = recorded.map_err(|cause| damaged("the commit number", cause))?;
    if found.number == number || Some(found.number) == number.checked_add(1) {
        return Ok(found.number == number);
    }
    Err(error::damaged("the last commit", format!("expected commit {number}, found {}", found.number)))
}

/// The records of `head`, in order.
fn scan_records(bytes: &[u8], head: JournalEpochV1) -> Result<Vec<JournalRecordV1>, StoreError> {
    let (tag, mut records, mut offset) = (head_tag(head), Vec::new(), RECORDS_OFFSET);
    let corrupt = |number: usize, cause: RecordError| damaged(format!("record {number}"), cause);
    while let Some((frame, length)) =
        read_sealed_frame(bytes, offset, &tag).map_err(|cause| corrupt(records.len(), cause))?
    {
        let record = decode_record(&frame, head).map_err(|cause| corrupt(records.len(), cause))?;
        if record.number != records.len() as u64 {
            return Err(corrupt(records.len(), RecordError::WrongNumber { found: record.number }));
        }
        records.push(record);
        offset += length;
    }
    // Any later record, even a corrupt one, means that the scan stopped at damage rather than at a torn final write.
    let has_record = |offset| match read_sealed_frame(bytes, offset, &tag) {
        Ok(found) => found.is_some_and(|(frame, _)| decode_record(&frame, head).is_ok()),
        Err(_) => true,
    };
    if (offset..bytes.len()).step_by(SECTOR_BYTES).any(has_record) {
        return Err(corrupt(records.len(), RecordError::Gap));
    }
    Ok(records)
}

fn decode_record(frame: &[u8], head: JournalEpochV1) -> Result<JournalRecordV1, RecordError> {
    let record: JournalRecordV1 = wire::decode(frame)?;
    if record.epoch == head { Ok(record) } else { Err(RecordError::WrongHead) }
}

/// The tag that marks the sectors written under `head`.
fn head_tag(head: JournalEpochV1) -> [u8; TAG_BYTES] {
    let hash = blake3::Hasher::new().update(&head.nonce).update(&head.generation.to_le_bytes()).finalize();
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// Splits a frame into sectors, each prefixed with its seal.
fn seal_frame(tag: &[u8; TAG_BYTES], frame: &[u8]) -> Vec<u8> {
    let chunks = frame.len().div_ceil(PAYLOAD_BYTES) as u16;
    let sector = |(number, chunk): (usize, &[u8])| {
        let mut sector = [0; SECTOR_BYTES];
        sector[..TAG_BYTES].copy_from_slice(tag);
        sector[SEAL_BYTES - 4..][..2].copy_from_slice(&(number as u16).to_le_bytes());
        sector[SEAL_BYTES - 2..][..2].copy_from_slice(&chunks.to_le_bytes());
        sector[SEAL_BYTES..][..chunk.len()].copy_from_slice(chunk);
        let sum = checksum(&sector);
        sector[TAG_BYTES..][..sum.len()].copy_from_slice(&sum);
        sector
    };
    frame.chunks(PAYLOAD_BYTES).enumerate().map(sector).collect::<Vec<_>>().into_flattened()
}

/// The checksum of a sector, excluding its checksum field.
fn checksum(sector: &[u8]) -> [u8; 8] {
    let hash = blake3::Hasher::new().update(&sector[..TAG_BYTES]).update(&sector[TAG_BYTES + 8..]).finalize();
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// One decoded sector of a record.
struct Chunk<'a> {
    number: u16,
    count: u16,
    payload: &'a [u8],
}

/// Decodes the sector at `offset`. Returns `None` if it has a different tag, and an error if it is corrupt.
fn chunk_at<'a>(bytes: &'a [u8], offset: usize, tag: &[u8; TAG_BYTES]) -> Result<Option<Chunk<'a>>, RecordError> {
    let Some(sector) = bytes.get(offset..offset + SECTOR_BYTES) else { return Ok(None) };
    let flipped_bits: u32 = sector.iter().zip(tag).map(|(one, other)| (one ^ other).count_ones()).sum();
    if flipped_bits > FLIPPED_BITS_MAX {
        return Ok(None);
    }
    if flipped_bits > 0 || sector[TAG_BYTES..][..8] != checksum(sector) {
        return Err(RecordError::CorruptSector { offset });
    }
    let word = |offset: usize| u16::from_le_bytes([sector[offset], sector[offset + 1]]);
    let (number, chunks) = (word(SEAL_BYTES - 4), word(SEAL_BYTES - 2));
    Ok(Some(Chunk { number, count: chunks, payload: &sector[SEAL_BYTES..] }))
}

/// Reads the record at `offset`. Returns its frame and its size in the file, or `None` if it is incomplete.
///
/// Every sector starts with a seal that clients cannot control, so client data can neither imitate a record nor slow
/// down the scan.
fn read_sealed_frame(
    bytes: &[u8],
    offset: usize,
    tag: &[u8; TAG_BYTES],
) -> Result<Option<(Vec<u8>, usize)>, RecordError> {
    let Some(first) = chunk_at(bytes, offset, tag)?.filter(|chunk| chunk.number == 0) else { return Ok(None) };
    let mut frame = first.payload.to_vec();
    for number in 1..first.count {
        let next = chunk_at(bytes, offset + usize::from(number) * SECTOR_BYTES, tag)?;
        let Some(chunk) = next.filter(|chunk| (chunk.number, chunk.count) == (number, first.count)) else {
            return Ok(None);
        };
        frame.extend_from_slice(chunk.payload);
    }
    let length = frame_at(&frame, 0).ok_or(RecordError::InvalidFrame)?.len();
    frame.truncate(length);
    Ok(Some((frame, usize::from(first.count) * SECTOR_BYTES)))
}

/// The frame that begins at an offset, if its length is plausible.
fn frame_at(bytes: &[u8], offset: usize) -> Option<&[u8]> {
    let rest = bytes.get(offset..)?;
    rest.get(..wire::frame_bytes(rest.first_chunk::<HEADER_BYTES>()?).ok()?)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fabric::{KernelEntropy, NodeId};
    use openraft::EntryPayload;
    use openraft::storage::IOFlushed;
    use openraft::type_config::TypeConfigExt;

    use super::super::conformance::disk::MemoryDisk;
    use super::super::{FILE, Store};
    use super::*;
    use crate::codec::VoteV1;
    use crate::types::{Proposal, TC, Vote, log_id};

    fn open(disk: &MemoryDisk) -> Result<Store, StoreError> {
        Store::open(disk, &KernelEntropy, false)
    }

    fn append(store: &Store, index: u64, content: &[u8]) {
        let payload = EntryPayload::Normal(Proposal(Bytes::copy_from_slice(content)));
        let (ack_tx, _ack_rx) = TC::oneshot();
        store.enqueue_for_test(vec![Entry { log_id: log_id(1, index), payload }], IOFlushed::signal(ack_tx)).unwrap();
        store.flush_for_test().unwrap();
    }

    fn read_file(disk: &MemoryDisk, name: &str) -> Vec<u8> {
        disk.read(name).unwrap().unwrap()
    }

    fn log_indexes(store: &Store) -> Vec<u64> {
        store.entries_for_test().unwrap().into_iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn appends_go_to_the_journal_and_are_replayed_on_start() {
        let disk = MemoryDisk::new(21);
        let store = open(&disk).unwrap();
        let before = read_file(&disk, FILE);
        (0..3).for_each(|index| append(&store, index, b"x"));
        assert!(read_file(&disk, FILE) == before, "the database was not touched");
        drop(store);
        let disk = disk.reboot();
        let store = open(&disk).unwrap();
        assert_eq!(log_indexes(&store), [0, 1, 2]);
        assert_eq!(store.db_entry_count_for_test().unwrap(), 3);
        append(&store, 3, b"x");
        drop(store);
        assert_eq!(log_indexes(&open(&disk.reboot()).unwrap()), [0, 1, 2, 3], "the old records count no more");
    }

    #[test]
    fn full_journal_is_flushed_to_the_database_and_reused() {
        let disk = MemoryDisk::new(22);
        let store = open(&disk).unwrap();
        let content = vec![7; RECORD_BYTES_MAX / 2];
        let many = 3 * (JOURNAL_BYTES / content.len()) as u64;
        (0..many).for_each(|index| append(&store, index, &content));
        assert!(store.db_entry_count_for_test().unwrap() > many / 2);
        append(&store, many, &vec![7; 2 * RECORD_BYTES_MAX]);
        assert_eq!(
            store.db_entry_count_for_test().unwrap(),
            many + 1,
            "a write too large for the journal flushes all entries to the database"
        );
        drop(store);
        assert_eq!(log_indexes(&open(&disk.reboot()).unwrap()), Vec::from_iter(0..=many));
    }

    const VOTE: VoteV1 = VoteV1 { term: 7, node: NodeId([1; 32]), committed: false };
    const HEAD: JournalEpochV1 = JournalEpochV1 { nonce: [5; 16], generation: 7 };

    /// Builds a journal with one record per payload length in `contents`. Also returns each record's first sector.
    fn journal_with(contents: &[usize]) -> (Vec<u8>, Vec<usize>) {
        let (mut bytes, mut start_sectors) = (vec![0; RECORDS_OFFSET], Vec::new());
        for (number, length) in contents.iter().enumerate() {
            let payload = EntryPayload::Normal(Proposal(Bytes::from(vec![b'x'; *length])));
            let entries = vec![EntryV1::from(&Entry { log_id: log_id(1, number as u64), payload })];
            let record = JournalRecordV1 { epoch: HEAD, number: number as u64, committed: None, entries };
            start_sectors.push(bytes.len() / SECTOR_BYTES);
            bytes.extend(seal_frame(&head_tag(HEAD), &wire::encode(&record)));
        }
        bytes.resize(bytes.len() + 2 * SECTOR_BYTES, 0);
        (bytes, start_sectors)
    }

    #[test]
    fn missing_sector_is_tolerated_only_in_the_last_record() {
        let (bytes, start_sectors) = journal_with(&[10, 10, 3 * SECTOR_BYTES]);
        assert_eq!(scan_records(&bytes, HEAD).unwrap().len(), 3);
        let scan_with_stale_sector = |sector: usize, by: JournalEpochV1| {
            let mut bytes = bytes.clone();
            bytes[sector * SECTOR_BYTES..][..SECTOR_BYTES]
                .copy_from_slice(&seal_frame(&head_tag(by), b"of before")[..]);
            scan_records(&bytes, HEAD).map(|records| records.len()).map_err(|error| error.to_string())
        };
        let before = JournalEpochV1 { generation: 6, ..HEAD };
        for lost in 0..4 {
            assert_eq!(
                scan_with_stale_sector(start_sectors[2] + lost, before),
                Ok(2),
                "sector {lost} of the last record was not written"
            );
        }
        let error = scan_with_stale_sector(start_sectors[1], before).unwrap_err();
        assert!(error.contains("record 1") && error.contains("later records exist"), "{error}");
    }

    #[test]
    fn a_flipped_bit_is_noticed_in_the_last_record_too() {
        for contents in [&[10, 10][..], &[10, 2 * SECTOR_BYTES]] {
            let (bytes, start_sectors) = journal_with(contents);
            for offset in RECORDS_OFFSET..bytes.len() - 2 * SECTOR_BYTES {
                let mut bytes = bytes.clone();
                bytes[offset] ^= 1 << (offset % 8);
                let number = usize::from(offset >= start_sectors[1] * SECTOR_BYTES);
                let error = scan_records(&bytes, HEAD).expect_err("it is noticed").to_string();
                assert!(error.contains(&format!("record {number}")), "byte {offset}: {error}");
            }
        }
    }

    #[test]
    fn a_damaged_record_keeps_the_voter_from_starting() {
        for (seed, content) in [(23, b"the content of 1"), (24, b"the content of 2")] {
            let disk = MemoryDisk::new(seed);
            let store = open(&disk).unwrap();
            (0..3).for_each(|index| append(&store, index, format!("the content of {index}").as_bytes()));
            drop(store);
            let disk = disk.reboot();
            assert!(disk.corrupt(JOURNAL, content, b"THE"));
            for _ in 0..2 {
                let error = open(&disk).err().expect("it is noticed").to_string();
                assert!(error.contains("checksum mismatch in the sector") && error.contains(JOURNAL), "{error}");
            }
        }
    }

    #[test]
    fn after_a_checkpoint_only_database_damage_matters() {
        let disk = MemoryDisk::new(25);
        let store = open(&disk).unwrap();
        append(&store, 0, b"the content of 0");
        store.checkpoint_for_test().unwrap();
        drop(store);
        let disk = disk.reboot();
        assert!(disk.corrupt(JOURNAL, b"the content of 0", b"THE"), "an old record, which counts no more");
        assert_eq!(log_indexes(&open(&disk).unwrap()), [0]);
        assert!(disk.corrupt(FILE, b"the content of 0", b"THE"));
        assert!(open(&disk).err().expect("it is noticed").to_string().contains("log entry 0"));
    }

    #[test]
    fn client_data_cannot_forge_a_record() {
        // Embed a forged record with the correct head in client data, at every offset. The enclosing record's seals
        // must keep it from being recognized.
        let later = JournalRecordV1 { epoch: HEAD, number: 9, committed: None, entries: Vec::new() };
        let forged = seal_frame(&head_tag(HEAD), &wire::encode(&later));
        for before in 0..SECTOR_BYTES {
            let around = seal_frame(
                &head_tag(HEAD),
                &[&vec![0; PAYLOAD_BYTES + before][..], &forged, &[0; PAYLOAD_BYTES]].concat(),
            );
            let bytes =
                [&[0; RECORDS_OFFSET][..], &[0; SECTOR_BYTES], &around[SECTOR_BYTES..], &[0; SECTOR_BYTES]].concat();
            assert_eq!(
                scan_records(&bytes, HEAD).unwrap(),
                [],
                "it lacks its first sector, and nothing was written behind it"
            );
        }
    }

    /// redb treats a damaged last transaction as a torn write, and silently falls back to the previous one.
    #[test]
    fn a_database_that_has_lost_its_last_commit_is_refused() {
        let disk = MemoryDisk::new(26);
        let store = open(&disk).unwrap();
        append(&store, 0, b"x");
        store.checkpoint_for_test().unwrap();
        let earlier = read_file(&disk, FILE);
        let vote = Vote::from(VOTE);
        store.save_vote_synced(&vote).unwrap();
        let later = read_file(&disk, FILE);
        drop(store);
        let disk = disk.reboot();
        disk.write(FILE, &earlier).unwrap();
        for _ in 0..2 {
            let error = open(&disk).err().expect("it is noticed").to_string();
            assert!(error.contains("the last commit") && error.contains(FILE), "{error}");
        }
        disk.write(FILE, &later).unwrap();
        assert_eq!(open(&disk).unwrap().vote_and_purged_for_test().0, Some(vote));
    }

    #[test]
    fn unrecorded_last_commit_is_accepted() {
        let disk = MemoryDisk::new(30);
        let store = open(&disk).unwrap();
        let journal = read_file(&disk, JOURNAL);
        let vote = Vote::from(VOTE);
        store.save_vote_synced(&vote).unwrap();
        drop(store);
        let disk = disk.reboot();
        disk.write(JOURNAL, &journal).unwrap();
        assert_eq!(open(&disk).unwrap().vote_and_purged_for_test().0, Some(vote));
        assert_eq!(open(&disk).unwrap().vote_and_purged_for_test().0, Some(vote));
    }

    #[test]
    fn foreign_or_zeroed_journal_is_rejected() {
        let (disk, other) = (MemoryDisk::new(28), MemoryDisk::new(29));
        let store = open(&disk).unwrap();
        append(&store, 0, b"x");
        drop((store, open(&other).unwrap()));
        let disk = disk.reboot();
        let good = read_file(&disk, JOURNAL);
        disk.write(JOURNAL, &read_file(&other.reboot(), JOURNAL)).unwrap();
        assert!(matches!(open(&disk), Err(StoreError::Foreign { file: JOURNAL })));
        disk.write(JOURNAL, &vec![0; JOURNAL_BYTES]).unwrap();
        assert!(matches!(open(&disk), Err(StoreError::Damaged { file: JOURNAL, .. })));
        disk.write(JOURNAL, &good).unwrap();
        assert_eq!(log_indexes(&open(&disk).unwrap()), [0]);
    }

    #[test]
    fn missing_or_truncated_journal_is_rejected() {
        let disk = MemoryDisk::new(27);
        drop(open(&disk).unwrap());
        disk.rename(JOURNAL, "aside").unwrap();
        assert!(matches!(open(&disk), Err(StoreError::Lost { file: JOURNAL })));
        disk.write(JOURNAL, b"short").unwrap();
        assert!(matches!(open(&disk), Err(StoreError::Damaged { file: JOURNAL, .. })));
        disk.remove(JOURNAL).unwrap();
        disk.rename("aside", JOURNAL).unwrap();
        drop(open(&disk).unwrap());
    }
}

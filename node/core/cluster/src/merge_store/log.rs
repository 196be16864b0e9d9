//! A replica's file: checksummed frames, appended in order and compacted when half of them are obsolete.
//!
//! Merging is idempotent and commutative, so the file needs no transactions. A damaged frame is skipped, and the other
//! replicas supply its entry again.

use std::io;

use fabric::wire::{self, HEADER_BYTES, MAGIC};
use fabric::{Disk, StorageBackend, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::entry::{Index, RankV1, Slot, StoreEntry, StoreEntryV1};

/// The store's file in the data directory.
pub const STORE_FILE: &str = "telemetry.store";
const NEW_FILE: &str = "telemetry.store.new";
/// Obsolete data up to this size is never compacted.
pub(super) const SLACK_BYTES: u64 = 1 << 20;
/// A page of entries ends once it has reached this size.
const PAGE_BYTES: usize = 256 << 10;
pub(super) const PAGE_KEYS_MAX: usize = 1_024;

#[derive(Archive, Serialize, Deserialize)]
struct StoreFrameV1 {
    entry: StoreEntryV1,
    /// The previous frame belongs to the same write. If that frame is lost, this one is discarded too.
    is_continuation: bool,
}

records!(StoreFrameV1 = (790, 1));

#[derive(Default)]
pub(super) struct Log {
    pub index: Index,
    /// An entry was lost since this flag was last cleared.
    pub is_damaged: bool,
    /// `None` until the first write.
    file: Option<Box<dyn StorageBackend>>,
    /// Whether `file` is known to be durably linked as [`STORE_FILE`].
    is_linked: bool,
    end: u64,
}

fn read_bytes(file: &dyn StorageBackend, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read(offset, &mut bytes)?;
    Ok(bytes)
}

/// The frame at `offset` and its size, or `None` if it is damaged.
fn read_frame(file: &dyn StorageBackend, offset: u64, end: u64) -> io::Result<Option<(StoreFrameV1, usize)>> {
    let mut header = [0; HEADER_BYTES];
    file.read(offset, &mut header)?;
    let Some(bytes) = wire::frame_bytes(&header).ok().filter(|it| offset + *it as u64 <= end) else { return Ok(None) };
    Ok(wire::decode::<StoreFrameV1>(&read_bytes(file, offset, bytes)?).ok().map(|frame| (frame, bytes)))
}

impl Log {
    pub(super) fn open(disk: &dyn Disk) -> io::Result<Self> {
        let file = disk.open_storage(STORE_FILE, false)?;
        let (length, mut offset, mut log) = (file.len()?, 0, Log::default());
        while offset + HEADER_BYTES as u64 <= length {
            let Some((frame, bytes)) = read_frame(&*file, offset, length)? else {
                let ahead = read_bytes(&*file, offset + 1, (length - offset - 1).min(4_096) as usize)?;
                offset += 1 + ahead.iter().position(|byte| *byte == MAGIC[0]).unwrap_or(ahead.len()) as u64;
                continue;
            };
            if offset == log.end || !frame.is_continuation {
                log.is_damaged |= offset != log.end;
                log.index.merge(&frame.entry, offset, bytes);
                log.end = offset + bytes as u64;
            }
            offset += bytes as u64;
        }
        if log.end < length {
            file.set_len(log.end)?;
        }
        // The previous process may have exited between a write and its sync.
        file.sync_data()?;
        Ok(Log { file: Some(file), is_linked: !log.is_damaged, ..log })
    }

    /// Durably stores the entries that win. Returns whether there were any.
    pub(super) fn append(&mut self, disk: &dyn Disk, entries: &[StoreEntry]) -> io::Result<bool> {
        let (mut frames, mut written) = (Vec::new(), Vec::new());
        for entry in entries.iter().filter(|entry| self.index.accepts(&entry.key, entry.rank())) {
            let frame = wire::encode(&StoreFrameV1 { entry: entry.clone(), is_continuation: !frames.is_empty() });
            written.push((entry, frame.len()));
            frames.extend(frame);
        }
        if written.is_empty() {
            return Ok(false);
        }
        if !self.is_linked || self.end > 2 * self.index.live_bytes + SLACK_BYTES {
            self.compact(disk).inspect_err(|_| drop(disk.remove(NEW_FILE)))?;
        }
        let file = self.file.as_deref().ok_or(io::ErrorKind::NotFound)?;
        file.write(self.end, &frames).and_then(|()| file.sync_data()).inspect_err(|_| drop(file.set_len(self.end)))?;
        for (entry, bytes) in written {
            self.index.merge(entry, self.end, bytes);
            self.end += bytes as u64;
        }
        Ok(true)
    }

    fn compact(&mut self, disk: &dyn Disk) -> io::Result<()> {
        disk.remove(NEW_FILE)?;
        let (file, mut end, mut moved) = (disk.open_storage(NEW_FILE, false)?, 0, Vec::new());
        for (key, _) in self.changes(0, usize::MAX).0 {
            let Some(entry) = self.get(&key)? else { continue };
            let frame = wire::encode(&StoreFrameV1 { entry, is_continuation: false });
            file.write(end, &frame)?;
            moved.push((key, end));
            end += frame.len() as u64;
        }
        file.sync_data()?;
        // After a failed rename, either file may have the name.
        self.is_linked = false;
        let renamed = disk.rename(NEW_FILE, STORE_FILE);
        if renamed.is_ok() || !disk.exists(NEW_FILE)? {
            for (key, offset) in moved {
                self.index.slots.get_mut(&key).into_iter().for_each(|slot| slot.offset = offset);
            }
            (self.file, self.end, self.is_linked) = (Some(file), end, renamed.is_ok());
        }
        renamed
    }

    pub(super) fn get(&mut self, key: &str) -> io::Result<Option<StoreEntry>> {
        let (Some(file), Some(slot)) = (self.file.as_deref(), self.index.slots.get(key)) else { return Ok(None) };
        let frame = wire::decode::<StoreFrameV1>(&read_bytes(file, slot.offset, slot.bytes)?).ok();
        if frame.is_none() {
            self.index.remove(key);
            self.is_damaged = true;
        }
        Ok(frame.map(|frame| frame.entry))
    }

    /// Reads keys until a page is full. Also returns how many keys were consumed.
    pub(super) fn read_page(&mut self, keys: &[String]) -> io::Result<(Vec<StoreEntry>, usize)> {
        let (mut entries, mut consumed, mut bytes) = (Vec::new(), 0, 0);
        while consumed < keys.len() && bytes < PAGE_BYTES {
            bytes += self.index.slots.get(&keys[consumed]).map_or(0, |slot| slot.bytes);
            entries.extend(self.get(&keys[consumed])?);
            consumed += 1;
        }
        Ok((entries, consumed))
    }

    /// The first `limit` keys that changed after a sequence number, oldest first, and the number to continue from.
    pub(super) fn changes(&self, after: u64, limit: usize) -> (Vec<(String, RankV1)>, u64) {
        if after >= self.index.sequence {
            return (Vec::new(), self.index.sequence);
        }
        let mut changed: Vec<(&String, &Slot)> = self.index.slots.iter().filter(|it| it.1.sequence > after).collect();
        changed.sort_by_key(|(_, slot)| slot.sequence);
        let next = changed.get(limit).map_or(self.index.sequence, |(_, slot)| slot.sequence - 1);
        (changed.into_iter().take(limit).map(|(key, slot)| (key.clone(), slot.rank)).collect(), next)
    }
}

//! Reads all stores for a backup, and makes a replica's file from a backup.
//!
//! A backup is read by the requests of an empty replica, so any complete replica can serve it, on whatever node. It is
//! no snapshot of one moment: keys are independent of each other, and each is read at some time during the backup.

use std::collections::VecDeque;

use fabric::ids::NodeId;
use fabric::rpc::{Kind, Refusal};
use fabric::seams::Disk;
use fabric::wire::{self, Readable, Record};
use redb::Error;

use crate::clock::HybridClock;
use crate::entry::EntryV1;
use crate::messages::{COMPARE, CompareV1, ComparedV1, EXCHANGE, ExchangeV1, ExchangedV1, PushV1, read};
use crate::replica::{NOT_READY, Replica};
use crate::storage::{Storage, Write, WriteOrigin};

/// Most bytes of a part. A part also ends after each key whose hash begins with a zero byte: so a changed key changes
/// one part only, and the others are the same as in the last backup.
const PART_BYTES: u64 = 1 << 20;

/// Reads all keys that have a value, in parts.
pub struct Contents<'a> {
    replica: &'a Replica,
    source: NodeId,
    stores: VecDeque<String>,
    /// The last key of the page that was read last; none at the beginning of a store, and empty at its end.
    after: Option<String>,
    page: VecDeque<EntryV1>,
}

fn is_last(entry: &EntryV1) -> bool {
    blake3::hash(entry.key.as_bytes()).as_bytes()[0] == 0
}

impl Replica {
    /// Begins to read all keys that have a value.
    ///
    /// # Errors
    /// [`NOT_READY`] when no complete replica answers.
    pub async fn contents(&self) -> Result<Contents<'_>, Refusal> {
        let me = self.surroundings().node();
        let here = self.surroundings().holders().into_iter().find(|node| *node == me);
        if here.is_some() {
            // This replica may be filled in a moment; if not, another one may answer.
            let _ = self.wait_until_filled().await;
        }
        let mut reason = None;
        for source in here.into_iter().chain(self.others()) {
            let ask = CompareV1::Stores { sums: Vec::new(), is_complete: false };
            match self.ask(source, COMPARE, &ask).await {
                Ok(ComparedV1::Stores { differing, is_complete: true }) => {
                    let (stores, page) = (differing.into(), VecDeque::new());
                    return Ok(Contents { replica: self, source, stores, after: None, page });
                }
                Ok(_) => {}
                Err(refusal) => reason = Some(refusal),
            }
        }
        self.wake();
        Err(reason.unwrap_or_else(|| {
            Refusal::new(NOT_READY, "no node has all keys of the key-value stores yet").hint("try again in a moment")
        }))
    }

    async fn ask<A: Record>(&self, node: NodeId, kind: Kind, question: &impl Record) -> Result<A, Refusal>
    where
        A::Archived: Readable<A>,
    {
        if node == self.surroundings().node() {
            return read(&self.serve(kind, &wire::encode(question)).await?);
        }
        self.call(node, kind, question).await
    }
}

impl Contents<'_> {
    /// The next part; none at the end.
    ///
    /// # Errors
    /// When the replica that is read fails.
    pub async fn next(&mut self) -> Result<Option<PushV1>, Refusal> {
        let now_ms = self.replica.surroundings().now_ms();
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(store) = self.stores.front().cloned() {
            while let Some(entry) = self.page.pop_front() {
                if !entry.head.is_live(now_ms) {
                    continue;
                }
                bytes += entry.head.weight(&entry.key);
                let ends = is_last(&entry) || bytes >= PART_BYTES;
                entries.push(entry);
                if ends {
                    return Ok(Some(PushV1 { store, entries }));
                }
            }
            let is_over = !self.turn(&store).await?;
            if is_over {
                self.stores.pop_front();
                if !entries.is_empty() {
                    return Ok(Some(PushV1 { store, entries }));
                }
            }
        }
        Ok(None)
    }

    /// Reads the next page of a store; false at its end.
    async fn turn(&mut self, store: &str) -> Result<bool, Refusal> {
        // No key is empty, so an empty one marks the end of the store.
        if self.after.as_deref() == Some("") {
            self.after = None;
            return Ok(false);
        }
        let (store, after) = (store.to_owned(), self.after.take());
        let ask = ExchangeV1 { store, after, until: None, marks: Vec::new() };
        let ExchangedV1 { entries, reached, .. } = self.replica.ask(self.source, EXCHANGE, &ask).await?;
        self.after = Some(reached.unwrap_or_default());
        self.page = entries.into();
        Ok(true)
    }
}

/// A replica's file that is being filled from a backup.
pub struct Filling {
    storage: Storage,
    now_ms: u64,
}

impl Filling {
    /// Creates the file on this disk.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn begin(disk: &dyn Disk, now_ms: u64) -> Result<Self, Error> {
        Ok(Filling { storage: Storage::open(disk)?, now_ms })
    }

    /// Adds a part.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn add(&self, part: PushV1) -> Result<(), Error> {
        let origin = WriteOrigin { node: 0, now_ms: self.now_ms, confirmed_ms: self.now_ms };
        self.storage.write(vec![Write::Taken(part)], origin, &mut HybridClock::default())?;
        Ok(())
    }
}

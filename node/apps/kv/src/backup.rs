//! Exports all stores for a backup, and restores a replica's database file from a backup.
//!
//! The export sends the same requests as an empty replica that is syncing, so any fully synced replica can serve it. It
//! is not a point-in-time snapshot: keys are independent, and each is read at some time during the backup.

use std::collections::VecDeque;

use fabric::wire::{self, Readable, Record};
use fabric::{Code, Disk, NodeId, Refusal, RpcKind};
use redb::Error;

use crate::clock::HybridClock;
use crate::entry::EntryV1;
use crate::messages::{
    COMPARE, CompareRequestV1, CompareResponseV1, EXCHANGE, ExchangeRequestV1, ExchangeResponseV1, PushV1,
    decode_message,
};
use crate::replica::Replica;
use crate::storage::{Storage, Write, WriteOrigin};
use crate::sync::Counterpart;

/// The export is split into parts, and a part ends once it reaches this size. A part also ends after any key whose hash
/// starts with a zero byte. These boundaries are stable, so a changed key affects only one part and the rest match the
/// previous backup.
const PART_BYTES: u64 = 1 << 20;

/// Reads all live keys, in parts.
pub struct KvExport<'a> {
    replica: &'a Replica,
    source: NodeId,
    stores: VecDeque<String>,
    /// The last key of the previous page: `None` at the start of a store, and empty at its end.
    after: Option<String>,
    page: VecDeque<EntryV1>,
}

fn is_boundary(entry: &EntryV1) -> bool {
    blake3::hash(entry.key.as_bytes()).as_bytes()[0] == 0
}

impl Replica {
    /// Starts exporting all live keys.
    ///
    /// # Errors
    /// `Code::NotReady` if no complete replica responds.
    pub async fn export(&self) -> Result<KvExport<'_>, Refusal> {
        let me = self.env().node();
        let local = self.env().replica_nodes().into_iter().find(|node| *node == me);
        if local.is_some() {
            // The local replica may finish its initial sync soon. If not, try the others.
            let _ = self.wait_until_synced().await;
        }
        let mut reason = None;
        for source in local.into_iter().chain(self.live_peers()) {
            let request = CompareRequestV1::Stores { sums: Vec::new(), is_complete: false };
            match self.call_or_serve(source, COMPARE, &request).await {
                Ok(CompareResponseV1::Stores { differing, is_complete: true }) => {
                    let (stores, page) = (differing.into(), VecDeque::new());
                    return Ok(KvExport { replica: self, source, stores, after: None, page });
                }
                Ok(_) => {}
                Err(refusal) => reason = Some(refusal),
            }
        }
        self.request_sync();
        Err(reason.unwrap_or_else(|| {
            Refusal::new(Code::NotReady, "no node has finished syncing the key-value stores")
                .hint("try again in a moment")
        }))
    }

    async fn call_or_serve<A: Record>(&self, node: NodeId, kind: RpcKind, request: &impl Record) -> Result<A, Refusal>
    where
        A::Archived: Readable<A>,
    {
        if node == self.env().node() {
            return decode_message(&self.serve(kind, &wire::encode(request)).await?);
        }
        self.call(node, kind, request).await
    }
}

impl KvExport<'_> {
    /// Returns the next part, or `None` at the end. Only its last entry can have a large value.
    pub async fn next_part(&mut self) -> Result<Option<PushV1>, Refusal> {
        let now_ms = self.replica.env().now_ms();
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(store) = self.stores.front().cloned() {
            while let Some(entry) = self.page.pop_front() {
                let entry = self.with_value(&store, entry).await?;
                let Some(entry) = entry.filter(|entry| entry.head.is_live(now_ms)) else { continue };
                bytes += entry.head.charged_bytes(&entry.key);
                let ends_part = is_boundary(&entry) || bytes >= PART_BYTES;
                entries.push(entry);
                if ends_part {
                    return Ok(Some(PushV1 { store, entries }));
                }
            }
            let is_done = !self.next_page(&store).await?;
            if is_done {
                self.stores.pop_front();
                if !entries.is_empty() {
                    return Ok(Some(PushV1 { store, entries }));
                }
            }
        }
        Ok(None)
    }

    /// Fetches an entry again if it was listed without its large value.
    async fn with_value(&self, store: &str, listed: EntryV1) -> Result<Option<EntryV1>, Refusal> {
        let mut fetched = match self.source {
            _ if !listed.head.is_large() => return Ok(Some(listed)),
            source if source == self.replica.env().node() => self.replica.load_large(store, &listed.key)?,
            source => self.replica.fetch_large(Counterpart::Node(source), store, listed.key).await?,
        };
        Ok(fetched.entries.pop())
    }

    /// Reads the next page of a store; false at its end.
    async fn next_page(&mut self, store: &str) -> Result<bool, Refusal> {
        // No key is empty, so an empty one marks the end of the store.
        if self.after.as_deref() == Some("") {
            self.after = None;
            return Ok(false);
        }
        let (store, after) = (store.to_owned(), self.after.take());
        let request = ExchangeRequestV1 { store, after, until: None, versions: Vec::new() };
        let ExchangeResponseV1 { entries, cursor, .. } =
            self.replica.call_or_serve(self.source, EXCHANGE, &request).await?;
        self.after = Some(cursor.unwrap_or_default());
        self.page = entries.into();
        Ok(true)
    }
}

/// Restores a replica's file from a backup.
pub struct KvRestore {
    storage: Storage,
    now_ms: u64,
}

impl KvRestore {
    /// Creates the file on this disk.
    pub fn begin(disk: &dyn Disk, now_ms: u64) -> Result<Self, Error> {
        Ok(KvRestore { storage: Storage::open(disk)?, now_ms })
    }

    pub fn add(&self, part: PushV1) -> Result<(), Error> {
        let now_ms = self.now_ms;
        let origin = WriteOrigin { node: 0, now_ms, confirmed_ms: now_ms };
        self.storage.write(vec![Write::Replicated(part)], origin, &mut HybridClock::default())?;
        Ok(())
    }
}

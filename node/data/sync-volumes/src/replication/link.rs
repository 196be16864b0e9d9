//! The primary's end of one connection.
//!
//! Once the copy has answered, all new changes are sent as they happen. Meanwhile the link compares region digests,
//! then the checksums of the regions that differ, and sends the current content of the blocks that differ. A block
//! that is written during this is sent anyway, so each comparison may happen at any time.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use fabric::model::StoreId;

use super::{ACK_BYTES, Request, UNSENT_BYTES_MAX, WINDOW_BYTES};
use crate::block::{BlockBuffer, Checksum, Digest, EMPTY, REGION_BLOCKS, UNKNOWN, ZEROS, region_blocks, runs};
use crate::change::{Blocks, Change};
use crate::store::{Store, StoreError};

const COMPARISONS_MAX: u64 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Greeting,
    /// The regions whose digests are still to come.
    Digests {
        next: u64,
        end: u64,
    },
    Copying,
    /// The copy will equal the primary once it has run the requests so far.
    CaughtUp,
}

#[derive(Debug)]
pub(super) struct Link {
    pub id: u64,
    phase: Phase,
    /// Known after the copy's first reply.
    pub store: Option<StoreId>,
    outbox: VecDeque<Request>,
    queued_bytes: u64,
    sent_bytes: u64,
    acknowledged_bytes: u64,
    differing_regions: VecDeque<Range<u64>>,
    pending_comparisons: u64,
    differing_blocks: VecDeque<Range<u64>>,
    /// The value of `queued_bytes` from which differing blocks are sent although the link is busy.
    catch_up_due_bytes: u64,
    /// The count of changes in the latest flush request, and whether that is unanswered.
    flush: Option<(u64, bool)>,
    /// The repairs for which a block was requested, and whether that is unanswered.
    pub fetches: BTreeMap<u64, bool>,
}

impl Link {
    pub(super) fn new(id: u64, hello: Request) -> Self {
        Link {
            id,
            phase: Phase::Greeting,
            store: None,
            outbox: VecDeque::from([hello]),
            queued_bytes: 0,
            sent_bytes: 0,
            acknowledged_bytes: 0,
            differing_regions: VecDeque::new(),
            pending_comparisons: 0,
            differing_blocks: VecDeque::new(),
            catch_up_due_bytes: 0,
            flush: None,
            fetches: BTreeMap::new(),
        }
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.phase == Phase::CaughtUp
    }

    fn unacknowledged_bytes(&self) -> u64 {
        self.queued_bytes - self.acknowledged_bytes
    }

    pub(super) fn accepts_changes(&self) -> bool {
        self.unacknowledged_bytes() < WINDOW_BYTES && self.queued_bytes - self.sent_bytes < UNSENT_BYTES_MAX
    }

    /// Whether the copy owes a reply.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Greeting | Phase::Digests { .. })
            || self.unacknowledged_bytes() >= ACK_BYTES
            || self.pending_comparisons > 0
            || self.flush.is_some_and(|(_, is_pending)| is_pending)
            || self.fetches.values().any(|is_pending| *is_pending)
    }

    pub(super) fn remaining_regions(&self) -> u64 {
        self.differing_regions.iter().map(|regions| regions.end - regions.start).sum::<u64>() + self.pending_comparisons
    }

    pub(super) fn send(&mut self, request: Request) {
        self.outbox.push_back(request);
    }

    pub(super) fn send_change(&mut self, change: Change) {
        if self.phase != Phase::Greeting {
            self.queued_bytes += change.cost_bytes();
            self.send(Request::Change(change));
        }
    }

    pub(super) fn send_flush(&mut self, changes: u64) {
        if self.is_caught_up() && self.flush.is_none_or(|(sent, _)| sent < changes) {
            self.flush = Some((changes, true));
            self.send(Request::Flush(changes));
        }
    }

    pub(super) fn send_compare(&mut self, region: u64, verify: bool) {
        self.pending_comparisons += 1;
        self.send(Request::Compare { region, verify });
    }

    /// Requests a block once for each repair.
    pub(super) fn send_fetch(&mut self, id: u64, block: u64) {
        self.fetches.entry(id).or_insert_with(|| {
            self.outbox.push_back(Request::Fetch { id, block });
            true
        });
    }

    pub(super) fn on_welcome(&mut self, store: &Store, id: StoreId, blocks: u64) {
        if self.phase != Phase::Greeting {
            return;
        }
        (self.store, self.phase) = (Some(id), Phase::Digests { next: 0, end: blocks.div_ceil(REGION_BLOCKS) });
        match store.blocks() {
            own if own > blocks => self.send_change(Change::Grow(own)),
            // The copy has received an unflushed extension that this node lacks.
            own if own < blocks => self.send_change(Change::Zero(own..blocks)),
            _ => {}
        }
        self.on_digests(store, &[]);
    }

    pub(super) fn on_digests(&mut self, store: &Store, digests: &[Digest]) {
        let Phase::Digests { next, end } = self.phase else { return };
        let (regions, after) = (store.blocks().div_ceil(REGION_BLOCKS), next + digests.len() as u64);
        self.phase = if after < end { Phase::Digests { next: after, end } } else { Phase::Copying };
        let beyond_the_copy = (after..regions).filter(|_| after >= end).map(|region| (region, EMPTY));
        for (region, digest) in (next..regions).zip(digests.iter().copied()).chain(beyond_the_copy) {
            if digest == UNKNOWN || digest != store.digest(region) {
                match self.differing_regions.back_mut().filter(|last| last.end == region) {
                    Some(last) => last.end += 1,
                    None => self.differing_regions.push_back(region..region + 1),
                }
            }
        }
    }

    pub(super) fn on_checksums(&mut self, store: &Store, region: u64, theirs: &[Checksum]) -> Result<(), StoreError> {
        self.pending_comparisons = self.pending_comparisons.saturating_sub(1);
        let (ours, end) = (store.checksums(region)?, store.blocks());
        for is_zero in [true, false] {
            let blocks = region_blocks(region).take_while(|block| *block < end).zip(ours.iter().zip(theirs));
            let differing = blocks.filter(|(_, (ours, theirs))| ours != theirs && (**ours == ZEROS) == is_zero);
            self.differing_blocks.extend(runs(differing.map(|(block, _)| block), Blocks::COUNT_MAX));
        }
        Ok(())
    }

    pub(super) fn on_received(&mut self, bytes: u64) {
        self.acknowledged_bytes = bytes.clamp(self.acknowledged_bytes, self.queued_bytes);
    }

    /// Returns whether such a flush was requested.
    pub(super) fn on_flushed(&mut self, changes: u64) -> bool {
        let Some((sent, is_pending)) = &mut self.flush else { return false };
        *is_pending &= changes < *sent;
        changes <= *sent
    }

    /// Sends the current content of blocks. If one is corrupt, returns it and leaves the others for later.
    fn send_blocks(&mut self, store: &Store, run: Range<u64>) -> Result<Option<u64>, StoreError> {
        let mut data = BlockBuffer::new(run.end - run.start);
        match store.read(run.start, &mut data) {
            Ok(checksums) if checksums.iter().all(|checksum| *checksum == ZEROS) => self.send_change(Change::Zero(run)),
            Ok(checksums) => {
                self.send_change(Change::Write { first: run.start, blocks: Blocks::with_checksums(&checksums, &data) });
            }
            // The copy still protects all other blocks, but must not keep outdated content in this one.
            Err(StoreError::Corrupt { block }) => {
                let checksum = store.checksums(block / REGION_BLOCKS)?[(block % REGION_BLOCKS) as usize];
                self.send_change(Change::Corrupt { block, checksum });
                let rest = [block + 1..run.end, run.start..block].into_iter().filter(|part| !part.is_empty());
                rest.for_each(|part| self.differing_blocks.push_front(part));
                return Ok(Some(block));
            }
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Continues the comparison. It uses what writers leave of half the window, and half of a link that they saturate.
    /// Returns a block that needs a repair.
    pub(super) fn catch_up(&mut self, store: &Store) -> Result<Option<u64>, StoreError> {
        let mut corrupt = None;
        while self.pending_comparisons < COMPARISONS_MAX && self.differing_blocks.is_empty() {
            let Some(regions) = self.differing_regions.front_mut() else { break };
            match regions.next() {
                Some(region) => self.send_compare(region, false),
                None => drop(self.differing_regions.pop_front()),
            }
        }
        let is_idle = self.outbox.is_empty() && self.unacknowledged_bytes() < WINDOW_BYTES / 2;
        if (is_idle || self.queued_bytes >= self.catch_up_due_bytes)
            && let Some(run) = self.differing_blocks.pop_front()
        {
            let before = self.queued_bytes;
            corrupt = self.send_blocks(store, run)?;
            // An unused share is saved only up to a bound, because it takes memory when it is spent.
            let due = self.catch_up_due_bytes.clamp(before.saturating_sub(UNSENT_BYTES_MAX), before);
            self.catch_up_due_bytes = due + 2 * (self.queued_bytes - before);
        }
        if self.phase == Phase::Copying
            && self.pending_comparisons == 0
            && self.differing_regions.is_empty()
            && self.differing_blocks.is_empty()
        {
            self.phase = Phase::CaughtUp;
        }
        Ok(corrupt)
    }

    pub(super) fn next_request(&mut self) -> Option<Request> {
        let request = self.outbox.pop_front()?;
        if let Request::Change(change) = &request {
            self.sent_bytes += change.cost_bytes();
        }
        Some(request)
    }
}

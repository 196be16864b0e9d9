//! A volume's primary: logs and sends changes, and decides when a flush is complete.
//!
//! It acts only on committed copy sets, so no proposal can have an outcome that it has to anticipate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;
use fabric::human::with_causes;
use fabric::model::{CopySet, CopyState};

use super::link::Link;
use super::{CopyReport, Progress, Reply, Report, Request, STALL_TIMEOUT};
use crate::block::{BLOCK_BYTES, REGION_BLOCKS};
use crate::change::{Blocks, Change};
use crate::store::{Claim, Store, StoreError};

/// Bounds the memory for a disk that fails entirely.
const LOST_BLOCKS_MAX: usize = 65_536;

/// One connection to a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkId {
    node: NodeId,
    id: u64,
}

/// The changes that a flush covers.
#[derive(Debug, Clone, Copy)]
pub struct FlushTicket {
    changes: u64,
    log_end: u64,
}

#[derive(Debug)]
struct Copy {
    state: CopyState,
    link: Option<Link>,
    /// The count of changes when flushes started to wait for the copy.
    awaited_from: u64,
    /// The count of changes that the copy has on disk. `None` until it has caught up once.
    flushed: Option<u64>,
    /// The time since the last reply, while one is owed.
    silent: Duration,
    /// The time without a connection since the last flush. It exposes a copy that keeps reconnecting.
    absent: Duration,
    is_replaced: bool,
    problem: Option<String>,
}

impl Copy {
    fn new(state: CopyState) -> Self {
        let (silent, absent) = Default::default();
        Copy { state, link: None, awaited_from: 0, flushed: None, silent, absent, is_replaced: false, problem: None }
    }

    fn is_awaited(&self) -> bool {
        self.state.awaited_store().is_some()
    }

    fn has_flushed(&self, changes: u64) -> bool {
        self.flushed.is_some_and(|flushed| flushed >= changes)
    }

    /// Closes the connection, and treats the copy as stalled until its next flush.
    fn fail(&mut self, problem: String) {
        (self.link, self.absent, self.problem) = (None, STALL_TIMEOUT, Some(problem));
    }

    /// Applies the state to a connection that has been answered.
    fn apply_state(&mut self) {
        let Some(link) = self.link.as_mut().filter(|link| link.store.is_some()) else { return };
        // Flushes count only on the store that the ledger names.
        if self.state.awaited_store().is_some_and(|store| Some(store) != link.store) {
            self.is_replaced = true;
            self.fail(StoreError::Replaced.to_string());
        } else if self.state.is_in_sync() {
            link.send(Request::Admitted);
        }
    }

    fn progress(&self) -> Progress {
        match &self.link {
            _ if self.is_replaced => Progress::Replaced,
            _ if self.is_awaited() && self.absent >= STALL_TIMEOUT => Progress::Stalled,
            None => Progress::Disconnected,
            Some(_) if self.is_awaited() && self.has_flushed(self.awaited_from) => Progress::Current,
            Some(link) => match link.store.filter(|_| link.is_caught_up()) {
                Some(store) => Progress::CaughtUp { store },
                None => Progress::Copying { remaining_bytes: link.remaining_regions() * REGION_BLOCKS * BLOCK_BYTES },
            },
        }
    }
}

#[derive(Debug)]
pub struct Primary {
    store: Arc<Store>,
    claim: Claim,
    version: u64,
    is_strict: bool,
    copies: BTreeMap<NodeId, Copy>,
    /// Counts the changes since this value was created.
    changes: u64,
    is_serving: bool,
    /// The corrupt blocks that are being fetched, each with the id of its repair.
    repairs: BTreeMap<u64, u64>,
    repaired_blocks: u64,
    lost_blocks: BTreeSet<u64>,
    last_id: u64,
}

impl Primary {
    /// Takes over a store, which from then on refuses the primaries of earlier sets.
    pub fn new(store: Arc<Store>, set: &CopySet) -> Result<Self, StoreError> {
        if store.id() != set.primary_store {
            return Err(StoreError::Replaced);
        }
        let claim = store.claim(set.version)?;
        set.restored_fallback.iter().try_for_each(|version| store.restore_fallback(claim, *version))?;
        store.keep_fallback(claim, None)?;
        // The machine treats everything that it reads as durable.
        store.sync()?;
        let mut primary = Primary {
            store,
            claim,
            version: 0,
            is_strict: set.is_strict,
            copies: BTreeMap::new(),
            changes: 0,
            is_serving: false,
            repairs: BTreeMap::new(),
            repaired_blocks: 0,
            lost_blocks: BTreeSet::new(),
            last_id: 0,
        };
        primary.configure(set)?;
        Ok(primary)
    }

    /// Follows a committed set, unless it is outdated. After a restart, the store refuses earlier ones.
    pub fn configure(&mut self, set: &CopySet) -> Result<(), StoreError> {
        if set.version <= self.version {
            return Ok(());
        }
        if self.store.id() != set.primary_store {
            return Err(StoreError::Superseded);
        }
        self.store.check_claim(self.claim)?;
        (self.claim, self.version, self.is_strict) = (self.store.claim(set.version)?, set.version, set.is_strict);
        self.copies.retain(|node, _| set.copies.contains_key(node));
        for (node, &state) in &set.copies {
            let copy = self.copies.entry(*node).or_insert_with(|| Copy::new(state));
            let before = std::mem::replace(&mut copy.state, state);
            if state.awaited_store() != before.awaited_store() {
                // A dropped copy receives nothing more until a new connection has made it keep a fallback.
                let link = copy.link.take().filter(|_| before.awaited_store().is_none());
                *copy = Copy { link, awaited_from: self.changes, problem: copy.problem.take(), ..Copy::new(state) };
            }
            if state != before {
                copy.apply_state();
            }
        }
        self.advance();
        Ok(())
    }

    /// Whether the machine may use the volume. Until every awaited copy equals the primary, a later failover could
    /// undo data that the machine has read as durable.
    pub fn is_serving(&self) -> bool {
        self.is_serving
    }

    /// Whether [`Primary::write`] may be called. A slow copy slows the writer.
    pub fn accepts_writes(&self) -> bool {
        self.is_serving && self.copies.values().filter_map(|copy| copy.link.as_ref()).all(Link::accepts_changes)
    }

    pub fn write(&mut self, change: &Change) -> Result<(), StoreError> {
        self.store.append(self.claim, change)?;
        self.changes += 1;
        self.repairs.extract_if(change.blocks(), |_, _| true).for_each(drop);
        self.lost_blocks.extract_if(change.blocks(), |_| true).for_each(drop);
        for link in self.copies.values_mut().filter_map(|copy| copy.link.as_mut()) {
            link.send_change(change.clone());
        }
        Ok(())
    }

    /// Starts a flush of all changes so far. The caller must also run [`Store::sync`].
    pub fn flush(&mut self) -> FlushTicket {
        let awaited = self.copies.values_mut().filter(|copy| copy.is_awaited());
        awaited.filter_map(|copy| copy.link.as_mut()).for_each(|link| link.send_flush(self.changes));
        FlushTicket { changes: self.changes, log_end: self.store.end() }
    }

    pub fn is_flushed(&self, ticket: FlushTicket) -> bool {
        self.store.is_synced(ticket.log_end)
            && self.copies.values().filter(|copy| copy.is_awaited()).all(|copy| copy.has_flushed(ticket.changes))
            && (!self.is_strict || self.copies.values().any(|copy| copy.state.is_in_sync()))
    }

    /// Replaces the connection to a copy. Returns `None` if the node has no copy.
    pub fn connect(&mut self, node: NodeId) -> Option<LinkId> {
        let copy = self.copies.get_mut(&node)?;
        self.last_id += 1;
        let hello = Request::Hello { version: self.version, fallback: copy.state.fallback() };
        (copy.link, copy.silent) = (Some(Link::new(self.last_id, hello)), Duration::ZERO);
        Some(LinkId { node, id: self.last_id })
    }

    /// False once the connection must be closed.
    pub fn is_connected(&self, link: LinkId) -> bool {
        self.copies.get(&link.node).and_then(|copy| copy.link.as_ref()).is_some_and(|it| it.id == link.id)
    }

    fn connected_copy(&mut self, link: LinkId) -> Option<&mut Copy> {
        self.copies.get_mut(&link.node).filter(|copy| copy.link.as_ref().is_some_and(|it| it.id == link.id))
    }

    pub fn disconnect(&mut self, link: LinkId) {
        if let Some(copy) = self.connected_copy(link) {
            copy.link = None;
        }
        self.advance();
    }

    /// The next message for a copy. May read from disk.
    pub fn next_request(&mut self, id: LinkId) -> Option<Request> {
        let (store, changes) = (self.store.clone(), self.changes);
        let copy = self.connected_copy(id)?;
        let (is_awaited, link) = (copy.is_awaited(), copy.link.as_mut()?);
        let was_caught_up = link.is_caught_up();
        let corrupt = link.catch_up(&store);
        if let Err(error) = &corrupt {
            copy.fail(format!("failed to read the primary: {}", with_causes(error)));
        } else if link.is_caught_up() && !was_caught_up {
            if is_awaited {
                link.send_flush(changes);
            }
            self.advance();
        }
        corrupt.into_iter().flatten().for_each(|block| self.repair(block));
        self.connected_copy(id)?.link.as_mut()?.next_request()
    }

    /// # Errors
    /// When the primary's own store fails.
    pub fn receive(&mut self, id: LinkId, reply: Reply) -> Result<(), StoreError> {
        let store = self.store.clone();
        let Some(copy) = self.connected_copy(id) else { return Ok(()) };
        let Some(link) = copy.link.as_mut() else { return Ok(()) };
        copy.silent = Duration::ZERO;
        match reply {
            Reply::Welcome { store: id, blocks } => {
                link.on_welcome(&store, id, blocks);
                copy.apply_state();
            }
            Reply::Digests(digests) => link.on_digests(&store, &digests),
            Reply::Received(bytes) => link.on_received(bytes),
            Reply::Flushed(changes) if link.on_flushed(changes) => {
                (copy.flushed, copy.absent, copy.problem) = (copy.flushed.max(Some(changes)), Duration::ZERO, None);
            }
            Reply::Flushed(_) => copy.fail("the copy reported a flush that was not requested".to_owned()),
            Reply::Checksums { region, checksums } => {
                if let Err(error) = link.on_checksums(&store, region, &checksums) {
                    copy.fail(format!("failed to compare the copy: {}", with_causes(&error)));
                }
            }
            Reply::Fetched { id, content } => {
                if link.fetches.insert(id, false) == Some(true) {
                    content.into_iter().try_for_each(|content| self.finish_repair(id, content))?;
                }
            }
            Reply::Failed(problem) => copy.fail(problem),
        }
        self.advance();
        Ok(())
    }

    /// Counts time in which this node could have received replies.
    pub fn tick(&mut self, elapsed: Duration) {
        for copy in self.copies.values_mut() {
            match &copy.link {
                None => copy.absent = copy.absent.saturating_add(elapsed),
                Some(link) if link.is_waiting() => copy.silent += elapsed,
                Some(_) => {}
            }
            if copy.link.is_some() && copy.silent >= STALL_TIMEOUT {
                copy.fail(format!("no response for {} s", STALL_TIMEOUT.as_secs()));
            }
        }
        self.advance();
    }

    /// Starts fetching a corrupt block. When [`Primary::is_repairing`] turns false, the block should be read again.
    pub fn repair(&mut self, block: u64) {
        self.last_id += 1;
        self.repairs.entry(block).or_insert(self.last_id);
        self.advance();
    }

    pub fn is_repairing(&self, block: u64) -> bool {
        self.repairs.contains_key(&block)
    }

    fn finish_repair(&mut self, id: u64, content: Blocks) -> Result<(), StoreError> {
        // A write to the block has ended the repair, since the fetched content is older.
        let block = self.repairs.iter().find(|(_, repair)| **repair == id).map(|(block, _)| *block);
        if let Some(first) = block.filter(|_| content.count() == 1 && content.is_intact()) {
            self.write(&Change::Write { first, blocks: content })?;
            self.repaired_blocks += 1;
        }
        Ok(())
    }

    /// Verifies a region here and on the copies that have caught up, and starts repairs.
    pub fn scrub(&mut self, region: u64) -> Result<(), StoreError> {
        self.store.checksums(region)?;
        self.store.find_corrupt(region)?.into_iter().for_each(|block| self.repair(block));
        let links = self.copies.values_mut().filter_map(|copy| copy.link.as_mut());
        links.filter(|link| link.is_caught_up()).for_each(|link| link.send_compare(region, true));
        Ok(())
    }

    /// Sends the requests that the last event has made possible, and ends the waits that are over.
    fn advance(&mut self) {
        for copy in self.copies.values_mut() {
            let needs_flush = copy.is_awaited() && !copy.has_flushed(copy.awaited_from);
            let Some(link) = copy.link.as_mut().filter(|link| link.is_caught_up()) else { continue };
            if needs_flush {
                link.send_flush(self.changes);
            }
            link.fetches.retain(|id, is_pending| *is_pending || self.repairs.values().any(|repair| repair == id));
            self.repairs.iter().for_each(|(block, id)| link.send_fetch(*id, *block));
        }
        // A repair waits for an awaited copy that is disconnected, just as a flush does.
        let may_supply = |copy: &Copy, id: &u64| match copy.link.as_ref().and_then(|link| link.fetches.get(id)) {
            Some(is_pending) => *is_pending,
            None => copy.is_awaited() && copy.absent < STALL_TIMEOUT,
        };
        let failed = self.repairs.extract_if(.., |_, id| !self.copies.values().any(|copy| may_supply(copy, id)));
        for (block, _) in failed {
            if self.lost_blocks.len() == LOST_BLOCKS_MAX {
                self.lost_blocks.pop_first();
            }
            self.lost_blocks.insert(block);
        }
        self.is_serving |= self.copies.values().filter(|copy| copy.is_awaited()).all(|copy| copy.has_flushed(0));
    }

    pub fn report(&self) -> Report {
        let report = |copy: &Copy| CopyReport { progress: copy.progress(), problem: copy.problem.clone() };
        Report {
            version: self.version,
            is_serving: self.is_serving,
            copies: self.copies.iter().map(|(node, copy)| (*node, report(copy))).collect(),
            repaired_blocks: self.repaired_blocks,
            lost_blocks: self.lost_blocks.len() as u64,
            ..Report::default()
        }
    }
}

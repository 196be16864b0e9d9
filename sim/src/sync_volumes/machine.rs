//! A machine that reads, writes and flushes both volumes.

use rand::RngExt;
use rand::seq::IndexedRandom;
use smartnode_sync_volumes::{Blocks, Change, FlushTicket, StoreError};

use super::history::History;
use super::node::{USED_BLOCKS, VOLUMES, fill, node_id, read_value};
use super::world::World;

const FLUSHES_MAX: usize = 3;

#[derive(Debug)]
struct Flush {
    volume: usize,
    requested_at: u64,
    /// `None` until the block server has received the request.
    ticket: Option<FlushTicket>,
}

#[derive(Debug)]
pub(super) struct Machine {
    /// The index of its history.
    run: usize,
    flushes: Vec<Flush>,
    /// A change that has not been acknowledged.
    pending: Option<(usize, Change)>,
}

impl Machine {
    /// After a crash of the block server, the kernel sends the unanswered requests again.
    pub(super) fn resend_requests(&mut self) {
        self.flushes.iter_mut().for_each(|flush| flush.ticket = None);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.flushes.is_empty() && self.pending.is_none()
    }
}

impl World {
    /// Mounts the volumes, and checks their content against the earlier runs.
    pub(super) fn start_machine(&mut self, at: usize) -> Result<(), StoreError> {
        let (node, latest) = (&self.nodes[at], self.latest());
        let is_primary = latest.sets[0].primary == node_id(at) && latest.tenure == node.tenure;
        if node.machine.is_some() || !node.is_serving() || !is_primary {
            return Ok(());
        }
        let content = node.content()?;
        assert!(self.has_rot || content.values().all(Option::is_some), "I55: an undamaged block is corrupt");
        if std::mem::take(&mut self.was_forced) {
            let is_consistent = self.histories.iter().any(|history| history.has_passed_through(&content));
            assert!(is_consistent, "I55: a forced promotion has restored content that never existed: {content:?}");
            self.coverage.insert("forced-start");
        } else if let Some(previous) = self.histories.last_mut() {
            previous.successor = Some(content.clone());
            previous.check_successor();
        }
        self.nodes[at].machine = Some(Machine { run: self.histories.len(), flushes: Vec::new(), pending: None });
        self.histories.push(History::new(&content));
        Ok(())
    }

    /// Starts a write, a discard or an extension.
    pub(super) fn start_change(&mut self, at: usize) {
        let volume = self.rng.random_range(0..VOLUMES);
        let Some(size) = self.nodes[at].stores.get(volume).map(|store| store.blocks()) else { return };
        let used = USED_BLOCKS.choose(&mut self.rng).expect("there are ranges");
        let first = self.rng.random_range(used.clone());
        let end = used.end.min(first + self.rng.random_range(1..=3));
        let (is_discard, is_zeros) = (self.rng.random_bool(0.1), self.rng.random_bool(0.05));
        let value = if is_discard || is_zeros { 0 } else { self.rng.random_range(1..u64::MAX) };
        let change = match is_discard {
            _ if end > size => Change::Grow(size + 1),
            true => Change::Zero(first..end),
            false => Change::Write { first, blocks: Blocks::new(&fill(value).repeat((end - first) as usize)) },
        };
        self.request_change(at, volume, change, value);
    }

    pub(super) fn request_change(&mut self, at: usize, volume: usize, change: Change, value: u64) {
        if let Some(machine) = self.nodes[at].machine.as_mut().filter(|machine| machine.pending.is_none()) {
            change.blocks().for_each(|block| self.histories[machine.run].write((volume, block), value));
            machine.pending = Some((volume, change));
        }
    }

    pub(super) fn start_flush(&mut self, at: usize, volume: usize) {
        let is_ready = |machine: &&mut Machine| machine.pending.is_none() && machine.flushes.len() < FLUSHES_MAX;
        if let Some(machine) = self.nodes[at].machine.as_mut().filter(is_ready) {
            machine.flushes.push(Flush { volume, requested_at: self.histories[machine.run].now(), ticket: None });
        }
    }

    /// Passes the machine's requests to the block servers, and completes those that are done.
    pub(super) fn run_requests(&mut self, at: usize) -> Result<(), StoreError> {
        let node = &mut self.nodes[at];
        let Some(machine) = node.machine.as_mut().filter(|_| !node.primaries.is_empty()) else { return Ok(()) };
        if let Some((volume, change)) = machine.pending.as_ref().filter(|it| node.primaries[it.0].accepts_writes()) {
            node.primaries[*volume].write(change)?;
            machine.pending = None;
        }
        let history = &mut self.histories[machine.run];
        machine.flushes.retain_mut(|flush| {
            let primary = &mut node.primaries[flush.volume];
            if !primary.is_serving() {
                return true;
            }
            let ticket = *flush.ticket.get_or_insert_with(|| primary.flush());
            if !primary.is_flushed(ticket) {
                return true;
            }
            let mut sets = self.ledger.iter().map(|entry| &entry.sets[flush.volume]);
            let set = sets.find(|set| set.version == primary.report().version).expect("the set was committed");
            assert!(!set.is_strict || set.in_sync().count() > 0, "I55: a strict volume has flushed without a copy");
            history.flushed(flush.volume, flush.requested_at);
            history.check_successor();
            self.coverage.insert(if set.in_sync().count() > 0 { "replicated-flush" } else { "lone-flush" });
            false
        });
        Ok(())
    }

    pub(super) fn read(&mut self, at: usize) -> Result<(), StoreError> {
        let (node, volume) = (&mut self.nodes[at], self.rng.random_range(0..VOLUMES));
        let Some(machine) = node.machine.as_ref().filter(|it| it.pending.is_none() && node.is_serving()) else {
            return Ok(());
        };
        let used = USED_BLOCKS.choose(&mut self.rng).expect("there are ranges");
        let block = self.rng.random_range(used.clone());
        let expected = self.histories[machine.run].latest((volume, block));
        match read_value(&node.stores[volume], block) {
            Err(StoreError::Corrupt { .. }) if self.has_rot => node.primaries[volume].repair(block),
            found => {
                let found = found?;
                assert!(expected.is_none_or(|it| it == found), "I55: block {block} has {found}, not {expected:?}");
            }
        }
        if node.primaries[volume].report().repaired_blocks > 0 {
            self.coverage.insert("block-repaired");
        }
        Ok(())
    }
}

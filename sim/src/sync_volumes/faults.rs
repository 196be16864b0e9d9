//! Crashes, power cuts, disk faults, network faults and promotions.

use fabric::model::{CopySet, Promotion};
use rand::RngExt;
use rand::seq::IndexedRandom;
use smartnode_sync_volumes::{REGION_BLOCKS, StoreError};

use super::node::{Node, USED_BLOCKS, VOLUMES, node_id, node_index};
use super::world::{Connection, Entry, NODES, World};
use crate::disk::{Interruption, Trigger, WriteLoss};

impl World {
    pub(super) fn inject_fault(&mut self) {
        let (at, primary) = (self.rng.random_range(0..NODES), node_index(self.latest().sets[0].primary));
        let (operation, sync) = (self.rng.random_range(0..30), self.rng.random_range(0..8));
        match self.rng.random_range(0..100) {
            0..12 => self.nodes[at].disk.arm(Trigger::Operation(operation), Interruption::Stop),
            12..24 => self.nodes[at].disk.arm(Trigger::Sync(sync), Interruption::Stop),
            24..27 => self.nodes[at].disk.arm(Trigger::Operation(operation), Interruption::FullDisk),
            27..32 => self.crash(at),
            32..35 => (0..NODES).for_each(|at| self.cut_power(at)),
            35..45 => self.close_connections(primary, |connection| connection.to == at),
            45..57 => {
                let (is_total, rng) = (self.rng.random(), &mut self.rng);
                let affected = self.connections.iter_mut().filter(|it| it.from == at || it.to == at);
                affected.for_each(|connection| connection.is_stuck = is_total || rng.random());
            }
            57..72 => self.promote(at, Promotion::Failover),
            72..76 => self.promote(at, Promotion::Planned),
            76..84 => self.promote(at, Promotion::Forced),
            84..85 if at != primary && self.coverage.insert("disk-replaced") => {
                self.cut_power(at);
                self.nodes[at] = Node { view: self.ledger.len() - 1, ..Node::default() };
            }
            _ if self.has_rot && !self.nodes[at].stores.is_empty() => self.rot_and_scrub(at),
            _ => {}
        }
    }

    /// Ends one fault.
    pub(super) fn recover(&mut self) {
        let at = self.rng.random_range(0..NODES);
        if self.nodes[at].stores.is_empty() {
            self.restart(at);
        } else if !self.connections.is_empty() {
            let index = self.rng.random_range(0..self.connections.len());
            self.connections[index].is_stuck = false;
        }
    }

    fn rot_and_scrub(&mut self, at: usize) {
        let (volume, used) = (self.rng.random_range(0..VOLUMES), USED_BLOCKS.choose(&mut self.rng).unwrap());
        let block = self.rng.random_range(used.clone());
        let mut result = self.nodes[at].corrupt(volume, block).map_err(Into::into);
        let node = &mut self.nodes[at];
        if !node.primaries.is_empty() && block < node.stores[volume].blocks() && self.rng.random() {
            result = result.and_then(|()| node.primaries[volume].scrub(block / REGION_BLOCKS));
        }
        self.handle(at, result);
    }

    /// Ends the node's processes. Their unsynced writes stay in the cache, and the machine keeps running.
    fn kill(&mut self, at: usize) {
        self.close_connections(at, |_| true);
        let is_broken = |connection: &Connection| connection.to == at && connection.receiver.is_some();
        (0..NODES).for_each(|from| self.close_connections(from, is_broken));
        self.connections.retain(|connection| !is_broken(connection));
        let node = &mut self.nodes[at];
        (node.stores, node.primaries) = Default::default();
        node.machine.iter_mut().for_each(|machine| machine.resend_requests());
        node.start_process();
    }

    fn cut_power(&mut self, at: usize) {
        self.fail(at);
        let loss = *WriteLoss::ALL.choose(&mut self.rng).unwrap();
        if self.nodes[at].disk.cut_power(loss, &mut self.rng) {
            self.coverage.insert("write-torn");
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        if self.rng.random() { self.kill(at) } else { self.cut_power(at) }
    }

    /// An I/O error ends the machine too.
    pub(super) fn fail(&mut self, at: usize) {
        self.kill(at);
        self.nodes[at].machine = None;
    }

    pub(super) fn restart(&mut self, at: usize) {
        self.nodes[at].disk.free_space();
        let result = self.nodes[at].start(self.rng.random());
        assert!(!matches!(result, Err(StoreError::Replaced)), "I55: an image has shrunk in a power cut");
        if self.nodes[at].disk.is_stopped() {
            self.coverage.insert("fault-in-recovery");
            return self.crash(at);
        }
        self.handle(at, result);
        // The daemon's replica may be slightly behind again, though not behind a promotion.
        let node = &mut self.nodes[at];
        let view = node.view.saturating_sub(self.rng.random_range(0..3));
        if self.ledger[view].tenure == self.ledger[node.view].tenure {
            node.view = view;
        }
    }

    pub(super) fn promote(&mut self, to: usize, promotion: Promotion) {
        let Entry { sets, tenure } = self.latest().clone();
        let promoted: Result<Vec<CopySet>, _> = sets.iter().map(|set| set.promoted(node_id(to), promotion)).collect();
        let Ok(promoted) = promoted else { return };
        self.ledger.push(Entry { sets: promoted, tenure: tenure + 1 });
        self.coverage.insert(if promotion == Promotion::Forced { "forced" } else { "promoted" });
        if promotion == Promotion::Forced {
            // Nothing stops a primary without copies, so the operator has to.
            self.was_forced = true;
            for at in 0..NODES {
                self.stop_primary(at);
                self.nodes[at].view = self.ledger.len() - 1;
            }
        }
    }
}

//! Checks in random histories that only a node with all flushed writes becomes the primary.

use std::collections::BTreeSet;

use fabric::model::{CopyChange, CopyState, Replication, StoreId};
use proptest::prelude::*;

use super::{VOLUMES, change_set, configure, confirm, copy_set, fail_over, listed, primary, renew, synchronous};
use crate::command::Command;
use crate::state::tests::{World, move_abort, move_begin, move_switch, node_id};

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Brings a node's copies one step closer to being in sync.
    Advance(u8),
    Change(u8, CopyChange),
    Renew,
    Mode(Replication),
    Move(u8),
    Takeover(u8),
    /// Starts the machine, which flushes a write.
    Write,
}

fn any_step() -> impl Strategy<Value = Step> {
    let node = || 1..=4_u8;
    prop_oneof![
        8 => node().prop_map(Step::Advance),
        2 => node().prop_map(|n| Step::Change(n, CopyChange::Drop)),
        1 => node().prop_map(|n| Step::Change(n, CopyChange::Remove)),
        1 => Just(Step::Renew),
        1 => proptest::sample::select(vec![Replication::Sync, Replication::Strict]).prop_map(Step::Mode),
        2 => node().prop_map(Step::Move),
        4 => node().prop_map(Step::Takeover),
        3 => Just(Step::Write),
    ]
}

struct History {
    world: World,
    /// The nodes that have all flushed writes.
    current: BTreeSet<u8>,
    /// The accepted changes to the sets, each with its sender.
    accepted: Vec<(u8, Command)>,
}

impl History {
    fn submit(&mut self, command: Command) -> bool {
        let sender = primary(&self.world);
        let is_accepted = self.world.apply_from(sender, command.clone()).is_ok();
        if is_accepted {
            self.accepted.push((sender, command));
        }
        is_accepted
    }

    fn state_of(&self, n: u8) -> Option<CopyState> {
        copy_set(&self.world, "data").copies.get(&node_id(n)).copied()
    }

    fn change(&mut self, n: u8, change: CopyChange) {
        let command = change_set(&self.world, n, change);
        if self.submit(command) && change == CopyChange::Admit {
            self.current.insert(n);
        }
    }

    fn move_to(&mut self, to: u8) {
        let (from, placement) = (primary(&self.world), self.world.placement(1));
        if placement.confirmed
            && self.world.apply(move_begin(1, placement.epoch, 7, to)).is_ok()
            && self.world.apply_from(from, move_switch(1, placement.epoch, 7)).is_err()
        {
            self.world.ok(move_abort(1, placement.epoch, 7));
        }
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Advance(n) => match self.state_of(n) {
                None => self.change(n, CopyChange::Add),
                Some(CopyState::Behind { .. }) => self.change(n, CopyChange::Await(StoreId(u64::from(n)))),
                Some(_) => self.change(n, CopyChange::Admit),
            },
            Step::Change(n, change) => self.change(n, change),
            Step::Renew => {
                for of in VOLUMES {
                    let command = renew(&self.world, of);
                    assert!(self.submit(command));
                }
            }
            Step::Mode(mode) => {
                self.world.ok(configure("data", None, mode));
            }
            Step::Move(to) => self.move_to(to),
            Step::Takeover(to) => {
                fail_over(&mut self.world, to);
            }
            Step::Write => {
                confirm(&mut self.world);
                let is_awaited = |n: u8| self.state_of(n).and_then(CopyState::awaited_store).is_some();
                let written = self.current.iter().copied().filter(|n| *n == primary(&self.world) || is_awaited(*n));
                self.current = written.collect();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn promotable_copies_have_all_flushed_writes(steps in proptest::collection::vec(any_step(), 1..50)) {
        let mut history = History { world: synchronous(), current: BTreeSet::from([2, 3]), accepted: Vec::new() };
        for step in steps {
            history.run(step);
            let mut promotable = listed(&history.world);
            promotable.push(primary(&history.world));
            prop_assert!(promotable.iter().all(|n| history.current.contains(n)), "after {:?}", step);
        }
        for (sender, duplicate) in history.accepted {
            prop_assert!(history.world.apply_from(sender, duplicate).is_err());
        }
    }
}

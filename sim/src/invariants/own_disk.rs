//! Invariant: a machine with `--on-loss wait` only ever runs on its original disk, unless an operator has abandoned
//! that disk.
//!
//! Source: docs/guides/machines.md. A disk is identified by the epoch in which it was created. A move preserves this
//! epoch, while a start on a new disk has a later one. The original disk is the first one on which the machine was seen
//! running.

use std::collections::{BTreeMap, BTreeSet};

use fabric::MachineId;

use crate::ids::HostId;
use crate::kernel::RunningMachine;

#[derive(Debug, Default)]
pub struct OwnDisks {
    /// The epoch in which each machine's first disk was created.
    first_epochs: BTreeMap<MachineId, u64>,
    /// Machines whose disk an operator has abandoned, or was about to.
    abandoned: BTreeSet<MachineId>,
}

impl OwnDisks {
    /// Notes that an operator is about to let the machine continue without its disk.
    pub fn abandon(&mut self, machine: MachineId) {
        self.abandoned.insert(machine);
    }

    /// Returns the first violation among the running machines. `waits_for_disk` reads a machine's `--on-loss` setting
    /// from its host's ledger.
    pub fn check(
        &mut self,
        running: &[(HostId, RunningMachine)],
        waits_for_disk: impl Fn(HostId, MachineId) -> bool,
    ) -> Option<String> {
        let OwnDisks { first_epochs, abandoned } = self;
        running.iter().find_map(|(host, machine)| {
            let RunningMachine { id, epoch, disk, .. } = *machine;
            let first_epoch = *first_epochs.entry(id).or_insert(disk.created_epoch);
            let is_wrong_disk =
                disk.created_epoch != first_epoch && !abandoned.contains(&id) && waits_for_disk(*host, id);
            is_wrong_disk.then(|| {
                let disk_epoch = disk.created_epoch;
                format!(
                    "machine {id:?} should wait for its disk from epoch {first_epoch}, but runs on {host} (epoch \
                     {epoch}) with a disk from epoch {disk_epoch}"
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::DiskContent;

    #[test]
    fn only_a_machine_that_does_not_wait_may_run_on_another_disk() {
        let machine = MachineId([1; 16]);
        let on = |host, epoch, disk_epoch| {
            let disk = DiskContent { created_epoch: disk_epoch, writes: 3 };
            [(HostId(host), RunningMachine { id: machine, epoch, exclusive: false, disk })]
        };
        let mut disks = OwnDisks::default();
        assert_eq!(disks.check(&on(1, 2, 2), |_, _| true), None, "its first");
        assert_eq!(disks.check(&on(2, 3, 2), |_, _| true), None, "it was moved");
        assert_eq!(disks.check(&on(3, 4, 4), |_, _| false), None);
        let found = disks.check(&on(3, 4, 4), |_, _| true).unwrap();
        assert!(found.contains("its disk from epoch 2, but runs on h3 (epoch 4) with a disk from epoch 4"), "{found}");
        disks.abandon(machine);
        assert_eq!(disks.check(&on(1, 5, 5), |_, _| true), None);
    }
}

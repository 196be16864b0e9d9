//! Invariant I6: after a move, a machine has exactly one owner and all its acknowledged state, regardless of faults.
//!
//! A running machine writes continuously, and everything on its disk when it last ran counts as acknowledged. Each new
//! placement starts a new epoch. The rules:
//!
//! - In the next epoch the machine runs on the same disk with all writes. Only a takeover from a dead owner may lose
//!   writes.
//! - Once the machine runs at its destination, it no longer runs in the source's epoch.
//! - A disk confirmed in the ledger is not replaced by an empty one while its owner is alive.
//! - A node destroys its copy of the disk only if the machine is deleted or has finished moving away. Otherwise the
//!   copy is quarantined.
//!
//! Other instances in older epochs are ignored, because a partition leaves them running if the machine is not
//! exclusive. I1 covers exclusive machines.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use fabric::MachineId;
use fabric::model::Placement;

use crate::ids::HostId;
use crate::invariants::takeovers::Takeover;
use crate::kernel::{DiskContent, RunningMachine};

#[derive(Debug, Clone, Copy)]
struct LastRun {
    host: HostId,
    epoch: u64,
    disk: DiskContent,
    /// Source epoch, if the machine arrived by a move.
    moved_from: Option<u64>,
}

/// A ledger entry about a machine's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskEvent {
    /// The owner in this epoch has confirmed that it has the disk.
    Confirmed(MachineId, u64),
    /// A move has ended this epoch.
    MovedAway(MachineId, u64),
}

/// A machine's disk copy that was permanently destroyed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DestroyedCopy {
    pub host: HostId,
    pub machine: MachineId,
    /// The epoch in which the machine was last started or prepared on this host.
    pub epoch: u64,
}

/// The history of all machines' disks.
#[derive(Debug, Default)]
pub struct MoveChecker {
    last_runs: BTreeMap<MachineId, LastRun>,
    /// Epochs that began with a takeover: writes of the former owner may be lost.
    takeovers: BTreeSet<(MachineId, u64)>,
    /// Epochs whose owner has confirmed that it has the disk.
    confirmed: BTreeSet<(MachineId, u64)>,
    /// Epochs in which a machine has run, or into which a move brought its earlier writes.
    epochs_with_data: BTreeSet<(MachineId, u64)>,
    /// Epochs that a move has ended.
    moved_away: BTreeSet<(MachineId, u64)>,
    /// Number of machines that have run on a migrated disk.
    arrivals: u64,
}

impl MoveChecker {
    pub fn record_takeover(&mut self, takeover: Takeover) {
        self.takeovers.insert((takeover.machine, takeover.epoch));
    }

    pub fn record(&mut self, event: DiskEvent) {
        match event {
            DiskEvent::Confirmed(machine, epoch) => self.confirmed.insert((machine, epoch)),
            DiskEvent::MovedAway(machine, epoch) => {
                if self.epochs_with_data.contains(&(machine, epoch)) {
                    self.epochs_with_data.insert((machine, epoch + 1));
                }
                self.moved_away.insert((machine, epoch))
            }
        };
    }

    /// Returns the violation if the copy should not have been destroyed.
    pub fn check_destroyed(&self, copy: &DestroyedCopy, may_be_deleted: bool) -> Option<String> {
        let DestroyedCopy { host, machine, epoch } = *copy;
        let arrived = self.confirmed.range((machine, epoch + 1)..=(machine, u64::MAX)).next().is_some();
        let allowed = may_be_deleted || (arrived && self.moved_away.contains(&(machine, epoch)));
        (!allowed).then(|| {
            format!(
                "I6: {host} destroyed its copy of machine {machine:?} (epoch {epoch}) before the machine was moved \
                 or deleted"
            )
        })
    }

    /// Returns the first violation among the running machines. `placement` looks a machine up in a host's ledger.
    pub fn check(
        &mut self,
        running: &[(HostId, RunningMachine)],
        placement: impl Fn(HostId, MachineId) -> Option<Placement>,
    ) -> Option<String> {
        running.iter().find_map(|(host, machine)| self.check_machine(*host, machine, &placement))
    }

    fn check_machine(
        &mut self,
        host: HostId,
        machine: &RunningMachine,
        placement: &impl Fn(HostId, MachineId) -> Option<Placement>,
    ) -> Option<String> {
        let RunningMachine { id, epoch, disk, .. } = *machine;
        self.epochs_with_data.insert((id, epoch));
        let current = LastRun { host, epoch, disk, moved_from: None };
        let before = self.last_runs.get(&id).copied().unwrap_or(current);
        if epoch < before.epoch {
            let LastRun { host: new, epoch: now, moved_from, .. } = before;
            return (moved_from == Some(epoch)).then(|| {
                format!("I6: machine {id:?} still runs on {host} in epoch {epoch} after moving to {new} (epoch {now})")
            });
        }
        let taken_over = (before.epoch + 1..=epoch).any(|epoch| self.takeovers.contains(&(id, epoch)));
        let after_move = || placement(host, id).filter(|at| at.epoch == epoch && !at.needs_new_disk && !taken_over);
        let moved_from = if epoch == before.epoch {
            before.moved_from
        } else {
            after_move().and_then(|at| Some(at.previous?.epoch))
        };
        self.last_runs.insert(id, LastRun { moved_from, ..current });
        if epoch > before.epoch && moved_from.is_some() {
            self.arrivals += 1;
            if disk.created_epoch == epoch {
                return Some(format!(
                    "I6: machine {id:?} was moved to {host} (epoch {epoch}) and runs on an empty disk"
                ));
            }
        }
        let (old, old_epoch) = (before.host, before.epoch);
        match disk.created_epoch.cmp(&before.disk.created_epoch) {
            Ordering::Greater => self.discarded_epoch(id, disk.created_epoch, before.epoch).map(|confirmed_epoch| {
                format!(
                    "I6: machine {id:?} runs on {host} with an empty disk, but had a disk in epoch {confirmed_epoch}"
                )
            }),
            Ordering::Less => {
                let (disk_epoch, newer) = (disk.created_epoch, before.disk.created_epoch);
                Some(format!(
                    "I6: machine {id:?} runs on {host} with a stale disk from epoch {disk_epoch}, expected epoch \
                     {newer}"
                ))
            }
            Ordering::Equal => {
                let lost = before.disk.writes.saturating_sub(disk.writes);
                (lost > 0 && !taken_over).then(|| {
                    format!(
                        "I6: machine {id:?} on {host} (epoch {epoch}) lost {lost} writes made on {old} (epoch \
                         {old_epoch})"
                    )
                })
            }
        }
    }

    /// Finds data that was wrongly replaced by the empty disk created in `disk_epoch`. Returns the newest epoch from
    /// `since` on that had a confirmed disk with data, unless a later takeover justifies the loss. Epochs in which the
    /// machine never ran are skipped, since their disks are empty even if confirmed.
    fn discarded_epoch(&self, id: MachineId, disk_epoch: u64, since: u64) -> Option<u64> {
        let with_data = |at: &&(MachineId, u64)| self.epochs_with_data.contains(at);
        let (_, with_data) = *self.confirmed.range((id, since)..(id, disk_epoch)).rev().find(with_data)?;
        let taken_over = self.takeovers.range((id, with_data + 1)..=(id, disk_epoch)).next().is_some();
        (!taken_over).then_some(with_data)
    }

    /// How many machines have continued to run after a move.
    pub fn arrivals(&self) -> u64 {
        self.arrivals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fabric::NodeId;
    use fabric::model::PreviousOwnerV1;

    fn running_on(host: u64, epoch: u64, disk_epoch: u64, writes: u64) -> (HostId, RunningMachine) {
        let disk = DiskContent { created_epoch: disk_epoch, writes };
        (HostId(host), RunningMachine { id: MachineId([1; 16]), epoch, exclusive: false, disk })
    }

    /// The placement after a move away from `old_epoch`, or after a takeover.
    fn placed_after(old_epoch: u64, fresh: bool) -> Option<Placement> {
        let node = NodeId([1; 32]);
        let previous = Some(PreviousOwnerV1 { node, epoch: old_epoch });
        Some(Placement {
            node,
            epoch: old_epoch + 1,
            since_ms: 0,
            confirmed: false,
            needs_new_disk: fresh,
            previous,
            active_move: None,
        })
    }

    fn check(checker: &mut MoveChecker, running: &[(HostId, RunningMachine)]) -> Option<String> {
        checker.check(running, |_, _| None)
    }

    #[test]
    fn lost_write_after_move_is_reported() {
        let mut checker = MoveChecker::default();
        assert_eq!(check(&mut checker, &[running_on(1, 1, 1, 10)]), None);
        assert_eq!(checker.check(&[running_on(2, 2, 1, 10)], |_, _| placed_after(1, false)), None);
        assert_eq!(checker.arrivals(), 1);
        assert_eq!(check(&mut checker, &[running_on(2, 2, 1, 11)]), None);
        let found = check(&mut checker, &[running_on(1, 3, 1, 10)]).unwrap();
        assert!(found.contains("on h1 (epoch 3) lost 1 writes made on h2 (epoch 2)"), "{found}");
    }

    #[test]
    fn empty_disk_is_allowed_only_after_takeover() {
        let violation = |fresh| {
            let mut checker = MoveChecker::default();
            check(&mut checker, &[running_on(1, 1, 1, 10)]);
            checker.check(&[running_on(2, 2, 2, 1)], |_, _| placed_after(1, fresh))
        };
        assert_eq!(violation(true), None);
        assert!(violation(false).unwrap().contains("runs on an empty disk"));
    }

    #[test]
    fn takeover_may_lose_writes_of_unconfirmed_move() {
        let mut checker = MoveChecker::default();
        check(&mut checker, &[running_on(1, 1, 1, 10)]);
        checker.check(&[running_on(2, 2, 1, 15)], |_, _| placed_after(1, false));
        checker.record_takeover(Takeover { machine: MachineId([1; 16]), epoch: 3 });
        assert_eq!(
            checker.check(&[running_on(1, 3, 1, 11), running_on(2, 2, 1, 16)], |_, _| placed_after(2, false)),
            None
        );
        assert!(check(&mut checker, &[running_on(1, 3, 1, 10)]).is_some());
    }

    #[test]
    fn confirmed_disk_must_survive_while_owner_lives() {
        let violation = |was_moved: bool, confirmed: Option<u64>, taken_over: bool| {
            let mut checker = MoveChecker::default();
            check(&mut checker, &[running_on(1, 1, 1, 10)]);
            if was_moved {
                checker.record(DiskEvent::MovedAway(MachineId([1; 16]), 1));
            }
            confirmed.into_iter().for_each(|epoch| checker.record(DiskEvent::Confirmed(MachineId([1; 16]), epoch)));
            if taken_over {
                checker.record_takeover(Takeover { machine: MachineId([1; 16]), epoch: 3 });
            }
            check(&mut checker, &[running_on(3, 3, 3, 1)])
        };
        let checker = violation(true, Some(2), false).unwrap();
        assert!(checker.contains("runs on h3 with an empty disk, but had a disk in epoch 2"), "{checker}");
        assert!(violation(false, Some(1), false).is_some(), "in which it was seen to run");
        assert_eq!(violation(true, None, false), None, "it failed before confirmation");
        assert_eq!(violation(true, Some(2), true), None, "its owner died");
        assert_eq!(violation(false, Some(2), false), None, "a machine that never ran there has no data to lose");
    }

    #[test]
    fn source_must_not_run_machine_after_move() {
        let mut checker = MoveChecker::default();
        check(&mut checker, &[running_on(1, 1, 1, 10)]);
        checker.check(&[running_on(2, 2, 1, 10)], |_, _| placed_after(1, false));
        let found = check(&mut checker, &[running_on(2, 2, 1, 11), running_on(1, 1, 1, 11)]).unwrap();
        assert!(found.contains("runs on h1 in epoch 1 after moving to h2 (epoch 2)"), "{found}");
    }

    #[test]
    fn stale_copy_is_ignored_unless_it_becomes_current() {
        let mut checker = MoveChecker::default();
        check(&mut checker, &[running_on(1, 1, 1, 10)]);
        assert_eq!(
            check(&mut checker, &[running_on(1, 1, 1, 11), running_on(2, 2, 2, 1)]),
            None,
            "a takeover in a partition"
        );
        assert_eq!(check(&mut checker, &[running_on(1, 1, 1, 12), running_on(2, 2, 2, 2)]), None);
        assert!(
            check(&mut checker, &[running_on(1, 3, 1, 12)])
                .unwrap()
                .contains("stale disk from epoch 1, expected epoch 2")
        );
    }

    #[test]
    fn copy_may_be_destroyed_only_after_move_or_deletion() {
        let (mut checker, machine) = (MoveChecker::default(), MachineId([1; 16]));
        let copy = DestroyedCopy { host: HostId(1), machine, epoch: 2 };
        assert!(checker.check_destroyed(&copy, false).unwrap().contains("h1 destroyed its copy"));
        assert_eq!(checker.check_destroyed(&copy, true), None);
        checker.record(DiskEvent::MovedAway(machine, 2));
        assert!(checker.check_destroyed(&copy, false).is_some(), "it is on its way");
        checker.record(DiskEvent::Confirmed(machine, 3));
        assert_eq!(checker.check_destroyed(&copy, false), None);
        assert!(checker.check_destroyed(&DestroyedCopy { epoch: 1, ..copy }, false).is_some(), "an older one");
    }
}

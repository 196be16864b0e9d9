//! Invariant I7: no takeover of an exclusive machine commits while its owner's lease may still be valid.
//!
//! This is stricter than I1 (`one_owner`): when any node first applies the takeover, the lease deadline must have
//! passed on the owner's clock, even if the machine has not started elsewhere yet. The caller excludes hosts whose
//! clock stopped, which is a documented limitation of leases.
//!
//! The source of a live migration is no longer the owner once the switch has committed. It keeps the guest frozen for a
//! rollback, and a lease renewal does not thaw it. A takeover from the destination therefore waits only for the
//! destination's lease. I1 and I6 (`migrated_disks`) check that the source never resumes in its old epoch.

use fabric::MachineId;

use crate::ids::HostId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Takeover {
    pub machine: MachineId,
    /// The epoch that the takeover started.
    pub epoch: u64,
}

/// A valid lease under which a host has a machine up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldLease {
    /// The machine's epoch on that host.
    pub epoch: u64,
    pub is_frozen_by_move: bool,
}

/// Returns the violation, if any. `held` lists each host that still has the machine up under a valid lease.
pub fn check(takeover: Takeover, held: impl IntoIterator<Item = (HostId, HeldLease)>) -> Option<String> {
    let Takeover { machine, epoch } = takeover;
    // In the epoch that the takeover ends, a frozen source is still the owner, and thaws the guest if its move aborts.
    let has_handed_over = |lease: &HeldLease| lease.is_frozen_by_move && lease.epoch + 1 < epoch;
    let (host, lease) = held.into_iter().find(|(_, lease)| lease.epoch < epoch && !has_handed_over(lease))?;
    let old = lease.epoch;
    Some(format!("I7: machine {machine:?} was taken over into epoch {epoch} while {host} held a lease in epoch {old}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAKEOVER: Takeover = Takeover { machine: MachineId([1; 16]), epoch: 3 };

    fn running(host: u64, epoch: u64) -> (HostId, HeldLease) {
        (HostId(host), HeldLease { epoch, is_frozen_by_move: false })
    }

    fn frozen(host: u64, epoch: u64) -> (HostId, HeldLease) {
        (HostId(host), HeldLease { epoch, is_frozen_by_move: true })
    }

    #[test]
    fn only_an_older_epoch_under_a_lease_is_a_violation() {
        assert_eq!(check(TAKEOVER, []), None);
        assert_eq!(check(TAKEOVER, [running(2, 3)]), None, "the new owner");
        assert!(check(TAKEOVER, [running(2, 3), running(1, 2)]).unwrap().contains("while h1 held a lease in epoch 2"));
    }

    #[test]
    fn frozen_source_is_the_owner_until_the_switch() {
        assert_eq!(check(TAKEOVER, [frozen(1, 1)]), None);
        assert!(check(TAKEOVER, [frozen(1, 2)]).is_some(), "the move has not switched");
        assert!(check(TAKEOVER, [running(1, 1)]).is_some(), "the source was thawed");
        assert!(check(TAKEOVER, [frozen(1, 1), running(2, 2)]).unwrap().contains("while h2 held"));
    }
}

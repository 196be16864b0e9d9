//! Per-machine locks.
//!
//! Only one task works on a machine at a time: a reconciler action or a move. When the task finishes, the local ledger
//! replica may still lack its writes, so the reconciler could start a machine that was just handed over. Each lock
//! therefore records the ledger index of those writes. The reconciler skips the machine, without a timeout, until the
//! replica reaches that index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;
use parking_lot::Mutex;
use raft_store::ledger::{Applied, LedgerError};
use tokio::sync::watch;

/// The kind of task that works on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LockPurpose {
    /// A short reconciler action.
    Action,
    Move,
}

#[derive(Debug, Default, Clone, Copy)]
struct LockEntry {
    held_for: Option<LockPurpose>,
    /// Minimum ledger index that the local replica must reach before the next decision.
    min_index: u64,
}

#[derive(Debug, Clone)]
pub struct MachineLocks(Arc<Registry>);

#[derive(Debug)]
struct Registry {
    entries: Mutex<BTreeMap<MachineId, LockEntry>>,
    released: watch::Sender<()>,
}

impl Default for MachineLocks {
    fn default() -> Self {
        MachineLocks(Arc::new(Registry { entries: Mutex::default(), released: watch::Sender::new(()) }))
    }
}

impl MachineLocks {
    /// Returns the machines that the reconciler must skip, because they are locked or have ledger writes after
    /// `applied_index`.
    pub fn busy_machines(&self, applied_index: u64) -> BTreeSet<MachineId> {
        let mut entries = self.0.entries.lock();
        entries.retain(|_, entry| entry.held_for.is_some() || entry.min_index > applied_index);
        entries.keys().copied().collect()
    }

    /// Whether a machine stays busy until the ledger is past `applied_index`.
    pub(crate) fn awaits_index(&self, applied_index: u64) -> bool {
        self.0.entries.lock().values().any(|entry| entry.min_index > applied_index)
    }

    fn try_lock(&self, machine: MachineId, purpose: LockPurpose, applied_index: u64) -> Option<MachineGuard> {
        let mut entries = self.0.entries.lock();
        let entry = entries.entry(machine).or_default();
        if entry.held_for.is_some() || entry.min_index > applied_index {
            return None;
        }
        entry.held_for = Some(purpose);
        Some(MachineGuard { locks: self.clone(), machine, leaked: false })
    }

    /// Returns a receiver that is notified whenever a lock is released.
    pub fn watch_releases(&self) -> watch::Receiver<()> {
        self.0.released.subscribe()
    }

    /// Whether the machine is locked for a move.
    pub fn is_moving(&self, machine: MachineId) -> bool {
        self.0.entries.lock().get(&machine).is_some_and(|entry| entry.held_for == Some(LockPurpose::Move))
    }

    /// Locks a machine for an action that was decided at `applied_index`. Returns `None` if the machine is locked or
    /// has later ledger writes.
    pub fn lock_for_action(&self, machine: MachineId, applied_index: u64) -> Option<MachineGuard> {
        self.try_lock(machine, LockPurpose::Action, applied_index)
    }

    /// Locks a machine to run or finish a move. Returns `None` if it is already locked. A stale ledger replica is
    /// acceptable here, because the ledger validates move commands.
    pub fn lock_for_move(&self, machine: MachineId) -> Option<MachineGuard> {
        self.try_lock(machine, LockPurpose::Move, u64::MAX)
    }

    /// Like [`MachineLocks::lock_for_move`], but waits for the current action. `None` on timeout, or if another move
    /// holds the lock.
    pub async fn wait_for_move_lock(&self, machine: MachineId, timeout: Duration) -> Option<MachineGuard> {
        let mut released = self.watch_releases();
        let waiting = async {
            loop {
                if let Some(guard) = self.lock_for_move(machine) {
                    return Some(guard);
                }
                if self.is_moving(machine) {
                    return None;
                }
                released.changed().await.ok()?;
            }
        };
        tokio::time::timeout(timeout, waiting).await.ok().flatten()
    }
}

/// Releases the lock when dropped.
#[derive(Debug)]
pub struct MachineGuard {
    locks: MachineLocks,
    machine: MachineId,
    leaked: bool,
}

impl MachineGuard {
    /// Blocks decisions about the machine until the local ledger replica has reached `index`.
    pub fn require_index(&self, index: u64) {
        if let Some(entry) = self.locks.0.entries.lock().get_mut(&self.machine) {
            entry.min_index = entry.min_index.max(index);
        }
    }

    /// Keeps the machine locked until the process exits. Used when it is unknown which node owns the machine.
    pub fn leak(mut self) {
        self.leaked = true;
    }
}

impl Drop for MachineGuard {
    fn drop(&mut self) {
        if self.leaked {
            return;
        }
        if let Some(entry) = self.locks.0.entries.lock().get_mut(&self.machine) {
            entry.held_for = None;
        }
        self.locks.0.released.send_replace(());
    }
}

/// The outcome of a ledger write, as far as its response shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    /// The write was committed at this ledger index.
    Committed(u64),
    /// The write was not committed and never will be.
    NotCommitted,
    /// The outcome is final, but a linearizable read is needed to find out what it is.
    NeedsRead,
    /// The write may have been committed, or may still be.
    Unknown,
}

/// Determines whether a write was committed. Set `in_doubt` if an earlier attempt at the same write had an unknown
/// outcome.
pub(crate) fn classify_write(result: &Result<Applied, LedgerError>, in_doubt: bool) -> WriteOutcome {
    match result {
        Ok(applied) => WriteOutcome::Committed(applied.index),
        Err(LedgerError::Timeout { .. } | LedgerError::NoQuorum { sent: true, .. }) => WriteOutcome::Unknown,
        Err(_) if !in_doubt => WriteOutcome::NotCommitted,
        Err(LedgerError::Refused(_)) => WriteOutcome::NeedsRead,
        Err(LedgerError::NoLeader { .. } | LedgerError::NoQuorum { .. } | LedgerError::Halted { .. }) => {
            WriteOutcome::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::Code;

    use super::*;

    const MACHINE: MachineId = MachineId([1; 16]);
    const SHORT_TIMEOUT: Duration = Duration::from_millis(1);

    #[test]
    fn machine_lock_is_exclusive() {
        let locks = MachineLocks::default();
        let guard = locks.lock_for_move(MACHINE).unwrap();
        assert_eq!(locks.busy_machines(9), BTreeSet::from([MACHINE]));
        assert!(locks.lock_for_move(MACHINE).is_none() && locks.lock_for_action(MACHINE, 9).is_none());
        drop(guard);
        assert!(locks.busy_machines(0).is_empty());
        assert!(locks.lock_for_action(MACHINE, 0).is_some());
    }

    #[test]
    fn machine_stays_busy_until_replica_has_the_write() {
        let locks = MachineLocks::default();
        let guard = locks.lock_for_move(MACHINE).unwrap();
        guard.require_index(7);
        guard.require_index(5);
        drop(guard);
        assert_eq!(locks.busy_machines(6), BTreeSet::from([MACHINE]), "its source by the view of before SWITCH");
        assert!(locks.lock_for_action(MACHINE, 6).is_none(), "an action based on an outdated decision must not start");
        // A move may lock the machine despite the stale replica, since the ledger validates its commands.
        drop(locks.lock_for_move(MACHINE).unwrap());
        assert!(locks.lock_for_action(MACHINE, 6).is_none());
        assert!(locks.busy_machines(7).is_empty());
        assert!(locks.lock_for_action(MACHINE, 7).is_some());
    }

    #[test]
    fn leaked_guard_locks_the_machine_permanently() {
        let locks = MachineLocks::default();
        locks.lock_for_move(MACHINE).unwrap().leak();
        assert_eq!(locks.busy_machines(u64::MAX), BTreeSet::from([MACHINE]));
    }

    #[test]
    fn write_stays_in_doubt_until_a_definite_response() {
        use raft_store::command::Outcome;
        let (after, done) = (SHORT_TIMEOUT, Applied { index: 7, outcome: Outcome::Removed });
        let no_leader = || LedgerError::NoLeader { after, unreachable: vec![] };
        let refused = || LedgerError::Refused(fabric::Refusal::new(Code::StaleEpoch, "another owns it"));
        assert_eq!(classify_write(&Err(LedgerError::Timeout { after }), false), WriteOutcome::Unknown);
        let no_quorum = |sent| Err(LedgerError::NoQuorum { after, message: String::new(), sent });
        assert_eq!(classify_write(&no_quorum(true), false), WriteOutcome::Unknown);
        assert_eq!(classify_write(&no_quorum(false), false), WriteOutcome::NotCommitted);
        assert_eq!(classify_write(&no_quorum(false), true), WriteOutcome::Unknown);
        assert_eq!(
            (classify_write(&Err(no_leader()), false), classify_write(&Err(no_leader()), true)),
            (WriteOutcome::NotCommitted, WriteOutcome::Unknown)
        );
        assert_eq!(
            (classify_write(&Err(refused()), false), classify_write(&Err(refused()), true)),
            (WriteOutcome::NotCommitted, WriteOutcome::NeedsRead)
        );
        assert_eq!(
            (classify_write(&Ok(done.clone()), false), classify_write(&Ok(done), true)),
            (WriteOutcome::Committed(7), WriteOutcome::Committed(7))
        );
    }

    #[test]
    fn releasing_a_lock_notifies_watchers() {
        let locks = MachineLocks::default();
        let released = locks.watch_releases();
        let guard = locks.lock_for_move(MACHINE).unwrap();
        assert!(locks.is_moving(MACHINE) && !released.has_changed().unwrap());
        drop(guard);
        assert!(!locks.is_moving(MACHINE) && released.has_changed().unwrap());
        let _action = locks.lock_for_action(MACHINE, 0).unwrap();
        assert!(!locks.is_moving(MACHINE));
    }

    #[tokio::test(start_paused = true)]
    async fn move_waits_for_an_action_but_not_another_move() {
        let locks = MachineLocks::default();
        let action = locks.lock_for_action(MACHINE, 0).unwrap();
        assert!(locks.wait_for_move_lock(MACHINE, SHORT_TIMEOUT).await.is_none());
        let (found, ()) = tokio::join!(locks.wait_for_move_lock(MACHINE, SHORT_TIMEOUT), async { drop(action) });
        let moving = found.expect("the action is done");
        assert!(locks.wait_for_move_lock(MACHINE, Duration::MAX).await.is_none(), "at once");
        drop(moving);
    }
}

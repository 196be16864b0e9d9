//! Invariant I2, for machines: a linearizable read returns the value of a write that could have been the latest one.
//! Also, no write succeeds after the machine's deletion has been acknowledged.
//!
//! Values repeat here, so the search in `linearizable` cannot determine which write a read saw. A weaker rule is
//! checked instead: a write explains a read if it started before the read ended, and no other acknowledged write lies
//! entirely between the two.

use std::collections::BTreeMap;

use fabric::MachineId;
use fabric::model::Desired;

use crate::limits::QUANTUM_US;

/// A value that clients set or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value {
    /// The desired state. A machine that does not exist counts as deleted.
    Desired(Desired),
    /// The value of a machine label.
    Label(u64),
}

impl Value {
    fn is_same_field(self, other: Value) -> bool {
        matches!((self, other), (Value::Desired(_), Value::Desired(_)) | (Value::Label(_), Value::Label(_)))
    }
}

/// The desired state of a new machine.
const INITIAL: Value = Value::Desired(Desired::Running);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write was acknowledged.
    Done,
    /// The write had no effect and never will.
    Refused,
    /// The write may take effect, now or later.
    Unknown,
}

#[derive(Debug, Clone, Copy)]
struct WriteOp {
    started_us: u64,
    /// `None` without an acknowledgement.
    ended_us: Option<u64>,
    value: Value,
    refused: bool,
}

impl WriteOp {
    /// Whether the write was acknowledged at least one simulation step before `by_us`. Events on different hosts within
    /// a step are unordered.
    fn acked_before(&self, by_us: u64) -> bool {
        self.ended_us.is_some_and(|ended| ended + QUANTUM_US <= by_us)
    }
}

/// Handle of a write in progress.
#[derive(Debug, Clone, Copy)]
pub struct WriteHandle(MachineId, usize);

/// All client writes, by machine.
#[derive(Debug, Default)]
pub struct WriteHistory(BTreeMap<MachineId, Vec<WriteOp>>);

impl WriteHistory {
    /// Records the start of a write.
    pub fn begin(&mut self, machine: MachineId, value: Value, now_us: u64) -> WriteHandle {
        let writes = self.0.entry(machine).or_default();
        writes.push(WriteOp { started_us: now_us, ended_us: None, value, refused: false });
        WriteHandle(machine, writes.len() - 1)
    }

    /// Records a machine whose creation was never acknowledged, so it may have been created at any time.
    pub fn record_existing(&mut self, machine: MachineId) {
        if !self.0.contains_key(&machine) {
            self.begin(machine, INITIAL, 0);
        }
    }

    /// Records an acknowledged creation.
    pub fn record_created(&mut self, machine: MachineId, started_us: u64, now_us: u64) {
        self.record_existing(machine);
        if let Some(first) = self.0.get_mut(&machine).and_then(|writes| writes.first_mut()) {
            (first.started_us, first.ended_us) = (started_us, Some(now_us));
        }
    }

    /// Records the result of a write. Returns the violation, if any.
    pub fn end(&mut self, WriteHandle(machine, index): WriteHandle, outcome: Outcome, now_us: u64) -> Option<String> {
        let writes = self.0.get_mut(&machine)?;
        writes[index].refused = outcome == Outcome::Refused;
        if outcome != Outcome::Done {
            return None;
        }
        writes[index].ended_us = Some(now_us);
        let WriteOp { started_us, value, .. } = writes[index];
        let is_acked_delete =
            |write: &WriteOp| write.value == Value::Desired(Desired::Deleted) && write.acked_before(started_us);
        let late = value != Value::Desired(Desired::Deleted) && writes.iter().any(is_acked_delete);
        late.then(|| format!("I2: {value:?} of machine {machine:?} was acknowledged after its deletion"))
    }

    /// Machines with at least one write.
    pub fn machines(&self) -> Vec<MachineId> {
        self.0.keys().copied().collect()
    }

    /// Whether a client has ever requested the deletion, acknowledged or not.
    pub fn may_be_deleted(&self, machine: MachineId) -> bool {
        let is_delete = |write: &WriteOp| write.value == Value::Desired(Desired::Deleted) && !write.refused;
        self.0.get(&machine).is_some_and(|writes| writes.iter().any(is_delete))
    }

    /// Checks the value that a linearizable read returned in this interval. Returns the violation, if any.
    pub fn check_read(&self, machine: MachineId, value: Value, (started_us, ended_us): (u64, u64)) -> Option<String> {
        let writes = self.0.get(&machine)?;
        let relevant = || writes.iter().filter(|write| !write.refused && write.value.is_same_field(value));
        let may_be_last = |write: &&WriteOp| {
            write.started_us <= ended_us
                && !relevant().any(|other| {
                    let after = write.ended_us.is_some_and(|ended| ended + QUANTUM_US <= other.started_us);
                    after && other.acked_before(started_us)
                })
        };
        let explained = relevant().filter(|write| write.value == value).any(|write| may_be_last(&write));
        // Before the first write the machine does not exist, and its label is 0.
        let first = matches!(value, Value::Desired(Desired::Deleted) | Value::Label(0));
        let initial = first && !relevant().any(|write| write.acked_before(started_us));
        (!explained && !initial).then(|| format!("I2: non-linearizable read of machine {machine:?} returned {value:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: MachineId = MachineId([1; 16]);
    const RUNNING: Value = Value::Desired(Desired::Running);
    const STOPPED: Value = Value::Desired(Desired::Stopped);
    const DELETED: Value = Value::Desired(Desired::Deleted);
    const SECOND: u64 = 1_000_000;

    fn write(writes: &mut WriteHistory, value: Value, at: u64, outcome: Outcome) -> Option<String> {
        let ticket = writes.begin(MACHINE, value, at * SECOND);
        writes.end(ticket, outcome, at * SECOND + 1)
    }

    #[test]
    fn lost_write_and_stale_read_are_detected() {
        let mut writes = WriteHistory::default();
        let read =
            |writes: &WriteHistory, value, at: u64| writes.check_read(MACHINE, value, (at * SECOND, at * SECOND + 1));
        write(&mut writes, RUNNING, 1, Outcome::Done);
        assert_eq!((read(&writes, RUNNING, 2), read(&writes, DELETED, 2).is_some()), (None, true), "it is lost");
        write(&mut writes, STOPPED, 3, Outcome::Done);
        assert!(read(&writes, RUNNING, 4).is_some() && read(&writes, STOPPED, 4).is_none());
        assert_eq!(read(&writes, RUNNING, 2), None, "one that was read before");
        write(&mut writes, RUNNING, 5, Outcome::Refused);
        assert!(read(&writes, RUNNING, 6).is_some(), "it had no effect");
        write(&mut writes, RUNNING, 7, Outcome::Unknown);
        assert!(read(&writes, RUNNING, 8).is_none() && read(&writes, STOPPED, 8).is_none(), "either may be");
        assert!(!writes.may_be_deleted(MACHINE));
    }

    #[test]
    fn concurrent_writes_commute_and_labels_are_independent() {
        let mut writes = WriteHistory::default();
        let (one, two) = (writes.begin(MACHINE, RUNNING, 0), writes.begin(MACHINE, STOPPED, SECOND));
        assert_eq!(writes.end(two, Outcome::Done, 2 * SECOND), None);
        assert_eq!(writes.end(one, Outcome::Done, 3 * SECOND), None);
        write(&mut writes, Value::Label(7), 4, Outcome::Done);
        for value in [RUNNING, STOPPED, Value::Label(7)] {
            assert_eq!(writes.check_read(MACHINE, value, (9 * SECOND, 9 * SECOND)), None, "{value:?}");
        }
        assert!(writes.check_read(MACHINE, Value::Label(0), (9 * SECOND, 9 * SECOND)).is_some());
    }

    #[test]
    fn machine_may_be_visible_before_creation_is_acknowledged() {
        let mut writes = WriteHistory::default();
        let read = |writes: &WriteHistory, at: u64| writes.check_read(MACHINE, RUNNING, (at * SECOND, at * SECOND + 1));
        writes.record_existing(MACHINE);
        write(&mut writes, STOPPED, 3, Outcome::Done);
        assert_eq!(read(&writes, 4), None, "it may be made just now");
        writes.record_created(MACHINE, SECOND, 2 * SECOND);
        assert!(read(&writes, 4).is_some() && read(&writes, 2).is_none());
    }

    #[test]
    fn nothing_is_acknowledged_after_a_deletion() {
        let mut writes = WriteHistory::default();
        assert_eq!(write(&mut writes, DELETED, 1, Outcome::Done), None);
        assert_eq!(write(&mut writes, DELETED, 2, Outcome::Done), None, "again");
        assert!(write(&mut writes, RUNNING, 3, Outcome::Done).unwrap().contains("after its deletion"));
        assert!(writes.may_be_deleted(MACHINE));
    }
}

//! Invariant I2 (linearizability): clients receive responses that a single server executing operations sequentially
//! could have given.
//!
//! Checked with the Wing and Gong search plus Lowe's memoization of visited states, one register at a time, since
//! linearizability is local (Herlihy and Wing 1990). A write without a response may take effect at any later time or
//! never. A read without a response carries no information, and the caller omits it.
//!
//! No existing crate fits: `stateright` 0.31 does not memoize states, so a few indeterminate writes make it
//! exponential, and it pulls in a web server; `todc-utils` has had one release. A history that exceeds the step limit
//! is reported as undecided, not as a violation.

use std::collections::BTreeSet;

use crate::limits::QUANTUM_US;

/// An operation on one register. No value is written twice, and the initial value is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A write of this value.
    Write(u64),
    /// A read that returned this value.
    Read(u64),
    /// Rejected: the call had no effect and never will.
    Rejected,
}

/// One client call, with times on the simulator's global clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    /// When it was sent, in microseconds.
    pub started_us: u64,
    /// When the response arrived, if there was one.
    pub ended_us: Option<u64>,
    pub operation: Operation,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some sequential order of the calls explains all responses.
    Linearizable,
    /// Not linearizable, with the reason.
    Violation(String),
    /// The search exceeded `STEPS_MAX`.
    Undecided,
}

const STEPS_MAX: u64 = 500_000;

/// Calls that start at or after this time are ordered after `call`. One quantum (simulation step) is added, because
/// events on different hosts within a step have no defined order.
fn completed_us(call: &Call) -> u64 {
    call.ended_us.map_or(u64::MAX, |ended| ended + QUANTUM_US)
}

struct Search<'a> {
    calls: &'a [Call],
    /// Dead ends: a bit set of linearized calls, with the register's value after them.
    visited: BTreeSet<(Vec<u64>, u64)>,
    done: Vec<u64>,
    steps: u64,
    /// The best attempt so far, for the error message: how many completed calls it linearized, and the index of the
    /// call at which it failed.
    best_attempt: (usize, usize),
}

impl Search<'_> {
    fn is_done(&self, at: usize) -> bool {
        self.done[at / 64] & (1 << (at % 64)) != 0
    }

    fn toggle_done(&mut self, at: usize) {
        self.done[at / 64] ^= 1 << (at % 64);
    }

    /// Calls that may come next: those that no other remaining call precedes. Calls are sorted by their start, so the
    /// loop ends at the first call that starts after another one has ended.
    fn next_candidates(&self) -> Vec<usize> {
        let mut horizon = u64::MAX;
        let mut candidates = Vec::new();
        for (at, call) in self.calls.iter().enumerate().filter(|(at, _)| !self.is_done(*at)) {
            if call.started_us >= horizon {
                break;
            }
            horizon = horizon.min(completed_us(call));
            candidates.push(at);
        }
        // Completed calls first, in order of completion. Writes without a response come last, since most had no effect.
        candidates.sort_by_key(|at| (self.calls[*at].ended_us.is_none(), self.calls[*at].ended_us));
        candidates
    }
}

/// One level of the search: its candidates, and the next one to try.
struct Level {
    candidates: Vec<usize>,
    next: usize,
    value: u64,
    chosen: Option<usize>,
}

/// The calls that an order must explain. A write can be omitted if it got no response and no client read its value.
fn relevant_calls(calls: &[Call]) -> Vec<Call> {
    let read = |call: &Call| if let Operation::Read(value) = call.operation { Some(value) } else { None };
    let read: BTreeSet<u64> = calls.iter().filter_map(read).collect();
    let is_relevant = |call: &&Call| match call.operation {
        Operation::Rejected => false,
        Operation::Write(value) => call.ended_us.is_some() || read.contains(&value),
        Operation::Read(_) => true,
    };
    calls.iter().filter(is_relevant).copied().collect()
}

/// Checks the history of one register.
pub fn check(calls: &[Call]) -> Verdict {
    let mut calls = relevant_calls(calls);
    calls.sort_by_key(|call| call.started_us);
    let completed = calls.iter().filter(|call| call.ended_us.is_some()).count();
    let done = vec![0; calls.len().div_ceil(64)];
    let mut search = Search { calls: &calls, visited: BTreeSet::new(), done, steps: 0, best_attempt: (0, 0) };
    let mut levels = vec![Level { candidates: search.next_candidates(), next: 0, value: 0, chosen: None }];
    let mut explained = 0;
    while let Some(level) = levels.last_mut() {
        if explained == completed {
            return Verdict::Linearizable;
        }
        search.steps += 1;
        if search.steps > STEPS_MAX {
            return Verdict::Undecided;
        }
        let Some(at) = level.candidates.get(level.next).copied() else {
            let chosen = level.chosen;
            levels.pop();
            if let Some(at) = chosen {
                search.toggle_done(at);
                explained -= usize::from(search.calls[at].ended_us.is_some());
            }
            continue;
        };
        level.next += 1;
        let value = match search.calls[at].operation {
            Operation::Write(value) => value,
            Operation::Read(value) if value == level.value => value,
            Operation::Read(_) | Operation::Rejected => {
                if explained >= search.best_attempt.0 {
                    search.best_attempt = (explained, at);
                }
                continue;
            }
        };
        search.toggle_done(at);
        if !search.visited.insert((search.done.clone(), value)) {
            search.toggle_done(at);
            continue;
        }
        explained += usize::from(search.calls[at].ended_us.is_some());
        levels.push(Level { candidates: search.next_candidates(), next: 0, value, chosen: Some(at) });
    }
    let (explained, at) = search.best_attempt;
    Verdict::Violation(format!(
        "cannot linearize {:?}; the best ordering covers {explained} of {completed} calls",
        calls[at]
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(started_ms: u64, ended_ms: impl Into<Option<u64>>, operation: Operation) -> Call {
        Call { started_us: started_ms * 1_000, ended_us: ended_ms.into().map(|ms| ms * 1_000), operation }
    }
    use Operation::{Read, Write};

    #[test]
    fn concurrent_writes_are_linearizable() {
        assert_eq!(check(&[]), Verdict::Linearizable);
        // Two concurrent writes: either may be last, and a read in between may return the later one first.
        let calls = [call(0, 50, Write(1)), call(10, 60, Write(2)), call(20, 40, Read(2)), call(70, 80, Read(1))];
        assert_eq!(check(&calls), Verdict::Linearizable);
    }

    #[test]
    fn stale_read_is_detected() {
        let calls = [call(0, 10, Write(1)), call(20, 30, Write(2)), call(40, 50, Read(1))];
        let Verdict::Violation(reason) = check(&calls) else { panic!("it is stale") };
        assert!(reason.contains("Read(1)") && reason.contains("2 of 3"), "{reason}");
        let back = [call(0, 100, Write(1)), call(10, 20, Read(1)), call(30, 40, Read(0))];
        assert!(matches!(check(&back), Verdict::Violation(_)), "a read after a read goes back");
    }

    #[test]
    fn unacknowledged_write_may_apply_late_or_never() {
        let late = [call(0, None, Write(1)), call(10, 20, Read(0)), call(30, 40, Read(1))];
        assert_eq!(check(&late), Verdict::Linearizable);
        assert_eq!(check(&late[..2]), Verdict::Linearizable);
        let twice = [call(0, None, Write(1)), call(10, 20, Read(1)), call(30, 40, Write(2)), call(50, 60, Read(1))];
        assert!(matches!(check(&twice), Verdict::Violation(_)), "one write has its effect once");
    }

    #[test]
    fn a_long_history_with_unknown_writes_is_decided() {
        let mut calls = Vec::new();
        for n in 0..400 {
            let ended = (n % 10 != 0).then_some(n * 100 + 50);
            calls.push(call(n * 100, ended, Write(n + 1)));
            calls.push(call(n * 100 + 60, n * 100 + 70, Read(if n % 10 == 0 { n } else { n + 1 })));
        }
        assert_eq!(check(&calls), Verdict::Linearizable);
        calls.push(call(90_000, 90_001, Read(3)));
        assert!(matches!(check(&calls), Verdict::Violation(_)));
    }
}

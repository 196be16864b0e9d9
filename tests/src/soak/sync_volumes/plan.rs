//! Draws the faults of a seed. Does no IO.

use std::fmt;
use std::time::Duration;

use super::cluster::BlockProcess;
use crate::soak::random::SplitMix;

pub(super) const VOLUMES: [&str; 2] = ["data", "wal"];
const START_DELAY_MS_MAX: usize = 500;
/// Longer than a lease and the timeout for a stalled copy, so a second fault can hit any phase of the recovery.
const SECOND_DELAY_MS_MAX: usize = 7_000;
const HEAL_DELAY_MS_MAX: usize = 2_000;

/// A host, by its role before the first fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    Copy,
    Spare,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    PowerCut(Role),
    Partition(Role),
    /// The daemon gets SIGTERM.
    Restart(Role),
    /// The daemon gets SIGKILL.
    KillDaemon(Role),
    KillProcess {
        process: BlockProcess,
        volume: &'static str,
    },
    MoveTo(Role),
}

/// The continuation after the first fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sequel {
    /// The database must accept commits while the fault lasts.
    AwaitRecovery,
    Heal {
        delay: Duration,
    },
    /// Two faults may leave no quorum or no in-sync copy, so recovery is required only once both have ended.
    SecondFault {
        delay: Duration,
        fault: Fault,
        heal_delay: Duration,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Plan {
    pub delay: Duration,
    pub fault: Fault,
    pub sequel: Sequel,
}

fn pick<T: Copy>(rng: &mut SplitMix, choices: &[T]) -> T {
    choices[rng.below(choices.len())]
}

fn draw_delay(rng: &mut SplitMix, max_ms: usize) -> Duration {
    Duration::from_millis(rng.below(max_ms) as u64)
}

fn draw_fault(rng: &mut SplitMix) -> Fault {
    let role = pick(rng, &[Role::Primary, Role::Primary, Role::Primary, Role::Copy, Role::Copy, Role::Spare]);
    let (volume, destination) = (pick(rng, &VOLUMES), pick(rng, &[Role::Copy, Role::Spare]));
    match rng.below(12) {
        0..3 => Fault::PowerCut(role),
        3..6 => Fault::Partition(role),
        6 => Fault::Restart(role),
        7..9 => Fault::KillDaemon(role),
        9 => Fault::KillProcess { process: BlockProcess::Server, volume },
        10 => Fault::KillProcess { process: BlockProcess::Parent, volume },
        _ => Fault::MoveTo(destination),
    }
}

/// A cluster with a fault may refuse a move, so a move is never the second fault.
fn draw_second_fault(rng: &mut SplitMix) -> Fault {
    loop {
        let fault = draw_fault(rng);
        if !matches!(fault, Fault::MoveTo(_)) {
            return fault;
        }
    }
}

impl Plan {
    pub(super) fn draw(rng: &mut SplitMix) -> Self {
        let (delay, fault) = (draw_delay(rng, START_DELAY_MS_MAX), draw_fault(rng));
        let heal_delay = draw_delay(rng, HEAL_DELAY_MS_MAX);
        let second_delay_ms_max = match fault {
            Fault::PowerCut(_) | Fault::Partition(_) | Fault::KillDaemon(_) => SECOND_DELAY_MS_MAX,
            Fault::Restart(_) | Fault::KillProcess { .. } | Fault::MoveTo(_) => HEAL_DELAY_MS_MAX,
        };
        let sequel = match (rng.below(4), fault) {
            (0, _) => {
                let delay = draw_delay(rng, second_delay_ms_max);
                Sequel::SecondFault { delay, fault: draw_second_fault(rng), heal_delay }
            }
            (_, Fault::KillProcess { .. } | Fault::MoveTo(_)) => Sequel::AwaitRecovery,
            // A stopped daemon has announced its absence, so its machines do not fail over.
            (1, _) | (_, Fault::Restart(_)) => Sequel::Heal { delay: heal_delay },
            _ => Sequel::AwaitRecovery,
        };
        Plan { delay, fault, sequel }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Primary => "primary",
            Role::Copy => "copy",
            Role::Spare => "spare node",
        })
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::PowerCut(role) => write!(f, "kill the {role}'s host"),
            Fault::Partition(role) => write!(f, "partition the {role}"),
            Fault::Restart(role) => write!(f, "stop the {role}'s daemon"),
            Fault::KillDaemon(role) => write!(f, "kill the {role}'s daemon"),
            Fault::KillProcess { process, volume } => write!(f, "kill {} of {volume}", process.name()),
            Fault::MoveTo(role) => write!(f, "move to the {role}"),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.fault)?;
        match self.sequel {
            Sequel::AwaitRecovery => Ok(()),
            Sequel::Heal { delay } => write!(f, " for {:.1} s", delay.as_secs_f64()),
            Sequel::SecondFault { delay, fault, .. } => write!(f, ", and {:.1} s later {fault}", delay.as_secs_f64()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_the_faults() {
        let draw = |seed| {
            let mut rng = SplitMix(seed);
            (0..200).map(|_| Plan::draw(&mut rng)).collect::<Vec<_>>()
        };
        assert!(draw(1) == draw(1) && draw(1) != draw(2));
    }
}
